"""The devices of a local run: those of this machine, or simulated ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache

from ensemble_operator.api.ensemble import SimulatedDevices
from ensemble_operator.inventory.device import Device
from ensemble_operator.runtime_client import run_runtime_command
from ensemble_runtime.commands.table import DEVICES
from ensemble_runtime.config import DeviceKind


def discover_local_devices(
    cores_per_device: int, node: str = "local", tell: Callable[[str], None] | None = None
) -> tuple[Device, ...]:
    """Return the GPUs and CPU devices of this machine.

    Args:
        tell: Receives a warning for each GPU that is skipped.

    Raises:
        RuntimeCommandError: Device discovery failed.
    """
    (found,) = run_runtime_command(DEVICES, None, "--cores-per-device", str(cores_per_device), tell=tell)
    return tuple(Device(d.name, node, d.kind, d.type, d.memory_bytes, d.cores, d.uuid, source="local") for d in found)


@cache
def count_local_cores() -> int:
    """Return the number of usable cores. It is cached, because each discovery starts a process.

    Raises:
        RuntimeCommandError: Device discovery failed.
    """
    return sum(device.kind is DeviceKind.CPU for device in discover_local_devices(1))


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


MIB = 2**20


def build_simulated_devices(stated: Iterable[SimulatedDevices], node: str = "local") -> tuple[Device, ...]:
    """Build the devices sim0, sim1, ... of a manifest, all on one node."""
    types = [entry for entry in stated for _ in range(entry.count)]
    return tuple(
        Device(f"sim{i}", node, DeviceKind.SIMULATED, entry.type, entry.memory_mib * MIB, source="manifest")
        for i, entry in enumerate(types)
    )
