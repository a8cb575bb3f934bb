"""The planner's output."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections import Counter
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.cpu_types import to_generic_type
from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.cpu import GPU_MILLIS, MILLIS, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.transforms import TransformPlan, plan_transforms
from ensemble_runtime.config import DeviceKind

_MAX_UTILIZATION = 0.99
"""Keeps the p99 of given cells finite, if their transforms cannot sustain the objective's rate."""


@dataclass(frozen=True, slots=True)
class Plan:
    """An allocation matrix and its predicted performance. Rows and columns are in the problem's order."""

    problem: Problem
    matrix: tuple[tuple[int, ...], ...]
    """Devices x members: the cell's batch size; 0 = no cell."""
    shares: tuple[tuple[float, ...], ...]
    """Devices x members: the fraction of time that the cell is busy at the full rate."""
    work: tuple[tuple[float, ...], ...]
    """Devices x members: the fraction of the member's rows that the cell processes; each column sums to 1."""
    rate: float
    """Rows per second that every member sustains. With transforms, clients see `throughput`."""
    bound: float
    """Upper bound on the rate of any matrix."""
    baseline_rate: float
    """The rate with one cell per member, placed by bin packing, at the best batch sizes."""
    bottleneck: str
    """Name of the device with the highest shadow price, where more hardware helps most."""
    bottleneck_member: str
    """Name of the member with the largest share of the time per row, weighted by the devices' shadow prices."""
    p99_seconds: float | None = None
    """Predicted p99 at the objective's rate (for Goodput, at `goodput`); None if the objective ignores latency."""
    goodput: float | None = None
    """Goodput only: the highest arrival rate, in rows per second, that meets the objective's p99."""
    fewest_devices: int | None = None
    """FewestDevices only: a lower bound on the number of devices that sustain the rate."""
    posed: Problem | None = dataclasses.field(default=None, compare=False, repr=False)
    """The planner's input. `problem` differs from it by the chosen fused groups, device pairs and cascade stages."""
    limiting_rows: int | None = None
    """The number of rows in flight, if they limit `rate` and the devices do not."""

    @property
    def open_problem(self) -> Problem:
        """The problem without this plan's choices. Replanning starts from it, so that those are made again."""
        return dataclasses.replace(self.posed or self.problem, fixed=False)

    @property
    def transform(self) -> TransformPlan | None:
        """The cores, the workers and the capacity of the ensemble's transforms, if it has any."""
        stage = (self.posed or self.problem).transform
        if stage is None:
            return None
        devices = self.devices
        gpus = sum(device.kind is DeviceKind.GPU for device in devices)
        batch_rows = Counter[str]()
        for device, member, batch_size in self.cells:
            batch_rows[member] += 0 if device.kind is DeviceKind.CPU else batch_size
        member_cores = sum(map(count_cores, devices))
        host_cores = gpus * GPU_MILLIS / MILLIS
        return plan_transforms(stage, self.rate, member_cores, host_cores, max(batch_rows.values()), gpus)

    @property
    def is_in_process(self) -> bool:
        """Whether the transform workers compute the members themselves. Each device then has every member."""
        stage = (self.posed or self.problem).transform
        if stage is not None and stage.workers_per_gpu:
            return True
        if stage is None or not stage.allows_in_place:
            return False
        devices = self.devices
        has_only_cpus = all(device.kind is DeviceKind.CPU for device in devices)
        has_one_pod = len(set(map(get_pod_group, devices))) == 1
        used_rows = filter(any, self.matrix)
        return has_only_cpus and has_one_pod and all(map(all, used_rows))

    @property
    def gpu_worker_bytes(self) -> int:
        """With transform workers on GPUs: the most memory that those of one GPU have, with their contexts."""
        (member,) = self.problem.members
        return max(member.profiles[device.type].points[0].memory_bytes for device in self.devices)

    @property
    def rows_per_item(self) -> float:
        """The members' rows for each item of a request. Without transforms, an item is a row."""
        stage = (self.posed or self.problem).transform
        return 1.0 if stage is None or stage.rows is None else stage.rows

    @property
    def unit(self) -> str:
        """What `throughput` counts: items, or rows if there are no transforms or their rows per item are unknown."""
        stage = (self.posed or self.problem).transform
        return "rows" if stage is None or stage.rows is None else "items"

    @property
    def throughput(self) -> float:
        """The rate of the whole ensemble, in `unit` per second."""
        transform = self.transform
        return self.rate if transform is None else transform.rate

    @property
    def end_to_end_goodput(self) -> float | None:
        """The `goodput` of the whole ensemble, in `unit` per second."""
        transform = self.transform
        if transform is None or self.goodput is None:
            return self.goodput
        return min(self.goodput / self.rows_per_item, transform.find_max_rate())

    @property
    def end_to_end_p99_seconds(self) -> float | None:
        """The sum of `p99_seconds` and the p99 of the transforms."""
        transform = self.transform
        if transform is None or self.p99_seconds is None:
            return self.p99_seconds
        rate = self.end_to_end_goodput or (self.problem.objective.rate or 0.0) / self.rows_per_item
        return self.p99_seconds + transform.predict_p99(min(rate, _MAX_UTILIZATION * transform.capacity))

    @property
    def gap(self) -> float:
        """The optimality gap, as a fraction of the bound."""
        return max(0.0, 1.0 - self.rate / self.bound)

    @property
    def gain(self) -> float:
        """The ratio of the rate to the baseline rate."""
        return self.rate / self.baseline_rate

    @property
    def cells(self) -> tuple[tuple[Device, str, int], ...]:
        """(device, member, batch size) of every cell, in the order of the matrix."""
        return tuple(
            (device, member.name, batch)
            for device, row in zip(self.problem.devices, self.matrix, strict=True)
            for member, batch in zip(self.problem.members, row, strict=True)
            if batch
        )

    @property
    def devices(self) -> tuple[Device, ...]:
        """The inventory devices in use, including the second device of each partitioned cell."""
        if not self.problem.companions:
            return tuple(device for device, row in zip(self.problem.devices, self.matrix, strict=True) if any(row))
        used: dict[tuple[str, str], Device] = {}
        for device, member, _ in self.cells:
            # A paired device has the composite type of its pair, which the inventory does not know.
            companion = self.problem.companions.get((device.node, device.name))
            inventory_type = device.type.removesuffix(f":{companion.type}") if companion else device.type
            used.setdefault((device.node, device.name), dataclasses.replace(device, type=inventory_type))
            second = self.second(device, member)
            if second is not None:
                used[second.node, second.name] = second
        return tuple(used.values())

    def second(self, device: Device, member: str) -> Device | None:
        """Return the second device of a member's cell, or None if the cell is not partitioned."""
        return self.problem.companions.get((device.node, device.name)) if member in self.problem.split else None

    @property
    def members_per_row(self) -> float:
        """The mean number of members that process a row, which is less than all in a cascade."""
        return sum(member.load for member in self.problem.members)

    @property
    def stages(self) -> tuple[tuple[float, tuple[str, ...]], ...]:
        """The cascade stages, each as (fraction of rows that reach it, members). Without a cascade there is one."""
        stages: dict[float, list[str]] = {}
        for member in self.problem.members:
            stages.setdefault(member.load, []).append(member.name)
        return tuple((load, tuple(stages[load])) for load in sorted(stages, reverse=True))

    @property
    def seconds_per_row(self) -> dict[str, float]:
        """The device seconds that each member spends per row that reaches it."""
        costs = dict.fromkeys((member.name for member in self.problem.members), 0.0)
        for device, batches, work in zip(self.problem.devices, self.matrix, self.work, strict=True):
            for member, batch, share in zip(self.problem.members, batches, work, strict=True):
                profile = member.profiles.get(device.type) or member.pairs.get(device.type)
                point = profile.at(batch) if batch and profile else None
                if point is not None:
                    costs[member.name] += share * point.device_seconds / batch
        return costs

    @property
    def shared_time(self) -> dict[tuple[str, ...], float]:
        """For each fused group that shares layers, the fraction of its members' time that this saves."""
        profiles = {member.name: member.profiles for member in self.problem.members}
        fractions = {}
        for group in self.problem.folded:
            types = {device.type for device, member, _ in self.cells if member == group[0]}
            if saved := min((profiles[group[0]][type_].shared_time for type_ in types), default=0.0):
                fractions[group] = saved
        return fractions

    @property
    def price(self) -> float:
        """The hourly price of the devices in use, counting unpriced devices as 0."""
        return sum(device.price for device in self.devices)

    @property
    def digest(self) -> str:
        """A hash of the placements and batch sizes, as 16 hex digits. Predictions and ordering do not affect it.

        A GPU is identified by its UUID if known, because its name can be reused. A device on a node that is not
        provisioned yet is identified by slot and type, so the digest stays the same when the node appears as expected.
        """
        cells = []
        for device, member, batch in self.cells:
            cell = [_format_location(device), device.identity, member, batch]
            second = self.second(device, member)
            if second is not None:
                cell.append(second.name)
            cells.append(cell)
        text = json.dumps(sorted(cells), separators=(",", ":"))
        stage = (self.posed or self.problem).transform
        if stage is not None:  # pods request these cores, and load these files
            text += json.dumps([stage.cores, stage.files])
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def document(self) -> dict[str, Any]:
        """Return the plan as plain data for `-o json` and the status, with rates in `unit` per second."""
        figures = {
            "rate": self.throughput,
            "bound": self.bound / self.rows_per_item,
            "gap": self.gap,
            "baselineRate": self.baseline_rate / self.rows_per_item,
            "gain": self.gain,
            "p99Seconds": self.end_to_end_p99_seconds,
            "goodput": self.end_to_end_goodput,
            "fewestDevices": self.fewest_devices,
            "price": self.price or None,
        }
        document: dict[str, Any] = {"digest": self.digest}
        document |= {name: round_off_noise(value) for name, value in figures.items() if value is not None}
        document["bottleneck"] = {"device": self.bottleneck, "member": self.bottleneck_member}
        if self.limiting_rows is not None:
            document["bottleneck"]["rowsInFlight"] = self.limiting_rows
        transform = self.transform
        if transform is not None:
            document |= {"unit": self.unit, "transform": self._document_transform(transform)}
            if transform.is_bottleneck:
                document["bottleneck"]["transform"] = transform.stage.name
        document["members"] = [member.name for member in self.problem.members]
        if self.problem.folded:
            document["folds"] = [list(group) for group in self.problem.folded]
        if self.shared_time:
            document["sharedLayers"] = [
                {"members": list(group), "savedTime": round(saved, 3)} for group, saved in self.shared_time.items()
            ]
        document["devices"] = [
            {
                "node": device.node,
                "name": device.name,
                "type": device.type,
                "batches": list(batches),
                "shares": [round_off_noise(share) for share in shares],
            }
            for device, batches, shares in zip(self.problem.devices, self.matrix, self.shares, strict=True)
        ]
        return document

    def _document_transform(self, transform: TransformPlan) -> dict[str, Any]:
        document = transform.document()
        if self.is_in_process:
            document["inPlace"] = True
        if transform.stage.workers_per_gpu:
            document["workersPerGpu"] = transform.stage.workers_per_gpu
            document["gpuMemoryBytes"] = self.gpu_worker_bytes
        return document

    def canonical_json(self) -> str:
        """Return the document as JSON that is byte-identical for equal plans."""
        return json.dumps(self.document(), sort_keys=True, separators=(",", ":"))


def rank_by_objective(plan: Plan) -> tuple[float, ...]:
    """Return a sort key that ranks plans by their objective; higher is better."""
    goal = plan.problem.objective.goal
    if goal is Goal.LOWEST_COST:
        return -plan.price, -float(len(plan.devices)), plan.rate
    if goal is Goal.FEWEST_DEVICES:
        used = {(device.node, device.name) for device, _, _ in plan.cells}
        paired = used & set(plan.problem.companions)
        return -float(len(used) + len(paired)), plan.rate
    if goal is Goal.GOODPUT:
        return plan.goodput or 0.0, plan.rate
    if goal is Goal.LATENCY:
        return -(plan.p99_seconds or 0.0), plan.rate
    return (plan.rate,)


def round_off_noise(value: float) -> float:
    """Round to nine significant digits, so that floating-point noise does not make equal plans differ."""
    return float(f"{value:.9g}")


def _format_location(device: Device) -> str:
    pod_group = get_pod_group(device)
    return pod_group if pod_group == device.node else f"{pod_group}:{to_generic_type(device.type)}"
