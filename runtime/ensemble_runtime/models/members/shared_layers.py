"""Loads a fused group whose members have layers in common, such as a frozen backbone.

The members' graphs are merged into one ONNX file, which is then loaded like the file of a single member. It therefore
gets the same engines, precisions, guard and GPU executors, and no member's own model stays in memory. The merged graph
is the group's reference model, so it is compared with each member's own before it is used or cached.
"""

from __future__ import annotations

import logging
import tempfile
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import numpy as np
import onnxruntime

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import (
    Combination,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    Precision,
    Predictions,
    TensorSpec,
)
from ensemble_runtime.data.storage.cache import get_model_digest
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import find_working_length, is_out_of_memory, summarize_error
from ensemble_runtime.models.backends.onnx.graph import constants_to_initializers
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.backends.wrappers import PostprocessedFusedModel, postprocessing_steps
from ensemble_runtime.models.devices.resources import trim_heap
from ensemble_runtime.models.engines.autotune import varied_rows
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.fusion.shared_graph import (
    DigestGraph,
    MergedGraph,
    UnshareableError,
    name_by_digest,
)
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.registry import open_artifacts
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members.loader import Files, load_bare_reference, load_member
from ensemble_runtime.models.members.postprocess import (
    ZeroFilledOutputs,
    add_postprocessing,
    check_class_axis,
    read_outputs,
)
from ensemble_runtime.models.members.preprocess import Specs
from ensemble_runtime.models.members.preprocess_cache import PreprocessCache

logger = logging.getLogger(__name__)

_ARTIFACT = "merged graph"
_VERIFIED_SHAPES = ((1, 8), (3, 5))
"""Batch sizes and variable lengths. They differ from those with which a torch member is exported."""
_EXPORT_ENGINES = ("torch.cpu.onnxruntime", "torch.cpu.openvino")


@dataclass(frozen=True, slots=True)
class SharingGroup:
    """Members with the same `Member.sharing_key`, and their files."""

    members: Sequence[Member]
    files: Sequence[Files]
    inputs: Specs
    outputs: Specs
    """The outputs that each member returns to the ensemble."""
    device: Device

    @property
    def name(self) -> str:
        return ", ".join(member.name for member in self.members)

    @property
    def merged_member(self) -> Member:
        """The settings with which the merged graph is loaded. Postprocessing is left to each member."""
        leader = self.members[0]
        return Member.model_construct(
            name=leader.name,
            model=leader.model.model_copy(update={"format": ModelFormat.ONNX, "sha256": None, "trained_with": None}),
            prepare=leader.prepare,
            precision=leader.precision,
            engines=leader.engines,
            level=leader.level,
            columns=leader.columns,
            rows_interact=all(member.rows_interact for member in self.members),
        )

    def list_merged_outputs(self, *members: Member) -> Specs:
        """Return the outputs of the merged graph that belong to some members, as plain values."""
        specs = []
        for member in members:
            for spec in read_outputs(member.select_outputs(self.outputs)):
                name = f"{member.name}/{spec.name}"
                specs.append(
                    TensorSpec.model_construct(
                        name=name, datatype=spec.datatype, shape=spec.shape, max_length=spec.max_length
                    )
                )
        return tuple(specs)


def check_conversion(member: Member, device: Device) -> None:
    """Raise `UnshareableError` if a torch member must not be served as an ONNX graph on a device."""
    if member.model.format == ModelFormat.ONNX:
        return
    has_pins = member.engines is not None and bool(member.engines.pin)
    if has_pins or not all(map(member.allows_engine, _EXPORT_ENGINES)):
        raise UnshareableError("its `engines` exclude a conversion to ONNX")
    has_cuda = "CUDAExecutionProvider" in onnxruntime.get_available_providers()
    if device.kind is DeviceKind.GPU and (member.precision is Precision.BF16 or not has_cuda):
        raise UnshareableError(f"this ONNX Runtime cannot run it in {member.precision.value} on a GPU")


