"""The engine that runs an ONNX graph on CPU with OpenVINO, which has fast kernels for BF16 and INT8.

OpenVINO starts threads and reads the CPU affinity when it is first used. It is therefore imported in the bound process,
and never in one that forks others.

It also computes with 32-bit integers, may turn NaN into a number, and returns zeros for an index that is out of range,
such as an unknown token. The reference model computes such batches, so that clients get the same errors as without it.

Its instance normalization adds up all values of a channel in one FP32 sum. For a patch of 128 x 128 x 128 voxels, the
rounding errors exceed the tolerance of FP32, so the engine splits that sum.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import Precision
from ensemble_runtime.config.capacity.sizes import has_large_rows
from ensemble_runtime.data.storage.external_data import external_data_files, has_bytes
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.engines.base import (
    SMALL_MODEL_BYTES,
    Candidate,
    Engine,
    ModelTarget,
    UnsupportedBatchError,
)
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from ensemble_runtime.util.installation import suggest_extras

if TYPE_CHECKING:
    from ensemble_runtime.models.backends.onnx.model import OnnxModel

_HALF_TYPES = {Precision.BF16: "bf16", Precision.FP16: "f16"}
_FP32_TIME_RATIO = 0.85
"""In FP32 the engine must be clearly faster, because it keeps a second copy of the weights."""
_BAD_INDEX = "ensembles:bad_index"
_CHECKED_OPS = ("Gather", "GatherElements")
_UNCHECKED_OPS = ("GatherND", "Scatter", "OneHot", "Embedding", "Loop", "If", "TensorIterator")
"""Name prefixes of operators that take indices, or whose subgraphs may."""
_INT32 = np.iinfo(np.int32)
_MAX_SUMMED_VALUES = 2**17
"""The rounding errors of shorter sums are harmless."""
_VOLUME_RANK = 5
_DEPTH_AXIS = 2
_SLICE_AXES = [3, 4]
_VOLUME_AXES = [_DEPTH_AXIS, *_SLICE_AXES]


def import_openvino() -> Any:
    """Import OpenVINO without its model converter, which sends a usage report over the network when it is imported."""
    sys.modules.setdefault("openvino.tools.ovc", None)  # type: ignore[arg-type]  # None makes an import fail
    import openvino

    return openvino


def is_installed() -> bool:
    """Return whether OpenVINO is installed, without importing it."""
    return find_spec("openvino") is not None


def explain_missing_openvino() -> str | None:
    """Return the cause and the remedy if OpenVINO is not installed."""
    if is_installed():
        return None
    return f"OpenVINO, which runs many networks faster on CPUs, is not installed; {suggest_extras('openvino')}"


@cache
def _core() -> Any:
    return import_openvino().Core()


def native_precisions() -> set[Precision]:
    """Return the reduced precisions for which this CPU has instructions. The set is empty without OpenVINO."""
    capabilities = _core().get_property("CPU", "OPTIMIZATION_CAPABILITIES") if is_installed() else ()
    return {Precision(name) for name in list_accelerated_precisions() if name in capabilities}


def explain_fp32_fallback(precision: Precision) -> str:
    """Return why a member on CPU does not compute in its precision."""
    if precision.value not in list_accelerated_precisions():
        return f"this CPU has no {precision.value} instructions"
    if not is_installed():
        return f"that needs OpenVINO; {suggest_extras('openvino')}"
    return "OpenVINO is disabled, is slower, or cannot run this model correctly; `ensemblectl doctor` shows which"


def _has_unsuitable_operators(target: ModelTarget) -> bool:
    """OpenVINO has no trees, and rounds quantized values differently, which only a reduced precision allows."""
    return has_bytes(target.path, b"TreeEnsemble", *([b"QuantizeLinear"] if target.member.precision.full else []))


class OpenVinoEngine(Engine[ModelTarget, Model]):
    """Compiles an ONNX member in its precision, or in FP32 if the CPU has no instructions for that."""

    priority = 10
    precisions: tuple[Precision, ...] = (Precision.FP32, Precision.FP32_STRICT, Precision.TF32, *_HALF_TYPES)

    def applies(self, target: ModelTarget) -> bool:
        return self._suits_model(target) and is_installed()

    def explain_unavailable(self, target: ModelTarget) -> str | None:
        # The loader warns about a member that does not get its reduced precision.
        if not target.member.precision.full or not self._suits_model(target) or _has_unsuitable_operators(target):
            return None
        return explain_missing_openvino()

    def _suits_model(self, target: ModelTarget) -> bool:
        member = target.member
        if not self.supports(target.model) or member.precision not in self.precisions or member.dropout:
            return False
        is_worth_trying = target.file_bytes >= SMALL_MODEL_BYTES or read_attributes(target.model).ignores_precision
        has_text = any(spec.text for spec in (*target.inputs, *target.outputs))
        return (is_worth_trying or member.is_engine_pinned(self.name)) and not has_text

    def supports(self, model: Model) -> bool:
        """Return whether `build` can get an ONNX graph of a reference model."""
        return read_attributes(model).runs_file

    def bind(self, target: ModelTarget) -> Candidate[Model]:
        return replace(super().bind(target), max_time_ratio=_FP32_TIME_RATIO if target.member.precision.full else 1.0)

    def tolerance(self, target: ModelTarget) -> float | None:
        return None if target.member.precision.full else tolerances.COMPILED_HALF.relative

    def select_type(self, target: ModelTarget) -> str:
        """Return OpenVINO's name of the floating-point type to compute in."""
        precision = target.member.precision
        return _HALF_TYPES[precision] if precision in _HALF_TYPES and precision in native_precisions() else "f32"

    def read_source(self, target: ModelTarget) -> Path | bytes | None:
        """Return the ONNX graph to compile, or None if it is unsuitable. A cached compilation skips this."""
        model: OnnxModel = target.model  # type: ignore[assignment]  # only that class has `runs_file`
        if _has_unsuitable_operators(target):
            return None
        # Given a path, OpenVINO would look for external data in another folder than the one that was verified.
        is_plain = model.exported_batch is None and not external_data_files(target.path)
        return target.path if is_plain else bytes(model.read_graph().SerializeToString())

    def build(self, target: ModelTarget) -> Model | None:
        model: OnnxModel = target.model  # type: ignore[assignment]
        compute_type = self.select_type(target)
        session = compile_session(target, self.name, compute_type, partial(self.read_source, target))
        is_converted = compute_type != "f32" or target.member.precision not in _HALF_TYPES
        return None if session is None else model.with_session(session, is_converted=is_converted)

    def store(self, target: ModelTarget, result: Any) -> None:
        result.session.store(target, self.name)


