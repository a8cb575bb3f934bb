"""Measures the cost of each operator on two devices, and of transfers between them.

Each device runs the whole graph as in serving, call by call on a bound thread, so its caches are realistically warm. A
separate pass with one call per operator apportions each call's time among its operators. The devices are also measured
concurrently, because cores share caches and memory bandwidth, and feeding a GPU takes CPU time.

A chosen placement is measured again: a core that caches only half of the weights is faster than first measured, and two
cores that read the same weights are slower.
"""

from __future__ import annotations

import logging
import math
import mmap
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from threading import Barrier

import numpy as np

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import classify_errors
from ensemble_runtime.models.devices.binding import DeviceThread, measure_concurrently
from ensemble_runtime.models.devices.cuda import DeviceBuffer, MemoryCopy
from ensemble_runtime.models.partition.execute.executor import SecondProcessClient, bind_cpu_run
from ensemble_runtime.models.partition.execute.gpu_runs import GpuResources, bind_gpu_runs, time_gpu_runs
from ensemble_runtime.models.partition.execute.program import OperatorRun, Program, build_program
from ensemble_runtime.models.partition.execute.second_process import CACHE_LINE, RemoteRun, flag_view
from ensemble_runtime.models.partition.execute.sessions import (
    Subgraph,
    descriptor_path,
    evaluate_prelude,
    extract_subgraph,
    open_session,
)
from ensemble_runtime.models.partition.execute.shared_tensors import HostMemory, SharedMemory, pin_pages
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, sample_inputs, shape_only_operators
from ensemble_runtime.models.partition.schedule import Link, Seconds, duplicated_weights, workspace_bytes

logger = logging.getLogger(__name__)

MIN_ROUNDS, MAX_ROUNDS, ROUND_SECONDS = 5, 200, 0.25
"""Bounds on the number of timing rounds, and their target total duration."""


@dataclass(frozen=True)
class OperatorTimes:
    """Seconds of each operator on one device."""

    alone: Seconds
    busy: Seconds
    """Seconds while the other device also computes; equal to `alone` if the graph does not fit on the GPU."""


def measure_operators(graph: Graph, devices: Sequence[Device], budget: float = math.inf) -> tuple[OperatorTimes, ...]:
    """Measure a graph's operators on one or two devices.

    Args:
        budget: The GPU memory budget in bytes.

    Returns:
        The times for each device, omitting operators that it does not support or has no memory for.

    Raises:
        ModelInvalidError: ONNX Runtime fails on a subgraph.
        DeviceUnavailableError: A device is unavailable.
    """
    with ExitStack() as stack:
        threads = [stack.enter_context(closing(DeviceThread(device))) for device in devices]
        # Open the sessions sequentially, because loading temporarily takes several times their memory.
        benchmarks = [thread.call(_create_benchmark, graph, thread.device, budget).result() for thread in threads]
        alone = [thread.call(bench.seconds).result() for thread, bench in zip(threads, benchmarks, strict=True)]
        together = [bench for bench in benchmarks if isinstance(bench, _GraphBenchmark)]
        if len(together) < 2:
            return tuple(OperatorTimes(found, found) for found in alone)
        busy = measure_concurrently(
            threads, [bench.seconds for bench in together], max(bench.rounds for bench in together)
        )
        return tuple(OperatorTimes(*found) for found in zip(alone, busy, strict=True))


def measure_placement(
    graph: Graph, placement: OperatorPlacement, devices: tuple[Device, Device], shares: Seconds
) -> tuple[Seconds, Seconds]:
    """Measure each of two CPU devices on its own operators, concurrently and without synchronization.

    Args:
        devices: Two CPU sets.
        shares: Weights that apportion a call's time among its operators; 1 for those not listed.

    Returns:
        The seconds of each device's operators.

    Raises:
        ModelInvalidError: ONNX Runtime rejects a subgraph.
        DeviceUnavailableError: A device is unavailable.
    """
    served = build_program(graph, placement)
    # The devices share their buffers, as in serving.
    memory = HostMemory(graph.tensors, served, _constant_tensors(graph, served.prelude))
    with ExitStack() as stack:
        threads = [stack.enter_context(closing(DeviceThread(device))) for device in devices]
        own = [replace(served, runs=tuple(run for run in served.runs if run.device == d)) for d in (0, 1)]
        chains = [
            thread.call(_TimedProgram, graph, part, memory, thread.device).result()
            for thread, part in zip(threads, own, strict=True)
        ]
        rough = max(sum(thread.call(chain.seconds, 1).result()) for thread, chain in zip(threads, chains, strict=True))
        found = measure_concurrently(threads, [chain.seconds for chain in chains], _round_count(rough))
        first, second = (_apportion_seconds(graph, placement, d, own[d].runs, found[d], shares) for d in (0, 1))
        return first, second


