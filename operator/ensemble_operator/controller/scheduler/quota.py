"""Accounts for ResourceQuotas, in the same way for GPUs of the device plugin and of DRA drivers.

With DRA, the API server admits a pod beyond the quota and rejects only its claim. Such a pod stays pending, so the
scheduler must not plan it, or preempt for it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from ensemble_operator.controller.decision import ClusterIndex
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.request import DeviceRequest
from ensemble_operator.inventory.cpu import MILLIS, compute_pod_millis, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.slices import DriverSchema
from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_operator.inventory.usage import DeviceId
from ensemble_operator.manifests.resource_limits import CPU, DEVICE_QUOTA_SUFFIX, ResourceLimits, merge_limits
from ensemble_runtime.config import DeviceKind


def get_gpu_quota_name(gpu: Device) -> str:
    """Return the name of the quota that counts a GPU.

    This is the device plugin's resource, the DRA driver for its default DeviceClass, or another DeviceClass.
    """
    return gpu.device_class or gpu.driver or GPU


@dataclass(frozen=True, slots=True)
class QuotaLeft:
    """The quota that a namespace has left for further pods."""

    gpus: Mapping[str, int] = field(default_factory=dict)
    """See `NodeConstraints.gpu_quotas`."""
    millis: int | None = None
    unclaimable: frozenset[Slot] = frozenset()
    """The DRA devices of unscheduled pods beyond the quota. Their claims are rejected, so they must be released."""


def compute_quota_left(cluster: ClusterIndex, drivers: Mapping[str, DriverSchema]) -> dict[str, QuotaLeft]:
    """Return the remaining quota of each namespace that has one."""
    quotas: dict[str, list[ResourceLimits]] = defaultdict(list)
    for (namespace, _), quota in cluster.state.quotas.items():
        quotas[namespace].append(quota)
    if not quotas:
        return {}
    usage = _QuotaUsage(cluster, drivers)
    return {namespace: usage.subtract_from(merge_limits(limits), namespace) for namespace, limits in quotas.items()}


class _QuotaUsage:
    """The usage that pods and claims show. A ResourceQuota's status may not count the newest ones yet."""

    def __init__(self, cluster: ClusterIndex, drivers: Mapping[str, DriverSchema]) -> None:
        self._drivers = drivers
        self._requests: dict[str, Counter[str]] = defaultdict(Counter)
        self._claimed: dict[tuple[str, str], dict[Slot, bool]] = defaultdict(dict)
        """By namespace and DeviceClass, each device and whether it is allocated already."""
        classes: dict[Slot, str] = {}
        slots: dict[DeviceId, Slot] = {}
        for part in cluster.state.slices.values():
            schema = drivers.get(part.driver)
            if schema is None:
                continue
            for device in part.devices:
                other_class = schema.device_classes.get(device.attributes.get(schema.kind, ""))
                classes[device.node, device.name] = other_class or schema.device_class or part.driver
                slots[part.driver, part.pool, device.name] = device.node, device.name
        for pod in cluster.usages:
            self._requests[pod.namespace].update(pod.requests)
            for slot in classes.keys() & (pod.holds or ()):
                self._add_claim(pod.namespace, classes[slot], slot, is_allocated=bool(pod.node))
        for claim in cluster.state.claims.values():
            for slot in (slots[device] for device in claim.devices if device in slots):
                self._add_claim(claim.namespace, classes[slot], slot, is_allocated=True)

    def _add_claim(self, namespace: str, device_class: str, slot: Slot, *, is_allocated: bool) -> None:
        devices = self._claimed[namespace, device_class]
        devices[slot] = is_allocated or devices.get(slot, False)  # the pods that share a GPU have one claim

    def subtract_from(self, limits: ResourceLimits, namespace: str) -> QuotaLeft:
        """Return what the usage of a namespace leaves of its quota."""
        gpus: dict[str, int] = {}
        unclaimable: list[Slot] = []
        for resource, hard in limits.hard.items():
            if not resource.endswith(DEVICE_QUOTA_SUFFIX):
                continue
            device_class = resource.removesuffix(DEVICE_QUOTA_SUFFIX)
            devices = self._claimed[namespace, device_class]
            names = [name for name, schema in self._drivers.items() if schema.device_class == device_class]
            gpus |= dict.fromkeys((device_class, *names), _subtract(limits, resource, len(devices)))
            pending = sorted(slot for slot, is_allocated in devices.items() if not is_allocated)
            allocated = len(devices) - len(pending)
            unclaimable += pending[max(0, hard - allocated) :]
        requests = self._requests[namespace]
        if GPU in limits.hard:
            gpus[GPU] = _subtract(limits, GPU, requests[GPU])
        if limits.hard.get(GPU) == 0:  # a namespace without GPUs gets none through DRA, unless a quota grants them
            other_classes = (name for schema in self._drivers.values() for name in schema.device_classes.values())
            gpus = dict.fromkeys((*self._drivers, *other_classes), 0) | gpus
        millis = _subtract(limits, CPU, requests[CPU]) if CPU in limits.hard else None
        return QuotaLeft(gpus, millis, frozenset(unclaimable))


