"""Chooses the replicas that a waiting pod preempts, and reserves devices for one that may preempt none."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_operator.controller.decision import Victim
from ensemble_operator.controller.scheduler.allocation.snapshot import Attempt, Snapshot
from ensemble_operator.controller.scheduler.allocation.state import EnsembleState, Holder
from ensemble_operator.controller.scheduler.allocation.turns import sort_victims
from ensemble_operator.controller.scheduler.ledger import device_class
from ensemble_operator.controller.scheduler.placement import doubling_sizes
from ensemble_operator.controller.scheduler.request import ALL_VICTIMS, DeviceRequest, ReplicaPlacement
from ensemble_runtime.config import DeviceKind


@dataclass(frozen=True, slots=True)
class Preemption:
    """A placement on the devices of other replicas."""

    placed: ReplicaPlacement
    pods: tuple[Victim, ...]
    """The pods that must terminate first. Without any, the devices are free now."""


class VictimSelector:
    """Selects the victims of one allocation."""

    def __init__(self, snapshot: Snapshot, states: Sequence[EnsembleState]) -> None:
        """Take all ensembles, in the order of their ranks."""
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
        selected = self._select_victims(candidates, attempt) if candidates else None
        if selected is None:
            self.unplaced.setdefault(state, attempt)
            return None
        placed, victims = selected
        pods = tuple(pod for victim in victims for pod in _list_victim_pods(request, victim))
        if pods and request.namespace in self._unsettled:
            return None
        for victim in victims:
            if not victim.list_live_pods():
                self._displace(victim, request)
        if pods:
            self._unsettled.add(request.namespace)
            # Lower ranks must not take the part of the nominated devices that is free already.
            self._snapshot.free.claim(device for device in placed.devices if device.kind is DeviceKind.GPU)
        return Preemption(placed, pods)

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

    def _list_candidates(self, state: EnsembleState, request: DeviceRequest) -> list[Holder]:
        """Return the replicas that may be preempted: those without pods, the gated, and then the outranked."""
        failures = request.rank.preemption_failures
        if ALL_VICTIMS in failures:
            return []
        without_pods = []
        with_pods = []
        for holder in (*self._list_gated(request), *self._list_outranked(state, request)):
            if not holder.list_live_pods():
                without_pods.append(holder)
            elif holder.state.request.key not in failures:
                with_pods.append(holder)
        return without_pods + with_pods

    def _list_gated(self, request: DeviceRequest) -> list[Holder]:
        """Return the replicas behind a scheduling gate. They yield to any ensemble that is not queued itself."""
        if request.rank.is_queued:
            return []
        holders = []
        for other in self._gated:
            indices = other.request.holdings.gated & {*other.held, *other.placed}
            holders += [Holder(other, index) for index in sorted(indices)]
        return holders

    def _list_outranked(self, state: EnsembleState, request: DeviceRequest) -> list[Holder]:
        """Return the replicas of lower priorities: the lowest first, and within one the surplus, then the youngest."""
        if not request.rank.preempts:
            return []
        holders = []
        for other in reversed(self._list_lower_ranks(state)):
            if not request.rank.can_preempt(other.request.rank):
                continue
            listed_as_gated = frozenset() if request.rank.is_queued else other.request.holdings.gated
            indices = [index for index in other.tiers if index in other.held and index not in listed_as_gated]
            holders += [Holder(other, index) for index in reversed(indices)]
        return sort_victims(holders)

    def _select_victims(
        self, candidates: list[Holder], attempt: Attempt
    ) -> tuple[ReplicaPlacement, list[Holder]] | None:
        """Return a placement and the candidates that it needs, preferring the first, or None if all are too few."""

        def place_without(victims: list[Holder]) -> ReplicaPlacement | None:
            return attempt(self._snapshot.without(victims))

        placed = place_without(candidates)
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
        in_the_way = [victim for victim in victims if any((d.node, d.name) in wanted for d in victim.devices)]
        if (smaller := place_without(in_the_way)) is not None:
            placed, victims = smaller, in_the_way

        # 3. Spare each other one that is not needed.
        for spared in victims[::-1]:
            rest = [victim for victim in victims if victim is not spared]
            if (smaller := place_without(rest)) is not None:
                placed, victims = smaller, rest
        return placed, victims

    def _displace(self, victim: Holder, preemptor: DeviceRequest) -> None:
        """Take the devices of a replica that has no pods."""
        state = victim.state
        self._snapshot.release(state.request, victim.devices)
        state.held.pop(victim.index, None)
        if state.placed.pop(victim.index, None) is not None:
            state.kept.discard(victim.index)
            state.waiting = "its pods were waiting behind a scheduling gate"
        state.preempted_by = preemptor.key
        state.preempted.add(victim.index)


def _list_victim_pods(preemptor: DeviceRequest, victim: Holder) -> list[Victim]:
    request = victim.state.request
    needs_eviction = not preemptor.rank.is_higher_in_tenant(request.rank)
    return [Victim(request.key, request.namespace, name, uid, needs_eviction) for name, uid in victim.list_live_pods()]