def _create_benchmark(graph: Graph, device: Device, budget: float) -> _GraphBenchmark | _PerOperatorBenchmark:
    """Create a benchmark of the whole graph, or a per-operator one if the graph does not fit on the GPU."""
    if device.kind is not DeviceKind.GPU:
        return _GraphBenchmark(graph, device)
    fits = _gpu_bytes(graph, [operator.name for operator in graph.operators]) <= budget
    return (_try_benchmark(graph, device) if fits else None) or _PerOperatorBenchmark(graph, device, budget)


def _try_benchmark(graph: Graph, device: Device) -> _GraphBenchmark | None:
    """Create and run a whole-graph benchmark. If memory runs out, release it and return None."""
    try:
        bench = _GraphBenchmark(graph, device)
        bench.seconds(1)
        return bench
    except OutOfMemoryError as error:
        logger.info("%s: measured operator by operator, %s", device.name, error)
    return None


class _PerOperatorBenchmark:
    """Times each group of identical operators separately, for a GPU that cannot hold the whole graph."""

    def __init__(self, graph: Graph, device: Device, budget: float) -> None:
        prelude = shape_only_operators(graph)  # evaluated exactly, since their outputs may be shapes
        kinds: dict[Subgraph, list[str]] = {}
        for operator in graph.operators:
            if operator.name not in prelude:
                kinds.setdefault(extract_subgraph(graph, [operator.name]).subgraph, []).append(operator.name)
        own = _constant_tensors(graph, [x.name for x in graph.operators if x.name in prelude])
        self._seconds = dict.fromkeys(prelude, 0.0)
        for identical in kinds.values():
            try:
                if (size := _gpu_bytes(graph, identical)) > budget:
                    raise OutOfMemoryError(f"{size} bytes exceed the budget of {budget}")
                self._seconds |= _time_operator_group(graph, identical, own, device)
            except (ModelInvalidError, OutOfMemoryError) as error:
                logger.info("%s cannot execute %s: %s", device.name, identical[0], error)

    def seconds(self) -> Seconds:
        """Return the seconds of each operator that fits."""
        return self._seconds


def _gpu_bytes(graph: Graph, names: Sequence[str]) -> int:
    """Return the GPU bytes needed to measure some operators: weights, all tensors, and workspace."""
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
    """Time operators that share one session, and close the session."""
    program = Program(tuple(_single_operator_run(graph, name) for name in names), (), {})
    chain = _TimedProgram(graph, program, HostMemory(graph.tensors, program, own), device)
    return dict(zip(names, chain.seconds(2 * MIN_ROUNDS), strict=True))


def _apportion_seconds(
    graph: Graph,
    placement: OperatorPlacement,
    device: int,
    runs: Sequence[OperatorRun],
    seconds: Sequence[float],
    shares: Seconds,
) -> Seconds:
    """Divide each run's time among its operators. Operators in no run take no time."""
    found = {x.name: 0.0 for x in graph.operators if placement.device[x.name] == device}
    for run, spent in zip(runs, seconds, strict=True):
        weights = {name: shares.get(name, 1.0) for name in run.operators}
        total = sum(weights.values()) or 1.0
        found |= {name: spent * weight / total for name, weight in weights.items()}
    return found


def _round_count(seconds: float) -> int:
    """Return enough rounds for a reliable median within a short time, given the seconds per round."""
    return min(MAX_ROUNDS, max(MIN_ROUNDS, round(ROUND_SECONDS / max(seconds, 1e-6))))


