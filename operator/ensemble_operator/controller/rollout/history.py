"""Progress deadlines of rollouts, and the history of spec revisions that rollbacks use. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord, awaited_pool, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.revision import (
    RolloutFailure,
    build_controller_revision,
    hash_desired_spec,
    hash_spec_revision,
)

_HISTORY_LIMIT = 3
"""Number of successful spec revisions to keep besides the current one."""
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


def check_progress(
    wanted: Iterable[DesiredPodSet], pods: Mapping[str, ManagedPod], began: str | None, timeout: float, now: datetime
) -> Progress:
    """Check the desired pods against the progress deadline.

    A pod's timer starts when it is created or becomes unready. It restarts whenever another pod becomes ready, so
    replicas that are replaced in sequence each get the full timeout. Recreating a failed pod does not restart it. The
    timer is paused while a pod of the replica waits for a scale-up or a scheduling gate, and restarts once all are
    scheduled.

    Args:
        began: Creation time of the current spec revision's record, or None if it does not exist yet.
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
    return {
        name: min(pod.deletion[0] + timeout, pod.deletion[1] + _TERMINATION_SLACK_SECONDS) - now.timestamp()
        for name, pod in pods.items()
        if pod.deletion is not None
    }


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


def find_last_good(spec_revisions: Iterable[SpecRevisionRecord], excluded: str) -> SpecRevisionRecord | None:
    """Return the latest spec revision that has served, apart from `excluded`."""
    served = [e for e in spec_revisions if e.served and e.spec_revision != excluded]
    return max(served, key=lambda e: (e.ordinal, e.spec_revision), default=None)


def find_valid_record(
    spec_revisions: Sequence[SpecRevisionRecord], spec_revision: str, spec: EnsembleSpec
) -> SpecRevisionRecord | None:
    """Return the record of a spec revision, unless it is from an earlier attempt or another one has served since."""
    found = next((e for e in spec_revisions if e.spec_revision == spec_revision), None)
    if found is None or any(e.served and e.ordinal > found.ordinal for e in spec_revisions):
        return None
    return found if found.failure is None or found.failure.asked == hash_desired_spec(spec) else None


def find_failure(
    spec_revisions: Iterable[SpecRevisionRecord], spec_revision: str, spec: EnsembleSpec
) -> RolloutFailure | None:
    """Return the recorded failure that blocks a spec revision, or None."""
    failures = [e.failure for e in spec_revisions if e.spec_revision == spec_revision and e.failure is not None]
    return next((f for f in failures if f.asked == hash_desired_spec(spec)), None)


def update_history(
    owner: Owner,
    spec: EnsembleSpec,
    decision: Decision,
    spec_revisions: Iterable[SpecRevisionRecord],
    progress: Progress,
) -> HistoryUpdate:
    """Return the changes to the stored history, given the effective spec and the progress of its rollout."""
    written = sorted(spec_revisions, key=lambda e: (-e.ordinal, e.spec_revision))
    if decision.suspended:  # suspending clears failures, so that resuming retries them
        return HistoryUpdate(delete=tuple(e for e in written if not e.served))
    if decision.plan_only or not decision.plans:
        return HistoryUpdate()
    present = hash_spec_revision(spec, decision.digests)
    current = next((e for e in written if e.spec_revision == present), None)
    others = [e for e in written if e.spec_revision != present]
    kept = [e for e in others if e.served][:_HISTORY_LIMIT]
    kept += [e for e in others if decision.rollback is not None and e.spec_revision == decision.rollback.spec_revision]
    obsolete = tuple(e for e in others if e not in kept)
    if decision.rollback is not None:
        return HistoryUpdate(delete=obsolete)
    if current is not None and find_valid_record(written, present, spec) is None:
        return HistoryUpdate(delete=(*obsolete, current))  # a retry starts with a fresh record
    served = progress.complete or (current is not None and current.served)
    failure = current.failure if current is not None and not served else None
    if progress.late is not None and not served and failure is None and find_last_good(others, present) is not None:
        failure = RolloutFailure(hash_desired_spec(spec), progress.late)
    fields: dict[str, Any] = {"served": served, "failure": failure, "accelerated": decision.accelerated}
    fields |= {"revision": decision.revision, "state": decision.state}
    if current is not None and all(getattr(current, name) == value for name, value in fields.items()):
        return HistoryUpdate(delete=obsolete)
    ordinal = current.ordinal if current is not None else 1 + max((e.ordinal for e in written), default=0)
    return HistoryUpdate((build_controller_revision(owner, spec, decision.digests, ordinal, **fields),), obsolete)
