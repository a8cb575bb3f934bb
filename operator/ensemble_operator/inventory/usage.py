"""The record of a pod: what it takes of its node. It is small, as there may be ten thousand."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ensemble_operator.inventory.cpu import compute_pod_millis
from ensemble_operator.inventory.gpu_labels import is_slot
from ensemble_operator.inventory.node import parse_resource_list
from ensemble_runtime.config import core_count

DEVICES = "ensembles.dev/devices"
"""Annotation of our pods: the devices that they hold."""
MANAGER = "ensemble-operator"
CONTAINER = "runtime"
"""The container of our pods that does the work."""
_POD_OVERHEAD_BYTES = 2**30
"""What is planned for each pod besides its cores, at the least."""

MANAGED_BY = "app.kubernetes.io/managed-by"


@dataclass(frozen=True, slots=True)
class PodUsage:
    """A pod that takes something."""

    namespace: str
    name: str
    node: str
    """Where it runs; empty while it waits for the scheduler."""
    requests: Mapping[str, int]
    """CPU in thousandths of a core, all else whole."""
    holds: tuple[tuple[str, str], ...] | None = None
    """(node, device) of each device that a pod of ours holds, scheduled or not; None: the pod is not ours."""
    broken: tuple[tuple[str, str], ...] = ()
    """Those of them that its node reports as unhealthy."""
    beyond: Mapping[str, int] = field(default_factory=dict)
    """CPU and memory that a pod of ours asks for beyond what is planned for its devices, e.g. for a mesh's proxy."""
    daemon: bool = False
    """Whether every node of its kind has one."""


def parse_pod_usage(pod: Mapping[str, Any]) -> PodUsage | None:
    """What a pod takes; None where that is nothing: it has ended, or it is not ours and not scheduled yet."""
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    if (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed"):
        return None
    node = spec.get("nodeName") or ""
    holds = _parse_held_devices(metadata, node)
    if holds is None and not node:
        return None
    broken = _find_unhealthy_slots(holds or (), pod.get("status") or {})
    requests = _compute_pod_requests(spec)
    beyond = _compute_excess_requests(metadata, spec, requests) if holds is not None else {}
    daemon = any(owner.get("kind") == "DaemonSet" for owner in metadata.get("ownerReferences") or ())
    return PodUsage(metadata.get("namespace") or "", metadata["name"], node, requests, holds, broken, beyond, daemon)


def compute_injected_requests(pod: Mapping[str, Any]) -> tuple[int, int]:
    """Thousandths of a core and bytes that a pod of ours asks for besides its own container: what admission added."""
    spec = pod.get("spec") or {}
    total, own = _compute_pod_requests(spec), _get_runtime_requests(spec)
    return max(0, total.get("cpu", 0) - own["cpu"]), max(0, total.get("memory", 0) - own["memory"])


def collect_held_devices(pods: Iterable[PodUsage]) -> dict[str, frozenset[str]]:
    """The names of the sound devices that pods of ours hold, by node."""
    return _group_by_node(slot for pod in pods for slot in pod.holds or () if slot not in pod.broken)


def collect_broken_devices(pods: Iterable[PodUsage]) -> dict[str, frozenset[str]]:
    """The names of the broken devices that pods of ours hold, by node."""
    return _group_by_node(slot for pod in pods for slot in pod.broken)


def _parse_held_devices(metadata: Mapping[str, Any], node: str) -> tuple[tuple[str, str], ...] | None:
    """What a pod of ours holds; what was to come with a node is where the pod is."""
    if (metadata.get("labels") or {}).get(MANAGED_BY) != MANAGER:
        return None
    try:
        devices = json.loads((metadata.get("annotations") or {})[DEVICES])
        return tuple((node if node and d.get("awaits") else d["node"], d["name"]) for d in devices)
    except (KeyError, TypeError, ValueError, AttributeError):
        return None  # not written by us, so it counts by what it requests


def _get_runtime_requests(spec: Mapping[str, Any]) -> Counter[str]:
    """What the container asks for that does the work; of a pod without it, all that it asks for."""
    found = next((_parse_container_requests(c) for c in spec.get("containers") or () if c["name"] == CONTAINER), None)
    return Counter(_compute_pod_requests(spec)) if found is None else found


def _compute_excess_requests(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], requests: Mapping[str, int]
) -> dict[str, int]:
    """What is planned for a pod is the CPU for its devices, and the memory of its cores with something besides."""
    devices = json.loads((metadata.get("annotations") or {})[DEVICES])
    cores = sum(core_count(d.get("type", "cpu-1")) for d in devices if d.get("kind") == "CPU")
    millis = compute_pod_millis(cores, sum(d.get("kind") == "GPU" for d in devices))
    planned = _POD_OVERHEAD_BYTES + sum(d.get("memoryBytes", 0) for d in devices if d.get("kind") == "CPU")
    more = {"cpu": requests.get("cpu", 0) - millis, "memory": requests.get("memory", 0) - planned}
    return {name: amount for name, amount in more.items() if amount > 0}


