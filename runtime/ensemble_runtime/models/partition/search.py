"""Assigns tasks to devices, minimizing makespan, or memory subject to a latency limit.

List scheduling provides the initial assignments: HEFT (Topcuoglu, Hariri and Wu, 2002) picks the device with the
earliest finish time, and PEFT (Arabnejad and Barbosa, 2014) adds a lookahead. Local search then moves a single task,
all tasks that share weights, or a segment of the critical path. The search is deterministic, because its budget counts
placed tasks rather than time. Every schedule is offered to a Pareto front of makespan and bytes. The single-device
schedules are always included, so the result is never predicted to be worse than they are.

For a small graph, branch and bound finds a provably optimal schedule.
"""

from __future__ import annotations

import math
from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations, groupby, product
from operator import itemgetter
from random import Random
from typing import TypeVar

import numpy as np

from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.partition.schedule import (
    OTHER,
    SCARCE,
    SMALL_GRAPH_TASKS,
    Assignment,
    Schedule,
    SchedulingProblem,
    critical_path,
    schedule_assignment,
)

EFFORT = 120_000
"""Budget of one search: the total number of tasks placed over all evaluated schedules."""
PERTURBATIONS = 40
CURVE_POINTS = 24

T = TypeVar("T")
Objective = Callable[[Schedule], tuple[float, ...]]


class NoScheduleError(OutOfMemoryError):
    """No schedule meets the latency or memory limit."""


@dataclass
class ParetoFront:
    """The schedules that are not dominated in both makespan and bytes."""

    best: list[Schedule] = field(default_factory=list)
    """Sorted by increasing makespan and decreasing bytes."""

    def add(self, schedule: Schedule) -> None:
        """Add a schedule unless it is dominated."""
        span, size = schedule.makespan, schedule.scarce_bytes
        if any(s.makespan <= span and s.scarce_bytes <= size for s in self.best):
            return
        self.best = [s for s in self.best if s.makespan < span or s.scarce_bytes < size]
        self.best.append(schedule)
        self.best.sort(key=lambda s: s.makespan)

    def within(self, seconds: float) -> Schedule | None:
        """Return the smallest schedule whose makespan is at most `seconds`."""
        fitting = [s for s in self.best if s.makespan <= seconds]
        return fitting[-1] if fitting else None


def minimize_makespan(instance: SchedulingProblem) -> Schedule:
    """Return the fastest schedule found.

    Raises:
        ModelInvalidError: The problem has no tasks.
    """
    return _LocalSearch(instance).minimize_makespan()


def minimize_bytes(instance: SchedulingProblem, seconds: float) -> Schedule:
    """Minimize the bytes on the scarce device, subject to a makespan of at most `seconds`.

    Raises:
        NoScheduleError: No schedule was found that meets the limit.
    """
    search = _LocalSearch(instance)
    fastest = search.minimize_makespan()
    if fastest.makespan > seconds:
        raise NoScheduleError(
            f"the fastest schedule takes {fastest.makespan * 1000:.3g} ms, {seconds * 1000:.3g} ms are permitted"
        )
    search.sweep()
    return search.minimize_bytes(seconds)


