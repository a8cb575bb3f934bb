"""The two-device scheduling problem, and schedules that assign each task a device and a start time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import numpy.typing as npt
from pydantic import Field

from ensemble_runtime.config import Schema
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.partition.graph.operator_graph import Graph

SCARCE, OTHER = 0, 1

Assignment = tuple[int, ...]
"""The device of each task."""


@dataclass(frozen=True, slots=True)
class Task:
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

    tasks: tuple[Task, ...]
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
        return tuple(
            (math.inf if a is None else a, math.inf if b is None else b) for a, b in (t.seconds for t in self.tasks)
        )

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
        """Return whether a task can run on a device."""
        return math.isfinite(self.seconds[task][device])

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
        """Bytes on the scarce device."""
        return self.instance.scarce_bytes(self.device)

    @cached_property
    def other_bytes(self) -> int:
        """Bytes on the other device."""
        return self.instance.device_bytes(self.device, OTHER)

    def finish(self, task: int) -> float:
        """Return a task's finish time."""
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
        Task(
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


class SimulatedGpu(Schema):
    """The cost model of a simulated GPU: its speedup over the measured CPU, and its transfer cost."""

    speedup: float = Field(8.0, gt=0, description="The speedup of operators that `speedups` does not list.")
    speedups: dict[str, float] = Field({}, description="By operator type, e.g. LSTM: a GPU gains little on few rows.")
    launch_us: float = Field(8.0, ge=0, description="Added to each operator.")
    latency_us: float = Field(15.0, ge=0, description="Applies to a copy in either direction.")
    gib_per_second: float = Field(12.0, gt=0, description="Applies to a copy in either direction.")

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
