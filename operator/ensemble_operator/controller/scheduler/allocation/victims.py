"""Chooses the pods that a waiting pod preempts, and reserves devices for one that may preempt none.

There are two grounds. A higher priority with preemption enabled takes any pod of a lower one. An ensemble that is down
reclaims a surplus of any ensemble that does not outrank it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ensemble_operator.controller.decision import Notice, Victim
from ensemble_operator.controller.scheduler.allocation.snapshot import Attempt, Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Holder, Tier
from ensemble_operator.controller.scheduler.allocation.turns import sort_victims
from ensemble_operator.controller.scheduler.ledger import device_class
from ensemble_operator.controller.scheduler.placement import doubling_sizes
from ensemble_operator.controller.scheduler.request import (
    ALL_VICTIMS,
    DeviceRequest,
    ReplicaPlacement,
    RunningProfiler,
    Surroundings,
)
from ensemble_operator.inventory.device import Device
from ensemble_runtime.config import DeviceKind

_Candidate = Holder | RunningProfiler


@dataclass(frozen=True, slots=True)
class Preemption:
    """A placement on the devices of other replicas."""

    placed: ReplicaPlacement
    pods: tuple[Victim, ...]
    """The pods that must terminate first. Without any, the devices are free now."""


class _VictimChoice(NamedTuple):
    """A placement, and the candidates that must release their devices for it."""

    placed: ReplicaPlacement
    victims: list[_Candidate]


class VictimSelector:
    """Selects the victims of one allocation."""

    def __init__(self, snapshot: Snapshot, states: Sequence[EnsembleState], surroundings: Surroundings) -> None:
        """Take all ensembles, in the order of their ranks."""
        self._profilers = surroundings.running_profilers
        self._leaving = [device for device in snapshot.busy if (device.node, device.name) in surroundings.leaving]
        self._nominated: set[str] = set()
        """The UIDs of the pods whose devices another ensemble already waits for."""
        self._leaving_replicas: Counter[EnsembleState] = Counter()
        """By their ensemble, the number of serving replicas among those pods."""
        self._with_surplus = [state for state in states if Tier.GROWTH in state.tiers.values()]
        self._snapshot = snapshot
        self._states = states
        self._gated = [state for state in states if state.request.holdings.gated]
        self._unsettled: set[str] = set()
        """Namespaces with a nomination, or with a preemptor's replica that has no pods yet."""
        self.unplaced: dict[EnsembleState, Attempt] = {}
        """The first pod of each ensemble that fits neither on free devices nor on those of victims."""

    def record_placement(self, request: DeviceRequest, placed: ReplicaPlacement) -> None:
        """Note the quota that a preemptor will use. A dry run cannot see it until the pods exist."""
        if not request.rank.preempts:
            return
        if any((device.node, device.name) not in request.holdings.pod_slots for device in placed.devices):
            self._unsettled.add(request.namespace)

    def preempt(self, state: EnsembleState, request: DeviceRequest, attempt: Attempt) -> Preemption | None:
        """Take the devices of as few replicas as possible. Replicas with pods are only nominated, and keep theirs."""
        candidates = self._list_candidates(state, request)
        selected = self._select_victims(candidates, attempt)
        if selected is None or self._takes_a_minimum(request, selected.victims):
            self.unplaced.setdefault(state, attempt)
            return None
        placed, victims = selected
        pods = tuple(pod for victim in victims for pod in _list_victim_pods(request, victim))
        if pods and (request.namespace in self._unsettled or self.fits_soon(attempt)):
            return None
        self._nominate(request, victims)  # first, because a displaced replica no longer has devices
        for victim in victims:
            if isinstance(victim, Holder) and not victim.list_live_pods():
                self._displace(victim, request)
        if pods:
            self._unsettled.add(request.namespace)
            # Lower ranks must not take the part of the nominated devices that is free already.
            self._snapshot.free.claim(device for device in placed.devices if device.kind is DeviceKind.GPU)
        return Preemption(placed, pods)

    def _nominate(self, request: DeviceRequest, victims: Sequence[_Candidate]) -> None:
        for victim in victims:
            self._nominated.update(pod.uid for pod in _list_victim_pods(request, victim))
        self._leaving_replicas.update(_count_serving(victims))

    def _takes_a_minimum(self, request: DeviceRequest, victims: Sequence[_Candidate]) -> bool:
        """Return whether a preemptor would reclaim more serving replicas from an ensemble than that has in surplus."""
        holders = [victim for victim in victims if isinstance(victim, Holder)]
        reclaimed = _count_serving(holder for holder in holders if _is_reclaimed(request, holder))
        return any(
            count + self._leaving_replicas[state] > state.count_serving_surplus() for state, count in reclaimed.items()
        )

    def fits_soon(self, attempt: Attempt) -> bool:
        """Return whether terminating pods free enough devices, so that no victim is needed."""
        return bool(self._leaving) and attempt(self._snapshot.without((), self._leaving)) is not None

    def reserve(self, state: EnsembleState) -> None:
        """Reserve free devices for an ensemble that would fit if lower ranks released theirs."""
        request = state.request
        holders = [Holder(other, index) for other in self._list_lower_ranks(state) for index in other.held]
        if not holders:
            return
        trial = self._snapshot.without(holders)
        for max_devices in doubling_sizes(request.demand.max_devices):
            wanted = trial.try_place(request.with_max_devices(max_devices), {})
            if wanted is not None:
                self._reserve_equal_devices(request, wanted)
                return

    def _reserve_equal_devices(self, request: DeviceRequest, wanted: ReplicaPlacement) -> None:
        free = self._snapshot.free
        missing = Counter(map(device_class, wanted.devices))
        wanted_nodes = wanted.nodes
        for node in sorted(free.nodes, key=lambda name: (name not in wanted_nodes, name)):
            usable = missing & free.count_free(node, request.constraints)
            self._snapshot.reserve(request, free.pick(node, usable, request.constraints))
            missing -= usable

    def _list_lower_ranks(self, state: EnsembleState) -> Sequence[EnsembleState]:
        return self._states[self._states.index(state) + 1 :]

    def _list_candidates(self, state: EnsembleState, request: DeviceRequest) -> list[_Candidate]:
        """Return the possible victims: replicas without pods, then profiling pods, and then the other replicas."""
        failures = request.rank.preemption_failures
        if ALL_VICTIMS in failures:
            return []
        reclaims = request.rank.reclaims and state.is_down
        if not (reclaims or request.rank.preempts or self._gated):
            return []
        without_pods: list[_Candidate] = []
        with_pods: list[_Candidate] = [*self._list_profilers(request, reclaims=reclaims)]
        for holder in (*self._list_gated(request), *self._list_replicas(state, request, reclaims=reclaims)):
            (with_pods if holder.list_live_pods() else without_pods).append(holder)
        return without_pods + [victim for victim in with_pods if self._may_nominate(request, victim)]

    def _may_nominate(self, request: DeviceRequest, victim: _Candidate) -> bool:
        """Return False if a victim's pods are nominated already, or their eviction has recently failed."""
        return not any(
            pod.ensemble in request.rank.preemption_failures or pod.uid in self._nominated
            for pod in _list_victim_pods(request, victim)
        )

    def _list_profilers(self, request: DeviceRequest, *, reclaims: bool) -> list[RunningProfiler]:
        """Return the profiling pods that must give way, the surplus ones first."""
        victims = []
        for profiler in self._profilers:
            is_reclaimable = profiler.is_surplus and _can_reclaim(request, profiler.request, profiler.devices)
            if (reclaims and is_reclaimable) or request.rank.can_preempt(profiler.request.rank):
                victims.append(profiler)
        return sorted(victims, key=lambda profiler: not profiler.is_surplus)

    def _list_gated(self, request: DeviceRequest) -> list[Holder]:
        """Return the replicas behind a scheduling gate. They yield to any ensemble that is not queued itself."""
        if request.rank.is_queued:
            return []
        holders = []
        for other in self._gated:
            indices = other.request.holdings.gated & {*other.held, *other.placed}
            holders += [Holder(other, index) for index in sorted(indices)]
        return holders

    def _list_replicas(self, state: EnsembleState, request: DeviceRequest, *, reclaims: bool) -> list[Holder]:
        """Return the replicas that must give way: the lowest priority first, then the surplus, then the youngest."""
        lower_ranks = self._list_lower_ranks(state) if request.rank.preempts else ()
        outranked = {other for other in lower_ranks if request.rank.can_preempt(other.request.rank)}
        peers = self._with_surplus if reclaims else []
        if not outranked and not peers:
            return []
        owners = outranked.union(peers)
        holders = []
        for other in reversed(self._states):
            if other in owners:
                holders += _list_yielding_replicas(request, other, is_outranked=other in outranked)
        only_peers = [other for other in peers if other not in outranked]
        return sort_victims(holders) + _list_exchangeable(request, only_peers)

    def _select_victims(self, candidates: list[_Candidate], attempt: Attempt) -> _VictimChoice | None:
        """Return a placement and the candidates that it needs, preferring the first, or None if all are too few."""

        def place_without(victims: list[_Candidate]) -> ReplicaPlacement | None:
            return attempt(self._release(victims))

        placed = place_without(candidates) if candidates else None
        if placed is None:
            return None

        # 1. Search for the shortest sufficient prefix.
        low, high = 1, len(candidates)
        while low < high:
            middle = (low + high) // 2
            if (smaller := place_without(candidates[:middle])) is not None:
                placed, high = smaller, middle
            else:
                low = middle + 1
        victims = candidates[:high]

        # 2. Spare those whose devices the placement does not use, unless it needs their CPU and memory.
        wanted = {(device.node, device.name) for device in placed.devices}
        in_the_way = []
        for victim in victims:
            if any((device.node, device.name) in wanted for device in victim.devices):
                in_the_way.append(victim)
        if (smaller := place_without(in_the_way)) is not None:
            placed, victims = smaller, in_the_way

        # 3. Spare each other one that is not needed.
        for spared in victims[::-1]:
            rest = [victim for victim in victims if victim is not spared]
            if (smaller := place_without(rest)) is not None:
                placed, victims = smaller, rest
        return _VictimChoice(placed, victims)

    def _release(self, victims: Sequence[_Candidate]) -> Snapshot:
        """Return a trial in which the victims have released their devices."""
        holders = []
        busy: list[Device] = []
        for victim in victims:
            if isinstance(victim, Holder):
                holders.append(victim)
            else:
                busy += victim.devices
        return self._snapshot.without(holders, busy)

    def _displace(self, victim: Holder, preemptor: DeviceRequest) -> None:
        """Take the devices of a replica that has no pods."""
        state = victim.state
        self._snapshot.release(state.request, victim.devices)
        state.held.pop(victim.index, None)
        state.preempted.add(victim.index)
        if _is_reclaimed(preemptor, victim):
            message = f"surplus replica {victim.index} gave its devices to {preemptor.key}, which had no replica"
            state.notices.append(Notice("SurplusReclaimed", message))
            return
        if state.placed.pop(victim.index, None) is not None:
            state.kept.discard(victim.index)
            state.waiting = "its pods were waiting behind a scheduling gate"
        state.preempted_by = preemptor.key


