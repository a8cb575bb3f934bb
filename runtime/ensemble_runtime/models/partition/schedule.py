"""The two-device scheduling problem: its tasks, their coarsening, and their order and start times on each device."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from heapq import heapify, heappop, heappush

import numpy as np
import numpy.typing as npt

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.graph import Graph
from ensemble_runtime.models.partition.simulated_costs import SimulatedCosts

SCARCE, OTHER = 0, 1

Assignment = tuple[int, ...]
"""The device of each task."""


@dataclass(frozen=True, slots=True)
class OperatorGroup:
    """An operator, or several that are scheduled as one."""

    name: str
    seconds: tuple[float | None, float | None]
    """Duration on each device; None if the task cannot run there."""
    weights: tuple[str, ...] = ()
    workspace: int = 0
    """Scratch bytes while the task runs, in addition to inputs, outputs and weights."""


@dataclass(frozen=True, slots=True)
class Flow:
    """A tensor that passes between tasks, into the graph or out of it."""

    name: str
    bytes: int
    producer: int | None
    """Index of the producing task; None for a graph input."""
    consumers: tuple[int, ...]
    output: bool = False


@dataclass(frozen=True, slots=True)
class Link:
    """The transfer cost in one direction between the devices."""

    latency: float
    """Seconds from the end of the producer to the start of the consumer for an empty tensor."""
    seconds_per_byte: float

    def seconds(self, size: int) -> float:
        """Return the transfer time of `size` bytes."""
        return self.latency + size * self.seconds_per_byte


@dataclass(frozen=True)
class SchedulingProblem:
    """Tasks in topological order, with their tensors, weights and links."""

    tasks: tuple[OperatorGroup, ...]
    flows: tuple[Flow, ...]
    weights: Mapping[str, int] = field(default_factory=dict)
    """Size in bytes of each weight."""
    links: tuple[Link, Link] = (Link(0.0, 0.0), Link(0.0, 0.0))
    """From device 0 to device 1, and back."""
    home: int | None = None
    """The device that holds the graph's inputs and must receive its outputs; None if both can access them."""
    duplicated: frozenset[str] = frozenset()
    """Weights that the scarce device holds twice."""

    def __post_init__(self) -> None:
        for flow in self.flows:
            if any(flow.producer is not None and consumer <= flow.producer for consumer in flow.consumers):
                raise ModelInvalidError(f"tensor '{flow.name}' is read before it is produced; tasks must be in order")
        for task, seconds in zip(self.tasks, self.seconds, strict=True):
            if not any(math.isfinite(s) and s >= 0 for s in seconds):
                raise ModelInvalidError(f"'{task.name}' has no finite time on either device")

    @cached_property
    def seconds(self) -> tuple[tuple[float, float], ...]:
        """Duration of each task on each device; infinite if it cannot run there."""
        durations = []
        for task in self.tasks:
            first, second = task.seconds
            durations.append((math.inf if first is None else first, math.inf if second is None else second))
        return tuple(durations)

    @cached_property
    def crossing(self) -> tuple[tuple[float, float], ...]:
        """Transfer time of each flow from device 0 to 1, and from 1 to 0."""
        return tuple((self.links[0].seconds(f.bytes), self.links[1].seconds(f.bytes)) for f in self.flows)

    @cached_property
    def reads(self) -> tuple[tuple[int, ...], ...]:
        """Flows that each task reads."""
        found: list[list[int]] = [[] for _ in self.tasks]
        for i, flow in enumerate(self.flows):
            for task in flow.consumers:
                found[task].append(i)
        return tuple(map(tuple, found))

    @cached_property
    def writes(self) -> tuple[tuple[int, ...], ...]:
        """Flows that each task produces."""
        found: list[list[int]] = [[] for _ in self.tasks]
        for i, flow in enumerate(self.flows):
            if flow.producer is not None:
                found[flow.producer].append(i)
        return tuple(map(tuple, found))

    @cached_property
    def successors(self) -> tuple[tuple[int, ...], ...]:
        """The distinct successors of each task."""
        return tuple(tuple(sorted({c for flow in flows for c in self.flows[flow].consumers})) for flows in self.writes)

    @cached_property
    def predecessors(self) -> tuple[tuple[int, ...], ...]:
        """The distinct predecessors of each task."""
        producers = [[self.flows[flow].producer for flow in flows] for flows in self.reads]
        return tuple(tuple(sorted({p for p in found if p is not None})) for found in producers)

    @cached_property
    def descendants(self) -> npt.NDArray[np.float64]:
        """The reachability matrix, shape (tasks, tasks): 1 if the column's task depends on the row's."""
        n = len(self.tasks)
        found = np.zeros((n, n))
        for task in reversed(range(n)):
            after = list(self.successors[task])
            found[task] = found[after].max(axis=0, initial=0.0)
            found[task, after] = 1.0
        return found

    def can_run(self, task: int, device: int) -> bool:
        return math.isfinite(self.seconds[task][device])

    @cached_property
    def allowed(self) -> tuple[tuple[int, ...], ...]:
        """The devices on which each task can run."""
        return tuple(tuple(d for d in (0, 1) if self.can_run(task, d)) for task in range(len(self.tasks)))

    def whole(self, device: int) -> Assignment | None:
        """Return the assignment of all tasks to one device, or None if a task cannot run there."""
        able = all(self.can_run(task, device) for task in range(len(self.tasks)))
        return (device,) * len(self.tasks) if able else None

    def scarce_bytes(self, device: Sequence[int]) -> int:
        """Return an assignment's bytes on the scarce device, excluding the fixed context."""
        return self.device_bytes(device, SCARCE)

    def device_bytes(self, device: Sequence[int], which: int) -> int:
        """Return an assignment's bytes on a device: its weights, plus the peak of live tensors and workspace."""
        if which not in device:
            return 0
        here = [place == which for place in device]
        held = {name for task, on in zip(self.tasks, here, strict=True) if on for name in task.weights}
        change = [0] * (len(self.tasks) + 1)
        for flow in self.flows:
            last = max((c for c in flow.consumers if here[c]), default=-1)
            if flow.producer is None:
                first = 0 if last >= 0 else -1
            else:
                first = flow.producer if last >= 0 or here[flow.producer] else -1
                last = max(last, flow.producer)
            if first < 0:
                continue
            if flow.output and self.home != 1 - which and flow.producer is not None and here[flow.producer]:
                last = len(self.tasks) - 1
            change[first] += flow.bytes
            change[last + 1] -= flow.bytes
        live = peak = 0
        for task, on, delta in zip(self.tasks, here, change, strict=False):
            live += delta
            peak = max(peak, live + task.workspace if on else live)
        again = held & self.duplicated if which == SCARCE else ()
        return sum(self.weights[name] for name in (*held, *again)) + peak


