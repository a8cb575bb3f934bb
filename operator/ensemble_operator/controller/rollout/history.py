"""Progress deadlines of rollouts, and the history of spec revisions that rollbacks use. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.status import FaultReason
from ensemble_operator.controller.decision import Decision, Outcome, Rollback
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord, awaited_pool, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.revision import (
    SPEC_REVISION_LABEL,
    WARM_NODES_ANNOTATION,
    RolloutFailure,
    SpecRevision,
    annotate_revision,
    build_controller_revision,
    build_revision_object,
    hash_spec_revision,
)

NODES_TO_BLAME = 3
"""The number of nodes on which a new revision may have device failures, before it fails ahead of its deadline."""
_HISTORY_LIMIT = 3
"""Number of successful spec revisions to keep besides the current one."""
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
    suspect_pod: str | None = None
    """The name of a pod that missed the deadline after a device failure, and is to try another node first."""


@dataclass(frozen=True, slots=True)
class RejectedPod:
    """A pod that the API server does not create."""

    since: datetime
    error: str


def get_start_time(stored: SpecRevisionRecord) -> str:
    """Return when the rollout of a spec revision began. A revert reuses the record of an earlier one."""
    created = datetime.fromisoformat(stored.created)
    return max(created, datetime.fromtimestamp(stored.state.since, UTC)).isoformat()


def check_creation(progress: Progress, rejected: Mapping[str, RejectedPod], timeout: float, now: datetime) -> Progress:
    """Apply the progress deadline to the desired pods that cannot be created, e.g. because of an admission policy."""
    if not rejected or progress.late is not None:
        return progress
    name = min(rejected, key=lambda name: (rejected[name].since, name))
    left = timeout - (now - rejected[name].since).total_seconds()
    if left > 0:
        return Progress(due=min(left, progress.due or left))
    return Progress(late=f"pod {name} was not created within {timeout:g} s: {rejected[name].error}")


def check_device_failures(progress: Progress, pods: Mapping[str, ManagedPod], decision: Decision) -> Progress:
    """Return the progress of a new revision, with its device failures blamed on it or on the nodes.

    The deadline applies once the scheduler has had the chance to move the pod. Each move restarts the timer, so a
    revision that works nowhere fails after `NODES_TO_BLAME` nodes.
    """
    revision = decision.rollout.pod_revision
    failed_nodes = _list_failed_nodes(decision)
    current = {name: pod for name, pod in pods.items() if pod.revision == revision and not pod.deleting}
    failing = [name for name, pod in current.items() if pod.device_failures]
    works_somewhere = any(pod.ready and pod.is_head for pod in current.values())
    if failing and len(failed_nodes) >= NODES_TO_BLAME and not works_somewhere:
        return Progress(late=f"its pods failed on the nodes {', '.join(failed_nodes)}: {pods[failing[0]].problem}")
    late_pod = progress.late_pod
    if late_pod in failing and pods[late_pod].is_pinned and pods[late_pod].node not in failed_nodes:
        return Progress(suspect_pod=late_pod)
    return progress


def _list_failed_nodes(decision: Decision) -> list[str]:
    """Return the nodes on which a pod of the desired revision had device failures."""
    return [
        node
        for node, fault in sorted(decision.placement.node_faults.items())
        if fault.reason is FaultReason.DEVICE_FAILURE and fault.pod_revision == decision.rollout.pod_revision
    ]


def check_progress(
    wanted: Iterable[DesiredPodSet], pods: Mapping[str, ManagedPod], began: str | None, timeout: float, now: datetime
) -> Progress:
    """Check the desired pods against the progress deadline.

    A pod's timer starts when it is created or becomes unready. It restarts whenever another pod becomes ready, so
    replicas that are replaced in sequence each get the full timeout. Recreating a failed pod does not restart it. The
    timer is paused while a pod of the replica waits for a scale-up or a scheduling gate, and restarts once all are
    scheduled.

    Args:
        began: The `get_start_time` of the current spec revision's record, or None if it does not exist yet.
        timeout: The progress deadline in seconds.
    """
    wanted = tuple(wanted)
    names = [name for pod_set in wanted for name in pod_set.pods]
    found = {name: pods[name] for name in names if name in pods and not pods[name].deleting}
    ready = [pod for pod in found.values() if pod.ready]
    if not names or len(ready) == len(names):
        return Progress(complete=bool(names))
    start = _parse_time(began, now)
    last = max([start, *(_parse_time(pod.ready_since, start) for pod in ready)])
    waiting = {name: since for pod_set in wanted for name, since in _unready_pods(pod_set, found, last)}
    if not waiting:
        return Progress()
    slowest = min(waiting, key=lambda name: (waiting[name], name))
    left = timeout - (now - waiting[slowest]).total_seconds()
    if left > 0:
        return Progress(due=left)
    reason = pods[slowest].problem or "it is running, but its readiness probe fails"
    return Progress(late=f"pod {slowest} was not ready within {timeout:g} s: {reason}", late_pod=slowest)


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


@dataclass(frozen=True, slots=True)
class HistoryUpdate:
    """The ControllerRevisions to write and to delete."""

    write: tuple[Object, ...] = ()
    delete: tuple[SpecRevisionRecord, ...] = ()


def find_last_good(
    spec_revisions: Iterable[SpecRevisionRecord], excluded: SpecRevision | None = None
) -> SpecRevisionRecord | None:
    """Return the latest spec revision that has served, apart from `excluded`."""
    served = [e for e in spec_revisions if e.served and e.spec_revision != excluded]
    return max(served, key=lambda e: (e.ordinal, e.spec_revision), default=None)


def find_valid_record(
    spec_revisions: Sequence[SpecRevisionRecord], spec_revision: SpecRevision, spec: EnsembleSpec
) -> SpecRevisionRecord | None:
    """Return the record of a spec revision, unless it is from an earlier attempt or another one has served since."""
    found = next((e for e in spec_revisions if e.spec_revision == spec_revision), None)
    if found is None or any(e.served and e.ordinal > found.ordinal for e in spec_revisions):
        return None
    return found if found.failure is None or found.failure.applies_to(spec) else None


def find_failed_record(
    spec_revisions: Iterable[SpecRevisionRecord], spec: EnsembleSpec, digests: Mapping[str, str]
) -> SpecRevisionRecord | None:
    """Return the record whose failure blocks a desired spec. After a restart, it is that of another spec revision."""
    for stored in spec_revisions:
        if stored.failure is not None and stored.digests == digests and stored.failure.applies_to(spec):
            return stored
    return None


def update_history(
    owner: Owner,
    spec: EnsembleSpec,
    decision: Decision,
    spec_revisions: Iterable[SpecRevisionRecord],
    progress: Progress,
) -> HistoryUpdate:
    """Return the changes to the stored history, given the effective spec and the progress of its rollout."""
    history = sorted(spec_revisions, key=lambda stored: (-stored.ordinal, stored.spec_revision))
    if decision.outcome is Outcome.SUSPEND:  # suspending clears failures, so that resuming retries them
        return HistoryUpdate(delete=tuple(stored for stored in history if not stored.served))
    rollback = decision.rollout.rollback
    upgraded = () if rollback is None else _upgrade_failure(owner, history, rollback)
    if decision.outcome is not Outcome.SERVE or not decision.placement.plans:
        return HistoryUpdate((*upgraded, *_store_warm_nodes(owner, history, decision.placement.warm_nodes)))

    spec_revision = hash_spec_revision(spec, decision.rollout.digests)
    current = next((stored for stored in history if stored.spec_revision == spec_revision), None)
    obsolete = _list_obsolete([stored for stored in history if stored is not current], rollback)
    if rollback is not None and current is not None and current.served:
        return HistoryUpdate(upgraded, obsolete)
    if current is not None and find_valid_record(history, spec_revision, spec) is None:
        return HistoryUpdate(upgraded, (*obsolete, current))  # a retry starts with a fresh record
    return HistoryUpdate((*upgraded, *_write_record(owner, spec, decision, history, current, progress)), obsolete)


def _store_warm_nodes(owner: Owner, history: Sequence[SpecRevisionRecord], nodes: frozenset[str]) -> tuple[Object, ...]:
    """Return the last good record with these nodes, unless it has them. At zero replicas, no pod records them."""
    good = find_last_good(history)
    if good is None or not nodes or good.warm_nodes == nodes:
        return ()
    return (rebuild_record(owner, replace(good, warm_nodes=nodes)),)


def _list_obsolete(others: Sequence[SpecRevisionRecord], rollback: Rollback | None) -> tuple[SpecRevisionRecord, ...]:
    """Return the records to delete, given all but the current one, the latest first."""
    kept = [stored.spec_revision for stored in others if stored.served][:_HISTORY_LIMIT]
    if rollback is not None:
        kept.append(rollback.spec_revision)
    return tuple(stored for stored in others if stored.spec_revision not in kept)


def _write_record(
    owner: Owner,
    spec: EnsembleSpec,
    decision: Decision,
    history: Sequence[SpecRevisionRecord],
    current: SpecRevisionRecord | None,
    progress: Progress,
) -> tuple[Object, ...]:
    """Return the ControllerRevision of the effective spec, unless `current` is up to date."""
    rollout = decision.rollout
    served = progress.complete or (current is not None and current.served)
    state = rollout.state
    failure = None
    if not served:
        failure = _find_failure(spec, decision, history, current, progress)
        if spec.autoscaling is not None:
            # An edit during a stalled rollout inherits the number, or each edit would take down another replica.
            earlier = (stored.state.replicas for stored in history if not stored.served)
            state = state.update(replicas=max([len(decision.placement.plans), *earlier]))
    fields: dict[str, Any] = {
        "served": served,
        "failure": failure,
        "accelerated": decision.placement.gpu_members,
        "pod_revision": rollout.pod_revision,
        "state": state,
        "runtime": rollout.runtime,
    }
    if current is not None and all(getattr(current, name) == value for name, value in fields.items()):
        return ()
    ordinal = get_next_ordinal(history) if current is None else current.ordinal
    return (build_controller_revision(owner, spec, rollout.digests, ordinal, **fields),)


def _find_failure(
    spec: EnsembleSpec,
    decision: Decision,
    history: Sequence[SpecRevisionRecord],
    current: SpecRevisionRecord | None,
    progress: Progress,
) -> RolloutFailure | None:
    """Return the failure of a spec that has not served. Only a desired spec with a good predecessor can fail."""
    if current is not None and current.failure is not None:
        return current.failure
    if progress.late is None or decision.rollout.effective_spec is not None or find_last_good(history) is None:
        return None
    return RolloutFailure.of(spec, progress.late)


def get_next_ordinal(history: Iterable[SpecRevisionRecord]) -> int:
    """Return the sequence number for a new record."""
    return 1 + max((stored.ordinal for stored in history), default=0)


def _upgrade_failure(owner: Owner, history: Sequence[SpecRevisionRecord], rollback: Rollback) -> tuple[Object, ...]:
    """Return the failed record with its `change_hash`, if an earlier release stored it without one."""
    failed = next((stored for stored in history if stored.spec_revision == rollback.spec_revision), None)
    if failed is None or failed.failure is None or failed.failure.change_hash is not None:
        return ()
    return (rebuild_record(owner, replace(failed, failure=rollback.failure)),)


def rebuild_record(owner: Owner, stored: SpecRevisionRecord) -> Object:
    """Return the ControllerRevision of a record. Its data is immutable, and so is not validated again."""
    hashes: labels.Labels = {labels.REVISION: stored.pod_revision, SPEC_REVISION_LABEL: stored.spec_revision}
    notes = annotate_revision(
        served=stored.served,
        failure=stored.failure,
        accelerated=stored.accelerated,
        state=stored.state,
        runtime=stored.runtime,
    )
    if stored.warm_nodes:
        notes[WARM_NODES_ANNOTATION] = ",".join(sorted(stored.warm_nodes))
    data = {"spec": json.loads(stored.content), "digests": dict(stored.digests)}
    return build_revision_object(owner, hashes, notes, stored.ordinal, data)
