"""Orders the tasks on two devices, and coarsens the task graph beforehand.

An operator that is faster than a transfer and has small weights is merged into its only successor or its only
predecessor. Neither merge can create a cycle.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heappush

import numpy as np

from ensemble_runtime.partition.schedule.scheduling_problem import (
    Flow,
    Schedule,
    SchedulingProblem,
    Task,
    simulate_schedule,
)

SMALL_GRAPH_TASKS = 16
"""Graphs up to this size get a more thorough search, with order exchanges and pairwise moves."""


def candidate_orders(instance: SchedulingProblem, device: Sequence[int]) -> Iterator[list[int]]:
    """Yield topological orders from several priority rules, none of which dominates."""
    here = np.asarray(device)
    seconds = np.array([pair[d] for pair, d in zip(instance.seconds, device, strict=True)])
    load = instance.descendants @ np.stack([seconds * (here == 0), seconds * (here == 1)], axis=1)
    tail = np.array(bottom_levels(instance, device))
    loaded = np.array(bottom_levels(instance, device, load.max(axis=1).tolist()))
    yield np.argsort(-tail, kind="stable").tolist()
    for urgency in (tail, tail - seconds, loaded - seconds):
        yield non_delay_order(instance, device, urgency.tolist())


def schedule_assignment(instance: SchedulingProblem, device: Sequence[int]) -> Schedule:
    """Return the best of several orders for an assignment, improved by exchanges on small graphs."""
    best = min(candidate_orders(instance, device), key=lambda order: simulate_schedule(instance, device, order)[1])
    if len(best) <= SMALL_GRAPH_TASKS:
        best = _improve_order(instance, device, best)
    return Schedule(instance, tuple(device), tuple(best))


def _improve_order(instance: SchedulingProblem, device: Sequence[int], order: list[int]) -> list[int]:
    """Repeatedly apply the best move of a task, with its dependencies, ahead of another on the same device."""
    span = simulate_schedule(instance, device, order)[1]
    best: list[int] | None = order
    while best is not None:
        order, best = best, None
        for behind in range(1, len(order)):
            for ahead in range(behind - 1, -1, -1):
                one, other = order[ahead], order[behind]
                if device[one] != device[other] or instance.descendants[one, other]:
                    continue
                changed = _move_before(instance, order, ahead, behind)
                if (found := simulate_schedule(instance, device, changed)[1]) < span:
                    span, best = found, changed
    return order


def _move_before(instance: SchedulingProblem, order: Sequence[int], ahead: int, behind: int) -> list[int]:
    """Return the order with the task at `behind`, and its dependencies, moved before position `ahead`."""
    task = order[behind]
    between = order[ahead:behind]
    needed = [other for other in between if instance.descendants[other, task]]
    rest = [other for other in between if not instance.descendants[other, task]]
    return [*order[:ahead], *needed, task, *rest, *order[behind + 1 :]]


def single_device_schedule(instance: SchedulingProblem, device: int) -> Schedule | None:
    """Return the schedule with all tasks on one device, or None if a task cannot run there."""
    assignment = instance.whole(device)
    return None if assignment is None else schedule_assignment(instance, assignment)


def bottom_levels(instance: SchedulingProblem, device: Sequence[int], load: Sequence[float] = ()) -> list[float]:
    """Return each task's bottom level: the longest path from its start to the end, under the given assignment.

    `load` gives a lower bound on the time after each task's end.
    """
    tail = [0.0] * len(device)
    for task in range(len(device) - 1, -1, -1):
        d, longest = device[task], load[task] if load else 0.0
        for i in instance.writes[task]:
            flow, cross = instance.flows[i], instance.crossing[i][d]
            if flow.output and instance.home == 1 - d:
                longest = max(longest, cross)
            for consumer in flow.consumers:
                longest = max(longest, tail[consumer] + (cross if device[consumer] != d else 0.0))
        tail[task] = longest + instance.seconds[task][d]
    return tail


def non_delay_order(instance: SchedulingProblem, device: Sequence[int], urgency: Sequence[float]) -> list[int]:
    """Return a non-delay topological order: earliest start first, with ties broken by urgency."""
    waiting = [len(found) for found in instance.predecessors]
    arrival = [0.0] * len(waiting)
    if instance.home is not None:
        for i, flow in enumerate(instance.flows):
            for consumer in flow.consumers if flow.producer is None else ():
                if device[consumer] != instance.home:
                    arrival[consumer] = max(arrival[consumer], instance.crossing[i][instance.home])
    queues = (_ReadyQueue(), _ReadyQueue())
    for task, count in enumerate(waiting):
        if not count:
            queues[device[task]].put(arrival[task], -urgency[task], task)
    free = [0.0, 0.0]
    sequence: list[int] = []
    while choices := [first for d in (0, 1) if (first := queues[d].first(free[d])) is not None]:
        start, _, task = min(choices)
        d = device[task]
        queues[d].pop()
        sequence.append(task)
        free[d] = end = start + instance.seconds[task][d]
        for i in instance.writes[task]:
            remote = end + instance.crossing[i][d]
            for consumer in instance.flows[i].consumers:
                when = end if device[consumer] == d else remote
                if when > arrival[consumer]:
                    arrival[consumer] = when
        for consumer in instance.successors[task]:
            waiting[consumer] -= 1
            if not waiting[consumer]:
                queues[device[consumer]].put(arrival[consumer], -urgency[consumer], consumer)
    return sequence


class _ReadyQueue:
    """One device's tasks whose predecessors are scheduled, and whose inputs have arrived or are in transit."""

    def __init__(self) -> None:
        self._ready: list[tuple[float, int]] = []
        self._pending: list[tuple[float, float, int]] = []

    def put(self, arrival: float, priority: float, task: int) -> None:
        heappush(self._pending, (arrival, priority, task))

    def first(self, now: float) -> tuple[float, float, int] | None:
        """Return the start time, priority and index of the next task for a device that is idle from `now`."""
        while self._pending and self._pending[0][0] <= now:
            _, priority, task = heappop(self._pending)
            heappush(self._ready, (priority, task))
        if self._ready:
            return now, *self._ready[0]
        return self._pending[0] if self._pending else None

    def pop(self) -> None:
        """Remove the task that `first` returned."""
        if self._ready:
            heappop(self._ready)
        else:
            heappop(self._pending)


