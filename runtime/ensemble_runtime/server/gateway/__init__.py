"""The gateway: serves the Open Inference Protocol v2 over HTTP and gRPC, in front of the batching pipeline."""
