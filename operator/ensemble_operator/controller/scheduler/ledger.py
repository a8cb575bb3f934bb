"""Free devices, cores and memory of each node during an allocation."""

from __future__ import annotations

import copy
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS, build_cpu_devices, compute_memory_per_core, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import PlanMember, Problem
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.base import legacy_device_types

# A request for devices, and what a copy holds or gets.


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


@dataclass(frozen=True, slots=True, order=True)
class DeviceClass:
    """What makes devices interchangeable, but for the node."""

    kind: DeviceKind
    type: str
    memory_bytes: int
    pinnable: bool = False
    """Whether it can be asked for by name."""


Offer = frozenset[tuple[DeviceClass, int]]
"""How many devices of each kind a node offers; nodes with equal offers are as good as each other."""


def device_class(device: Device) -> DeviceClass:
    """The kind of a device."""
    return DeviceClass(device.kind, device.type, device.memory_bytes, device.uuid is not None)


class Ledger:
    """What is free on each node. GPUs are discrete; CPU devices are made of free cores when they are allocated."""

    def __init__(self, inventory: Inventory) -> None:
        self.nodes: Mapping[str, Node] = {node.name: node for node in inventory.nodes}
        self._gpus = {node.name: {device.name: device for device in node.devices} for node in inventory.nodes}
        self._kinds = {node.name: _count_by_class(node.devices) for node in inventory.nodes}
        self._millis = {node.name: node.cpu_free_millis for node in inventory.nodes}
        self._bytes = {node.name: node.memory_free_bytes for node in inventory.nodes}
        self._pods = {node.name: node.pods_free for node in inventory.nodes}
        self._cpu_names: dict[str, set[str]] = {node.name: set() for node in inventory.nodes}
        self._offers: dict[Hashable, dict[str, Offer]] = {}
        self._stale: dict[Hashable, set[str]] = {}
        self._variety: dict[Hashable, Counter[DeviceClass]] = {}

    def clone(self) -> Ledger:
        """A ledger to try things on."""
        other = copy.copy(self)
        other._gpus = {name: dict(gpus) for name, gpus in self._gpus.items()}
        other._kinds = {name: dict(kinds) for name, kinds in self._kinds.items()}
        other._millis, other._bytes, other._pods = dict(self._millis), dict(self._bytes), dict(self._pods)
        other._cpu_names = {name: set(names) for name, names in self._cpu_names.items()}
        other._offers = {key: dict(offers) for key, offers in self._offers.items()}
        other._stale = {key: set(nodes) for key, nodes in self._stale.items()}
        other._variety = dict(self._variety)
        return other

    def claim(self, devices: Iterable[Device]) -> tuple[Device, ...]:
        """Take what is free of these devices; a CPU device also where cores ran short after it was given.

        Returns:
            The devices taken, as the inventory has them now.
        """
        got = []
        for device in devices:
            if device.node not in self.nodes:
                continue
            if device.kind is DeviceKind.CPU:
                if device.name in self._cpu_names[device.node]:
                    continue
                self.take([device])
                got.append(device)
            elif (there := self._gpus[device.node].get(device.name)) is not None and _is_same_gpu(there, device):
                self.take([there])
                got.append(there)
        return tuple(got)

    def has(self, device: Device) -> bool:
        """Whether a device is free; of cores, whether their node is there."""
        cpu = device.kind is DeviceKind.CPU
        return device.node in self.nodes and (cpu or device.name in self._gpus[device.node])

    def take(self, devices: Iterable[Device]) -> None:
        """Take devices that are free."""
        for device in devices:
            if device.kind is DeviceKind.CPU:
                self._cores(device, -1)
                self._cpu_names[device.node].add(device.name)
            else:
                del self._gpus[device.node][device.name]
                self._kinds[device.node][device_class(device)] -= 1
            self._changed(device.node)

    def give(self, devices: Iterable[Device]) -> None:
        """Give devices back."""
        for device in devices:
            if device.kind is DeviceKind.CPU:
                self._cores(device, 1)
                self._cpu_names[device.node].discard(device.name)
            else:
                self._gpus[device.node][device.name] = device
                kinds, kind = self._kinds[device.node], device_class(device)
                kinds[kind] = kinds.get(kind, 0) + 1
            self._changed(device.node)

    def untouched(self, node: str) -> bool:
        """Whether all devices of a node are free."""
        return len(self._gpus[node]) == len(self.nodes[node].devices) and not self._cpu_names[node]

    def book(self, node: str, millis: int, size: int) -> None:
        """Take cores (in thousandths) and bytes that a pod wants besides its devices; negative: give them back."""
        self._millis[node] -= millis
        self._bytes[node] -= size
        self._changed(node)

    def start(self, nodes: Iterable[str], added: tuple[int, int]) -> None:
        """A pod is to start on each of these nodes, with so many thousandths of a core and bytes that others add."""
        for node in nodes:
            self._pods[node] -= 1
            self.book(node, *added)

    def room(self, node: str, millis: int, size: int) -> bool:
        """Whether a node has so much left."""
        return self._millis[node] >= millis and self._bytes[node] >= size

    def kinds(
        self, node: str, terms: NodeConstraints, millis: int = 0, size: int = 0, gpu_millis: int = 0
    ) -> Counter[DeviceClass]:
        """How many devices of each kind are free on a node, after so many thousandths of cores and bytes for a pod.

        Of GPUs at most as many as there are `gpu_millis` thousandths of a core for.
        """
        found: Counter[DeviceClass] = Counter()
        left = self._millis[node] if terms.millis is None else min(self._millis[node], terms.millis)
        most = [max(0, left - millis) // gpu_millis] if gpu_millis else []
        most += [terms.gpus] if terms.gpus is not None else []
        if DeviceKind.GPU in terms.kinds:
            for kind, count in self._kinds[node].items():
                count = min([count, *most])
                if count > 0 and (kind.pinnable or not terms.pinned):
                    found[kind] = count
        memory = (
            compute_memory_per_core(self.nodes[node]) * terms.cores_per_device if DeviceKind.CPU in terms.kinds else 0
        )
        if memory > 0:
            cores = (left - millis) // (MILLIS * terms.cores_per_device)
            count = min(cores, (self._bytes[node] - size) // memory)
            if count > 0:
                found[DeviceClass(DeviceKind.CPU, f"cpu-{terms.cores_per_device}", memory)] = count
        return found

    def offers(
        self, terms: NodeConstraints, millis: int, size: int, gpu_millis: int = 0, avoid: frozenset[str] = frozenset()
    ) -> Mapping[str, Offer]:
        """What each node offers that may start a pod which wants so many thousandths of a core and bytes besides.

        Remembered: of a thousand nodes, few change between one ensemble and the next. Those to `avoid` offer nothing.
        """
        key = (terms.key, millis, size, gpu_millis)
        offers = self._offers.setdefault(key, {})
        for name in self._stale.setdefault(key, set(self.nodes)):
            node = self.nodes[name]
            open_ = (
                self._pods[name] > 0 and self.room(name, millis, size) and explain_unschedulable(node, terms) is None
            )
            kinds = self.kinds(name, terms, millis, size, gpu_millis) if open_ else None
            if kinds:
                offers[name] = frozenset(kinds.items())
            else:
                offers.pop(name, None)
        self._stale[key].clear()
        return {name: offer for name, offer in offers.items() if name not in avoid} if avoid else offers

    def variety(self, terms: NodeConstraints, millis: int, size: int, gpu_millis: int = 0) -> Counter[DeviceClass]:
        """How many devices of each kind all nodes that are there offer together; arguments as in `offers`."""
        key = (terms.key, millis, size, gpu_millis)
        if key not in self._variety:
            found: Counter[DeviceClass] = Counter()
            offers = self.offers(terms, millis, size, gpu_millis)
            there = Counter(offer for name, offer in offers.items() if self.nodes[name].pool is None)
            for offer, nodes in there.items():
                found.update({kind: count * nodes for kind, count in offer})
            self._variety[key] = found
        return self._variety[key]

    def draw(self, node: str, wanted: Mapping[DeviceClass, int], terms: NodeConstraints) -> list[Device]:
        """Free devices of the kinds wanted, lowest names first; they are not taken yet."""
        drawn: list[Device] = []
        for kind, count in sorted(wanted.items()):
            if kind.kind is DeviceKind.CPU:
                held = self._cpu_names[node]
                own, cores = self.nodes[node], terms.cores_per_device
                room = {"free_millis": count * cores * MILLIS, "free_bytes": count * kind.memory_bytes}
                drawn += build_cpu_devices(own, cores, **room, held=held, limit=count)
            else:
                alike = (device for device in self._gpus[node].values() if device_class(device) == kind)
                drawn += sorted(alike, key=lambda device: _natural_sort_key(device.name))[:count]
        return drawn

    def free_gpus(self) -> tuple[Device, ...]:
        """All GPUs that are free, by node and name."""
        return tuple(self._gpus[node][name] for node in sorted(self._gpus) for name in sorted(self._gpus[node]))

    def _changed(self, node: str) -> None:
        self._variety.clear()
        for stale in self._stale.values():
            stale.add(node)

    def _cores(self, device: Device, sign: int) -> None:
        self._millis[device.node] += sign * count_cores(device) * MILLIS
        self._bytes[device.node] += sign * device.memory_bytes


def _count_by_class(devices: Iterable[Device]) -> dict[DeviceClass, int]:
    found: dict[DeviceClass, int] = {}
    for device in devices:
        kind = device_class(device)
        found[kind] = found.get(kind, 0) + 1
    return found


def _is_same_gpu(there: Device, device: Device) -> bool:
    """Whether it is the GPU that was given, and not another that bears its name by now."""
    alike = device.type == there.type or device.type in legacy_device_types(there.type)
    return alike and device.uuid == there.uuid


def _natural_sort_key(name: str) -> tuple[str, int]:
    stem = re.sub(r"\d+$", "", name)
    return stem, int(name[len(stem) :] or 0)
