"""Loads a member on two devices."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Array, Model, cast_output
from ensemble_runtime.backends.checks import random_rows, summarize_error
from ensemble_runtime.backends.onnx.graph import read_graph_with_weights
from ensemble_runtime.backends.onnx.model import OnnxModel
from ensemble_runtime.config import Device, DeviceKind, Member, ModelFormat, Partition, PartitionObjective, TensorSpec
from ensemble_runtime.devices.resources import eager_memory_release
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.partition.execute.executor import PartitionExecutor
from ensemble_runtime.partition.graph.operator_graph import Graph, parse_graph
from ensemble_runtime.partition.planning import (
    MAX_REPLANS,
    CostModel,
    GraphVariant,
    chunk_lengths,
    measure_variants,
    replan,
)
from ensemble_runtime.partition.rewrite.recurrent import alternate_layers, select_splits, split_recurrent
from ensemble_runtime.partition.schedule.scheduling_problem import SCARCE
from ensemble_runtime.partition.trial import (
    Proposal,
    ReferenceBatch,
    are_pinned_cpus,
    load_multithreaded,
    mismatch,
    output_tolerance,
    reference_batches,
    time_models,
)

logger = logging.getLogger(__name__)


@eager_memory_release()
def load_partitioned(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    devices: tuple[Device, Device],
    batch_size: int,
    booked: int | None = None,
) -> Model:
    """Load a model on both devices, in the fastest way that was found: see `load_split` and `load_multithreaded`.

    Args and errors as of `load_split`.
    """
    best = load_split(member, path, inputs, outputs, devices, batch_size, booked)
    wanted = member.partition or _MIN_LATENCY
    if wanted.objective is not PartitionObjective.LATENCY:
        return best
    rows = [random_rows(spec, batch_size, 1, np.random.default_rng(0)) for spec in inputs]
    if are_pinned_cpus(devices):
        with _skip_on_failure(member, devices, "what both devices' threads compute"):
            threads = load_multithreaded(member, path, inputs, outputs, devices)
            best = _quicker(threads, best, rows)
            if best is threads:
                logger.info("member on both devices' threads", extra=_log_fields(member, devices))
    if wanted.latency_ms is not None and (took := 1000 * time_models([best], rows)[0]) > wanted.latency_ms:
        told = "a batch takes %.3g ms, latencyMs permits %.3g"
        logger.warning(told, took, wanted.latency_ms, extra=_log_fields(member, devices))
    return best


def load_split(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    devices: tuple[Device, Device],
    batch_size: int,
    booked: int | None = None,
) -> Model:
    """Measure a model's operators on both devices, place them, and load the model so.

    What was planned comes up, also where it is slower now than `latencyMs`. What does not answer as the whole model
    does is not served: that is then computed whole on the first device, or by the cores where a GPU has no room for it.
    What cannot be split is computed whole as well where the least time is looked for.

    Args:
        member: A member in ONNX; without a `partition` the least time of a batch is looked for.
        path: The file, its digest already checked.
        inputs: The manifest's inputs.
        outputs: The manifest's outputs.
        devices: The scarce one, to which this process is bound, and a set of cores.
        batch_size: Rows of a full batch, for which the partition is made; others are computed all the same.
        booked: Bytes that the plan counts on the first device; for the least time they bind on a GPU only.

    Raises:
        ModelInvalidError: as `members.loading.load`; also other formats, and inputs of variable length.
        OutOfMemoryError: it has no room.
    """
    if member.model.format is not ModelFormat.ONNX:
        raise ModelInvalidError(
            f"member '{member.name}': only ONNX is computed on two devices, not {member.model.format}"
        )
    if not all(spec.fixed for spec in inputs):
        raise ModelInvalidError(f"member '{member.name}': inputs of variable length are not computed on two devices")
    case = _LoadRequest(member, path, inputs, outputs, devices, batch_size)
    try:
        best = _select_model(case, booked)
    except (ModelInvalidError, OutOfMemoryError) as error:
        raise type(error)(f"member '{member.name}': {error}") from error
    if isinstance(best, PartitionedModel):
        more = {"chunk_steps": best.steps, "weight_bytes": best.held_bytes}
        logger.info("member partitioned", extra=_log_fields(member, devices) | more)
    return best


@dataclass(frozen=True)
class _LoadRequest:
    """What is loaded, and where."""

    member: Member
    path: Path
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    devices: tuple[Device, Device]
    batch_size: int

    @property
    def wanted(self) -> Partition:
        return self.member.partition or _MIN_LATENCY

    @property
    def small(self) -> bool:
        """Whether the objective is Memory."""
        return self.wanted.objective is PartitionObjective.MEMORY

    @property
    def on_gpu(self) -> bool:
        return self.devices[0].kind is DeviceKind.GPU

    @cached_property
    def rows(self) -> list[Array]:
        """A full batch."""
        return [random_rows(spec, self.batch_size, 1, np.random.default_rng(0)) for spec in self.inputs]

    def whole(self, device: Device) -> OnnxModel:
        """The model on one device."""
        return OnnxModel(self.member, self.path, self.inputs, self.outputs, device)

    def warn(self, what: str) -> None:
        _warn(self.member, self.devices, what)


InParts = Callable[[Proposal], "PartitionedModel | None"]
"""Opens a proposal: see `_load_proposal`."""


def _select_model(case: _LoadRequest, booked: int | None) -> Model:
    """What serves. No more copies of a model are held at a time than it takes: a GPU may have room for a part only."""
    names, batches = _load_reference(case)
    in_parts = partial(_load_proposal, case, names, batches)
    proposals = _generate_proposals(case, names, booked if case.small or case.on_gpu else None)
    if case.small:
        return _select_for_memory(case, proposals, in_parts)
    return (
        _select_for_gpu_latency(case, proposals, in_parts)
        if case.on_gpu
        else _select_for_cpu_latency(case, proposals, in_parts)
    )


def _select_for_memory(case: _LoadRequest, proposals: Iterable[Proposal], in_parts: InParts) -> Model:
    """The plan for the fewest bytes; with fewer yet if the first device lacks room for it.

    Raises:
        OutOfMemoryError: There is no room for any plan.
    """
    lacking = ""
    for proposal in proposals:
        try:
            model = in_parts(proposal)
        except OutOfMemoryError as error:
            lacking = str(error)
            case.warn(f"planned again with less room: {lacking}")
            continue
        return model or case.whole(case.devices[case.on_gpu and proposal.saves])
    if lacking:
        raise OutOfMemoryError(lacking)
    return case.whole(case.devices[SCARCE])


def _select_for_gpu_latency(case: _LoadRequest, proposals: Iterator[Proposal], in_parts: InParts) -> Model:
    """The plan where it saves time or has to; at no time are two ways of computing on the GPU."""
    gpu, cores = case.devices
    proposal = next(proposals, None)
    if proposal is None:
        return case.whole(gpu)
    alone = math.inf if proposal.saves else _seconds_alone(case)
    return _in_parts_within(case, proposal, in_parts, alone) or case.whole(gpu if math.isfinite(alone) else cores)


def _in_parts_within(
    case: _LoadRequest, proposal: Proposal, in_parts: InParts, alone: float
) -> PartitionedModel | None:
    """A proposal, if it takes less time than the whole model does alone."""
    with _skip_on_failure(case.member, case.devices, "a partition"), ExitStack() as unused:
        model = in_parts(proposal)
        if model is not None:
            unused.callback(model.close)
            if time_models([model], case.rows)[0] < _MAX_TIME_RATIO * alone:
                unused.pop_all()
                return model
    return None


def _select_for_cpu_latency(case: _LoadRequest, proposals: Iterable[Proposal], in_parts: InParts) -> Model:
    """The quickest of the proposals and of the whole model on the first set of cores."""
    best: Model | None = None
    for proposal in proposals:
        best = best or case.whole(case.devices[SCARCE])
        with _skip_on_failure(case.member, case.devices, "a partition"):
            model = in_parts(proposal)
            best = best if model is None else _quicker(model, best, case.rows)
    return best or case.whole(case.devices[SCARCE])


def _load_proposal(
    case: _LoadRequest, names: TensorNames, batches: Sequence[ReferenceBatch], proposal: Proposal
) -> PartitionedModel | None:
    """A model in parts; None, and nothing of it is left on a device, where it does not answer as the whole one.

    Raises:
        ModelInvalidError: It cannot be computed so.
        OutOfMemoryError: It has no room.
    """
    with ExitStack() as unused:
        model = PartitionedModel(names, proposal, case.outputs, case.devices)
        unused.callback(model.close)
        why = mismatch(model, batches, output_tolerance(case.member.precision, case.devices))
        if why is None:
            unused.pop_all()
            return model
    case.warn(f"a partition answers otherwise than the whole model, and is not used: {why}")
    return None


def _seconds_alone(case: _LoadRequest) -> float:
    """Of a batch of the whole model on the first device, closed then; infinite where it has no room, or fails."""
    with _skip_on_failure(case.member, case.devices, "the whole model"):
        return time_models([case.whole(case.devices[SCARCE])], case.rows)[0]
    return math.inf


def _load_reference(case: _LoadRequest) -> tuple[TensorNames, tuple[ReferenceBatch, ...]]:
    """Names of the whole model's tensors, and its answers: on cores, as a GPU may have no room for it."""
    try:
        whole = case.whole(case.devices[case.on_gpu])
    except ModelInvalidError:  # as an LSTM in half precision is on cores
        whole = case.whole(case.devices[SCARCE])
    return TensorNames(whole.input_names, whole.output_names), reference_batches(whole, case.inputs, case.batch_size)


