"""Replaces planned nodes of a pool by the actual ones once pods are scheduled."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from ensemble_operator.controller.adopted_pods import AdoptedPod
from ensemble_operator.controller.request import Replica
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.planner.plan import Plan


def resolve_planned_nodes(copies: Mapping[int, Replica], pods: Iterable[AdoptedPod]) -> dict[int, Replica]:
    """The copies, with what their pods hold where these are by now.

    Args:
        copies: As they were granted.
        pods: Those of the ensemble.
    """
    if not any(device.awaits for copy in copies.values() for device in copy.devices):
        return dict(copies)
    nodes = {get_pod_group(device): device.node for pod in pods if pod.bound for device in pod.devices}
    return {number: _resolve_replica(copy, nodes) for number, copy in copies.items()}


def _resolve_replica(copy: Replica, nodes: Mapping[str, str]) -> Replica:
    came = {d.node: nodes[get_pod_group(d)] for d in copy.devices if d.awaits and get_pod_group(d) in nodes}
    if not came:
        return copy
    return Replica(
        tuple(_resolve_device(device, came) for device in copy.devices),
        {(came.get(node, node), device, member): size for (node, device, member), size in copy.running.items()},
        copy.plan and _resolve_plan(copy.plan, came),
    )


def _resolve_plan(plan: Plan, came: Mapping[str, str]) -> Plan:
    problem = plan.problem
    companions = {
        (came.get(node, node), name): _resolve_device(d, came) for (node, name), d in problem.companions.items()
    }
    devices = tuple(_resolve_device(device, came) for device in problem.devices)
    return replace(plan, problem=replace(problem, devices=devices, companions=companions, running={}))


def _resolve_device(device: Device, came: Mapping[str, str]) -> Device:
    return replace(device, node=came[device.node], awaits=()) if device.node in came else device