@dataclass(frozen=True, slots=True)
class Transfer:
    """A transfer of a tensor to the other device."""

    flow: int
    source: int
    start: float
    finish: float


@dataclass(frozen=True)
class Schedule:
    """A device and start time for each task."""

    instance: SchedulingProblem
    device: Assignment
    sequence: tuple[int, ...]
    """All tasks in topological order. Each device runs its own tasks in this order."""

    @cached_property
    def starts(self) -> tuple[float, ...]:
        """Start time of each task, in seconds."""
        return tuple(simulate_schedule(self.instance, self.device, self.sequence)[0])

    @cached_property
    def makespan(self) -> float:
        """Seconds until all outputs are available."""
        return simulate_schedule(self.instance, self.device, self.sequence)[1]

    @cached_property
    def scarce_bytes(self) -> int:
        return self.instance.scarce_bytes(self.device)

    @cached_property
    def other_bytes(self) -> int:
        return self.instance.device_bytes(self.device, OTHER)

    def finish(self, task: int) -> float:
        return self.starts[task] + self.instance.seconds[task][self.device[task]]

    def order(self, device: int) -> tuple[int, ...]:
        """Return a device's tasks in execution order."""
        return tuple(task for task in self.sequence if self.device[task] == device)

    def busy(self, device: int) -> float:
        """Return a device's total compute time."""
        return sum(self.instance.seconds[task][device] for task in self.order(device))

    def transfers(self) -> tuple[Transfer, ...]:
        """Return all transfers, sorted by start time."""
        found = []
        home = self.instance.home
        for i, flow in enumerate(self.instance.flows):
            if flow.producer is None and home is None:
                continue
            source = home if flow.producer is None else self.device[flow.producer]
            assert source is not None
            wanted = any(self.device[c] != source for c in flow.consumers)
            if wanted or (flow.output and home is not None and home != source):
                start = 0.0 if flow.producer is None else self.finish(flow.producer)
                found.append(Transfer(i, source, start, start + self.instance.crossing[i][source]))
        return tuple(sorted(found, key=lambda t: (t.start, t.flow)))


