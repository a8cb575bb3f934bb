"""The engine that runs an ONNX member with ONNX Runtime's TensorRT provider. It has never run on a GPU.

A build takes minutes, so the engine is tried only if the member pins it, and its result is cached.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import io
import logging
import tempfile
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import Precision
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.backends.onnx.provider import execution_providers, session_options
from ensemble_runtime.models.engines.base import Engine, ModelTarget
from ensemble_runtime.util.installation import suggest_extras

logger = logging.getLogger(__name__)

PROVIDER, LIBRARY = "TensorrtExecutionProvider", "libnvinfer.so.10"
MAX_ROWS = 64
"""The largest batch of the optimization profile. A batch outside the profile would stall serving for a new build."""
_TYPICAL_ROWS, _TYPICAL_LENGTH = 16, 128
_PRECISION_OPTIONS = {
    Precision.FP32: {},
    Precision.TF32: {},
    Precision.FP16: {"trt_fp16_enable": True},
    Precision.BF16: {"trt_bf16_enable": True},
}
"""TensorRT may always use TF32, so it does not serve FP32Strict."""


class TensorRtEngine(Engine[ModelTarget, Model]):
    """Builds one TensorRT engine for all batch sizes and lengths."""

    def applies(self, target: ModelTarget) -> bool:
        model, member = target.model, target.member
        is_plain = isinstance(model, OnnxModel) and model.runs_file and model.has_plain_io
        return is_plain and member.is_engine_pinned(self.name) and member.precision in _PRECISION_OPTIONS

    def tolerance(self, target: ModelTarget) -> float | None:
        return tolerances.TF32.relative if target.member.precision.full else tolerances.COMPILED_HALF.relative

    def build(self, target: ModelTarget) -> Model:
        try:
            return TensorRtModel(target, f"{self.name} {_load_library()}")
        except Exception as error:  # a pin is a request, so its failure is worth more than a line at level INFO
            logger.warning("member '%s' runs without TensorRT: %s", target.member.name, summarize_error(error))
            raise

    def store(self, target: ModelTarget, result: Model) -> None:
        assert isinstance(result, TensorRtModel)
        result.store(target)


class TensorRtModel:
    """A TensorRT session. It is not an `OnnxModel`, whose session a stream engine would reopen without TensorRT."""

    def __init__(self, target: ModelTarget, artifact: str) -> None:
        """Create the session. The provider does not write atomically, so its cache is a private copy of `artifact`."""
        assert isinstance(target.model, OnnxModel)
        self._artifact, self._folder = artifact, tempfile.TemporaryDirectory(prefix="tensorrt-")
        if (cached := target.artifacts.read(artifact)) is not None:
            with zipfile.ZipFile(io.BytesIO(cached)) as archive:
                archive.extractall(self._folder.name)
        self._is_cached = cached is not None
        options = {
            "device_id": 0,
            "trt_engine_cache_enable": True,
            "trt_engine_cache_path": self._folder.name,
            "trt_profile_min_shapes": _format_shapes(target, 1, 1),
            "trt_profile_opt_shapes": _format_shapes(target, _TYPICAL_ROWS, _TYPICAL_LENGTH),
            "trt_profile_max_shapes": _format_shapes(target, MAX_ROWS, None),
            **_PRECISION_OPTIONS[target.member.precision],
        }
        session = onnxruntime.InferenceSession(
            target.model.read_graph().SerializeToString(),
            session_options(target.device),
            providers=[(PROVIDER, options), *execution_providers(target.device)],
            enable_fallback=0,
        )
        if PROVIDER not in session.get_providers():
            raise DeviceUnavailableError("ONNX Runtime cannot start TensorRT; check that their versions match")
        self._model = target.model.with_session(session, is_converted=True)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        starts = range(0, len(inputs[0]), MAX_ROWS)
        parts = [self._model.predict([x[start : start + MAX_ROWS] for x in inputs]) for start in starts]
        return parts[0] if len(parts) == 1 else [np.concatenate(outputs) for outputs in zip(*parts, strict=True)]

    def store(self, target: ModelTarget) -> None:
        """Write the provider's files to the cache, unless they came from there."""
        if not self._is_cached:
            with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
                for path in Path(self._folder.name).iterdir():
                    archive.write(path, path.name)
            target.artifacts.write(self._artifact, buffer.getbuffer())


def _load_library() -> int:
    """Load TensorRT, and return its version."""
    if PROVIDER not in onnxruntime.get_available_providers():
        raise DeviceUnavailableError("this ONNX Runtime has no TensorRT provider; install onnxruntime-gpu")
    with contextlib.suppress(ImportError):
        importlib.import_module("tensorrt_libs")  # loads the libraries of NVIDIA's wheel
    try:
        return int(ctypes.CDLL(LIBRARY).getInferLibVersion())
    except OSError as error:
        raise DeviceUnavailableError(
            f"cannot load {LIBRARY}; install TensorRT 10, not a later release: {suggest_extras('tensorrt')}; "
            "for CUDA 12, the extra is tensorrt-cuda12"
        ) from error


def _format_shapes(target: ModelTarget, rows: int, length: int | None) -> str:
    """Return the input shapes as ``name:1x3x8,...``. Variable dimensions get `length`, or by default their maximum."""
    model: Any = target.model
    declared, shapes = {tensor.name: tensor.shape for tensor in model.session.get_inputs()}, []
    for name, spec in zip(model.input_names, target.inputs, strict=True):
        dims = [min(length or spec.max_length, spec.max_length) if dim == -1 else dim for dim in spec.shape]
        if len(declared[name]) != len(dims) + 1:  # the graph has more or fewer axes of length 1
            dims = declared[name][1:]
        shapes.append(f"{name}:{'x'.join(map(str, (rows, *dims)))}")
    return ",".join(shapes)