def compile_session(
    target: ModelTarget, engine: str, compute_type: str, read_source: Callable[[], Path | bytes | None]
) -> OpenVinoSession | None:
    """Load the target's compiled model from the cache, or compile the ONNX graph that `read_source` returns.

    Returns:
        None if there is no graph, or if OpenVINO would compute it with other semantics.

    Raises:
        MemoryError: There is too little memory to compile the graph.
        Exception: Any error of OpenVINO.
    """
    ov = import_openvino()
    settings = {
        "INFERENCE_PRECISION_HINT": compute_type,  # the default is BF16 where there is any
        "DYNAMIC_QUANTIZATION_GROUP_SIZE": 0,
        "PERFORMANCE_HINT": "LATENCY",
        "NUM_STREAMS": 1,
        "INFERENCE_NUM_THREADS": thread_count(target.device),
        "ENABLE_HYPER_THREADING": True,  # the CPU set is the planner's decision
        "ENABLE_CPU_PINNING": False,
    }
    create_session = partial(OpenVinoSession, frees_activations=has_large_rows((*target.inputs, *target.outputs)))
    if (blob := target.artifacts.read(engine)) is not None:
        # Mapped weights are shared by all cells of the member.
        content = ov.Tensor(np.frombuffer(blob, np.uint8), shared_memory=True)
        with contextlib.suppress(RuntimeError):  # OpenVINO rejects the entry, which the new compilation replaces
            return create_session(_core().import_model(content, "CPU", settings), content)
    target.require_memory(2)
    if (source := read_source()) is None:
        return None
    if isinstance(source, Path):  # `read_model` would choose a parser by the name and the content of the file
        frontend = ov.frontend.FrontEndManager().load_by_framework("onnx")
        graph = ov.Model(frontend.convert(frontend.load(str(source))))
    else:
        graph = _core().read_model(source)
    del source
    if compute_type == "f32":
        split_long_sums(graph, ov.opset13)
    if target.is_limited_to_single_rows:
        _reshape_for_one_row(graph)
    return create_session(_core().compile_model(graph, "CPU", settings)) if _add_index_checks(graph) else None