class _GraphBenchmark:
    """Times a graph on one device, both as it would be served and operator by operator."""

    def __init__(self, graph: Graph, device: Device) -> None:
        served = build_program(graph, OperatorPlacement({operator.name: 0 for operator in graph.operators}))
        working = [x.name for x in graph.operators if x.name not in served.prelude]
        per_operator = Program(tuple(_single_operator_run(graph, name) for name in working), (), {})
        known = _constant_tensors(graph, served.prelude)
        self._served = _TimedProgram(
            graph, per_operator, HostMemory(graph.tensors, per_operator, known), device, skip_unsupported=True
        )
        names = [run.operators[0] for run in self._served.runs]
        self._shares = dict(zip(names, self._served.seconds(3), strict=True))
        self._free = dict.fromkeys(served.prelude, 0.0)
        if len(self._shares) < len(working):
            return  # some operators are unsupported, so the others are timed one by one
        del self._served  # both may not fit in memory
        self._served = _TimedProgram(graph, served, HostMemory(graph.tensors, served, known), device)

    @property
    def rounds(self) -> int:
        """The number of timing rounds."""
        return _round_count(sum(self._shares.values()))

    def seconds(self, rounds: int = 0, barrier: Barrier | None = None) -> Seconds:
        """Return the seconds of each supported operator. A barrier runs the rounds in step with the other device."""
        shares = self._shares
        found = self._free | dict.fromkeys(shares, 0.0)
        for run, seconds in zip(self._served.runs, self._served.seconds(rounds or self.rounds, barrier), strict=True):
            total = sum(shares[name] for name in run.operators)
            for name in run.operators:
                found[name] = seconds * shares[name] / total
        return found


class _TimedProgram:
    """A program's runs, bound to their buffers for timing.

    GPU runs are timed with all tensors in device memory, since the link model accounts for transfers.
    """

    def __init__(
        self, graph: Graph, program: Program, memory: HostMemory, device: Device, *, skip_unsupported: bool = False
    ) -> None:
        """Open the sessions. With `skip_unsupported`, omit the runs that ONNX Runtime rejects."""
        self._memory = memory  # the bindings point into it
        calls = [extract_subgraph(graph, run.operators) for run in program.runs]
        wanted: dict[Subgraph, dict[str, None]] = {}
        for run, call in zip(program.runs, calls, strict=True):
            wanted.setdefault(call.subgraph, {}).update(dict.fromkeys(call.names[y] for y in run.outputs))
        gpu = GpuResources() if device.kind is DeviceKind.GPU else None
        sessions = {}
        for subgraph, names in wanted.items():
            try:
                with subgraph.as_memfd(graph, names) as model:
                    sessions[subgraph] = open_session(
                        descriptor_path(model), device, gpu.compute_stream.handle if gpu else None
                    )
            except ModelInvalidError as error:
                if not skip_unsupported:
                    raise
                logger.info("%s cannot execute %s: %s", device.name, subgraph.op_type, error)
        supported = [(run, call) for run, call in zip(program.runs, calls, strict=True) if call.subgraph in sessions]
        self.runs = tuple(run for run, _ in supported)
        bound = [(sessions[call.subgraph], call.names) for _, call in supported]
        self._times: Callable[[], list[float]]
        if gpu:
            _, there = bind_gpu_runs(self.runs, bound, memory, gpu, given=(), taken=())
            self._times = partial(time_gpu_runs, gpu, [*there.values()])
        else:
            steps = [bind_cpu_run(*found, run, memory) for run, found in zip(self.runs, bound, strict=True)]
            self._times = partial(_time_steps, steps)

    def seconds(self, rounds: int, barrier: Barrier | None = None) -> list[float]:
        """Return the median seconds of each run. A barrier starts each round together with the other device."""
        self._round()
        times = []
        for _ in range(rounds):
            if barrier is not None:
                barrier.wait()
            times.append(self._round())
        return [statistics.median(found) for found in zip(*times, strict=True)]

    @classify_errors("cannot be executed as subgraphs", DeviceUnavailableError)
    def _round(self) -> list[float]:
        return self._times()


def _time_steps(steps: Sequence[Callable[[], None]]) -> list[float]:
    found = []
    for compute in steps:
        before = time.perf_counter()
        compute()
        found.append(time.perf_counter() - before)
    return found


