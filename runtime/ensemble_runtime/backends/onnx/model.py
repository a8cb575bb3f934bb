"""Members in ONNX, through ONNX Runtime; nothing here imports torch."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime

from ensemble_runtime.backends.base import (
    Array,
    Model,
    cast_output,
    dtype_of,
    is_same_shape_squeezed,
    match_tensors,
    reshape_unit_axes,
)
from ensemble_runtime.backends.checks import (
    classify_error,
    is_out_of_memory,
    random_rows,
    relative_difference,
    summarize_error,
    synthetic_inputs,
)
from ensemble_runtime.backends.onnx.batch_axis import (
    BatchAxis,
    BatchLayout,
    batch_first_shape,
    find_batch_axes,
    probe_batch_size,
)
from ensemble_runtime.backends.onnx.graph import make_batch_dynamic, read_graph, with_portable_locale
from ensemble_runtime.backends.onnx.session import create_cpu_session, retry_with_extensions
from ensemble_runtime.backends.wrappers import FixedBatchModel
from ensemble_runtime.config import Device, DeviceKind, Member, Precision, TensorSpec
from ensemble_runtime.devices.binding import thread_count
from ensemble_runtime.engines.fusion.sums import SumTerms
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemble_runtime.storage.external_data import attach_external_data

_MAPS = "seq(map("
_NUMPY_TYPES = {
    "tensor(bool)": "bool",
    "tensor(uint8)": "uint8",
    "tensor(uint16)": "uint16",
    "tensor(uint32)": "uint32",
    "tensor(uint64)": "uint64",
    "tensor(int8)": "int8",
    "tensor(int16)": "int16",
    "tensor(int32)": "int32",
    "tensor(int64)": "int64",
    "tensor(float16)": "float16",
    "tensor(float)": "float32",
    "tensor(double)": "float64",
    "tensor(string)": "S",
}


class _SessionSettings(NamedTuple):
    """What a session needs beside its device and its graph."""

    spins: bool
    tf32: bool
    stream: int | None
    graphs: bool
    weights: Mapping[str, Array]


class OnnxModel:
    """An ONNX Runtime session that takes and gives numpy arrays."""

    def __init__(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
        *,
        spins: bool = False,
        any_batch: bool = True,
        changed: Any = None,
        weights: Mapping[str, Array] | None = None,
    ) -> None:
        """Open a session; see `loading.load`.

        Args:
            member: Its precision, and what it says itself of names.
            path: The file.
            inputs: The manifest's inputs.
            outputs: The manifest's outputs.
            device: Where it computes.
            spins: Its threads wait for each other without sleeping.
            any_batch: Refuse a model that was exported for one number of rows.
            changed: A graph to open in place of the file's; see `onnx_graph`.
            weights: What it says to be in files of these names.
        """
        self._given = member, path, inputs, outputs, device
        self._outputs = outputs
        self._run_options: Any = None
        self._session: Any = None
        self._weights = weights or {}
        changed = self._open(changed, spins=spins)
        self._changed = changed if device.kind is DeviceKind.GPU else None  # for `reopen`; a graph may be large
        self._weights = self._weights if device.kind is DeviceKind.GPU else {}
        if any_batch and self.fixed_batch is not None:
            raise ModelInvalidError(
                f"input '{self.input_names[0]}' has a fixed batch of {self.fixed_batch}; "
                "export it with a variable first dimension"
            )

    def _open(self, changed: Any, stream: int | None = None, *, spins: bool = False, graphs: bool = False) -> Any:
        """Open a session and learn what it takes and gives; returns its graph, unless that is the file's."""
        member, path, inputs, outputs, device = self._given
        tf32 = member.precision is not Precision.FP32_STRICT
        how = _SessionSettings(spins, tf32, stream, graphs, self._weights)
        if changed is None and any(spec.text for spec in inputs):
            changed = with_portable_locale(path)
        self._session = _load_session(path, device, changed, how)
        if _match_session_tensors("outputs", self._session.get_outputs(), outputs, member.outputs, _MAPS):
            changed, self._session = _reload_without_zipmaps(path, device, changed, how)
        if halves := [x.name for x in _session_tensors(self._session) if x.type == "tensor(bfloat16)"]:
            from ensemble_runtime.backends.onnx.graph import cast_graph_io  # here: most members do without

            changed = cast_graph_io(path, changed, dict.fromkeys(halves, np.dtype(np.float32)))
            self._session = _load_session(path, device, changed, how)
        found_inputs = _match_session_tensors("inputs", self._session.get_inputs(), inputs, member.inputs)
        found_outputs = _match_session_tensors("outputs", self._session.get_outputs(), outputs, member.outputs)
        if stream is None:  # else its types are the manifest's, whatever it computes in
            _check_precision(member.precision, [*found_inputs, *found_outputs])
        places = _input_batch_axes(found_inputs, inputs)
        batches = [
            batch_first_shape(x.shape, place)[0] for x, place in zip(found_inputs, places, strict=True) if x.shape
        ]
        self.fixed_batch = next((size for size in batches if isinstance(size, int)), None)
        """The only number of rows that it computes, where it was exported for one."""
        # In the manifest's order.
        self.input_names = [found.name for found in found_inputs]
        self.output_names = [found.name for found in found_outputs]
        self._axes = list(map(_reshape_target, found_inputs, places, inputs))
        self._input_types = [_input_type(found, spec) for found, spec in zip(found_inputs, inputs, strict=True)]
        self._casts = any(axes is not None for axes in self._axes) or any(
            dtype_of(spec) != wanted for spec, wanted in zip(inputs, self._input_types, strict=True)
        )
        self._structured = any(not found.type.startswith("tensor(") for found in found_outputs)
        self._layout = None
        shapes = [found.shape or None for found in (*found_inputs, *found_outputs)]
        if any(place != 0 for place in (*places, *find_batch_axes(shapes)[len(places) :])):
            self._layout = BatchLayout(places)
            with contextlib.suppress(Exception):  # one that does not run is for the warm-up to report
                made_up = synthetic_inputs(self, inputs, probe_batch_size(inputs, outputs))
                self._layout.learn(self._run, self._cast(made_up))
        return changed

    @property
    def has_plain_io(self) -> bool:
        """Whether its session takes and gives rows as they stand: not text, nor states with their layers first."""
        _, _, inputs, outputs, _ = self._given
        return self._layout is None and not any(spec.text for spec in (*inputs, *outputs))

    def reopen(self, stream: int | None = None, *, graphs: bool = False, terms: Sequence[SumTerms] = ()) -> Any:
        """Close the session on a GPU and open another, since there may be no room for two.

        Args:
            stream: Of CUDA, in which the new one computes. It takes and gives the manifest's datatypes and converts
                them there, so that an image crosses in bytes. None: as it was at first.
            graphs: Its runs can be captured as CUDA graphs. Those of `predict` are not.
            terms: Of sums that it puts out as well; see `onnx_graph.with_sums`.

        Returns:
            The session.

        Raises:
            EnsembleError: it cannot be opened so; there is none then.
        """
        _, path, inputs, outputs, _ = self._given
        names = *self.input_names, *self.output_names
        changed, self._session, self._run_options = self._changed, None, None
        if stream is not None:
            from ensemble_runtime.backends.onnx.graph import add_sum_outputs, cast_graph_io

            changed = cast_graph_io(path, changed, dict(zip(names, map(dtype_of, (*inputs, *outputs)), strict=True)))
            if terms:
                changed = add_sum_outputs(path, changed, self.output_names, terms)
        self._open(changed, stream, graphs=graphs)
        if graphs:
            self._run_options = run_options("-1")
        return self._session

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`. IO binding and OrtValues were measured and are slower than a plain run on a CPU."""
        if self._casts:
            inputs = self._cast(inputs)
        answers = self._run(inputs) if self._layout is None else self._layout.run(self._run, inputs)
        if self._structured:
            answers = [_as_array(answer) for answer in answers]
        return [cast_output(answer, spec) for answer, spec in zip(answers, self._outputs, strict=True)]

    def _run(self, inputs: Sequence[Array]) -> Sequence[Any]:
        given = dict(zip(self.input_names, inputs, strict=True))
        answers: Sequence[Any] = self._session.run(self.output_names, given, self._run_options)
        return answers

    def _cast(self, inputs: Sequence[Array]) -> list[Array]:
        return [
            (x if axes is None else reshape_unit_axes(x, axes)).astype(wanted, copy=False)
            for x, axes, wanted in zip(inputs, self._axes, self._input_types, strict=True)
        ]


def run_options(graph: str) -> Any:
    """Options of a run that is captured as a CUDA graph of this number, or of none: -1."""
    chosen = onnxruntime.RunOptions()
    chosen.add_run_config_entry("gpu_graph_id", graph)
    return chosen


def session_options(device: Device, *, spins: bool = False) -> Any:
    """How a session computes on a device."""
    chosen = onnxruntime.SessionOptions()
    chosen.intra_op_num_threads = thread_count(device)
    chosen.inter_op_num_threads = 1
    chosen.execution_mode = onnxruntime.ExecutionMode.ORT_SEQUENTIAL
    # On cores all errors are raised as well, and some are expected: rows are tried until one is too long. On a GPU some
    # are only logged, as that a library of CUDA's is missing.
    chosen.log_severity_level = 3 if device.kind is DeviceKind.GPU else 4
    # Threads that wait must not burn the cores of the cells beside them, where there may be any.
    chosen.add_session_config_entry("session.intra_op.allow_spinning", "1" if spins else "0")
    return chosen


def execution_providers(
    device: Device, stream: int | None = None, *, tf32: bool = True, graphs: bool = False
) -> list[Any]:
    """What computes on a device, in the words of ONNX Runtime; on a GPU in a stream of its own, unless one is given.

    With `tf32` a GPU may multiply numbers of FP32 in TF32; with `graphs` runs can be captured as CUDA graphs.

    Raises:
        DeviceUnavailableError: a GPU, and this ONNX Runtime has no CUDA.
    """
    if device.kind is not DeviceKind.GPU:
        return ["CPUExecutionProvider"]
    if "CUDAExecutionProvider" not in onnxruntime.get_available_providers():
        raise DeviceUnavailableError(f"{device.name}: this ONNX Runtime has no CUDA; install onnxruntime-gpu instead")
    # CUDA and cuDNN may be there as packages alone, where the loader does not look by itself.
    onnxruntime.preload_dlls()
    # It warns with each session that CUDA is not there as a plugin, which it need not be.
    onnxruntime.set_default_logger_severity(3)
    cuda = {
        "device_id": 0,  # the process is bound to this one device
        "gpu_mem_limit": device.memory_bytes,
        "arena_extend_strategy": "kSameAsRequested",
        # The exhaustive default searches anew for every new batch size; graphs have a few, which are captured at load.
        "cudnn_conv_algo_search": "EXHAUSTIVE" if graphs else "HEURISTIC",
        "use_tf32": int(tf32),
    }
    if stream is not None:
        cuda["user_compute_stream"] = str(stream)
    if graphs:
        cuda["enable_cuda_graph"] = 1
    return [("CUDAExecutionProvider", cuda), "CPUExecutionProvider"]


def create_session(
    model: bytes | str,
    device: Device,
    chosen: Any,
    stream: int | None = None,
    *,
    tf32: bool = True,
    graphs: bool = False,
) -> Any:
    """A session that computes on a device; where CUDA does not start, ONNX Runtime would go on without it.

    Args:
        model: Serialised, or its path.
        device: Where.
        chosen: Options of the session.
        stream: The CUDA stream in which it computes.
        tf32: Whether a GPU may multiply in TF32.
        graphs: Whether its runs can be captured as CUDA graphs.

    Raises:
        DeviceUnavailableError: a GPU, and this ONNX Runtime has no CUDA, or cannot start it.
        Exception: whatever ONNX Runtime raises.
    """
    if device.kind is not DeviceKind.GPU:
        return create_cpu_session(model, chosen, enable_fallback=0)
    lacking = f"{device.name}: ONNX Runtime cannot start CUDA here; check that its CUDA and cuDNN fit"
    try:
        found = execution_providers(device, stream, tf32=tf32, graphs=graphs)
        session = onnxruntime.InferenceSession(model, chosen, providers=found, enable_fallback=0)
    except RuntimeError as error:  # of the provider; those of the model have other classes
        if not is_out_of_memory(error):
            raise DeviceUnavailableError(f"{lacking}: {summarize_error(error)}") from error
        raise
    if "CUDAExecutionProvider" not in session.get_providers():
        raise DeviceUnavailableError(lacking)
    return session


def _load_session(path: Path, device: Device, changed: Any, how: _SessionSettings) -> Any:
    chosen = session_options(device, spins=how.spins)
    try:
        # Opened by descriptor, a model has no folder: only those side files are found that its digest covers.
        with path.open("rb") as file, attach_external_data(path, chosen):
            if contents := list(how.weights.values()):
                sizes = [content.nbytes for content in contents]
                chosen.add_external_initializers_from_files_in_memory(list(how.weights), contents, sizes)
            model = changed.SerializeToString() if changed is not None else f"/proc/self/fd/{file.fileno()}"
            return retry_with_extensions(
                chosen, lambda: create_session(model, device, chosen, how.stream, tf32=how.tf32, graphs=how.graphs)
            )
    except (DeviceUnavailableError, ModelInvalidError):
        raise
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise classify_error(
            error, f"cannot be loaded by ONNX Runtime {onnxruntime.__version__}: {summarize_error(error)}"
        ) from error


def _session_tensors(session: Any) -> list[Any]:
    return [*session.get_inputs(), *session.get_outputs()]


def _match_session_tensors(
    what: str, found: Sequence[Any], specs: Sequence[TensorSpec], chosen: Mapping[str, str], kind: str = ""
) -> list[Any]:
    """The model's tensors in the manifest's order; only those whose type begins so."""
    places = match_tensors(what, [tensor.name for tensor in found], specs, chosen)
    return [found[place] for place in places if found[place].type.startswith(kind)]


def _reload_without_zipmaps(path: Path, device: Device, changed: Any, how: _SessionSettings) -> tuple[Any, Any]:
    """The graph without dictionaries at its end, where that is how they come about, and a session of it."""
    from ensemble_runtime.backends.onnx.graph import read_graph, remove_zipmaps  # here: most members do without

    graph = changed if changed is not None else read_graph(path)
    remove_zipmaps(graph)
    return graph, _load_session(path, device, graph, how)


def _as_array(answer: Any) -> Array:
    """Sequences and maps as a tensor: a row for each element, a column for each key in order."""
    if isinstance(answer, dict):
        answer = [answer]
    if isinstance(answer, list) and answer and isinstance(answer[0], dict):
        keys = sorted(answer[0])
        return np.array([[row[key] for key in keys] for row in answer])
    return np.stack(answer) if isinstance(answer, list) else answer


def _input_batch_axes(tensors: Sequence[Any], specs: Sequence[TensorSpec]) -> list[BatchAxis]:
    """Where the batch is in each input: not on the first axis only where the manifest's row fits so."""
    single = [spec.shape in ((), (1,)) for spec in specs]  # without a shape it may be a setting
    shapes = [tensor.shape or (() if alone else None) for tensor, alone in zip(tensors, single, strict=True)]
    return [
        place if place is None or _matches_spec(_row_shape(tensor, place), spec) else 0
        for tensor, place, spec in zip(tensors, find_batch_axes(shapes), specs, strict=True)
    ]


def _row_shape(tensor: Any, place: BatchAxis) -> list[int]:
    return [dim if isinstance(dim, int) else -1 for dim in batch_first_shape(tensor.shape, place)[1:]]


def _matches_spec(dims: Sequence[int], spec: TensorSpec) -> bool:
    return len(dims) == len(spec.shape) and all(x in (-1, dim) for x, dim in zip(dims, spec.shape, strict=True))


def _reshape_target(tensor: Any, place: BatchAxis, spec: TensorSpec) -> list[int] | None:
    """The shape that rows of an input are given, where the manifest's has more or fewer axes of length 1.

    Outputs are checked when they are real, at warm-up.
    """
    if not tensor.shape:  # a setting, or the file does not say
        return None
    dims = _row_shape(tensor, place)
    if _matches_spec(dims, spec):
        return None
    if len(dims) != len(spec.shape) and spec.fixed and is_same_shape_squeezed(spec.shape, dims):
        return dims
    raise ModelInvalidError(
        f"input '{tensor.name}' has shape {dims}, the manifest's '{spec.name}' has {list(spec.shape)} "
        "(both without the batch axis); change its `shape`"
    )


def _check_precision(precision: Precision, tensors: Sequence[Any]) -> None:
    """ONNX Runtime computes in the types that are written into the graph; it does not convert."""
    types = {tensor.type for tensor in tensors}
    written = Precision.FP32
    if "tensor(bfloat16)" in types:
        written = Precision.BF16
    elif "tensor(float16)" in types:
        written = Precision.FP16
    if precision is Precision.BF16 or written is Precision.BF16:
        raise ModelInvalidError(
            "no ONNX member computes in BF16; set `precision` to FP32 or FP16, or use a torch format"
        )
    if precision is not written and not (precision.full and written.full):
        raise ModelInvalidError(
            f"precision {precision.value} is asked for, but the graph takes and gives {written.value}; "
            f"set `precision: {written.value}`, or convert the file (onnxconverter_common.float16 makes FP16)"
        )


def _input_type(tensor: Any, spec: TensorSpec) -> np.dtype[Any]:
    name = _NUMPY_TYPES.get(tensor.type)
    if name is None:
        raise ModelInvalidError(
            f"input '{tensor.name}' takes {tensor.type}; `inputs` are numbers or text; export it without that"
        )
    if spec.text and name == "S":
        return dtype_of(spec)
    if spec.text or name == "S":
        wanted = "text" if name == "S" else f"{name}, not text"
        raise ModelInvalidError(
            f"input '{tensor.name}' takes {wanted}; the manifest's '{spec.name}' is {spec.datatype.value}; change its "
            "`datatype`"
        )
    if not np.can_cast(dtype_of(spec), name, "same_kind"):
        raise ModelInvalidError(
            f"input '{tensor.name}' takes {name}, the manifest's '{spec.name}' is {spec.datatype.value}; change its "
            "`datatype`"
        )
    return np.dtype(name)


# ONNX models that were exported for one number of rows: served with any, as fast as their graph allows.


logger = logging.getLogger(__name__)

_LoadArguments = tuple[Member, Path, tuple[TensorSpec, ...], tuple[TensorSpec, ...], Device]
"""What the model was loaded from."""

_PROBE_LENGTH = 8
_TOLERANCE = 1e-3


def with_dynamic_batch(model: OnnxModel, given: _LoadArguments) -> Model:
    """The model with a variable first axis, if it answers then as it did; otherwise in batches of its own size."""
    assert model.fixed_batch is not None
    size = model.fixed_batch
    steady = FixedBatchModel(model, size)
    member = given[0].name
    try:
        graph = read_graph(given[1])
        make_batch_dynamic(graph, size)
        freed = OnnxModel(*given, any_batch=True, changed=graph)
        if _outputs_match(steady, freed, given[2], size):
            return freed
    except Exception as error:  # its operators or their constants hold on to the size
        if is_out_of_memory(error):
            raise
    logger.warning(
        "member '%s' was exported for batches of %d and is computed so; export it with a variable first axis",
        member,
        size,
    )
    return steady


def _outputs_match(steady: Model, freed: Model, inputs: Sequence[TensorSpec], size: int) -> bool:
    """Whether both answer alike for fewer and for more rows than the model was exported for."""
    random = np.random.default_rng(0)
    for rows in (1, size + 1, 2 * size + 1):
        batch = [random_rows(spec, rows, _PROBE_LENGTH, random) for spec in inputs]
        if relative_difference(steady.predict(batch), freed.predict(batch)) > _TOLERANCE:
            return False
    return True