def _reshape_for_one_row(graph: Any) -> None:
    """Make the inputs static if only their batch axis is dynamic. OpenVINO never frees a dynamic output's buffer."""
    shapes = {}
    for index, port in enumerate(graph.inputs):
        shape = port.get_partial_shape()
        if shape.rank.is_dynamic:
            return
        dynamic_axes = [axis for axis, dimension in enumerate(shape) if dimension.is_dynamic]
        if dynamic_axes != [0]:
            return
        shapes[index] = [1, *shape.get_min_shape()[1:]]
    graph.reshape(shapes)


def _add_index_checks(graph: Any) -> bool:
    """Add an output that is true if an index is out of range. Return False if the graph cannot be made safe."""
    ov = import_openvino()
    ops, flags = ov.opset13, []
    from_values: set[int] = set()  # the nodes that depend on the values of inputs, and not only on their shapes
    for node in graph.get_ordered_ops():
        kind, sources = node.get_type_name(), node.input_values()
        is_tainted = [source.get_node().get_instance_id() in from_values for source in sources]
        if kind == "Parameter" or (kind != "ShapeOf" and any(is_tainted)):
            from_values.add(node.get_instance_id())
            if any(output.get_element_type() == ov.Type.f64 for output in node.outputs()):
                return False  # it would be computed in FP32
        if kind in _CHECKED_OPS and sources[1].get_node().get_type_name() != "Constant":
            axis = sources[2] if kind == "Gather" else np.int64(node.get_attributes()["axis"])
            size = ops.gather(ops.shape_of(sources[0]), axis, np.int64(0))
            indices = ops.reshape(ops.convert(sources[1], "i64"), np.array([-1]), False)
            is_bad = ops.logical_or(ops.greater_equal(indices, size), ops.less(indices, ops.negative(size)))
            flags.append(is_bad)
        elif kind.startswith(_UNCHECKED_OPS) and any(is_tainted[1:]):
            return False
    if flags:
        flag = ops.reduce_logical_or(ops.concat(flags, 0), np.array([0]), True)
        flag.output(0).get_tensor().set_names({_BAD_INDEX})
        graph.add_results([ops.result(flag)])
    return True


