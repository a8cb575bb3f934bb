"""ONNX models running in ONNX Runtime.

`backends.onnx.graph` is imported only where a model needs a rewrite, so that most processes never import `onnx`.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import Device, DeviceKind, Member, Precision, TensorSpec
from ensemble_runtime.config.capacity.sizes import has_large_rows
from ensemble_runtime.data.storage.external_data import attach_external_data, has_bytes, total_model_bytes
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemble_runtime.models.backends.attributes import STANDBY_MODEL_BYTES
from ensemble_runtime.models.backends.base import (
    Array,
    Model,
    SumTerms,
    cast_output,
    dtype_of,
    is_same_shape_squeezed,
    match_tensors,
    reshape_unit_axes,
)
from ensemble_runtime.models.backends.checks import (
    classify_errors,
    is_out_of_memory,
    make_batch,
    synthetic_inputs,
)
from ensemble_runtime.models.backends.onnx.arena import ArenaTrimmer
from ensemble_runtime.models.backends.onnx.batch_axis import (
    BatchAxis,
    BatchLayout,
    batch_first_shape,
    find_batch_axes,
    probe_batch_size,
)
from ensemble_runtime.models.backends.onnx.mapped_weights import MappedSession, MappedWeights
from ensemble_runtime.models.backends.onnx.provider import (
    create_session,
    read_release,
    run_options,
    session_options,
    uses_cuda,
)
from ensemble_runtime.models.backends.onnx.session import retry_with_extensions
from ensemble_runtime.models.backends.wrappers import FixedBatchModel
from ensemble_runtime.models.devices.resources import available_memory, return_free_pages

logger = logging.getLogger(__name__)

_MAPS = "seq(map("
_NUMPY_TYPES = {
    **{f"tensor({sign}int{bits})": f"{sign}int{bits}" for sign in ("u", "") for bits in (8, 16, 32, 64)},
    "tensor(bool)": "bool",
    "tensor(float16)": "float16",
    "tensor(float)": "float32",
    "tensor(double)": "float64",
    "tensor(string)": "S",
}

_LoadArguments = tuple[Member, Path, tuple[TensorSpec, ...], tuple[TensorSpec, ...], Device]
"""The positional arguments of `OnnxModel`."""
_PROBE_LENGTH = 8
_WRITE_MEMORY_FACTOR = 3
"""Storing the weights for `MappedWeights` needs about this multiple of their size."""
_STANDBY_DISABLED_OPTIMIZER = "TransposeOptimizer_CPUExecutionProvider"
"""It gives the cubic Resize of a ViT's position embeddings a layout that has no kernel, unless they are constants."""
_RELEASE_WITH_PLAN_CACHE = (1, 32)
"""From this release, a convolution keeps the plans of eight shapes, which are the padded sizes up to 128 rows."""
_CONVOLUTIONS = ("Conv", "ConvTranspose", "FusedConv")
_OP_TYPE_TAG = 0x22
"""In a serialized node, this byte and the name's length precede the name of the operator."""