def _subtract(limits: ResourceLimits, resource: str, used: int) -> int:
    return max(0, min(limits.most[resource], limits.hard[resource] - used))


def refund_pod_quota(request: DeviceRequest, devices: Iterable[Device]) -> DeviceRequest:
    """Return the request with the quota that becomes free when its pods on these devices are gone."""
    constraints = request.constraints
    used = [device for device in devices if (device.node, device.name) in request.holdings.pod_slots]
    gpus = Counter(get_gpu_quota_name(device) for device in used if device.kind is DeviceKind.GPU)
    gpu_quotas = {name: left + gpus[name] for name, left in constraints.gpu_quotas.items()}
    millis = constraints.millis
    if millis is not None and used:
        millis += compute_pod_millis(sum(map(count_cores, used)), gpus.total()) + request.host.overhead.millis
    return replace(request, constraints=replace(constraints, gpu_quotas=gpu_quotas, millis=millis))


@dataclass
class QuotaLedger:
    """The quota that one allocation has spent on devices which have no pod yet."""

    gpus: dict[tuple[str, str], Counter[Slot]] = field(default_factory=lambda: defaultdict(Counter))
    """By namespace and quota name, the number of replicas on each GPU. A GPU counts once, however many share it."""
    millis: Counter[str] = field(default_factory=Counter)
    """By namespace."""

    def clone(self) -> QuotaLedger:
        """Return an independent copy for trial allocations."""
        gpus = defaultdict(Counter, {key: slots.copy() for key, slots in self.gpus.items()})
        return QuotaLedger(gpus, self.millis.copy())

    def charge(
        self, request: DeviceRequest, devices: Iterable[Device], sign: int, is_used_by: Callable[[Slot, str], bool]
    ) -> None:
        """Count devices that have no pod yet against the namespace's quota (`sign` 1), or refund them (-1).

        `is_used_by` returns whether a pod of a namespace is on a GPU already.
        """
        if not request.constraints.gpu_quotas and request.constraints.millis is None:
            return
        namespace = request.namespace
        new = [device for device in devices if not _has_pod(request, device)]
        gpus = [device for device in new if device.kind is DeviceKind.GPU]
        for gpu in gpus:
            has_shared_claim = gpu.share is not None and gpu.driver is not None
            if has_shared_claim and is_used_by(gpu.gpu_slot, namespace):
                continue
            slot = gpu.gpu_slot if has_shared_claim else (gpu.node, gpu.name)
            self.gpus[namespace, get_gpu_quota_name(gpu)][slot] += sign
        if new:
            self.millis[namespace] += sign * compute_pod_millis(sum(map(count_cores, new)), len(gpus))

    def limit(self, request: DeviceRequest) -> DeviceRequest:
        """Return the request with the quota that the namespace's allocated replicas leave.

        A quota that exceeds the needs of one replica is dropped, so that more requests share their cached offers.
        """
        constraints = request.constraints
        if not constraints.gpu_quotas and constraints.millis is None:
            return request
        max_devices = request.demand.max_devices
        gpu_quotas = {}
        for name, quota in constraints.gpu_quotas.items():
            spent = len(+self.gpus[request.namespace, name])
            if quota - spent < max_devices:
                gpu_quotas[name] = max(0, quota - spent)
        millis = None
        if constraints.millis is not None:
            left = max(0, constraints.millis - self.millis[request.namespace])
            device_millis = max_devices * constraints.cores_per_device * MILLIS
            if left < device_millis + request.host.pod_millis + request.host.overhead.millis:
                millis = left
        return replace(request, constraints=replace(constraints, gpu_quotas=gpu_quotas, millis=millis))


def _has_pod(request: DeviceRequest, device: Device) -> bool:
    slots = request.holdings.pod_slots
    return (device.node, device.name) in slots or (ANY_NODE, device.name) in slots
