"""Plans a partition: the device and execution order of each operator.

Recurrent operators are split into chunks of several lengths. Each variant is measured and scheduled, and the best
predicted schedule wins. The unmodified graph on either device is always a candidate.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from ensemble_runtime.config import Device, DeviceKind, Partition, PartitionObjective
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, check_static_shapes
from ensemble_runtime.models.partition.measure import measure_links, measure_operators, measure_placement
from ensemble_runtime.models.partition.rewrite import (
    alternate_layers,
    select_splits,
    split_recurrent,
    splittable_operators,
)
from ensemble_runtime.models.partition.schedule import (
    OTHER,
    SCARCE,
    Groups,
    Schedule,
    SchedulingProblem,
    Seconds,
    SimulatedGpu,
    build_problem,
    coarsen,
    merge_groups,
    schedule_assignment,
)
from ensemble_runtime.models.partition.search import (
    MAX_TASKS,
    NoScheduleError,
    ParetoFront,
    Proof,
    minimize_bytes_refined,
    minimize_makespan,
    pareto_curve,
    prove_bytes,
    prove_makespan,
)
from ensemble_runtime.models.partition.simulated_costs import SimulatedCosts

logger = logging.getLogger(__name__)

MIN_CHUNK_STEPS = 4
"""Shorter chunks lose more to call overhead than they gain from overlap."""

GEMM_BLOCK = 6
"""ONNX Runtime multiplies the inputs of a chunk's steps in blocks of 6 (AVX2) or 12 (AVX-512).

For a layer of 256 units, two chunks of 8 steps take 16 us longer than two of 6.
"""

MARGIN = 0.05
"""Predictions are inexact, so a partition must be predicted to beat one device by this fraction."""

MAX_REPLANS = 3
"""Maximum retries with a tighter target, if a schedule turns out too slow or too large."""

BUDGET_SHRINK = 0.75
"""After running out of memory, the budget becomes this fraction of the candidate's predicted bytes."""


@dataclass(frozen=True)
class GraphVariant:
    """A graph split at one chunk length, with its scheduling problems."""

    graph: Graph
    steps: int | None
    """Time steps per chunk; 0 if split by direction only; None if not split."""
    groups: Groups
    busy: SchedulingProblem
    """One task per group, timed while both devices compute."""
    alone: SchedulingProblem
    """The same tasks, timed while the other device is idle."""
    shares: Seconds
    """Each operator's initial measurement, used to apportion the time of a call."""

    def placement(self, schedule: Schedule) -> OperatorPlacement:
        """Convert a schedule of task groups to a placement of operators."""
        names = [operator.name for operator in self.graph.operators]
        order = [(names[i], schedule.device[task]) for task in schedule.sequence for i in self.groups[task]]
        return OperatorPlacement(dict(order), tuple(name for name, _ in order))


@dataclass(frozen=True)
class Candidate:
    """A graph variant and a schedule for it."""

    variant: GraphVariant
    schedule: Schedule

    @property
    def placement(self) -> OperatorPlacement:
        """The executor's placement for the variant's graph."""
        return self.variant.placement(self.schedule)

    @property
    def split(self) -> bool:
        """Whether both devices compute."""
        return len(set(self.schedule.device)) > 1

    @property
    def uses_second_device(self) -> bool:
        """Whether the second device computes anything, and thus needs a process."""
        return any(self.schedule.device)


@dataclass(frozen=True)
class PartitionPlan:
    """The result of planning."""

    choice: Candidate
    baselines: tuple[Candidate | None, Candidate | None]
    """The unmodified graph on each device; None if it does not fit or has unsupported operators."""
    curve: tuple[Candidate, ...]
    """The Pareto front, by increasing makespan and decreasing bytes on the scarce device."""
    proof: Proof | None
    """The exact solver's result for the chosen variant, if it is small enough."""
    simulated: bool


