"""Explains in the status why a replica has no devices."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from dataclasses import replace

from ensemble_operator.api.remedies import MEMORY_REMEDY, QUOTA_REMEDY
from ensemble_operator.controller.decision import Shortfall
from ensemble_operator.controller.scheduler.ledger import DeviceClass, Ledger, Offer
from ensemble_operator.controller.scheduler.placement import HostMemoryError
from ensemble_operator.controller.scheduler.request import DeviceRequest
from ensemble_operator.inventory.builder import NOT_OFFERED
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import LABELS_REMEDY, MISSING_LABELS
from ensemble_operator.inventory.node import Node
from ensemble_operator.inventory.unpinned import is_unscheduled
from ensemble_operator.planner import PlanMember
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

_GIB = 2**30
_MAX_NOTES = 3
_EXCLUSION_REMEDIES = {
    "Tainted": "add the taint to spec.placement.tolerations",
    "NotSelected": "correct spec.placement.nodeSelector or affinity, or add a node that matches",
    "NotAdmitted": "add a node that matches, or change the namespace's policy or the RuntimeClass that adds this rule",
}
_HOST_CPU_NOTE = "each GPU also needs one host core in a pod with CPU devices, and half a core in other pods"


def explain_shortfall(request: DeviceRequest, free: Ledger, capacity: Ledger, error: EnsembleError) -> Shortfall:
    """Explain why an ensemble waits, e.g. "needs 2 devices of 40 GiB, the best node has 1 of 24 GiB".

    Args:
        free: The devices that are free for it.
        capacity: All devices, free or allocated.
        error: The planner's error for the closest candidate.
    """
    if isinstance(error, HostMemoryError):
        return Shortfall(str(error), MEMORY_REMEDY)
    usable = _usable_offers(request, capacity)
    has_profiles = all(member.profiles or member.pairs for member in request.members)
    if not usable or not has_profiles:
        return explain_no_devices(request.constraints, capacity, request.host.pod_millis, request.host.pod_bytes)
    if not isinstance(error, OutOfMemoryError):
        return Shortfall(str(error))
    if not any(free.has_stated_cpu(request, node) for node in free.nodes):
        message = f"its pod requests {request.host.stated_millis / MILLIS:g} cores, which no node has free"
        return Shortfall(message, "request less CPU in spec.placement.resources, or add a larger node")
    return _explain_missing_devices(request, free, usable, error)


def _explain_missing_devices(
    request: DeviceRequest, free: Ledger, usable: Counter[Offer], error: EnsembleError
) -> Shortfall:
    quota = _describe_quota(request.constraints)
    classes = {kind for kinds in usable for kind, _ in kinds}
    size, count = _estimate_need(request, classes)
    if size == 0:
        return Shortfall(str(error))
    if count > request.demand.max_devices:
        permitted = _format_devices(request.demand.max_devices)
        limit = f"spec.devices.max permits {permitted}; the members need {count} of {_format_gib(size)}"
        return Shortfall(limit, "raise spec.devices.max, or permit smaller batch sizes")
    count, left = max(count, request.demand.min_devices), _usable_offers(request, free)
    enough, _, best = max((_describe_offer(kinds, size) for kinds in left), default=(0, 0, "no free device"))
    held = _count_offered(usable) - _count_offered(left)
    others = f"; {_format_devices(held)} that it may use {'is' if held == 1 else 'are'} taken" if held > 0 else ""
    host_note = _describe_host_needs(request) if enough >= count else ""
    need = f"needs {_format_devices(count)} of {_format_gib(size)}, the best node has {best}"
    if not enough and all(kind.kind is DeviceKind.CPU for kind in classes):  # their size is only that of their node
        need = f"no node has the free cores for {_format_devices(count)}, and the memory for its members"
    is_over_quota = any(left < count for left in request.constraints.gpu_quotas.values())
    return Shortfall(f"{need}{others}{host_note}{quota}", QUOTA_REMEDY if is_over_quota else "")


def _describe_host_needs(request: DeviceRequest) -> str:
    """Return what else a pod needs, as the reason why it does not fit a node that has enough devices."""
    notes = []
    transform = request.problem.transform
    if transform is not None:
        size = _format_gib(transform.compute_memory(transform.count_workers(transform.cores)))
        notes.append(f"its transforms also need {size} of host memory and {transform.cores} CPU")
    if request.host.gpu_exclusive_millis:
        notes.append(_HOST_CPU_NOTE)
    return "".join(f"; {note}" for note in notes)


def explain_no_devices(constraints: NodeConstraints, capacity: Ledger, millis: int = 0, size: int = 0) -> Shortfall:
    """Explain why no node has a usable device: the excluded nodes by reason, and the notes on the others' GPUs.

    Args:
        capacity: All devices, free or allocated.
        millis: Millicores that a pod requests besides its devices.
        size: Bytes that a pod requests besides its devices.
    """
    excluded: Counter[str] = Counter()
    details: dict[str, set[str]] = defaultdict(set)
    notes: list[str] = []
    pools: dict[str, str] = {}
    for name, node in capacity.nodes.items():
        reason = _explain_exclusion(node, constraints)
        word, _, detail = (reason or "").partition(": ")
        if node.pool is not None:
            pools[node.pool] = _format_rejection(word or "NoRoom", 0, {detail} - {""})
        elif reason is not None:
            excluded[word] += 1
            details[word] |= {detail} - {""}
        elif not capacity.has_capacity(name, millis, size):
            excluded["NoRoom"] += 1
        else:
            notes += [f"{name}: {note}" for note in (*constraints.explain_unsupported_gpus(node).values(), *node.notes)]
            if _has_only_foreign_gpus(node, constraints):
                excluded["GpusInUse"] += 1
                details["GpusInUse"] = {"other workloads hold all their GPUs"}
    parts = ["no node has a device that it may use"]
    if excluded:
        rejections = (_format_rejection(word, nodes, details[word]) for word, nodes in sorted(excluded.items()))
        parts.append("nodes refused: " + ", ".join(rejections))
    if pools:
        parts.append("pools refused: " + ", ".join(f"{pool} {reason}" for pool, reason in sorted(pools.items())))
    more = [f"and {len(notes) - _MAX_NOTES} more nodes with such notes"] if len(notes) > _MAX_NOTES else []
    message = "; ".join([*parts, *notes[:_MAX_NOTES], *more]) + _describe_quota(constraints)
    return Shortfall(message, _choose_remedy(constraints, excluded, notes))


def explain_profiling_obstacle(
    stated: int | None, constraints: NodeConstraints, devices: Sequence[Device], capacity: Ledger
) -> Shortfall | None:
    """Return why no node would admit a profiling pod with the `stated` bytes even if it were empty, or None."""
    if is_unscheduled(devices):
        return explain_no_devices(constraints, capacity)
    if stated is None or not capacity.nodes or any(stated <= node.memory_bytes for node in capacity.nodes.values()):
        return None
    return Shortfall(f"its pods request {stated // 2**20:,} MiB of memory, which no node has", MEMORY_REMEDY)


def _choose_remedy(constraints: NodeConstraints, exclusions: Container[str], notes: Sequence[str]) -> str:
    if describe_exhausted_quota(constraints):
        return QUOTA_REMEDY
    remedies = [remedy for word, remedy in _EXCLUSION_REMEDIES.items() if word in exclusions]
    if any(MISSING_LABELS in note for note in notes):
        remedies.append(LABELS_REMEDY)
    if any(NOT_OFFERED in note for note in notes):
        remedies.append("check the node's device plugin or DRA driver")
    return "; or ".join(remedies)


def explain_skipped_gpus(constraints: NodeConstraints, nodes: Iterable[Node]) -> Shortfall | None:
    """Explain why an ensemble cannot use GPUs that its spec allows. Return None if it can use any, or none exist."""
    if DeviceKind.GPU not in constraints.kinds or not (constraints.can_use_gpus and constraints.has_cuda):
        return None
    notes = []
    exclusions = set()
    for node in nodes:
        exclusion = explain_unschedulable(node, constraints)
        is_deliberate = exclusion is not None and not exclusion.startswith("Tainted")
        if is_deliberate or not (node.devices or node.notes):
            continue
        unsupported = constraints.explain_unsupported_gpus(node)
        causes = [*unsupported.values(), *node.notes]
        if exclusion is not None:
            exclusions.add("Tainted")
            causes.append(exclusion)
        elif not causes and not describe_exhausted_quota(replace(constraints, millis=None)):
            return None
        notes.append(f"{node.name} ({'; '.join(causes) or 'no GPU quota is left'})")
    if not notes:
        return None
    remedy = _choose_remedy(replace(constraints, millis=None), exclusions, notes) or "make these GPUs usable"
    message = f"it runs on CPU, and skips the GPUs of {', '.join(notes[:_MAX_NOTES])}"
    return Shortfall(message, f"{remedy}; to stay on CPU, set spec.devices.kinds: [CPU]")


def _explain_exclusion(node: Node, constraints: NodeConstraints) -> str | None:
    """Return why no pod may start on a node, or on a planned one with its GPUs."""
    reason = explain_unschedulable(node, constraints)
    if reason is not None or node.pool is None:
        return reason
    unsupported = constraints.explain_unsupported_gpus(node)
    return f"UnsupportedGpu: {min(unsupported.values())}" if unsupported else None


def _has_only_foreign_gpus(node: Node, constraints: NodeConstraints) -> bool:
    """Return whether the ensemble could use the node's GPUs, if other workloads did not hold all of them."""
    occupied = sum(len(occupant.devices) for occupant in node.occupants)
    return DeviceKind.GPU in constraints.kinds and node.foreign_gpus > 0 and len(node.devices) <= occupied


