"""What must hold in a fleet: after every round, and once its faults have ended."""

from __future__ import annotations

import math
from collections import Counter

from ensemble_operator.controller.decision import Decision
from ensemble_operator.manifests import labels
from support.fleet.cluster import Fleet
from support.fleet.facts import NODES_TO_BLAME, Facts, Slot, list_planned_slots, list_pod_slots
from support.fleet.hardware import Machine
from support.fleet.harm import MinimumsBeforeSurplus, OptionalMovesHarmNobody, ServingPodsStopLast
from support.fleet.nodes import is_good_image
from support.simulated_cluster import is_live

_ROUNDS_WITH_SPARE = 3
"""A rollback is decided one round before it shows, and on what the round before that has observed."""
_PULL_BACKOFF_SECONDS = 400.0
"""The time after a registry outage in which a kubelet may not have tried again."""


class InvariantError(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(f"{invariant}: {details}")
        self.invariant = invariant


class Invariants:
    """Checks a fleet. It collects the violations, because the operator would catch an exception in its API calls."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._facts = Facts(fleet)
        self.violations: list[InvariantError] = []
        self._replicas: dict[str, set[int]] = {}
        """By ensemble, the replicas that had a plan or a pod in the previous round."""
        self._rounds_with_spare: Counter[str] = Counter()
        """By ensemble, the consecutive rounds in which its good revision could have tried a healthy device."""
        self._shared_slots: set[Slot] = set()
        self._outage_at = -math.inf
        self._minimums = MinimumsBeforeSurplus(self._facts, self._fail)
        self._moves = OptionalMovesHarmNobody(self._facts, self._fail)
        fleet.after_round = self._check_round
        fleet.api.on_removal = ServingPodsStopLast(self._facts, self._fail).check_removal

    def _fail(self, invariant: str, details: str) -> None:
        self.violations.append(InvariantError(invariant, f"after {self._fleet.api.seconds:g} s, {details}"))

    def _check_round(self) -> None:
        if self._fleet.nodes.is_registry_down:
            self._outage_at = self._fleet.api.seconds
        self._check_bookings()
        self._minimums.check_round()
        self._moves.check_round()
        for name, decision in self._facts.decisions.items():
            self._check_growth(name, decision)
            self._check_rollback(name, decision)

    def _check_bookings(self) -> None:
        planned = Counter(slot for decision in self._facts.decisions.values() for slot in list_planned_slots(decision))
        for slot in (slot for slot, count in planned.items() if count > 1):
            self._fail("booked twice", f"{slot} is in two plans")
        running: Counter[Slot] = Counter()
        for pod in self._fleet.api.list_objects("Pod"):
            if is_live(pod) and pod["metadata"]["uid"] in self._fleet.nodes.containers:
                running.update(list_pod_slots(pod))
        # The first cycle of an operator deletes nothing, so a pod that is to go may remain for one round.
        shared = {slot for slot, count in running.items() if count > 1}
        for slot in shared & self._shared_slots:
            self._fail("booked twice", f"two pods run on {slot}")
        self._shared_slots = shared

    def _check_growth(self, name: str, decision: Decision) -> None:
        """Check that no further replica gets a GPU that an ensemble without any could have had."""
        plans = decision.placement.plans
        before = self._replicas.get(name, set())
        pods = self._fleet.list_pods(name)
        self._replicas[name] = {*plans, *(int(pod["metadata"]["labels"].get(labels.COPY, 0)) for pod in pods)}
        if not before & plans.keys() or not self._facts.uses_gpus(name):
            return
        for device in (device for index in plans.keys() - before for device in plans[index].devices):
            machine = self._fleet.nodes.machines.get(device.node)
            for other in self._facts.decisions:
                if machine is not None and self._is_waiting_peer(other, name) and self._can_use(other, machine):
                    self._fail("growth before a minimum", f"{name} grew on {device.node} while {other} was down")

    def _is_waiting_peer(self, name: str, other: str) -> bool:
        facts = self._facts
        decision = facts.decisions[name]
        is_down = decision.shortage.message is not None and not decision.placement.plans
        awaits_victim = decision.shortage.nomination is not None
        return is_down and not awaits_victim and facts.is_high(name) >= facts.is_high(other)

    def _can_use(self, name: str, machine: Machine) -> bool:
        facts = self._facts
        needs_one_gpu = facts.uses_gpus(name) and facts.count_devices_needed(name) == 1
        is_profiled = all(profile.key[1] != machine.gpu.name for profile in facts.decisions[name].profiling.missing)
        return needs_one_gpu and is_profiled and facts.fits(name, machine) and facts.has_quota(name)

    def _check_rollback(self, name: str, decision: Decision) -> None:
        rollback = decision.rollout.rollback
        if rollback is None:
            self._rounds_with_spare[name] = self._rounds_with_spare[name] + 1 if self._can_retry(name) else 0
        elif self._rounds_with_spare.pop(name, 0) >= _ROUNDS_WITH_SPARE:
            self._fail("good revision rolled back", f"{name} had a healthy device: {rollback}")

    def _can_retry(self, name: str) -> bool:
        """Return whether a good revision that is rolling out has a healthy device, and has no reason to give up."""
        facts = self._facts
        is_rolling_out = self._fleet.get_status(name).get("rollout", {}).get("phase") == "Replacing"
        if not is_rolling_out or not is_good_image(facts.get_image(name)):
            return False
        faults = facts.get_faults(name)
        had_outage = self._fleet.api.seconds - self._outage_at < _PULL_BACKOFF_SECONDS
        is_down_for_unknown_cause = not self._fleet.list_ready_heads(name) and not self._is_node_to_blame(name)
        if had_outage or is_down_for_unknown_cause or len(faults) >= NODES_TO_BLAME:
            return False
        return facts.has_idle_devices(name, skipped={*faults, *self._list_slower_nodes(name)}, needs_profile=True)

    def _is_node_to_blame(self, name: str) -> bool:
        """Return whether an ensemble's desired revision is planned on a node that its status names."""
        planned = {node for node, _ in list_planned_slots(self._facts.decisions[name])}
        return bool(planned & self._facts.list_avoided_nodes(name))

    def _list_slower_nodes(self, name: str) -> list[str]:
        """Return the nodes that a surplus replica declines, because it would lower the capacity there."""
        has_surplus = len(self._facts.decisions[name].placement.plans) > self._facts.count_minimum(name)
        if not has_surplus or not self._facts.uses_gpus(name):
            return []
        machines = self._fleet.nodes.machines
        slowest = min((machines[node].gpu.rate for node in self._fleet.list_serving_nodes(name)), default=0)
        return [node for node, machine in machines.items() if machine.gpu and machine.gpu.rate < slowest]

    def check_settled(self) -> None:
        """Check a fleet whose pods have stopped changing."""
        facts = self._facts
        for name in self._fleet.list_ensembles():
            capacities = self._fleet.compute_capacities(name)
            if len(capacities) < facts.count_minimum(name) and facts.has_idle_devices(name):
                reason = self._fleet.get_status(name).get("reason")
                cause = "profiling" if not facts.decisions[name].placement.plans and reason != "DoesNotFit" else "pods"
                self._fail(f"{cause} stuck beside free GPUs", f"{name} has {len(capacities)} replicas: {reason}")
            self._check_rate(name, capacities)

    def _check_rate(self, name: str, capacities: list[float]) -> None:
        plans = self._facts.decisions[name].placement.plans
        planned_nodes = sorted(device.node for plan in plans.values() for device in plan.devices)
        is_as_planned = bool(plans) and planned_nodes == self._fleet.list_serving_nodes(name)
        if not is_as_planned or self._facts.count_devices_needed(name) > 1:
            return
        rate = self._fleet.get_status(name)["rate"]
        carried = len(capacities) * min(capacities)
        if not math.isclose(rate, carried, rel_tol=0.01):
            self._fail("rate overstated", f"{name} reports {rate} rows/s, and its Service carries {carried}")