def simulate_schedule(
    instance: SchedulingProblem, device: Sequence[int], sequence: Sequence[int]
) -> tuple[list[float], float]:
    """Return the start times and the makespan, starting each task as early as the order allows."""
    seconds, crossing, reads, writes = instance.seconds, instance.crossing, instance.reads, instance.writes
    available = ([0.0] * len(crossing), [0.0] * len(crossing))
    if (home := instance.home) is not None:
        for i, flow in enumerate(instance.flows):
            if flow.producer is None:
                available[1 - home][i] = crossing[i][home]
    free = [0.0, 0.0]
    starts = [0.0] * len(seconds)
    for task in sequence:
        d = device[task]
        start, local, remote = free[d], available[d], available[1 - d]
        for read in reads[task]:
            if local[read] > start:
                start = local[read]
        starts[task] = start
        free[d] = end = start + seconds[task][d]
        for written in writes[task]:
            local[written], remote[written] = end, end + crossing[written][d]
    finish = max(free)
    if home is not None:
        finish = max([finish, *(available[home][i] for i, flow in enumerate(instance.flows) if flow.output)])
    return starts, finish


def critical_path(schedule: Schedule) -> list[int]:
    """Return the critical path in reverse: each task waited for the next one in the list."""
    instance, starts = schedule.instance, schedule.starts
    before: dict[int, int] = {}
    for d in (0, 1):
        order = schedule.order(d)
        before.update(zip(order[1:], order, strict=False))
    finish = [schedule.finish(task) for task in range(len(starts))]
    path = [max(range(len(starts)), key=lambda task: (finish[task], -task))] if starts else []
    while path:
        task = path[-1]
        waited, when = None, -math.inf
        if task in before and finish[before[task]] > when:
            waited, when = before[task], finish[before[task]]
        for i in instance.reads[task]:
            producer = instance.flows[i].producer
            if producer is None:
                continue
            source = schedule.device[producer]
            cross = instance.crossing[i][source] if source != schedule.device[task] else 0.0
            if finish[producer] + cross > when:
                waited, when = producer, finish[producer] + cross
        if waited is None or when < starts[task] - 1e-12:
            return path
        path.append(waited)
    return path


_GATES = {"LSTM": 4, "GRU": 3, "RNN": 1}
Seconds = Mapping[str, float]
"""Seconds by operator name."""


def build_problem(
    graph: Graph, seconds: tuple[Seconds, Seconds], links: tuple[Link, Link], home: int | None, *, on_gpu: bool = False
) -> SchedulingProblem:
    """Build a graph's scheduling problem with one task per operator. `on_gpu` means a real GPU is the scarce device."""
    index = {operator.name: i for i, operator in enumerate(graph.operators)}
    tasks = tuple(
        OperatorGroup(
            name=operator.name,
            seconds=(seconds[0].get(operator.name), seconds[1].get(operator.name)),
            weights=operator.weights,
            workspace=workspace_bytes(graph, operator.name),
        )
        for operator in graph.operators
    )
    flows = tuple(
        Flow(
            name=name,
            bytes=tensor.bytes,
            producer=index[graph.producers[name]] if name in graph.producers else None,
            consumers=tuple(index[reader] for reader in graph.readers.get(name, ())),
            output=name in graph.outputs,
        )
        for name, tensor in graph.tensors.items()
    )
    return SchedulingProblem(
        tasks, flows, graph.weights, links, home, frozenset(duplicated_weights(graph, index) if on_gpu else ())
    )


