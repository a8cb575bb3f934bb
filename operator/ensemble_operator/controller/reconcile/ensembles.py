"""Advances each ensemble by one rollout step, and writes its status."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Mapping
from datetime import datetime

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.applier import ApplyResult, ChangeApplier
from ensemble_operator.controller.decision import Decision, EnsembleParser, InvalidSpec
from ensemble_operator.controller.kube.cache import namespace_pod_settings
from ensemble_operator.controller.kube.client import FORBIDDEN, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.reconcile.context import Context, run_bounded
from ensemble_operator.controller.reconcile.memory import EnsembleSnapshot, Memory
from ensemble_operator.controller.rollout.diff import Changes, compute_changes
from ensemble_operator.controller.rollout.history import RejectedPod
from ensemble_operator.controller.rollout.strategy import DeletionBudget
from ensemble_operator.controller.status.conditions import StatusInput
from ensemble_operator.controller.status.events import StatusReporter

logger = logging.getLogger(__name__)
_APPLY_SECONDS = 2.0
"""Time limit per cycle for starting to reconcile further ensembles."""
_QUOTA_ERROR = "exceeded quota"
"""Substring of the API server's ResourceQuota error."""


class EnsembleSyncer:
    """Makes the objects and the status of each ensemble follow its decision."""

    def __init__(self, context: Context, memory: Memory) -> None:
        self._context = context
        self._memory = memory
        self._parsed = EnsembleParser()
        self.applier = ChangeApplier(
            context.writer, context.cache, context.trigger, lambda: context.metrics.errors.labels("ensemble").inc()
        )
        self.reporter = StatusReporter(context.kube, context.cache, context.trigger)

    async def sync(self, snapshots: Iterable[EnsembleSnapshot], budget: DeletionBudget | None) -> None:
        """Reconcile the ensembles that need it, the longest waiting first. Without a `budget`, nothing is deleted."""
        waiting = []
        for snapshot in snapshots:
            self._memory.ensembles[snapshot.record.uid].snapshot = snapshot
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
        changes = compute_changes(record, ensemble, snapshot.decision, snapshot.existing, settings, self._context.now())
        progress_due = math.inf if changes.due is None else time.monotonic() + changes.due
        deadline = ensemble.spec.rollout.progress_timeout_seconds if ensemble else 0
        state.updating_pods = [(snapshot.existing.pods[name], deadline) for name in changes.update.polled]
        self._record_missed_deadlines(snapshot, changes)
        # The snapshot is newer than the scheduler's input, and the changes delete its failed pods.
        self._memory.rejections.record_admission_failures(snapshot.existing.pods.values(), time.monotonic())

        result = await self.applier.apply(record, snapshot.existing, changes, budget, _log_fields(snapshot))
        state.rejected_pods = _find_rejected_pods(changes, result, state.rejected_pods, self._context.now())
        if _is_surge_rejected(changes, result):
            self._memory.rejections.block_surge(record.uid, str(result.creation_error), time.monotonic())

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

    def _record_missed_deadlines(self, snapshot: EnsembleSnapshot, changes: Changes) -> None:
        """Pass the pods that stay terminating or unready on to the scheduler's next cycle."""
        uid = snapshot.record.uid
        state = self._memory.ensembles[uid]
        stuck = frozenset(snapshot.existing.pods[name].uid for name in changes.stuck)
        if stuck != state.stuck_pods:
            state.stuck_pods = stuck
            self._context.trigger()
        if changes.progress.suspect_pod is not None:
            suspect = snapshot.existing.pods[changes.progress.suspect_pod]
            self._memory.faults.record_failures([suspect], time.monotonic())
            self._context.trigger()
        if changes.unready is not None:
            node = snapshot.existing.pods[changes.unready.name].node
            self._memory.rejections.avoid_node(uid, node, changes.progress.late or "", time.monotonic())
        # unproven revisions are rolled back instead
        if changes.progress.late is not None and changes.steps.ready_replicas and changes.proven:
            self._memory.rejections.block_surge(uid, changes.progress.late, time.monotonic())
            self._context.trigger()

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


def _find_rejected_pods(
    changes: Changes, result: ApplyResult, before: Mapping[str, RejectedPod], now: datetime
) -> dict[str, RejectedPod]:
    """Return the new pods that were not created, each with its first failure."""
    failure = RejectedPod(now, result.problem or "")
    return {name: before.get(name, failure) for name in changes.steps.create if (PODS, name) in result.unwritten}


def _is_surge_rejected(changes: Changes, result: ApplyResult) -> bool:
    """Return whether the API server has rejected an additional pod, so that the old one has to stop first."""
    error = result.creation_error
    if error is None:
        return False
    exceeds_quota = error.status == FORBIDDEN and _QUOTA_ERROR in str(error)
    return exceeds_quota or (changes.evacuating and not error.is_transient)


def _log_fields(snapshot: EnsembleSnapshot) -> dict[str, str]:
    """Return the structured log fields of an ensemble."""
    hashes = sorted({plan.digest for plan in snapshot.decision.placement.plans.values()})
    return {"ensemble": f"{snapshot.record.namespace}/{snapshot.record.name}", "plan": ",".join(hashes)}
