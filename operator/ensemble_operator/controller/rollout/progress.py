"""Progress deadlines of rollouts: which pods try another node, and when a new revision has failed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from ensemble_operator.controller.decision import Decision, NodeFault
from ensemble_operator.controller.kube.records import ManagedPod, awaited_pool, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet

NODES_TO_BLAME = 3
"""The number of nodes on which a new revision may fail before it is rolled back."""
PROBE_FAILS = "it is running, but its readiness probe fails"
_FINALIZER_SECONDS = 5.0
"""The time for a controller such as Kueue to remove its finalizer from a pod that has ended."""
_TERMINATION_SLACK_SECONDS = 60.0
"""Time after its grace period at which a terminating pod counts as stuck, unless the progress deadline comes first."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a rollout."""

    complete: bool = False
    """Whether all desired pods are ready."""
    late: str | None = None
    """A message about the pod that missed the progress deadline."""
    due: float | None = None
    """Seconds until the next deadline."""
    late_pod: str | None = None
    """The name of the pod that missed the deadline."""
    overdue: tuple[str, ...] = ()
    """The names of the pods whose next attempt is to prefer another node."""
    is_final: bool = False
    """Whether a new revision has no time left for such an attempt."""
    waiting_since: float = 0.0
    """See `RolloutState.waiting_since`."""


def describe_unready(pod: ManagedPod) -> str:
    """Return why a pod is not ready."""
    return pod.problem or ("its containers have not started" if pod.phase == "Pending" else PROBE_FAILS)


def describe_late_pod(name: str, pod: ManagedPod, timeout: float) -> str:
    """Return the message about a pod that has missed the deadline."""
    return f"pod {name} was not ready within {timeout:g} s: {describe_unready(pod)}"


def has_ready_head(pods: Mapping[str, ManagedPod], revision: str | None) -> bool:
    """Return whether a replica of this revision serves."""
    return any(pod.is_head and pod.is_available and pod.revision == revision for pod in pods.values())


def judge_new_revision(
    progress: Progress, pods: Mapping[str, ManagedPod], decision: Decision, min_replicas: int
) -> Progress:
    """Return the progress of a revision that has not served, with its failures blamed on it or on the nodes.

    The deadline applies once the scheduler has had the chance to move the pod. A revision that has failed on
    `NODES_TO_BLAME` nodes does not wait for it.
    """
    revision = decision.rollout.pod_revision
    faults = _select_failures(decision)
    everywhere = _describe_failure_everywhere(pods, revision, faults)
    if everywhere is not None:
        return Progress(late=_add_earlier_causes(progress.late or everywhere, faults))
    if progress.late is None or progress.late_pod is None:
        return progress

    overdue = [pods[name] for name in progress.overdue]
    serving = [pod for pod in pods.values() if pod.is_head and pod.is_available]
    if _is_serving_enough(serving, revision, overdue, min_replicas):
        return Progress(complete=True, overdue=progress.overdue)
    for pod in overdue:
        # An ensemble that is down returns to the last good revision, and does not wait for another deadline.
        is_worth_a_move = bool(serving) or pod.has_node_error
        if is_worth_a_move and pod.node not in faults and not progress.is_final:
            return Progress(overdue=progress.overdue)
    return replace(progress, late=_add_earlier_causes(progress.late, faults))


def _add_earlier_causes(message: str, faults: Mapping[str, NodeFault]) -> str:
    """Append the other causes of a revision's failures. Its last pod may have had no time to show the real one."""
    for node, fault in sorted(faults.items()):
        if fault.message not in message:
            message += f"; on {node}, {fault.message}"
    return message


def _select_failures(decision: Decision) -> dict[str, NodeFault]:
    """Return the faults of the nodes on which a pod of the desired revision has run and failed."""
    failures = {}
    for node, fault in decision.placement.node_faults.items():
        if fault.pod_revision == decision.rollout.pod_revision and not fault.is_rejection:
            failures[node] = fault
    return failures


def _describe_failure_everywhere(
    pods: Mapping[str, ManagedPod], revision: str | None, faults: Mapping[str, NodeFault]
) -> str | None:
    """Return a message if a revision serves nowhere, and has failed on enough nodes to be the cause itself."""
    if len(faults) < NODES_TO_BLAME or has_ready_head(pods, revision):
        return None
    for pod in pods.values():
        if pod.node in faults and pod.uid in faults[pod.node].pods:
            return f"its pods were not ready on the nodes {', '.join(sorted(faults))}: {describe_unready(pod)}"
    return None


def _is_serving_enough(
    serving: list[ManagedPod], revision: str | None, overdue: list[ManagedPod], min_replicas: int
) -> bool:
    """Return whether a revision has replaced the old one, and lacks only surplus replicas or those on broken nodes."""
    if {pod.revision for pod in serving} != {revision}:
        return False
    if len({pod.replica for pod in serving}) >= min_replicas:
        return True
    return bool(overdue) and all(pod.has_node_error for pod in overdue)


