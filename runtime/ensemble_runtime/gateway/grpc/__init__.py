"""The Open Inference Protocol over gRPC, served by grpcio."""
