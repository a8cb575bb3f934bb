"""The planner's answer."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.planner.problem import Problem


@dataclass(frozen=True, slots=True)
class Plan:
    """An allocation matrix with what it promises. Rows and columns are in the problem's order."""

    problem: Problem
    matrix: tuple[tuple[int, ...], ...]
    """Devices x members: the cell's batch size; 0 = no worker."""
    shares: tuple[tuple[float, ...], ...]
    """Devices x members: the share of its time that the cell is busy at full rate."""
    work: tuple[tuple[float, ...], ...]
    """Devices x members: the share of the member's rows that the cell takes; each column sums to 1."""
    rate: float
    """Rows per second that every member sustains."""
    bound: float
    """No matrix whatever has a higher rate."""
    baseline_rate: float
    """The rate with one worker a member, where packing puts it, at the best batch sizes."""
    bottleneck: str
    """Name of the device whose time is worth the most: the place to add hardware first."""
    bottleneck_member: str
    """Name of the member that takes the largest part of the time per row, at the prices of the devices' time."""
    p99_seconds: float | None = None
    """Predicted p99 at the objective's rate (for Goodput: at `goodput`); None where the objective has no latency in
    it."""
    goodput: float | None = None
    """Goodput only: the arrival rate, rows per second, up to which p99 stays under the objective's."""
    fewest_devices: int | None = None
    """FewestDevices only: no plan meets the rate with fewer."""

    @property
    def gap(self) -> float:
        """How far from the best the rate can be at the most, as a fraction of the bound."""
        return max(0.0, 1.0 - self.rate / self.bound)

    @property
    def gain(self) -> float:
        """The rate over the baseline's."""
        return self.rate / self.baseline_rate

    @property
    def cells(self) -> tuple[tuple[Device, str, int], ...]:
        """(device, member, batch size) of every worker, in the order of the matrix."""
        return tuple(
            (device, member.name, batch)
            for device, row in zip(self.problem.devices, self.matrix, strict=True)
            for member, batch in zip(self.problem.members, row, strict=True)
            if batch
        )

    @property
    def devices(self) -> tuple[Device, ...]:
        """The devices that it uses, as the inventory has them; of a pair both where a partitioned cell uses both."""
        if not self.problem.companions:
            return tuple(d for d, row in zip(self.problem.devices, self.matrix, strict=True) if any(row))
        found: dict[tuple[str, str], Device] = {}
        for device, member, _ in self.cells:
            key, second = (device.node, device.name), self.second(device, member)
            pair = self.problem.companions.get(key)
            plain = device.type.removesuffix(f":{pair.type}") if pair else device.type
            found.setdefault(key, dataclasses.replace(device, type=plain))
            if second is not None:
                found[second.node, second.name] = second
        return tuple(found.values())

    def second(self, device: Device, member: str) -> Device | None:
        """The cores that a member's cell on a device uses as well; None unless it is partitioned."""
        return self.problem.companions.get((device.node, device.name)) if member in self.problem.split else None

    @property
    def members_per_row(self) -> float:
        """How many members a row sees on average: fewer than all in a cascade."""
        return sum(member.load for member in self.problem.members)

    @property
    def stages(self) -> tuple[tuple[float, tuple[str, ...]], ...]:
        """The share of the rows that comes to each stage, and who is asked there; without a cascade there is one."""
        members = self.problem.members
        shares = sorted({member.load for member in members}, reverse=True)
        return tuple((share, tuple(m.name for m in members if m.load == share)) for share in shares)

    @property
    def seconds_per_row(self) -> dict[str, float]:
        """What a row takes of the devices in each member that it comes to."""
        costs = dict.fromkeys((member.name for member in self.problem.members), 0.0)
        for device, batches, work in zip(self.problem.devices, self.matrix, self.work, strict=True):
            for member, batch, share in zip(self.problem.members, batches, work, strict=True):
                profile = member.profiles.get(device.type) or member.pairs.get(device.type)
                point = profile.at(batch) if batch and profile else None
                if point is not None:
                    costs[member.name] += share * point.device_seconds / batch
        return costs

    @property
    def price(self) -> float:
        """What its devices cost an hour, where that is stated."""
        return sum(device.price for device in self.devices)

    @property
    def digest(self) -> str:
        """Hash of who runs where at which batch size, 16 hexadecimal digits; prediction and order play no part.

        A GPU is told by its UUID where that is known: under its name there may be another one tomorrow. A device of a
        node to come is told by its slot and type: the plan is the same once the node has come as it was thought.
        """
        cells = sorted(
            (
                _place(device),
                device.uuid or device.name,
                member,
                batch,
                *([second.name] if (second := self.second(device, member)) else []),
            )
            for device, member, batch in self.cells
        )
        return hashlib.sha256(json.dumps(cells, separators=(",", ":")).encode()).hexdigest()[:16]

    def document(self) -> dict[str, Any]:
        """The plan as plain data, rates in rows per second, for `-o json` and status."""
        figures = {
            "rate": self.rate,
            "bound": self.bound,
            "gap": self.gap,
            "baselineRate": self.baseline_rate,
            "gain": self.gain,
            "p99Seconds": self.p99_seconds,
            "goodput": self.goodput,
            "fewestDevices": self.fewest_devices,
            "price": self.price or None,
        }
        return {
            "digest": self.digest,
            **{name: _round(value) for name, value in figures.items() if value is not None},
            "bottleneck": {"device": self.bottleneck, "member": self.bottleneck_member},
            "members": [m.name for m in self.problem.members],
            **({"folds": [list(fold) for fold in self.problem.folded]} if self.problem.folded else {}),
            "devices": [
                {
                    "node": d.node,
                    "name": d.name,
                    "type": d.type,
                    "batches": list(row),
                    "shares": [_round(s) for s in busy],
                }
                for d, row, busy in zip(self.problem.devices, self.matrix, self.shares, strict=True)
            ],
        }

    def canonical_json(self) -> str:
        """The document as text, byte for byte the same for the same plan."""
        return json.dumps(self.document(), sort_keys=True, separators=(",", ":"))


def worth(plan: Plan) -> tuple[float, ...]:
    """How good a plan is by its objective; more is better."""
    goal = plan.problem.objective.goal
    if goal is Goal.LOWEST_COST:
        return -plan.price, -float(len(plan.devices)), plan.rate
    if goal is Goal.FEWEST_DEVICES:
        used = {(device.node, device.name) for device, _, _ in plan.cells}
        return (-float(len(used) + len(used & set(plan.problem.companions))), plan.rate)
    if goal is Goal.GOODPUT:
        return plan.goodput or 0.0, plan.rate
    if goal is Goal.LATENCY:
        return -(plan.p99_seconds or 0.0), plan.rate
    return (plan.rate,)


def _place(device: Device) -> str:
    where = get_pod_group(device)
    return where if where == device.node else f"{where}:{device.type}"


def _round(value: float) -> float:
    return float(f"{value:.9g}")
