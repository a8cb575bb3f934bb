"""The Open Inference Protocol independent of transport: request parsing, response encoding and metadata."""
