"""What must hold in a fleet: after every round, and once its faults have ended."""

from __future__ import annotations

import math
from collections import Counter

from ensemble_operator.controller.decision import Decision
from ensemble_operator.manifests import labels
from support.fleet.cluster import Fleet
from support.fleet.hardware import Machine
from support.fleet.nodes import CRASHING_IMAGE
from support.sample_objects import Body
from support.simulated_cluster import is_live

Slot = tuple[str, str]
_NODES_TO_BLAME = 3


class InvariantError(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(f"{invariant}: {details}")
        self.invariant = invariant


def _list_planned_slots(decision: Decision) -> list[Slot]:
    devices = [device for plan in decision.placement.plans.values() for device in plan.devices]
    profiles = (*decision.profiling.missing, *decision.profiling.background)
    devices += [profile.device for profile in profiles if profile.device is not None]
    return [(device.node, device.name) for device in devices]


class Invariants:
    """Checks a fleet. It collects the violations, because the operator would catch an exception in its API calls."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.violations: list[InvariantError] = []
        self._replicas: dict[str, set[int]] = {}
        """By ensemble, the replicas that had a plan or a pod in the previous round."""
        self._rolled_back: set[str] = set()
        self._shared_slots: set[Slot] = set()
        fleet.after_round = self._check_round
        fleet.api.on_removal = self._check_removal

    def _fail(self, invariant: str, details: str) -> None:
        self.violations.append(InvariantError(invariant, f"after {self._fleet.api.seconds:g} s, {details}"))

    @property
    def _decisions(self) -> dict[str, Decision]:
        present = self._fleet.list_ensembles()
        return {name: one for (_, name), one in self._fleet.scheduler.decisions.ensembles.items() if name in present}

    def _get_spec(self, name: str) -> Body:
        return self._fleet.get_ensemble(name)["spec"]

    def _is_high(self, name: str) -> bool:
        return "priorityClassName" in self._get_spec(name).get("placement", {})

    def _count_gpus_needed(self, name: str) -> int:
        return self._get_spec(name)["devices"]["max"]

    def _fits(self, name: str, machine: Machine) -> bool:
        models = (self._fleet.nodes.models[member["model"]["sha256"]] for member in self._get_spec(name)["members"])
        return machine.gpu is not None and all(model.memory_mib < machine.gpu.memory_mib for model in models)

    def _has_idle_gpus(self, name: str, *, skips_avoided: bool = False) -> bool:
        """Return whether a replica would fit on healthy GPUs that no pod uses, and that nobody has a claim to."""
        decisions = self._decisions
        is_reserving = any(
            other != name and self._count_gpus_needed(other) > 1 and decision.shortage.message is not None
            for other, decision in decisions.items()
        )
        if is_reserving:  # a replica that needs two GPUs may reserve the first
            return False
        held = {slot for decision in decisions.values() for slot in _list_planned_slots(decision)}
        for pod in self._fleet.api.list_objects("Pod"):
            held.update((d.node, d.name) for d in labels.parse_devices(pod["metadata"].get("annotations", {})))
        avoided = [one["node"] for one in self._fleet.get_status(name).get("avoidedNodes", ()) if skips_avoided]
        idle = 0
        for machine in self._fleet.nodes.machines.values():
            if machine.is_broken or machine.is_cordoned or machine.name in avoided or not self._fits(name, machine):
                continue
            ours = sum(node == machine.name for node, _ in held)
            idle += max(0, machine.gpus - self._fleet.count_foreign_gpus(machine) - ours)
        return idle >= self._count_gpus_needed(name)

    def _check_round(self) -> None:
        self._check_bookings()
        for name, decision in self._decisions.items():
            self._check_growth(name, decision)
            self._check_rollback(name, decision)

    def _check_bookings(self) -> None:
        planned = Counter(slot for decision in self._decisions.values() for slot in _list_planned_slots(decision))
        for slot in (slot for slot, count in planned.items() if count > 1):
            self._fail("booked twice", f"{slot} is in two plans")
        running: Counter[Slot] = Counter()
        for pod in self._fleet.api.list_objects("Pod"):
            if is_live(pod) and pod["metadata"]["uid"] in self._fleet.nodes.containers:
                running.update((d.node, d.name) for d in labels.parse_devices(pod["metadata"].get("annotations", {})))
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
        if not before & plans.keys():
            return
        for device in (device for index in plans.keys() - before for device in plans[index].devices):
            for other, waiting in self._decisions.items():
                is_down = waiting.shortage.message is not None and not waiting.placement.plans
                is_peer = self._is_high(other) >= self._is_high(name) and self._count_gpus_needed(other) == 1
                is_profiled = all(profile.key[1] != device.type for profile in waiting.profiling.missing)
                machine = self._fleet.nodes.machines.get(device.node)
                if is_down and is_peer and is_profiled and machine is not None and self._fits(other, machine):
                    self._fail("growth before a minimum", f"{name} grew on {device.node} while {other} was down")

    def _check_rollback(self, name: str, decision: Decision) -> None:
        if decision.rollout.rollback is None:
            self._rolled_back.discard(name)
            return
        is_new = name not in self._rolled_back
        self._rolled_back.add(name)
        is_good = CRASHING_IMAGE not in self._get_spec(name).get("placement", {}).get("image", "")
        has_tried_enough = len(self._fleet.get_status(name).get("avoidedNodes", ())) >= _NODES_TO_BLAME
        if is_new and is_good and not has_tried_enough and self._has_idle_gpus(name, skips_avoided=True):
            self._fail("good revision rolled back", f"{name} had a healthy GPU: {decision.rollout.rollback}")

    def _check_removal(self, verb: str, pod: Body) -> None:
        """Check that the last healthy replica of an ensemble stops only for a documented reason."""
        name = pod["metadata"]["namespace"]
        heads = self._fleet.list_ready_heads(name)
        if [head["metadata"]["uid"] for head in heads] != [pod["metadata"]["uid"]] or name not in self._decisions:
            return
        if self._fleet.nodes.containers[pod["metadata"]["uid"]].machine.is_broken:
            return
        if verb == "evict":
            self._check_preemption(name)
            return
        is_outdated = pod["metadata"]["labels"][labels.REVISION] != self._decisions[name].rollout.pod_revision
        is_recreated = self._get_spec(name).get("rollout", {}).get("strategy") == "Recreate"
        if not is_outdated:
            self._fail("last replica stopped", f"{pod['metadata']['name']} was up to date")
        elif not is_recreated and self._has_idle_gpus(name, skips_avoided=True):
            self._fail("last replica stopped", f"the update of {name} had a spare GPU")

    def _check_preemption(self, victim: str) -> None:
        """Check that the preemptor outranks the victim, and could not have taken a surplus replica instead."""
        for name, decision in self._decisions.items():
            nomination = decision.shortage.nomination
            if nomination is None or all(pod.namespace != victim for pod in nomination.victims):
                continue
            if self._is_high(victim) or not self._is_high(name):
                self._fail("last replica stopped", f"{name} does not outrank {victim}")
            if len(nomination.plan.devices) == 1 and (other := self._find_surplus(nomination.plan.devices[0].type)):
                self._fail("preempted before a surplus", f"{victim} lost its only replica, and {other} kept several")

    def _find_surplus(self, device_type: str) -> str | None:
        """Return an ensemble of low priority that has several replicas, all on this type and on schedulable nodes."""
        for name, decision in self._decisions.items():
            devices = [device for plan in decision.placement.plans.values() for device in plan.devices]
            machines = self._fleet.nodes.machines
            is_usable = all(device.type == device_type and not machines[device.node].is_cordoned for device in devices)
            if not self._is_high(name) and len(decision.placement.plans) > 1 and is_usable:
                return name
        return None

    def check_settled(self) -> None:
        """Check a fleet whose pods have stopped changing."""
        for name in self._fleet.list_ensembles():
            spec = self._get_spec(name)
            minimum = spec["autoscaling"].get("minReplicas", 1) if "autoscaling" in spec else spec.get("replicas", 1)
            capacities = self._fleet.compute_capacities(name)
            if len(capacities) < minimum and self._has_idle_gpus(name):
                reason = self._fleet.get_status(name).get("reason")
                cause = "profiling" if not self._decisions[name].placement.plans and reason != "DoesNotFit" else "pods"
                self._fail(f"{cause} stuck beside free GPUs", f"{name} has {len(capacities)} replicas: {reason}")
            self._check_rate(name, capacities)

    def _check_rate(self, name: str, capacities: list[float]) -> None:
        plans = self._decisions[name].placement.plans
        planned_nodes = sorted(device.node for plan in plans.values() for device in plan.devices)
        is_as_planned = bool(plans) and planned_nodes == self._fleet.list_serving_nodes(name)
        if not is_as_planned or self._count_gpus_needed(name) > 1:
            return
        rate = self._fleet.get_status(name)["rate"]
        carried = len(capacities) * min(capacities)
        if not math.isclose(rate, carried, rel_tol=0.01):
            self._fail("rate overstated", f"{name} reports {rate} rows/s, and its Service carries {carried}")