def describe_exhausted_quota(constraints: NodeConstraints) -> str:
    """Return a clause with the namespace's remaining quota if that lacks a GPU or a CPU device, or an empty string."""
    lacks_cores = constraints.millis is not None and constraints.millis < MILLIS * constraints.cores_per_device
    return _describe_quota(constraints) if lacks_cores or 0 in constraints.gpu_quotas.values() else ""


def _describe_quota(constraints: NodeConstraints) -> str:
    """Return a clause with the namespace's remaining quota, or an empty string."""
    limits = [f"{left} GPUs of {name}" for name, left in sorted(constraints.gpu_quotas.items())]
    limits += [f"{constraints.millis / 1000:g} cores"] if constraints.millis is not None else []
    return f"; quotas leave its namespace {' and '.join(limits)}" if limits else ""


def _format_rejection(word: str, count: int, details: set[str]) -> str:
    """Format a node count with its reason and details, e.g. "3 NotSelected (pool is not gpu)"."""
    text = "; ".join(sorted(details)[:_MAX_NOTES])
    many = f"{count} {word}" if count else word
    return f"{many} ({text})" if text else many


def _usable_offers(request: DeviceRequest, ledger: Ledger) -> Counter[Offer]:
    """Count the nodes by their offer of devices that the ensemble can use."""
    found: Counter[Offer] = Counter()
    offers = Counter(
        ledger.offers(
            request.constraints, request.host.pod_millis, request.host.pod_bytes, request.host.gpu_millis
        ).values()
    )
    profiled_types = {device_type for member in request.members for device_type in member.profiles}
    for offer, nodes in offers.items():
        usable = frozenset((kind, count) for kind, count in offer if kind.type in profiled_types)
        if usable:
            found[usable] += nodes
    return found


