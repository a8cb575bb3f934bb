"""What is true in a fleet, whatever the operator believes. The invariants are stated in these terms."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from ensemble_operator.controller.decision import Decision
from ensemble_operator.manifests import labels
from support.fleet.cluster import Fleet
from support.fleet.hardware import Machine
from support.sample_objects import Body

Slot = tuple[str, str]
NODES_TO_BLAME = 3


def list_planned_slots(decision: Decision) -> list[Slot]:
    devices = [device for plan in decision.placement.plans.values() for device in plan.devices]
    profiles = (*decision.profiling.missing, *decision.profiling.background)
    devices += [profile.device for profile in profiles if profile.device is not None]
    return [(device.node, device.name) for device in devices]


def list_pod_slots(pod: Body) -> list[Slot]:
    devices = labels.parse_devices(pod["metadata"].get("annotations", {}), pod["spec"].get("nodeName", ""))
    return [(device.node, device.name) for device in devices]


class Facts:
    """Reads a fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet

    @property
    def decisions(self) -> dict[str, Decision]:
        present = self.fleet.list_ensembles()
        return {name: one for (_, name), one in self.fleet.scheduler.decisions.ensembles.items() if name in present}

    def get_spec(self, name: str) -> Body:
        return self.fleet.get_ensemble(name)["spec"]

    def get_image(self, name: str) -> str:
        return self.get_spec(name).get("placement", {}).get("image", "")

    def is_high(self, name: str) -> bool:
        return "priorityClassName" in self.get_spec(name).get("placement", {})

    def uses_gpus(self, name: str) -> bool:
        return "GPU" in self.get_spec(name)["devices"]["kinds"]

    def count_devices_needed(self, name: str) -> int:
        return self.get_spec(name)["devices"]["max"]

    def count_minimum(self, name: str) -> int:
        spec = self.get_spec(name)
        replicas = spec.get("replicas", 1)
        return spec["autoscaling"].get("minReplicas", 1) if "autoscaling" in spec and replicas else replicas

    def list_avoided_nodes(self, name: str) -> set[str]:
        return {avoided["node"] for avoided in self.fleet.get_status(name).get("avoidedNodes", ())}

    def get_faults(self, name: str) -> Mapping[str, Any]:
        """Return an ensemble's faults by node, also those that its status omits. Release 5 has none."""
        return getattr(self.decisions[name].placement, "node_faults", {})

    def is_healthy(self, name: str, machine: Machine) -> bool:
        """Return whether a new pod of an ensemble would work on a machine, if that has a free device."""
        uses_gpu = self.uses_gpus(name)
        if machine.is_broken_for(uses_gpu=uses_gpu) or machine.is_cordoned:
            return False
        return not uses_gpu or self.fits(name, machine)

    def fits(self, name: str, machine: Machine) -> bool:
        models = (self.fleet.nodes.models[member["model"]["sha256"]] for member in self.get_spec(name)["members"])
        return machine.gpu is not None and all(model.memory_mib < machine.gpu.memory_mib for model in models)

    def is_profiled(self, name: str, machine: Machine) -> bool:
        device_type = machine.gpu.name if machine.gpu and self.uses_gpus(name) else "cpu-1"
        profiles = self.fleet.api.list_objects("ModelProfile", name)
        measured = sum(profile["spec"]["deviceType"] == device_type for profile in profiles)
        return measured >= len(self.get_spec(name)["members"])

    def has_quota(self, name: str) -> bool:
        return not self.uses_gpus(name) or self.fleet.count_quota_left(name) >= self.count_devices_needed(name)

    def has_idle_devices(self, name: str, *, skipped: Container[str] = (), needs_profile: bool = False) -> bool:
        """Return whether a replica would fit on healthy devices that no pod uses, and that nobody has a claim to."""
        machines = [
            machine
            for machine in self.fleet.nodes.machines.values()
            if self.is_healthy(name, machine) and machine.name not in skipped
        ]
        if needs_profile:
            machines = [machine for machine in machines if self.is_profiled(name, machine)]
        if not self.uses_gpus(name):  # no history fills the cores of a machine
            return bool(machines)
        if not self.has_quota(name) or self._is_another_reserving(name):
            return False
        held = {slot for decision in self.decisions.values() for slot in list_planned_slots(decision)}
        for pod in self.fleet.api.list_objects("Pod"):
            held.update(list_pod_slots(pod))
        idle = 0
        for machine in machines:
            ours = sum(node == machine.name and device.startswith("gpu") for node, device in held)
            idle += max(0, machine.gpus - self.fleet.count_foreign_gpus(machine) - ours)
        return idle >= self.count_devices_needed(name)

    def _is_another_reserving(self, name: str) -> bool:
        """Return whether a replica that needs two GPUs waits. It may reserve the first."""
        return any(
            other != name and self.count_devices_needed(other) > 1 and decision.shortage.message is not None
            for other, decision in self.decisions.items()
        )
