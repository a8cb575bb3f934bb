"""Partitions one recurrent ONNX model over two devices: graph analysis, rewriting, scheduling and execution."""
