"""Advances each ensemble by one rollout step, and writes its status."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable
from dataclasses import replace

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.remedies import is_quota_error
from ensemble_operator.controller.applier import ApplyResult, ChangeApplier
from ensemble_operator.controller.decision import Decision, EnsembleParser, InvalidSpec
from ensemble_operator.controller.evictions import must_leave_at_once
from ensemble_operator.controller.kube.cache import namespace_pod_settings
from ensemble_operator.controller.kube.client import FORBIDDEN, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.reconcile.context import Context, run_bounded
from ensemble_operator.controller.reconcile.memory import EnsembleSnapshot, Memory
from ensemble_operator.controller.rollout.diff import Changes, compute_changes
from ensemble_operator.controller.rollout.disruption import HoldLimits
from ensemble_operator.controller.rollout.progress import has_ready_head
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.scheduler.symptoms import diagnose_overdue
from ensemble_operator.controller.status.conditions import StatusInput
from ensemble_operator.controller.status.events import Event, StatusReporter
from ensemble_operator.manifests.revision import PodRevision

logger = logging.getLogger(__name__)
_APPLY_SECONDS = 2.0
"""Time limit per cycle for starting to reconcile further ensembles."""
_PROFILING_REVISION = PodRevision("")
"""Profiling pods have no revision, so any edit of the spec may have removed the cause of their faults."""


class EnsembleSyncer:
    """Makes the objects and the status of each ensemble follow its decision."""

    def __init__(self, context: Context, memory: Memory, parser: EnsembleParser) -> None:
        self._context = context
        self._memory = memory
        self._parsed = parser
        self.applier = ChangeApplier(
            context.writer, context.cache, context.trigger, lambda: context.metrics.errors.labels("ensemble").inc()
        )
        self.reporter = StatusReporter(context.kube, context.cache, context.trigger)

    async def sync(self, snapshots: Iterable[EnsembleSnapshot], budget: DeletionBudget | None) -> None:
        """Reconcile the ensembles that need it, the longest waiting first. Without a `budget`, nothing is deleted."""
        waiting = []
        for snapshot in snapshots:
            self._memory.ensembles[snapshot.record.uid].record_snapshot(snapshot, time.monotonic())
            if self._needs_reconcile(snapshot):
                waiting.append(snapshot)
        waiting.sort(key=lambda snapshot: self._memory.ensembles[snapshot.record.uid].reconciled_at)
        until = time.monotonic() + _APPLY_SECONDS
        await run_bounded(self._reconcile_isolated(snapshot, budget, until) for snapshot in waiting)

    def retain(self, uids: set[str]) -> None:
        """Drop the entries of all other ensembles."""
        self._parsed.retain(uids)
        self.reporter.retain(uids)

    def _needs_reconcile(self, snapshot: EnsembleSnapshot) -> bool:
        """Return whether the snapshot changed, or a progress deadline or a retry is due.

        An earlier failure never delays a changed snapshot, which may show a lost pod.
        """
        state = self._memory.ensembles[snapshot.record.uid]
        return state.reconciled != snapshot or state.due <= time.monotonic()

    async def _reconcile_isolated(
        self, snapshot: EnsembleSnapshot, budget: DeletionBudget | None, until: float
    ) -> None:
        """Reconcile one ensemble, and isolate the others from its errors.

        After `until`, defer it to the next cycle, so that a burst of a thousand new ensembles does not delay later
        ones.
        """
        if time.monotonic() > until:
            self._context.trigger()
            return
        uid = snapshot.record.uid
        state = self._memory.ensembles[uid]
        state.reconciled_at = time.monotonic()
        try:
            await self._reconcile(snapshot, budget)
        except Exception as error:
            self._context.record_failure("unexpected", uid, error)
            logger.exception("unexpected error while reconciling", extra=_log_fields(snapshot))
            state.reconciled = snapshot
            state.due = self._context.backoff.get_end(uid)
        else:
            self._context.backoff.reset(uid)

    async def _reconcile(self, snapshot: EnsembleSnapshot, budget: DeletionBudget | None) -> None:
        """Advance one ensemble by one rollout step, and write its status."""
        record = snapshot.record
        state = self._memory.ensembles[record.uid]
        ensemble = (
            self.get_effective_ensemble(record, snapshot.decision) if snapshot.decision.has_effective_spec else None
        )
        settings = namespace_pod_settings(record.namespace, self._context.pod_settings, self._context.cache)
        deadline = ensemble.spec.rollout.progress_timeout_seconds if ensemble else 0
        hold_limits = self._compute_hold_limits(snapshot, deadline)
        now = self._context.now()
        changes = compute_changes(record, ensemble, snapshot.decision, snapshot.existing, settings, now, hold_limits)
        progress_due = math.inf if changes.due is None else time.monotonic() + changes.due
        state.updating_pods = [(snapshot.existing.pods[name], deadline) for name in changes.update.polled]
        self._memory.evictions.hold(snapshot.decision.placement.evicted_pods, deadline if changes.evacuating else 0)
        self._record_stuck_pods(snapshot, changes)
        self._record_node_faults(snapshot, changes)

        result = await self.applier.apply(record, snapshot.existing, changes, budget, _log_fields(snapshot))
        state.rejected_pods = _find_rejected_pods(changes, result)
        if _is_surge_rejected(snapshot, changes, result):
            self._record_rejected_surge(record)
        elif _is_freeing_surge(snapshot, changes):
            self._memory.rejected_surges.reset((record.uid, record.generation))
        for notice in snapshot.decision.placement.notices:
            await self.reporter.emit(record, Event("Normal", notice.reason, notice.message))

        if changes.preflight.skipped is not None and result.problem is None:
            message = f"the last replica stops without a preflight pod: {changes.preflight.skipped}"
            await self.reporter.emit(record, Event("Warning", "PreflightSkipped", message))
        status = StatusInput(
            record,
            ensemble,
            snapshot.decision,
            snapshot.existing,
            changes,
            result.problem,
            snapshot.observed,
            snapshot.contested,
            self._parsed.unknown_fields(record.uid),
            snapshot.scaling,
        )
        status_due = await self._write_status(snapshot, status)
        # An edit or a deletion that is repeated right after its repair gives an equal snapshot, which must not be
        # skipped. Failed writes have a retry time instead.
        has_applied = any(not result.is_unwritten(body) for body in changes.apply)
        is_settled = result.is_complete and not has_applied and not snapshot.existing.edited
        state.reconciled = snapshot if is_settled else None
        state.due = min(progress_due, result.retry_at, status_due)

    def _compute_hold_limits(self, snapshot: EnsembleSnapshot, deadline: float) -> HoldLimits:
        """Return the limits of a hold. The budget selects all pods, so it joins in only while each of them may wait."""
        settings = self._context.settings
        limits = HoldLimits(settings.max_eviction_hold_seconds)
        if not (settings.eviction_webhook and settings.has_standby):
            return limits
        placement = snapshot.decision.placement
        pods = snapshot.existing.pods.values()
        for pod in pods:
            is_leaving = pod.uid in placement.evicted_pods or pod.node in placement.draining_nodes
            if is_leaving and pod.is_available and must_leave_at_once(pod, pods, self._memory.spot_nodes):
                return limits
        seconds = self._memory.evictions.compute_seconds_left(placement.evicted_pods, deadline, time.monotonic())
        return replace(limits, budget_seconds=seconds)

    def _record_stuck_pods(self, snapshot: EnsembleSnapshot, changes: Changes) -> None:
        """Pass the pods that stay terminating on to the scheduler's next cycle."""
        state = self._memory.ensembles[snapshot.record.uid]
        stuck = frozenset(snapshot.existing.pods[name].uid for name in changes.stuck)
        if stuck != state.stuck_pods:
            state.stuck_pods = stuck
            self._context.trigger()

    def _record_node_faults(self, snapshot: EnsembleSnapshot, changes: Changes) -> None:
        """Record the nodes of failed and overdue pods, and drop the faults of failed or superseded revisions."""
        faults = self._memory.faults
        pods = snapshot.existing.pods
        now = time.monotonic()
        # The snapshot is newer than the scheduler's input, and the changes delete its failed pods.
        faults.observe_ended(pods.values(), now)

        has_changed = False
        for name in changes.progress.overdue:
            is_known_to_work = changes.proven or has_ready_head(pods, pods[name].revision)
            symptom = diagnose_overdue(pods[name], is_known_to_work=is_known_to_work)
            has_changed |= faults.observe(pods[name], symptom, now)

        has_changed |= self._drop_outdated_faults(snapshot)
        if has_changed:
            self._context.trigger()

    def _drop_outdated_faults(self, snapshot: EnsembleSnapshot) -> bool:
        """Drop the faults that a failed or superseded spec may have caused, and return whether there were any."""
        record = snapshot.record
        state = self._memory.ensembles[record.uid]
        was_edited = state.generation not in (0, record.generation)
        state.generation = record.generation
        nodes = snapshot.decision.placement.node_faults
        if not nodes:
            return False
        revisions = {stored.pod_revision for stored in snapshot.existing.spec_revisions if stored.failure is None}
        if snapshot.decision.rollout.pod_revision is not None:
            revisions.add(snapshot.decision.rollout.pod_revision)
        if not was_edited:
            revisions.add(_PROFILING_REVISION)
        return self._memory.faults.retain_revisions(record.uid, nodes, revisions)

    def _record_rejected_surge(self, record: EnsembleRecord) -> None:
        key = (record.uid, record.generation)
        backoff = self._memory.rejected_surges
        if not backoff.is_waiting(key, time.monotonic()):
            backoff.record_failure(key, "", time.monotonic())

    async def _write_status(self, snapshot: EnsembleSnapshot, status: StatusInput) -> float:
        """Write the status unless that is in backoff. Return the time of the retry, or infinity after a success."""
        key = ("status", snapshot.record.uid)
        if self._context.backoff.is_waiting(key, time.monotonic()):
            return self._context.backoff.get_end(key)
        try:
            if await self.reporter.report(status):
                self._context.backoff.reset(key)
                return math.inf
            # Usually the ensemble was deleted, but a conflict can have other causes.
            self._context.backoff.record_failure(key, "the status was not written", time.monotonic())
        except KubeError as error:
            self._context.record_failure("status", key, error)
            logger.warning("cannot write the status: %s", error, extra=_log_fields(snapshot))
        return self._context.backoff.get_end(key)

    def parse_effective_spec(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        """Return the desired ensemble, or the last good one in its place."""
        ensemble = self._parsed.parse(record, decision.rollout.effective_spec)
        assert not isinstance(ensemble, InvalidSpec), "the scheduler has validated this spec"
        return ensemble

    def get_effective_ensemble(self, record: EnsembleRecord, decision: Decision) -> InferenceEnsemble:
        """Return the ensemble to apply: the desired one or the last good one, with the autoscaler's replicas."""
        ensemble = self.parse_effective_spec(record, decision)
        if ensemble.spec.autoscaling is None:
            return ensemble
        replicas = decision.scaling.replicas
        if replicas is None:
            replicas = ensemble.spec.autoscaling.min_replicas
        return ensemble.model_copy(update={"spec": ensemble.spec.model_copy(update={"replicas": replicas})})


def _find_rejected_pods(changes: Changes, result: ApplyResult) -> dict[str, str]:
    """Return the new pods that were not created, each with the error."""
    preflight = changes.preflight
    names = [*changes.steps.create, *preflight.pods, *(pod["metadata"]["name"] for pod in preflight.dry_run)]
    return {name: result.problem or "" for name in names if (PODS, name) in result.unwritten}


def _is_surge_rejected(snapshot: EnsembleSnapshot, changes: Changes, result: ApplyResult) -> bool:
    """Return whether the API server has rejected an additional pod, so that the old one has to stop first."""
    error = result.creation_error
    if error is None:
        return False
    is_freeing_quota = any(pod.deleting and name not in changes.stuck for name, pod in snapshot.existing.pods.items())
    # After a failed write, the applier deletes only broken pods.
    removes_broken_pod = any(removal.pod.lost or not removal.pod.is_available for removal in changes.remove)
    if is_freeing_quota or removes_broken_pod:
        return False
    exceeds_quota = error.status == FORBIDDEN and is_quota_error(str(error))
    return exceeds_quota or (changes.evacuating and not error.is_transient)


def _is_freeing_surge(snapshot: EnsembleSnapshot, changes: Changes) -> bool:
    """Return whether an outdated pod goes while its replica keeps serving, which frees the quota for a surge."""
    removed = {removal.pod.name for removal in changes.remove}
    desired = snapshot.decision.rollout.pod_revision
    replicas = {removal.pod.replica for removal in changes.remove if removal.pod.revision != desired}
    for name, pod in snapshot.existing.pods.items():
        if pod.replica not in replicas or name in removed:
            continue
        if pod.is_head and pod.is_available:
            return True
    return False


def _log_fields(snapshot: EnsembleSnapshot) -> dict[str, str]:
    """Return the structured log fields of an ensemble."""
    hashes = sorted({plan.digest for plan in snapshot.decision.placement.plans.values()})
    return {"ensemble": f"{snapshot.record.namespace}/{snapshot.record.name}", "plan": ",".join(hashes)}
