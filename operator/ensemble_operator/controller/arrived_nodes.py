"""Replaces planned nodes of a pool by the actual ones once pods are scheduled."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from ensemble_operator.controller.adopted_pods import Adopted
from ensemble_operator.controller.request import Copy
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.slot_numbers import get_pod_group
from ensemble_operator.planner.plan import Plan


def landed(copies: Mapping[int, Copy], pods: Iterable[Adopted]) -> dict[int, Copy]:
    """The copies, with what their pods hold where these are by now.

    Args:
        copies: As they were granted.
        pods: Those of the ensemble.
    """
    if not any(device.awaits for copy in copies.values() for device in copy.devices):
        return dict(copies)
    nodes = {get_pod_group(device): device.node for pod in pods if pod.bound for device in pod.devices}
    return {number: _landed(copy, nodes) for number, copy in copies.items()}


def _landed(copy: Copy, nodes: Mapping[str, str]) -> Copy:
    came = {d.node: nodes[get_pod_group(d)] for d in copy.devices if d.awaits and get_pod_group(d) in nodes}
    if not came:
        return copy
    return Copy(
        tuple(_moved(device, came) for device in copy.devices),
        {(came.get(node, node), device, member): size for (node, device, member), size in copy.running.items()},
        copy.plan and _replanted(copy.plan, came),
    )


def _replanted(plan: Plan, came: Mapping[str, str]) -> Plan:
    problem = plan.problem
    companions = {(came.get(node, node), name): _moved(d, came) for (node, name), d in problem.companions.items()}
    devices = tuple(_moved(device, came) for device in problem.devices)
    return replace(plan, problem=replace(problem, devices=devices, companions=companions, running={}))


def _moved(device: Device, came: Mapping[str, str]) -> Device:
    return replace(device, node=came[device.node], awaits=()) if device.node in came else device
