"""The rule that serving pods stop last. Every deletion of a serving pod passes through this module. No I/O.

The strategy decides replica by replica, so a rollout, a scale-down and a move may each count on a pod that another one
deletes. This check sees all deletions of a cycle together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, PodRemoval, RolloutLimits, RunningPod

_PodSet = list[RunningPod]
"""The pods of one replica that have one revision and one plan."""


def keep_serving_replica(
    removals: Sequence[PodRemoval],
    pods: Sequence[RunningPod],
    wanted: Sequence[DesiredPodSet],
    strategy: Strategy,
    limits: RolloutLimits,
) -> tuple[PodRemoval, ...]:
    """Return the removals, without those of one serving replica if they would leave none.

    The last one stops only if no pods are desired, if the spec chooses a gap, or if its replacement has no other
    devices than its own.
    """
    if not removals or not wanted:
        return tuple(removals)
    if strategy is Strategy.RECREATE and not _is_moving(pods, wanted):
        return tuple(removals)
    removed = {removal.pod.name for removal in removals}
    serving = _list_serving_sets(pods)
    if any(removed.isdisjoint(pod.name for pod in pod_set) for pod_set in serving):
        return tuple(removals)

    may_surge = limits.max_surge != 0
    for pod_set in serving:
        can_surge_soon = may_surge and _is_freeing_devices(pods, removed, pod_set)
        if can_surge_soon or _can_start_beside(wanted, pod_set, may_surge=may_surge):
            return tuple(removal for removal in removals if removal.pod not in pod_set)
    return tuple(removals)


def list_last_serving_pods(removals: Sequence[PodRemoval], pods: Sequence[RunningPod]) -> list[RunningPod]:
    """Return the pods of one serving replica if the removals would leave none, and otherwise an empty list."""
    removed = {removal.pod.name for removal in removals}
    serving = _list_serving_sets(pods) if removed else []
    has_survivor = any(removed.isdisjoint(pod.name for pod in pod_set) for pod_set in serving)
    return [] if has_survivor or not serving else serving[0]


def would_leave_gap(pods: Iterable[ManagedPod], removed: Collection[str]) -> bool:
    """Return whether an ensemble serves, and would stop if it lost the pods with these UIDs."""
    available = [pod for pod in pods if pod.is_available]
    serving = {pod.replica for pod in available if pod.is_in_service}
    stopped = {pod.replica for pod in available if pod.uid in removed}
    return bool(serving) and serving <= stopped


def _is_moving(pods: Sequence[RunningPod], wanted: Sequence[DesiredPodSet]) -> bool:
    """Return whether the desired pods exist beside others of their revision, as after a drain that was called off."""
    live = [pod for pod in pods if not pod.deleting]
    names = {name for pod_set in wanted for name in pod_set.pods}
    has_one_revision = {pod.revision for pod in live} == {wanted[0].revision}
    return has_one_revision and names <= {pod.name for pod in live}


def _list_serving_sets(pods: Sequence[RunningPod]) -> list[_PodSet]:
    pod_sets = []
    for head in sorted(pods, key=lambda pod: pod.name):
        if not (head.head and head.is_available):
            continue
        identity = (head.replica, head.revision, head.plan)
        pod_set = [pod for pod in pods if (pod.replica, pod.revision, pod.plan) == identity]
        is_broken = any(pod.lost or pod.unhealthy or pod.ended for pod in pod_set)
        if not is_broken:
            pod_sets.append(pod_set)
    return pod_sets


def _can_start_beside(wanted: Sequence[DesiredPodSet], pod_set: _PodSet, *, may_surge: bool) -> bool:
    """Return whether a desired replica needs neither the devices nor the names of these pods."""
    devices = {slot for pod in pod_set for slot in pod.devices}
    names = {pod.name for pod in pod_set}
    for desired in wanted:
        is_surge = desired.replica == pod_set[0].replica
        has_conflict = not devices.isdisjoint(desired.devices) or not names.isdisjoint(desired.pods)
        if not has_conflict and (may_surge or not is_surge):
            return True
    return False


def _is_freeing_devices(pods: Sequence[RunningPod], removed: Collection[str], kept: _PodSet) -> bool:
    """Return whether other pods are about to free devices, to which the scheduler can then move the replacement."""
    for pod in pods:
        is_leaving = pod.deleting or pod.name in removed
        frees_nothing = pod.stuck or pod.lost or pod.ended or not pod.devices
        if is_leaving and not frees_nothing and pod not in kept:
            return True
    return False
