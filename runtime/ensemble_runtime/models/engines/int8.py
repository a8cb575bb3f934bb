"""The engines that run an ONNX member in static INT8, derived at load time from its FP32 file and its `calibration`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import Precision
from ensemble_runtime.config.calibration import Calibration
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import find_non_finite_rows
from ensemble_runtime.models.engines.base import Engine, ModelTarget, UnsupportedBatchError
from ensemble_runtime.models.engines.openvino import OpenVinoEngine, compile_session, native_precisions


class Int8Engine(OpenVinoEngine):
    """Quantizes the calibrated layers, and runs the others in BF16 if the CPU can. Without VNNI, all run in FP32."""

    precisions = (Precision.INT8,)

    def applies(self, target: ModelTarget) -> bool:
        return super().applies(target) and _read_calibration(target).weight_bits == 8

    def tolerance(self, target: ModelTarget) -> float | None:
        return tolerances.INT8.relative if Precision.INT8 in native_precisions() else None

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


class SevenBitEngine(Engine[ModelTarget, Model]):
    """Runs matrix multiplications with 7-bit weights in ONNX Runtime, whose kernels are then exact on every CPU."""

    def applies(self, target: ModelTarget) -> bool:
        member = target.member
        if member.precision is not Precision.INT8 or member.dropout or not read_attributes(target.model).runs_file:
            return False
        return _read_calibration(target).weight_bits == 7

    def tolerance(self, target: ModelTarget) -> float | None:
        return tolerances.INT8.relative

    def build(self, target: ModelTarget) -> Model | None:
        from ensemble_runtime.models.backends.onnx.provider import create_session, session_options
        from ensemble_runtime.models.backends.onnx.quantization import use_integer_matmuls

        target.require_memory(2)
        graph = _read_quantized_graph(target)
        use_integer_matmuls(graph)
        session = create_session(graph.SerializeToString(), target.device, session_options(target.device))
        model = cast(Any, target.model).with_session(_FiniteInputSession(session), is_converted=True)
        model.emulate = partial(_emulate, target)
        return cast(Model, model)


class _FiniteInputSession:
    """Leaves NaN and infinity to the reference model, because quantization would turn them into numbers."""

    def __init__(self, session: Any) -> None:
        self._session = session

    def run(self, names: Sequence[str], inputs: Mapping[str, Array], _options: object = None) -> list[Array]:
        if find_non_finite_rows(list(inputs.values())) is not None:
            raise UnsupportedBatchError("an input has NaN or infinity")
        outputs: list[Array] = self._session.run(names, inputs)
        return outputs


def _read_calibration(target: ModelTarget) -> Calibration:
    return Calibration.decode(str(target.member.calibration))


def _read_quantized_graph(target: ModelTarget) -> Any:
    from ensemble_runtime.models.backends.onnx.quantization import quantize_graph  # imports onnx

    graph = cast(Any, target.model).read_graph()
    calibration = _read_calibration(target)
    quantize_graph(graph, calibration.tensors, calibration.weight_bits)
    return graph


def _quantize(target: ModelTarget) -> bytes:
    """Return the serialized INT8 graph."""
    return bytes(_read_quantized_graph(target).SerializeToString())


def _emulate(target: ModelTarget) -> Model:
    """Return the INT8 graph with FP32 arithmetic. Unlike the reference, it also clips rows beyond the ranges."""
    from ensemble_runtime.models.backends.onnx.provider import create_session, session_options

    options = session_options(target.device)
    options.add_session_config_entry("session.disable_quant_qdq", "1")
    session = create_session(_quantize(target), target.device, options)
    return cast(Model, cast(Any, target.model).with_session(session, is_converted=True))
