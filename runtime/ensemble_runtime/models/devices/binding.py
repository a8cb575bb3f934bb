"""Binds processes and threads to their device, before any library selects another one."""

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
from ensemble_runtime.models.devices import resources
from ensemble_runtime.models.devices.threads import limit_threads

_TOPOLOGY = Path("/sys/devices/system/cpu")


def thread_count(device: Device) -> int:
    """Return the intra-op thread count for a device: one per core of a CPU set, otherwise 1."""
    if device.kind is DeviceKind.CPU:
        return len(device.cores) or core_count(device.type)
    return 1


def bind(device: Device) -> str:
    """Bind this process to a device, and size its thread pools. A prediction process calls this first.

    Returns:
        A description of the device, e.g. ``GPU-0e3f... 00000000:65:00.0`` or ``cores 0,1``; ``any 2 cores`` if the
        process is not pinned (see `discovery`).

    Raises:
        DeviceUnavailableError: The device is not on this machine, or torch is already imported.
    """
    match device.kind:
        case DeviceKind.GPU:
            description = _bind_gpu(device)
        case DeviceKind.CPU:
            description = _bind_cores(device)
            hide_gpus()
        case DeviceKind.SIMULATED:
            description = f"simulated {device.type}"
    limit_threads(thread_count(device))  # afterwards, so that new threads inherit the affinity
    return description


def hide_gpus() -> None:
    """Keep the libraries of this process off all GPUs, where they would take memory that no plan counts."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""


class SchedBatchPolicy:
    """Switches the calling thread to SCHED_BATCH, under which it does not preempt others when it wakes up."""

    def __init__(self) -> None:
        """Start with the default policy."""
        self._enabled = False

    def set_enabled(self, wanted: bool) -> None:
        """Enable or disable SCHED_BATCH.

        Under load, the gateway and the combiner should run first: they need microseconds, and the next batch fills
        meanwhile. At low load, SCHED_BATCH would delay requests by milliseconds if another process keeps the core busy.
        """
        if wanted is not self._enabled:
            self._enabled = wanted
            with contextlib.suppress(OSError):  # a sandbox may forbid it
                os.sched_setscheduler(0, os.SCHED_BATCH if wanted else os.SCHED_OTHER, os.sched_param(0))


def release_cores(first: Device, second: Device) -> set[int]:
    """Keep this thread, and threads that it starts, off the cores of a partition's second device.

    The process of a GPU is not pinned, and busy-waits for the second process. It must therefore avoid that process's
    cores and, if possible, their SMT siblings. The affinity is unchanged if no other core is available, or if the first
    device is not a GPU.

    Returns:
        The cores that were removed from this thread's affinity.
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
    """Return the cores together with their SMT siblings."""
    found = set(cores)
    for core in cores:
        with contextlib.suppress(OSError, ValueError):  # not every kernel exposes the topology
            for part in (_TOPOLOGY / f"cpu{core}/topology/thread_siblings_list").read_text().split(","):
                first, _, last = part.partition("-")
                found.update(range(int(first), int(last or first) + 1))
    return found


def reclaim_cores(cores: set[int]) -> None:
    """Add cores to the affinity of all threads of this process, undoing `release_cores`."""
    if not cores:
        return
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(ProcessLookupError):  # the thread has exited
            os.sched_setaffinity(int(thread.name), os.sched_getaffinity(int(thread.name)) | cores)


def _bind_gpu(device: Device) -> str:
    # CUDA reads CUDA_VISIBLE_DEVICES once, at initialization, which torch may already have triggered.
    if "torch" in sys.modules:
        raise DeviceUnavailableError(
            f"{device.name}: torch is already imported; bind the process before it loads a model"
        )
    if device.uuid is None:
        raise DeviceUnavailableError(f"{device.name}: a GPU needs its `uuid` (GPU-... or MIG-...)")
    from ensemble_runtime.models.devices import nvidia  # NVML bindings are optional

    gpu = nvidia.find_gpu(device.uuid)
    os.environ["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
    os.environ["CUDA_VISIBLE_DEVICES"] = gpu.uuid
    # Since 2.14, torch compiles some operators with Triton on their first call. An image has no C compiler for that.
    os.environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
    return f"{gpu.uuid} {gpu.pci_bus_id}"


def _bind_cores(device: Device) -> str:
    # Under a CPU quota, other containers share the allowed cores, and all would pin themselves to the lowest ones.
    if not device.cores or resources.core_quota() < len(os.sched_getaffinity(0)):
        return f"any {thread_count(device)} cores"
    wanted = set(device.cores)
    try:
        os.sched_setaffinity(0, wanted)
    except OSError as error:
        raise DeviceUnavailableError(
            f"{device.name}: cannot pin to cores {_format_cores(wanted)}: {error.strerror}; "
            f"this process may use {_format_cores(os.sched_getaffinity(0))}"
        ) from error
    # The kernel silently drops cores outside the cpuset, as long as one remains.
    if (bound := os.sched_getaffinity(0)) != wanted:
        raise DeviceUnavailableError(
            f"{device.name}: cores {_format_cores(wanted - bound)} are not available; "
            f"this process may use {_format_cores(bound)}"
        )
    return f"cores {_format_cores(wanted)}"


def _format_cores(cores: set[int]) -> str:
    return ",".join(map(str, sorted(cores)))


class DeviceThread:
    """A thread bound to a device, for taking measurements."""

    def __init__(self, device: Device) -> None:
        """Start the thread, and pin it if the device is a CPU set."""
        self.device = device
        self._executor = ThreadPoolExecutor(1)
        if device.kind is DeviceKind.CPU and device.cores:  # a device under a CPU quota has no cores
            self.call(os.sched_setaffinity, 0, device.cores).result()

    def call(self, work: Any, *arguments: object) -> Future[Any]:
        """Run a function on the thread."""
        return self._executor.submit(work, *arguments)

    def close(self) -> None:
        """Stop the thread."""
        self._executor.shutdown(cancel_futures=True)


def measure_concurrently(
    threads: Sequence[DeviceThread], measures: Sequence[Callable[[int, Barrier], Any]], rounds: int
) -> list[Any]:
    """Run one measurement per thread concurrently, with a barrier before each round."""
    barrier = Barrier(len(threads))
    futures = [thread.call(measure, rounds, barrier) for thread, measure in zip(threads, measures, strict=True)]
    for future in futures:  # a failed thread must not leave the other one waiting at the barrier
        future.add_done_callback(lambda done: barrier.abort() if done.exception() else None)
    errors = [error for each in futures if (error := each.exception())]
    for error in sorted(errors, key=lambda x: isinstance(x, BrokenBarrierError)):  # root cause first
        raise error
    return [each.result() for each in futures]
