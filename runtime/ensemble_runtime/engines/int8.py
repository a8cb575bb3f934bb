"""The engine that runs an ONNX member in static INT8, derived at load time from its FP32 file and its `calibration`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, cast

from ensemble_runtime.backends.base import Model
from ensemble_runtime.config import Precision
from ensemble_runtime.config.calibration import Calibration
from ensemble_runtime.config.tolerances import get_tolerance
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.openvino import OpenVinoEngine, compile_session, native_precisions

_TOLERANCE = get_tolerance(Precision.INT8).relative
"""Single rows can be farther off than this, so the guard bounds their share."""


class Int8Engine(OpenVinoEngine):
    """Quantizes the calibrated layers, and runs the others in BF16 if the CPU can. Without VNNI, all run in FP32."""

    precisions = (Precision.INT8,)

    def tolerance(self, target: ModelTarget) -> float | None:
        return _TOLERANCE if Precision.INT8 in native_precisions() else None

    def select_type(self, target: ModelTarget) -> str:
        return "bf16" if {Precision.INT8, Precision.BF16} <= native_precisions() else "f32"

    def read_source(self, target: ModelTarget) -> Path | bytes | None:
        return _quantize(target) if Precision.INT8 in native_precisions() else super().read_source(target)

    def build(self, target: ModelTarget) -> Model | None:
        reference: Any = target.model
        is_quantized = Precision.INT8 in native_precisions()
        session = compile_session(target, self.name, self.select_type(target), partial(self.read_source, target))
        if session is None:
            return None
        model = reference.with_session(session, is_converted=is_quantized)
        if is_quantized:
            model.emulate = partial(_emulate, target)  # verification compares with this model
        return cast(Model, model)


def _quantize(target: ModelTarget) -> bytes:
    """Return the serialized INT8 graph."""
    from ensemble_runtime.backends.onnx.quantization import quantize_graph  # imports onnx

    graph = cast(Any, target.model).read_graph()
    quantize_graph(graph, Calibration.decode(str(target.member.calibration)).tensors)
    return bytes(graph.SerializeToString())


def _emulate(target: ModelTarget) -> Model:
    """Return the INT8 graph with FP32 arithmetic. Unlike the reference, it also clips rows beyond the ranges."""
    from ensemble_runtime.backends.onnx.model import create_session, session_options

    options = session_options(target.device)
    options.add_session_config_entry("session.disable_quant_qdq", "1")
    session = create_session(_quantize(target), target.device, options)
    return cast(Model, cast(Any, target.model).with_session(session, is_converted=True))