def duplicated_weights(graph: Graph, names: Iterable[str]) -> set[str]:
    """Return the weights of some operators that a GPU stores twice.

    On CUDA, ONNX Runtime's recurrent operators keep a copy of constant W, R and B in cuDNN's layout, in addition to the
    originals (`core/providers/cuda/rnn/cudnn_rnn_base.cc`, CacheCudnnRnnWeights).
    """
    recurrent = [graph.nodes[name] for name in names if graph.nodes[name].op_type in _GATES]
    return {weight for node in recurrent for weight in node.input[1:4] if weight in graph.weights}


def workspace_bytes(graph: Graph, name: str) -> int:
    """Return ONNX Runtime's scratch bytes for a recurrent operator's gates at all time steps; 0 for other operators."""
    node = graph.nodes[name]
    if node.op_type not in _GATES or node.input[0] not in graph.tensors:
        return 0
    hidden = next((x.i for x in node.attribute if x.name == "hidden_size"), 0)
    data = graph.tensors[node.input[0]]
    rows = math.prod(data.shape[:2])
    return rows * hidden * _GATES[node.op_type] * np.dtype(data.datatype).itemsize


class SimulatedGpu(SimulatedCosts):
    """The cost model of a simulated GPU."""

    def seconds(self, graph: Graph, measured: Seconds) -> Seconds:
        """Derive operator times from the CPU's. Operators that are free on the CPU stay free."""
        return {
            name: seconds / self.speedups.get(graph.by_name[name].op_type, self.speedup) + self.launch_us / 1e6
            if seconds
            else 0.0
            for name, seconds in measured.items()
        }

    @property
    def link(self) -> Link:
        """The link, which is the same in both directions."""
        return Link(self.latency_us / 1e6, 1 / (self.gib_per_second * 2**30))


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


def _compute_input_arrivals(instance: SchedulingProblem, device: Sequence[int]) -> list[float]:
    """Return the time at which the model's inputs have reached each task's device."""
    arrival = [0.0] * len(instance.predecessors)
    if instance.home is None:
        return arrival
    for i, flow in enumerate(instance.flows):
        if flow.producer is not None:
            continue
        for consumer in flow.consumers:
            if device[consumer] != instance.home:
                arrival[consumer] = max(arrival[consumer], instance.crossing[i][instance.home])
    return arrival


def non_delay_order(instance: SchedulingProblem, device: Sequence[int], urgency: Sequence[float]) -> list[int]:
    """Return a non-delay topological order: earliest start first, with ties broken by urgency."""
    waiting = [len(found) for found in instance.predecessors]
    arrival = _compute_input_arrivals(instance, device)
    queues = (_ReadyQueue(), _ReadyQueue())
    for task, count in enumerate(waiting):
        if not count:
            queues[device[task]].put(arrival[task], -urgency[task], task)
    free = [0.0, 0.0]
    sequence: list[int] = []
    while True:
        heads = (queues[0].first(free[0]), queues[1].first(free[1]))
        choices = [head for head in heads if head is not None]
        if not choices:
            break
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

    A task with small weights is merged into its only successor or its only predecessor, which cannot create a cycle.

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


def _merge_tasks(tasks: Sequence[OperatorGroup]) -> OperatorGroup:
    def total(device: int) -> float | None:
        seconds = [task.seconds[device] for task in tasks]
        return None if None in seconds else sum(s for s in seconds if s is not None)

    return OperatorGroup(
        name=max(tasks, key=_max_seconds).name,
        seconds=(total(0), total(1)),
        weights=tuple(dict.fromkeys(name for task in tasks for name in task.weights)),
        workspace=max(task.workspace for task in tasks),
    )


def _max_seconds(task: OperatorGroup) -> float:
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
