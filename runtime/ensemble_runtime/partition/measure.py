"""What each operator costs on each of two devices, and a tensor between them.

A device computes the whole graph as it would be served, call by call, in one thread that is bound to it: so caches are
as warm as they will be. A second pass, in which each operator is a call of its own, tells how a call's time is shared
among its operators. Two devices are also measured both busy at once: cores share caches and memory, and the thread that
feeds a GPU takes time of a core.

Once it is known which device computes what, that is measured again: a core whose caches hold half of the weights is
faster, and two that read the same weights are slower, than the first measurement tells.
"""

from __future__ import annotations

import logging
import math
import mmap
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from threading import Barrier

import numpy as np

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.devices.binding import DeviceThread, measure_concurrently
from ensemble_runtime.devices.cuda import DeviceBuffer, MemoryCopy
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.partition.execute.executor import SecondProcessClient, bind_cpu_run
from ensemble_runtime.partition.execute.gpu_runs import GpuResources, bind_gpu_runs, time_gpu_runs
from ensemble_runtime.partition.execute.program import Program, Run, build_program
from ensemble_runtime.partition.execute.second_process import CACHE_LINE, RemoteRun, flag_view
from ensemble_runtime.partition.execute.sessions import (
    Subgraph,
    descriptor_path,
    evaluate_prelude,
    extract_subgraph,
    open_session,
)
from ensemble_runtime.partition.execute.shared_tensors import Array, HostMemory, SharedMemory, pin_pages
from ensemble_runtime.partition.graph.operator_graph import Graph, Placement, Tensor, shape_only_operators
from ensemble_runtime.partition.graph.shapes import TensorInfo, sample_inputs
from ensemble_runtime.partition.schedule.scheduling_problem import Link, Seconds, duplicated_weights, workspace_bytes

logger = logging.getLogger(__name__)

MIN_ROUNDS, MAX_ROUNDS, ROUND_SECONDS = 5, 200, 0.25
"""The graph is computed so often, within about so many seconds if that is enough."""


@dataclass(frozen=True)
class OperatorTimes:
    """Seconds of each operator on one device."""

    alone: Seconds
    busy: Seconds
    """With the other device computing as well; the same as `alone` where the GPU is too small for all at once."""


def measure_operators(graph: Graph, devices: Sequence[Device], room: float = math.inf) -> tuple[OperatorTimes, ...]:
    """Measure a graph on each of one or two devices.

    Args:
        graph: What to compute.
        devices: Where.
        room: Bytes of a GPU that may be taken.

    Returns:
        For each device; an operator that it refuses, or has no room for, has no seconds there.

    Raises:
        ModelInvalidError: ONNX Runtime fails at a part of it.
        DeviceUnavailableError: A device cannot be had.
    """
    threads = [DeviceThread(device) for device in devices]
    try:
        # One after the other: what is copied on the way into a session takes several times its room.
        benches = [thread.call(_create_benchmark, graph, thread.device, room).result() for thread in threads]
        alone = [thread.call(bench.seconds).result() for thread, bench in zip(threads, benches, strict=True)]
        together = [bench for bench in benches if isinstance(bench, _GraphBenchmark)]
        if len(together) < 2:
            return tuple(OperatorTimes(found, found) for found in alone)
        busy = measure_concurrently(
            threads, [bench.seconds for bench in together], max(bench.rounds for bench in together)
        )
        return tuple(OperatorTimes(*found) for found in zip(alone, busy, strict=True))
    finally:
        for thread in threads:
            thread.close()


def measure_placement(
    graph: Graph, placement: Placement, devices: tuple[Device, Device], shares: Seconds
) -> tuple[Seconds, Seconds]:
    """Measure two sets of cores, each with its own operators, both busy at once; neither waits for the other.

    Args:
        graph: What to compute.
        placement: Where.
        devices: Two sets of cores.
        shares: How the time of a call is shared among its operators; those that are not in there share alike.

    Returns:
        Seconds of the operators of each device.

    Raises:
        ModelInvalidError: ONNX Runtime refuses a part of it.
        DeviceUnavailableError: A device cannot be had.
    """
    served = build_program(graph, placement)
    tensors = {name: _tensor_info(x) for name, x in graph.tensors.items()}
    # One memory, as in serving: what one core writes the other one reads.
    memory = HostMemory(tensors, served, random_inputs(graph) | evaluate_prelude(graph, served.prelude, tensors))
    threads = [DeviceThread(device) for device in devices]
    try:
        own = [replace(served, runs=tuple(run for run in served.runs if run.device == d)) for d in (0, 1)]
        chains = [
            thread.call(_TimedProgram, graph, part, memory, thread.device).result()
            for thread, part in zip(threads, own, strict=True)
        ]
        rough = max(sum(thread.call(chain.seconds, 1).result()) for thread, chain in zip(threads, chains, strict=True))
        found = measure_concurrently(threads, [chain.seconds for chain in chains], _round_count(rough))
        first, second = (_apportion_seconds(graph, placement, d, own[d].runs, found[d], shares) for d in (0, 1))
        return first, second
    finally:
        for thread in threads:
            thread.close()


