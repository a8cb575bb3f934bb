"""Allocates devices to ensembles, and plans each replica on them.

Ensembles are served by rank; see `rank_requests`. A replica keeps its devices unless a higher-priority ensemble with
preemption enabled fits nowhere else. Even then it is only nominated as a victim, and keeps them until its pods
terminate. A waiting ensemble reserves free devices, so that lower ranks cannot starve it, but only if it would fit
once they released theirs. Remaining devices go to replicas that gain from them: these are replanned on free devices
only, and surge there. A replica that lost devices and finds no others is stranded, and its remaining pods are kept.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ensemble_operator.controller.decision import Nomination, Victim
from ensemble_operator.controller.policy.gpu_sharing import GROWTH
from ensemble_operator.controller.scheduler.ledger import Ledger, Offer, device_class
from ensemble_operator.controller.scheduler.placement import (
    HostMemoryError,
    Solve,
    can_improve,
    compute_booked_bytes,
    doubling_sizes,
    find_extra_devices,
    find_fuller_node,
    find_memory_shortfall,
    fit_host_memory,
    has_cpu_pod_on_gpu_node,
    place_replica,
    plan_as_running,
    plan_on_devices,
    restrict_to_gpus,
    trim_to_limit,
    warm_started,
)
from ensemble_operator.controller.scheduler.quota import QuotaLedger
from ensemble_operator.controller.scheduler.request import (
    ALL_VICTIMS,
    DeviceRequest,
    Replica,
    ReplicaPlacement,
    RunningCells,
    rank_requests,
)
from ensemble_operator.controller.scheduler.sharing import (
    can_sustain,
    get_share,
    has_outgrown,
    is_alone,
    keep_share,
    place_share,
    update_share,
)
from ensemble_operator.controller.scheduler.shortfall import explain_shortfall
from ensemble_operator.inventory.builder import KARPENTER_POOL
from ensemble_operator.inventory.constraints import explain_unschedulable, is_draining, must_leave
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

_MIN_GAIN = 1.1
"""Minimum improvement factor for moving a running replica, since its pods must restart."""
_MAX_UTILIZATION = 0.5
"""Consolidation does not empty nodes above this utilization. Cluster Autoscaler's default threshold is the same."""
_MAX_SOURCES = 32
"""The number of nodes that one cycle tries to empty, which keeps its cost linear in the number of nodes."""

_NO_CPU_FALLBACK = "; it ran on GPUs, and falls back to CPU only if spec.devices.kinds includes CPU"
_NOT_SHARED = "a replica has its own devices: it is too large or too busy for a share, or no shareable GPU has capacity"
_OVERLOADED = "a replica has outgrown its share or its devices and cannot move: add a GPU, and allow replanning"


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
    nomination: Nomination | None = None
    sharing_note: str | None = None
    """See `Decision.sharing_note`."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """The allocation result for the cluster."""

    grants: Mapping[str, Grant]
    """Grant by ensemble key."""
    left: Ledger
    """Devices that are neither used nor reserved."""


def allocate(
    requests: Iterable[DeviceRequest], inventory: Inventory | Ledger, solve: Solve, busy: Iterable[Device] = ()
) -> Allocation:
    """Allocate devices. The result does not depend on the order of the requests.

    Args:
        requests: One per ensemble. Suspended and deleted ensembles are absent and hold nothing.
        inventory: All devices, including those of the operator's pods, or a ledger of them, which is not modified.
        busy: Devices of the operator's other pods, such as profiling or terminating ones.
    """
    capacity = Ledger(inventory) if isinstance(inventory, Inventory) else inventory
    return _Allocator(rank_requests(requests), capacity, solve, tuple(busy)).run()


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
    nomination: Nomination | None = None
    sharing_note: str | None = None
    oversized: dict[int, HostMemoryError] = field(default_factory=dict)
    """Unscheduled replicas whose nodes lack the host memory. Their pods are deleted instead of left pending."""

    def get_devices(self, index: int) -> tuple[Device, ...]:
        """Return the devices of a held or placed replica."""
        return (self.held.get(index) or self.placed[index]).devices

    def list_live_pods(self, index: int) -> list[tuple[str, str]]:
        """Return the name and UID of the pods on a replica's devices that are not terminating."""
        pods = self.request.holdings.live_pods
        return sorted({pods[d.node, d.name] for d in self.get_devices(index) if (d.node, d.name) in pods})

    @property
    def siblings(self) -> Counter[str]:
        """The number of replicas on each node."""
        holding = ({device.node for device in replica.devices} for replica in self.held.values())
        return Counter(node for nodes in (*holding, *(p.nodes for p in self.placed.values())) for node in nodes)