def _group_by_node(slots: Iterable[tuple[str, str]]) -> dict[str, frozenset[str]]:
    found: dict[str, set[str]] = {}
    for node, device in slots:
        found.setdefault(node, set()).add(device)
    return {node: frozenset(names) for node, names in found.items()}


def _find_unhealthy_slots(holds: Iterable[tuple[str, str]], status: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """As many of a pod's anonymous devices as are unhealthy: which device has which name is unknown."""
    found: list[tuple[str, str]] = []
    for container in status.get("containerStatuses") or ():
        for resource in container.get("allocatedResourcesStatus") or ():
            alike = [slot for slot in holds if is_slot(slot[1], resource["name"])]
            sound = sum(device.get("health") != "Unhealthy" for device in resource.get("resources") or ())
            found += alike[sound:]
    return tuple(found)


def _compute_pod_requests(spec: Mapping[str, Any]) -> dict[str, int]:
    """What the scheduler counts: sidecars add to all that runs beside them, other init containers run one by one."""
    beside: Counter[str] = Counter()
    peak: Counter[str] = Counter()
    for container in spec.get("initContainers") or ():
        own = _parse_container_requests(container)
        if container.get("restartPolicy") == "Always":
            beside += own
            peak |= beside
        else:
            peak |= beside + own
    together = sum((_parse_container_requests(container) for container in spec.get("containers") or ()), beside)
    whole_pod = parse_resource_list(((spec.get("resources") or {}).get("requests")) or {})
    total = dict(peak | together) | whole_pod
    return dict(Counter(total) + Counter(parse_resource_list(spec.get("overhead") or {})))


def _parse_container_requests(container: Mapping[str, Any]) -> Counter[str]:
    return Counter(parse_resource_list((container.get("resources") or {}).get("requests") or {}))


# The record of a ResourceClaim: its allocated devices.


DeviceId = tuple[str, str, str]
"""Driver, pool and name of a published device."""


@dataclass(frozen=True, slots=True)
class ClaimUsage:
    """A claim that has devices."""

    namespace: str
    name: str
    ours: bool
    devices: frozenset[DeviceId]


def parse_claim_usage(claim: Mapping[str, Any]) -> ClaimUsage | None:
    """The devices of a ResourceClaim; None where it has none. Administrators' access reserves no device."""
    metadata = claim["metadata"]
    allocation = (claim.get("status") or {}).get("allocation") or {}
    results = (allocation.get("devices") or {}).get("results") or ()
    devices = frozenset((r["driver"], r["pool"], r["device"]) for r in results if not r.get("adminAccess"))
    if not devices:
        return None
    ours = (metadata.get("labels") or {}).get(MANAGED_BY) == MANAGER
    return ClaimUsage(metadata.get("namespace") or "", metadata["name"], ours, devices)


def collect_foreign_devices(claims: Iterable[ClaimUsage]) -> frozenset[DeviceId]:
    """The devices that claims of others have."""
    return frozenset(device for claim in claims if not claim.ours for device in claim.devices)
