"""Measures a partitioned cell's peak memory, including loading, by observing a subprocess that loads it.

The partition code is imported late: a cell has imported only its format's libraries when it starts loading, and the
subprocess must start from the same footprint.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path

from ensemble_runtime.commands.profiling.processes import (
    GpuMemoryMeter,
    MeasuringProcess,
    find_nvml_pid,
    import_libraries,
)
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.models.devices.binding import reclaim_cores, release_cores
from ensemble_runtime.models.devices.resources import read_process_memory, reset_peak_memory
from ensemble_runtime.models.engines.batch_adapter import SyntheticBatches

_POLL_SECONDS = 0.02
_BATCHES = 4
_HEADROOM_DIVISOR = 8
"""Headroom of 1/8 is added, because autotuning may select another variant next time."""
_MAX_LOADS = 4
"""Maximum number of loads; two usually suffice."""


@dataclass(frozen=True)
class PartitionedCell:
    """A planned cell on two devices."""

    member: Member
    path: Path
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    devices: tuple[Device, Device]
    batch_size: int
    reserved_bytes: int
    """Bytes reserved on the first device."""


@dataclass(frozen=True)
class PeakMemory:
    """A cell's peak memory use."""

    main_bytes: int
    """Host memory: the anonymous and shared memory of both processes.

    With a GPU this includes the libraries, which other cells share with their fork server.
    """
    gpu_bytes: int
    """Memory on the first device if it is a GPU, including the CUDA context."""


def measure_peak_memory(cell: PartitionedCell) -> PeakMemory:
    """Load a cell in a subprocess, run some batches, and return its peak memory.

    The measured GPU memory becomes the cell's reservation, and with a larger one the cell may use more, by measuring
    all operators at once or trying the whole model. It is therefore reloaded until it stays within its reservation.

    Raises:
        EnsembleError: The cell cannot be loaded. The error is an OutOfMemoryError if the process is killed.
    """
    peak, reserved_bytes = PeakMemory(0, 0), cell.reserved_bytes
    for _ in range(_MAX_LOADS):
        reserved_bytes = max(reserved_bytes, peak.gpu_bytes)
        found = _measure_load(replace(cell, reserved_bytes=reserved_bytes))
        peak = PeakMemory(max(peak.main_bytes, found.main_bytes), max(peak.gpu_bytes, found.gpu_bytes))
        if found.gpu_bytes <= reserved_bytes:
            break
    return peak


def _measure_load(cell: PartitionedCell) -> PeakMemory:
    first = cell.devices[0]
    # This process already has its context. GPU memory is sampled from here, because the child closes sessions while it
    # loads.
    meter = GpuMemoryMeter(first) if first.kind is DeviceKind.GPU else None
    process = MeasuringProcess(cell.member, first, _load_and_predict, cell, can_fork=False)
    activity = f"loading its partition with {cell.devices[1].name}"
    try:
        before, nvml_pid = process.receive(activity)
        if meter is not None:
            meter.pid = nvml_pid
        peak, gpu_bytes = _poll_peak(process.child.pipe, process.child.pid, meter)
        process.receive(activity)
        peak -= before
        return PeakMemory(peak + peak // _HEADROOM_DIVISOR, gpu_bytes)
    finally:
        process.end()


def _poll_peak(pipe: Connection, process: int, meter: GpuMemoryMeter | None) -> tuple[int, int]:
    """Sample host and GPU memory until the child replies, and return their peaks in bytes."""
    main_bytes = gpu_bytes = 0
    replied = False
    while not replied:
        replied = pipe.poll(_POLL_SECONDS)
        main_bytes = max(main_bytes, _peak_host_bytes(process))
        gpu_bytes = max(gpu_bytes, meter.peak_bytes() if meter else 0)
    return main_bytes, gpu_bytes


def _peak_host_bytes(process: int) -> int:
    """Return the peak host memory of a process and its children since the previous call."""
    anonymous = 0
    shared: dict[int, int] = {}
    for one in (process, *_child_pids(process)):
        with contextlib.suppress(OSError, KeyError):  # the process has exited
            found = read_process_memory(one)
            anonymous += found["RssAnon"] + max(0, found["VmHWM"] - found["VmRSS"])
            reset_peak_memory(one)
            shared |= dict(_memfd_sizes(Path(f"/proc/{one}/fd").iterdir()))
    return anonymous + sum(shared.values())


def _child_pids(process: int) -> list[int]:
    found: list[int] = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{process}/task").iterdir():
            found += map(int, (thread / "children").read_text().split())
    return found


def _memfd_sizes(descriptors: Iterable[Path]) -> Iterable[tuple[int, int]]:
    """Yield the inode and allocated bytes of each memfd."""
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if str(descriptor.readlink()).startswith("/memfd:"):
                seen = descriptor.stat()
                yield seen.st_ino, seen.st_blocks * 512


def _load_and_predict(pipe: Connection, cell: PartitionedCell) -> None:
    name, first = cell.member.name, cell.devices[0]
    left = release_cores(first, cell.devices[1])
    import_libraries(cell.member)
    if first.kind is DeviceKind.GPU:
        pipe.send((0, find_nvml_pid(first)))
    else:
        pipe.send((read_process_memory()["RssAnon"], None))
    from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_partitioned

    specs = cell.inputs, cell.outputs
    model = load_partitioned(cell.member, cell.path, *specs, cell.devices, cell.batch_size, cell.reserved_bytes)
    if not isinstance(model, PartitionedModel):
        reclaim_cores(left)
    compute = SyntheticBatches(name, model, *specs, cell.batch_size).batch(cell.batch_size)
    for _ in range(_BATCHES):
        compute()
    pipe.send(0)
    pipe.poll(None)  # until the parent has measured
