"""The ONNX backend, on ONNX Runtime."""
