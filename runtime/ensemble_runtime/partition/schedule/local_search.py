"""Heuristic assignment of tasks to devices, minimizing makespan, or memory subject to a latency limit.

List scheduling provides the initial assignments: HEFT (Topcuoglu, Hariri and Wu, 2002) picks the device with the
earliest finish time, and PEFT (Arabnejad and Barbosa, 2014) adds a lookahead. Local search then moves a single task,
all tasks that share weights, or a segment of the critical path. The search is deterministic, because its budget counts
placed tasks rather than time. Every schedule is offered to a Pareto front of makespan and bytes. The single-device
schedules are always included, so the result is never predicted to be worse than they are.
"""

from __future__ import annotations

import math
from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations, product
from operator import itemgetter
from random import Random
from typing import TypeVar

from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemble_runtime.partition.schedule.ordering import SMALL_GRAPH_TASKS, schedule_assignment
from ensemble_runtime.partition.schedule.scheduling_problem import (
    OTHER,
    SCARCE,
    Assignment,
    Schedule,
    SchedulingProblem,
    critical_path,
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
            for device in product(*self._allowed_devices()):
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
            schedule = _cheapest_step(further, schedule, to)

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
        yield from _split_by_device(path, schedule.device)
        yield from ([task] for task in path)
        yield from self._bundles
        if len(schedule.device) <= SMALL_GRAPH_TASKS:
            tasks = range(len(schedule.device))
            yield from ([task] for task in tasks)
            yield from combinations(tasks, 2)
        else:
            yield from ([task] for task in range(len(schedule.device)))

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

    def _allowed_devices(self) -> list[list[int]]:
        return [[d for d in (SCARCE, OTHER) if self._instance.can_run(t, d)] for t in range(len(self._instance.tasks))]

    def _single_device_assignments(self) -> list[Assignment]:
        return [a for a in map(self._instance.whole, (SCARCE, OTHER)) if a is not None]


def _makespan_key(schedule: Schedule) -> tuple[float, ...]:
    return schedule.makespan, schedule.scarce_bytes


def _cheapest_step(further: list[Schedule], now: Schedule, to: int) -> Schedule:
    """Return the step with the best ratio of cost to gain."""
    return min(further, key=lambda schedule: _step_cost(schedule, now, to))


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


def _split_by_device(path: Sequence[int], device: Sequence[int]) -> Iterator[list[int]]:
    """Split a path wherever the device changes."""
    run: list[int] = []
    for task in path:
        if run and device[task] != device[run[-1]]:
            yield run
            run = []
        run.append(task)
    if run:
        yield run


def _subsample(values: Sequence[T], most: int) -> list[T]:
    """Return at most `most` evenly spaced values, including the first and the last."""
    if len(values) <= most:
        return list(values)
    return [values[round(i * (len(values) - 1) / (most - 1))] for i in range(most)]


Pair = tuple[float, float]
Interval = tuple[float, float]


def initial_assignments(instance: SchedulingProblem) -> Iterator[Assignment]:
    """Yield the HEFT and PEFT assignments for each task ranking."""
    ahead = _optimistic_costs(instance)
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


def _optimistic_costs(instance: SchedulingProblem) -> list[Pair]:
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
                    available = (left[c][e] + instance.seconds[c][e] + (cross if e != d else 0.0) for e in (0, 1))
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
