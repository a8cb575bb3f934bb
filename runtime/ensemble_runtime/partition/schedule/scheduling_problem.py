"""The scheduling problem of two devices, and schedules: a device and a time for each task."""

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
    """On either device; None where it cannot run."""
    weights: tuple[str, ...] = ()
    workspace: int = 0
    """Bytes beside inputs, outputs and weights while it runs."""


@dataclass(frozen=True, slots=True)
class Flow:
    """A tensor that passes between tasks, into the graph or out of it."""

    name: str
    bytes: int
    producer: int | None
    """Index of the task; None for an input of the graph."""
    consumers: tuple[int, ...]
    output: bool = False


@dataclass(frozen=True, slots=True)
class Link:
    """One direction between the devices."""

    latency: float
    """Seconds from the end of the producer to the start of the consumer for an empty tensor."""
    seconds_per_byte: float

    def seconds(self, size: int) -> float:
        """Seconds that a tensor of so many bytes takes to cross."""
        return self.latency + size * self.seconds_per_byte


@dataclass(frozen=True)
class SchedulingProblem:
    """Tasks in a topological order, and all that their placement depends on."""

    tasks: tuple[Task, ...]
    flows: tuple[Flow, ...]
    weights: Mapping[str, int] = field(default_factory=dict)
    """Bytes by name."""
    links: tuple[Link, Link] = (Link(0.0, 0.0), Link(0.0, 0.0))
    """From device 0 to device 1, and back."""
    home: int | None = None
    """The device whose memory holds the graph's inputs and is to hold its outputs; None: both devices reach them."""
    twice: frozenset[str] = frozenset()
    """Weights that the scarce device holds twice."""

    def __post_init__(self) -> None:
        for flow in self.flows:
            if any(flow.producer is not None and consumer <= flow.producer for consumer in flow.consumers):
                raise ModelInvalidError(f"tensor '{flow.name}' is read before it is made; tasks must be in order")
        for task, seconds in zip(self.tasks, self.seconds, strict=True):
            if not any(math.isfinite(s) and s >= 0 for s in seconds):
                raise ModelInvalidError(f"'{task.name}' has no finite time on either device")

    @cached_property
    def seconds(self) -> tuple[tuple[float, float], ...]:
        """Of each task on either device; infinite where it cannot run."""
        return tuple(
            (math.inf if a is None else a, math.inf if b is None else b) for a, b in (t.seconds for t in self.tasks)
        )

    @cached_property
    def crossing(self) -> tuple[tuple[float, float], ...]:
        """Seconds of each flow from device 0 to 1, and from 1 to 0."""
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
        """Flows that each task makes."""
        found: list[list[int]] = [[] for _ in self.tasks]
        for i, flow in enumerate(self.flows):
            if flow.producer is not None:
                found[flow.producer].append(i)
        return tuple(map(tuple, found))

    @cached_property
    def successors(self) -> tuple[tuple[int, ...], ...]:
        """Tasks that read what each task makes, each once."""
        return tuple(tuple(sorted({c for flow in flows for c in self.flows[flow].consumers})) for flows in self.writes)

    @cached_property
    def predecessors(self) -> tuple[tuple[int, ...], ...]:
        """Tasks that make what each task reads, each once."""
        producers = [[self.flows[flow].producer for flow in flows] for flows in self.reads]
        return tuple(tuple(sorted({p for p in found if p is not None})) for found in producers)

    @cached_property
    def descendants(self) -> npt.NDArray[np.float64]:
        """(tasks, tasks): 1 where the second cannot start before the first has ended."""
        n = len(self.tasks)
        found = np.zeros((n, n))
        for task in reversed(range(n)):
            after = list(self.successors[task])
            found[task] = found[after].max(axis=0, initial=0.0)
            found[task, after] = 1.0
        return found

    def able(self, task: int, device: int) -> bool:
        """Whether a task can run on a device."""
        return math.isfinite(self.seconds[task][device])

    def whole(self, device: int) -> Assignment | None:
        """Everything on one device; None where something cannot run there."""
        able = all(self.able(task, device) for task in range(len(self.tasks)))
        return (device,) * len(self.tasks) if able else None

    def scarce_bytes(self, device: Sequence[int]) -> int:
        """Bytes that an assignment takes on the scarce device, its fixed context left out."""
        return self.device_bytes(device, SCARCE)

    def device_bytes(self, device: Sequence[int], which: int) -> int:
        """Bytes that an assignment takes on a device: weights, and the most that tensors and workspace take at once."""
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
        again = held & self.twice if which == SCARCE else ()
        return sum(self.weights[name] for name in (*held, *again)) + peak


@dataclass(frozen=True, slots=True)
class Transfer:
    """A tensor on its way to the other device."""

    flow: int
    source: int
    start: float
    finish: float


