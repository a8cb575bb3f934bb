"""What an ensemble's evictions wait for: its PodDisruptionBudget, and the replacement of a draining replica. No I/O.

The budget counts every desired replica, so it blocks for as long as one is missing, as a Deployment's does. The wait
for a replacement is the operator's own addition, and always ends.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, RolloutStep, RunningPod
from ensemble_operator.controller.rollout.surge import compute_patience
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.services import build_disruption_budget


@dataclass(frozen=True, slots=True)
class HoldLimits:
    """How long an ensemble's evictions may wait for a replacement."""

    max_seconds: float = math.inf
    """The administrator's limit."""
    budget_seconds: float = 0.0
    """The time from now for which the budget may hold them too, so that they outlast a change of leader."""

    def limit_budget_hold(self, patience: float | None) -> float:
        """Return the seconds for which the budget holds evictions, given the result of `find_evacuation_deadline`."""
        return min(patience or 0.0, self.budget_seconds)


def build_budget(
    owner: Owner,
    replicas: int,
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    *,
    is_holding: bool = False,
) -> Object | None:
    """Return the PodDisruptionBudget for the desired `replicas`, if there is one. See `build_disruption_budget`."""
    pod_counts = {pod_set.replica: len(pod_set.pods) for pod_set in wanted}
    if len(pod_counts) < replicas:
        pod_counts = _count_needed_pods(running) | pod_counts
    # Without the replicas that wait for a device, each eviction would lower the minimum and allow the next one.
    waiting = max(0, replicas - len(pod_counts))
    pods = sum(pod_counts.values()) + waiting
    return build_disruption_budget(owner, len(pod_counts) + waiting, pods, is_holding=is_holding)


def build_victim_budget(owner: Owner, running: Sequence[RunningPod]) -> Object | None:
    """Return the budget of an ensemble that is being preempted. It does not wait for the replicas that it has lost."""
    return build_budget(owner, len(_count_needed_pods(running)), (), running)


def _count_needed_pods(running: Sequence[RunningPod]) -> dict[int, int]:
    """Return, for each replica with a live pod on a node, how many pods it needs at least."""
    by_replica: dict[int, list[RunningPod]] = defaultdict(list)
    for pod in running:
        if pod.placed and not pod.stuck:
            by_replica[pod.replica].append(pod)

    counts = {}
    for replica, pods in by_replica.items():
        if all(pod.deleting for pod in pods):
            continue
        has_lost_head = not any(pod.head for pod in pods)
        counts[replica] = len(pods) + has_lost_head
    return counts


def find_evacuation_deadline(
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    pods: Mapping[str, ManagedPod],
    step: RolloutStep,
    timeout: float,
    limits: HoldLimits,
    now: datetime,
) -> float | None:
    """Return the seconds that the replacement of a draining replica has left, or None unless one is starting."""
    available = (pod for pod in running if pod.is_available)
    draining = [pod for pod in available if pod.draining]
    seconds = []
    for pod_set in wanted:
        is_replacement = any(pod.replica == pod_set.replica and pod.name not in pod_set.pods for pod in draining)
        if not is_replacement:
            continue
        created = [pods[name] for name in pod_set.pods if name in pods]
        if created or pod_set.pods[0] in step.create:
            seconds.append(_compute_seconds_left(created, timeout, limits, now))
    return min((left for left in seconds if left > 0), default=None)


def _compute_seconds_left(
    replacement: Sequence[ManagedPod], timeout: float, limits: HoldLimits, now: datetime
) -> float:
    # A queue may have no quota for the replacement until the evicted pod frees its own.
    patience = compute_patience(timeout) if any(map(is_gated, replacement)) else timeout
    # Unlike the time of the first request, the age is also known to the next leader.
    age = max((pod.compute_age(now) for pod in replacement), default=0.0)
    return min(patience, limits.max_seconds) - age
