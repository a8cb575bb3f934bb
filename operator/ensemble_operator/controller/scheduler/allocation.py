"""Allocates devices to ensembles, and plans each copy on them.

Ensembles come in the order of their rank: higher priority first, then the older. What a copy holds it keeps, unless
a higher priority with leave to preempt cannot be served otherwise. One that waits reserves what is free for it, so
that those behind it cannot overtake it for ever; one that could not be served even if all behind it gave way reserves
nothing. What is left at the end goes to copies that gain by it: they are planned on that alone, and start there beside
what serves. A copy that has lost devices and finds no others is stranded: what is left of it stays as it is.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from ensemble_operator.controller.scheduler.ledger import (
    DeviceClass,
    DeviceRequest,
    Ledger,
    Offer,
    Replica,
    ReplicaPlacement,
    device_class,
)
from ensemble_operator.controller.scheduler.placement import (
    Solve,
    can_improve,
    find_extra_devices,
    place_replica,
    plan_as_running,
    plan_on_devices,
    restrict_to_gpus,
    trim_to_limit,
    warm_started,
)
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable, must_leave
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import PlanMember
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

_MIN_GAIN = 1.1
"""A copy that runs gets other devices only for this factor, for its pods have to start anew."""


_NO_CPU_FALLBACK = "; it ran on GPUs, and goes to cores only where spec.devices.kinds names CPU"


@dataclass(frozen=True, slots=True)
class Grant:
    """The devices and plans of an ensemble."""

    plans: Mapping[int, Plan]
    """By the number of the copy; copies that have to wait are absent."""
    waiting: str | None = None
    """Why copies are absent."""
    preempted_by: str | None = None
    """The ensemble that preempted this one."""
    stranded: Mapping[int, Replica] = field(default_factory=dict)
    """Waiting copies whose devices are gone, e.g. with a node, and what they held."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """The allocation of all devices."""

    grants: Mapping[str, Grant]
    """By the ensembles' keys."""
    left: Ledger
    """Devices that are neither used nor reserved."""

    @property
    def free(self) -> tuple[Device, ...]:
        """The GPUs among them."""
        return self.left.free_gpus()


def allocate(
    requests: Iterable[DeviceRequest], inventory: Inventory | Ledger, solve: Solve, busy: Iterable[Device] = ()
) -> Allocation:
    """Allocate the devices; the order of the requests plays no part.

    Args:
        requests: The ensembles that want devices; one that is suspended or deleted is absent, and holds nothing.
        inventory: What there is, those devices included that pods of ours hold; or a ledger of it that is not changed.
        solve: The planner.
        busy: Devices that other pods of ours hold: those that profile, or go away.
    """
    everything = Ledger(inventory) if isinstance(inventory, Inventory) else inventory
    return _Allocator(sorted(requests, key=lambda r: r.rank), everything, solve, tuple(busy)).run()


@dataclass
class _EnsembleState:
    """What an ensemble holds and gets in this round."""

    request: DeviceRequest
    held: dict[int, Replica] = field(default_factory=dict)
    placed: dict[int, ReplicaPlacement] = field(default_factory=dict)
    kept: set[int] = field(default_factory=set)
    """Copies that stay on what they hold."""
    robbed: set[int] = field(default_factory=set)
    """Copies that have lost some of their devices to others."""
    stranded: dict[int, Replica] = field(default_factory=dict)
    waiting: str | None = None
    preempted_by: str | None = None

    @property
    def siblings(self) -> Counter[str]:
        """By node, how many copies are there."""
        holding = ({device.node for device in copy.devices} for copy in self.held.values())
        return Counter(node for nodes in (*holding, *(p.nodes for p in self.placed.values())) for node in nodes)


