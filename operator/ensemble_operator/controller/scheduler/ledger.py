"""The ledger of free devices, CPU and memory on each node."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from copy import copy as shallow_copy
from dataclasses import dataclass, replace
from typing import NamedTuple

from ensemble_operator.api.cpu_types import make_cpu_type
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.quota import get_gpu_quota_name
from ensemble_operator.controller.scheduler.request import DeviceRequest
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import (
    MILLIS,
    build_cpu_devices,
    count_cores,
    get_memory_ceiling,
)
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node, Occupant
from ensemble_operator.inventory.usage import PodUsage
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.migrations.profiles import list_stored_device_types


@dataclass(frozen=True, slots=True, order=True)
class DeviceClass:
    """The attributes that make devices on a node interchangeable."""

    kind: DeviceKind
    type: str
    memory_bytes: int
    pinnable: bool = False
    """Whether the device can be requested by UUID."""
    slots: int = 0
    """See `Device.slots`."""
    quota_name: str = ""
    """For a GPU, see `get_gpu_quota_name`."""


Offer = frozenset[tuple[DeviceClass, int]]
"""A node's free device count per class. Nodes with equal offers are interchangeable."""


class GpuShares(NamedTuple):
    """A whole GPU and the shares that are allocated on it."""

    gpu: Device
    shares: tuple[Device, ...]


def device_class(device: Device) -> DeviceClass:
    """Return the class of a device."""
    is_pinnable = device.uuid is not None
    quota_name = get_gpu_quota_name(device) if device.kind is DeviceKind.GPU else ""
    return DeviceClass(device.kind, device.type, device.memory_bytes, is_pinnable, device.slots, quota_name)


def sum_offers(offers: Iterable[Offer]) -> Counter[DeviceClass]:
    """Count the devices of several nodes by class. Most offers are equal, so each is read once."""
    total: Counter[DeviceClass] = Counter()
    for offer, nodes in Counter(offers).items():
        total.update({kind: count * nodes for kind, count in offer})
    return total


