"""The onnx package."""
