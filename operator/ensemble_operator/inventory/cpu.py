"""Divides a node's free cores into CPU devices."""

from __future__ import annotations

from collections.abc import Collection

from ensemble_operator.api.cpu_types import make_cpu_type, to_generic_type
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import assign_slot_names
from ensemble_operator.inventory.node import InventorySource, Node
from ensemble_runtime.config import DeviceKind, core_count

_MEMORY_GRANULARITY = 64 * 2**20
MILLIS = 1000
GPU_MILLIS = 500
"""Millicores per GPU in a pod without CPU devices, and for a pod that has only simulated devices."""
GPU_EXCLUSIVE_MILLIS = 1000
"""Millicores per GPU in a pod with CPU devices, whose cores are exclusive and therefore whole."""


def get_memory_ceiling(node: Node) -> int:
    """Return the `memory_bytes` of a node's CPU devices. They share its memory, so only their pod books any."""
    return node.memory_bytes // _MEMORY_GRANULARITY * _MEMORY_GRANULARITY


def compute_pod_millis(cores: int, gpus: int) -> int:
    """Return the millicores that are planned for a pod with this many cores and GPUs."""
    return MILLIS * cores + GPU_EXCLUSIVE_MILLIS * gpus if cores else GPU_MILLIS * max(1, gpus)


def count_cores(device: Device) -> int:
    """Return the number of cores of a CPU device, or 0 for other devices."""
    return core_count(to_generic_type(device.type)) if device.kind is DeviceKind.CPU else 0


def build_cpu_devices(
    node: Node,
    cores_per_device: int,
    *,
    free_millis: int | None = None,
    held: Collection[str] = (),
    limit: int | None = None,
) -> tuple[Device, ...]:
    """Build the devices cpu0, cpu1, ... of a node. The pod determines the actual cores at startup.

    Args:
        free_millis: The millicores available for all devices. The default is what other pods leave.
        held: Names that are in use, which the new devices avoid.
    """
    memory = get_memory_ceiling(node)
    millis = node.cpu_free_millis if free_millis is None else free_millis
    if memory <= 0:
        return ()
    count = max(0, millis // (MILLIS * cores_per_device))
    count = count if limit is None else min(count, limit)
    kept = set(held)
    named = assign_slot_names("cpu", count + len(kept), kept, first=node.first_slot)
    kind, type_ = DeviceKind.CPU, make_cpu_type(cores_per_device, node.labels)
    source = InventorySource.STATIC if node.source is InventorySource.STATIC else "Node"
    # The price of a GPU node is attributed to its GPUs.
    price = (node.price or 0.0) * MILLIS * cores_per_device / node.cpu_millis if not node.devices else 0.0
    return tuple(
        Device(name, node.name, kind, type_, memory, source=source, price=price, awaits=node.awaits)
        for name in [name for name in named if name not in kept][:count]
    )
