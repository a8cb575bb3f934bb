"""Discovers this machine's devices, and resolves the device slots of a plan to them.

In a cluster, a pod's GPUs and cores are not known in advance, so its configuration lists slots: devices without an
identity. The i-th slot of a type gets the i-th device of that type, with GPUs in PCI bus order. The plan treats devices
of one type on a node as interchangeable.

A CPU slot is pinned only if the process has exclusive cores (the kubelet's static CPU manager, or no quota). If a quota
covers only part of the allowed cores, other pods share them, and pinned processes would all crowd onto the lowest ones.
The slot then only sets the thread count.
"""

from __future__ import annotations

import itertools
import logging
import os
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

from ensemble_runtime.config import Device, DeviceKind, RuntimeConfig, core_count
from ensemble_runtime.config.capacity.gpu_support import explain_unsupported_system
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices import resources

if TYPE_CHECKING:
    from ensemble_runtime.models.devices.nvidia import Gpu


logger = logging.getLogger(__name__)

GPU_RESERVE_BYTES = 512 * 2**20
"""Memory reserved on each GPU for the driver and fragmentation. CUDA contexts are accounted to the cells."""
CPU_RESERVE_BYTES = 2**30
"""Host memory reserved for the arena and for the interpreter and libraries that all cells share."""


