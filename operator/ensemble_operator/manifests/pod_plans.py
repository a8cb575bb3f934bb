"""Divides the plan of a copy into the parts of its pods: one for every node."""

from __future__ import annotations

import re
from dataclasses import dataclass

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.slot_numbers import get_pod_group
from ensemble_operator.manifests.labels import Cell
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import DeviceKind


@dataclass(frozen=True, slots=True)
class PodPlan:
    """The part of a plan that one pod runs."""

    index: int
    node: str
    devices: tuple[Device, ...]
    """With a cell each, or beside the device of a partitioned one; by name, numbers in them by value: the pod's slots
    are in this order."""
    cells: tuple[Cell, ...]

    @property
    def head(self) -> bool:
        """Whether it serves clients; the others are its shards."""
        return self.index == 0

    def of(self, kind: DeviceKind) -> tuple[Device, ...]:
        """Its devices of one kind."""
        return tuple(device for device in self.devices if device.kind is kind)


def split_plan_by_pod(plan: Plan) -> tuple[PodPlan, ...]:
    """The parts of a copy; the first, with the most cells (then by name of the node), is the head."""
    by_home: dict[str, list[Cell]] = {}
    for cell in plan.cells:
        by_home.setdefault(get_pod_group(cell[0]), []).append(cell)
    ordered = sorted(by_home.items(), key=lambda item: (-len(item[1]), item[0]))
    devices = sorted(plan.devices, key=lambda device: _make_natural_sort_key(device.name))
    return tuple(
        PodPlan(
            index, cells[0][0].node, tuple(device for device in devices if get_pod_group(device) == place), tuple(cells)
        )
        for index, (place, cells) in enumerate(ordered)
    )


def _make_natural_sort_key(name: str) -> tuple[tuple[str, int], ...]:
    return tuple((text, int(number or 0)) for text, number in re.findall(r"([^0-9]*)([0-9]*)", name))
