"""A request for devices, and what a copy holds or gets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import PlanMember, Problem

RunningCells = Mapping[tuple[str, str, str], int]
"""(node, device, member) -> batch size."""
_NOMINAL_PRICE = 1e-3
"""What a device without a price counts for beside those that have one."""


@dataclass(frozen=True, slots=True)
class Replica:
    """What one copy of an ensemble holds."""

    devices: tuple[Device, ...]
    running: RunningCells
    plan: Plan | None = field(default=None, compare=False)
    """As it was decided, where that is remembered."""

    def moved_to(self, devices: Iterable[Device]) -> RunningCells:
        """Its cells on other devices of the same types, as far as there are some."""
        free: dict[str, list[Device]] = {}
        for device in devices:
            free.setdefault(device.type, []).append(device)
        own = sorted(self.devices, key=lambda device: (device.node, device.name))
        places = {(old.node, old.name): free[old.type].pop(0) for old in own if free.get(old.type)}
        return {
            (new.node, new.name, member): size
            for (node, name, member), size in self.running.items()
            if (new := places.get((node, name))) is not None
        }


@dataclass(frozen=True, slots=True)
class DeviceRequest:
    """A request for the devices of an ensemble."""

    key: str
    """namespace/name"""
    problem: Problem
    """On every type of device that the cluster has for it (see `catalogue`)."""
    most: int
    """Most devices of one copy."""
    terms: NodeConstraints = field(default_factory=NodeConstraints)
    copies: int = 1
    numbers: frozenset[int] | None = None
    """Which those are; None: those from 0 on."""
    priority: int = 0
    created: str = ""
    """The ensemble's creationTimestamp."""
    preempts: bool = False
    """Whether it may take devices from ensembles of lower priority."""
    dry: bool = False
    """Only to be planned (mode PlanOnly), with what is left; it takes nothing."""
    pod_millis: int = 0
    """Thousandths of a core that each of its pods requests besides its CPU devices."""
    gpu_millis: int = 0
    """Thousandths of a core that a pod requests besides for each of its GPUs, where it has no CPU device."""
    gpu_beside_millis: int = 0
    """The same where it has."""
    pod_bytes: int = 0
    """Memory that each of its pods requests besides its CPU devices."""
    held: Mapping[int, Replica] = field(default_factory=dict)
    """By the number of the copy, what runs or is about to."""
    replaced: Mapping[int, Replica] = field(default_factory=dict)
    """The same of an older revision, which goes on while the new one starts on other devices."""
    starting: frozenset[int] = frozenset()
    """Those of them whose pods have still to start, so that their nodes have to be open."""
    steady: frozenset[int] = frozenset()
    """Those of them that were planned by what is asked for now: only what they lose changes them."""
    aside: bool = False
    """Whether a copy that runs and has to change does so on other devices, where there are some."""
    replans: bool = False
    """Whether copies are planned anew for a better rate, beside what they run on."""
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By the number of the copy, members that ran on GPUs and do not go to cores unasked."""

    avoid: frozenset[str] = frozenset()
    """Nodes that did not take a pod of it, though there should have been room: they come last."""
    stuck: frozenset[int] = frozenset()
    """Copies that wait for such a node."""
    shifted: bool = False
    """Whether its copies were planned by other loads of the members: the same devices may then serve it better."""
    added: tuple[int, int] = (0, 0)
    """Thousandths of a core and bytes that each of its pods requests besides, for containers that others add."""

    @property
    def members(self) -> tuple[PlanMember, ...]:
        """Its members, with their profiles on those devices."""
        return self.problem.members

    @property
    def objective(self) -> Objective:
        """What its plans are to be best at."""
        return self.problem.objective

    @property
    def indices(self) -> frozenset[int]:
        """The numbers of its copies."""
        return frozenset(range(self.copies)) if self.numbers is None else self.numbers

    @property
    def rank(self) -> tuple[int, str, str]:
        """The order of allocation: higher priority, then older, then by name."""
        return -self.priority, self.created, self.key

    def host_millis(self, gpus: int, cores: int) -> int:
        """Thousandths of a core that a pod requests for what drives so many GPUs, beside so many CPU devices."""
        return gpus * (self.gpu_beside_millis if cores else self.gpu_millis)


@dataclass(frozen=True, slots=True)
class ReplicaPlacement:
    """A copy that has a plan, and the devices that its cells are on."""

    plan: Plan
    devices: tuple[Device, ...]

    @property
    def nodes(self) -> frozenset[str]:
        """The nodes that it is on."""
        return frozenset(device.node for device in self.devices)

    @property
    def running(self) -> RunningCells:
        """Its cells."""
        return {(device.node, device.name, member): batch for device, member, batch in self.plan.cells}

    @property
    def merit(self) -> float:
        """What its plan is good at, in whatever unit: the more the better."""
        plan, goal = self.plan, self.plan.problem.objective.goal
        if goal is Goal.FEWEST_DEVICES:
            return 1 / len(self.devices)
        if goal is Goal.LOWEST_COST:
            return 1 / (plan.price + _NOMINAL_PRICE * len(self.devices))
        if plan.goodput is not None:
            return plan.goodput
        return 1 / plan.p99_seconds if plan.p99_seconds is not None else plan.rate
