"""Allocates devices to ensembles, and plans each replica on them.

Ensembles are served by rank: higher priority first, then the older one. A replica keeps its devices unless a
higher-priority ensemble with preemption enabled fits nowhere else. A waiting ensemble reserves free devices, so that
lower ranks cannot starve it, but only if it would fit once they released theirs. Remaining devices go to replicas
that gain from them: these are replanned on free devices only, and surge there. A replica that lost devices and finds no
others is stranded, and its remaining pods are kept.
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
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable, is_draining, must_leave
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import PlanMember
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError, OutOfMemoryError

_MIN_GAIN = 1.1
"""Minimum improvement factor for moving a running replica, since its pods must restart."""


_KARPENTER_LABEL = "karpenter.sh/nodepool"
_NO_CPU_FALLBACK = "; it ran on GPUs, and goes to cores only where spec.devices.kinds names CPU"

_GIB = 2**30
_MAX_NOTES = 3
_HOST_CPU_NOTE = "each GPU takes a core besides in a pod that has CPU devices, and half a one in a pod that has none"


@dataclass(frozen=True, slots=True)
class Grant:
    """The allocation result for one ensemble."""

    plans: Mapping[int, Plan]
    """Plan by replica index. Waiting replicas are absent."""
    waiting: str | None = None
    """The reason why replicas are waiting."""
    preempted_by: str | None = None
    """The ensemble that preempted this one."""
    stranded: Mapping[int, Replica] = field(default_factory=dict)
    """Waiting replicas that lost devices, e.g. with a node, and their previous devices."""
    replaceable: bool = False
    """Whether the ensemble has a single replica, and another node has a spare device for it."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """The allocation result for the cluster."""

    grants: Mapping[str, Grant]
    """Grant by ensemble key."""
    left: Ledger
    """Devices that are neither used nor reserved."""

    @property
    def free(self) -> tuple[Device, ...]:
        """The free GPUs."""
        return self.left.free_gpus()


def allocate(
    requests: Iterable[DeviceRequest], inventory: Inventory | Ledger, solve: Solve, busy: Iterable[Device] = ()
) -> Allocation:
    """Allocate devices. The result does not depend on the order of the requests.

    Args:
        requests: One per ensemble. Suspended and deleted ensembles are absent and hold nothing.
        inventory: All devices, including those of the operator's pods, or a ledger of them, which is not modified.
        solve: The planner.
        busy: Devices of the operator's other pods, such as profiling or terminating ones.
    """
    capacity = Ledger(inventory) if isinstance(inventory, Inventory) else inventory
    return _Allocator(sorted(requests, key=lambda r: r.rank), capacity, solve, tuple(busy)).run()


@dataclass
class _EnsembleState:
    """The working state of one ensemble during an allocation."""

    request: DeviceRequest
    held: dict[int, Replica] = field(default_factory=dict)
    placed: dict[int, ReplicaPlacement] = field(default_factory=dict)
    kept: set[int] = field(default_factory=set)
    """Replicas that stay on their current devices."""
    preempted: set[int] = field(default_factory=set)
    """Replicas that lost devices to other ensembles."""
    stranded: dict[int, Replica] = field(default_factory=dict)
    waiting: str | None = None
    preempted_by: str | None = None

    @property
    def siblings(self) -> Counter[str]:
        """The number of replicas on each node."""
        holding = ({device.node for device in replica.devices} for replica in self.held.values())
        return Counter(node for nodes in (*holding, *(p.nodes for p in self.placed.values())) for node in nodes)


class _Allocator:
    """One allocation pass."""

    def __init__(self, ranked: list[DeviceRequest], capacity: Ledger, solve: Solve, busy: tuple[Device, ...]) -> None:
        self._solve = solve
        self._capacity, self._free = capacity, capacity.clone()
        for node, (gpus, cores) in _count_by_node(self._free.claim(busy)).items():
            if cores:  # GPUs in a pod with CPU devices need exclusive host cores
                self._free.book(node, GPU_EXCLUSIVE_MILLIS * gpus, 0)
        self._draining = frozenset(name for name, node in capacity.nodes.items() if is_draining(node))
        self._offer_counts: dict[int, Counter[Offer]] = {}
        self._states = [_EnsembleState(request) for request in ranked]

    def run(self) -> Allocation:
        serving = [state for state in self._states if not state.request.plan_only]
        for state in serving:
            self._claim_held(state)
        for position, state in enumerate(serving):
            self._place_replicas(state, serving[position + 1 :])
        for state in serving:
            self._surge(state)
        for state in serving:
            self._improve(state)
        replaceable = {state.request.key for state in serving if self._is_replaceable(state)}
        for state in self._states:
            if state.request.plan_only:
                self._plan_without_allocating(state)
        grants = {
            s.request.key: Grant(
                {i: s.placed[i].plan for i in sorted(s.placed)},
                s.waiting,
                s.preempted_by,
                s.stranded,
                replaceable=s.request.key in replaceable,
            )
            for s in self._states
        }
        return Allocation(grants, self._free)

    def _claim_held(self, state: _EnsembleState) -> None:
        """Let replicas claim their current devices if still usable. If two claim the same one, the higher rank wins."""
        request, indices = state.request, state.request.indices
        for index, held in sorted(request.held.items()):
            if index not in indices:
                continue
            up_to_date = index in request.up_to_date
            usable = [device for device in held.devices if self._can_stay(request, device, up_to_date=up_to_date)]
            got = self._free.claim(usable)
            if any(self._capacity.is_free(device) for device in {*usable} - {*got}):
                state.preempted.add(index)
            state.held[index] = Replica(got, held.running, held.plan)
            self._book(request, state.held[index].devices, 1)

    def _can_stay(self, request: DeviceRequest, device: Device, *, up_to_date: bool) -> bool:
        node, constraints = self._free.nodes.get(device.node), request.constraints
        bound = device.uuid is not None or device.kind is not DeviceKind.GPU or not constraints.pinned
        return (
            node is not None
            and device.kind in constraints.kinds
            and bound
            and not must_leave(node, constraints, chosen=up_to_date)
        )

    def _place_replicas(self, state: _EnsembleState, lower_ranks: list[_EnsembleState]) -> None:
        """Place every replica of an ensemble, starting with the running ones."""
        request = state.request
        for index in sorted(request.indices, key=lambda i: (i not in state.held, i)):
            held = state.held.pop(index, Replica((), {}))
            if index in request.stuck and (placed := self._replan_stuck(state, index, held)) is not None:
                state.placed[index] = placed
                continue
            kept = self._plan_in_place(request, index, held) if held.devices else None
            if kept is not None:
                state.kept.add(index)
                if (surged := self._plan_surge(state, index, held, kept)) is not None:
                    state.placed[index] = surged
                    self._take(request, surged.devices)
                    self._free.add_pods(surged.nodes, request.overhead)
                    continue
            self._release(request, held.devices)
            if kept is None and state.waiting is not None and index not in request.held:
                continue  # if one new replica does not fit, neither does the next
            try:
                placed = kept or self._find_placement(state, restrict_to_gpus(request, index), index, held, lower_ranks)
            except EnsembleError as error:
                state.waiting = _explain_shortfall(restrict_to_gpus(request, index), self._free, self._capacity, error)
                if index in request.accelerated:
                    state.waiting += _NO_CPU_FALLBACK
                if index in request.held and index not in state.preempted:
                    state.stranded[index] = request.held[index]
                    self._take(request, held.devices)
                self._reserve(request, lower_ranks)
                continue
            state.placed[index] = placed
            self._take(request, placed.devices)
            if kept is None:
                self._free.add_pods(placed.nodes, request.overhead)

    def _replan_stuck(self, state: _EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
        """Replan a replica whose pod a node rejects: on other nodes, or with fewer resources of that node.

        Return None if there is no alternative. The replica then keeps waiting, since the node may still accept it.
        """
        request = restrict_to_gpus(state.request, index)
        self._release(request, held.devices)
        for one in (request, dataclasses.replace(request, avoid=frozenset())):
            try:
                placed = place_replica(one, self._free, state.siblings, held.running, self._solve)
            except EnsembleError:
                continue
            same_failed_pool = any(self._free.nodes[n].pool is not None for n in placed.nodes & request.avoid)
            if placed.running != held.running and not same_failed_pool:
                self._take(request, placed.devices)
                self._free.add_pods(placed.nodes, request.overhead)
                return placed
        self._take(request, held.devices)
        return None

    def _plan_in_place(self, request: DeviceRequest, index: int, held: Replica) -> ReplicaPlacement | None:
        """Plan a replica on its current devices, adding free ones on the same nodes if needed, or return None.

        An up-to-date replica with all its devices keeps its plan even if a better one exists, to avoid a restart.
        """
        intact = index in request.up_to_date and len(held.devices) == len(request.held[index].devices)
        if (
            intact
            and (placed := plan_as_running(request, held, self._solve))
            and self._can_run(request, index, held, placed)
        ):
            return placed
        devices, bound = trim_to_limit(request, held.devices), restrict_to_gpus(request, index)
        for more in ((), find_extra_devices(bound, self._free, devices)):
            try:
                placed = plan_on_devices(bound, (*devices, *more), held.running, self._solve)
            except EnsembleError:
                continue
            if self._can_run(request, index, held, placed):
                return placed
        return None

    def _plan_surge(
        self, state: _EnsembleState, index: int, held: Replica, kept: ReplicaPlacement
    ) -> ReplicaPlacement | None:
        """Return a comparable plan on free devices, if changing the replica in place would interrupt it."""
        request = state.request
        if not request.surge or index in request.starting or kept.running == held.running:
            return None
        if 0 < request.max_surge < request.replicas:  # `_surge` keeps within the limit
            return None
        try:
            placed = place_replica(restrict_to_gpus(request, index), self._free, state.siblings, {}, self._solve)
        except EnsembleError:
            return None
        return placed if placed.score >= kept.score / _MIN_GAIN else None

    def _can_run(self, request: DeviceRequest, index: int, held: Replica, placed: ReplicaPlacement) -> bool:
        """Return whether the placement needs no new pod on an unschedulable node."""
        closed = any(
            explain_unschedulable(self._free.nodes[node], request.constraints) is not None for node in placed.nodes
        )
        return not closed or (index not in request.starting and placed.running.items() <= held.running.items())

    def _find_placement(
        self,
        state: _EnsembleState,
        request: DeviceRequest,
        index: int,
        held: Replica,
        lower_ranks: list[_EnsembleState],
    ) -> ReplicaPlacement:
        solve = warm_started(request.replaced.get(index), self._solve)
        try:
            return place_replica(request, self._free, state.siblings, held.running, solve)
        except EnsembleError:
            if request.avoid:
                return self._find_placement(
                    state, dataclasses.replace(request, avoid=frozenset()), index, held, lower_ranks
                )
            placed = self._preempt(state, request, held, lower_ranks) if request.preempts else None
            if placed is None:
                raise
            return placed

    def _preempt(
        self, state: _EnsembleState, request: DeviceRequest, held: Replica, lower_ranks: list[_EnsembleState]
    ) -> ReplicaPlacement | None:
        """Preempt as few lower-priority replicas as possible, the lowest priority and youngest first."""
        lower = [other for other in lower_ranks if other.request.priority < request.priority]
        order = [(other, index) for other in reversed(lower) for index in sorted(other.held, reverse=True)]

        def attempt(victims: list[tuple[_EnsembleState, int]]) -> ReplicaPlacement | None:
            ledger = self._free.clone()
            for other, index in victims:
                ledger.release(other.held[index].devices)
                _book_pod_overhead(ledger, other.request, other.held[index].devices, -1)
            try:
                return place_replica(request, ledger, state.siblings, held.running, self._solve)
            except EnsembleError:
                return None

        if (placed := attempt(order)) is None:
            return None
        low, high = 1, len(order)
        while low < high:  # binary search for the shortest sufficient prefix
            middle = (low + high) // 2
            if (found := attempt(order[:middle])) is not None:
                placed, high = found, middle
            else:
                low = middle + 1
        wanted = {(device.node, device.name) for device in placed.devices}
        victims = [v for v in order[:high] if wanted & {(d.node, d.name) for d in v[0].held[v[1]].devices}]
        if attempt(victims) is None:  # the others' CPU and memory are needed too
            victims = order[:high]
        for spared in reversed(tuple(victims)):
            rest = [v for v in victims if v is not spared]
            if attempt(rest) is not None:
                victims = rest
        for other, index in victims:
            self._release(other.request, other.held.pop(index).devices)
            other.preempted_by = request.key
            other.preempted.add(index)
        return place_replica(request, self._free, state.siblings, held.running, self._solve)

    def _reserve(self, request: DeviceRequest, lower_ranks: list[_EnsembleState]) -> None:
        """Reserve free devices for an ensemble that would fit if lower ranks released theirs."""
        if not any(other.held for other in lower_ranks):
            return  # no lower rank holds devices
        ledger = self._free.clone()
        for other in lower_ranks:
            for replica in other.held.values():
                ledger.release(replica.devices)
                _book_pod_overhead(ledger, other.request, replica.devices, -1)
        for max_devices in _doubling_sizes(request.max_devices):
            try:
                wanted = place_replica(
                    dataclasses.replace(request, max_devices=max_devices), ledger, {}, {}, self._solve
                )
            except EnsembleError:
                continue
            missing = Counter(map(device_class, wanted.devices))
            for node in sorted(self._free.nodes, key=lambda name: (name not in wanted.nodes, name)):
                usable = missing & self._free.count_free(node, request.constraints)
                self._free.take(self._free.pick(node, usable, request.constraints))
                missing -= usable
            return

    def _surge(self, state: _EnsembleState) -> None:
        """Move replicas to free devices, within `max_surge`, if their node drains or an update would stop their pods.

        An update with one spare device thus proceeds replica by replica: each takes the devices of the previous one.
        """
        request, in_place, surging = state.request, set[int](), set[int]()
        for index, digest, devices in request.ready_pods:
            if (placed := state.placed.get(index)) is not None and digest != placed.plan.digest:
                overlaps = {(d.node, d.name) for d in devices} & {(d.node, d.name) for d in placed.devices}
                (in_place if overlaps else surging).add(index)
        draining = {i for i, placed in state.placed.items() if self._draining and placed.nodes & self._draining}
        surging -= in_place | draining
        for index in (*sorted(draining), *sorted(in_place - draining if request.surge else ())):
            if len(surging) >= request.max_surge:
                return
            before = state.placed[index]
            elsewhere = dataclasses.replace(restrict_to_gpus(request, index), avoid=request.avoid | self._draining)
            solve = warm_started(Replica(before.devices, before.running), self._solve)
            siblings = state.siblings - Counter(before.nodes)
            try:
                placed = place_replica(elsewhere, self._free, siblings, {}, solve)
            except EnsembleError:
                return
            if index in draining or placed.score >= before.score / _MIN_GAIN:
                self._take(request, placed.devices)
                self._free.add_pods(placed.nodes, request.overhead)
                state.placed[index] = placed
                state.kept.discard(index)
                surging.add(index)

    def _is_replaceable(self, state: _EnsembleState) -> bool:
        """Estimate whether a single replica could be replaced elsewhere. `_surge` decides it when the node drains.

        The result is false on Karpenter's nodes, because Karpenter never disrupts a node that a budget protects.
        """
        if state.request.replicas != 1 or not state.placed or not state.request.max_surge:
            return False
        ((index, placed),) = state.placed.items()
        if any(_KARPENTER_LABEL in self._free.nodes[node].labels for node in placed.nodes):
            return False
        request, gpu_only = state.request, state.request.accelerated.get(index, ())
        offers = self._free.offers(request.constraints, request.pod_millis, request.pod_bytes, request.gpu_millis)
        if id(offers) not in self._offer_counts:  # the ledger shares one mapping between equal requests
            self._offer_counts[id(offers)] = Counter(offers.values())
        others = self._offer_counts[id(offers)] - Counter(offers[node] for node in placed.nodes if node in offers)
        kinds = {kind for offer in others for kind, _ in offer}
        return all(
            any(k.type in m.profiles and (k.kind is DeviceKind.GPU or m.name not in gpu_only) for k in kinds)
            for m in request.members
        )

    def _improve(self, state: _EnsembleState) -> None:
        """Replan one replica on free devices if it gains enough. It keeps its old devices until the new pods serve."""
        request = state.request
        if not request.replans or request.starting:
            return
        for index in sorted(state.kept & request.up_to_date):
            placed = state.placed[index]
            if not request.ratios_drifted and not can_improve(request, self._free, placed):
                continue
            try:
                better = place_replica(
                    restrict_to_gpus(request, index), self._free, state.siblings, {}, self._solve, scale_up=False
                )
            except EnsembleError:
                continue
            if better.score >= _MIN_GAIN * placed.score:
                self._take(request, better.devices)
                self._free.add_pods(better.nodes, request.overhead)
                state.placed[index] = better
                return

    def _plan_without_allocating(self, state: _EnsembleState) -> None:
        """Plan a PlanOnly ensemble on the remaining devices without allocating them."""
        before, request = self._free, state.request
        self._free = before.clone()
        for index in sorted(request.indices):
            try:
                placed = place_replica(request, self._free, state.siblings, {}, self._solve)
            except EnsembleError as error:
                state.waiting = _explain_shortfall(request, self._free, self._capacity, error)
                break
            state.placed[index] = placed
            self._take(request, placed.devices)
        self._free = before

    def _take(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.take(devices)
        self._book(request, devices, 1)

    def _release(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.release(devices)
        self._book(request, devices, -1)

    def _book(self, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
        _book_pod_overhead(self._free, request, devices, sign)


def _book_pod_overhead(ledger: Ledger, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
    """Book (`sign` 1) or release (-1) the CPU and memory overhead of one pod on each node of the devices."""
    for node, (gpus, cores) in _count_by_node(devices).items():
        millis = request.pod_millis + request.host_millis(gpus, cores)
        ledger.book(node, sign * millis, sign * request.pod_bytes)


def _count_by_node(devices: Iterable[Device]) -> dict[str, tuple[int, int]]:
    """Return the number of GPUs and of CPU devices on each node."""
    found: dict[str, tuple[int, int]] = {}
    for device in devices:
        gpus, cores = found.get(device.node, (0, 0))
        found[device.node] = (gpus, cores + 1) if device.kind is DeviceKind.CPU else (gpus + 1, cores)
    return found


def _doubling_sizes(max_devices: int) -> Iterator[int]:
    """Yield 1, 2, 4, ... and finally `max_devices`."""
    size = 1
    while size < max_devices:
        yield size
        size *= 2
    yield max_devices


def _explain_shortfall(request: DeviceRequest, free: Ledger, capacity: Ledger, error: EnsembleError) -> str:
    """Explain why an ensemble waits, e.g. "needs 2 devices of 40 GiB, the best node has 1 of 24 GiB".

    Args:
        request: The waiting ensemble's request.
        free: The devices that are free for it.
        capacity: All devices, free or allocated.
        error: The planner's error for the closest candidate.
    """
    usable = _usable_offers(request, capacity)
    if not usable or not all(member.profiles or member.pairs for member in request.members):
        return explain_no_devices(request.constraints, capacity, request.pod_millis, request.pod_bytes)
    if not isinstance(error, OutOfMemoryError):
        return str(error)
    size, count = _estimate_need(request, {kind for kinds in usable for kind, _ in kinds})
    if size == 0:
        return str(error)
    if count > request.max_devices:
        permitted = _format_devices(request.max_devices)
        limit = f"spec.devices.max permits {permitted}; the members need {count} of {_format_gib(size)}"
        return f"{limit}: raise it, or permit smaller batch sizes"
    left = _usable_offers(request, free)
    enough, _, best = max((_describe_offer(kinds, size) for kinds in left), default=(0, 0, "no free device"))
    held = _count_offered(usable) - _count_offered(left)
    others = f"; {_format_devices(held)} that it may use {'is' if held == 1 else 'are'} taken" if held > 0 else ""
    host_note = f"; {_HOST_CPU_NOTE}" if enough >= count and request.gpu_exclusive_millis else ""
    return f"needs {_format_devices(count)} of {_format_gib(size)}, the best node has {best}{others}{host_note}"


def explain_no_devices(constraints: NodeConstraints, capacity: Ledger, millis: int = 0, size: int = 0) -> str:
    """Explain why no node has a usable device: the excluded nodes by reason, and the notes on the others' GPUs.

    Args:
        constraints: The ensemble's node constraints.
        capacity: All devices, free or allocated.
        millis: Millicores that a pod requests besides its devices.
        size: Bytes that a pod requests besides its devices.
    """
    excluded: Counter[str] = Counter()
    details: dict[str, set[str]] = defaultdict(set)
    notes: list[str] = []
    pools: dict[str, str] = {}
    for name, node in capacity.nodes.items():
        reason = explain_unschedulable(node, constraints)
        word, _, detail = (reason or "").partition(": ")
        if node.pool is not None:
            pools[node.pool] = _format_rejection(word or "NoRoom", 0, {detail} - {""})
        elif reason is not None:
            excluded[word] += 1
            details[word] |= {detail} - {""}
        elif not capacity.has_capacity(name, millis, size):
            excluded["NoRoom"] += 1
        else:
            notes += [f"{name}: {note}" for note in node.notes]
    parts = ["no node has a device that it may use"]
    if excluded:
        parts.append(
            "nodes refused: " + ", ".join(_format_rejection(*one, details[one[0]]) for one in sorted(excluded.items()))
        )
    if pools:
        parts.append("pools refused: " + ", ".join(f"{pool} {reason}" for pool, reason in sorted(pools.items())))
    limits = [f"{constraints.gpus} GPUs"] if constraints.gpus is not None else []
    limits += [f"{constraints.millis / 1000:g} cores"] if constraints.millis is not None else []
    if limits:
        parts.append(f"quotas leave its namespace {' and '.join(limits)}")
    more = [f"and {len(notes) - _MAX_NOTES} more nodes with such notes"] if len(notes) > _MAX_NOTES else []
    return "; ".join([*parts, *notes[:_MAX_NOTES], *more])


def _format_rejection(word: str, count: int, details: set[str]) -> str:
    """Format a node count with its reason and details, e.g. "3 NotSelected (pool is not gpu)"."""
    text = "; ".join(sorted(details)[:_MAX_NOTES])
    many = f"{count} {word}" if count else word
    return f"{many} ({text})" if text else many


def _usable_offers(request: DeviceRequest, ledger: Ledger) -> Counter[Offer]:
    """Count the nodes by their offer of devices that the ensemble can use."""
    found: Counter[Offer] = Counter()
    offers = Counter(
        ledger.offers(request.constraints, request.pod_millis, request.pod_bytes, request.gpu_millis).values()
    )
    for offer, nodes in offers.items():
        usable = frozenset((k, c) for k, c in offer if any(k.type in m.profiles for m in request.members))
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
    sizes = (p.memory_bytes for kind in kinds if (f := member.profiles.get(kind.type)) for p in f.points)
    return min(sizes, default=0)


def _describe_offer(offer: Offer, size: int) -> tuple[int, int, str]:
    """Return the number of large enough devices in an offer, the largest size, and a description."""
    enough = sum(count for kind, count in offer if kind.memory_bytes >= size)
    largest = max(kind.memory_bytes for kind, _ in offer)
    count = enough or sum(c for kind, c in offer if kind.memory_bytes == largest)
    return enough, largest, f"{count} of {_format_gib(largest)}"


def _format_devices(count: int) -> str:
    return f"{count} device" if count == 1 else f"{count} devices"


def _format_gib(size: int) -> str:
    """Format bytes as GiB, e.g. "40 GiB" or "0.5 GiB"."""
    value = size / _GIB
    return f"{math.ceil(value * 10) / 10:g} GiB"
