"""Finds the devices of this machine: GPUs and MIG instances, and sets of CPU cores."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.devices import cgroup
from ensemble_runtime.errors import DeviceUnavailableError

if TYPE_CHECKING:
    from ensemble_runtime.devices.nvidia import Gpu

logger = logging.getLogger(__name__)

GPU_RESERVE_BYTES = 512 * 2**20
"""Left free on each GPU: the driver's own needs and fragmentation. CUDA contexts count as part of the cells."""
CPU_RESERVE_BYTES = 2**30
"""Left free of main memory, at most a quarter: the arena, and the interpreter and libraries that all cells share."""


def discover(
    cores_per_device: int | None = 1,
    gpu_reserve_bytes: int = GPU_RESERVE_BYTES,
    cpu_reserve_bytes: int = CPU_RESERVE_BYTES,
) -> tuple[Device, ...]:
    """All devices that this process may use: gpu0, gpu1, ... by PCI bus id, then cpu0, cpu1, ... by core.

    A GPU that computes in main memory shares it with the cores: half of it is for such GPUs.

    Args:
        cores_per_device: Cores of a CPU device; cores that do not fill one are left over for the other processes.
            None, or more than there are: one device of all cores.
        gpu_reserve_bytes: Kept back from the free memory of each GPU.
        cpu_reserve_bytes: Kept back from the available memory, at most a quarter of it; CPU devices share the rest.

    Raises:
        DeviceUnavailableError: the NVIDIA driver is there, but broken.
    """
    if cores_per_device is not None and cores_per_device < 1:
        raise DeviceUnavailableError(f"cores per device: {cores_per_device}, expected at least 1")
    available = cgroup.available_memory()
    main = available - min(cpu_reserve_bytes, available // 4)
    found = _discover_gpus()
    integrated = sum(gpu.integrated for gpu in found)
    of_each = main // 2 // max(1, integrated)
    memory = [of_each if gpu.integrated else gpu.free_bytes - gpu_reserve_bytes for gpu in found]
    for gpu, size in zip(found, memory, strict=True):
        if size <= 0:
            free, kept = max(0, gpu.free_bytes) >> 20, gpu_reserve_bytes >> 20
            logger.warning("%s is left out: %d MiB of its memory are free, %d are kept back", gpu.uuid, free, kept)
    gpus = (
        Device(name=f"gpu{i}", kind=DeviceKind.GPU, type=gpu.product, memory_bytes=size, uuid=gpu.uuid)
        for i, (gpu, size) in enumerate(zip(found, memory, strict=True))
        if size > 0
    )
    return (*gpus, *_cpu_devices(cores_per_device, main - integrated * of_each))


def _discover_gpus() -> tuple[Gpu, ...]:
    try:
        from ensemble_runtime.devices import nvidia  # imported here: the bindings are optional
    except ImportError:
        return ()
    return nvidia.available_gpus()


def _cpu_devices(size: int | None, memory: int) -> list[Device]:
    """All cores that fill a set, which share the memory."""
    cores = usable_cores()
    size = min(size or len(cores), len(cores))
    share = memory * size // len(cores)
    return [
        Device(
            name=f"cpu{i}",
            kind=DeviceKind.CPU,
            type=f"cpu-{size}",
            memory_bytes=max(1, share),
            cores=tuple(cores[i * size : (i + 1) * size]),
        )
        for i in range(len(cores) // size)
    ]


def usable_cores() -> list[int]:
    """Cores that this process may run on, as many as its quota of processor time pays for; at least one."""
    cores = sorted(os.sched_getaffinity(0))
    return cores[: max(1, int(min(len(cores), cgroup.core_quota())))]
