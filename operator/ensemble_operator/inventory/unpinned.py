"""CPU devices whose node kube-scheduler chooses.

Like those of a planned node (see `pools`), their names have a number that is unique in the cluster. The plan's digest,
and so the pod's name, is therefore the same on every node.
"""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_planned_node_number
from ensemble_runtime.config import DeviceKind

ANY_NODE = "<any>"
"""Stands in for the node of an unpinned pod until it is scheduled."""
ANY_NODE_BYTES = 2**42
"""The memory of a node about which nothing is known."""


def is_unpinned(devices: Sequence[Device]) -> bool:
    """Return whether these devices of a replica are those of one pod that may run on any node."""
    if any(device.kind is not DeviceKind.CPU or device.awaits or device.source == "Static" for device in devices):
        return False
    numbers = {get_planned_node_number(device.name) for device in devices}
    return len(numbers) == 1 and 0 not in numbers


def get_pinned_node(devices: Sequence[Device]) -> str | None:
    """Return the node of a pod that is no shard, or None if kube-scheduler chooses it."""
    return None if is_unpinned(devices) else devices[0].node


def is_unscheduled(devices: Sequence[Device]) -> bool:
    """Return whether these are the devices of an unpinned pod that has no node yet."""
    return bool(devices) and devices[0].node == ANY_NODE


def build_unscheduled_device(index: int, cpu_type: str, memory_bytes: int = ANY_NODE_BYTES) -> Device:
    """Build a CPU device on a node that may not exist yet."""
    return Device(f"cpu{index}", ANY_NODE, DeviceKind.CPU, cpu_type, memory_bytes, source="Node")