MAX_FUSED_WEIGHT_SHARE = 0.01
"""Maximum fraction of all weights that an operator may hold and still be merged."""

Groups = tuple[tuple[int, ...], ...]
"""The ordered tasks of each group, with the groups in topological order."""


def coarsen(instance: SchedulingProblem, seconds: float) -> Groups:
    """Merge cheap tasks into their neighbors and return the groups.

    Args:
        instance: The problem. Approximate times suffice.
        seconds: Tasks faster than this on all of their devices are merged. The link latency is a good value.
    """
    after = [set(found) for found in instance.successors]
    before = [set(found) for found in instance.predecessors]
    members: list[list[int]] = [[i] for i in range(len(after))]
    spent = [max(s for s in pair if math.isfinite(s)) for pair in instance.seconds]
    able = [tuple(map(math.isfinite, pair)) for pair in instance.seconds]
    light = MAX_FUSED_WEIGHT_SHARE * sum(instance.weights.values())
    held = [{name: instance.weights[name] for name in task.weights} for task in instance.tasks]
    waiting = list(range(len(after)))
    while waiting:
        task = waiting.pop()
        if not members[task] or spent[task] > seconds or sum(held[task].values()) > light:
            continue
        others = [found for found in (after[task], before[task]) if len(found) == 1]
        hosts = [host for found in others for host in found if able[host] == able[task]]
        if not hosts:
            continue
        host = hosts[0]
        members[host] += members[task]
        members[task] = []
        spent[host] += spent[task]
        held[host] |= held[task]
        for other in after[task]:
            before[other] = (before[other] - {task}) | ({host} if other != host else set())
        for other in before[task]:
            after[other] = (after[other] - {task}) | ({host} if other != host else set())
        after[host] = (after[host] | after[task]) - {host, task}
        before[host] = (before[host] | before[task]) - {host, task}
        waiting += [host, *sorted(after[host]), *sorted(before[host])]
    return _sort_groups({i: tuple(sorted(m)) for i, m in enumerate(members) if m}, before, after)


def merge_groups(instance: SchedulingProblem, groups: Groups) -> SchedulingProblem:
    """Return the problem with one task per group, named after its slowest task, with summed times."""
    group_of = {task: g for g, tasks in enumerate(groups) for task in tasks}
    tasks = tuple(_merge_tasks([instance.tasks[i] for i in group]) for group in groups)
    flows = []
    for flow in instance.flows:
        producer = None if flow.producer is None else group_of[flow.producer]
        consumers = tuple(sorted({group_of[c] for c in flow.consumers} - {producer}))
        if consumers or flow.output:
            flows.append(Flow(flow.name, flow.bytes, producer, consumers, flow.output))
    return replace(instance, tasks=tasks, flows=tuple(flows))


def _merge_tasks(tasks: Sequence[Task]) -> Task:
    def total(device: int) -> float | None:
        seconds = [task.seconds[device] for task in tasks]
        return None if None in seconds else sum(s for s in seconds if s is not None)

    return Task(
        name=max(tasks, key=_max_seconds).name,
        seconds=(total(0), total(1)),
        weights=tuple(dict.fromkeys(name for task in tasks for name in task.weights)),
        workspace=max(task.workspace for task in tasks),
    )


def _max_seconds(task: Task) -> float:
    return max(s for s in task.seconds if s is not None)


def _sort_groups(
    members: Mapping[int, tuple[int, ...]], before: Sequence[set[int]], after: Sequence[set[int]]
) -> Groups:
    """Sort the groups topologically, preferring the order of their first tasks."""
    waiting = {group: len(before[group]) for group in members}
    ready = [(tasks[0], group) for group, tasks in members.items() if not waiting[group]]
    heapify(ready)
    found = []
    while ready:
        _, group = heappop(ready)
        found.append(members[group])
        for other in after[group]:
            waiting[other] -= 1
            if not waiting[other]:
                heappush(ready, (members[other][0], other))
    return tuple(found)
