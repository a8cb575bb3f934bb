"""The devices of this machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from ensemble_operator.inventory.device import Device
from ensemble_runtime.commands.table import DEVICES
from ensemble_runtime.config import DeviceKind
from ensemblectl.clients.host.client import run_runtime_command

_core_count: int | None = None
"""The usable cores, as of the last discovery of single-core devices."""


def discover_local_devices(
    cores_per_device: int, node: str = "local", tell: Callable[[str], None] | None = None
) -> tuple[Device, ...]:
    """Return the GPUs and CPU devices of this machine.

    Args:
        tell: Receives a warning for each GPU that is skipped.

    Raises:
        RuntimeCommandError: Device discovery failed.
    """
    global _core_count
    (found,) = run_runtime_command(DEVICES, None, "--cores-per-device", str(cores_per_device), tell=tell)
    if cores_per_device == 1:
        _core_count = sum(device.kind is DeviceKind.CPU for device in found)
    return tuple(Device(d.name, node, d.kind, d.type, d.memory_bytes, d.cores, d.uuid, source="local") for d in found)


def count_local_cores() -> int:
    """Return the number of usable cores. It reuses an earlier discovery, because each one starts a process.

    Raises:
        RuntimeCommandError: Device discovery failed.
    """
    if _core_count is None:
        discover_local_devices(1)
    assert _core_count is not None
    return _core_count


def merge_cpu_devices(devices: Sequence[Device], size: int) -> tuple[Device, ...]:
    """Group single-core devices into CPU sets of `size` cores, as discovery would. Leftover cores stay unused."""
    cpus = [device for device in devices if device.kind is DeviceKind.CPU]
    groups = [cpus[start : start + size] for start in range(0, len(cpus) - size + 1, size)]
    merged = (
        replace(
            group[0],
            name=f"cpu{i}",
            type=f"cpu-{size}",
            memory_bytes=sum(device.memory_bytes for device in group),
            cores=tuple(core for device in group for core in device.cores),
        )
        for i, group in enumerate(groups)
    )
    return (*(device for device in devices if device.kind is not DeviceKind.CPU), *merged)
