"""Compact records of the resources that pods and ResourceClaims use. A cluster may have ten thousand pods."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from ensemble_operator.inventory.cpu import compute_pod_millis
from ensemble_operator.inventory.gpu_labels import is_slot, select_gpu_requests
from ensemble_operator.inventory.node import parse_resource_list
from ensemble_runtime.config import core_count

DEVICES = "ensembles.dev/devices"
"""The annotation that lists the devices that one of our pods holds."""
MANAGER = "ensemble-operator"
CONTAINER = "runtime"
"""The name of the main container in our pods."""
DOWNLOAD_CONTAINER = "fetch-updates"
"""The prefix of the sidecars that download private files."""
UPLOAD_CONTAINER = "upload-predictions"
"""The name of the sidecar that uploads the prediction log."""
MANAGED_BY = "app.kubernetes.io/managed-by"
SHARED_GPU = "ensembles.dev/shared-gpu"
"""The label of a ResourceClaim that several of our pods use."""


@dataclass(frozen=True, slots=True)
class PodUsage:
    """The resources that a pod uses."""

    namespace: str
    name: str
    node: str
    """The node that it is bound to. It is empty while the pod is unscheduled."""
    requests: Mapping[str, int]
    """CPU is in millicores, and other resources are in bytes or devices."""
    holds: tuple[tuple[str, str], ...] | None = None
    """The (node, device) pairs that our pod holds, even if unscheduled. It is None for other pods."""
    broken: tuple[tuple[str, str], ...] = ()
    """The held devices that the node reports as unhealthy."""
    beyond: Mapping[str, int] = field(default_factory=dict)
    """The resources that our pod requests beyond the plan, for example for a service mesh proxy."""
    daemon: bool = False
    """Whether a DaemonSet owns the pod."""
    priority: int = 0
    nominated: bool = False
    """Whether kube-scheduler is preempting other pods for it."""
    consistent: bool = True
    """Whether our pod's node and GPU requests agree with its device annotation."""
    shares: bool = False
    """Whether our pod has only a share of the GPU that it holds."""
    share_name: str = ""

    def as_foreign(self) -> PodUsage | None:
        """Return the usage without trusting the device annotation, or None if the pod is unscheduled."""
        return replace(self, holds=None, broken=(), beyond={}, shares=False) if self.node else None


