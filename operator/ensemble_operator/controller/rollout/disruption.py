"""What an ensemble's evictions wait for: its PodDisruptionBudget, and the replacement of a draining replica. No I/O.

Neither waits for a pod beyond the progress deadline.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime

from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, RolloutStep, RunningPod
from ensemble_operator.controller.rollout.surge import compute_patience
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.services import build_disruption_budget


def list_scheduling_deadlines(pods: Iterable[ManagedPod], timeout: float, now: datetime) -> list[float]:
    """Return the seconds that each pod without a node has left. They are negative once it is overdue."""
    return [timeout - pod.compute_age(now) for pod in pods if not pod.node]


def build_budget(
    owner: Owner,
    replicas: int,
    pending: Collection[int],
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    scheduling_deadlines: Sequence[float],
) -> Object | None:
    """Return the PodDisruptionBudget for the desired `replicas`, if there is one. `pending` have a Pending pod."""
    # A terminating pod counts, because its successor may need only the quota or the devices that it frees.
    placed = (pod for pod in running if pod.placed)
    scheduled = [pod for pod in placed if not pod.stuck]
    if any(seconds <= 0 for seconds in scheduling_deadlines):
        return build_disruption_budget(owner, len({pod.replica for pod in scheduled}), len(scheduled))

    # Without the Pending pods, each eviction would lower the minimum, and a drain would take one replica after another.
    pod_counts = dict.fromkeys(pending, 1) | {pod_set.replica: len(pod_set.pods) for pod_set in wanted}
    if len(pod_counts) < replicas:
        # A replica without a plan counts only while it has pods, because no deadline would end the wait for it.
        pod_counts |= Counter(pod.replica for pod in scheduled if pod.replica not in pod_counts)
    return build_disruption_budget(owner, len(pod_counts), sum(pod_counts.values()))


def find_evacuation_deadline(
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    pods: Mapping[str, ManagedPod],
    step: RolloutStep,
    timeout: float,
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
            seconds.append(_compute_seconds_left(created, timeout, now))
    return min((left for left in seconds if left > 0), default=None)


def _compute_seconds_left(replacement: Sequence[ManagedPod], timeout: float, now: datetime) -> float:
    # A queue may have no quota for the replacement until the evicted pod frees its own.
    limit = compute_patience(timeout) if any(map(is_gated, replacement)) else timeout
    age = max((pod.compute_age(now) for pod in replacement), default=0.0)
    return limit - age
