"""Tries ways to compute a member on two devices: whether they answer as the whole model does, and how fast.

One way splits nothing: a single session over two sets of cores, whose threads share each operator. They poll for each
other's work, with no Python in between, so that even a step of 10 us can be halved.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import classify_error, is_out_of_memory, random_rows, summarize_error
from ensemble_runtime.backends.onnx.model import OnnxModel, create_session, session_options
from ensemble_runtime.config import Device, DeviceKind, Member, Precision, TensorSpec
from ensemble_runtime.devices.binding import DeviceThread
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.partition.execute.executor import PartitionExecutor
from ensemble_runtime.partition.graph.operator_graph import Graph, Placement
from ensemble_runtime.partition.measure import random_inputs

_ROUNDS = 9
_SECONDS = 0.03
"""Of a model in a round, but one batch at least."""


@dataclass(frozen=True)
class Proposal:
    """A way to spread a model over two devices."""

    graph: Graph
    """Variant."""
    placement: Placement
    steps: int | None
    """Time steps of a chunk; 0: opened by direction only; None: not opened."""
    saves: bool = False
    """Whether the whole model would take more of the first device than there is."""


def time_models(models: Sequence[Model], inputs: Sequence[Array]) -> list[float]:
    """Seconds of a batch of each model: the median of some rounds, in which all take turns.

    Not the least: devices that wait for each other have lucky rounds, and long chunks have luckier ones than short.

    Raises:
        ModelInvalidError: One of them fails; OutOfMemoryError for lack of memory.
    """
    with _failures():
        for model in models:
            model.predict(inputs)
        return _medians([partial(model.predict, inputs) for model in models])


def time_partitioned(graph: Graph, placement: Placement, devices: tuple[Device, Device]) -> float:
    """Seconds of a batch of a placed graph as it would be served, as `on_trial` has them.

    Raises:
        EnsembleError: As of `PartitionExecutor`; ModelInvalidError also where ONNX Runtime fails at it.
    """
    given = random_inputs(graph)
    inputs = [given[name] for name in graph.inputs]
    thread = DeviceThread(devices[0])
    try:
        executor = thread.call(PartitionExecutor, graph, placement, devices).result()
        try:
            with _failures():
                thread.call(executor.compute, inputs).result()
                (seconds,) = thread.call(_medians, [partial(executor.compute, inputs)]).result()
            return float(seconds)
        finally:
            executor.close()
    finally:
        thread.close()


def time_multithreaded(graph: Graph, devices: tuple[Device, Device]) -> float:
    """The same of the whole graph on ONNX Runtime's own threads, on two sets of cores (see `together`)."""
    given = random_inputs(graph)
    model, both = graph.model.SerializeToString(), merge_cpu_devices(devices)
    thread = DeviceThread(devices[0])

    def open_session() -> Any:
        with pin_new_threads(both):
            return create_session(model, both, session_options(both, spins=True))

    try:
        with _failures():
            session = thread.call(open_session).result()
            batch = partial(session.run, list(graph.outputs), {name: given[name] for name in graph.inputs})
            (seconds,) = thread.call(_medians, [batch]).result()
        return float(seconds)
    finally:
        thread.close()


@contextmanager
def _failures() -> Iterator[None]:
    """ONNX Runtime raises a dozen classes without a common base."""
    try:
        yield
    except EnsembleError:
        raise
    except Exception as error:
        raise classify_error(error, f"cannot be computed: {summarize_error(error)}") from error


def _medians(batches: Sequence[Callable[[], object]]) -> list[float]:
    """Of some rounds, in which all take turns."""
    rounds = [[_seconds(batch) for batch in batches] for _ in range(_ROUNDS)]
    return [median(times) for times in zip(*rounds, strict=True)]


def _seconds(batch: Callable[[], object]) -> float:
    found: list[float] = []
    until = time.perf_counter() + _SECONDS
    while not found or time.perf_counter() < until:
        started = time.perf_counter()
        batch()
        found.append(time.perf_counter() - started)
    return median(found)


_RELATIVE = 1e-5
"""What parts in FP32 are held to."""
_ROUNDING = 1e-4
"""Tolerance relative to an output's largest number, for sums in another order."""
_COARSE = 2e-2
"""The same where a device computes with 11 bits of a number: in FP16, or a GPU that multiplies FP32 as TF32."""
_DRAWS = 2
"""Different rows each time: a part that reads what stood there the first time is right once."""