def _count_offered(offers: Counter[Offer]) -> int:
    return sum(count * nodes for offer, nodes in offers.items() for _, count in offer)


def _estimate_need(request: DeviceRequest, kinds: set[DeviceClass]) -> tuple[int, int]:
    """Estimate the device size in bytes and the device count at the smallest batch sizes, by first-fit decreasing."""
    least = sorted((_min_memory(member, kinds) for member in request.members), reverse=True)
    sufficient = sorted(kind.memory_bytes for kind in kinds if kind.memory_bytes >= least[0])
    size = sufficient[0] if sufficient else least[0]
    free: list[int] = []
    for need in least:
        at = next((i for i, space in enumerate(free) if space >= need), None)
        if at is None:
            free.append(size - need)
        else:
            free[at] -= need
    return size, len(free)


def _min_memory(member: PlanMember, kinds: set[DeviceClass]) -> int:
    sizes = []
    for kind in kinds:
        if profile := member.profiles.get(kind.type):
            sizes += [point.memory_bytes for point in profile.points]
    return min(sizes, default=0)


def _describe_offer(offer: Offer, size: int) -> tuple[int, int, str]:
    """Return the number of large enough devices in an offer, the largest size, and a description."""
    enough = sum(count for kind, count in offer if kind.memory_bytes >= size)
    largest = max(kind.memory_bytes for kind, _ in offer)
    of_largest = sum(count for kind, count in offer if kind.memory_bytes == largest)
    return enough, largest, f"{enough or of_largest} of {_format_gib(largest)}"


def _format_devices(count: int) -> str:
    return f"{count} device" if count == 1 else f"{count} devices"


def _format_gib(size: int) -> str:
    """Format bytes as GiB, e.g. "40 GiB" or "0.5 GiB"."""
    value = size / _GIB
    return f"{math.ceil(value * 10) / 10:g} GiB"
