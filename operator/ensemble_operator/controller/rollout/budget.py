"""The one deadline of a revision that has not served. Neither a retry nor another node restarts it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.records import ManagedPod, awaited_pool, is_gated
from ensemble_operator.controller.rollout.progress import Progress, describe_late_pod

OUTAGE_SECONDS = 60.0
"""The time for which the API server or kube-scheduler may reject a new revision's pods while no replica serves."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """The present state of a revision's desired pods."""

    ready: tuple[ManagedPod, ...]
    unready: Mapping[str, ManagedPod]
    obstacle: str | None
    """The reason why a desired pod does not exist: it was rejected, or its preflight has not passed."""

    @classmethod
    def observe(
        cls, names: frozenset[str], pods: Mapping[str, ManagedPod], errors: Mapping[str, str], preflight: str | None
    ) -> Attempt:
        """Collect the pods with these names, and the first of the `errors` of those that were not created."""
        live = {name: pod for name, pod in pods.items() if name in names and not pod.deleting}
        rejected = names.intersection(errors).difference(live)
        return cls(
            ready=tuple(pod for pod in live.values() if pod.ready),
            unready={name: pod for name, pod in live.items() if not pod.ready},
            obstacle=errors[min(rejected)] if rejected else preflight,
        )

    @property
    def is_rejected(self) -> bool:
        """Whether a pod cannot be created or scheduled."""
        return self.obstacle is not None or any(pod.reason == "Unschedulable" for pod in self.unready.values())


@dataclass(frozen=True, slots=True)
class Budget:
    """The time since which a new revision has tried to start a pod. Only a pod that becomes ready resets it."""

    rollout: tuple[str, str]
    """The spec revision, and when its rollout began."""
    since: datetime


def renew_budget(before: Budget | None, rollout: tuple[str, str], attempt: Attempt, now: datetime) -> Budget | None:
    """Return the budget of a rollout, or None while it is not being spent."""
    if any(awaited_pool(pod) is not None or is_gated(pod) for pod in attempt.unready.values()):
        return None
    if before is not None and before.rollout == rollout:
        ready_times = (datetime.fromisoformat(pod.ready_since) for pod in attempt.ready if pod.ready_since)
        if all(time <= before.since for time in ready_times):
            return before
    return Budget(rollout, now) if attempt.unready or attempt.obstacle else None


def check_budget(progress: Progress, attempt: Attempt, seconds: float, timeout: float) -> Progress:
    """Apply the deadline to a revision that has tried for `seconds`, however many pods it has had meanwhile.

    A pod that is starting without an error keeps its own deadline. A hanging node looks like a slow start, so the
    first pod that misses that deadline may still move, but the second may not.
    """
    if progress.late is not None:
        return replace(progress, is_final=seconds >= 2 * timeout)
    failing = [name for name, pod in attempt.unready.items() if pod.problem is not None]
    if not failing and attempt.obstacle is None:
        return progress
    if seconds < timeout:
        return replace(progress, due=min(timeout - seconds, progress.due or timeout))
    if attempt.obstacle is not None:
        return Progress(late=f"a pod was not created within {timeout:g} s: {attempt.obstacle}")
    name = min(failing)
    return replace(progress, late=describe_late_pod(name, attempt.unready[name], timeout), late_pod=name)


def find_failure_in_outage(attempt: Attempt, decision: Decision) -> str | None:
    """Return the first back-off of a new revision while no replica serves, unless its pod may yet leave a bad node."""
    for name, pod in sorted(attempt.unready.items()):
        fault = decision.placement.node_faults.get(pod.node)
        has_stayed = fault is not None and pod.uid in fault.pods
        if pod.is_backing_off and (has_stayed or not pod.has_node_error):
            return f"pod {name} failed while no replica served: {pod.problem}"
    return None