@dataclass(frozen=True)
class ReferenceBatch:
    """A batch of made-up rows, and what the whole model answers."""

    batch: Sequence[Array]
    expected: Sequence[Array]


def reference_batches(whole: Model, inputs: Sequence[TensorSpec], rows: int) -> tuple[ReferenceBatch, ...]:
    """What a model in parts is to be asked: the whole one need not be there any more by then.

    Args:
        whole: On one device.
        inputs: The manifest's.
        rows: Of a batch.

    Raises:
        ModelInvalidError: It fails.
        OutOfMemoryError: It fails for lack of memory.
    """
    random = np.random.default_rng(1)
    sizes = [rows] * _DRAWS + [1] * (rows > 1)  # of one row, parts begin where they do for no full batch
    batches = [[random_rows(spec, size, 1, random) for spec in inputs] for size in sizes]
    try:
        return tuple(ReferenceBatch(batch, whole.predict(batch)) for batch in batches)
    except EnsembleError:
        raise
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise classify_error(error, f"fails on made-up rows: {summarize_error(error)}") from error


def mismatch(parts: Model, batches: Sequence[ReferenceBatch], tolerance: float) -> str | None:
    """Why a model in parts must not serve; None if it answers as the whole one.

    Args:
        parts: In parts.
        batches: What to ask.
        tolerance: By which a number may differ, of the largest of its output.

    Raises:
        OutOfMemoryError: There is no room to compute it.
    """
    for count, batch in enumerate(batches, 1):
        try:
            found = parts.predict(batch.batch)
        except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
            if is_out_of_memory(error):
                raise classify_error(error, f"has no room: {summarize_error(error)}") from error
            return f"it fails where the whole one does not: {summarize_error(error)}"
        for i, (right, answer) in enumerate(zip(batch.expected, found, strict=True)):
            if (excess := _excess(answer, right, tolerance)) is not None:
                most = f"by up to {excess:.2g} of its largest number"
                return f"output {i} differs {most} in batch {count} of {len(batches)}"
    return None


def output_tolerance(precision: Precision, devices: Sequence[Device]) -> float:
    """By how much parts may differ from the whole, of an output's largest number."""
    exact = precision.full and all(device.kind is DeviceKind.CPU for device in devices)
    return _ROUNDING if exact else _COARSE


def _excess(found: Array, right: Array, tolerance: float) -> float | None:
    """The largest difference, of the largest number; None if it is small enough."""
    if found.shape != right.shape:
        return np.inf
    if right.dtype.kind != "f":
        return None if np.array_equal(found, right) else 1.0
    exact = right.astype(np.float64)
    scale = float(np.max(np.abs(exact), initial=0.0, where=np.isfinite(exact)))
    if np.allclose(found, exact, rtol=_RELATIVE, atol=tolerance * scale, equal_nan=True):
        return None
    difference = float(np.max(np.abs(found - exact), initial=0.0))
    return difference / scale if scale else np.inf


Devices = tuple[Device, Device]


def are_pinned_cpus(devices: Devices) -> bool:
    """Whether both devices are cores of their own: threads that wait for each other must not wait for others."""
    return all(device.kind is DeviceKind.CPU and device.cores for device in devices)


def merge_cpu_devices(devices: Devices) -> Device:
    """The cores of both as one device."""
    first, second = devices
    cores = (*first.cores, *second.cores)
    return Device(
        name=f"{first.name}-{second.name}",
        kind=DeviceKind.CPU,
        type=f"cpu-{len(cores)}",
        memory_bytes=first.memory_bytes + second.memory_bytes,
        cores=cores,
    )


@contextmanager
def pin_new_threads(device: Device) -> Iterator[None]:
    """Bind threads that are started meanwhile to all cores but the first, which is the caller's."""
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, device.cores[1:])
    try:
        yield
    finally:
        os.sched_setaffinity(0, own)


def load_multithreaded(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], outputs: tuple[TensorSpec, ...], devices: Devices
) -> OnnxModel:
    """Load a model on both devices; see `members.loading.load`. The caller's thread is the first of them.

    Raises:
        ModelInvalidError: As of `members.loading.load`.
    """
    both = merge_cpu_devices(devices)
    with pin_new_threads(both):
        return OnnxModel(member, path, inputs, outputs, both, spins=True)