def read_digest_graph(target: ModelTarget) -> DigestGraph:
    """Return the graph of a reference model from `load_bare_reference`.

    Raises:
        UnshareableError: The model has no graph that can be merged.
        Exception: Any error of `onnx`, or of torch's exporter.
    """
    model, names = target.model, [spec.name for spec in target.inputs]
    if isinstance(model, OnnxModel) and model.runs_file and model.has_plain_io:
        return name_by_digest(model.read_graph(), dict(zip(model.input_names, names, strict=True)), model.output_names)
    if read_attributes(model).framework != "torch":
        raise UnshareableError("it is not a graph of numeric tensors with a dynamic first axis")
    from ensemble_runtime.models.backends.torch.model import TorchModel  # ONNX members need no torch
    from ensemble_runtime.models.engines.torch_onnx import export_member, store_export

    assert isinstance(model, TorchModel)
    export = export_member(target, checks_memory=False)  # separate members would need even more
    if export is None:
        raise UnshareableError("it cannot be converted to ONNX")
    store_export(target)
    model.predict(make_batch(target, *_VERIFIED_SHAPES[0]))  # for `output_indices`
    order, _, _ = model.input_layout
    inputs = {name: names[index] for name, index in zip(export.inputs, order, strict=True)}
    outputs = [export.outputs[index] for index in model.output_indices]
    return name_by_digest(constants_to_initializers(export.model), inputs, outputs)


def make_batch(target: ModelTarget, size: int, length: int) -> list[Array]:
    """Return synthetic inputs, which are the same for all members of a group."""
    random = np.random.default_rng(size)
    length = find_working_length(target.model, target.inputs, length)
    return [varied_rows(spec, size, length, random) for spec in target.inputs]


def load_sharing_group(
    group: SharingGroup,
    combination: Combination,
    predictions: Predictions,
    prepared: PreprocessCache | None = None,
    cache: TuningCache | None = None,
) -> Model | None:
    """Return one model with the outputs of all members in order, or None with a warning if they cannot be merged.

    Raises:
        EnsembleError: See `load_member`.
    """
    with ExitStack() as stack:
        # It has no name, so that a killed process leaves nothing behind.
        file = stack.enter_context(tempfile.TemporaryFile())
        try:
            _write_merged_graph(group, file)
        except Exception as error:  # libraries raise many classes; loading a member alone reports its own faults
            if is_out_of_memory(error):
                raise
            reason = error if isinstance(error, UnshareableError) else summarize_error(error)
            logger.warning("members %s share no layers, so they need more time and memory: %s", group.name, reason)
            return None
        trim_heap()

        def keep_file_open(model: Model) -> Model:
            """A GPU reads the file again whenever it reopens the session."""
            weakref.finalize(unwrap_engine(model), stack.pop_all().close)
            return model

        _, prepare = group.files[0]
        outputs = group.list_merged_outputs(*group.members)
        arguments = group.merged_member, _get_path(file), group.inputs, outputs, group.device
        merged = load_member(*arguments, Predictions.VALUES, prepare, prepared, cache, keep_file_open)
    return _add_postprocessing(group, merged, combination, predictions)


def _get_path(file: IO[bytes]) -> Path:
    return Path(f"/proc/self/fd/{file.fileno()}")


def _write_merged_graph(group: SharingGroup, file: IO[bytes]) -> None:
    """Write the group's graph from the engine cache, or else merge and verify it."""
    for member in group.members:
        check_conversion(member, group.device)
    paths = [path for path, _ in group.files]
    key = [list(map(get_model_digest, paths)), [member.prepare for member in group.members]]
    key += [[(member.name, member.inputs, member.outputs, member.returns) for member in group.members]]
    artifacts = open_artifacts(group.members[0], paths[0], (*group.inputs, *group.outputs), group.device, repr(key))
    cached = artifacts.read(_ARTIFACT)
    if cached is not None:
        file.write(cached)
        file.flush()
        return

    graph = MergedGraph(file)
    expected = [_merge_member(group, *pair, graph) for pair in zip(group.members, group.files, strict=True)]
    trim_heap()
    _verify(group, _get_path(file), expected)
    if artifacts.is_enabled:
        trim_heap()
        artifacts.write(_ARTIFACT, _get_path(file).read_bytes())


