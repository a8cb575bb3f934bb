"""Numbers of slots: those of nodes to come tell which node that was to be, wherever their pod has landed.

A slot keeps its name when its node comes, and no other slot of the cluster has the same: so a plan for a node to come
is the same plan on the node that came, and the pods that serve it stay.
"""

from __future__ import annotations

import re

from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind

SLOTS_PER_NODE = 10_000
"""More than any node has of one kind: the slots of the N-th node to come have numbers from N times this on."""

_SLOT_NUMBER = re.compile(r"\d{1,9}$")


def get_planned_node_number(name: str) -> int:
    """Which node to come an anonymous slot belongs to; 0: none, its node was there."""
    found = _SLOT_NUMBER.search(name)
    return int(found[0]) // SLOTS_PER_NODE if found else 0


def get_pod_group(device: Device) -> str:
    """What the devices of one pod have in common: their node, or the node to come that they were planned on."""
    if device.uuid is not None or device.kind is DeviceKind.SIMULATED:
        return device.node
    number = get_planned_node_number(device.name)
    return f"+{number}" if number else device.node