class _Allocator:
    """One round of allocation."""

    def __init__(self, ranked: list[DeviceRequest], everything: Ledger, solve: Solve, busy: tuple[Device, ...]) -> None:
        self._solve = solve
        self._everything, self._free = everything, everything.clone()
        for node, (gpus, cores) in _count_by_node(self._free.claim(busy)).items():
            if cores:  # as in the pods of those that hold both
                self._free.book(node, GPU_EXCLUSIVE_MILLIS * gpus, 0)
        self._states = [_EnsembleState(request) for request in ranked]

    def run(self) -> Allocation:
        serving = [state for state in self._states if not state.request.dry]
        for state in serving:
            self._claim_held(state)
        for position, state in enumerate(serving):
            self._serve(state, serving[position + 1 :])
        for state in serving:
            self._improve(state)
        for state in self._states:
            if state.request.dry:
                self._rehearse(state)
        grants = {
            s.request.key: Grant({i: s.placed[i].plan for i in sorted(s.placed)}, s.waiting, s.preempted_by, s.stranded)
            for s in self._states
        }
        return Allocation(grants, self._free)

    def _claim_held(self, state: _EnsembleState) -> None:
        """Give copies what they hold and can still use; by rank, should two hold the same device."""
        request, indices = state.request, state.request.indices
        for index, held in sorted(request.held.items()):
            if index not in indices:
                continue
            steady = index in request.steady
            there = [device for device in held.devices if self._may_stay(request, device, steady=steady)]
            got = self._free.claim(there)
            if any(self._everything.has(device) for device in {*there} - {*got}):
                state.robbed.add(index)
            state.held[index] = Replica(got, held.running, held.plan)
            self._book(request, state.held[index].devices, 1)

    def _may_stay(self, request: DeviceRequest, device: Device, *, steady: bool) -> bool:
        node, terms = self._free.nodes.get(device.node), request.terms
        bound = device.uuid is not None or device.kind is not DeviceKind.GPU or not terms.pinned
        return node is not None and device.kind in terms.kinds and bound and not must_leave(node, terms, chosen=steady)

    def _serve(self, state: _EnsembleState, behind: list[_EnsembleState]) -> None:
        """Serve every copy of an ensemble, those that run first."""
        request = state.request
        for index in sorted(request.indices, key=lambda i: (i not in state.held, i)):
            held = state.held.pop(index, Replica((), {}))
            if index in request.stuck and (placed := self._unstuck(state, index, held)) is not None:
                state.placed[index] = placed
                continue
            kept = self._keep(request, index, held) if held.devices else None
            if kept is not None:
                state.kept.add(index)
                if (beside := self._beside(state, index, held, kept)) is not None:
                    state.placed[index] = beside
                    self._take(request, beside.devices)
                    self._free.start(beside.nodes, request.added)
                    continue
            self._return(request, held.devices)
            if kept is None and state.waiting is not None and index not in request.held:
                continue  # what one new copy cannot have, the next cannot either
            try:
                placed = kept or self._find(state, restrict_to_gpus(request, index), index, held, behind)
            except EnsembleError as error:
                state.waiting = _explain_shortfall(
                    restrict_to_gpus(request, index), self._free, self._everything, error
                )
                if index in request.accelerated:
                    state.waiting += _NO_CPU_FALLBACK
                if index in request.held and index not in state.robbed:
                    state.stranded[index] = request.held[index]
                    self._take(request, held.devices)
                self._reserve(request, behind)
                continue
            state.placed[index] = placed
            self._take(request, placed.devices)
            if kept is None:
                self._free.start(placed.nodes, request.added)

    def _unstuck(self, state: _EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
        """Another plan for a copy that waits for a node which does not take its pod: elsewhere, or with less of it.

        None where there is none: then it waits on, for the node may take it yet.
        """
        request = restrict_to_gpus(state.request, index)
        self._return(request, held.devices)
        for one in (request, dataclasses.replace(request, avoid=frozenset())):
            try:
                placed = place_replica(one, self._free, state.siblings, held.running, self._solve)
            except EnsembleError:
                continue
            in_vain = any(self._free.nodes[n].pool is not None for n in placed.nodes & request.avoid)
            if placed.running != held.running and not in_vain:
                self._take(request, placed.devices)
                self._free.start(placed.nodes, request.added)
                return placed
        self._take(request, held.devices)
        return None

    def _keep(self, request: DeviceRequest, index: int, held: Replica) -> ReplicaPlacement | None:
        """Plan a copy on what it holds, or on that and what is free beside it; None where that does not do.

        One that has lost nothing stays as it is, though there be a better plan: to change it would end what serves.
        """
        whole = index in request.steady and len(held.devices) == len(request.held[index].devices)
        if (
            whole
            and (placed := plan_as_running(request, held, self._solve))
            and self._may_run(request, index, held, placed)
        ):
            return placed
        devices, bound = trim_to_limit(request, held.devices), restrict_to_gpus(request, index)
        for more in ((), find_extra_devices(bound, self._free, devices)):
            try:
                placed = plan_on_devices(bound, (*devices, *more), held.running, self._solve)
            except EnsembleError:
                continue
            if self._may_run(request, index, held, placed):
                return placed
        return None

    def _beside(
        self, state: _EnsembleState, index: int, held: Replica, kept: ReplicaPlacement
    ) -> ReplicaPlacement | None:
        """An equally good plan on free devices, where a running copy would otherwise have to stop for its change."""
        request = state.request
        if not request.aside or index in request.starting or kept.running == held.running:
            return None
        try:
            placed = place_replica(restrict_to_gpus(request, index), self._free, state.siblings, {}, self._solve)
        except EnsembleError:
            return None
        return placed if placed.merit >= kept.merit / _MIN_GAIN else None

    def _may_run(self, request: DeviceRequest, index: int, held: Replica, placed: ReplicaPlacement) -> bool:
        """Leave out nodes that take no new pods."""
        closed = any(explain_unschedulable(self._free.nodes[node], request.terms) is not None for node in placed.nodes)
        return not closed or (index not in request.starting and placed.running.items() <= held.running.items())

    def _find(
        self, state: _EnsembleState, request: DeviceRequest, index: int, held: Replica, behind: list[_EnsembleState]
    ) -> ReplicaPlacement:
        solve = warm_started(request.replaced.get(index), self._solve)
        try:
            return place_replica(request, self._free, state.siblings, held.running, solve)
        except EnsembleError:
            if request.avoid:
                return self._find(state, dataclasses.replace(request, avoid=frozenset()), index, held, behind)
            placed = self._preempt(state, request, held, behind) if request.preempts else None
            if placed is None:
                raise
            return placed

    def _preempt(
        self, state: _EnsembleState, request: DeviceRequest, held: Replica, behind: list[_EnsembleState]
    ) -> ReplicaPlacement | None:
        """Preempt copies of lower priority: the lowest and youngest first, and as few as possible."""
        lower = [other for other in behind if other.request.priority < request.priority]
        order = [(other, index) for other in reversed(lower) for index in sorted(other.held, reverse=True)]

        def attempt(victims: list[tuple[_EnsembleState, int]]) -> ReplicaPlacement | None:
            ledger = self._free.clone()
            for other, index in victims:
                ledger.give(other.held[index].devices)
                _book_pod_overhead(ledger, other.request, other.held[index].devices, -1)
            try:
                return place_replica(request, ledger, state.siblings, held.running, self._solve)
            except EnsembleError:
                return None

        if (placed := attempt(order)) is None:
            return None
        low, high = 1, len(order)
        while low < high:  # the fewest of the order that do
            middle = (low + high) // 2
            if (found := attempt(order[:middle])) is not None:
                placed, high = found, middle
            else:
                low = middle + 1
        wanted = {(device.node, device.name) for device in placed.devices}
        victims = [v for v in order[:high] if wanted & {(d.node, d.name) for d in v[0].held[v[1]].devices}]
        if attempt(victims) is None:  # what they leave of cores and memory was needed too
            victims = order[:high]
        for spared in reversed(tuple(victims)):
            rest = [v for v in victims if v is not spared]
            if attempt(rest) is not None:
                victims = rest
        for other, index in victims:
            self._return(other.request, other.held.pop(index).devices)
            other.preempted_by = request.key
            other.robbed.add(index)
        return place_replica(request, self._free, state.siblings, held.running, self._solve)

    def _reserve(self, request: DeviceRequest, behind: list[_EnsembleState]) -> None:
        """Reserve free devices for an ensemble that would fit if ensembles behind it gave up theirs."""
        if not any(other.held for other in behind):
            return  # no copy can spare anything
        ledger = self._free.clone()
        for other in behind:
            for copy in other.held.values():
                ledger.give(copy.devices)
                _book_pod_overhead(ledger, other.request, copy.devices, -1)
        for most in _doubling_sizes(request.most):
            try:
                wanted = place_replica(dataclasses.replace(request, most=most), ledger, {}, {}, self._solve)
            except EnsembleError:
                continue
            missing = Counter(map(device_class, wanted.devices))
            for node in sorted(self._free.nodes, key=lambda name: (name not in wanted.nodes, name)):
                there = missing & self._free.kinds(node, request.terms)
                self._free.take(self._free.draw(node, there, request.terms))
                missing -= there
            return

    def _improve(self, state: _EnsembleState) -> None:
        """Plan one copy of an ensemble on free devices, if it gains enough by that.

        What it holds stays its own until it serves there.
        """
        request = state.request
        if not request.replans or request.starting:
            return
        for index in sorted(state.kept & request.steady):
            placed = state.placed[index]
            if not request.shifted and not can_improve(request, self._free, placed):
                continue
            try:
                better = place_replica(
                    restrict_to_gpus(request, index), self._free, state.siblings, {}, self._solve, ahead=False
                )
            except EnsembleError:
                continue
            if better.merit >= _MIN_GAIN * placed.merit:
                self._take(request, better.devices)
                self._free.start(better.nodes, request.added)
                state.placed[index] = better
                return

    def _rehearse(self, state: _EnsembleState) -> None:
        """Plan copies of mode PlanOnly on what is left, without allocating it."""
        before, request = self._free, state.request
        self._free = before.clone()
        for index in sorted(request.indices):
            try:
                placed = place_replica(request, self._free, state.siblings, {}, self._solve)
            except EnsembleError as error:
                state.waiting = _explain_shortfall(request, self._free, self._everything, error)
                break
            state.placed[index] = placed
            self._take(request, placed.devices)
        self._free = before

    def _take(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.take(devices)
        self._book(request, devices, 1)

    def _return(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.give(devices)
        self._book(request, devices, -1)

    def _book(self, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
        _book_pod_overhead(self._free, request, devices, sign)


def _book_pod_overhead(ledger: Ledger, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
    """What the pods on the devices' nodes want besides, one pod a node."""
    for node, (gpus, cores) in _count_by_node(devices).items():
        millis = request.pod_millis + request.host_millis(gpus, cores)
        ledger.book(node, sign * millis, sign * request.pod_bytes)


def _count_by_node(devices: Iterable[Device]) -> dict[str, tuple[int, int]]:
    """How many GPUs and CPU devices there are of each node."""
    found: dict[str, tuple[int, int]] = {}
    for device in devices:
        gpus, cores = found.get(device.node, (0, 0))
        found[device.node] = (gpus, cores + 1) if device.kind is DeviceKind.CPU else (gpus + 1, cores)
    return found


def _doubling_sizes(most: int) -> Iterator[int]:
    """1, 2, 4, ... and `most`."""
    size = 1
    while size < most:
        yield size
        size *= 2
    yield most


# Why an ensemble has to wait, in the form "needs 2 devices of 40 GiB, the best node has 1 of 24 GiB".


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
