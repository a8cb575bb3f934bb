"""Measures the peak memory of a partitioned worker, loading included, from outside a subprocess that loads one.

Imports of the partition wait until they are needed: a worker's process has imported only its format's libraries when it
begins to load, and this one has to start from the same footprint.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.devices.binding import bind, reclaim_cores, release_cores
from ensemble_runtime.devices.resources import retain_freed_memory
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.errors import EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.profiling.processes import GpuMemoryMeter, import_libraries, read_process_memory
from ensemble_runtime.util.process import crash_hint, describe_exit, die_with_spawner

_POLL_SECONDS = 0.02
_BATCHES = 4
_HEADROOM_DIVISOR = 8
"""One part of so many is added: which way of computing wins a trial may be another one the next time."""
_MAX_LOADS = 4
"""At most; the second one is the last, as a rule."""


@dataclass(frozen=True)
class PartitionedCell:
    """A cell on two devices, as a plan has it."""

    member: Member
    path: Path
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    devices: tuple[Device, Device]
    batch_size: int
    booked: int
    """Bytes of the first device."""


@dataclass(frozen=True)
class PeakMemory:
    """The most that a cell took."""

    main_bytes: int
    """Of main memory: anonymous memory of both processes, and what they share. Beside a GPU the libraries as well, of
    which other cells share what their processes had before they were forked."""
    gpu_bytes: int
    """Of the first device if that is a GPU, the context of its process included."""


def measure_peak_memory(cell: PartitionedCell) -> PeakMemory:
    """Load a cell in a process of its own, compute some batches, and end it.

    What it takes of a GPU will be booked for it, and with more booked it may take more: measure its operators all at
    once, or try the whole model. So it is loaded again with that, until it takes no more.

    Raises:
        EnsembleError: It cannot be loaded, or not so; OutOfMemoryError where the process does not survive it.
    """
    most, booked = PeakMemory(0, 0), cell.booked
    for _ in range(_MAX_LOADS):
        booked = max(booked, most.gpu_bytes)
        found = _measure_load(replace(cell, booked=booked))
        most = PeakMemory(max(most.main_bytes, found.main_bytes), max(most.gpu_bytes, found.gpu_bytes))
        if found.gpu_bytes <= booked:
            break
    return most


def _measure_load(cell: PartitionedCell) -> PeakMemory:
    first = cell.devices[0]
    # This process has its own context by now. What the other one takes is seen from here: it closes sessions again.
    meter = GpuMemoryMeter(first) if first.kind is DeviceKind.GPU else None
    context: Any = multiprocessing.get_context("spawn")
    pipe, theirs = context.Pipe()
    process = context.Process(target=_load_and_predict, args=(theirs, cell), daemon=True)
    process.start()
    theirs.close()
    try:
        before = _receive(pipe, process, cell)
        most, gpu_bytes = _poll_peak(pipe, process.pid, meter)
        _receive(pipe, process, cell)
        most -= before
        return PeakMemory(most + most // _HEADROOM_DIVISOR, gpu_bytes)
    finally:
        process.kill()
        process.join()
        pipe.close()


def _poll_peak(pipe: Connection, process: int, meter: GpuMemoryMeter | None) -> tuple[int, int]:
    """Bytes of main memory and of a GPU that are taken at once until there is an answer."""
    main_bytes = gpu_bytes = 0
    answered = False
    while not answered:
        answered = pipe.poll(_POLL_SECONDS)
        main_bytes = max(main_bytes, _peak_host_bytes(process))
        gpu_bytes = max(gpu_bytes, meter.peak_bytes() if meter else 0)
    return main_bytes, gpu_bytes


def _receive(pipe: Connection, process: Any, cell: PartitionedCell) -> int:
    try:
        answer = pipe.recv()
    except (EOFError, ConnectionResetError):
        process.join()
        where = f"member '{cell.member.name}' on {' and '.join(device.name for device in cell.devices)}"
        if process.exitcode == -9:
            raise OutOfMemoryError(f"{where}: the loading process was killed, most likely for lack of memory") from None
        code = process.exitcode or 0
        raise ModelInvalidError(f"{where}: the loading process {describe_exit(code)}{crash_hint(code)}") from None
    if isinstance(answer, EnsembleError):
        raise answer
    return int(answer)


def _peak_host_bytes(process: int) -> int:
    """Bytes of main memory that a process and its children took at most since this was last asked."""
    anonymous = 0
    shared: dict[int, int] = {}
    for one in (process, *_child_pids(process)):
        with contextlib.suppress(OSError, KeyError):  # a process that has ended takes nothing
            found = read_process_memory(one)
            anonymous += found["RssAnon"] + max(0, found["VmHWM"] - found["VmRSS"])
            _reset_peak(one)
            shared |= dict(_memfd_sizes(Path(f"/proc/{one}/fd").iterdir()))
    return anonymous + sum(shared.values())


def _child_pids(process: int) -> list[int]:
    """Those that are there, whichever of its threads has started them."""
    found: list[int] = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{process}/task").iterdir():
            found += map(int, (thread / "children").read_text().split())
    return found


def _reset_peak(process: int) -> None:
    with contextlib.suppress(OSError):  # where it is forbidden, a peak counts from then on
        Path(f"/proc/{process}/clear_refs").write_text("5")


def _memfd_sizes(descriptors: Iterable[Path]) -> Iterable[tuple[int, int]]:
    """Bytes of each piece of memory that has a descriptor."""
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if str(descriptor.readlink()).startswith("/memfd:"):
                seen = descriptor.stat()
                yield seen.st_ino, seen.st_blocks * 512


def _load_and_predict(pipe: Connection, cell: PartitionedCell) -> None:
    os.dup2(2, 1)  # what libraries print must not get between the records of the command
    die_with_spawner()
    name, first = cell.member.name, cell.devices[0]
    try:
        retain_freed_memory()  # as in serving
        bind(first)
        left = release_cores(first, cell.devices[1])
        import_libraries(cell.member)
        pipe.send(0 if first.kind is DeviceKind.GPU else read_process_memory(os.getpid())["RssAnon"])
        from ensemble_runtime.partition.partitioned_model import PartitionedModel, load_partitioned

        specs = cell.inputs, cell.outputs
        model = load_partitioned(cell.member, cell.path, *specs, cell.devices, cell.batch_size, cell.booked)
        if not isinstance(model, PartitionedModel):
            reclaim_cores(left)
        compute = SyntheticBatches(name, model, *specs, cell.batch_size).batch(cell.batch_size)
        for _ in range(_BATCHES):
            compute()
        pipe.send(0)
        pipe.poll(None)  # until the parent has measured
    except EnsembleError as error:
        pipe.send(error)
    except Exception as error:  # a model may raise anything
        pipe.send(classify_error(error, f"member '{name}' on {first.name}: {summarize_error(error)}"))