def _quicker(model: Model, best: Model, rows: Sequence[Array]) -> Model:
    """One of two; the other is closed.

    Raises:
        EnsembleError: One of them fails; the first is closed.
    """
    loser = model
    try:
        seconds, so_far = time_models([model, best], rows)
        if seconds < (so_far if isinstance(best, PartitionedModel) else _MAX_TIME_RATIO * so_far):
            loser = best
    finally:
        if isinstance(loser, PartitionedModel):
            loser.close()
    return model if loser is best else best


@contextmanager
def _skip_on_failure(member: Member, devices: tuple[Device, Device], what: str) -> Iterator[None]:
    """Log a way of computing that fails, and go on with the others."""
    try:
        yield
    except (ModelInvalidError, OutOfMemoryError) as error:
        _warn(member, devices, f"{what} is left out: {error}")


def _generate_proposals(case: _LoadRequest, names: TensorNames, booked: int | None) -> Iterator[Proposal]:
    """The candidates: the plan, and for the least time also layers that alternate between two devices of one kind.

    The plan's operators are measured where they are placed, but not how they wait for each other. For the fewest bytes
    further plans follow, each with less room.
    """
    try:
        graph, costs = _read_graph(case, names), CostModel(case.devices, booked=booked)
        measured = measure_variants(graph, costs)
        yield from _planned_proposals(
            measured, case.wanted if case.small else _MIN_LATENCY, costs, 1 + MAX_REPLANS * case.small
        )
    except ModelInvalidError as error:
        if case.small:
            raise
        case.warn(f"served whole: {error}")
        return
    if case.small or case.on_gpu:
        return
    for steps in chunk_lengths(graph):
        with suppress(ModelInvalidError):  # which the plan has warned of
            yield from _alternating_proposals(graph, steps)


