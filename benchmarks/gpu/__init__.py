"""ONNX Runtime's CUDA provider over the stub driver."""