@dataclass(frozen=True)
class Schedule:
    """A device and a time for each task; every device runs its tasks in the order of their starts."""

    instance: SchedulingProblem
    device: Assignment
    sequence: tuple[int, ...]
    """All tasks in an order that respects the graph; its restriction to a device is that device's order."""

    @cached_property
    def starts(self) -> tuple[float, ...]:
        """Seconds from the beginning, by task."""
        return tuple(simulate_schedule(self.instance, self.device, self.sequence)[0])

    @cached_property
    def makespan(self) -> float:
        """Seconds until every output is there."""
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
        """When a task ends."""
        return self.starts[task] + self.instance.seconds[task][self.device[task]]

    def order(self, device: int) -> tuple[int, ...]:
        """Tasks of a device in the order in which it runs them."""
        return tuple(task for task in self.sequence if self.device[task] == device)

    def busy(self, device: int) -> float:
        """Seconds that a device computes."""
        return sum(self.instance.seconds[task][device] for task in self.order(device))

    def transfers(self) -> tuple[Transfer, ...]:
        """Every tensor that crosses, by time."""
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
    """When each task starts, and when the last output is there; a task starts as soon as it can in its turn."""
    seconds, crossing, reads, writes = instance.seconds, instance.crossing, instance.reads, instance.writes
    there = ([0.0] * len(crossing), [0.0] * len(crossing))
    if (home := instance.home) is not None:
        for i, flow in enumerate(instance.flows):
            if flow.producer is None:
                there[1 - home][i] = crossing[i][home]
    free = [0.0, 0.0]
    starts = [0.0] * len(seconds)
    for task in sequence:
        d = device[task]
        start, mine, far = free[d], there[d], there[1 - d]
        for read in reads[task]:
            if mine[read] > start:
                start = mine[read]
        starts[task] = start
        free[d] = end = start + seconds[task][d]
        for written in writes[task]:
            mine[written], far[written] = end, end + crossing[written][d]
    finish = max(free)
    if home is not None:
        finish = max([finish, *(there[home][i] for i, flow in enumerate(instance.flows) if flow.output)])
    return starts, finish


def critical_path(schedule: Schedule) -> list[int]:
    """Tasks on the path that decides the makespan, last first: each waited for the next in the list."""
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
"""By operator."""


def build_problem(
    graph: Graph, seconds: tuple[Seconds, Seconds], links: tuple[Link, Link], home: int | None, *, on_gpu: bool = False
) -> SchedulingProblem:
    """The scheduling problem of a graph, operator by operator; with `on_gpu` the scarce device is one that is there."""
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
    """Weights of some operators that a GPU holds twice.

    ONNX Runtime's recurrent operators on CUDA arrange constant W, R and B anew for cuDNN and keep that, beside the
    weights themselves (`core/providers/cuda/rnn/cudnn_rnn_base.cc`, CacheCudnnRnnWeights).
    """
    recurrent = [graph.nodes[name] for name in names if graph.nodes[name].op_type in _GATES]
    return {weight for node in recurrent for weight in node.input[1:4] if weight in graph.weights}


def workspace_bytes(graph: Graph, name: str) -> int:
    """Bytes that ONNX Runtime takes for a recurrent operator's gates at all of its time steps; 0 for others."""
    node = graph.nodes[name]
    if node.op_type not in _GATES or node.input[0] not in graph.tensors:
        return 0
    hidden = next((x.i for x in node.attribute if x.name == "hidden_size"), 0)
    data = graph.tensors[node.input[0]]
    rows = math.prod(data.shape[:2])
    return rows * hidden * _GATES[node.op_type] * np.dtype(data.datatype).itemsize


class SimulatedGpu(Schema):
    """How much faster than the measured cores it is, and how far away."""

    speedup: float = Field(8.0, gt=0, description="Of an operator that `speedups` does not name.")
    speedups: dict[str, float] = Field({}, description="By operator type, e.g. LSTM: a GPU gains little on few rows.")
    launch_us: float = Field(8.0, ge=0, description="Added to each operator.")
    latency_us: float = Field(15.0, ge=0, description="Of a copy, either way.")
    gib_per_second: float = Field(12.0, gt=0, description="Of a copy, either way.")

    def seconds(self, graph: Graph, measured: Seconds) -> Seconds:
        """Of each operator of a graph; what takes no time on the CPU takes none here."""
        return {
            name: seconds / self.speedups.get(graph.by_name[name].op_type, self.speedup) + self.launch_us / 1e6
            if seconds
            else 0.0
            for name, seconds in measured.items()
        }

    @property
    def link(self) -> Link:
        """Either direction."""
        return Link(self.latency_us / 1e6, 1 / (self.gib_per_second * 2**30))