def _alternating_proposals(graph: Graph, steps: int | None) -> Iterator[Proposal]:
    """Layers that alternate between two devices."""
    changed = graph if steps is None else split_recurrent(graph, select_splits(graph, steps))
    placement = alternate_layers(changed)
    if any(placement.device.values()):
        yield Proposal(changed, placement, steps)


def _planned_proposals(
    measured: Sequence[GraphVariant], wanted: Partition, costs: CostModel, times: int
) -> Iterator[Proposal]:
    """The plan, and plans with less and less room."""
    for _ in range(times):
        choice = replan(measured, wanted, costs)
        if choice.variant.steps is None and not choice.beside:
            return
        everything = choice.variant.busy.scarce_bytes((SCARCE,) * len(choice.schedule.device))
        yield Proposal(choice.variant.graph, choice.placement, choice.variant.steps, everything > costs.room)
        costs.lower(choice)


def _log_fields(member: Member, devices: tuple[Device, Device]) -> dict[str, object]:
    return {"member": member.name, "devices": [device.name for device in devices]}


def _warn(member: Member, devices: tuple[Device, Device], what: str) -> None:
    logger.warning(what, extra=_log_fields(member, devices))


_MAX_TIME_RATIO = 0.95
"""Of the whole model's time; a partition that saves less may be slower in a while."""
_MIN_LATENCY = Partition(objective=PartitionObjective.LATENCY)


@dataclass(frozen=True)
class TensorNames:
    """What a model calls its inputs and outputs, in the manifest's order."""

    input_names: Sequence[str]
    output_names: Sequence[str]


class PartitionedModel:
    """A model whose operators are spread over two devices."""

    def __init__(
        self,
        names: TensorNames | OnnxModel,
        proposal: Proposal,
        outputs: tuple[TensorSpec, ...],
        devices: tuple[Device, Device],
    ) -> None:
        """Open the sessions; see `load_partitioned`."""
        graph, self.steps = proposal.graph, proposal.steps
        self._executor = PartitionExecutor(graph, proposal.placement, devices)
        self._inputs = [names.input_names.index(name) for name in graph.inputs]
        self._outputs = [
            (graph.outputs.index(name), spec) for name, spec in zip(names.output_names, outputs, strict=True)
        ]

    @property
    def held_bytes(self) -> tuple[int, int]:
        """Bytes of weights on each device."""
        return self._executor.held_bytes

    def close(self) -> None:
        """End the second device's process."""
        self._executor.close()

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        answers = self._executor.compute([inputs[i] for i in self._inputs])
        return [cast_output(answers[i], spec) for i, spec in self._outputs]


def _read_graph(case: _LoadRequest, names: TensorNames) -> Graph:
    try:
        model = read_graph_with_weights(case.path)
    except Exception as error:  # protobuf's errors have no common base
        raise ModelInvalidError(f"cannot be read: {summarize_error(error)}") from error
    shapes = zip(names.input_names, case.inputs, strict=True)
    return parse_graph(model, {name: (case.batch_size, *spec.shape) for name, spec in shapes})
