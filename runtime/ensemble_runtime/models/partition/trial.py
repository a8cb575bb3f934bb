"""Verification and timing primitives for autotuning a member on two devices, and the multithreaded candidate.

That candidate does not partition the graph: one session runs on both CPU sets, and its intra-op threads share each
operator. They busy-wait for each other without Python in between, so even a step of 10 us can be halved.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import measure_error, measure_scales
from ensemble_runtime.config import Device, DeviceKind, Member, Precision, TensorSpec
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import (
    classify_error,
    classify_errors,
    is_out_of_memory,
    make_batch,
    summarize_error,
)
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.backends.onnx.provider import create_session, session_options
from ensemble_runtime.models.devices.binding import DeviceThread
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement
from ensemble_runtime.models.partition.measure import random_inputs

_convert_errors = partial(classify_errors, "cannot be computed", EnsembleError)

_ROUNDS = 9
_TURN_SECONDS = 0.03
"""Duration of each model's turn in a round, which runs at least one batch."""


@dataclass(frozen=True)
class Proposal:
    """A proposed partition of a model over two devices."""

    graph: Graph
    placement: OperatorPlacement
    steps: int | None
    """Time steps per chunk; 0 if split by direction only; None if not split."""
    exceeds_budget: bool = False
    """Whether the unpartitioned model would exceed the first device's memory budget."""


def time_models(models: Sequence[Model], inputs: Sequence[Array]) -> list[float]:
    """Return each model's seconds per batch, as the median over interleaved rounds.

    The minimum would mislead: devices that wait for each other have lucky rounds, especially with long chunks.

    Raises:
        ModelInvalidError: A model fails.
        OutOfMemoryError: A model runs out of memory.
    """
    with _convert_errors():
        for model in models:
            model.predict(inputs)
        return _median_seconds([partial(model.predict, inputs) for model in models])


def time_partitioned(graph: Graph, placement: OperatorPlacement, devices: tuple[Device, Device]) -> float:
    """Return the seconds per batch of a placed graph, executed as in serving and timed as in `time_models`.

    Raises:
        EnsembleError: See `PartitionExecutor`. An ONNX Runtime failure is a ModelInvalidError.
    """
    given = random_inputs(graph)
    inputs = [given[name] for name in graph.inputs]
    with (
        closing(DeviceThread(devices[0])) as thread,
        closing(thread.call(PartitionExecutor, graph, placement, devices).result()) as executor,
        _convert_errors(),
    ):
        thread.call(executor.compute, inputs).result()
        return float(thread.call(_median_seconds, [partial(executor.compute, inputs)]).result()[0])


def time_multithreaded(graph: Graph, devices: tuple[Device, Device]) -> float:
    """Return the seconds per batch of the whole graph in one multithreaded session on both CPU sets."""
    given = random_inputs(graph)
    model, both = graph.model.SerializeToString(), merge_cpu_devices(devices)

    def open_session() -> Any:
        with pin_new_threads(both):
            return create_session(model, both, session_options(both, spins=True))

    with closing(DeviceThread(devices[0])) as thread, _convert_errors():
        session = thread.call(open_session).result()
        batch = partial(session.run, list(graph.outputs), {name: given[name] for name in graph.inputs})
        return float(thread.call(_median_seconds, [batch]).result()[0])


def _median_seconds(batches: Sequence[Callable[[], object]]) -> list[float]:
    """Return each callable's median seconds over interleaved rounds."""
    rounds = [[_time_turn(batch) for batch in batches] for _ in range(_ROUNDS)]
    return [median(times) for times in zip(*rounds, strict=True)]


def _time_turn(batch: Callable[[], object]) -> float:
    found: list[float] = []
    until = time.perf_counter() + _TURN_SECONDS
    while not found or time.perf_counter() < until:
        started = time.perf_counter()
        batch()
        found.append(time.perf_counter() - started)
    return median(found)


_FULL_BATCHES = 2
"""Number of distinct full batches, which exposes a partition that reads stale inputs."""


@dataclass(frozen=True)
class ReferenceBatch:
    """A batch of synthetic inputs, and the unpartitioned model's outputs."""

    batch: Sequence[Array]
    expected: Sequence[Array]


def reference_batches(whole: Model, inputs: Sequence[TensorSpec], rows: int) -> tuple[ReferenceBatch, ...]:
    """Record batches for verification, so that the unpartitioned model can be released first.

    Args:
        rows: The batch size.

    Raises:
        ModelInvalidError: The model fails.
        OutOfMemoryError: The model runs out of memory.
    """
    random = np.random.default_rng(1)
    sizes = [rows] * _FULL_BATCHES + [1] * (rows > 1)  # one row gives different tensor offsets than a full batch
    batches = [make_batch(inputs, size, 1, random) for size in sizes]
    with classify_errors("fails on synthetic inputs", EnsembleError):
        return tuple(ReferenceBatch(batch, whole.predict(batch)) for batch in batches)


def mismatch(model: Model, batches: Sequence[ReferenceBatch], tolerance: float) -> str | None:
    """Describe how a model's outputs differ from the recorded ones, or return None if they match.

    Raises:
        OutOfMemoryError: The model runs out of memory.
    """
    scales = measure_scales([batch.expected for batch in batches], tolerance)
    for count, batch in enumerate(batches, 1):
        try:
            found = model.predict(batch.batch)
        except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
            if is_out_of_memory(error):
                raise classify_error(error, f"is out of memory: {summarize_error(error)}") from error
            return f"it fails on inputs that the whole model accepts: {summarize_error(error)}"
        for i, (expected, actual) in enumerate(zip(batch.expected, found, strict=True)):
            difference = measure_error(expected, actual, tolerance, scales[i])
            if difference > tolerance:
                return f"output {i} has a relative error of {difference:.2g} in batch {count} of {len(batches)}"
    return None


def output_tolerance(precision: Precision, devices: Sequence[Device]) -> float:
    """Return a partition's allowed error."""
    exact = precision.full and all(device.kind is DeviceKind.CPU for device in devices)
    return tolerances.PARTITION_FP32.relative if exact else tolerances.PARTITION_HALF.relative


Devices = tuple[Device, Device]


def are_pinned_cpus(devices: Devices) -> bool:
    """Return whether both devices are pinned CPU sets, which busy-waiting threads require."""
    return all(device.kind is DeviceKind.CPU and device.cores for device in devices)


def merge_cpu_devices(devices: Devices) -> Device:
    """Return one device with the cores of both."""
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
    """Pin threads started inside the block to the device's cores, except the first, which is the caller's."""
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, device.cores[1:])
    try:
        yield
    finally:
        os.sched_setaffinity(0, own)


def load_multithreaded(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], outputs: tuple[TensorSpec, ...], devices: Devices
) -> OnnxModel:
    """Load a model as one multithreaded session on both devices. The calling thread uses the first core.

    Raises:
        ModelInvalidError: The model cannot be loaded.
    """
    both = merge_cpu_devices(devices)
    with pin_new_threads(both):
        return OnnxModel(member, path, inputs, outputs, both, spins=True)
