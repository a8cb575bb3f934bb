"""Plans a partition: which device computes which operator, and in which order.

Recurrent operators are opened into chunks of several lengths, each is measured and scheduled, and the best by its
prediction is taken; the graph as it is, on either device, is always among them.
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
from ensemble_runtime.partition.graph.operator_graph import Graph, Placement, check_static_shapes
from ensemble_runtime.partition.measure import measure_links, measure_operators, measure_placement
from ensemble_runtime.partition.rewrite.recurrent import (
    alternate_layers,
    select_splits,
    split_recurrent,
    splittable_operators,
)
from ensemble_runtime.partition.schedule.branch_and_bound import (
    MAX_TASKS,
    Proof,
    minimize_bytes_refined,
    prove_bytes,
    prove_makespan,
)
from ensemble_runtime.partition.schedule.local_search import (
    NoScheduleError,
    ParetoFront,
    minimize_makespan,
    pareto_curve,
)
from ensemble_runtime.partition.schedule.ordering import Groups, coarsen, merge_groups, schedule_assignment
from ensemble_runtime.partition.schedule.scheduling_problem import (
    OTHER,
    SCARCE,
    Schedule,
    SchedulingProblem,
    Seconds,
    SimulatedGpu,
    build_problem,
)

logger = logging.getLogger(__name__)

MIN_CHUNK_STEPS = 4
"""Shorter chunks spend more on their calls than they overlap."""

GEMM_BLOCK = 6
"""ONNX Runtime multiplies the inputs of all steps of a chunk at once, in blocks of 6 (AVX2) or 12 (AVX-512) of them: a
layer of 256 units takes 16 us longer than twice 6 steps for twice 8."""

MARGIN = 0.05
"""Predictions are inexact: a partition must promise so much less time than one device."""

MAX_REPLANS = 3
"""So often less is aimed at than is permitted, where the fewest bytes turn out to take longer, or not to fit."""

BUDGET_SHRINK = 0.75
"""Of the bytes that a choice was counted with, where a device had no room for it."""


@dataclass(frozen=True)
class GraphVariant:
    """A graph, opened in one way, as a scheduling problem."""

    graph: Graph
    steps: int | None
    """Time steps of a chunk; 0: opened by direction only; None: not opened."""
    groups: Groups
    busy: SchedulingProblem
    """A task for each group; seconds while both devices compute."""
    alone: SchedulingProblem
    """The same; seconds while only one does."""
    shares: Seconds
    """Of each operator, as first measured: how the time of a call is shared."""

    def placement(self, schedule: Schedule) -> Placement:
        """A schedule of this problem, operator by operator."""
        names = [operator.name for operator in self.graph.operators]
        order = [(names[i], schedule.device[task]) for task in schedule.sequence for i in self.groups[task]]
        return Placement(dict(order), tuple(name for name, _ in order))


@dataclass(frozen=True)
class Candidate:
    """A schedule, and what it is a schedule of."""

    variant: GraphVariant
    schedule: Schedule

    @property
    def placement(self) -> Placement:
        """What the executor wants to know, together with the opened graph."""
        return self.variant.placement(self.schedule)

    @property
    def split(self) -> bool:
        """Whether both devices compute."""
        return len(set(self.schedule.device)) > 1

    @property
    def beside(self) -> bool:
        """Whether the second device computes anything: then it has a process."""
        return any(self.schedule.device)


@dataclass(frozen=True)
class PartitionPlan:
    """The result of planning."""

    choice: Candidate
    baselines: tuple[Candidate | None, Candidate | None]
    """Everything on one device, as it is; None where that is too small, or does not compute all of it."""
    curve: tuple[Candidate, ...]
    """By rising makespan, falling bytes on the scarce device."""
    proof: Proof | None
    """The best schedule of the chosen opening, where it is small enough to tell."""
    simulated: bool


class CostModel:
    """Measures what graphs cost on two devices."""

    def __init__(
        self, devices: tuple[Device, Device], simulated: SimulatedGpu | None = None, booked: int | None = None
    ) -> None:
        """Measure the link.

        Args:
            devices: The scarce one first. With `simulated` only the second is there.
            simulated: What the first device would cost.
            booked: Bytes of the scarce device that nothing is to exceed; of a GPU no more than it has.

        Raises:
            DeviceUnavailableError: A device cannot be had.
        """
        self.devices = devices
        self.simulated = simulated
        own = devices[0].memory_bytes if devices[0].kind is DeviceKind.GPU else math.inf
        self.room = min(own, math.inf if booked is None else booked)
        """Bytes of the scarce device."""
        self.links = (simulated.link, simulated.link) if simulated else measure_links(devices, self.room)
        # A GPU's inputs come from the host; with two sets of cores the caller's thread is the first one's.
        self._on_gpu = devices[0].kind is DeviceKind.GPU and not simulated
        self._home = OTHER if simulated or self._on_gpu else SCARCE

    def of(self, graph: Graph, steps: int | None) -> GraphVariant:
        """Open a graph and measure it."""
        graph = graph if steps is None else split_recurrent(graph, select_splits(graph, steps))
        if self.simulated:
            # One measuring thread on the cores, none beside it: the simulated device needs no core.
            (here,) = measure_operators(graph, (self.devices[1],))
            there = self.simulated.seconds(graph, here.alone)
            seconds = ((there, here.alone),) * 2
        else:
            first, second = measure_operators(graph, self.devices, self.room)
            seconds = ((first.busy, second.busy), (first.alone, second.alone))
        busy, alone = (build_problem(graph, pair, self.links, self._home, on_gpu=self._on_gpu) for pair in seconds)
        groups = coarsen(busy, max(link.latency for link in self.links))
        return GraphVariant(
            graph, steps, groups, merge_groups(busy, groups), merge_groups(alone, groups), seconds[1][1]
        )

    def in_place(self, choice: Candidate) -> Candidate:
        """A choice with the seconds that its operators take where it puts them, beside each other."""
        if not (self.cores and choice.split):
            return choice
        way = choice.variant
        seconds = measure_placement(way.graph, choice.placement, self.devices, way.shares)
        busy = merge_groups(build_problem(way.graph, seconds, self.links, self._home, on_gpu=self._on_gpu), way.groups)
        return Candidate(way, replace(choice.schedule, instance=busy))

    def fit(self, choice: Candidate) -> bool:
        """Whether the scarce device has room for a choice."""
        return choice.schedule.scarce_bytes <= self.room

    def lower(self, choice: Candidate) -> None:
        """Assume less room from now on, as there was none for a choice."""
        self.room = int(BUDGET_SHRINK * choice.schedule.scarce_bytes)

    @property
    def cores(self) -> bool:
        """Whether both devices are sets of cores that are there."""
        return not self.simulated and all(device.kind is DeviceKind.CPU for device in self.devices)


def plan_partition(graph: Graph, wanted: Partition, costs: CostModel, *, chart: bool = True) -> PartitionPlan:
    """Measure a graph, and find the best placement: see `measure_variants` and `chosen`."""
    return choose_plan(measure_variants(graph, costs), wanted, costs, chart=chart)


def choose_plan(
    ways: Sequence[GraphVariant], wanted: Partition, costs: CostModel, *, chart: bool = True
) -> PartitionPlan:
    """Find the best placement.

    Args:
        ways: Of the graph.
        wanted: The objective.
        costs: Of the two devices.
        chart: Also find the whole curve, and a proof where the graph is small.

    Raises:
        NoScheduleError: Nothing that was found is as quick as `latencyMs`, or fits.
        EnsembleError: The graph cannot be measured.
    """
    found = _find_candidates(ways, wanted, costs)
    best = _select_candidate(found, wanted, costs)
    points = filter(costs.fit, _pareto_front(ways, found, best, wanted.objective)) if chart else (best,)
    proof = _prove_candidate(best, wanted) if chart else None
    alone = _single_device_candidate(ways[0], SCARCE, costs), _single_device_candidate(ways[0], OTHER, costs)
    return PartitionPlan(best, alone, tuple(points), proof, costs.simulated is not None)


def replan(ways: Sequence[GraphVariant], wanted: Partition, costs: CostModel) -> Candidate:
    """The best choice for a worker whose plan is fixed, even if it is slower than planned.

    Beside neighbours that compute everything takes longer than when it was measured for the plan.

    Args:
        ways: Of the graph.
        wanted: The objective.
        costs: Of the two devices; what takes more bytes than are booked there is chosen only where all does.

    Raises:
        EnsembleError: The graph cannot be measured.
    """
    try:
        return _select_candidate(_find_candidates(ways, wanted, costs), wanted, costs)
    except NoScheduleError as error:
        why = str(error)
    found = [choice for way in ways for choice in _pareto_candidates(way)]
    within = [choice for choice in found if costs.fit(choice)]
    best = min(within, key=_latency_key) if within else min(found, key=_memory_key)
    logger.warning("%s; what takes %.3g ms serves", why, best.schedule.makespan * 1000)
    return best


def measure_variants(
    graph: Graph, costs: CostModel, tell: Callable[[int, int], None] = lambda *_: None
) -> list[GraphVariant]:
    """Measure a graph as it is, and opened in the ways that can be computed.

    Args:
        graph: As it is.
        costs: Of the two devices.
        tell: Gets how many ways are measured, and of how many.

    Raises:
        EnsembleError: The graph cannot be measured.
    """
    check_static_shapes(graph)
    first, *others = chunk_lengths(graph)
    found = [costs.of(graph, first)]
    for done, steps in enumerate(others, start=1):
        tell(done, 1 + len(others))
        try:
            found.append(costs.of(graph, steps))
        except ModelInvalidError as error:
            logger.warning("not opened into chunks of %s time steps: %s", steps, error)
    tell(1 + len(others), 1 + len(others))
    return found


def _find_candidates(ways: Sequence[GraphVariant], wanted: Partition, costs: CostModel) -> list[Candidate]:
    """By what was first measured, everything on either device and the best of each way of opening; all of it fits."""
    found = [
        choice for device in (SCARCE, OTHER) if (choice := _single_device_candidate(ways[0], device, costs)) is not None
    ]
    if wanted.objective is PartitionObjective.MEMORY:
        found += [choice for way in ways for choice in _smallest_candidates(way, _latency_limit(wanted))]
        return [choice for choice in found if costs.fit(choice)]
    for way in ways:
        found += _fastest_candidates(way, costs)
        found += [Candidate(way, schedule) for schedule in _alternating_schedules(way)] if costs.cores else []
    return [choice for choice in found if costs.fit(choice)]


def _fastest_candidates(way: GraphVariant, costs: CostModel) -> list[Candidate]:
    """The quickest of a way of opening; where that does not fit, the quickest of the curve that does."""
    best = Candidate(way, minimize_makespan(way.busy))
    return [best] if costs.fit(best) else sorted(filter(costs.fit, _pareto_candidates(way)), key=_latency_key)[:1]


def _pareto_candidates(way: GraphVariant) -> Iterator[Candidate]:
    for schedule in pareto_curve(way.busy):
        yield Candidate(way, schedule)


def _smallest_candidates(way: GraphVariant, seconds: float) -> Iterator[Candidate]:
    with suppress(NoScheduleError):
        yield Candidate(way, minimize_bytes_refined(way.busy, seconds))


def _latency_limit(wanted: Partition) -> float:
    return math.inf if wanted.latency_ms is None else wanted.latency_ms / 1000


def _select_candidate(found: list[Candidate], wanted: Partition, costs: CostModel) -> Candidate:
    """The best choice by what it takes in place; only those are measured so that may be it.

    The fewest bytes fill the time that is permitted. Where they turn out to take longer, less is aimed at.
    """
    small = wanted.objective is PartitionObjective.MEMORY
    key, limit = _memory_key if small else _latency_key, _latency_limit(wanted)
    best: Candidate | None = None
    quickest = math.inf
    waiting = list(found)
    tries: Counter[int] = Counter()
    while waiting:
        waiting.sort(key=key)
        choice = waiting.pop(0)
        if best is not None and key(best) <= key(choice):
            break
        predicted, way = choice.schedule.makespan, choice.variant
        if predicted <= limit:
            try:
                choice = costs.in_place(choice)
            except ModelInvalidError as error:
                logger.warning("a placement is left out: %s", error)
                continue
        taken = choice.schedule.makespan
        quickest = min(quickest, taken)
        if taken <= limit and (best is None or key(choice) < key(best)):
            best = choice
        if small and predicted <= limit < taken and tries[id(way)] < MAX_REPLANS:
            tries[id(way)] += 1
            waiting += _smallest_candidates(way, limit * predicted / taken)
    if not found:
        raise NoScheduleError(f"no schedule takes as few as {costs.room} bytes of {costs.devices[SCARCE].name}")
    if best is None:
        raise NoScheduleError(
            f"the quickest schedule takes {quickest * 1000:.3g} ms, latencyMs permits {limit * 1000:.3g}"
        )
    return best


def _alternating_schedules(way: GraphVariant) -> Iterator[Schedule]:
    """Layers in turn on either device, each with all its chunks, so that none is read by both."""
    placed = alternate_layers(way.graph).device
    names = [operator.name for operator in way.graph.operators]
    heaviest = [max(group, key=lambda i: way.shares.get(names[i], 0.0)) for group in way.groups]
    device = tuple(placed[names[i]] for i in heaviest)
    if len(set(device)) > 1 and all(way.busy.able(task, d) for task, d in enumerate(device)):
        yield schedule_assignment(way.busy, device)


def chunk_lengths(graph: Graph) -> list[int | None]:
    """Chunk lengths that are worth trying, the graph as it is first."""
    steps = max(splittable_operators(graph).values(), default=0)
    if not steps or not select_splits(graph, max(1, steps // 2)):
        return [None]
    rough = (steps // parts for parts in (2, 4, 8, 16))
    lengths = [
        length - length % GEMM_BLOCK if length > GEMM_BLOCK else length for length in rough if length >= MIN_CHUNK_STEPS
    ]
    return [None, *(lengths or [0])]


def _single_device_candidate(way: GraphVariant, device: int, costs: CostModel) -> Candidate | None:
    """Everything on one device, if it fits there; timed as it is while the other device is idle."""
    assignment = way.alone.whole(device)
    if assignment is None:
        return None
    choice = Candidate(way, Schedule(way.alone, assignment, tuple(range(len(assignment)))))
    return choice if costs.fit(choice) else None


def _latency_key(choice: Candidate) -> tuple[float, ...]:
    return choice.schedule.makespan * (1 + MARGIN * choice.split), choice.schedule.scarce_bytes


def _memory_key(choice: Candidate) -> tuple[float, ...]:
    return choice.schedule.scarce_bytes, choice.schedule.makespan


def _pareto_front(
    ways: Sequence[GraphVariant], found: list[Candidate], best: Candidate, objective: PartitionObjective
) -> Iterator[Candidate]:
    """What no other choice beats in both seconds and bytes."""
    front = ParetoFront()
    way_of: dict[int, GraphVariant] = {}
    # What promised to be quicker than the quickest was measured in place, and is not.
    least = best.schedule.makespan if objective is PartitionObjective.LATENCY else 0.0
    for choice in (best, *found, *(choice for way in ways for choice in _pareto_candidates(way))):
        if choice.schedule.makespan >= least:
            way_of[id(choice.schedule)] = choice.variant
            front.add(choice.schedule)
    for schedule in front.best:
        yield Candidate(way_of[id(schedule)], schedule)


def _prove_candidate(choice: Candidate, wanted: Partition) -> Proof | None:
    problem = choice.schedule.instance
    if len(problem.tasks) > MAX_TASKS:
        return None
    if wanted.objective is PartitionObjective.LATENCY:
        return prove_makespan(problem)
    with suppress(NoScheduleError):  # an order that search does not find keeps the time
        return prove_bytes(problem, _latency_limit(wanted))
    return None