def _single_operator_run(graph: Graph, name: str) -> OperatorRun:
    operator = graph.by_name[name]
    outputs = tuple(y for y in operator.outputs if y in graph.readers or y in graph.outputs)
    return OperatorRun(0, (name,), operator.inputs, outputs or operator.outputs[:1])


def _constant_tensors(graph: Graph, prelude: Sequence[str]) -> dict[str, Array]:
    return random_inputs(graph) | evaluate_prelude(graph, prelude, graph.tensors)


def random_inputs(graph: Graph) -> dict[str, Array]:
    """Return valid inputs for a graph by name, with random values for floats."""
    random = np.random.default_rng(0)
    found = sample_inputs(graph.stripped, graph.tensors, graph.large)
    return {
        name: random.standard_normal(array.shape).astype(array.dtype) if array.dtype.kind == "f" else array
        for name, array in found.items()
    }


_SMALL_COPY, _LARGE_COPY = 4 * 2**10, 16 * 2**20
_ROUND_TRIPS = 200


def measure_links(devices: tuple[Device, Device], budget: float = math.inf) -> tuple[Link, Link]:
    """Measure the link from the first device to the second and back, bound as in the executor.

    Args:
        devices: The devices, with the scarce one first.
        budget: The GPU memory budget in bytes.
    """
    if any(device.kind is DeviceKind.GPU for device in devices):
        # Each transfer also waits for a flag.
        signal_latency = _measure_signal_latency(devices)
        to_gpu, from_gpu = (
            replace(link, latency=link.latency + signal_latency)
            for link in _measure_copies(int(min(_LARGE_COPY, budget)))
        )
        return (from_gpu, to_gpu) if devices[0].kind is DeviceKind.GPU else (to_gpu, from_gpu)
    # CPU devices share memory, so a handover costs only the flag. Reads from the producer's cache count toward the
    # consumer's time.
    link = Link(_measure_signal_latency(devices), 0.0)
    return link, link


def _measure_signal_latency(devices: tuple[Device, Device]) -> float:
    """Return the seconds from setting a flag until the other process observes it."""
    turns = range(2 * _ROUND_TRIPS)
    memory = SharedMemory(CACHE_LINE * len(turns))
    flags = flag_view(memory.map, memory.size)
    replies = tuple(RemoteRun(i, None, (), (), i + 1) for i in turns[::2])
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, devices[0].cores or before)  # affects only this thread
    second = SecondProcessClient(devices[1])
    try:
        sequence = second.start(second.bind(memory, memory.size, replies))
        times = []
        for i in turns[::2]:
            started = time.perf_counter()
            second.channel.set_flag(flags, i, sequence)
            second.channel.wait(flags, i + 1, sequence)
            times.append(time.perf_counter() - started)
        second.synchronize()
        return statistics.median(times) / 2
    finally:
        second.close()
        os.sched_setaffinity(0, before)


def _measure_copies(large: int) -> tuple[Link, Link]:
    """Measure the latency and bandwidth of uploads and downloads, with pinned copies of up to `large` bytes."""
    gpu, large = GpuResources(), max(large, 2 * _SMALL_COPY)
    host = mmap.mmap(-1, large)
    address = np.frombuffer(host, np.uint8).ctypes.data
    block, pinned = DeviceBuffer(gpu.cuda, large), pin_pages(gpu.cuda, [MemoryCopy(0, address, large)])
    seconds = {}
    for size in (_SMALL_COPY, large):
        copy = MemoryCopy(block.address, address, size)
        to, back = [], []
        for _ in range(20):
            timestamps = [time.perf_counter()]
            gpu.upload.upload(copy)
            gpu.upload.synchronize()
            timestamps.append(time.perf_counter())
            gpu.download.download(copy)
            gpu.download.synchronize()
            timestamps.append(time.perf_counter())
            to.append(timestamps[1] - timestamps[0])
            back.append(timestamps[2] - timestamps[1])
        seconds[size] = statistics.median(to), statistics.median(back)
    del pinned  # unpin before unmapping
    found = []
    for direction in (0, 1):
        small_seconds, large_seconds = seconds[_SMALL_COPY][direction], seconds[large][direction]
        per_byte = max(0.0, (large_seconds - small_seconds) / (large - _SMALL_COPY))
        found.append(Link(max(0.0, small_seconds - _SMALL_COPY * per_byte), per_byte))
    return found[0], found[1]
