"""The one deadline of a revision that has not served. No retry, other node or new operator restarts it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord, awaited_pool, is_gated
from ensemble_operator.controller.rollout.history import get_start_time
from ensemble_operator.controller.rollout.preflight import Preflight
from ensemble_operator.controller.rollout.progress import Progress, describe_late_pod
from ensemble_operator.inventory.unpinned import is_unscheduled


@dataclass(frozen=True, slots=True)
class Attempt:
    """The present state of a revision's desired pods."""

    ready: tuple[ManagedPod, ...]
    unready: Mapping[str, ManagedPod]
    obstacle: str | None
    """The reason why a desired pod does not exist: it was rejected, or its preflight has not passed."""

    @classmethod
    def observe(
        cls, names: frozenset[str], pods: Mapping[str, ManagedPod], errors: Mapping[str, str], preflight: Preflight
    ) -> Attempt:
        """Collect the pods with these names, and the first of the `errors` of those that were not created."""
        live = {name: pod for name, pod in pods.items() if name in names and not pod.deleting}
        rejected = names.intersection(errors).difference(live)
        # A surge that a quota has rejected is not the cause if the preflight shows that the pod would fail anyway.
        is_rejected = bool(rejected) and not preflight.has_error
        return cls(
            ready=tuple(pod for pod in live.values() if pod.ready),
            unready={name: pod for name, pod in live.items() if not pod.ready},
            obstacle=errors[min(rejected)] if is_rejected else preflight.waits_for,
        )


def find_waiting_since(stored: SpecRevisionRecord, attempt: Attempt, now: datetime) -> float:
    """Return the value of `RolloutState.waiting_since`. Only a pod that becomes ready restarts the deadline."""
    if any(map(_pauses_deadline, attempt.unready.values())):
        return 0.0
    times = [get_start_time(stored), *(pod.ready_since for pod in attempt.ready if pod.ready_since)]
    last_progress = max(datetime.fromisoformat(time).timestamp() for time in times)
    if stored.state.waiting_since >= last_progress:
        return stored.state.waiting_since
    is_waiting = bool(attempt.unready or attempt.obstacle)
    # The clocks of the API server and of the kubelets may be ahead of the operator's.
    return max(now.timestamp(), last_progress) if is_waiting else 0.0


def _pauses_deadline(pod: ManagedPod) -> bool:
    """Return whether a pod waits for a declared pool, which has its own limit, or is pinned and waits in a queue."""
    return awaited_pool(pod) is not None or (is_gated(pod) and not is_unscheduled(pod.devices))


def check_budget(progress: Progress, attempt: Attempt, seconds: float, timeout: float) -> Progress:
    """Apply the deadline to a revision that has tried for `seconds`, however many pods it has had meanwhile.

    A pod that is starting without an error keeps its own deadline. A hanging node looks like a slow start, so the
    first pod that misses that deadline may still move, but the second may not.
    """
    if progress.late is not None:
        # A Pending pod may be late only because the preflight keeps its predecessor.
        late = f"{attempt.obstacle}; {progress.late}" if attempt.obstacle else progress.late
        return replace(progress, late=late, is_final=seconds >= 2 * timeout)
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