def _list_yielding_replicas(preemptor: DeviceRequest, owner: EnsembleState, *, is_outranked: bool) -> list[Holder]:
    """Return an owner's possible victims among the replicas whose turn is still to come, the last first."""
    listed_as_gated = frozenset() if preemptor.rank.is_queued else owner.request.holdings.gated
    holders = []
    for index, tier in reversed(owner.tiers.items()):
        if index not in owner.held or index in listed_as_gated:
            continue
        holder = Holder(owner, index)
        if is_outranked or (tier is Tier.GROWTH and _can_reclaim(preemptor, owner.request, holder.devices)):
            holders.append(holder)
    return holders


def _list_exchangeable(request: DeviceRequest, peers: Sequence[EnsembleState]) -> list[Holder]:
    """Return the other replicas of ensembles with a surplus, whose devices may suit a waiting pod better.

    A surplus is a number of replicas, so any of them may go. The ones that stay then form the minimum.
    """
    holders = []
    for peer in peers:
        if not peer.count_serving_surplus():
            continue
        for index in sorted(peer.list_serving_replicas()):
            holder = Holder(peer, index)
            if peer.tiers[index] is not Tier.GROWTH and _can_reclaim(request, peer.request, holder.devices):
                holders.append(holder)
    return holders


def _count_serving(victims: Iterable[_Candidate]) -> Counter[EnsembleState]:
    """Count the victims that are serving replicas, by their ensemble."""
    counts: Counter[EnsembleState] = Counter()
    for victim in victims:
        if isinstance(victim, Holder) and victim.index in victim.state.list_serving_replicas():
            counts[victim.state] += 1
    return counts