class CostModel:
    """Measures the cost of graphs on two devices."""

    def __init__(
        self, devices: tuple[Device, Device], simulated: SimulatedCosts | None = None, reserved_bytes: int | None = None
    ) -> None:
        """Measure the links between the devices.

        Args:
            devices: The devices, with the scarce one first. With `simulated`, only the second must exist.
            reserved_bytes: The memory budget on the scarce device in bytes, capped at a GPU's memory.

        Raises:
            DeviceUnavailableError: A device is unavailable.
        """
        self.devices = devices
        self.simulated = SimulatedGpu(**dict(simulated)) if simulated else None
        own = devices[0].memory_bytes if devices[0].kind is DeviceKind.GPU else math.inf
        self.budget = min(own, math.inf if reserved_bytes is None else reserved_bytes)
        """The memory budget on the scarce device, in bytes."""
        self.links = (self.simulated.link,) * 2 if self.simulated else measure_links(devices, self.budget)
        # A GPU's inputs start on the host. With two CPU sets, they start on the first, which runs the caller.
        self._on_gpu = devices[0].kind is DeviceKind.GPU and not simulated
        self._home = OTHER if simulated or self._on_gpu else SCARCE

    def of(self, graph: Graph, steps: int | None) -> GraphVariant:
        """Split a graph into chunks of `steps` time steps, and measure it."""
        graph = graph if steps is None else split_recurrent(graph, select_splits(graph, steps))
        if self.simulated:
            # The simulated device uses no core, so only the CPU device is measured.
            (here,) = measure_operators(graph, (self.devices[1],))
            there = self.simulated.seconds(graph, here.alone)
            seconds = ((there, here.alone),) * 2
        else:
            first, second = measure_operators(graph, self.devices, self.budget)
            seconds = ((first.busy, second.busy), (first.alone, second.alone))
        busy, alone = (build_problem(graph, pair, self.links, self._home, on_gpu=self._on_gpu) for pair in seconds)
        groups = coarsen(busy, max(link.latency for link in self.links))
        return GraphVariant(
            graph, steps, groups, merge_groups(busy, groups), merge_groups(alone, groups), seconds[1][1]
        )

    def remeasure(self, choice: Candidate) -> Candidate:
        """Re-measure a candidate with its actual placement, if it uses two CPU devices."""
        if not (self.cores and choice.split):
            return choice
        variant = choice.variant
        seconds = measure_placement(variant.graph, choice.placement, self.devices, variant.shares)
        busy = merge_groups(
            build_problem(variant.graph, seconds, self.links, self._home, on_gpu=self._on_gpu), variant.groups
        )
        return Candidate(variant, replace(choice.schedule, instance=busy))

    def fits(self, choice: Candidate) -> bool:
        """Return whether a candidate is within the memory budget."""
        return choice.schedule.scarce_bytes <= self.budget

    def shrink_budget(self, choice: Candidate) -> None:
        """Reduce the memory budget after a candidate ran out of memory."""
        self.budget = int(BUDGET_SHRINK * choice.schedule.scarce_bytes)

    @property
    def cores(self) -> bool:
        """Whether both devices are real CPU sets."""
        return not self.simulated and all(device.kind is DeviceKind.CPU for device in self.devices)


def choose_plan(
    variants: Sequence[GraphVariant], wanted: Partition, costs: CostModel, *, chart: bool = True
) -> PartitionPlan:
    """Find the best placement among measured variants.

    Args:
        chart: Also compute the Pareto front and, for a small graph, the exact optimum.

    Raises:
        NoScheduleError: No schedule was found that fits and meets `latencyMs`.
        EnsembleError: The graph cannot be measured.
    """
    found = _find_candidates(variants, wanted, costs)
    best = _select_candidate(found, wanted, costs)
    points = filter(costs.fits, _pareto_front(variants, found, best, wanted.objective)) if chart else (best,)
    proof = _prove_candidate(best, wanted) if chart else None
    alone = _single_device_candidate(variants[0], SCARCE, costs), _single_device_candidate(variants[0], OTHER, costs)
    return PartitionPlan(best, alone, tuple(points), proof, costs.simulated is not None)