def _create_benchmark(graph: Graph, device: Device, room: float) -> _GraphBenchmark | _PerOperatorBenchmark:
    """A graph on a device; on a GPU that is too small for all of it, one kind of operators at a time."""
    if device.kind is not DeviceKind.GPU:
        return _GraphBenchmark(graph, device)
    fits = _gpu_bytes(graph, [operator.name for operator in graph.operators]) <= room
    return (_try_benchmark(graph, device) if fits else None) or _PerOperatorBenchmark(graph, device, room)


def _try_benchmark(graph: Graph, device: Device) -> _GraphBenchmark | None:
    """A graph on a device that has room for it, and for what it computes with; else nothing of it is left there."""
    try:
        bench = _GraphBenchmark(graph, device)
        bench.seconds(1)
        return bench
    except OutOfMemoryError as error:
        logger.info("%s: measured operator by operator, %s", device.name, error)
    return None


class _PerOperatorBenchmark:
    """A graph on a GPU that is too small for it: what each kind of operators takes by itself."""

    def __init__(self, graph: Graph, device: Device, room: float) -> None:
        prelude = shape_only_operators(
            graph
        )  # known before any batch, and wanted as it is: there may be shapes among it
        kinds: dict[Subgraph, list[str]] = {}
        for operator in graph.operators:
            if operator.name not in prelude:
                kinds.setdefault(extract_subgraph(graph, [operator.name]).subgraph, []).append(operator.name)
        tensors = {name: _tensor_info(x) for name, x in graph.tensors.items()}
        own = random_inputs(graph) | evaluate_prelude(
            graph, [x.name for x in graph.operators if x.name in prelude], tensors
        )
        self._seconds = dict.fromkeys(prelude, 0.0)
        for alike in kinds.values():
            try:
                if (size := _gpu_bytes(graph, alike)) > room:
                    raise OutOfMemoryError(f"{size} bytes, and there is room for {room}")
                self._seconds |= _time_operator_group(graph, alike, own, device)
            except (ModelInvalidError, OutOfMemoryError) as error:
                logger.info("%s computes no %s: %s", device.name, alike[0], error)

    def seconds(self) -> Seconds:
        """Of each operator that has room."""
        return self._seconds


def _gpu_bytes(graph: Graph, names: Sequence[str]) -> int:
    """Bytes of a GPU that some operators take while they are measured: weights, all tensors, and workspace."""
    chosen = [graph.by_name[name] for name in names]
    weights = {weight for operator in chosen for weight in operator.weights}
    tensors = {x for operator in chosen for x in (*operator.inputs, *operator.outputs)}
    most = max((workspace_bytes(graph, name) for name in names), default=0)
    return (
        sum(graph.weights[x] for x in (*weights, *duplicated_weights(graph, names)))
        + sum(graph.tensors[x].bytes for x in tensors)
        + most
    )


def _time_operator_group(graph: Graph, names: Sequence[str], own: Mapping[str, Array], device: Device) -> Seconds:
    """Seconds of operators that one session computes, which is closed then."""
    program = Program(tuple(_single_operator_run(graph, name) for name in names), (), {})
    tensors = {name: _tensor_info(x) for name, x in graph.tensors.items()}
    chain = _TimedProgram(graph, program, HostMemory(tensors, program, own), device)
    return dict(zip(names, chain.seconds(2 * MIN_ROUNDS), strict=True))


def _apportion_seconds(
    graph: Graph, placement: Placement, device: int, runs: Sequence[Run], seconds: Sequence[float], shares: Seconds
) -> Seconds:
    """The time of each run, shared among its operators; what is in no run takes none."""
    found = {x.name: 0.0 for x in graph.operators if placement.device[x.name] == device}
    for run, spent in zip(runs, seconds, strict=True):
        weights = {name: shares.get(name, 1.0) for name in run.operators}
        total = sum(weights.values()) or 1.0
        found |= {name: spent * weight / total for name, weight in weights.items()}
    return found


