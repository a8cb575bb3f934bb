"""Lets kube-scheduler decide whether an unpinned pod can start beside the one that it replaces. No I/O.

Such a pod may be planned on the cores of its predecessor, but it needs no particular ones. It is created at once,
because a Pending pod is what makes a node autoscaler add a node. Its predecessor is in its way only if it stays
Pending, or if a quota rejects it. The strategy then stops the predecessor within `maxUnavailable`, and the Pending pod
keeps its place in the queues.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.decision import PlacementDecision
from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, RunningPod
from ensemble_operator.inventory.unpinned import is_unpinned

_PATIENCE_SECONDS = 300.0
"""The wait for a node or a queue. It takes at most a third of the deadline, so that the update can still complete."""


@dataclass(frozen=True, slots=True)
class Surges:
    """The desired pods, each with the devices that other pods must release for it."""

    pod_sets: tuple[DesiredPodSet, ...]
    waiting: Mapping[str, float]
    """By name, the seconds that each Pending pod still waits beside its predecessor."""


def allows_gap(spec: EnsembleSpec) -> bool:
    """Return whether a Deployment with these settings would stop a ready pod before its successor is ready."""
    limit = spec.rollout.unavailable_limit(spec.replicas)
    if limit is None:
        limit = spec.replicas // 4
    is_recreated = spec.rollout.strategy is Strategy.RECREATE
    return is_recreated or limit > 0 or spec.rollout.surge_limit(spec.replicas) == 0


def resolve_surges(
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    pods: Mapping[str, ManagedPod],
    spec: EnsembleSpec,
    placement: PlacementDecision,
    now: datetime,
) -> Surges:
    """Decide for each unpinned pod whether the ready pods of its replica are in its way."""
    patience = min(_PATIENCE_SECONDS, spec.rollout.progress_timeout_seconds / 3)
    pod_sets = []
    waiting = {}
    for pod_set in wanted:
        name = pod_set.pods[0]
        predecessors = _list_predecessors(pod_set, running)
        if not predecessors or not is_unpinned(placement.plans[pod_set.replica].devices):
            pod_sets.append(pod_set)
            continue
        pod = pods.get(name)
        if pod is None:
            is_held = placement.is_surge_rejected
        elif pod.node:
            is_held = False
        else:
            seconds_left = patience - pod.compute_age(now)
            is_held = seconds_left <= 0
            if not is_held:
                waiting[name] = seconds_left
        must_stop = is_held and _is_worth_stopping(predecessors, pod_set, pod, spec)
        in_the_way = predecessors[0].devices if must_stop else frozenset()
        pod_sets.append(replace(pod_set, devices=in_the_way))
    return Surges(tuple(pod_sets), waiting)


def _list_predecessors(pod_set: DesiredPodSet, running: Sequence[RunningPod]) -> list[RunningPod]:
    ready = [pod for pod in running if pod.replica == pod_set.replica and pod.is_available]
    return [pod for pod in ready if pod.name not in pod_set.pods]


def _is_worth_stopping(
    predecessors: Sequence[RunningPod], pod_set: DesiredPodSet, pod: ManagedPod | None, spec: EnsembleSpec
) -> bool:
    """Return whether the predecessors should stop for a pod that is Pending or, if it is None, was rejected."""
    is_update = predecessors[0].revision != pod_set.revision
    accepts_gap = is_update and allows_gap(spec)
    if pod is not None and is_gated(pod):
        return accepts_gap  # a queue may give the freed quota to another workload
    fits_in_place = any(old.devices & pod_set.devices for old in predecessors)
    return fits_in_place or (pod is None and accepts_gap)
