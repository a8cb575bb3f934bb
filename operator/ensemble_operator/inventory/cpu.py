"""CPU devices: sets of cores out of what a node has free."""

from __future__ import annotations

from collections.abc import Collection

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import assign_slot_names
from ensemble_operator.inventory.node import InventorySource, Node
from ensemble_runtime.config import DeviceKind

_MEMORY_GRANULARITY = 64 * 2**20
_MAX_RESERVED_BYTES = 4 * 2**30
"""Most that a node keeps for the processes around its cells; of small nodes it is a quarter."""
MILLIS = 1000
GPU_MILLIS = 500
"""Thousandths of a core beside each GPU of a pod without CPU devices, and for a pod with simulated ones alone."""
GPU_EXCLUSIVE_MILLIS = 1000
"""The same in a pod with CPU devices: its cores are its own, so they are whole."""


def compute_memory_per_core(node: Node) -> int:
    """Bytes that come with each core: a share of allocatable memory, so that it does not change with use.

    Something is left for what pods need besides their devices, or no node could give away its last core.
    """
    cores = node.cpu_millis // MILLIS
    shared = node.memory_bytes - min(node.memory_bytes // 4, _MAX_RESERVED_BYTES)
    return shared // cores // _MEMORY_GRANULARITY * _MEMORY_GRANULARITY if cores else 0


def compute_pod_millis(cores: int, gpus: int) -> int:
    """Thousandths of a core that are planned for a pod with so many cores and GPUs."""
    return MILLIS * cores + GPU_EXCLUSIVE_MILLIS * gpus if cores else GPU_MILLIS * max(1, gpus)


def count_cores(device: Device) -> int:
    """How many cores a CPU device has; 0 for any other device."""
    return int(device.type.removeprefix("cpu-")) if device.kind is DeviceKind.CPU else 0


def build_cpu_devices(
    node: Node,
    cores_per_device: int,
    *,
    free_millis: int | None = None,
    free_bytes: int | None = None,
    held: Collection[str] = (),
    limit: int | None = None,
) -> tuple[Device, ...]:
    """Devices cpu0, cpu1, ... of so many cores each; the pod that gets them finds out which cores those are.

    Args:
        node: The node.
        cores_per_device: Cores of each.
        free_millis: Thousandths of a core that they may take together; by default what other pods leave.
        free_bytes: Memory that they may take together; by default what other pods leave.
        held: Names that are in use already; the devices get others.
        limit: Most devices.
    """
    memory = compute_memory_per_core(node) * cores_per_device
    millis = node.cpu_free_millis if free_millis is None else free_millis
    size = node.memory_free_bytes if free_bytes is None else free_bytes
    if memory <= 0:
        return ()
    count = max(0, min(millis // (MILLIS * cores_per_device), size // memory))
    count = count if limit is None else min(count, limit)
    kept = set(held)
    named = assign_slot_names("cpu", count + len(kept), kept, first=node.first_slot)
    kind, type_, source = DeviceKind.CPU, f"cpu-{cores_per_device}", _get_source(node)
    # Where there are GPUs, a node is paid for their sake.
    price = (node.price or 0.0) * MILLIS * cores_per_device / node.cpu_millis if not node.devices else 0.0
    return tuple(
        Device(name, node.name, kind, type_, memory, source=source, price=price, awaits=node.awaits)
        for name in [name for name in named if name not in kept][:count]
    )


def _get_source(node: Node) -> str:
    return InventorySource.STATIC if node.source is InventorySource.STATIC else "Node"
