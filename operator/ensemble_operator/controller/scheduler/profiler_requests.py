"""Describes profiling pods to the allocator, and adds its results to the missing profiles.

To the allocator, a profiling pod is a replica whose members run only on the device types to be profiled. It thus gets
the same host resources, quotas, avoided nodes, pools and preemption as a serving pod.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from ensemble_operator.api.cpu_types import is_cpu_type
from ensemble_operator.controller.decision import Decision, MissingProfile, NodeFault, ProfilingDecision
from ensemble_operator.controller.kube.records import ManagedPod, is_pull_error
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.allocation import Allocation, Grant
from ensemble_operator.controller.scheduler.quota import refund_pod_quota
from ensemble_operator.controller.scheduler.request import (
    DeviceRequest,
    Holdings,
    HostResources,
    PodOverhead,
    ProfilerRequest,
    Rank,
    ReplicaDemand,
    RunningProfiler,
    Urgency,
)
from ensemble_operator.controller.scheduler.shortfall import describe_exhausted_quota
from ensemble_operator.controller.scheduler.transforms import needs_gpu_node
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.unpinned import is_unscheduled
from ensemble_operator.manifests.profiling import compute_profiler_bytes
from ensemble_operator.planner import PlanMember, Problem
from ensemble_operator.planner.variants.partitioning import split_pair_type
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind

_NOMINAL_POINT = Point(batch_size=1, seconds=1.0, memory_bytes=1)


@dataclass(frozen=True, slots=True)
class ProfilingDemand:
    """An ensemble that lacks profiles, and the terms on which it gets devices for them."""

    key: str
    """namespace/name"""
    profiling: ProfilingDecision
    rank: Rank
    constraints: NodeConstraints
    avoided_nodes: frozenset[str]
    broken_nodes: frozenset[str]
    faults: Mapping[str, NodeFault]
    """By node."""
    vacated: frozenset[Slot]
    """See `DeviceRequest.vacated`."""
    injected: PodOverhead
    """See `Demand.injected`."""
    pods: Mapping[str, ManagedPod]
    """The operator's pods in its namespace, by name."""
    is_blocked: bool
    """Whether its desired spec cannot be planned."""
    is_waiting: bool
    """Whether it did not fit on the profiled types in the last cycle."""
    has_serving_pods: bool
    is_plan_only: bool

    stated_bytes: int | None
    """The memory request in `spec.placement.resources`."""
    can_be_unpinned: bool

    @property
    def failed_pods(self) -> set[str]:
        """The UIDs of its pods that should leave their nodes."""
        return {uid for fault in self.faults.values() for uid in fault.pods}


def list_profiler_requests(demands: Collection[ProfilingDemand]) -> list[ProfilerRequest]:
    """Return a request for each profiling pod that is to be created, or to be moved off a node that rejects it."""
    requests = [request for demand in demands for request in _list_missing(demand)]
    background = []
    for demand in demands:
        for profile in demand.profiling.background:
            if _needs_device(profile):
                background.append((demand, profile))
    if any(profile.measuring for _, profile in background):  # they are measured one at a time
        return requests
    for demand, profile in background:
        requests.append(ProfilerRequest(profile.pod, _build_request(demand, profile), Urgency.BACKGROUND))
    return requests


def list_running_profilers(demands: Iterable[ProfilingDemand]) -> tuple[RunningProfiler, ...]:
    """Return the profiling pods that hold devices, the youngest of each ensemble first."""
    profilers: dict[str, RunningProfiler] = {}
    for demand in demands:
        pods = sorted(
            _list_active_pods(demand), key=lambda active: (active.pod.problem is not None, active.pod.created)
        )
        for position, (profile, pod) in enumerate(pods):
            is_surplus = position > 0 or (pod.cannot_pull and pod.uid in demand.failed_pods)
            # Ensembles with the same model share a pod, which may be the first of only one.
            if pod.uid not in profilers or not is_surplus:
                request = _build_request(demand, profile)
                profilers[pod.uid] = RunningProfiler(profile.pod, pod.uid, request, pod.devices, is_surplus)
    return tuple(reversed(profilers.values()))


class _ActivePod(NamedTuple):
    profile: MissingProfile
    pod: ManagedPod


def _list_active_pods(demand: ProfilingDemand) -> Iterator[_ActivePod]:
    for profile in (*demand.profiling.missing, *demand.profiling.background):
        pod = demand.pods.get(profile.pod)
        if pod is not None and not (profile.is_transform or pod.done or pod.deleting):
            yield _ActivePod(profile, pod)


def list_uncollected_devices(demands: Iterable[ProfilingDemand]) -> Iterator[Device]:
    """Yield the devices of the pods that have ended, until their result is stored and their ensemble can use them."""
    for demand in demands:
        for profile in demand.profiling.missing:
            pod = demand.pods.get(profile.pod)
            if pod is not None and pod.has_ended and pod.problem is None and not pod.deleting:
                yield from pod.devices


def _list_missing(demand: ProfilingDemand) -> Iterator[ProfilerRequest]:
    urgency = Urgency.BLOCKING if demand.is_blocked or demand.is_waiting else Urgency.OPTIONAL
    # One device is enough to measure all profiles in turn.
    has_pod = any(profile.measuring for profile in demand.profiling.missing)
    is_down = demand.is_waiting and not demand.has_serving_pods
    is_first = not (_has_viable_pod(demand) or demand.is_plan_only)
    lacks_image = _lacks_image(demand)
    may_create = not (lacks_image and has_pod)
    for profile in filter(_needs_device, demand.profiling.missing):
        request = _build_request(demand, profile)
        pod = demand.pods.get(profile.pod)
        may_displace = is_first and (profile.is_essential or is_down)
        if pod is None and may_create:
            yield ProfilerRequest(profile.pod, request, urgency, may_displace=may_displace, lacks_image=lacks_image)
        elif pod is not None and _is_stuck(pod, demand):
            request = _refund_quota(request, pod)
            yield ProfilerRequest(profile.pod, request, urgency, may_displace=may_displace, is_move=True)


