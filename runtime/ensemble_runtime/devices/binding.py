"""Binds a prediction process to its device, before any library can choose another."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Barrier, BrokenBarrierError
from typing import Any

from ensemble_runtime.config import Device, DeviceKind, core_count
from ensemble_runtime.errors import DeviceUnavailableError

_TOPOLOGY = Path("/sys/devices/system/cpu")
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


def thread_count(device: Device) -> int:
    """Threads that a model on this device computes with: as many as a core set has cores, one beside a GPU."""
    if device.kind is DeviceKind.CPU:
        return len(device.cores) or core_count(device.type)
    return 1


def bind(device: Device) -> str:
    """Bind this process; the first thing that a prediction process does.

    Returns:
        The device that was found, e.g. ``GPU-0e3f... 00000000:65:00.0`` or ``cores 0,1``; ``any 2 cores`` where the
        process shares its cores with others (see `slots`).

    Raises:
        DeviceUnavailableError: the device is not on this machine, or it is too late to bind to it.
    """
    for variable in _THREAD_VARIABLES:
        os.environ[variable] = str(thread_count(device))
    match device.kind:
        case DeviceKind.GPU:
            return _bind_gpu(device)
        case DeviceKind.CPU:
            return _bind_cores(device)
        case DeviceKind.SIMULATED:
            return f"simulated {device.type}"


class SchedBatchPolicy:
    """Whether this thread, when it wakes up, leaves its core to whoever is at work there."""

    def __init__(self) -> None:
        """It does not, as usual."""
        self._shown = False

    def set_enabled(self, wanted: bool) -> None:
        """Have it wait, or not, from the next time on that it sleeps.

        While many requests come, gateway and combiner had better go first: they are awake for microseconds, and the
        next batch fills up meanwhile. A few requests would wait for milliseconds where a neighbour keeps the core busy.
        """
        if wanted is not self._shown:
            self._shown = wanted
            with contextlib.suppress(OSError):  # a sandbox may forbid it
                os.sched_setscheduler(0, os.SCHED_BATCH if wanted else os.SCHED_OTHER, os.sched_param(0))


def release_cores(first: Device, second: Device) -> set[int]:
    """Keep this thread, and those that it starts, off the cores of a partition's second device.

    A process that has a GPU is bound to no core, and spins while it waits for the other one: it must not do so where
    that one computes, nor, if it may run elsewhere, on the other hardware thread of such a core, which it would slow
    down as well. Where it may run nowhere else, it stays. A process that is bound to cores has its own.

    Returns:
        The cores that are left to the second device, which this thread might use before.
    """
    before = os.sched_getaffinity(0)
    if first.kind is not DeviceKind.GPU:
        return set()
    for near in (_with_smt_siblings(second.cores), set(second.cores)):
        left = before & near
        if left and left != before:
            os.sched_setaffinity(0, before - left)
            return left
    return set()


def _with_smt_siblings(cores: Iterable[int]) -> set[int]:
    """Some cores with those that the kernel calls their siblings: threads of the same piece of hardware."""
    found = set(cores)
    for core in cores:
        with contextlib.suppress(OSError, ValueError):  # not every kernel tells
            for part in (_TOPOLOGY / f"cpu{core}/topology/thread_siblings_list").read_text().split(","):
                first, _, last = part.partition("-")
                found.update(range(int(first), int(last or first) + 1))
    return found


def reclaim_cores(cores: set[int]) -> None:
    """Let all threads of this process run on these cores as well, as the second device does not need them."""
    for thread in Path("/proc/self/task").iterdir() if cores else ():
        with contextlib.suppress(ProcessLookupError):  # it has ended
            os.sched_setaffinity(int(thread.name), os.sched_getaffinity(int(thread.name)) | cores)


def _bind_gpu(device: Device) -> str:
    # CUDA reads the variable once, when it starts; with torch imported it may be too late without any sign of it.
    if "torch" in sys.modules:
        raise DeviceUnavailableError(
            f"{device.name}: torch is imported already; bind the process before it loads a model"
        )
    if device.uuid is None:
        raise DeviceUnavailableError(f"{device.name}: a GPU needs its `uuid` (GPU-... or MIG-...)")
    from ensemble_runtime.devices import nvidia  # imported here: a machine without GPUs needs no NVML bindings

    gpu = nvidia.find_gpu(device.uuid)
    os.environ["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
    os.environ["CUDA_VISIBLE_DEVICES"] = gpu.uuid
    return f"{gpu.uuid} {gpu.pci_bus_id}"


def _bind_cores(device: Device) -> str:
    if not device.cores:
        return f"any {thread_count(device)} cores"
    wanted = set(device.cores)
    try:
        os.sched_setaffinity(0, wanted)
    except OSError as error:
        raise DeviceUnavailableError(
            f"{device.name}: cannot pin to cores {_format_cores(wanted)}: {error.strerror}; "
            f"this process may use {_format_cores(os.sched_getaffinity(0))}"
        ) from error
    # The kernel drops cores that the cpuset forbids and reports success if any is left.
    if (bound := os.sched_getaffinity(0)) != wanted:
        raise DeviceUnavailableError(
            f"{device.name}: cores {_format_cores(wanted - bound)} are not available; this process may use {_format_cores(bound)}"
        )
    return f"cores {_format_cores(wanted)}"


def _format_cores(cores: set[int]) -> str:
    return ",".join(map(str, sorted(cores)))


class DeviceThread:
    """A thread that is bound to a device: costs are measured in it."""

    def __init__(self, device: Device) -> None:
        """Start it, and bind it if the device is a set of cores."""
        self.device = device
        self._executor = ThreadPoolExecutor(1)
        if device.kind is DeviceKind.CPU and device.cores:  # under a quota it has none of its own
            self.call(os.sched_setaffinity, 0, device.cores).result()

    def call(self, work: Any, *arguments: object) -> Future[Any]:
        """Have the thread do something."""
        return self._executor.submit(work, *arguments)

    def close(self) -> None:
        """End the thread."""
        self._executor.shutdown(cancel_futures=True)


def measure_concurrently(
    threads: Sequence[DeviceThread], measures: Sequence[Callable[[int, Barrier], Any]], rounds: int
) -> list[Any]:
    """Have both devices measure at once, round by round."""
    barrier = Barrier(len(threads))
    both = [thread.call(measure, rounds, barrier) for thread, measure in zip(threads, measures, strict=True)]
    for future in both:  # a thread that fails must not leave the other one waiting for the next round
        future.add_done_callback(lambda done: barrier.abort() if done.exception() else None)
    errors = [error for each in both if (error := each.exception())]
    for error in sorted(errors, key=lambda x: isinstance(x, BrokenBarrierError)):  # which only tells of the other's
        raise error
    return [each.result() for each in both]