_Victim = tuple[_EnsembleState, int]
"""An ensemble and the index of one of its replicas."""


class _PreemptionPendingError(EnsembleError):
    """A replica waits for the pods of its victims to terminate."""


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
        self._gated = [state for state in self._states if state.request.holdings.gated]
        self._busy_nodes = {device.node for device in busy}
        self._unsettled: set[str] = set()
        """Namespaces with a nomination, or with a preemptor's replica that has no pods yet."""
        self._quota = QuotaLedger()

    def run(self) -> Allocation:
        serving = [state for state in self._states if not state.request.plan_only]
        for state in serving:
            self._claim_held(state)
        for position, state in enumerate(serving):
            self._place_replicas(state, serving[position + 1 :])
            # A released share stays in use until its pod is gone, and no scheduler would protect its memory.
            old = (
                d
                for replica in state.request.holdings.replicas.values()
                for d in replica.devices
                if d.share is not None
            )
            self._free.claim(d for d in old if (d.node, d.name) in state.request.holdings.pod_slots)
        for state in serving:
            self._surge(state)
        for state in serving:
            (self._rebalance if state.request.constraints.sharing else self._improve)(state)
        self._consolidate(serving)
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
                nomination=s.nomination,
                sharing_note=s.sharing_note,
            )
            for s in self._states
        }
        return Allocation(grants, self._free)

    def _claim_held(self, state: _EnsembleState) -> None:
        """Let replicas claim their current devices if still usable. If two claim the same one, the higher rank wins."""
        request, indices = state.request, state.request.demand.indices
        for index, held in sorted(request.holdings.replicas.items()):
            if index not in indices:
                continue
            up_to_date = index in request.holdings.up_to_date
            usable = [device for device in held.devices if self._can_stay(request, device, up_to_date=up_to_date)]
            if get_share(usable):
                closed = usable[0].whole.name in self._free.nodes[usable[0].node].closed_gpus
                usable = [] if closed and index in request.holdings.starting else [update_share(request, usable[0])]
            got = self._free.claim(usable)
            if any(self._capacity.is_free(device) for device in {*usable} - {*got}):
                state.preempted.add(index)
            state.held[index] = Replica(got, held.running, held.plan)
            self._book(request, state.held[index].devices, 1)

    def _can_stay(self, request: DeviceRequest, device: Device, *, up_to_date: bool) -> bool:
        node, constraints = self._free.nodes.get(device.node), request.constraints
        bound = device.uuid is not None or device.kind is not DeviceKind.GPU or not constraints.pinned
        if node is None or device.kind not in constraints.kinds or not bound:
            return False
        if device.slots and device.share is None and not constraints.sharing:
            return False
        occupant = self._free.get_occupant(device) if node.occupants else None
        if occupant is not None and not request.preempting_constraints.can_preempt(occupant):
            return False
        running = (device.node, device.name) in request.holdings.live_pods
        return not must_leave(node, constraints, chosen=up_to_date, running=running)

    def _place_replicas(self, state: _EnsembleState, lower_ranks: list[_EnsembleState]) -> None:
        """Place every replica of an ensemble, starting with the running ones."""
        request = state.request
        for index in sorted(request.demand.indices, key=lambda i: (i not in state.held, i)):
            held = state.held.pop(index, Replica((), {}))
            if index in request.holdings.rejected and (placed := self._replan_rejected(state, index, held)) is not None:
                state.placed[index] = placed
                continue
            kept = self._plan_in_place(state, index, held) if held.devices else None
            if kept is not None:
                state.kept.add(index)
                if (surged := self._plan_surge(state, index, held, kept)) is not None:
                    state.placed[index] = surged
                    self._start(request, surged)
                    continue
            self._release(request, held.devices)
            if kept is None and state.waiting is not None and index not in request.holdings.replicas:
                continue  # if one new replica does not fit, neither does the next
            try:
                placed = kept or self._find_placement(state, restrict_to_gpus(request, index), index, held, lower_ranks)
            except EnsembleError as error:
                if isinstance(error, _PreemptionPendingError):
                    state.waiting = str(error)
                elif state.nomination is None:
                    state.waiting = self._explain_waiting(request, index, state.oversized.get(index, error))
                if index in request.holdings.replicas and index not in state.preempted and index not in state.oversized:
                    state.stranded[index] = request.holdings.replicas[index]
                    self._take(request, held.devices)
                if state.nomination is None:
                    self._reserve(request, lower_ranks)
                else:  # keep the free part of the nominated devices
                    self._free.claim(d for d in state.nomination.plan.devices if d.kind is DeviceKind.GPU)
                continue
            state.placed[index] = placed
            if kept is None:
                self._start(request, placed)
            else:
                self._take(request, placed.devices)
                if index in request.holdings.starting or placed.running != held.running:
                    self._book_host_memory(request, placed, 0)
            if request.rank.preempts and any(
                (d.node, d.name) not in request.holdings.pod_slots for d in placed.devices
            ):
                self._unsettled.add(request.namespace)

    def _explain_waiting(self, request: DeviceRequest, index: int, error: EnsembleError) -> str:
        request = self._quota.limit(restrict_to_gpus(request, index))
        text = explain_shortfall(request, self._free, self._capacity, error)
        text += _NO_CPU_FALLBACK if index in request.demand.gpu_members and not request.demand.is_autoscaled else ""
        return "; ".join([text, *sorted(set(request.rank.preemption_failures.values()))])

    def _place(
        self,
        request: DeviceRequest,
        siblings: Mapping[str, int],
        running: RunningCells,
        solve: Solve | None = None,
        *,
        ledger: Ledger | None = None,
        scale_up: bool = True,
    ) -> ReplicaPlacement:
        """Call `place_replica` within the namespace's remaining quota, by default on the free devices.

        A replica that may share a GPU gets a share if one fits, and otherwise as few devices as sustain its rate.
        """
        request, solve, ledger = self._quota.limit(request), solve or self._solve, ledger or self._free
        if request.constraints.sharing:
            if (placed := place_share(request, ledger, siblings, running, self._solve)) is not None:
                return placed
            for max_devices in doubling_sizes(request.demand.max_devices):
                modest = request.with_max_devices(max_devices)
                with suppress(EnsembleError):
                    placed = place_replica(modest, ledger, siblings, running, solve, scale_up=scale_up)
                    if can_sustain(request, placed, self._solve, GROWTH):
                        return placed
        return place_replica(request, ledger, siblings, running, solve, scale_up=scale_up)

    def _try_place(
        self,
        request: DeviceRequest,
        siblings: Mapping[str, int],
        solve: Solve | None = None,
        *,
        ledger: Ledger | None = None,
        scale_up: bool = True,
    ) -> ReplicaPlacement | None:
        """Call `_place` for a replica without running cells, and return None if it does not fit."""
        try:
            return self._place(request, siblings, {}, solve, ledger=ledger, scale_up=scale_up)
        except EnsembleError:
            return None

    def _replan_rejected(self, state: _EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
        """Replan a replica whose pod a node rejects: on other nodes, or with fewer resources of that node.

        Return None if there is no alternative. The replica then keeps waiting, since the node may still accept it.
        """
        request = restrict_to_gpus(state.request, index)
        self._release(request, held.devices)
        for one in (request, replace(request, avoided_nodes=frozenset())):
            try:
                placed = self._place(one, state.siblings, held.running)
            except EnsembleError:
                continue
            same_failed_pool = any(self._free.nodes[n].pool is not None for n in placed.nodes & request.avoided_nodes)
            if placed.running != held.running and not same_failed_pool:
                self._start(request, placed)
                return placed
        self._take(request, held.devices)
        return None

    def _plan_in_place(self, state: _EnsembleState, index: int, held: Replica) -> ReplicaPlacement | None:
        """Plan a replica on its current devices, adding free ones on the same nodes if needed, or return None.

        An up-to-date replica with all its devices keeps its plan even if a better one exists, to avoid a restart.
        """
        request = state.request
        intact = index in request.holdings.up_to_date and len(held.devices) == len(
            request.holdings.replicas[index].devices
        )
        if get_share(held.devices):
            return self._plan_on_share(state, index, held, intact=intact)
        if request.constraints.sharing and not (intact or request.demand.on_cpu or index in request.holdings.starting):
            limited = self._quota.limit(request)
            if (placed := place_share(limited, self._free, state.siblings, {}, self._solve)) is not None:
                return placed
            released = self._free.clone()
            released.release(held.devices)
            if place_share(limited, released, state.siblings, {}, self._solve) is not None:
                return None
        if (
            intact
            and (placed := plan_as_running(request, held, self._solve))
            and self._can_run(request, index, held, placed)
            and not (
                index in request.holdings.starting and find_memory_shortfall(request, self._free, placed, held.devices)
            )
        ):
            return placed
        devices, bound = trim_to_limit(request, held.devices), restrict_to_gpus(request, index)
        for more in ((), find_extra_devices(self._quota.limit(bound), self._free, devices)):
            try:
                placed = plan_on_devices(bound, (*devices, *more), held.running, self._solve)
                if index in request.holdings.starting or placed.running != held.running:
                    placed = fit_host_memory(bound, self._free, placed, self._solve, held.devices)
            except EnsembleError as error:
                if isinstance(error, HostMemoryError) and index in request.holdings.starting:
                    state.oversized[index] = error
                continue
            if self._can_run(request, index, held, placed):
                return placed
        return None

    def _plan_on_share(
        self, state: _EnsembleState, index: int, held: Replica, *, intact: bool
    ) -> ReplicaPlacement | None:
        """Keep a replica on its share or, if it no longer fits or may not share, plan it beside it, or return None."""
        request = state.request
        if request.constraints.sharing:
            # A new pod gets its memory limits from the current profiles, so those must still fit the share.
            plan = plan_as_running if intact and index not in request.holdings.starting else keep_share
            placed = plan(request, held, self._solve)
            if placed is not None and self._can_run(request, index, held, placed):
                return placed
        return self._try_place(restrict_to_gpus(request, index), state.siblings)

    def _plan_surge(
        self, state: _EnsembleState, index: int, held: Replica, kept: ReplicaPlacement
    ) -> ReplicaPlacement | None:
        """Return a comparable plan on free devices, if changing the replica in place would interrupt it."""
        request = state.request
        if not request.moves.surge or index in request.holdings.starting or kept.running == held.running:
            return None
        if 0 < request.moves.max_surge < request.demand.replicas:  # `_surge` keeps within the limit
            return None
        placed = self._try_place(restrict_to_gpus(request, index), state.siblings)
        return placed if placed is not None and placed.score >= kept.score / _MIN_GAIN else None

    def _can_run(self, request: DeviceRequest, index: int, held: Replica, placed: ReplicaPlacement) -> bool:
        """Return whether the placement needs no new pod on an unschedulable node."""
        closed = has_cpu_pod_on_gpu_node(request, self._free, placed) or any(
            explain_unschedulable(self._free.nodes[node], request.constraints) is not None for node in placed.nodes
        )
        return not closed or (index not in request.holdings.starting and placed.running.items() <= held.running.items())

    def _find_placement(
        self,
        state: _EnsembleState,
        request: DeviceRequest,
        index: int,
        held: Replica,
        lower_ranks: list[_EnsembleState],
    ) -> ReplicaPlacement:
        solve = warm_started(request.holdings.replaced.get(index), self._solve)
        try:
            return self._place(request, state.siblings, held.running, solve)
        except EnsembleError:
            if request.avoided_nodes:
                return self._find_placement(
                    state, replace(request, avoided_nodes=frozenset()), index, held, lower_ranks
                )
            placed = self._preempt(state, request, index, lower_ranks)
            if placed is None:
                raise
            return placed

    def _preempt(
        self, state: _EnsembleState, request: DeviceRequest, index: int, lower_ranks: list[_EnsembleState]
    ) -> ReplicaPlacement | None:
        """Take the devices of as few replicas as possible, or nominate those replicas if they still have pods.

        Raises:
            _PreemptionPendingError: Victims were nominated.
        """
        order = self._list_candidates(request, lower_ranks)

        def attempt(victims: list[_Victim]) -> ReplicaPlacement | None:
            return self._try_place(request, state.siblings, ledger=self._free_without(victims))

        if not order or (placed := attempt(order)) is None:
            return None
        low, high = 1, len(order)
        while low < high:  # binary search for the shortest sufficient prefix
            middle = (low + high) // 2
            if (found := attempt(order[:middle])) is not None:
                placed, high = found, middle
            else:
                low = middle + 1
        wanted = {(device.node, device.name) for device in placed.devices}
        victims = [v for v in order[:high] if wanted & {(d.node, d.name) for d in v[0].get_devices(v[1])}]
        if (found := attempt(victims)) is None:  # the others' CPU and memory are needed too
            victims = order[:high]
        placed = found or placed
        for spared in reversed(tuple(victims)):
            rest = [v for v in victims if v is not spared]
            if (found := attempt(rest)) is not None:
                placed, victims = found, rest
        pods = [
            Victim(
                other.request.key,
                other.request.namespace,
                *pod,
                not request.rank.is_higher_in_tenant(other.request.rank),
            )
            for other, number in victims
            for pod in other.list_live_pods(number)
        ]
        # A dry run cannot see the quota that an earlier replica will use until that replica has its pods.
        if pods and request.namespace in self._unsettled:
            return None
        for other, number in victims:
            if not other.list_live_pods(number):
                self._release(other.request, other.get_devices(number))
                other.held.pop(number, None)
                if other.placed.pop(number, None) is not None:
                    other.kept.discard(number)
                    other.waiting = "its pods were waiting behind a scheduling gate"
                other.preempted_by = request.key
                other.preempted.add(number)
        if not pods:
            return placed
        self._unsettled.add(request.namespace)
        state.nomination = Nomination(index, placed.plan, tuple(pods))
        raise _PreemptionPendingError(f"waiting for {len(pods)} preempted pod(s) to terminate")

    def _free_without(self, victims: Iterable[_Victim]) -> Ledger:
        """Return a copy of the ledger in which these replicas have released their devices."""
        ledger = self._free.clone()
        for other, index in victims:
            ledger.release(other.get_devices(index))
            _book_pod_overhead(ledger, other.request, other.get_devices(index), -1)
        return ledger

    def _list_candidates(self, request: DeviceRequest, lower_ranks: list[_EnsembleState]) -> list[_Victim]:
        """Return the replicas that may be preempted: those without pods, the gated, then the lowest and youngest."""
        if ALL_VICTIMS in request.rank.preemption_failures:
            return []
        gated = [
            (other, index)
            for other in (() if request.rank.is_queued else self._gated)
            for index in sorted(other.request.holdings.gated & {*other.held, *other.placed})
        ]
        lower = [
            (other, index)
            for other in (reversed(lower_ranks) if request.rank.preempts else ())
            if request.rank.can_preempt(other.request.rank)
            for index in sorted(other.held, reverse=True)
            if request.rank.is_queued or index not in other.request.holdings.gated
        ]
        without_pods = [victim for victim in (*gated, *lower) if not victim[0].list_live_pods(victim[1])]
        with_pods = [victim for victim in (*gated, *lower) if victim[0].list_live_pods(victim[1])]
        return [
            *without_pods,
            *(victim for victim in with_pods if victim[0].request.key not in request.rank.preemption_failures),
        ]

    def _reserve(self, request: DeviceRequest, lower_ranks: list[_EnsembleState]) -> None:
        """Reserve free devices for an ensemble that would fit if lower ranks released theirs."""
        if not (holders := [(other, index) for other in lower_ranks for index in other.held]):
            return
        ledger = self._free_without(holders)
        for max_devices in doubling_sizes(request.demand.max_devices):
            if (wanted := self._try_place(request.with_max_devices(max_devices), {}, ledger=ledger)) is None:
                continue
            missing = Counter(map(device_class, wanted.devices))
            for node in sorted(self._free.nodes, key=lambda name: (name not in wanted.nodes, name)):
                usable = missing & self._free.count_free(node, request.constraints)
                reserved = self._free.pick(node, usable, request.constraints)
                self._free.take(reserved)
                self._charge(request, reserved, 1)
                missing -= usable
            return

    def _surge(self, state: _EnsembleState) -> None:
        """Move replicas to free devices, within `max_surge`, if their node drains or an update would stop their pods.

        An update with one spare device thus proceeds replica by replica: each takes the devices of the previous one.
        """
        request, in_place, surging = state.request, set[int](), set[int]()
        for index, digest, devices in request.holdings.ready_pods:
            if (placed := state.placed.get(index)) is not None and digest != placed.plan.digest:
                overlaps = {(d.node, d.name) for d in devices} & {(d.node, d.name) for d in placed.devices}
                (in_place if overlaps else surging).add(index)
        draining = {i for i, placed in state.placed.items() if self._draining and placed.nodes & self._draining}
        surging -= in_place | draining
        for index in (*sorted(draining), *sorted(in_place - draining if request.moves.surge else ())):
            if len(surging) >= request.moves.max_surge:
                return
            before = state.placed[index]
            elsewhere = replace(restrict_to_gpus(request, index), avoided_nodes=request.avoided_nodes | self._draining)
            solve = warm_started(Replica(before.devices, before.running), self._solve)
            if (placed := self._try_place(elsewhere, state.siblings - Counter(before.nodes), solve)) is None:
                return
            if index in draining or placed.score >= before.score / _MIN_GAIN:
                self._move(state, index, placed)
                surging.add(index)

    def _is_replaceable(self, state: _EnsembleState) -> bool:
        """Estimate whether a single replica could be replaced elsewhere. `_surge` decides it when the node drains.

        The result is false on Karpenter's nodes, because Karpenter never disrupts a node that a budget protects.
        """
        if state.request.demand.replicas != 1 or not state.placed or not state.request.moves.max_surge:
            return False
        ((index, placed),) = state.placed.items()
        if any(KARPENTER_POOL in self._free.nodes[node].labels for node in placed.nodes):
            return False
        request, gpu_only = state.request, state.request.demand.gpu_members.get(index, ())
        constraints = self._quota.limit(request).constraints
        offers = self._free.offers(
            constraints, request.host.pod_millis, request.host.pod_bytes, request.host.gpu_millis
        )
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
        if not request.moves.replans or request.holdings.starting:
            return
        for index in sorted(state.kept & request.holdings.up_to_date):
            placed = state.placed[index]
            if not request.moves.ratios_drifted and not can_improve(self._quota.limit(request), self._free, placed):
                continue
            better = self._try_place(restrict_to_gpus(request, index), state.siblings, scale_up=False)
            if better is not None and better.score >= _MIN_GAIN * placed.score:
                self._move(state, index, better)
                self._busy_nodes |= placed.nodes
                return

    def _rebalance(self, state: _EnsembleState) -> None:
        """Move one replica of an ensemble that shares GPUs, if it has outgrown its devices or could free a GPU."""
        request = state.request
        if request.demand.on_cpu:
            return
        if any(get_share(placed.devices) is None for placed in state.placed.values()):
            state.sharing_note = _NOT_SHARED
        is_settled = len(request.holdings.live_pods) <= sum(len(placed.devices) for placed in state.placed.values())
        if request.holdings.starting or not is_settled:
            return
        for index in sorted(state.kept):
            if (placed := state.placed[index]).running != request.holdings.replicas[index].running:
                continue
            outgrown = has_outgrown(request, self._free, placed, self._solve)
            if request.moves.replans and (moved := self._find_move(state, index, outgrown=outgrown)) is not None:
                self._move(state, index, moved)
                self._busy_nodes |= placed.nodes
                return
            if outgrown:
                state.sharing_note = _OVERLOADED

    def _find_move(self, state: _EnsembleState, index: int, *, outgrown: bool) -> ReplicaPlacement | None:
        """Return larger devices for a replica that has outgrown its own, or a share for one that is alone on a GPU."""
        request, placed = state.request, state.placed[index]
        siblings = state.siblings - Counter(placed.nodes)
        _, shares = self._free.shared_gpus.get(placed.devices[0].gpu_slot, (None, ()))
        alone = is_alone(request, shares)
        if not outgrown:
            if request.demand.observed_rate is None or not alone:
                return None
            limited = self._quota.limit(request)
            return place_share(limited, self._free, siblings, {}, self._solve, join_only=bool(shares))
        if (better := self._try_place(restrict_to_gpus(request, index), siblings)) is None:
            return None
        gain = _MIN_GAIN if alone else 1 / _MIN_GAIN  # leaving neighbours behind is a gain in itself
        return better if get_share(better.devices) or better.plan.rate >= gain * placed.plan.rate else None

    def _consolidate(self, states: list[_EnsembleState]) -> None:
        """Move all replicas off one half-empty node, so that an autoscaler can remove it. They surge, as in `_improve`.

        Pods are pinned to their nodes, so no autoscaler can move them itself. A replica moves only to a fuller node,
        which guarantees that consolidation ends.
        """
        if not any(state.request.moves.movable for state in states):
            return
        replicas: dict[str, list[_Victim]] = defaultdict(list)
        pinned = set(self._busy_nodes)
        for state in states:
            request = state.request
            settled = (
                state.kept & request.holdings.up_to_date & request.moves.movable
                if not request.holdings.starting
                else ()
            )
            for index, placed in state.placed.items():
                for node in placed.nodes:
                    replicas[node].append((state, index))
                if index not in settled or len(placed.nodes) > 1:
                    pinned |= placed.nodes
        nodes = [n for n in replicas.keys() - self._busy_nodes - self._draining if self._free.nodes[n].pool is None]
        usage = {node: self._free.get_utilization(node) for node in nodes}
        fullest = sorted(nodes, key=lambda node: (-usage[node], node))
        sources = [
            (i, node) for i, node in enumerate(fullest) if usage[node] <= _MAX_UTILIZATION and node not in pinned
        ]
        for position, source in sources[::-1][:_MAX_SOURCES]:
            if self._move_all(replicas[source], fullest[:position]):
                return

    def _move_all(self, replicas: list[_Victim], targets: list[str]) -> bool:
        """Move all of the replicas to target nodes and return True, or else change nothing."""
        before = self._free, self._quota.clone()
        moves: list[tuple[_EnsembleState, int, ReplicaPlacement]] = []
        for state, index in replicas:
            request, placed = self._quota.limit(state.request), state.placed[index]
            within_surge = sum(other is state for other, _, _ in moves) < request.moves.max_surge
            moved = find_fuller_node(request, self._free, placed, targets, state.siblings, self._solve)
            if moved is None or not within_surge:
                self._free, self._quota = before
                return False
            self._free = self._free if moves else self._free.clone()
            self._start(state.request, moved)
            moves.append((state, index, moved))
        for state, index, moved in moves:
            state.placed[index] = moved
        return True

    def _plan_without_allocating(self, state: _EnsembleState) -> None:
        """Plan a PlanOnly ensemble on the remaining devices without allocating them."""
        request, before = state.request, (self._free, self._quota.clone())
        self._free = self._free.clone()
        for index in sorted(request.demand.indices):
            try:
                placed = self._place(request, state.siblings, {})
            except EnsembleError as error:
                state.waiting = self._explain_waiting(request, index, error)
                break
            state.placed[index] = placed
            self._take(request, placed.devices)
        self._free, self._quota = before

    def _move(self, state: _EnsembleState, index: int, placed: ReplicaPlacement) -> None:
        """Start a replica on other devices, while it keeps its current ones."""
        self._start(state.request, placed)
        state.placed[index] = placed
        state.kept.discard(index)

    def _start(self, request: DeviceRequest, placed: ReplicaPlacement) -> None:
        """Allocate everything that the new pods of a placement need."""
        self._take(request, placed.devices)
        self._free.add_pods(placed.nodes, request.host.overhead)
        self._book_host_memory(request, placed, request.host.overhead[1])

    def _book_host_memory(self, request: DeviceRequest, placed: ReplicaPlacement, overhead: int) -> None:
        """Book the memory of a placement's pods beyond `overhead`, their fixed share and the pods that they replace."""
        for node, needed in request.host.compute_memory(placed).items():
            booked = overhead + compute_booked_bytes(request, node, placed.devices)
            self._free.book(node, 0, max(0, needed - booked - self._free.get_replaced_bytes(node, placed.devices)))

    def _take(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.take(devices)
        self._book(request, devices, 1)

    def _release(self, request: DeviceRequest, devices: tuple[Device, ...]) -> None:
        self._free.release(devices)
        self._book(request, devices, -1)

    def _book(self, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
        _book_pod_overhead(self._free, request, devices, sign)
        self._charge(request, devices, sign)

    def _charge(self, request: DeviceRequest, devices: Iterable[Device], sign: int) -> None:
        self._quota.charge(request, devices, sign, self._capacity.is_used_by)


def _book_pod_overhead(ledger: Ledger, request: DeviceRequest, devices: tuple[Device, ...], sign: int) -> None:
    """Book (`sign` 1) or release (-1) the CPU and memory overhead of one pod on each node of the devices."""
    for node, (gpus, cores) in _count_by_node(devices).items():
        millis = request.host.pod_millis + request.host.compute_gpu_millis(gpus, cores)
        ledger.book(node, sign * millis, sign * request.host.pod_bytes)


def _count_by_node(devices: Iterable[Device]) -> dict[str, tuple[int, int]]:
    """Return the number of GPUs and of CPU devices on each node."""
    found: dict[str, tuple[int, int]] = {}
    for device in devices:
        gpus, cores = found.get(device.node, (0, 0))
        found[device.node] = (gpus, cores + 1) if device.kind is DeviceKind.CPU else (gpus + 1, cores)
    return found