def pareto_curve(instance: SchedulingProblem) -> tuple[Schedule, ...]:
    """Return the Pareto front of makespan and bytes, from the fastest schedule to the smallest."""
    search = _LocalSearch(instance)
    search.minimize_makespan()
    search.sweep()
    marks = [s.makespan for s in search.front.best]
    for seconds in _subsample(marks, CURVE_POINTS):
        search.minimize_bytes(seconds, effort=EFFORT // CURVE_POINTS)
    return tuple(_subsample(search.front.best, 4 * CURVE_POINTS))


class _LocalSearch:
    """An iterated local search on one problem, which caches the schedule of each assignment."""

    def __init__(self, instance: SchedulingProblem) -> None:
        if not instance.tasks:
            raise ModelInvalidError("cannot be partitioned: the graph has no operators")
        self._instance = instance
        self._seen: dict[Assignment, Schedule] = {}
        self._budget = EFFORT
        self._bundles = list(_weight_bundles(instance))
        self.front = ParetoFront()

    def minimize_makespan(self) -> Schedule:
        """Improve the best initial assignments."""
        starts = [self._evaluate(a) for a in self._single_device_assignments()]
        starts += [self._evaluate(a) for a in initial_assignments(self._instance)]
        ranked = sorted({s.device: s for s in starts}.values(), key=_makespan_key)[:3]
        self._budget = EFFORT
        return min(
            (self._iterated_search(s, _makespan_key, self._budget // (len(ranked) - i)) for i, s in enumerate(ranked)),
            key=_makespan_key,
        )

    def sweep(self) -> None:
        """Populate the front by moving bundles to the other device, from the fastest and the single-device schedules.

        The bundle that saves the most bytes per added second moves first. Small problems are enumerated exhaustively.
        """
        self._budget = EFFORT
        if 4 * len(self._instance.tasks) << len(self._instance.tasks) <= EFFORT // 2:
            for device in product(*self._instance.allowed):
                self._evaluate(device)
            return
        starts = [self.front.best[0], *(self._evaluate(a) for a in self._single_device_assignments())]
        for start in starts:
            self._sweep_from(start, OTHER)
        if (away := self._instance.whole(OTHER)) is not None:
            self._sweep_from(self._evaluate(away), SCARCE)

    def minimize_bytes(self, seconds: float, effort: int = EFFORT) -> Schedule:
        """Improve the smallest schedule on the front that meets the latency limit."""

        def memory_key(schedule: Schedule) -> tuple[float, ...]:
            late = max(0.0, schedule.makespan - seconds)
            return late, schedule.scarce_bytes, schedule.makespan

        start = self.front.within(seconds)
        assert start is not None, "callers check that the fastest schedule meets the limit"
        self._budget = effort
        best = self._iterated_search(start, memory_key, effort)
        return min(best, self.front.within(seconds) or best, key=memory_key)

    def _sweep_from(self, schedule: Schedule, to: int) -> None:
        while self._budget > 0:
            moved = [self._move_tasks(schedule, bundle, to) for bundle in self._bundles]
            further = [s for s in moved if s is not None]
            if not further:
                return
            schedule = min(further, key=partial(_step_cost, now=schedule, to=to))

    def _iterated_search(self, schedule: Schedule, goal: Objective, effort: int) -> Schedule:
        """Hill-climb, then perturb the best schedule and climb again until the budget is spent."""
        stop = self._budget - effort
        best = self._hill_climb(schedule, goal, stop)
        random = Random(0)
        for _ in range(PERTURBATIONS):
            if self._budget <= stop:
                break
            bundles = [random.choice(self._bundles) for _ in range(random.randint(1, 3))]
            perturbed = self._flip_tasks(best, [task for bundle in bundles for task in bundle if random.random() < 0.8])
            if perturbed is not None:
                best = min(best, self._hill_climb(perturbed, goal, stop), key=goal)
        return best

    def _hill_climb(self, schedule: Schedule, goal: Objective, stop: int) -> Schedule:
        """Apply improving moves until a local optimum is reached."""
        improved = True
        while improved and self._budget > stop:
            improved = False
            for tasks in self._moves(schedule):
                other = self._flip_tasks(schedule, tasks)
                if other is not None and goal(other) < goal(schedule):
                    schedule, improved = other, True
                if self._budget <= stop:
                    break
        return schedule

    def _moves(self, schedule: Schedule) -> Iterator[Sequence[int]]:
        path = critical_path(schedule)
        yield from (list(run) for _, run in groupby(path, key=schedule.device.__getitem__))
        yield from ([task] for task in path)
        yield from self._bundles
        tasks = range(len(schedule.device))
        yield from ([task] for task in tasks)
        if len(tasks) <= SMALL_GRAPH_TASKS:
            yield from combinations(tasks, 2)

    def _flip_tasks(self, schedule: Schedule, tasks: Iterable[int]) -> Schedule | None:
        device = list(schedule.device)
        for task in tasks:
            device[task] = 1 - device[task]
            if not self._instance.can_run(task, device[task]):
                return None
        return self._evaluate(tuple(device))

    def _move_tasks(self, schedule: Schedule, tasks: Iterable[int], to: int) -> Schedule | None:
        device = list(schedule.device)
        for task in tasks:
            if self._instance.can_run(task, to):
                device[task] = to
        return None if tuple(device) == schedule.device else self._evaluate(tuple(device))

    def _evaluate(self, device: Assignment) -> Schedule:
        if (known := self._seen.get(device)) is None:
            self._budget -= 4 * len(device)
            known = self._seen[device] = schedule_assignment(self._instance, device)
            self.front.add(known)
        return known

    def _single_device_assignments(self) -> list[Assignment]:
        return [a for a in map(self._instance.whole, (SCARCE, OTHER)) if a is not None]


def _makespan_key(schedule: Schedule) -> tuple[float, ...]:
    return schedule.makespan, schedule.scarce_bytes


def _step_cost(schedule: Schedule, now: Schedule, to: int) -> tuple[float, float]:
    """Return a step's cost per gain: seconds per byte when leaving the scarce device, and the inverse otherwise."""
    slower, larger = schedule.makespan - now.makespan, float(schedule.scarce_bytes - now.scarce_bytes)
    cost, gain = (slower, -larger) if to == OTHER else (larger, -slower)
    if gain <= 0:
        return math.inf, cost
    return (cost / gain if cost > 0 else cost * gain), -gain


def _weight_bundles(instance: SchedulingProblem) -> Iterator[list[int]]:
    """Yield the connected groups of tasks that share weights, and the other tasks singly."""
    holders: dict[str, list[int]] = {}
    for i, task in enumerate(instance.tasks):
        for name in task.weights:
            holders.setdefault(name, []).append(i)
    parent = list(range(len(instance.tasks)))

    def root(i: int) -> int:
        while parent[i] != i:
            parent[i] = i = parent[parent[i]]
        return i

    for tasks in holders.values():
        for other in tasks[1:]:
            parent[root(other)] = root(tasks[0])
    bundles: dict[int, list[int]] = {}
    for i in range(len(parent)):
        bundles.setdefault(root(i), []).append(i)
    yield from bundles.values()


def _subsample(values: Sequence[T], most: int) -> list[T]:
    """Return at most `most` evenly spaced values, including the first and the last."""
    if len(values) <= most:
        return list(values)
    return [values[round(i * (len(values) - 1) / (most - 1))] for i in range(most)]


Pair = tuple[float, float]
Interval = tuple[float, float]


def initial_assignments(instance: SchedulingProblem) -> Iterator[Assignment]:
    """Yield the HEFT and PEFT assignments for each task ranking."""
    ahead = _optimistic_costs(instance, instance.allowed)
    no_lookahead = [(0.0, 0.0)] * len(ahead)
    weighings: tuple[Callable[[Pair], float], ...] = (_finite_mean, min, max)
    for weigh in weighings:
        ranks = _upward_ranks(instance, weigh)
        for lookahead in (no_lookahead, ahead):
            yield _list_schedule(instance, ranks, lookahead)


def _finite_mean(pair: Pair) -> float:
    finite = [x for x in pair if math.isfinite(x)]
    return sum(finite) / len(finite)


def _upward_ranks(instance: SchedulingProblem, weigh: Callable[[Pair], float]) -> list[float]:
    """Return each task's upward rank, with times aggregated by `weigh` and half of the mean transfer cost."""
    ranks = [0.0] * len(instance.tasks)
    for task in reversed(range(len(ranks))):
        longest = 0.0
        for i in instance.writes[task]:
            cross = sum(instance.crossing[i]) / 4
            longest = max([longest, *(cross + ranks[c] for c in instance.flows[i].consumers)])
        own = weigh(instance.seconds[task])
        ranks[task] = longest + (own if math.isfinite(own) else _finite_mean(instance.seconds[task]))
    return ranks


def _optimistic_costs(instance: SchedulingProblem, places: Sequence[Sequence[int]]) -> list[Pair]:
    """Return PEFT's optimistic cost table: the minimum time from a task's end to the graph's end, by device."""
    left: list[Pair] = [(0.0, 0.0)] * len(instance.tasks)
    for task in reversed(range(len(left))):
        both = []
        for d in (0, 1):
            longest = 0.0
            for i in instance.writes[task]:
                cross = instance.crossing[i][d]
                if instance.flows[i].output and instance.home == 1 - d:
                    longest = max(longest, cross)
                for c in instance.flows[i].consumers:
                    available = (left[c][e] + instance.seconds[c][e] + (cross if e != d else 0.0) for e in places[c])
                    longest = max(longest, min(available))
            both.append(longest)
        left[task] = both[0], both[1]
    return left


def _list_schedule(instance: SchedulingProblem, ranks: Sequence[float], ahead: Sequence[Pair]) -> Assignment:
    """Assign tasks in rank order, each to the device that minimizes its finish time plus lookahead."""
    busy: tuple[list[Interval], list[Interval]] = ([], [])
    available = [[0.0, 0.0] for _ in instance.flows]
    if (home := instance.home) is not None:
        for i, flow in enumerate(instance.flows):
            if flow.producer is None:
                available[i][1 - home] = instance.crossing[i][home]
    device = [0] * len(instance.tasks)
    for task in sorted(range(len(device)), key=lambda t: -ranks[t]):
        choices = []
        for d in (0, 1):
            if instance.can_run(task, d):
                seconds = instance.seconds[task][d]
                start = _earliest_gap(
                    busy[d], max((available[i][d] for i in instance.reads[task]), default=0.0), seconds
                )
                choices.append((start + seconds + ahead[task][d], start + seconds, d))
        _, end, d = min(choices)
        device[task] = d
        insort(busy[d], (end - instance.seconds[task][d], end))
        for i in instance.writes[task]:
            available[i][d], available[i][1 - d] = end, end + instance.crossing[i][d]
    return tuple(device)


def _earliest_gap(busy: Sequence[Interval], earliest: float, seconds: float) -> float:
    """Return the start of the first idle interval of length `seconds`, no sooner than `earliest`."""
    start = earliest
    for begin, end in busy[bisect_right(busy, earliest, key=itemgetter(1)) :]:  # skip intervals that end earlier
        if begin >= start + seconds:
            break
        start = max(start, end)
    return start


MAX_TASKS = 14
MAX_NODES = 400_000
_PLANNING_NODES = 20_000
"""Node limit during planning. Six graphs of 6 to 14 groups were all proven within 5,000 nodes and 0.8 s."""
PLANNING_TOLERANCE = 1 - 1 / 1.05
"""Planning accepts a result within 5% of the optimum."""
BOUND_WEIGHTS = (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
"""Weights of device 0's time relative to device 1's. Each yields a lower bound."""
TOLERANCE = 1e-3
"""Relative gap within which a schedule counts as optimal."""


@dataclass(frozen=True)
class Proof:
    """The best schedule found, and a lower bound on the optimum."""

    schedule: Schedule
    bound: float
    """Seconds when minimizing latency; bytes when minimizing memory."""
    complete: bool
    """Whether the schedule is optimal within the tolerance. False if the node limit was reached."""


def prove_makespan(
    instance: SchedulingProblem, *, nodes: int = MAX_NODES, tolerance: float = TOLERANCE
) -> Proof | None:
    """Minimize the makespan to within `tolerance`. Return None if the graph is too large."""
    if len(instance.tasks) > MAX_TASKS:
        return None
    start = minimize_makespan(instance)
    search = _BranchAndBound(instance, start.makespan, nodes, tolerance=tolerance)
    search.explore()
    best = Schedule(instance, *search.best) if search.best else start
    complete = search.nodes > 0
    return Proof(best, best.makespan * (1 - tolerance) if complete else search.root, complete)


def prove_bytes(
    instance: SchedulingProblem, seconds: float, *, nodes: int = MAX_NODES, tolerance: float = 0.0
) -> Proof | None:
    """Minimize the bytes on the scarce device subject to a makespan limit. Return None if the graph is too large.

    Args:
        seconds: The makespan limit.
        tolerance: Relative improvement over the local search below which solutions are ignored.

    Raises:
        NoScheduleError: No schedule was found that meets the limit.
    """
    if len(instance.tasks) > MAX_TASKS:
        return None
    best = minimize_bytes(instance, seconds)
    sized = sorted((instance.scarce_bytes(device), device) for device in product(*instance.allowed))
    for size, device in sized:
        if size >= best.scarce_bytes * (1 - tolerance):
            return Proof(best, size, complete=True)
        search = _BranchAndBound(instance, seconds * (1 + 1e-12), nodes, device)
        if search.root > seconds:
            continue
        if (heuristic := schedule_assignment(instance, device)).makespan <= seconds:
            return Proof(heuristic, size, complete=True)
        search.explore()
        nodes = search.nodes
        if search.best:
            return Proof(Schedule(instance, *search.best), size, complete=True)
        if nodes <= 0:
            return Proof(best, size, complete=False)
    return Proof(best, best.scarce_bytes, complete=True)


def minimize_bytes_refined(instance: SchedulingProblem, seconds: float) -> Schedule:
    """Minimize memory by local search, refined by branch and bound if the graph is small enough.

    Raises:
        NoScheduleError: No schedule was found that meets the limit.
    """
    proof = prove_bytes(instance, seconds, nodes=_PLANNING_NODES, tolerance=PLANNING_TOLERANCE)
    return minimize_bytes(instance, seconds) if proof is None else proof.schedule


class _BranchAndBound:
    """A depth-first search over the next task and its device, which visits the child with the lowest bound first.

    Partial schedules with the same finished tasks and the same devices for live outputs are compared by their finish
    times, and dominated ones are pruned.
    """

    def __init__(
        self,
        instance: SchedulingProblem,
        incumbent: float,
        nodes: int,
        device: Sequence[int] | None = None,
        tolerance: float = 0.0,
    ) -> None:
        self._instance = instance
        self._incumbent = incumbent
        self.nodes = nodes
        n = len(instance.tasks)
        self._places = instance.allowed if device is None else [(d,) for d in device]
        self._tolerance = tolerance
        costs = zip(_optimistic_costs(instance, self._places), instance.seconds, strict=True)
        self._tail = [(after[0] + own[0], after[1] + own[1]) for after, own in costs]
        """A lower bound on the time from each task's start to the end, for each device."""
        self._remaining = self._min_remaining()
        self._needs = [sum(1 << p for p in instance.predecessors[t]) for t in range(n)]
        self._after = [sum(1 << s for s in instance.successors[t]) for t in range(n)]
        self._everything = (1 << n) - 1
        self._visited: dict[tuple[int, int], list[tuple[float, ...]]] = {}
        self.best: tuple[tuple[int, ...], tuple[int, ...]] | None = None
        path = max(min(tail[d] for d in places) for tail, places in zip(self._tail, self._places, strict=True))
        self.root = max(path, self._bound(0, 0.0, 0.0))

    def explore(self) -> None:
        """Search for better schedules until none remain or the node limit is reached."""
        n = len(self._instance.tasks)
        self._visit(0, (0.0, 0.0), [0] * n, [0.0] * n, [], 0.0)

    def _visit(
        self, done: int, free: tuple[float, float], device: list[int], finish: list[float], order: list[int], end: float
    ) -> None:
        if done == self._everything:
            if end < self._incumbent:
                self._incumbent, self.best = end, (tuple(device), tuple(order))
            return
        self.nodes -= 1
        if self.nodes <= 0 or self._is_dominated(done, free, device, finish, end):
            return
        children = self._children(done, free, device, finish)
        # Every ready task must be placed, so its best placement bounds all children.
        least: dict[int, float] = {}
        for bound, task, _, _ in children:
            least[task] = min(bound, least.get(task, math.inf))
        floor = max(end, *least.values())
        for bound, task, d, start in sorted(children):
            if max(bound, floor) >= self._incumbent * (1 - self._tolerance):
                break
            device[task], finish[task] = d, start + self._instance.seconds[task][d]
            order.append(task)
            then = (finish[task], free[1]) if d == 0 else (free[0], finish[task])
            self._visit(
                done | 1 << task, then, device, finish, order, max(end, self._output_time(task, d, finish[task]))
            )
            order.pop()

    def _children(
        self, done: int, free: tuple[float, float], device: list[int], finish: list[float]
    ) -> list[tuple[float, int, int, float]]:
        found = []
        for task, needs in enumerate(self._needs):
            if done >> task & 1 or needs & ~done:
                continue
            for d in self._places[task]:
                start = max(free[d], self._arrival(task, d, device, finish))
                end = start + self._instance.seconds[task][d]
                then = (end, free[1]) if d == 0 else (free[0], end)
                bound = max(start + self._tail[task][d], self._bound(done | 1 << task, *then))
                found.append((bound, task, d, start))
        return found

    def _arrival(self, task: int, d: int, device: list[int], finish: list[float]) -> float:
        """Return the time at which all inputs of a task are on device `d`."""
        instance, latest = self._instance, 0.0
        for i in instance.reads[task]:
            producer = instance.flows[i].producer
            if producer is None:
                when = instance.crossing[i][1 - d] if instance.home == 1 - d else 0.0
            else:
                when = finish[producer] + (instance.crossing[i][1 - d] if device[producer] != d else 0.0)
            latest = max(latest, when)
        return latest

    def _output_time(self, task: int, d: int, end: float) -> float:
        """Return the time at which a task's graph outputs reach the home device."""
        if self._instance.home != 1 - d:
            return end
        flows = (i for i in self._instance.writes[task] if self._instance.flows[i].output)
        return end + max((self._instance.crossing[i][d] for i in flows), default=0.0)

    def _bound(self, done: int, *free: float) -> float:
        """Return a lower bound on the makespan, from a fractional assignment of the remaining tasks."""
        ends = [
            w * free[0] + (1 - w) * free[1] + rest[done] for w, rest in zip(BOUND_WEIGHTS, self._remaining, strict=True)
        ]
        return max(*ends, *free)

    def _min_remaining(self) -> list[list[float]]:
        """Return the minimum weighted time of the remaining tasks, for each weight and set of finished tasks."""
        found = []
        for w in BOUND_WEIGHTS:
            by_device = (w, 1 - w)
            rest = np.zeros(1)
            for task, places in enumerate(self._places):
                least = min(by_device[d] * self._instance.seconds[task][d] for d in places)
                rest = np.concatenate([rest + least, rest])
            found.append(rest.tolist())
        return found

    def _is_dominated(
        self, done: int, free: tuple[float, float], device: list[int], finish: list[float], end: float
    ) -> bool:
        """Return whether an earlier partial schedule dominates this one. If not, record this one."""
        live = [t for t in range(len(device)) if done >> t & 1 and self._after[t] & ~done]
        where = sum(device[t] << t for t in live)
        now = (*free, end, *(finish[t] for t in live))
        visited = self._visited.setdefault((done, where), [])
        if any(all(a <= b for a, b in zip(other, now, strict=True)) for other in visited):
            return True
        visited[:] = [other for other in visited if not all(b <= a for a, b in zip(other, now, strict=True))]
        visited.append(now)
        return False
