"""Loads a member on two devices, using autotuning to choose among its partitions and the unpartitioned model."""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks.outputs import measure_scales
from ensemble_runtime.config import Device, DeviceKind, Member, Partition, PartitionObjective, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import Array, Model, cast_output
from ensemble_runtime.models.backends.checks import make_batch, summarize_error
from ensemble_runtime.models.backends.onnx.graph import read_graph_with_weights
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.devices.resources import eager_memory_release
from ensemble_runtime.models.engines.autotune import Benchmark, autotune, sole_result
from ensemble_runtime.models.engines.base import Candidate, Engine
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel
from ensemble_runtime.models.engines.registry import load_engine
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import Graph, parse_graph
from ensemble_runtime.models.partition.planning import (
    MAX_REPLANS,
    CostModel,
    GraphVariant,
    chunk_lengths,
    measure_variants,
    replan,
)
from ensemble_runtime.models.partition.rewrite import alternate_layers, select_splits, split_recurrent
from ensemble_runtime.models.partition.schedule import SCARCE
from ensemble_runtime.models.partition.trial import (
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

_SPLIT_ENGINE, _THREADS_ENGINE = "onnx.partition.split", "onnx.partition.threads"
_MAX_TIME_RATIO = 0.95
"""A candidate must beat the unpartitioned model by this ratio, because a smaller gain may not last."""
_MIN_LATENCY = Partition(objective=PartitionObjective.LATENCY)


@dataclass(frozen=True)
class TensorNames:
    """A model's own input and output names, in the manifest's order."""

    input_names: Sequence[str]
    output_names: Sequence[str]


class PartitionedModel:
    """A model whose operators are placed on two devices."""

    def __init__(
        self,
        names: TensorNames | OnnxModel,
        proposal: Proposal,
        outputs: tuple[TensorSpec, ...],
        devices: tuple[Device, Device],
    ) -> None:
        """Start the executor for a proposal; see `PartitionExecutor`."""
        graph, self.steps = proposal.graph, proposal.steps
        self._executor = PartitionExecutor(graph, proposal.placement, devices)
        self._close = weakref.finalize(self, self._executor.close)  # a cell drops a model that fails verification
        self._close.atexit = False
        self._inputs = [names.input_names.index(name) for name in graph.inputs]
        self._outputs = [
            (graph.outputs.index(name), spec) for name, spec in zip(names.output_names, outputs, strict=True)
        ]

    @property
    def held_bytes(self) -> tuple[int, int]:
        """Bytes of weights on each device."""
        return self._executor.held_bytes

    def close(self) -> None:
        """Stop the second device's process."""
        self._close()

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        outputs = self._executor.compute([inputs[i] for i in self._inputs])
        return [cast_output(outputs[i], spec) for i, spec in self._outputs]


@dataclass(frozen=True)
class PartitionTarget:
    """A member and the two devices to load it on. See `load_split` for the fields."""

    member: Member
    path: Path
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    devices: tuple[Device, Device]
    batch_size: int

    @property
    def partition(self) -> Partition:
        """The member's partition settings, which default to minimizing latency."""
        return self.member.partition or _MIN_LATENCY

    @property
    def minimizes_memory(self) -> bool:
        return self.partition.objective is PartitionObjective.MEMORY

    @property
    def is_on_gpu(self) -> bool:
        """Whether the first device is a GPU."""
        return self.devices[0].kind is DeviceKind.GPU

    @property
    def log_fields(self) -> dict[str, object]:
        """The structured fields of log records about this target."""
        return {"member": self.member.name, "devices": [device.name for device in self.devices]}

    @cached_property
    def full_batch(self) -> list[Array]:
        """Synthetic inputs for timing."""
        return make_batch(self.inputs, self.batch_size, 1, np.random.default_rng(0))

    def load_whole(self, device: Device) -> OnnxModel:
        return OnnxModel(self.member, self.path, self.inputs, self.outputs, device)

    def warn(self, message: str) -> None:
        """Log a warning about this target."""
        logger.warning(message, extra=self.log_fields)


@dataclass(frozen=True)
class SplitTarget:
    """A member and one proposed placement of its operators."""

    base: PartitionTarget
    names: TensorNames
    proposal: Proposal


class SplitEngine(Engine[SplitTarget, Model]):
    """Executes a placement of a model's operators on two devices."""

    def applies(self, target: SplitTarget) -> bool:
        """Return whether the second device is a CPU set, as its process requires."""
        return target.base.devices[1].kind is DeviceKind.CPU and target.base.member.allows_engine(self.name)

    def build(self, target: SplitTarget) -> Model:
        return PartitionedModel(target.names, target.proposal, target.base.outputs, target.base.devices)

    def close(self, result: Model) -> None:
        """Stop the second device's process."""
        _close(result)


class MultithreadedEngine(Engine[PartitionTarget, Model]):
    """Executes the unpartitioned model with ONNX Runtime's intra-op threads on the cores of both devices."""

    def applies(self, target: PartitionTarget) -> bool:
        """Return whether both devices are pinned CPU sets."""
        return are_pinned_cpus(target.devices) and target.member.allows_engine(self.name)

    def build(self, target: PartitionTarget) -> Model:
        return load_multithreaded(target.member, target.path, target.inputs, target.outputs, target.devices)


@eager_memory_release()
def load_partitioned(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    devices: tuple[Device, Device],
    batch_size: int,
    reserved_bytes: int | None = None,
) -> Model:
    """Load a member with `load_split`, and for the Latency objective also try `MultithreadedEngine`.

    The arguments and errors are those of `load_split`.
    """
    best = load_split(member, path, inputs, outputs, devices, batch_size, reserved_bytes)
    target = PartitionTarget(member, path, inputs, outputs, devices, batch_size)
    if target.minimizes_memory:
        return best
    if (engine := load_engine(_THREADS_ENGINE)).applies(target):
        # It runs the unmodified model, so there is nothing to verify.
        winner = _PartitionBenchmark(target, ()).challenge(best, engine.bind(target))
        if winner is not None:
            best = winner
            logger.info("member runs unpartitioned on the threads of both devices", extra=target.log_fields)
    limit = target.partition.latency_ms
    if limit is not None and (took := 1000 * time_models([best], target.full_batch)[0]) > limit:
        logger.warning("a batch takes %.3g ms, latencyMs permits %.3g", took, limit, extra=target.log_fields)
    return best


def guard_partition(model: Model, target: PartitionTarget, cache: TuningCache) -> Model:
    """Return a partitioned model with the whole model on CPU as its fallback, and other models unchanged."""
    if not isinstance(model, PartitionedModel):
        return model
    cache["engine"] = _SPLIT_ENGINE
    try:
        whole = target.load_whole(target.devices[target.is_on_gpu])
    except (ModelInvalidError, OutOfMemoryError) as error:  # for example, the CPU does not support FP16 LSTMs
        target.warn(f"the partition has no fallback: {error}")
        return model
    tolerance = output_tolerance(target.member.precision, target.devices)
    scales = measure_scales([whole.predict([x[:1] for x in target.full_batch])], tolerance)
    guard = EngineGuard(f"member '{target.member.name}'", [_SPLIT_ENGINE], tolerance, cache, scales)
    guard.is_demoted = _SPLIT_ENGINE in cache.list_demoted()  # the whole model may not fit on the first device
    return GuardedModel(model, whole, guard)


def load_split(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    devices: tuple[Device, Device],
    batch_size: int,
    reserved_bytes: int | None = None,
) -> Model:
    """Measure a model's operators on both devices, place them, and load the result.

    A planned member is loaded even if it has become slower than `latencyMs`. If a partition's outputs do not match,
    the unpartitioned model serves on the first device, or on the CPU if it does not fit on the GPU. For the Latency
    objective, it also serves if the model cannot be partitioned or is not slower.

    Args:
        member: An ONNX member. Without `partition` settings, latency is minimized.
        path: The model file, with its digest already verified.
        devices: The scarce device, to which this process is bound, and a CPU set.
        batch_size: The batch size to optimize for. Other sizes also work.
        reserved_bytes: The plan's reservation on the first device. For Latency, it limits only a GPU.

    Raises:
        ModelInvalidError: The model cannot be loaded, has another format, or has variable-length inputs.
        OutOfMemoryError: The model does not fit.
    """
    if not format_info(member.model.format).supports_partitioning:
        raise ModelInvalidError(
            f"member '{member.name}': only ONNX models can be partitioned, not {member.model.format}"
        )
    if not all(spec.fixed for spec in inputs):
        raise ModelInvalidError(f"member '{member.name}': models with variable-length inputs cannot be partitioned")
    target = PartitionTarget(member, path, inputs, outputs, devices, batch_size)
    try:
        best = _select_model(target, reserved_bytes)
    except (ModelInvalidError, OutOfMemoryError) as error:
        raise type(error)(f"member '{member.name}': {error}") from error
    if isinstance(best, PartitionedModel):
        fields = {"chunk_steps": best.steps, "weight_bytes": best.held_bytes}
        logger.info("member partitioned", extra=target.log_fields | fields)
    return best


@dataclass
class _PartitionBenchmark(Benchmark[Any]):
    """Verifies candidates against recorded outputs, since the reference model may not fit next to them."""

    target: PartitionTarget
    batches: Sequence[ReferenceBatch]
    reference_seconds: float = math.inf
    """The time of the unpartitioned model, which stands in for it when it is not loaded."""

    def __post_init__(self) -> None:
        self.sizes = (self.target.batch_size,)

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        return mismatch(result, self.batches, output_tolerance(self.target.member.precision, self.target.devices))

    def time(self, best: Model | None, challenger: Model, size: int) -> Sequence[float]:
        if best is None:
            return self.reference_seconds, *time_models([challenger], self.target.full_batch)
        return time_models([challenger, best], self.target.full_batch)[::-1]

    def challenge(self, best: Model | None, candidate: Candidate[Model]) -> Model | None:
        """Autotune one candidate against `best`. If the candidate wins, close `best` and return the new model.

        Each candidate gets its own `autotune` call, so that a beaten reference is released before the next is built.
        """
        ratio = 1.0 if isinstance(best, PartitionedModel) else _MAX_TIME_RATIO
        subject = f"member '{self.target.member.name}'"
        reference: Any = best  # only this benchmark accepts None in place of a model
        choices = autotune(subject, reference, [candidate], self, reference_ratio=ratio, on_reject=self._on_reject)
        winner: Model | None = sole_result(choices)
        if winner is best:
            return None
        _close(best)
        return winner

    def _on_reject(self, engine: str, reason: str | Exception) -> None:
        if isinstance(reason, str):
            self.target.warn(f"discarding a partition whose outputs differ from the whole model's: {reason}")
        elif self.target.minimizes_memory or not isinstance(reason, (ModelInvalidError, OutOfMemoryError)):
            raise reason
        else:
            label = "a partition" if engine == _SPLIT_ENGINE else "the multithreaded model"
            self.target.warn(f"skipping {label}: {reason}")


def _close(model: Model | None) -> None:
    if isinstance(model, PartitionedModel):
        model.close()


_BoundProposals = Iterator[tuple[Proposal, Candidate[Model]]]


def _select_model(target: PartitionTarget, reserved_bytes: int | None) -> Model:
    """Return the model to serve, keeping as few copies loaded as possible, since a GPU may hold only part of one."""
    names, batches = _load_reference(target)
    budget = reserved_bytes if target.minimizes_memory or target.is_on_gpu else None
    engine = load_engine(_SPLIT_ENGINE)
    splits = (SplitTarget(target, names, proposal) for proposal in _generate_proposals(target, names, budget))
    candidates = ((split.proposal, engine.bind(split)) for split in splits if engine.applies(split))
    benchmark = _PartitionBenchmark(target, batches)
    if target.minimizes_memory:
        return _select_for_memory(target, candidates, benchmark)
    if target.is_on_gpu:
        return _select_for_gpu_latency(target, candidates, benchmark)
    best: Model | None = None
    for _, candidate in candidates:
        best = best or target.load_whole(target.devices[SCARCE])
        best = benchmark.challenge(best, candidate) or best
    return best or target.load_whole(target.devices[SCARCE])


def _select_for_memory(target: PartitionTarget, candidates: _BoundProposals, benchmark: _PartitionBenchmark) -> Model:
    """Load the first proposal that fits, without timing it.

    Raises:
        OutOfMemoryError: No proposal fits.
    """
    memory_error = ""
    for proposal, candidate in candidates:
        try:
            model = benchmark.challenge(None, replace(candidate, max_time_ratio=None, propagates_out_of_memory=True))
        except OutOfMemoryError as error:
            memory_error = str(error)
            target.warn(f"replanning with a smaller memory budget: {memory_error}")
            continue
        return model or target.load_whole(target.devices[target.is_on_gpu and proposal.exceeds_budget])
    if memory_error:
        raise OutOfMemoryError(memory_error)
    return target.load_whole(target.devices[SCARCE])


def _select_for_gpu_latency(
    target: PartitionTarget, candidates: _BoundProposals, benchmark: _PartitionBenchmark
) -> Model:
    """Load the partition if it is faster or the whole model does not fit. The two are never on the GPU together."""
    gpu, cpu = target.devices
    first = next(candidates, None)
    if first is None:
        return target.load_whole(gpu)
    proposal, candidate = first
    if not proposal.exceeds_budget:
        try:
            (benchmark.reference_seconds,) = time_models([target.load_whole(gpu)], target.full_batch)
        except (ModelInvalidError, OutOfMemoryError) as error:
            target.warn(f"skipping the unpartitioned model: {error}")
    fallback = gpu if math.isfinite(benchmark.reference_seconds) else cpu
    return benchmark.challenge(None, candidate) or target.load_whole(fallback)


def _load_reference(target: PartitionTarget) -> tuple[TensorNames, tuple[ReferenceBatch, ...]]:
    """Record the unpartitioned model's tensor names and outputs, on the CPU because it may not fit on the GPU."""
    try:
        whole = target.load_whole(target.devices[target.is_on_gpu])
    except ModelInvalidError:  # for example, the CPU does not support FP16 LSTMs
        whole = target.load_whole(target.devices[SCARCE])
    names = TensorNames(whole.input_names, whole.output_names)
    return names, reference_batches(whole, target.inputs, target.batch_size)


def _generate_proposals(target: PartitionTarget, names: TensorNames, budget: int | None) -> Iterator[Proposal]:
    """Yield the planned placement, followed by alternatives.

    For Memory, the alternatives are plans with shrinking budgets. For Latency on two CPU sets, they are alternating
    layers, because planning measures the operators but not how the devices wait for each other.
    """
    try:
        graph, costs = _read_graph(target, names), CostModel(target.devices, reserved_bytes=budget)
        variants = measure_variants(graph, costs)
        if target.minimizes_memory:
            yield from _planned_proposals(variants, target.partition, costs, 1 + MAX_REPLANS)
        else:
            yield from _planned_proposals(variants, _MIN_LATENCY, costs, 1)
    except ModelInvalidError as error:
        if target.minimizes_memory:
            raise
        target.warn(f"serving without partitioning: {error}")
        return
    if target.minimizes_memory or target.is_on_gpu:
        return
    for steps in chunk_lengths(graph):
        with suppress(ModelInvalidError):  # planning has already logged it
            rewritten = graph if steps is None else split_recurrent(graph, select_splits(graph, steps))
            placement = alternate_layers(rewritten)
            if any(placement.device.values()):
                yield Proposal(rewritten, placement, steps)


def _planned_proposals(
    variants: Sequence[GraphVariant], partition: Partition, costs: CostModel, count: int
) -> Iterator[Proposal]:
    """Yield up to `count` plans, shrinking the memory budget after each."""
    for _ in range(count):
        choice = replan(variants, partition, costs)
        if choice.variant.steps is None and not choice.uses_second_device:
            return
        whole_bytes = choice.variant.busy.scarce_bytes((SCARCE,) * len(choice.schedule.device))
        yield Proposal(choice.variant.graph, choice.placement, choice.variant.steps, whole_bytes > costs.budget)
        costs.shrink_budget(choice)


def _read_graph(target: PartitionTarget, names: TensorNames) -> Graph:
    try:
        model = read_graph_with_weights(target.path)
    except Exception as error:  # protobuf's errors have no common base
        raise ModelInvalidError(f"cannot be read: {summarize_error(error)}") from error
    shapes = zip(names.input_names, target.inputs, strict=True)
    return parse_graph(model, {name: (target.batch_size, *spec.shape) for name, spec in shapes})
