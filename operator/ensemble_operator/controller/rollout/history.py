"""The history of spec revisions that rollbacks use. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import Decision, Outcome, Rollback
from ensemble_operator.controller.kube.records import SpecRevisionRecord
from ensemble_operator.controller.rollout.progress import Progress
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.revision import (
    MODEST_DEFAULT_ANNOTATION,
    SPEC_REVISION_LABEL,
    WARM_NODES_ANNOTATION,
    RolloutFailure,
    SpecRevision,
    annotate_revision,
    build_controller_revision,
    build_revision_object,
    hash_spec_revision,
)

_HISTORY_LIMIT = 3
"""Number of successful spec revisions to keep besides the current one."""


def get_start_time(stored: SpecRevisionRecord) -> str:
    """Return when the rollout of a spec revision began. A revert reuses the record of an earlier one."""
    created = datetime.fromisoformat(stored.created)
    return max(created, datetime.fromtimestamp(stored.state.since, UTC)).isoformat()


@dataclass(frozen=True, slots=True)
class HistoryUpdate:
    """The ControllerRevisions to write and to delete."""

    write: tuple[Object, ...] = ()
    delete: tuple[SpecRevisionRecord, ...] = ()


def find_last_good(
    spec_revisions: Iterable[SpecRevisionRecord], excluded: SpecRevision | None = None
) -> SpecRevisionRecord | None:
    """Return the latest spec revision that has served, apart from `excluded`."""
    served = (record for record in spec_revisions if record.served)
    eligible = (record for record in served if record.spec_revision != excluded)
    return max(eligible, key=lambda record: (record.ordinal, record.spec_revision), default=None)


def find_valid_record(
    spec_revisions: Sequence[SpecRevisionRecord], spec_revision: SpecRevision, spec: EnsembleSpec
) -> SpecRevisionRecord | None:
    """Return the record of a spec revision, unless it is from an earlier attempt or another one has served since."""
    record = next((stored for stored in spec_revisions if stored.spec_revision == spec_revision), None)
    if record is None:
        return None
    is_superseded = any(other.served and other.ordinal > record.ordinal for other in spec_revisions)
    if is_superseded:
        return None
    is_earlier_attempt = record.failure is not None and not record.failure.applies_to(spec)
    return None if is_earlier_attempt else record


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
    upgraded: tuple[Object, ...] = () if rollback is None else _upgrade_failure(owner, history, rollback)
    if decision.outcome is not Outcome.SERVE or not decision.placement.plans:
        warm = _store_warm_nodes(owner, history, decision.placement.warm_nodes)
        return HistoryUpdate((*upgraded, *warm, *_stop_deadlines(owner, history)))

    spec_revision = hash_spec_revision(spec, decision.rollout.digests)
    current = next((stored for stored in history if stored.spec_revision == spec_revision), None)
    obsolete = _list_obsolete([stored for stored in history if stored is not current], rollback)
    upgraded += _end_wake(owner, history, current, progress)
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


def _stop_deadlines(owner: Owner, history: Sequence[SpecRevisionRecord]) -> list[Object]:
    """Return the records whose deadline runs, without it. A revision spends no time while it may start no pod."""
    records = []
    for stored in history:
        if stored.state.waiting_since:
            records.append(rebuild_record(owner, replace(stored, state=stored.state.update(waiting_since=0.0))))
    return records


def _end_wake(
    owner: Owner, history: Sequence[SpecRevisionRecord], current: SpecRevisionRecord | None, progress: Progress
) -> tuple[Object, ...]:
    """Return the last good record without its warm nodes, once its pods are ready or a change has begun."""
    good = find_last_good(history)
    if good is None or not good.warm_nodes or (good is current and not progress.complete):
        return ()
    return (rebuild_record(owner, replace(good, warm_nodes=frozenset())),)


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
    state = rollout.state.update(waiting_since=0.0)
    failure = None
    if not served:
        failure = _find_failure(spec, decision, history, current, progress)
        if failure is None:
            state = state.update(waiting_since=progress.waiting_since)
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


def mark_modest_default(history: HistoryUpdate) -> HistoryUpdate:
    """Return the update with `MODEST_DEFAULT_ANNOTATION` on each record that it writes."""
    records = deepcopy(history.write)
    for body in records:
        body["metadata"]["annotations"][MODEST_DEFAULT_ANNOTATION] = "true"
    return replace(history, write=records)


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
