"""Branch and bound, which finds a provably optimal schedule for a small graph.

The search branches on the next task and its device. Partial schedules with the same finished tasks and the same devices
for live outputs are compared by their finish times, and dominated ones are pruned.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np

from ensemble_runtime.partition.schedule.local_search import minimize_bytes, minimize_makespan
from ensemble_runtime.partition.schedule.ordering import schedule_assignment
from ensemble_runtime.partition.schedule.scheduling_problem import Schedule, SchedulingProblem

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
        instance: The problem.
        seconds: The makespan limit.
        nodes: The node limit.
        tolerance: Relative improvement over the local search below which solutions are ignored.

    Raises:
        NoScheduleError: No schedule was found that meets the limit.
    """
    if len(instance.tasks) > MAX_TASKS:
        return None
    best = minimize_bytes(instance, seconds)
    able = [[d for d in (0, 1) if instance.can_run(task, d)] for task in range(len(instance.tasks))]
    sized = sorted((instance.scarce_bytes(device), device) for device in product(*able))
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
    """A depth-first search that visits the child with the lowest bound first."""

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
        every = [tuple(d for d in (0, 1) if instance.can_run(t, d)) for t in range(n)]
        self._places = every if device is None else [(d,) for d in device]
        self._tolerance = tolerance
        self._tail = self._min_tails()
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

    def _min_tails(self) -> list[tuple[float, float]]:
        """Return a lower bound on the time from each task's start to the end, for each device."""
        instance = self._instance
        tail = [(math.inf, math.inf)] * len(instance.tasks)
        for task in reversed(range(len(tail))):
            both = []
            for d in (0, 1):
                longest = 0.0
                for i in instance.writes[task]:
                    cross = instance.crossing[i][d]
                    if instance.flows[i].output and instance.home == 1 - d:
                        longest = max(longest, cross)
                    for c in instance.flows[i].consumers:
                        paths = (tail[c][e] + (cross if e != d else 0.0) for e in self._places[c])
                        longest = max(longest, min(paths))
                both.append(longest + instance.seconds[task][d])
            tail[task] = both[0], both[1]
        return tail