class OpenVinoSession:
    """A compiled model with the `run` method of an ONNX Runtime session."""

    def __init__(self, compiled: Any, blob: object = None, *, frees_activations: bool = False) -> None:
        """Wrap a compiled model.

        Args:
            blob: The cache entry that the model was imported from, which must stay mapped.
            frees_activations: Free the intermediate tensors after each run, for the other folds to use.
        """
        self._frees_activations = frees_activations
        self._compiled, self._blob, self._request = compiled, blob, compiled.create_infer_request()
        self._wrap = import_openvino().Tensor
        self._inputs = {name: i for i, port in enumerate(compiled.inputs) for name in port.get_names()}
        self._outputs = {name: i for i, port in enumerate(compiled.outputs) for name in port.get_names()}

    def run(self, names: Sequence[str], inputs: Mapping[str, Array], _options: object = None) -> list[Array]:
        """Return the named outputs.

        Raises:
            UnsupportedBatchError: The batch has values that ONNX Runtime treats differently.
        """
        request, tensors = self._request, []  # the request does not keep their memory alive
        for name, values in inputs.items():
            if not _has_ordinary_values(values):
                raise UnsupportedBatchError(f"input '{name}' has NaN, infinity or an integer beyond 32 bits")
            tensors.append(self._wrap(np.require(values, requirements=("C", "W")), shared_memory=True))
            request.set_input_tensor(self._inputs[name], tensors[-1])
        # With one thread, `infer` of release 2026.5 drops errors and returns stale outputs, and sometimes crashes.
        request.start_async()
        request.wait()
        if _BAD_INDEX in self._outputs and request.get_output_tensor(self._outputs[_BAD_INDEX]).data.any():
            raise UnsupportedBatchError("an index is out of range")
        outputs = [request.get_output_tensor(self._outputs[name]).data.copy() for name in names]
        if self._frees_activations:
            self._request = self._compiled.create_infer_request()  # a request keeps its outputs
            self._compiled.release_memory()
        return outputs

    def store(self, target: ModelTarget, engine: str) -> None:
        """Write the compiled model to the cache, unless it came from there."""
        if self._blob is None:
            target.require_memory(1)
            target.artifacts.write(engine, self._compiled.export_model().getbuffer())


def _has_ordinary_values(values: Array) -> bool:
    if values.dtype.kind == "f":
        return math.isfinite(np.vdot(values, values)) or bool(np.isfinite(values).all())
    fits = np.can_cast(values.dtype, np.int32)
    return fits or bool(values.min(initial=0) >= _INT32.min and values.max(initial=0) <= _INT32.max)


def split_long_sums(graph: Any, ops: Any) -> None:
    """Replace each normalization of a large volume with one that sums slice by slice. `ops` is an opset."""
    for node in graph.get_ordered_ops():
        if node.get_type_name() != "MVN" or not _normalizes_large_volume(node):
            continue
        values = node.input_value(0)
        slice_size = _count_values(values, _SLICE_AXES)
        centered = ops.subtract(values, _average_volume(values, slice_size, ops))
        variance = _average_volume(ops.multiply(centered, centered), slice_size, ops)
        epsilon = ops.constant(np.float32(node.get_attributes()["eps"]))
        factor = ops.power(ops.add(variance, epsilon), ops.constant(np.float32(-0.5)))
        node.output(0).replace(ops.multiply(centered, factor).output(0))


def _normalizes_large_volume(node: Any) -> bool:
    values, axes = node.input_values()
    shape = values.get_partial_shape()
    is_fp32 = values.get_element_type().get_type_name() == "f32"
    is_volume = shape.rank.is_static and len(shape) == _VOLUME_RANK
    if not (is_fp32 and is_volume) or any(shape[axis].is_dynamic for axis in _VOLUME_AXES):
        return False
    attributes = node.get_attributes()
    is_instance_norm = (
        attributes["normalize_variance"]
        and attributes["eps_mode"].lower() == "inside_sqrt"
        and axes.get_node().get_type_name() == "Constant"
        and axes.get_node().get_data().tolist() == _VOLUME_AXES
    )
    return bool(is_instance_norm) and _count_values(values, _VOLUME_AXES) > _MAX_SUMMED_VALUES


def _count_values(values: Any, axes: list[int]) -> int:
    shape = values.get_partial_shape()
    return math.prod(int(shape[axis].get_length()) for axis in axes)


def _average_volume(values: Any, slice_size: int, ops: Any) -> Any:
    """Return the mean of each channel. The first step is a sum, because OpenVINO would merge two means into one."""
    slice_sums = ops.reduce_sum(values, ops.constant(np.array(_SLICE_AXES)), keep_dims=True)
    mean_sum = ops.reduce_mean(slice_sums, ops.constant(np.array([_DEPTH_AXIS])), keep_dims=True)
    return ops.multiply(mean_sum, ops.constant(np.float32(1 / slice_size)))