def _can_reclaim(request: DeviceRequest, owner: DeviceRequest, devices: Sequence[Device]) -> bool:
    """Return whether an ensemble that is down may take these surplus devices of their owner."""
    if request.key == owner.key or request.rank.is_outranked_by(owner.rank):
        return False
    # A model that is too large for a device type would otherwise cost a replica at each retry of its profiling.
    has_failed_there = request.demand.is_profiler and any(device.node in request.avoided_nodes for device in devices)
    return not has_failed_there


def _is_reclaimed(preemptor: DeviceRequest, victim: Holder) -> bool:
    """Return whether a replica gives way only because it is a surplus."""
    owner = victim.state.request
    is_gated = victim.index in owner.holdings.gated and not preemptor.rank.is_queued
    return not is_gated and not preemptor.rank.can_preempt(owner.rank)


def _list_victim_pods(preemptor: DeviceRequest, victim: _Candidate) -> list[Victim]:
    if isinstance(victim, RunningProfiler):
        return [Victim(victim.request.key, victim.request.namespace, victim.pod, victim.uid, evict=False)]
    owner = victim.state.request
    needs_eviction = not preemptor.rank.is_higher_in_tenant(owner.rank)
    is_outranked = not _is_reclaimed(preemptor, victim)
    return [
        Victim(owner.key, owner.namespace, name, uid, needs_eviction, is_outranked)
        for name, uid in victim.list_live_pods()
    ]
