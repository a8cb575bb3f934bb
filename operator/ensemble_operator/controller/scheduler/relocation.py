"""Transfers plans to other devices, such as those of the node that kube-scheduler has chosen for a pod."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.scheduler.request import Replica, ReplicaPlacement
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.inventory.unpinned import is_unpinned
from ensemble_operator.manifests.revision import PodRevision
from ensemble_operator.planner import Plan

Relocate = Callable[[Device], Device]


def resolve_planned_nodes(
    replicas: Mapping[int, Replica], pods: Iterable[AdoptedPod], pod_revision: PodRevision
) -> dict[int, Replica]:
    """Return the granted replicas on the nodes of their pods, where the operator did not choose those.

    A successor may have the device names of its predecessor. The booking follows it once it is scheduled.
    """
    nodes = {}
    for pod in sorted(pods, key=lambda pod: (pod.bound, pod.serving, pod.pod_revision == pod_revision, pod.created)):
        if pod.bound or is_unpinned(pod.devices):
            nodes.update({get_pod_group(device): device.node for device in pod.devices})
    return {index: _resolve_replica(replica, nodes) for index, replica in replicas.items()}


def _resolve_replica(replica: Replica, nodes: Mapping[str, str]) -> Replica:
    actual_nodes = {}
    for device in replica.devices:
        actual = nodes.get(get_pod_group(device), device.node)
        if actual != device.node and (device.awaits or is_unpinned(replica.devices)):
            actual_nodes[device.node] = actual
    if not actual_nodes:
        return replica

    def relocate(device: Device) -> Device:
        return replace(device, node=actual_nodes[device.node], awaits=()) if device.node in actual_nodes else device

    running = {}
    for (node, device_name, member), batch_size in replica.running.items():
        running[actual_nodes.get(node, node), device_name, member] = batch_size
    plan = _relocate_plan(replica.plan, relocate) if replica.plan else None
    return Replica(tuple(map(relocate, replica.devices)), running, plan)


def relocate_placement(placed: ReplicaPlacement, relocate: Relocate) -> ReplicaPlacement:
    """Return the placement with the same cells on other devices."""
    return ReplicaPlacement(_relocate_plan(placed.plan, relocate), tuple(map(relocate, placed.devices)))


def _relocate_plan(plan: Plan, relocate: Relocate) -> Plan:
    problem = plan.problem
    devices = {(device.node, device.name): relocate(device) for device in problem.devices}
    companions = {}
    for slot, companion in problem.companions.items():
        first = devices[slot]
        companions[first.node, first.name] = relocate(companion)
    names = {name: device.name for (_, name), device in devices.items()}
    moved = replace(problem, devices=tuple(devices.values()), companions=companions, running={})
    return replace(plan, problem=moved, bottleneck=names.get(plan.bottleneck, plan.bottleneck))
