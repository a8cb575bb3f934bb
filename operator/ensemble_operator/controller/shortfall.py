"""Why an ensemble has to wait, in the form "needs 2 devices of 40 GiB, the best node has 1 of 24 GiB"."""

from __future__ import annotations

import math
from collections import Counter, defaultdict

from ensemble_operator.controller.ledger import DeviceClass, Ledger, Offer
from ensemble_operator.controller.request import DeviceRequest
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.planner.problem import PlanMember
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

_GIB = 2**30
_MAX_NOTES = 3
_HOST_CPU_NOTE = "each GPU takes a core besides in a pod that has CPU devices, and half a one in a pod that has none"


def _explain_shortfall(request: DeviceRequest, free: Ledger, everything: Ledger, error: EnsembleError) -> str:
    """What a copy needs and what the cluster has.

    Args:
        request: The ensemble that waits.
        free: What is free for it.
        everything: All devices, free or held.
        error: What the planner said of the choice that came nearest.
    """
    there = _usable_offers(request, everything)
    if not there or not all(member.profiles or member.pairs for member in request.members):
        return explain_no_devices(request.terms, everything, request.pod_millis, request.pod_bytes)
    if not isinstance(error, OutOfMemoryError):
        return str(error)
    size, count = _estimate_need(request, {kind for kinds in there for kind, _ in kinds})
    if size == 0:
        return str(error)
    if count > request.most:
        limit = (
            f"spec.devices.max permits {_format_devices(request.most)}; the members need {count} of {_format_gib(size)}"
        )
        return f"{limit}: raise it, or permit smaller batch sizes"
    left = _usable_offers(request, free)
    enough, _, best = max((_describe_offer(kinds, size) for kinds in left), default=(0, 0, "no free device"))
    held = _count_offered(there) - _count_offered(left)
    others = f"; {_format_devices(held)} that it may use {'is' if held == 1 else 'are'} taken" if held > 0 else ""
    drives = f"; {_HOST_CPU_NOTE}" if enough >= count and request.gpu_beside_millis else ""
    return f"needs {_format_devices(count)} of {_format_gib(size)}, the best node has {best}{others}{drives}"


def explain_no_devices(terms: NodeConstraints, everything: Ledger, millis: int = 0, size: int = 0) -> str:
    """Why no node has a device for an ensemble: how many are refused for which reason, and what the others' GPUs lack.

    Args:
        terms: What the ensemble asks of nodes.
        everything: All devices, free or held.
        millis: Thousandths of a core that a pod wants besides its devices.
        size: Bytes that it wants besides them.
    """
    refused: Counter[str] = Counter()
    details: dict[str, set[str]] = defaultdict(set)
    notes: list[str] = []
    pools: dict[str, str] = {}
    for name, node in everything.nodes.items():
        reason = explain_unschedulable(node, terms)
        word, _, detail = (reason or "").partition(": ")
        if node.pool is not None:
            pools[node.pool] = _format_rejection(word or "NoRoom", 0, {detail} - {""})
        elif reason is not None:
            refused[word] += 1
            details[word] |= {detail} - {""}
        elif not everything.room(name, millis, size):
            refused["NoRoom"] += 1
        else:
            notes += [f"{name}: {note}" for note in node.notes]
    parts = ["no node has a device that it may use"]
    if refused:
        parts.append(
            "nodes refused: " + ", ".join(_format_rejection(*one, details[one[0]]) for one in sorted(refused.items()))
        )
    if pools:
        parts.append("pools refused: " + ", ".join(f"{pool} {reason}" for pool, reason in sorted(pools.items())))
    limits = [f"{terms.gpus} GPUs"] if terms.gpus is not None else []
    limits += [f"{terms.millis / 1000:g} cores"] if terms.millis is not None else []
    if limits:
        parts.append(f"quotas leave its namespace {' and '.join(limits)}")
    more = [f"and {len(notes) - _MAX_NOTES} more nodes with such notes"] if len(notes) > _MAX_NOTES else []
    return "; ".join([*parts, *notes[:_MAX_NOTES], *more])


def _format_rejection(word: str, count: int, details: set[str]) -> str:
    """How many nodes for one reason, with what is behind it: 3 NotSelected (pool is not gpu)."""
    told = "; ".join(sorted(details)[:_MAX_NOTES])
    many = f"{count} {word}" if count else word
    return f"{many} ({told})" if told else many


def _usable_offers(request: DeviceRequest, ledger: Ledger) -> Counter[Offer]:
    """What nodes offer of what the ensemble can use, and how many nodes offer just that."""
    found: Counter[Offer] = Counter()
    offers = Counter(ledger.offers(request.terms, request.pod_millis, request.pod_bytes, request.gpu_millis).values())
    for offer, nodes in offers.items():
        usable = frozenset((k, c) for k, c in offer if any(k.type in m.profiles for m in request.members))
        if usable:
            found[usable] += nodes
    return found


def _count_offered(offers: Counter[Offer]) -> int:
    return sum(count * nodes for offer, nodes in offers.items() for _, count in offer)


def _estimate_need(request: DeviceRequest, kinds: set[DeviceClass]) -> tuple[int, int]:
    """Bytes and number of devices that hold the members at their smallest batch sizes: first fit, largest first."""
    least = sorted((_min_memory(member, kinds) for member in request.members), reverse=True)
    roomy = sorted(kind.memory_bytes for kind in kinds if kind.memory_bytes >= least[0])
    size = roomy[0] if roomy else least[0]
    free: list[int] = []
    for need in least:
        at = next((i for i, room in enumerate(free) if room >= need), None)
        if at is None:
            free.append(size - need)
        else:
            free[at] -= need
    return size, len(free)


def _min_memory(member: PlanMember, kinds: set[DeviceClass]) -> int:
    sizes = (p.memory_bytes for kind in kinds if (f := member.profiles.get(kind.type)) for p in f.points)
    return min(sizes, default=0)


def _describe_offer(offer: Offer, size: int) -> tuple[int, int, str]:
    """How many devices of a node are large enough, its largest device, and both in words."""
    enough = sum(count for kind, count in offer if kind.memory_bytes >= size)
    largest = max(kind.memory_bytes for kind, _ in offer)
    count = enough or sum(c for kind, c in offer if kind.memory_bytes == largest)
    return enough, largest, f"{count} of {_format_gib(largest)}"


def _format_devices(count: int) -> str:
    return f"{count} device" if count == 1 else f"{count} devices"


def _format_gib(size: int) -> str:
    """Bytes in GiB: 40 GiB, 0.5 GiB."""
    value = size / _GIB
    return f"{math.ceil(value * 10) / 10:g} GiB"