def _round_count(seconds: float) -> int:
    """How often a graph that takes so long is computed, for a reliable median in a short time."""
    return min(MAX_ROUNDS, max(MIN_ROUNDS, round(ROUND_SECONDS / max(seconds, 1e-6))))


class _GraphBenchmark:
    """A graph on one device: as calls that would be served, and operator by operator."""

    def __init__(self, graph: Graph, device: Device) -> None:
        served = build_program(graph, Placement({operator.name: 0 for operator in graph.operators}))
        working = [x.name for x in graph.operators if x.name not in served.prelude]
        apart = Program(tuple(_single_operator_run(graph, name) for name in working), (), {})
        tensors = {name: _tensor_info(x) for name, x in graph.tensors.items()}
        known = random_inputs(graph) | evaluate_prelude(graph, served.prelude, tensors)
        self._served = _TimedProgram(graph, apart, HostMemory(tensors, apart, known), device, refusals=True)
        names = [run.operators[0] for run in self._served.runs]
        self._shares = dict(zip(names, self._served.seconds(3), strict=True))
        self._free = dict.fromkeys(served.prelude, 0.0)
        if len(self._shares) < len(working):
            return  # not to be served as a whole: what it does compute is timed call by call
        del self._served  # there may not be room for both
        self._served = _TimedProgram(graph, served, HostMemory(tensors, served, known), device)

    @property
    def rounds(self) -> int:
        """How often the graph is to be computed."""
        return _round_count(sum(self._shares.values()))

    def seconds(self, rounds: int = 0, barrier: Barrier | None = None) -> Seconds:
        """Of each operator that the device computes; with a barrier while the other one is busy with the same."""
        shares = self._shares
        found = self._free | dict.fromkeys(shares, 0.0)
        for run, seconds in zip(self._served.runs, self._served.seconds(rounds or self.rounds, barrier), strict=True):
            total = sum(shares[name] for name in run.operators)
            for name in run.operators:
                found[name] = seconds * shares[name] / total
        return found


class _TimedProgram:
    """The calls of a program in order, bound to their tensors.

    Those of a GPU are measured with all tensors in its memory: what crosses, crosses at the cost of the link.
    """

    def __init__(
        self, graph: Graph, program: Program, memory: HostMemory, device: Device, *, refusals: bool = False
    ) -> None:
        """Open the sessions; with `refusals` the runs that ONNX Runtime refuses are left out."""
        self._memory = memory  # kept for as long as calls are bound to it
        calls = [extract_subgraph(graph, run.operators) for run in program.runs]
        wanted: dict[Subgraph, dict[str, None]] = {}
        for run, call in zip(program.runs, calls, strict=True):
            wanted.setdefault(call.subgraph, {}).update(dict.fromkeys(call.names[y] for y in run.outputs))
        gpu = GpuResources() if device.kind is DeviceKind.GPU else None
        sessions = {}
        for subgraph, names in wanted.items():
            try:
                with subgraph.written(graph, names) as model:
                    sessions[subgraph] = open_session(
                        descriptor_path(model), device, gpu.computing.handle if gpu else None
                    )
            except ModelInvalidError as error:
                if not refusals:
                    raise
                logger.info("%s computes no %s: %s", device.name, subgraph.op_type, error)
        able = [(run, call) for run, call in zip(program.runs, calls, strict=True) if call.subgraph in sessions]
        self.runs = tuple(run for run, _ in able)
        bound = [(sessions[call.subgraph], call.names) for _, call in able]
        self._times: Callable[[], list[float]]
        if gpu:
            _, there = bind_gpu_runs(self.runs, bound, memory, gpu, given=(), taken=())
            self._times = partial(time_gpu_runs, gpu, [*there.values()])
        else:
            steps = [bind_cpu_run(*found, run, memory) for run, found in zip(self.runs, bound, strict=True)]
            self._times = partial(_time_steps, steps)

    def seconds(self, rounds: int, barrier: Barrier | None = None) -> list[float]:
        """The median seconds of each call; with a barrier every round begins with one of the other device."""
        self._round()
        times = []
        for _ in range(rounds):
            if barrier is not None:
                barrier.wait()
            times.append(self._round())
        return [statistics.median(found) for found in zip(*times, strict=True)]

    def _round(self) -> list[float]:
        try:
            return self._times()
        except DeviceUnavailableError:
            raise
        except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
            raise classify_error(error, f"cannot be computed in parts: {summarize_error(error)}") from error