def replan(variants: Sequence[GraphVariant], wanted: Partition, costs: CostModel) -> Candidate:
    """Return the best candidate for a cell that is already planned, even if it misses `latencyMs`.

    Co-located cells can make everything slower than when the plan was profiled.

    Args:
        costs: The devices' cost model. A candidate over its budget is chosen only if all are.

    Raises:
        EnsembleError: The graph cannot be measured.
    """
    try:
        return _select_candidate(_find_candidates(variants, wanted, costs), wanted, costs)
    except NoScheduleError as error:
        reason = str(error)
    found = [choice for variant in variants for choice in _pareto_candidates(variant)]
    within = [choice for choice in found if costs.fits(choice)]
    best = min(within, key=_latency_key) if within else min(found, key=_memory_key)
    logger.warning("%s; using a schedule that takes %.3g ms", reason, best.schedule.makespan * 1000)
    return best


def measure_variants(
    graph: Graph, costs: CostModel, on_progress: Callable[[int, int], None] = lambda *_: None
) -> list[GraphVariant]:
    """Measure the unmodified graph and each split that can be executed.

    Args:
        graph: The unmodified graph.
        on_progress: Called with the number of measured variants and their total.

    Raises:
        EnsembleError: The graph cannot be measured.
    """
    check_static_shapes(graph)
    first, *others = chunk_lengths(graph)
    found = [costs.of(graph, first)]
    for done, steps in enumerate(others, start=1):
        on_progress(done, 1 + len(others))
        try:
            found.append(costs.of(graph, steps))
        except ModelInvalidError as error:
            logger.warning("cannot split into chunks of %s time steps: %s", steps, error)
    on_progress(1 + len(others), 1 + len(others))
    return found


def _find_candidates(variants: Sequence[GraphVariant], wanted: Partition, costs: CostModel) -> list[Candidate]:
    """Return the single-device candidates and each variant's best, limited to those within the budget."""
    found = [
        choice
        for device in (SCARCE, OTHER)
        if (choice := _single_device_candidate(variants[0], device, costs)) is not None
    ]
    if wanted.objective is PartitionObjective.MEMORY:
        found += [choice for variant in variants for choice in _smallest_candidates(variant, _latency_limit(wanted))]
        return [choice for choice in found if costs.fits(choice)]
    for variant in variants:
        found += _fastest_candidates(variant, costs)
        found += [Candidate(variant, schedule) for schedule in _alternating_schedules(variant)] if costs.cores else []
    return [choice for choice in found if costs.fits(choice)]


def _fastest_candidates(variant: GraphVariant, costs: CostModel) -> list[Candidate]:
    """Return a variant's fastest schedule or, if that does not fit, the fastest Pareto point that does."""
    best = Candidate(variant, minimize_makespan(variant.busy))
    return [best] if costs.fits(best) else sorted(filter(costs.fits, _pareto_candidates(variant)), key=_latency_key)[:1]


def _pareto_candidates(variant: GraphVariant) -> Iterator[Candidate]:
    for schedule in pareto_curve(variant.busy):
        yield Candidate(variant, schedule)


def _smallest_candidates(variant: GraphVariant, seconds: float) -> Iterator[Candidate]:
    with suppress(NoScheduleError):
        yield Candidate(variant, minimize_bytes_refined(variant.busy, seconds))


def _latency_limit(wanted: Partition) -> float:
    return math.inf if wanted.latency_ms is None else wanted.latency_ms / 1000