def discover(
    cores_per_device: int | None = 1,
    gpu_reserve_bytes: int = GPU_RESERVE_BYTES,
    cpu_reserve_bytes: int = CPU_RESERVE_BYTES,
) -> tuple[Device, ...]:
    """Return the usable devices: gpu0, gpu1, ... by PCI bus ID, then cpu0, cpu1, ... by core.

    Integrated GPUs share half of the host memory.

    Args:
        cores_per_device: Cores per CPU device. Leftover cores remain for other processes. With None, or more than are
            available, one device has all cores.
        gpu_reserve_bytes: Subtracted from each GPU's free memory.
        cpu_reserve_bytes: Subtracted from the available host memory, capped at a quarter of it. CPU devices share the
            rest.

    Raises:
        DeviceUnavailableError: The NVIDIA driver is installed but not working, or the system is not Linux.
    """
    _require_linux()
    if cores_per_device is not None and cores_per_device < 1:
        raise DeviceUnavailableError(f"cores per device: {cores_per_device}, expected at least 1")
    available = resources.available_memory()
    main = available - min(cpu_reserve_bytes, available // 4)
    found = _available_gpus()
    integrated = sum(gpu.integrated for gpu in found)
    integrated_share = main // 2 // max(1, integrated)
    memory = [integrated_share if gpu.integrated else gpu.free_bytes - gpu_reserve_bytes for gpu in found]
    for gpu, size in zip(found, memory, strict=True):
        if size <= 0:
            free, kept = max(0, gpu.free_bytes) >> 20, gpu_reserve_bytes >> 20
            logger.warning("skipping %s: %d MiB of its memory are free, and %d MiB are reserved", gpu.uuid, free, kept)
    gpus = (
        Device(name=f"gpu{i}", kind=DeviceKind.GPU, type=gpu.product, memory_bytes=size, uuid=gpu.uuid)
        for i, (gpu, size) in enumerate(zip(found, memory, strict=True))
        if size > 0
    )
    return (*gpus, *_cpu_devices(cores_per_device, main - integrated * integrated_share))


def _require_linux() -> None:
    if unsupported := explain_unsupported_system():
        raise DeviceUnavailableError(unsupported)


def _cpu_devices(size: int | None, memory: int) -> list[Device]:
    """Group the usable cores into CPU devices of `size` cores, with proportional shares of `memory`."""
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
    """Return the cores in this process's affinity, limited to its CPU quota but at least one."""
    cores = sorted(os.sched_getaffinity(0))
    return cores[: max(1, int(min(len(cores), resources.core_quota())))]


MIB = 2**20


def resolve_slots(devices: Sequence[Device], needs: Mapping[str, int] = MappingProxyType({})) -> tuple[Device, ...]:
    """Assign a device to each slot, and validate the devices that already have an identity.

    Args:
        needs: Required free GPU memory by device name. The default is the device's planned memory.

    Raises:
        DeviceUnavailableError: There are too few devices, they have too little memory, or a planned GPU is not visible.
    """
    _require_linux()
    filled = {d.name: d for d in (*_assign_gpus(devices, needs), *_assign_cores(devices))}
    return tuple(filled.get(device.name, device) for device in devices)


def required_memory(config: RuntimeConfig) -> dict[str, int]:
    """Return the total planned bytes of each device, omitting devices with a cell of unknown size."""
    planned: dict[str, list[int | None]] = {}
    for cell in config.cells:
        planned.setdefault(cell.device, []).append(cell.scarce_bytes)
    return {name: sum(filter(None, sizes)) for name, sizes in planned.items() if None not in sizes}


def _assign_gpus(devices: Sequence[Device], needs: Mapping[str, int]) -> list[Device]:
    wanted = [device for device in devices if device.kind is DeviceKind.GPU]
    if not wanted:
        return []
    found = _available_gpus()
    left = list(found)
    taken: dict[str, dict[str, object]] = {}
    for device in sorted(wanted, key=lambda device: device.uuid is None):  # GPUs named by UUID go first
        gpu = next((x for x in left if x.uuid == device.uuid), None) if device.uuid else _gpu_by_type(device, left)
        if gpu is None:
            planned = device.uuid or f"{len(wanted)} GPUs"
            raise DeviceUnavailableError(f"{device.name}: planned {planned}, got {_format_gpus(found)}")
        if gpu.free_bytes < (need := needs.get(device.name, device.memory_bytes)):
            raise DeviceUnavailableError(
                f"{device.name}: planned with {need // MIB} MiB of memory, "
                f"got {gpu.uuid} with {gpu.free_bytes // MIB} MiB free"
            )
        left.remove(gpu)
        taken[device.name] = {"uuid": gpu.uuid, "pci_bus_id": gpu.pci_bus_id, "exclusive": gpu.exclusive}
    return [device.model_copy(update=taken[device.name]) for device in wanted]


def _available_gpus() -> tuple[Gpu, ...]:
    try:
        from ensemble_runtime.models.devices import nvidia  # NVML bindings are optional
    except ImportError:
        return ()
    return nvidia.available_gpus()


def _format_gpus(found: Sequence[Gpu]) -> str:
    try:
        from ensemble_runtime.models.devices import nvidia
    except ImportError:
        return "no GPU (the package nvidia-ml-py is not installed)"
    return nvidia.format_gpus(found)


def _gpu_by_type(device: Device, gpus: Sequence[Gpu]) -> Gpu | None:
    same_type = next((gpu for gpu in gpus if gpu.product == device.type), None)
    if same_type is None and gpus:
        logger.warning(
            "the GPU type differs from the planned one",
            extra={"device": device.name, "planned": device.type, "got": gpus[0].product},
        )
    return same_type or next(iter(gpus), None)


def _assign_cores(devices: Sequence[Device]) -> list[Device]:
    slots = [device for device in devices if device.kind is DeviceKind.CPU and not device.cores]
    if not slots:
        return []
    allowed, quota = sorted(os.sched_getaffinity(0)), resources.core_quota()
    wanted, have = sum(core_count(slot.type) for slot in slots), min(float(len(allowed)), quota)
    if wanted > have:
        raise DeviceUnavailableError(f"{_format_names(slots)}: planned {wanted} cores, got {have:g}")
    planned, left = sum(slot.memory_bytes for slot in slots), resources.available_memory()
    if planned > left:
        raise DeviceUnavailableError(
            f"{_format_names(slots)}: planned with {planned // MIB} MiB of memory, got {left // MIB} MiB"
        )
    if quota < len(allowed):
        return slots
    free = iter(allowed)
    return [slot.model_copy(update={"cores": tuple(itertools.islice(free, core_count(slot.type)))}) for slot in slots]


def _format_names(devices: Sequence[Device]) -> str:
    return ", ".join(device.name for device in devices)