class OnnxModel:
    """An ONNX Runtime session with numpy inputs and outputs."""

    framework = "onnx"
    """Selects the engines that may apply to this model."""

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
        """Create the session; see `ModelBackend.load`.

        Args:
            member: The member, with its precision and tensor name overrides.
            spins: Let intra-op threads spin instead of sleeping.
            any_batch: Reject a model with a static batch size.
            changed: A rewritten graph to load instead of the file; see `backends.onnx.graph`.
            weights: In-memory external data of that graph, by file name.
        """
        self._given = member, path, inputs, outputs, device
        self._outputs = outputs
        self._run_options: Any = None
        self._frees_activations = _has_large_activations(self._given)
        self.session: Any = None
        """The ONNX Runtime session, or its replacement."""
        self._weights = weights or {}
        self._is_converted = False
        changed = self._open(changed, spins=spins)
        if device.kind is DeviceKind.GPU and not uses_cuda(self.session):
            self.framework = "onnx-reference"  # see `create_session`; GPU engines do not apply
        self.runs_file = changed is None
        """Whether the session runs the graph in the file, apart from `exported_batch`."""
        self.exported_batch: int | None = None
        """The static batch size in the file, if the session's graph has a dynamic one instead."""
        self._changed = changed if device.kind is DeviceKind.GPU else None  # for `reopen`; a graph may be large
        self._weights = self._weights if device.kind is DeviceKind.GPU else {}
        self.plans_kernels = uses_cuda(self.session) and self.has_operator(*_CONVOLUTIONS)
        self.plans_one_shape = self.plans_kernels and read_release() < _RELEASE_WITH_PLAN_CACHE
        """See `ModelAttributes`."""
        if any_batch and self.fixed_batch is not None:
            raise ModelInvalidError(
                f"input '{self.input_names[0]}' has a fixed batch of {self.fixed_batch}; "
                "export it with a dynamic batch axis"
            )

    def _open(self, changed: Any, stream: int | None = None, *, spins: bool = False, graphs: bool = False) -> Any:
        """Create the session and match its tensors. Return the rewritten graph, or None if the file is used as is."""
        changed = self._open_session(changed, stream, spins=spins, graphs=graphs)
        self._match_tensors(stream)
        return changed

    def _open_session(self, changed: Any, stream: int | None, *, spins: bool, graphs: bool) -> Any:
        member, path, inputs, outputs, device = self._given
        load = partial(_load_session, self._given, self._weights, stream=stream, spins=spins, graphs=graphs)
        if changed is None and any(spec.text for spec in inputs):
            from ensemble_runtime.models.backends.onnx.graph import with_portable_locale

            changed = with_portable_locale(path)
        is_plain_on_cpu = changed is None and not spins and device.kind is DeviceKind.CPU
        self.session = (self._open_mapped_session() if is_plain_on_cpu else None) or load(changed)
        if _match_session_tensors("outputs", self.session.get_outputs(), outputs, member.outputs, _MAPS):
            from ensemble_runtime.models.backends.onnx.graph import read_graph, remove_zipmaps

            changed = changed if changed is not None else read_graph(path)
            remove_zipmaps(changed)
            self.session = load(changed)
        tensors = *self.session.get_inputs(), *self.session.get_outputs()
        if bf16_names := [x.name for x in tensors if x.type == "tensor(bfloat16)"]:
            from ensemble_runtime.models.backends.onnx.graph import cast_graph_io

            changed = cast_graph_io(path, changed, dict.fromkeys(bf16_names, np.dtype(np.float32)))
            self.session = load(changed)
        self._trimmer = ArenaTrimmer() if stream is None and uses_cuda(self.session) else None
        return changed

    def _match_tensors(self, stream: int | None) -> None:
        member, _, inputs, outputs, _ = self._given
        found_inputs = _match_session_tensors("inputs", self.session.get_inputs(), inputs, member.inputs)
        found_outputs = _match_session_tensors("outputs", self.session.get_outputs(), outputs, member.outputs)
        if stream is None:  # with a stream, the graph is cast to the manifest's types
            self._needs_conversion = _check_precision(member, [*found_inputs, *found_outputs])
        batch_axes = _input_batch_axes(found_inputs, inputs)
        batches = [
            batch_first_shape(x.shape, batch_axis)[0]
            for x, batch_axis in zip(found_inputs, batch_axes, strict=True)
            if x.shape
        ]
        self.fixed_batch = next((size for size in batches if isinstance(size, int)), None)
        """The static batch size, if the model was exported with one."""
        # In the manifest's order.
        self.input_names = [found.name for found in found_inputs]
        self.output_names = [found.name for found in found_outputs]
        self._axes = list(map(_reshape_target, found_inputs, batch_axes, inputs))
        self._input_types = [_input_type(found, spec) for found, spec in zip(found_inputs, inputs, strict=True)]
        self._casts = any(axes is not None for axes in self._axes) or any(
            dtype_of(spec) != wanted for spec, wanted in zip(inputs, self._input_types, strict=True)
        )
        self._structured = any(not found.type.startswith("tensor(") for found in found_outputs)
        self._probe_layout([*found_inputs, *found_outputs], batch_axes)

    def _probe_layout(self, tensors: Sequence[Any], batch_axes: Sequence[BatchAxis]) -> None:
        """Find out whether some of the inputs and outputs are not batch-first. `batch_axes` are the inputs'."""
        _, _, inputs, outputs, _ = self._given
        self._layout = None
        shapes = [found.shape or None for found in tensors]
        if any(batch_axis != 0 for batch_axis in (*batch_axes, *find_batch_axes(shapes)[len(batch_axes) :])):
            self._layout = BatchLayout(batch_axes)
            with contextlib.suppress(Exception):  # warm-up reports a model that fails
                probe_batch = synthetic_inputs(self, inputs, probe_batch_size(inputs, outputs))
                self._layout.probe_output_axes(self._run, self._cast(probe_batch))

    def _open_mapped_session(self) -> MappedSession | None:
        """Return a session that loads no weights until it runs, if an earlier `stand_by` has stored them."""
        path = self._given[1]
        mapped = MappedWeights.read(path) if _is_large_file(path) else None
        if mapped is None:
            return None
        load = partial(_load_session, self._given, {}, stream=None, spins=False, graphs=False)
        return MappedSession(mapped, load(mapped.graph), partial(load, None))

    def stand_by(self) -> None:
        """See `ModelAttributes.stand_by`."""
        self._frees_activations = True
        if not self.runs_file or self.exported_batch is not None:
            return
        path = self._given[1]
        if not isinstance(self.session, MappedSession):
            if _WRITE_MEMORY_FACTOR * total_model_bytes(path) <= available_memory():
                MappedWeights.write(path)
            self.session = self._open_mapped_session() or self.session
        if isinstance(self.session, MappedSession):
            self.session.stand_by()

    @property
    def has_plain_io(self) -> bool:
        """Whether all inputs and outputs are numeric and batch-first, so that rows can be bound directly."""
        _, _, inputs, outputs, _ = self._given
        return self._layout is None and not any(spec.text for spec in (*inputs, *outputs))

    @property
    def ignores_precision(self) -> bool:
        """Whether the member asks for a reduced precision, and this model computes in FP32."""
        return self._needs_conversion and not self._is_converted

    @property
    def is_converted(self) -> bool:
        """Whether an engine computes in a reduced precision, although the file is in FP32."""
        return self._needs_conversion and self._is_converted

    @property
    def input_specs(self) -> tuple[TensorSpec, ...]:
        """The inputs that `predict` takes."""
        return self._given[2]

    @property
    def file_bytes(self) -> int:
        """The size of the model's file, with its external data."""
        return total_model_bytes(self._given[1])

    def has_operator(self, *names: str) -> bool:
        """Return whether the graph of a GPU model has one of these operators. This does not parse the file."""
        if self._changed is None:
            return has_bytes(self._given[1], *(bytes([_OP_TYPE_TAG, len(name)]) + name.encode() for name in names))
        from ensemble_runtime.models.backends.onnx.graph import walk_nodes

        return any(node.op_type in names for node in walk_nodes(self._changed))

    def copy_graph(self) -> Any:
        """Return the graph of a GPU model, without its external data."""
        from ensemble_runtime.models.backends.onnx.graph import copy_or_read

        return copy_or_read(self._given[1], self._changed)

    def run_graph(self, graph: Any, names: Sequence[str], batches: Sequence[Sequence[Array]]) -> list[Sequence[Any]]:
        """Return some outputs of a changed `copy_graph` for each batch. The model needs `reopen` afterwards."""
        self.session = None  # two sessions may not fit in memory
        session = _load_session(self._given, self._weights, graph, stream=None, spins=False, graphs=False)
        return [session.run(names, dict(zip(self.input_names, self._cast(batch), strict=True))) for batch in batches]

    def read_graph(self) -> Any:
        """Read the session's graph with all its weights. This requires `runs_file`."""
        from ensemble_runtime.models.backends.onnx.graph import make_batch_dynamic, read_graph_with_weights

        graph = read_graph_with_weights(self._given[1])
        if self.exported_batch is not None:
            make_batch_dynamic(graph, self.exported_batch)
        return graph

    def with_session(self, session: Any, *, is_converted: bool = False) -> OnnxModel:
        """Return the same model, computed by another object with the `run` method of an ONNX Runtime session."""
        model = copy.copy(self)
        model.session, model._is_converted, model.runs_file = session, is_converted, False
        model._trimmer = None
        return model

    def with_graph(self, graph: Any, *, is_converted: bool = False) -> OnnxModel:
        """Return the same model, computed by a new session of an equivalent graph."""
        model = OnnxModel(*self._given, changed=graph)
        model._is_converted = is_converted
        return model

    def reopen(
        self, stream: int | None = None, *, graphs: bool = False, terms: Sequence[SumTerms] = (), changed: Any = None
    ) -> Any:
        """Replace the GPU session. The old one is closed first, since two may not fit in memory.

        Args:
            stream: The CUDA stream of the new session. The session then uses the manifest's datatypes and casts on the
                GPU, so that images are transferred as bytes. None restores the original session.
            graphs: Enable CUDA graph capture. Runs through `predict` are not captured.
            terms: Weighted sums to add as outputs; see `add_sum_outputs`.
            changed: A changed `copy_graph` for the new session.

        Returns:
            The new session.

        Raises:
            EnsembleError: The session cannot be created, which leaves the model without one.
        """
        _, path, inputs, outputs, _ = self._given
        names = *self.input_names, *self.output_names
        changed = self._changed if changed is None else changed
        self.session, self._run_options = None, None
        if stream is not None:
            from ensemble_runtime.models.backends.onnx.graph import add_sum_outputs, cast_graph_io

            changed = cast_graph_io(path, changed, dict(zip(names, map(dtype_of, (*inputs, *outputs)), strict=True)))
            if terms:
                changed = add_sum_outputs(path, changed, self.output_names, terms)
        self._open(changed, stream, graphs=graphs)
        if graphs:
            self._run_options = run_options("-1")
        return self.session

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`. IO binding and OrtValues were measured and are slower than a plain run on a CPU."""
        if self._casts:
            inputs = self._cast(inputs)
        results = self._run(inputs) if self._layout is None else self._layout.run(self._run, inputs)
        if self._structured:
            results = [_as_array(result) for result in results]
        return [cast_output(result, spec) for result, spec in zip(results, self._outputs, strict=True)]

    def _run(self, inputs: Sequence[Array]) -> Sequence[Any]:
        given = dict(zip(self.input_names, inputs, strict=True))
        if self._trimmer is not None:
            return self._trimmer.run(self.session, self.output_names, given)
        results: Sequence[Any] = self.session.run(self.output_names, given, self._run_options)
        if self._frees_activations:
            return_free_pages()
        return results

    def _cast(self, inputs: Sequence[Array]) -> list[Array]:
        return [
            (x if axes is None else reshape_unit_axes(x, axes)).astype(wanted, copy=False)
            for x, axes, wanted in zip(inputs, self._axes, self._input_types, strict=True)
        ]


def _load_session(
    given: _LoadArguments, weights: Mapping[str, Array], changed: Any, *, stream: int | None, spins: bool, graphs: bool
) -> Any:
    """Create a session of a model's file, of a `changed` graph, or of the serialized graph of `MappedWeights`."""
    member, path, _, _, device = given
    options, tf32 = session_options(device, spins=spins), member.precision is not Precision.FP32_STRICT
    if graphs:  # a graph that cannot be captured raises an error, which autotuning handles
        options.log_severity_level = 4
    is_standby = isinstance(changed, bytes)
    if is_standby:
        options.add_session_config_entry("optimization.disable_specified_optimizers", _STANDBY_DISABLED_OPTIMIZER)
    if is_standby or _has_large_activations(given):
        options.enable_cpu_mem_arena = options.enable_mem_pattern = False
    onnxruntime.set_seed(secrets.randbits(31))  # forked processes would otherwise draw the same dropout masks
    failure = f"cannot be loaded by ONNX Runtime {onnxruntime.__version__}"
    with (
        classify_errors(failure, DeviceUnavailableError, ModelInvalidError),
        path.open("rb") as file,
        attach_external_data(path, options),
    ):
        if contents := list(weights.values()):
            sizes = [content.nbytes for content in contents]
            options.add_external_initializers_from_files_in_memory(list(weights), contents, sizes)
        # Opening by descriptor hides the folder, so only external data covered by the digest can be loaded.
        model = f"/proc/self/fd/{file.fileno()}" if changed is None else changed
        model = model if isinstance(model, bytes | str) else model.SerializeToString()
        create = partial(create_session, model, device, options, stream, tf32=tf32, graphs=graphs)
        return retry_with_extensions(options, create)


def _has_large_activations(given: _LoadArguments) -> bool:
    """Return whether a model's activations take gigabytes of host memory, which the other folds need next."""
    _, _, inputs, outputs, device = given
    return device.kind is DeviceKind.CPU and has_large_rows((*inputs, *outputs))


def _is_large_file(path: Path) -> bool:
    try:
        return total_model_bytes(path) >= STANDBY_MODEL_BYTES
    except (OSError, ModelInvalidError):  # creating the session reports it
        return False


def _match_session_tensors(
    what: str, found: Sequence[Any], specs: Sequence[TensorSpec], chosen: Mapping[str, str], kind: str = ""
) -> list[Any]:
    """Return the session's tensors in the manifest's order, keeping those whose type starts with `kind`."""
    batch_axes = match_tensors(what, [tensor.name for tensor in found], specs, chosen)
    return [found[batch_axis] for batch_axis in batch_axes if found[batch_axis].type.startswith(kind)]


def _as_array(result: Any) -> Array:
    """Convert a sequence or map output to a tensor with one row per element and one column per sorted key."""
    if isinstance(result, dict):
        result = [result]
    if isinstance(result, list) and result and isinstance(result[0], dict):
        keys = sorted(result[0])
        return np.array([[row[key] for key in keys] for row in result])
    return np.stack(result) if isinstance(result, list) else result


def _input_batch_axes(tensors: Sequence[Any], specs: Sequence[TensorSpec]) -> list[BatchAxis]:
    """Return each input's batch axis. An axis other than 0 is used only if the remaining shape fits the manifest."""
    single = [spec.shape in ((), (1,)) for spec in specs]  # a shapeless input may be a scalar
    shapes = [tensor.shape or (() if is_single else None) for tensor, is_single in zip(tensors, single, strict=True)]
    return [
        batch_axis if batch_axis is None or _matches_spec(_row_shape(tensor, batch_axis), spec) else 0
        for tensor, batch_axis, spec in zip(tensors, find_batch_axes(shapes), specs, strict=True)
    ]


def _row_shape(tensor: Any, batch_axis: BatchAxis) -> list[int]:
    return [dim if isinstance(dim, int) else -1 for dim in batch_first_shape(tensor.shape, batch_axis)[1:]]


def _matches_spec(dims: Sequence[int], spec: TensorSpec) -> bool:
    return len(dims) == len(spec.shape) and all(x in (-1, dim) for x, dim in zip(dims, spec.shape, strict=True))


def _reshape_target(tensor: Any, batch_axis: BatchAxis, spec: TensorSpec) -> list[int] | None:
    """Return the row shape to reshape an input to if it differs from the manifest's by axes of length 1, else None.

    Output shapes are checked during warm-up.
    """
    if not tensor.shape:  # a scalar, or an unknown shape
        return None
    dims = _row_shape(tensor, batch_axis)
    if _matches_spec(dims, spec):
        return None
    if len(dims) != len(spec.shape) and spec.fixed and is_same_shape_squeezed(spec.shape, dims):
        return dims
    raise ModelInvalidError(
        f"input '{tensor.name}' has shape {dims}, the manifest's '{spec.name}' has {list(spec.shape)} "
        "(both without the batch axis); change its `shape`"
    )


def _check_precision(member: Member, tensors: Sequence[Any]) -> bool:
    """Check the member's precision against the graph's types, and return whether an engine must convert the graph."""
    precision, is_half = member.precision, any(tensor.type == "tensor(float16)" for tensor in tensors)
    needs_conversion = not is_half and not precision.full
    if (is_half and precision is not Precision.FP16) or (needs_conversion and member.partition is not None):
        graph_precision = "FP16" if is_half else "FP32"
        raise ModelInvalidError(
            f"`precision`: got {precision.value}, but the graph's inputs and outputs are {graph_precision}"
            f"{'' if is_half else ' and a partition is not converted'}; set `precision: {graph_precision}`"
        )
    return needs_conversion


def _input_type(tensor: Any, spec: TensorSpec) -> np.dtype[Any]:
    name = _NUMPY_TYPES.get(tensor.type)
    if name is None:
        raise ModelInvalidError(
            f"input '{tensor.name}' takes {tensor.type}; only tensors of numbers or text are supported"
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


def with_dynamic_batch(model: OnnxModel, given: _LoadArguments) -> Model:
    """Make the batch axis dynamic if that preserves the outputs; otherwise run batches of the exported size."""
    from ensemble_runtime.models.backends.onnx.graph import make_batch_dynamic, read_graph

    assert model.fixed_batch is not None
    size = model.fixed_batch
    static = FixedBatchModel(model, size)
    member, _, _, _, device = given
    # Another batch size selects other kernels, which round differently.
    tolerance = get_rounding_tolerance(Precision.FP32 if model.ignores_precision else member.precision, device.kind)
    try:
        graph = read_graph(given[1])
        make_batch_dynamic(graph, size)
        dynamic = OnnxModel(*given, any_batch=True, changed=graph)
        random, counts = np.random.default_rng(0), (1, size + 1, 2 * size + 1)
        batches = (make_batch(given[2], rows, _PROBE_LENGTH, random) for rows in counts)
        if not any(relative_difference(static.predict(x), dynamic.predict(x), tolerance) > tolerance for x in batches):
            dynamic.runs_file, dynamic.exported_batch = model.runs_file, size
            return dynamic
    except Exception as error:  # operators or constants depend on the batch size
        if is_out_of_memory(error):
            raise
    logger.warning(
        "member '%s' was exported for batches of %d and runs at that size; export it with a dynamic batch axis",
        member.name,
        size,
    )
    return static
