"""Computes on a CPU the outputs of sessions whose real CUDA provider launches kernels that do nothing.

Each call goes to the real provider first, so that it fails where that fails. See `real_provider`.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime

from support.gpu.stub_libraries import FAULTY_KERNEL, LARGE_MODELS, TF32_ERROR

_CUDA = "CUDAExecutionProvider"
_RealSession = onnxruntime.InferenceSession

Tensors = Mapping[str, np.ndarray]

_COMPUTED_ROWS: dict[tuple[Any, ...], list[np.ndarray]] = {}


class _Binding(onnxruntime.IOBinding):
    """Remembers the bound memory as arrays. The stub's device memory is host memory."""

    def __init__(self, session: Any) -> None:
        super().__init__(session)
        self.inputs: dict[str, np.ndarray] = {}
        self.outputs: dict[str, np.ndarray] = {}

    def bind_input(self, name: str, kind: str, device: int, dtype: Any, shape: Sequence[int], address: int) -> None:
        super().bind_input(name, kind, device, dtype, shape, address)
        self.inputs[name] = _view_memory(dtype, shape, address)

    def bind_output(self, name: str, kind: str, device: int, dtype: Any, shape: Sequence[int], address: int) -> None:
        super().bind_output(name, kind, device, dtype, shape, address)
        self.outputs[name] = _view_memory(dtype, shape, address)


def _view_memory(dtype: Any, shape: Sequence[int], address: int) -> np.ndarray:
    size = int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
    if not size:
        return np.zeros(shape, dtype)
    return np.frombuffer((ctypes.c_char * size).from_address(address), dtype).reshape(shape)


class _GpuSession(_RealSession):
    """A session of the real CUDA provider, with a CPU session of the same graph beside it."""

    def __init__(self, driver: Any, model: Any, options: Any, providers: Sequence[Any], **others: Any) -> None:
        super().__init__(model, options, providers=providers, **others)
        settings = next(provider[1] for provider in providers if provider[0] == _CUDA)
        self._driver = driver
        self._stream = int(settings.get("user_compute_stream", 0))
        self._has_graphs = bool(settings.get("enable_cuda_graph"))
        self._tf32_errors = os.environ.get(TF32_ERROR) if settings.get("use_tf32", 1) else None
        self._cpu = _RealSession(_inject_faulty_kernel(model), options, providers=["CPUExecutionProvider"])
        self._captured: dict[str, tuple[Tensors, Tensors]] = {}
        """The bound inputs and outputs of each graph ID."""
        self._graph_digest = hashlib.sha1(_read_model(model)).digest() if LARGE_MODELS in os.environ else None

    def run(self, names: Sequence[str] | None, inputs: Tensors, options: Any = None) -> list[Any]:
        super().run(names, inputs, options)
        return self._compute(names or [output.name for output in self.get_outputs()], inputs)

    def io_binding(self) -> _Binding:
        return _Binding(self)

    def run_with_iobinding(self, binding: _Binding, options: Any = None) -> None:
        super().run_with_iobinding(binding, options)
        inputs, outputs = binding.inputs, binding.outputs
        graph = options.get_run_config_entry("gpu_graph_id") if self._has_graphs else "-1"
        if graph != "-1":  # a graph keeps the addresses of its capture
            inputs, outputs = self._captured.setdefault(graph, (dict(inputs), dict(outputs)))
        if self._stream:
            self._driver.cuStreamSynchronize(ctypes.c_void_p(self._stream))
        for target, values in zip(outputs.values(), self._compute(list(outputs), inputs), strict=True):
            target[...] = values

    def _compute(self, names: Sequence[str], inputs: Tensors) -> list[Any]:
        # Extra outputs may be shapes, which depend on the whole batch.
        is_by_row = self._graph_digest is not None and all(output.shape for output in self.get_outputs())
        results = self._compute_rows(names, inputs) if is_by_row else self._cpu.run(names, inputs)
        if self._tf32_errors is None:
            return results
        single_error, batch_error = map(float, self._tf32_errors.split(","))
        error = single_error if len(next(iter(inputs.values()))) == 1 else batch_error
        return [values * (1 + error) if values.dtype.kind == "f" else values for values in results]

    def _compute_rows(self, names: Sequence[str], inputs: Tensors) -> list[np.ndarray]:
        """Compute each row alone, unless a session of this graph has computed it before."""
        rows = []
        for index in range(len(next(iter(inputs.values())))):
            row = {name: np.ascontiguousarray(values[index : index + 1]) for name, values in inputs.items()}
            key = (self._graph_digest, *names, *(hashlib.sha1(values).digest() for values in row.values()))
            if key not in _COMPUTED_ROWS:
                _COMPUTED_ROWS[key] = self._cpu.run(names, row)
            rows.append(_COMPUTED_ROWS[key])
        return [np.concatenate(output) for output in zip(*rows, strict=True)]


def _inject_faulty_kernel(model: bytes | str) -> bytes | str:
    if FAULTY_KERNEL not in os.environ:
        return model
    import onnx

    intended, computed = os.environ[FAULTY_KERNEL].split("=")
    parsed = onnx.load_from_string(_read_model(model))
    for node in parsed.graph.node:
        if node.op_type == intended:
            node.op_type = computed
    return parsed.SerializeToString()


def _read_model(model: bytes | str) -> bytes:
    return model if isinstance(model, bytes) else Path(model).read_bytes()


def _create_session(driver: Any, model: Any, options: Any = None, providers: Any = None, **others: Any) -> Any:
    uses_cuda = any(provider[0] == _CUDA for provider in providers or ())
    if uses_cuda:
        return _GpuSession(driver, model, options, providers, **others)
    return _RealSession(model, options, providers=providers or ["CPUExecutionProvider"], **others)


def install(driver: Path) -> None:
    """Make the GPU sessions of this process return values."""
    onnxruntime.InferenceSession = partial(_create_session, ctypes.CDLL(str(driver)))
