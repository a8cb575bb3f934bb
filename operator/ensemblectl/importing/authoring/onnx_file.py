"""Runs an exported ONNX file on a CPU, so that its outputs can be compared with the model's own."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from ensemble_runtime.programs.transforms.base import Array

_FATAL = 4
_FLOAT_DTYPES = {"tensor(float)": "float32", "tensor(double)": "float64"}


class OnnxFile:
    """A session of ONNX Runtime."""

    def __init__(self, model: Path | bytes) -> None:
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.log_severity_level = _FATAL  # a failure is reported once, as an exception
        self._session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
        self._dtypes = {tensor.name: _to_dtype(tensor.type) for tensor in self._session.get_inputs()}
        self.inputs = list(self._dtypes)
        """An exporter drops those that the model does not use."""
        self.ranks = {tensor.name: len(tensor.shape) for tensor in self._session.get_inputs()}
        self.outputs: list[str] = [tensor.name for tensor in self._session.get_outputs()]

    def run(self, inputs: Mapping[str, Array]) -> list[Array]:
        """Return the outputs. Each input is cast to the graph's dtype, and one that the graph lacks is ignored."""
        feed = {name: inputs[name].astype(dtype) for name, dtype in self._dtypes.items()}
        return list(self._session.run(None, feed))


def _to_dtype(onnx_type: str) -> str:
    return _FLOAT_DTYPES.get(onnx_type) or onnx_type.removeprefix("tensor(").removesuffix(")")