def parse_pod_usage(pod: Mapping[str, Any]) -> PodUsage | None:
    """Parse a pod's usage. Return None if it has finished, or if it is unscheduled and not ours."""
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    if (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed"):
        return None
    node, status = spec.get("nodeName") or "", pod.get("status") or {}
    devices = _parse_device_annotation(metadata)
    if devices is None and not node:
        return None
    requests = compute_pod_requests(spec)
    holds = None if devices is None else tuple(_resolve_slot(device, node) for device in devices)
    tenants = {d["tenant"] for d in devices or ()} - {None}
    return PodUsage(
        namespace=metadata.get("namespace") or "",
        name=metadata["name"],
        node=node,
        requests=requests,
        holds=holds,
        broken=_find_unhealthy_slots(holds or (), status),
        beyond=_compute_excess_requests(devices, requests) if devices is not None else {},
        daemon=any(owner.get("kind") == "DaemonSet" for owner in metadata.get("ownerReferences") or ()),
        priority=int(spec.get("priority") or 0),
        nominated=not node and bool(status.get("nominatedNodeName")),
        consistent=_is_consistent(devices or (), spec, requests) and tenants <= {metadata.get("namespace")},
        shares=bool(tenants),
        share_name=devices[0]["shareName"] if devices else "",
    )


def _resolve_slot(device: Mapping[str, Any], bound_node: str) -> tuple[str, str]:
    """Return a device's node and name. Devices of a planned node move to the node that the pod is bound to."""
    if bound_node and device.get("awaits"):
        return bound_node, device["name"]
    return device["node"], device["name"]


def _is_consistent(devices: Iterable[Mapping[str, Any]], spec: Mapping[str, Any], requests: Mapping[str, int]) -> bool:
    """Return whether a pod requests the GPUs in its annotation, and is not bound to another node than theirs."""
    real = [device for device in devices if device.get("kind") in ("GPU", "CPU")]
    gpus = [device for device in real if device["kind"] == "GPU"]
    dra_gpus = sum(bool(gpu.get("driver")) for gpu in gpus)
    plugin_gpus = len(gpus) - dra_gpus
    if plugin_gpus > sum(select_gpu_requests(requests).values()):
        return False
    if dra_gpus and not spec.get("resourceClaims"):
        return False
    return all(device.get("awaits") or spec.get("nodeName") in (None, "", device["node"]) for device in real)


def compute_injected_requests(pod: Mapping[str, Any]) -> tuple[int, int]:
    """Return the millicores and bytes that admission added to one of our pods, for example for a sidecar."""
    spec = pod.get("spec") or {}
    total, own = compute_pod_requests(spec), _get_runtime_requests(spec)
    for container in spec.get("initContainers") or ():
        if container["name"].startswith((UPLOAD_CONTAINER, DOWNLOAD_CONTAINER)):
            own += _parse_container_requests(container)
    return max(0, total.get("cpu", 0) - own["cpu"]), max(0, total.get("memory", 0) - own["memory"])


def collect_held_devices(pods: Iterable[PodUsage]) -> dict[str, frozenset[str]]:
    """Return the names of the healthy devices that our pods hold, by node."""
    healthy = []
    for pod in pods:
        for slot in pod.holds or ():
            if slot not in pod.broken:
                healthy.append(slot)
    return _group_by_node(healthy)


def collect_broken_devices(pods: Iterable[PodUsage]) -> dict[str, frozenset[str]]:
    """Return the names of the unhealthy devices that our pods hold, by node."""
    return _group_by_node(slot for pod in pods for slot in pod.broken)


def _parse_device_annotation(metadata: Mapping[str, Any]) -> list[Mapping[str, Any]] | None:
    """Return the devices in our pod's annotation, with `cores` as a count, or None if it is not ours or malformed."""
    if (metadata.get("labels") or {}).get(MANAGED_BY) != MANAGER:
        return None
    try:
        return [
            {
                **d,
                "node": str(d["node"]),
                "name": str(d["name"]),
                "tenant": d["share"]["ensemble"].partition("/")[0] if "share" in d else None,
                "memoryBytes": int(d.get("memoryBytes", 0)),
                "shareName": str(d["share"].get("name", "")) if "share" in d else "",
                "cores": core_count(d.get("type", "cpu-1")) if d.get("kind") == "CPU" else 0,
            }
            for d in json.loads((metadata.get("annotations") or {})[DEVICES])
        ]
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError):
        return None  # only the pod's requests count


def _get_runtime_requests(spec: Mapping[str, Any]) -> Counter[str]:
    """Return the requests of the main container, or those of the whole pod if it has none."""
    found = next((_parse_container_requests(c) for c in spec.get("containers") or () if c["name"] == CONTAINER), None)
    return Counter(compute_pod_requests(spec)) if found is None else found


def _compute_excess_requests(devices: list[Mapping[str, Any]], requests: Mapping[str, int]) -> dict[str, int]:
    """Return the resources that a pod requests beyond the amounts that are booked with its devices."""
    cores = sum(d["cores"] for d in devices)
    millis = compute_pod_millis(cores, sum(d.get("kind") == "GPU" for d in devices))
    more = {"cpu": requests.get("cpu", 0) - millis}
    if not any(device.get("kind") in ("GPU", "CPU") for device in devices):
        more["memory"] = requests.get("memory", 0)  # the memory of other pods is booked with their devices
    for resource, count in select_gpu_requests(requests).items():
        more[resource] = count - sum(not d.get("driver") and is_slot(d["name"], resource) for d in devices)
    return {name: amount for name, amount in more.items() if amount > 0}


def _group_by_node(slots: Iterable[tuple[str, str]]) -> dict[str, frozenset[str]]:
    found: dict[str, set[str]] = {}
    for node, device in slots:
        found.setdefault(node, set()).add(device)
    return {node: frozenset(names) for node, names in found.items()}