def _merge_member(group: SharingGroup, member: Member, files: Files, graph: MergedGraph) -> list[list[Array]]:
    """Add a member to the graph, and return the outputs of its own model for each of the verified shapes."""
    trim_heap()  # the previous member
    target = load_bare_reference(member, files, group.inputs, group.outputs)
    expected = _run_verified_shapes(target)
    try:
        graph.add(read_digest_graph(target), [spec.name for spec in group.list_merged_outputs(member)])
    except UnshareableError as error:
        raise UnshareableError(f"member '{member.name}': {error}") from error
    return expected


def _run_verified_shapes(target: ModelTarget) -> list[list[Array]]:
    batches = (make_batch(target, size, length) for size, length in _VERIFIED_SHAPES)
    return [[output.copy() for output in target.model.predict(batch)] for batch in batches]


def _verify(group: SharingGroup, path: Path, expected: Sequence[list[list[Array]]]) -> None:
    """Raise `UnshareableError` unless the merged graph returns the outputs of each member's own model on a CPU."""
    _, prepare = group.files[0]
    outputs = group.list_merged_outputs(*group.members)
    target = load_bare_reference(group.merged_member, (path, prepare), group.inputs, outputs)
    tolerance = get_rounding_tolerance(target.member.precision, DeviceKind.CPU)
    actual = _run_verified_shapes(target)
    for member, part, batches in zip(group.members, _list_parts(group), expected, strict=True):
        for own, merged in zip(batches, actual, strict=True):
            if relative_difference(own, merged[part], tolerance) > tolerance:
                raise UnshareableError(f"the merged graph differs from '{member.name}' by more than {tolerance:g}")


def _list_parts(group: SharingGroup) -> list[slice]:
    """Return the positions of each member's outputs among those of the merged graph."""
    parts, start = [], 0
    for member in group.members:
        stop = start + len(group.list_merged_outputs(member))
        parts.append(slice(start, stop))
        start = stop
    return parts


def _add_postprocessing(
    group: SharingGroup, merged: Model, combination: Combination, predictions: Predictions
) -> Model:
    """Check each member's outputs as `load_member` does, and convert them to the ensemble's form."""
    probed, parts, models = _MemoizedModel(merged), _list_parts(group), []
    for member, part in zip(group.members, parts, strict=True):
        returned = member.select_outputs(group.outputs)
        try:
            model = add_postprocessing(predictions, member, _MemberView(probed, part), group.inputs, returned)
        except ModelInvalidError as error:
            raise ModelInvalidError(f"member '{member.name}': {error}") from error
        if returned != group.outputs:
            model = ZeroFilledOutputs(model, returned, group.outputs)
        check_class_axis(member.name, model, group.inputs, group.outputs, combination)
        models.append(model)
    # Without a wrapper, a GPU also sums the members.
    return PostprocessedFusedModel(merged, models, parts) if any(map(postprocessing_steps, models)) else merged


class _MemoizedModel:
    """Computes a repeated batch once, because each member is probed with the same rows."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._inputs: Sequence[Array] = ()
        self._outputs: list[Array] = []

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        if not (self._inputs and all(map(np.array_equal, inputs, self._inputs))):
            self._outputs = [output.copy() for output in self._model.predict(inputs)]
            self._inputs = inputs
        return [output.copy() for output in self._outputs]


@dataclass(frozen=True, slots=True)
class _MemberView:
    """Returns one member's outputs of the merged graph."""

    merged: Model
    part: slice

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return self.merged.predict(inputs)[self.part]
