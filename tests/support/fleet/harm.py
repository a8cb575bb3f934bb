"""The invariants of an operator that does no harm: no needless gap, no surplus beside an outage, and no bad move."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import SPEC_REVISION_LABEL
from support.fleet.facts import NODES_TO_BLAME, Facts, Slot, list_planned_slots, list_pod_slots
from support.fleet.hardware import Machine
from support.fleet.nodes import is_profiler, is_serving_pod
from support.sample_objects import Body
from support.simulated_cluster import is_available

Fail = Callable[[str, str], None]
"""Reports the name of an invariant, and details."""
_RECLAIM_SECONDS = 90.0
_RECLAIM_ROUNDS = 6
_LOAD_SECONDS = 250.0
"""The time within which the operator has polled a new load twice, also in the longest rounds."""


class ServingPodsStopLast:
    """The last healthy replica of an ensemble stops only for a documented reason."""

    def __init__(self, facts: Facts, fail: Fail) -> None:
        self._facts = facts
        self._fail = fail

    def check_removal(self, verb: str, pod: Body) -> None:
        facts = self._facts
        name = pod["metadata"]["namespace"]
        heads = facts.fleet.list_ready_heads(name)
        if [head["metadata"]["uid"] for head in heads] != [pod["metadata"]["uid"]] or name not in facts.decisions:
            return
        if facts.fleet.nodes.containers[pod["metadata"]["uid"]].is_on_broken_machine or not facts.count_minimum(name):
            return
        if verb == "evict":
            self._check_preemption(name)
            return
        decision = facts.decisions[name]
        if facts.get_spec(name).get("rollout", {}).get("strategy") == "Recreate":
            is_outdated = pod["metadata"]["labels"][labels.REVISION] != decision.rollout.pod_revision
            if not is_outdated:
                self._fail("last replica stopped", f"{pod['metadata']['name']} was up to date")
            return
        self._check_update(name, pod)

    def _check_update(self, name: str, pod: Body) -> None:
        decision = self._facts.decisions[name]
        pod_name = pod["metadata"]["name"]
        is_single_pod = self._facts.count_devices_needed(name) == 1
        planned = {(device.node, device.name) for plan in decision.placement.plans.values() for device in plan.devices}
        if pod["metadata"]["labels"][labels.REVISION] == decision.rollout.pod_revision:
            self._fail("last replica stopped", f"{pod_name} was up to date")
        elif self._facts.has_idle_devices(name, needs_profile=True):
            self._fail("last replica stopped", f"the update of {name} had a spare device")
        elif is_single_pod and planned - set(list_pod_slots(pod)):
            self._fail("last replica stopped", f"{name} had a plan on other devices than those of {pod_name}")

    def _check_preemption(self, victim: str) -> None:
        """Check that the preemptor outranks the victim, and could not have taken a surplus replica instead."""
        facts = self._facts
        for name, decision in facts.decisions.items():
            nomination = decision.shortage.nomination
            if nomination is None or all(pod.namespace != victim for pod in nomination.victims):
                continue
            if facts.is_high(victim) or not facts.is_high(name):
                self._fail("last replica stopped", f"{name} does not outrank {victim}")
            if len(nomination.plan.devices) > 1 or facts.get_faults(name):
                continue
            if other := self._find_surplus(nomination.plan.devices[0].type):
                self._fail("preempted before a surplus", f"{victim} lost its only replica, and {other} kept several")

    def _find_surplus(self, device_type: str) -> str | None:
        """Return an ensemble of low priority that has several replicas, all on this type and on schedulable nodes."""
        machines = self._facts.fleet.nodes.machines
        decisions = self._facts.decisions
        nominations = [decision.shortage.nomination for decision in decisions.values() if decision.shortage.nomination]
        # Another preemptor may be taking that surplus in the same cycle.
        victims = {pod.namespace for nomination in nominations for pod in nomination.victims}
        for name, decision in decisions.items():
            if name in victims:
                continue
            devices = [device for plan in decision.placement.plans.values() for device in plan.devices]
            is_usable = all(device.type == device_type and not machines[device.node].is_cordoned for device in devices)
            if not self._facts.is_high(name) and len(decision.placement.plans) > 1 and is_usable:
                return name
        return None


class MinimumsBeforeSurplus:
    """No ensemble stays down while one that does not outrank it has a surplus on a device that would do."""

    def __init__(self, facts: Facts, fail: Fail) -> None:
        self._facts = facts
        self._fail = fail
        self._rounds: dict[tuple[str, str], list[float]] = {}
        """By ensemble and surplus owner, the times of the consecutive rounds in which that was so."""

    def check_round(self) -> None:
        facts = self._facts
        now = facts.fleet.api.seconds
        pairs = []
        for name in filter(self._needs_device, facts.decisions):
            pairs += [(name, other) for other in facts.decisions if self._has_surplus_for(other, name)]
        self._rounds = {pair: [*self._rounds.get(pair, ()), now] for pair in pairs}
        for (name, other), times in self._rounds.items():
            if len(times) > _RECLAIM_ROUNDS and now - times[0] > _RECLAIM_SECONDS:
                self._fail("down beside a surplus", f"{name} has no replica, and {other} has a surplus")

    def _needs_device(self, name: str) -> bool:
        """Return whether an ensemble needs one GPU, and has no pod except on nodes that it knows to be broken."""
        facts = self._facts
        decision = facts.decisions[name]
        if not (facts.count_minimum(name) and facts.uses_gpus(name) and facts.count_devices_needed(name) == 1):
            return False
        faults = facts.get_faults(name).values()
        if not decision.profiling.missing:  # a model that is too large for some devices must still reclaim others
            faults = [fault for fault in faults if not getattr(fault, "is_profiling_error", False)]
        fails_everywhere = len(faults) >= NODES_TO_BLAME
        is_in_backoff = any(profile.last_error for profile in decision.profiling.missing)
        if fails_everywhere or is_in_backoff or not facts.has_quota(name):
            return False
        avoided = facts.list_avoided_nodes(name)
        pods = facts.fleet.list_pods(name)
        return all(is_serving_pod(pod) and not is_available(pod) and _get_node(pod) in avoided for pod in pods)

    def _has_surplus_for(self, owner: str, name: str) -> bool:
        facts = self._facts
        if owner == name or facts.is_high(owner) > facts.is_high(name) or not facts.uses_gpus(owner):
            return False
        profilers = [pod for pod in facts.fleet.list_pods(owner) if is_profiler(pod)]
        if len(profilers) > 1 and all(self._would_do(name, pod) for pod in profilers):
            return True
        machines = facts.fleet.nodes.machines
        # A replica on a cordoned node is about to go, so it cannot keep up the minimum.
        heads = [head for head in facts.fleet.list_ready_heads(owner) if not machines[_get_node(head)].is_cordoned]
        replicas = {head["metadata"]["labels"][labels.COPY] for head in heads}
        has_surplus = "autoscaling" in facts.get_spec(owner) and len(replicas) > facts.count_minimum(owner)
        return has_surplus and any(self._would_do(name, head) for head in heads)

    def _would_do(self, name: str, pod: Body) -> bool:
        machine = self._facts.fleet.nodes.machines.get(_get_node(pod))
        if machine is None or machine.name in self._facts.get_faults(name):
            return False
        return self._facts.is_healthy(name, machine)


class OptionalMovesHarmNobody:
    """An optional move skips avoided nodes, and goes to slower devices only for an ensemble without a replica."""

    def __init__(self, facts: Facts, fail: Fail) -> None:
        self._facts = facts
        self._fail = fail
        self._seen_pods = 0
        self._planned: dict[str, set[Slot]] = {}
        """By ensemble, the devices of the previous round's decision."""
        self._avoided: set[str] = set()
        """The nodes that any ensemble avoided in the previous round."""
        self._has_down_ensemble = False
        """Whether that was so in the previous round."""
        self._loads: dict[str, deque[tuple[float, float]]] = defaultdict(deque)
        """By ensemble, the time and the load of the recent rounds."""

    def check_round(self) -> None:
        facts = self._facts
        fleet = facts.fleet
        names = fleet.list_ensembles()
        avoided = {node for name in names for node in facts.list_avoided_nodes(name)}
        has_down_ensemble = any(facts.count_minimum(name) and not fleet.list_ready_heads(name) for name in names)
        self._has_down_ensemble |= has_down_ensemble
        for name in names:
            self._record_load(name)
        for pod in fleet.api.created_pods[self._seen_pods :]:
            source = self._find_source(pod)
            if source is not None:
                self._check_move(pod, source, avoided & self._avoided)
        self._seen_pods = len(fleet.api.created_pods)
        self._planned = {name: set(list_planned_slots(decision)) for name, decision in facts.decisions.items()}
        self._avoided = avoided
        self._has_down_ensemble = has_down_ensemble

    def _record_load(self, name: str) -> None:
        now = self._facts.fleet.api.seconds
        loads = self._loads[name]
        loads.append((now, self._facts.fleet.loads.get(name, 0)))
        while loads[0][0] < now - _LOAD_SECONDS:
            loads.popleft()

    def _find_source(self, pod: Body) -> Machine | None:
        """Return the machine of the healthy replica that a new pod replaces, if it need not."""
        facts = self._facts
        name = pod["metadata"]["namespace"]
        if not is_serving_pod(pod) or name not in facts.decisions or facts.count_devices_needed(name) > 1:
            return None
        if self._planned.get(name, set()).issuperset(list_pod_slots(pod)):  # an earlier decision began the move
            return None
        identity = (labels.COPY, labels.REVISION, SPEC_REVISION_LABEL)
        for head in facts.fleet.list_ready_heads(name):
            if all(head["metadata"]["labels"][key] == pod["metadata"]["labels"][key] for key in identity):
                machine = facts.fleet.nodes.machines[_get_node(head)]
                must_leave = machine.is_cordoned or machine.is_broken or machine.name in facts.list_avoided_nodes(name)
                return None if must_leave else machine
        return None

    def _check_move(self, pod: Body, source: Machine, avoided: set[str]) -> None:
        facts = self._facts
        name = pod["metadata"]["namespace"]
        ((node, _),) = list_pod_slots(pod)
        target = facts.fleet.nodes.machines.get(node)
        if node in avoided:
            self._fail("optional move to an avoided node", f"{name} moved to {node}")
        if target is None or not (facts.uses_gpus(name) and target.gpu.rate < source.gpu.rate):
            return
        if not self._has_down_ensemble:
            self._fail("optional move to slower devices", f"{name} moved to {node}, and every ensemble had a replica")
        has_stated_rate = "rate" in facts.get_spec(name).get("objective", {})
        load = min(load for _, load in self._loads[name]) / len(facts.decisions[name].placement.plans)
        if not has_stated_rate and load > target.gpu.rate:
            self._fail("optional move raises drops", f"{name} moved to {node} with {load:g} rows/s")


def _get_node(pod: Body) -> str:
    return pod["spec"].get("nodeName", "")