def check_progress(
    wanted: Iterable[DesiredPodSet], pods: Mapping[str, ManagedPod], began: str | None, timeout: float, now: datetime
) -> Progress:
    """Check the desired pods against the progress deadline.

    A pod's timer starts when it is created or becomes unready. It restarts whenever another pod becomes ready, so
    replicas that are replaced in sequence each get the full timeout. Recreating a failed pod does not restart it. The
    timer is paused while a pod of the replica waits for a scale-up or a scheduling gate, and restarts once all are
    scheduled.

    A pod is overdue at the deadline. One that is backing off makes no progress, and is overdue earlier, so that
    `NODES_TO_BLAME` nodes are tried within one deadline.

    Args:
        began: The `get_start_time` of the current spec revision's record, or None if it does not exist yet.
        timeout: The progress deadline in seconds.
    """
    wanted = tuple(wanted)
    names = [name for pod_set in wanted for name in pod_set.pods]
    existing = (name for name in names if name in pods)
    live = {name: pods[name] for name in existing if not pods[name].deleting}
    ready = [pod for pod in live.values() if pod.ready]
    if not names or len(ready) == len(names):
        return Progress(complete=bool(names))
    start = _parse_time(began, now)
    last = max([start, *(_parse_time(pod.ready_since, start) for pod in ready)])
    ages = {}
    for pod_set in wanted:
        for name, since in _unready_pods(pod_set, live, last):
            ages[name] = (now - since).total_seconds()
    return _check_ages(ages, pods, timeout) if ages else Progress()


def _check_ages(ages: Mapping[str, float], pods: Mapping[str, ManagedPod], timeout: float) -> Progress:
    """Return the progress of unready pods, given the seconds on the timer of each."""
    patience = _compute_patience({name: pods[name] for name in ages}, timeout)
    overdue = tuple(sorted(name for name in patience if ages[name] >= patience[name]))
    slowest = min(ages, key=lambda name: (-ages[name], name))
    seconds_left = [timeout - ages[slowest], *(patience[name] - ages[name] for name in patience)]
    due = min((seconds for seconds in seconds_left if seconds > 0), default=None)
    if ages[slowest] < timeout:
        return Progress(due=due, overdue=overdue)
    late = describe_late_pod(slowest, pods[slowest], timeout)
    return Progress(late=late, due=due, late_pod=slowest, overdue=overdue)


def _compute_patience(unready: Mapping[str, ManagedPod], timeout: float) -> dict[str, float]:
    """Return, by name, the seconds after which each pod that another node may help is overdue."""
    replicas_with_unready_shard = {pod.replica for pod in unready.values() if not pod.is_head}
    patience = {}
    for name, pod in unready.items():
        waits_for_shard = pod.is_head and pod.problem is None and pod.replica in replicas_with_unready_shard
        is_running_on_node = bool(pod.node) and not (pod.has_ended or pod.model_evicted)
        if is_running_on_node and pod.has_real_devices and not waits_for_shard:
            patience[name] = timeout / NODES_TO_BLAME if pod.is_backing_off else timeout
    return patience


def seconds_until_stuck(pods: Mapping[str, ManagedPod], timeout: float, now: datetime) -> dict[str, float]:
    """Return, by name, the seconds that each terminating pod has left to disappear. Stuck pods have none left."""
    seconds = {}
    for name, pod in pods.items():
        if pod.deletion is None:
            continue
        deleted, grace_end = pod.deletion
        slack = _FINALIZER_SECONDS if pod.has_ended else _TERMINATION_SLACK_SECONDS
        seconds[name] = min(deleted + timeout, grace_end + slack) - now.timestamp()
    return seconds


def _unready_pods(
    pod_set: DesiredPodSet, pods: Mapping[str, ManagedPod], last: datetime
) -> Iterator[tuple[str, datetime]]:
    """Yield the unready pods of a replica, each with the start of its timer."""
    own = {name: pods[name] for name in pod_set.pods if name in pods}
    if any(awaited_pool(pod) is not None or is_gated(pod) for pod in own.values()):
        return
    scheduled = max((_parse_time(pod.placed_since, last) for pod in own.values()), default=last)
    for name, pod in own.items():
        if pod.phase == "Failed" or pod.model_evicted:
            yield name, last
        elif not pod.ready:
            yield name, max(last, scheduled, _parse_time(pod.created, last), _parse_time(pod.ready_since, last))


def _parse_time(written: str | None, default: datetime) -> datetime:
    """Parse a Kubernetes timestamp, or return `default` if it is empty."""
    return datetime.fromisoformat(written) if written else default