def _time_steps(steps: Sequence[Callable[[], None]]) -> list[float]:
    found = []
    for compute in steps:
        before = time.perf_counter()
        compute()
        found.append(time.perf_counter() - before)
    return found


def _single_operator_run(graph: Graph, name: str) -> Run:
    operator = graph.by_name[name]
    outputs = tuple(y for y in operator.outputs if y in graph.readers or y in graph.outputs)
    return Run(0, (name,), operator.inputs, outputs or operator.outputs[:1])


def random_inputs(graph: Graph) -> dict[str, Array]:
    """Inputs of a graph by name, on which it can be computed."""
    random = np.random.default_rng(0)
    found = sample_inputs(graph.light, {name: _tensor_info(graph.tensors[name]) for name in graph.inputs}, graph.large)
    return {
        name: random.standard_normal(array.shape).astype(array.dtype) if array.dtype.kind == "f" else array
        for name, array in found.items()
    }


def _tensor_info(tensor: Tensor) -> TensorInfo:
    return TensorInfo(tensor.datatype, tensor.shape)


_SMALL_COPY, _LARGE_COPY = 4 * 2**10, 16 * 2**20
_ROUND_TRIPS = 200


def measure_links(devices: tuple[Device, Device], room: float = math.inf) -> tuple[Link, Link]:
    """The links from the first device to the second, and back; they are bound as the executor's are.

    Args:
        devices: The scarce one first.
        room: Bytes that may be taken of a GPU.
    """
    if any(device.kind is DeviceKind.GPU for device in devices):
        # The cores see what comes from the GPU, and the GPU copies what comes from them, once they are told.
        told = _measure_signal_latency(devices)
        to_gpu, from_gpu = (
            replace(link, latency=link.latency + told) for link in _measure_copies(int(min(_LARGE_COPY, room)))
        )
        return (from_gpu, to_gpu) if devices[0].kind is DeviceKind.GPU else (to_gpu, from_gpu)
    # A tensor is passed within a thread: what it costs is that the other process sees it. The consumer's reads from the
    # producer's cache are part of the consumer's time.
    link = Link(_measure_signal_latency(devices), 0.0)
    return link, link


def _measure_signal_latency(devices: tuple[Device, Device]) -> float:
    """Seconds from setting a flag until the other process has seen it."""
    turns = range(2 * _ROUND_TRIPS)
    memory = SharedMemory(CACHE_LINE * len(turns))
    flags = flag_view(memory.map, memory.size)
    answers = tuple(RemoteRun(i, None, (), (), i + 1) for i in turns[::2])
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, devices[0].cores or before)  # of this thread
    second = SecondProcessClient(devices[1])
    try:
        turn = second.start(second.bind(memory, memory.size, answers))
        times = []
        for i in turns[::2]:
            asked = time.perf_counter()
            second.channel.open(flags, i, turn)
            second.channel.wait(flags, i + 1, turn)
            times.append(time.perf_counter() - asked)
        second.synchronize()
        return statistics.median(times) / 2
    finally:
        second.close()
        os.sched_setaffinity(0, before)


def _measure_copies(large: int) -> tuple[Link, Link]:
    """Latency and bandwidth of copies to the GPU and from it, made as `gpu` makes them, of so many bytes at most."""
    gpu, large = GpuResources(), max(large, 2 * _SMALL_COPY)
    host = mmap.mmap(-1, large)
    address = np.frombuffer(host, np.uint8).ctypes.data
    block, pinned = DeviceBuffer(gpu.cuda, large), pin_pages(gpu.cuda, [MemoryCopy(0, address, large)])
    seconds = {}
    for size in (_SMALL_COPY, large):
        copy = MemoryCopy(block.address, address, size)
        to, back = [], []
        for _ in range(20):
            moments = [time.perf_counter()]
            gpu.upload.upload(copy)
            gpu.upload.synchronize()
            moments.append(time.perf_counter())
            gpu.download.download(copy)
            gpu.download.synchronize()
            moments.append(time.perf_counter())
            to.append(moments[1] - moments[0])
            back.append(moments[2] - moments[1])
        seconds[size] = statistics.median(to), statistics.median(back)
    del pinned  # before the memory that it pins
    found = []
    for direction in (0, 1):
        little, much = seconds[_SMALL_COPY][direction], seconds[large][direction]
        per_byte = max(0.0, (much - little) / (large - _SMALL_COPY))
        found.append(Link(max(0.0, little - _SMALL_COPY * per_byte), per_byte))
    return found[0], found[1]