def _select_candidate(found: list[Candidate], wanted: Partition, costs: CostModel) -> Candidate:
    """Return the best candidate after re-measuring those that could win.

    A minimum-memory schedule uses all of the permitted latency. If it is measured to be slower, the target is
    tightened.
    """
    minimize_memory = wanted.objective is PartitionObjective.MEMORY
    key, limit = _memory_key if minimize_memory else _latency_key, _latency_limit(wanted)
    best: Candidate | None = None
    fastest = math.inf
    waiting = list(found)
    tries: Counter[int] = Counter()
    while waiting:
        waiting.sort(key=key)
        choice = waiting.pop(0)
        if best is not None and key(best) <= key(choice):
            break
        predicted, variant = choice.schedule.makespan, choice.variant
        if predicted <= limit:
            try:
                choice = costs.remeasure(choice)
            except ModelInvalidError as error:
                logger.warning("skipping a placement: %s", error)
                continue
        measured = choice.schedule.makespan
        fastest = min(fastest, measured)
        if measured <= limit and (best is None or key(choice) < key(best)):
            best = choice
        if minimize_memory and predicted <= limit < measured and tries[id(variant)] < MAX_REPLANS:
            tries[id(variant)] += 1
            waiting += _smallest_candidates(variant, limit * predicted / measured)
    if not found:
        raise NoScheduleError(f"no schedule fits into {costs.budget} bytes of {costs.devices[SCARCE].name}")
    if best is None:
        raise NoScheduleError(
            f"the fastest schedule takes {fastest * 1000:.3g} ms, latencyMs permits {limit * 1000:.3g}"
        )
    return best


def _alternating_schedules(variant: GraphVariant) -> Iterator[Schedule]:
    """Yield the schedule that alternates whole layers between the devices, so that they share no weights."""
    placed = alternate_layers(variant.graph).device
    names = [operator.name for operator in variant.graph.operators]
    heaviest = [max(group, key=lambda i: variant.shares.get(names[i], 0.0)) for group in variant.groups]
    device = tuple(placed[names[i]] for i in heaviest)
    if len(set(device)) > 1 and all(variant.busy.can_run(task, d) for task, d in enumerate(device)):
        yield schedule_assignment(variant.busy, device)


def chunk_lengths(graph: Graph) -> list[int | None]:
    """Return the chunk lengths worth trying, starting with None for the unmodified graph."""
    steps = max(splittable_operators(graph).values(), default=0)
    if not steps or not select_splits(graph, max(1, steps // 2)):
        return [None]
    rough = (steps // parts for parts in (2, 4, 8, 16))
    lengths = [
        length - length % GEMM_BLOCK if length > GEMM_BLOCK else length for length in rough if length >= MIN_CHUNK_STEPS
    ]
    return [None, *(lengths or [0])]


def _single_device_candidate(variant: GraphVariant, device: int, costs: CostModel) -> Candidate | None:
    """Return the candidate that runs everything on one device while the other is idle, if it fits."""
    assignment = variant.alone.whole(device)
    if assignment is None:
        return None
    choice = Candidate(variant, Schedule(variant.alone, assignment, tuple(range(len(assignment)))))
    return choice if costs.fits(choice) else None


def _latency_key(choice: Candidate) -> tuple[float, ...]:
    return choice.schedule.makespan * (1 + MARGIN * choice.split), choice.schedule.scarce_bytes


def _memory_key(choice: Candidate) -> tuple[float, ...]:
    return choice.schedule.scarce_bytes, choice.schedule.makespan


def _pareto_front(
    variants: Sequence[GraphVariant], found: list[Candidate], best: Candidate, objective: PartitionObjective
) -> Iterator[Candidate]:
    """Yield the candidates that are Pareto-optimal in latency and memory."""
    front = ParetoFront()
    variant_of: dict[int, GraphVariant] = {}
    # Candidates predicted to beat the best one were re-measured and found slower.
    least = best.schedule.makespan if objective is PartitionObjective.LATENCY else 0.0
    for choice in (best, *found, *(choice for variant in variants for choice in _pareto_candidates(variant))):
        if choice.schedule.makespan >= least:
            variant_of[id(choice.schedule)] = choice.variant
            front.add(choice.schedule)
    for schedule in front.best:
        yield Candidate(variant_of[id(schedule)], schedule)


def _prove_candidate(choice: Candidate, wanted: Partition) -> Proof | None:
    problem = choice.schedule.instance
    if len(problem.tasks) > MAX_TASKS:
        return None
    if wanted.objective is PartitionObjective.LATENCY:
        return prove_makespan(problem)
    with suppress(NoScheduleError):  # the heuristic search may miss the only feasible order
        return prove_bytes(problem, _latency_limit(wanted))
    return None