class Ledger:
    """Tracks the free resources of each node. GPUs are discrete, and CPU devices are carved from free cores."""

    def __init__(self, inventory: Inventory, pods: Iterable[PodUsage] = ()) -> None:
        """Start with nothing allocated. The memory that our `pods` request is booked and freed with their devices."""
        self._pods_by_slot: dict[Slot, PodUsage] = {}
        self._requested_bytes: Counter[Slot] = Counter()
        for pod in pods:
            slots = pod.holds or ()
            for node, name in slots:
                self._pods_by_slot[node, name] = pod
                part = pod.requests.get("memory", 0) // len(slots)
                slot = node, pod.share_name or name
                self._requested_bytes[slot] = max(part, self._requested_bytes[slot])
        self._booked_bytes: dict[Slot, int] = {}
        self.nodes: Mapping[str, Node] = {node.name: node for node in inventory.nodes}
        self._gpus = {node.name: {device.name: device for device in node.devices} for node in inventory.nodes}
        self._kinds = {node.name: _count_by_class(node.devices) for node in inventory.nodes}
        self._millis = {node.name: node.cpu_free_millis for node in inventory.nodes}
        self._bytes = {node.name: node.memory_free_bytes - node.memory_deficit_bytes for node in inventory.nodes}
        self._pods = {node.name: node.pods_free for node in inventory.nodes}
        self._cpu_names: dict[str, set[str]] = {node.name: set() for node in inventory.nodes}
        self.shared_gpus: dict[Slot, GpuShares] = {}
        """Each GPU that has shares, with them. It does not count as free."""
        self._offers: dict[Hashable, dict[str, Offer]] = {}
        self._stale: dict[Hashable, set[str]] = {}
        self._totals: dict[Hashable, Counter[DeviceClass]] = {}

    def clone(self) -> Ledger:
        """Return an independent copy for trial allocations."""
        other = shallow_copy(self)
        other._gpus = {name: dict(gpus) for name, gpus in self._gpus.items()}
        other._kinds = {name: dict(kinds) for name, kinds in self._kinds.items()}
        other._millis, other._bytes, other._pods = dict(self._millis), dict(self._bytes), dict(self._pods)
        other._cpu_names = {name: set(names) for name, names in self._cpu_names.items()}
        other._offers = {key: dict(offers) for key, offers in self._offers.items()}
        other._stale = {key: set(nodes) for key, nodes in self._stale.items()}
        other._totals, other.shared_gpus = dict(self._totals), dict(self.shared_gpus)
        other._booked_bytes = dict(self._booked_bytes)
        return other

    def claim(self, devices: Iterable[Device]) -> tuple[Device, ...]:
        """Take those of the devices that are free. A CPU device is granted even if its node is now short of cores.

        Returns:
            The claimed devices, as the current inventory describes them.
        """
        claimed = []
        for device in devices:
            if device.node not in self.nodes:
                continue
            if device.kind is DeviceKind.CPU:
                if device.name in self._cpu_names[device.node]:
                    continue
                self.take([device])
                ceiling = max(device.memory_bytes, get_memory_ceiling(self.nodes[device.node]))
                claimed.append(replace(device, memory_bytes=ceiling))
            elif device.share is not None:
                claimed += self._claim_share(device)
            elif (existing := self._gpus[device.node].get(device.name)) is not None and _is_same_gpu(existing, device):
                self.take([existing])
                claimed.append(existing)
        return tuple(claimed)

    def _claim_share(self, share: Device) -> tuple[Device, ...]:
        """Take a share if its GPU is free or shared by the same namespace. Its pod exists, so it need not fit."""
        node, name = share.gpu_slot
        gpu, others = self.shared_gpus.get(share.gpu_slot) or (self._gpus[node].get(name), ())
        if gpu is None or not _is_same_gpu(gpu, share):
            return ()
        if any(other.tenant != share.tenant or other.name == share.name for other in others):
            return ()
        current = replace(gpu, name=share.name, memory_bytes=share.memory_bytes, share=share.share)
        self.take([current])
        return (current,)

    def is_free(self, device: Device) -> bool:
        """Return whether a GPU is free or, for a CPU device, whether its node exists."""
        if device.node not in self.nodes:
            return False
        if device.kind is DeviceKind.CPU:
            return True
        _, gpu_name = device.gpu_slot
        return gpu_name in self._gpus[device.node]

    def take(self, devices: Iterable[Device]) -> None:
        """Allocate free devices."""
        for device in devices:
            if device.kind is DeviceKind.CPU:
                self._adjust_cpu(device, -1)
                self._cpu_names[device.node].add(device.name)
            elif device.share is not None:
                gpu, shares = self.shared_gpus.get(device.gpu_slot) or (self._gpus[device.node][device.share.gpu], ())
                self.take(() if shares else (gpu,))
                self.shared_gpus[device.gpu_slot] = GpuShares(gpu, (*shares, device))
            else:
                del self._gpus[device.node][device.name]
                self._kinds[device.node][device_class(device)] -= 1
            self._set_booked_bytes(device, self._requested_bytes[device.node, device.name])

    def release(self, devices: Iterable[Device]) -> None:
        """Release devices."""
        for device in devices:
            if device.kind is DeviceKind.CPU:
                self._adjust_cpu(device, 1)
                self._cpu_names[device.node].discard(device.name)
            elif device.share is not None:
                gpu, shares = self.shared_gpus.pop(device.gpu_slot)
                others = tuple(other for other in shares if other.name != device.name)
                if others:
                    self.shared_gpus[device.gpu_slot] = GpuShares(gpu, others)
                else:
                    self.release([gpu])
            else:
                self._gpus[device.node][device.name] = device
                kinds, kind = self._kinds[device.node], device_class(device)
                kinds[kind] = kinds.get(kind, 0) + 1
            self._set_booked_bytes(device, 0)

    def is_idle(self, node: str) -> bool:
        """Return whether all devices of a node are free."""
        return len(self._gpus[node]) == len(self.nodes[node].devices) and not self._cpu_names[node]

    def book_millis(self, node: str, millis: int) -> None:
        """Book millicores that a pod requests besides its devices. A negative value releases them."""
        self._millis[node] -= millis
        self._invalidate(node)

    def book_memory(self, devices: Sequence[Device], size: int) -> None:
        """Raise the memory that is booked with the allocated devices of one pod to `size` bytes."""
        first = devices[0]
        missing = max(0, size - self.get_booked_bytes(devices))
        self._set_booked_bytes(first, self.get_booked_bytes([first]) + missing)

    def get_booked_bytes(self, devices: Iterable[Device]) -> int:
        """Return the host memory that becomes free with these devices."""
        return sum(self._booked_bytes.get((device.node, device.name), 0) for device in devices)

    def _set_booked_bytes(self, device: Device, size: int) -> None:
        slot = device.node, device.name
        self._bytes[device.node] += self._booked_bytes.get(slot, 0) - size
        self._booked_bytes[slot] = size
        self._invalidate(device.node)

    def add_pods(self, nodes: Iterable[str], millis: int) -> None:
        """Book a new pod on each node, with the millicores that it requests besides its devices."""
        for node in nodes:
            self._pods[node] -= 1
            self.book_millis(node, millis)

    def has_capacity(self, node: str, millis: int, size: int) -> bool:
        """Return whether a node has this many millicores and bytes free."""
        return self._millis[node] >= millis and self._bytes[node] >= size

    def can_add_pod(self, node: str, millis: int, size: int) -> bool:
        """Return whether a node accepts one more pod with this many millicores and bytes."""
        return self._pods[node] > 0 and self.has_capacity(node, millis, size)

    def get_free(self, node: str, constraints: NodeConstraints) -> tuple[int, int]:
        """Return a node's free millicores and bytes, including those of occupants that may be preempted."""
        millis, size = self._millis[node], self._bytes[node]
        for occupant in filter(constraints.can_preempt, self.nodes[node].occupants):
            millis, size = millis + occupant.millis, size + occupant.memory_bytes
        return millis, size

    def has_stated_cpu(self, request: DeviceRequest, node: str, replaced: Iterable[Device] = ()) -> bool:
        """Return whether a node meets the spec's CPU request, once our pod on the `replaced` devices is gone."""
        free_millis, _ = self.get_free(node, request.constraints)
        pods = (self._pods_by_slot.get(device.gpu_slot) for device in replaced if device.node == node)
        freed_millis = max((pod.requests.get("cpu", 0) for pod in pods if pod is not None), default=0)
        return request.host.stated_millis <= max(0, free_millis) + freed_millis

    def is_used_by(self, slot: Slot, namespace: str) -> bool:
        """Return whether one of our pods in the namespace holds the device, or a share of it."""
        pod = self._pods_by_slot.get(slot)
        return pod is not None and pod.namespace == namespace

    def get_occupant(self, device: Device) -> Occupant | None:
        """Return the other workload's pod that holds a device, if any."""
        return next((one for one in self.nodes[device.node].occupants if device.name in one.devices), None)

    def get_utilization(self, name: str) -> float:
        """Return the used fraction of a node's GPUs or, if it has none, of its cores."""
        node = self.nodes[name]
        if not node.devices:
            return 1 - self._millis[name] / max(1, node.cpu_millis)
        return (len(node.devices) - len(self._gpus[name]) + node.foreign_gpus) / node.total_gpus

    def count_free(
        self, node: str, constraints: NodeConstraints, millis: int = 0, size: int = 0, gpu_millis: int = 0
    ) -> Counter[DeviceClass]:
        """Count a node's free devices by class, after setting aside `millis` millicores and `size` bytes for a pod.

        The GPU count is limited so that each GPU gets `gpu_millis` host millicores.
        """
        found: Counter[DeviceClass] = Counter()
        left, free_bytes = self.get_free(node, constraints)
        left = left if constraints.millis is None else min(left, constraints.millis)
        limits = [max(0, left - millis) // gpu_millis] if gpu_millis else []
        if DeviceKind.GPU in constraints.kinds:
            gpus, kinds = self._gpus[node], self._kinds[node]
            blocked = self.nodes[node].closed_gpus
            for occupant in self.nodes[node].occupants:
                if not constraints.can_preempt(occupant):
                    blocked = blocked.union(occupant.devices)
            if blocked:
                kinds = _count_by_class(device for name, device in gpus.items() if name not in blocked)
            unsupported = constraints.explain_unsupported_gpus(self.nodes[node])
            for kind, count in kinds.items():
                if constraints.pinned and not kind.pinnable:
                    continue
                if kind.slots and not constraints.sharing:
                    continue
                count = min(count, constraints.gpu_quotas.get(kind.quota_name, count), *limits)
                if count > 0 and kind.type not in unsupported:
                    found[kind] = count
        memory = get_memory_ceiling(self.nodes[node]) if DeviceKind.CPU in constraints.kinds else 0
        if memory > 0 and free_bytes >= size:
            count = (left - millis) // (MILLIS * constraints.cores_per_device)
            if count > 0:
                type_ = make_cpu_type(constraints.cores_per_device, self.nodes[node].labels)
                found[DeviceClass(DeviceKind.CPU, type_, memory)] = count
        return found

    def offers(self, constraints: NodeConstraints, millis: int, size: int, gpu_millis: int = 0) -> Mapping[str, Offer]:
        """Return the offer of each node that can start a pod with this overhead.

        Offers are cached, since few of a thousand nodes change between two ensembles.
        """
        key = (constraints.key, millis, size, gpu_millis)
        offers = self._offers.setdefault(key, {})
        for name in self._stale.setdefault(key, set(self.nodes)):
            node = self.nodes[name]
            free_millis, free_bytes = self.get_free(name, constraints)
            schedulable = (
                self._pods[name] > 0
                and free_millis >= millis
                and free_bytes >= size
                and explain_unschedulable(node, constraints) is None
            )
            kinds = self.count_free(name, constraints, millis, size, gpu_millis) if schedulable else None
            has_gpu = kinds and any(kind.kind is DeviceKind.GPU for kind in kinds)
            if kinds and (has_gpu or not constraints.requires_gpu(node)):
                offers[name] = frozenset(kinds.items())
            else:
                offers.pop(name, None)
        self._stale[key].clear()
        return offers

    def offers_for_new_pod(self, request: DeviceRequest) -> Mapping[str, Offer]:
        """Return the offer of each node that can start a pod of the ensemble with its sidecars, and is not avoided."""
        host = request.host
        millis = host.pod_millis + host.overhead.millis
        size = host.pod_bytes + host.overhead.memory_bytes
        offers = self.offers(request.constraints, millis, size, host.gpu_millis)
        if host.stated_millis:
            offers = {name: offer for name, offer in offers.items() if self.has_stated_cpu(request, name)}
        if not request.avoided_nodes:
            return offers
        return {name: offer for name, offer in offers.items() if name not in request.avoided_nodes}

    def count_all_free(
        self, constraints: NodeConstraints, millis: int, size: int, gpu_millis: int = 0
    ) -> Counter[DeviceClass]:
        """Count the free devices of all existing nodes by class. See `offers` for the arguments."""
        key = (constraints.key, millis, size, gpu_millis)
        if key not in self._totals:
            offers = self.offers(constraints, millis, size, gpu_millis)
            self._totals[key] = sum_offers(offer for name, offer in offers.items() if self.nodes[name].pool is None)
        return self._totals[key]

    def pick(self, node: str, wanted: Mapping[DeviceClass, int], constraints: NodeConstraints) -> list[Device]:
        """Pick free devices of the given classes without allocating them: unoccupied ones first, then by name."""
        picked: list[Device] = []
        for kind, count in sorted(wanted.items()):
            if kind.kind is DeviceKind.CPU:
                held = self._cpu_names[node]
                own, cores = self.nodes[node], constraints.cores_per_device
                picked += build_cpu_devices(own, cores, free_millis=count * cores * MILLIS, held=held)
            else:
                closed = self.nodes[node].closed_gpus
                offered = (device for name, device in self._gpus[node].items() if name not in closed)
                alike = (device for device in offered if device_class(device) == kind)
                picked += sorted(alike, key=self._rank_gpu)[:count]
        return picked

    def free_gpus(self) -> tuple[Device, ...]:
        """Return all free GPUs, sorted by node and name."""
        return tuple(self._gpus[node][name] for node in sorted(self._gpus) for name in sorted(self._gpus[node]))

    def _rank_gpu(self, device: Device) -> tuple[float, tuple[str, int]]:
        occupant = self.get_occupant(device)
        return occupant.priority if occupant else -math.inf, _natural_sort_key(device.name)

    def _invalidate(self, node: str) -> None:
        self._totals.clear()
        for stale in self._stale.values():
            stale.add(node)

    def _adjust_cpu(self, device: Device, sign: int) -> None:
        self._millis[device.node] += sign * count_cores(device) * MILLIS


def _count_by_class(devices: Iterable[Device]) -> dict[DeviceClass, int]:
    return dict(Counter(map(device_class, devices)))


def _is_same_gpu(existing: Device, device: Device) -> bool:
    """Return whether this is the allocated GPU, and not another one that has taken its name."""
    alike = device.type in list_stored_device_types(existing.type)
    return alike and device.uuid == existing.uuid


def _natural_sort_key(name: str) -> tuple[str, int]:
    stem = re.sub(r"\d+$", "", name)
    return stem, int(name[len(stem) :] or 0)