def _has_viable_pod(demand: ProfilingDemand) -> bool:
    """Return whether an ensemble has a profiling pod, other than one that is stuck on a broken node."""
    for profile in demand.profiling.missing:
        if not profile.measuring:
            continue
        pod = demand.pods.get(profile.pod)
        if pod is None or not _is_stuck(pod, demand):
            return True
        if demand.broken_nodes.isdisjoint(device.node for device in pod.devices):
            return True
    return False


def _needs_device(profile: MissingProfile) -> bool:
    return not profile.is_transform and profile.last_error is None


def _lacks_image(demand: ProfilingDemand) -> bool:
    """Return whether an ensemble's profiling pods fail to pull their image. One of them is then enough to retry."""
    pods = [pod for _, pod in _list_active_pods(demand)]
    if any(pod.cannot_pull for pod in pods):
        return True
    has_failed_to_pull = any(is_pull_error(fault.message) for fault in demand.faults.values())
    return has_failed_to_pull and not any(pod.phase == "Running" for pod in pods)


def _is_stuck(pod: ManagedPod, demand: ProfilingDemand) -> bool:
    """Return whether a pod waits for an avoided node, or its container does not start there."""
    if pod.deleting or pod.done:
        return False
    if pod.node:
        return pod.problem is not None and pod.uid in demand.failed_pods
    if is_unscheduled(pod.devices):
        # An edit of the tolerations or the selector keeps the pod's name, so it moves once a node has capacity.
        return pod.reason == "Unschedulable"
    return any(device.node in demand.avoided_nodes for device in pod.devices)


def _refund_quota(request: DeviceRequest, pod: ManagedPod) -> DeviceRequest:
    """Return the request with the quota of the pod that it replaces, which is deleted first."""
    holdings = Holdings(pod_slots=frozenset((device.node, device.name) for device in pod.devices))
    return refund_pod_quota(replace(request, holdings=holdings), pod.devices)


def _build_request(demand: ProfilingDemand, profile: MissingProfile) -> DeviceRequest:
    types = split_pair_type(profile.device_type)
    has_gpu = not is_cpu_type(types[0])
    host = HostResources(
        pod_bytes=demand.stated_bytes or compute_profiler_bytes(types),
        gpu_millis=GPU_MILLIS,
        gpu_exclusive_millis=GPU_EXCLUSIVE_MILLIS,
        overhead=demand.injected,
    )
    return DeviceRequest(
        key=demand.key,
        problem=_build_problem(types),
        demand=ReplicaDemand(
            max_devices=len(types), min_devices=len(types), is_profiler=True, can_be_unpinned=demand.can_be_unpinned
        ),
        constraints=replace(demand.constraints, priority=None),
        rank=replace(demand.rank, pod_priority=demand.rank.pod_priority if has_gpu else None),
        host=host,
        avoided_nodes=demand.avoided_nodes,
        broken_nodes=demand.broken_nodes,
        vacated=demand.vacated,
        plan_only=demand.is_plan_only,
    )


@lru_cache(maxsize=256)  # the solver's cache compares members by identity
def _build_problem(types: tuple[str, ...]) -> Problem:
    """Return a problem whose best plan uses one device of each of these types."""
    members = []
    devices = []
    for index, type_ in enumerate(types):
        name = f"profiler{index}"
        members.append(PlanMember(name, {type_: Profile(name, type_, "FP32", (_NOMINAL_POINT,))}))
        devices.append(Device(name, "", DeviceKind.CPU if is_cpu_type(type_) else DeviceKind.GPU, type_, 1))
    return Problem(tuple(devices), tuple(members))


def apply_profiler_grants(decision: Decision, demand: ProfilingDemand, allocation: Allocation) -> Decision:
    """Return the decision with the devices of its profiling pods, and with the preemption that one of them awaits."""
    grant = allocation.grants.get(demand.key) or Grant({})
    nomination = grant.profiler_nomination
    stuck_pod = None
    if nomination is not None and nomination.profiling_pod in demand.pods:
        # The dry run of a preemption needs the pod's name, so the stuck pod goes first.
        stuck_pod = nomination.profiling_pod
        nomination = None

    def assign(profile: MissingProfile) -> MissingProfile:
        if profile.is_transform:
            return replace(profile, needs_gpu_node=needs_gpu_node(allocation.left, demand.constraints))
        if profile.pod in grant.shared_profilers:
            return replace(profile, measuring=True)
        if profile.pod == stuck_pod:
            return replace(profile, must_leave=True)
        devices = grant.profilers.get(profile.pod)
        return profile if devices is None else profile.with_devices(devices)

    profiling = replace(
        decision.profiling,
        missing=tuple(map(assign, decision.profiling.missing)),
        background=tuple(map(assign, decision.profiling.background)),
        quota_note=describe_exhausted_quota(demand.constraints),
    )
    shortage = replace(decision.shortage, nomination=decision.shortage.nomination or nomination)
    return replace(decision, profiling=profiling, shortage=shortage)