def _find_unhealthy_slots(holds: Iterable[tuple[str, str]], status: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """Return as many of a pod's slots as it has unhealthy devices. The kubelet does not say which ones they are."""
    found: list[tuple[str, str]] = []
    for container in status.get("containerStatuses") or ():
        for resource in container.get("allocatedResourcesStatus") or ():
            alike = [slot for slot in holds if is_slot(slot[1], resource["name"])]
            healthy = sum(device.get("health") != "Unhealthy" for device in resource.get("resources") or ())
            found += alike[healthy:]
    return tuple(found)


def compute_quota_usage(spec: Mapping[str, Any]) -> dict[str, int]:
    """Return what a ResourceQuota counts for a pod, by names such as `limits.memory`."""
    usage = {}
    for kind in ("requests", "limits"):
        for resource, amount in compute_pod_requests(spec, kind).items():
            usage[f"{kind}.{resource}"] = amount
    return usage


def compute_pod_requests(spec: Mapping[str, Any], kind: str = "requests") -> dict[str, int]:
    """Compute a pod's effective requests as the scheduler does: sidecars add up, and init containers run in turn."""
    sidecars: Counter[str] = Counter()
    peak: Counter[str] = Counter()
    for container in spec.get("initContainers") or ():
        own = _parse_container_requests(container, kind)
        if container.get("restartPolicy") == "Always":
            sidecars += own
            peak |= sidecars
        else:
            peak |= sidecars + own
    together = sum((_parse_container_requests(container, kind) for container in spec.get("containers") or ()), sidecars)
    whole_pod = parse_resource_list(((spec.get("resources") or {}).get(kind)) or {})
    total = dict(peak | together) | whole_pod
    return dict(Counter(total) + Counter(parse_resource_list(spec.get("overhead") or {})))


def _parse_container_requests(container: Mapping[str, Any], kind: str = "requests") -> Counter[str]:
    return Counter(parse_resource_list((container.get("resources") or {}).get(kind) or {}))


@dataclass(frozen=True, slots=True)
class PriorityClass:
    """The relevant fields of a PriorityClass. The defaults apply to pods without one."""

    value: int = 0
    preempts: bool = True
    """False if its `preemptionPolicy` is Never."""
    is_default: bool = False


def parse_priority_class(body: Mapping[str, Any]) -> PriorityClass:
    """Parse a PriorityClass."""
    return PriorityClass(int(body["value"]), body.get("preemptionPolicy") != "Never", bool(body.get("globalDefault")))


DeviceId = tuple[str, str, str]
"""The driver, pool and name of a published device."""


@dataclass(frozen=True, slots=True)
class ClaimUsage:
    """An allocated ResourceClaim, or one for a shared GPU."""

    namespace: str
    name: str
    ours: bool
    devices: frozenset[DeviceId]
    pod: str = ""
    """The name of the pod that owns it, if any."""
    shared: bool = False
    """Whether it is the claim of a shared GPU. Only such a claim has the following fields."""
    users: frozenset[str] = frozenset()
    """The names of the pods for which it is reserved."""
    owners: frozenset[str] = frozenset()
    """The UIDs of its owners."""
    deleting: bool = False


def parse_claim_usage(claim: Mapping[str, Any]) -> ClaimUsage | None:
    """Parse a ResourceClaim. Return None if it is not shared and reserves no device; admin access reserves none."""
    metadata = claim["metadata"]
    status = claim.get("status") or {}
    allocation = status.get("allocation") or {}
    results = (allocation.get("devices") or {}).get("results") or ()
    devices = frozenset((r["driver"], r["pool"], r["device"]) for r in results if not r.get("adminAccess"))
    ours = (metadata.get("labels") or {}).get(MANAGED_BY) == MANAGER
    if ours and SHARED_GPU in metadata["labels"]:
        users = status.get("reservedFor") or ()
        owners = metadata.get("ownerReferences") or ()
        return ClaimUsage(
            metadata.get("namespace") or "",
            metadata["name"],
            len(devices) <= 1,
            devices,
            shared=True,
            users=frozenset(user["name"] for user in users),
            owners=frozenset(owner["uid"] for owner in owners),
            deleting="deletionTimestamp" in metadata,
        )
    if not devices:
        return None
    pod = next((owner["name"] for owner in metadata.get("ownerReferences") or () if owner.get("kind") == "Pod"), "")
    return ClaimUsage(metadata.get("namespace") or "", metadata["name"], ours, devices, pod)


def collect_foreign_devices(claims: Iterable[ClaimUsage]) -> frozenset[DeviceId]:
    """Return the devices that are allocated to claims other than ours."""
    return frozenset(device for claim in claims if not claim.ours for device in claim.devices)
