"""Computes an ensemble's status, with kstatus conditions for kubectl, Flux and Argo CD. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.problems import MAX_MESSAGE_LENGTH, Condition, ConditionStatus, list_problems
from ensemble_operator.api.remedies import QUOTA_REMEDY, advised, find_remedy, unadvised
from ensemble_operator.api.runtime_releases import RUNTIME_TOO_OLD
from ensemble_operator.api.status import (
    MAX_AVOIDED_NODES,
    MAX_SCALING_DECISIONS,
    UNDECIDED_PHASES,
    ConditionType,
    FaultReason,
    Problem,
    RolloutPhase,
)
from ensemble_operator.controller.decision import BlockReason, Decision, MissingProfile, Outcome
from ensemble_operator.controller.kube.records import (
    GATED,
    EnsembleRecord,
    ManagedPod,
    awaited_pool,
    describe_gated_pods,
    describe_node_wait,
    is_gated,
)
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects, desired_pod_sets
from ensemble_operator.controller.status.runtime import compute_runtime_status
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.gateway_capacity import describe_gateway_bottleneck
from ensemble_operator.manifests.objects import Owner, hash_json
from ensemble_operator.manifests.services import make_endpoint_url
from ensemble_operator.planner import Plan
from ensemble_operator.planner.variants.rows_in_flight import describe_row_bottleneck
from ensemble_operator.planner.variants.transforms import describe_transform_bottleneck

_STEADY_REASONS = ("Complete", "Waiting", "Suspended", "PlanOnly")
"""Reasons of Progressing=False that mean the desired state is reached."""
_DEFERRED = "RolloutDeferred"
_MERGING_MESSAGE = (
    "the preprocessing of an item has depended on other requests, so earlier responses may be wrong, and a replica now "
    "runs each request alone"
)
_MERGING_REMEDY = "make each row independent of the others"
_DRIFT_MESSAGE = (
    "the cascade's agreement with the full ensemble fell below the target, so its thresholds were widened and more "
    "members run"
)
_DRIFT_REMEDY = "find new thresholds on recent data with `ensemblectl evaluate --write`"
_DIGITS = 4
T = TypeVar("T")
_MAX_MATRIX_ROWS = 4096  # the CRD's limit; exceeding it would invalidate the whole status
_MOVE_MESSAGE = "waiting for a replica of another ensemble to move to other devices"
_ROLLBACK_MESSAGE = "the previous revision keeps serving until the spec changes"


_UP_TO_DATE = Condition(ConditionType.UP_TO_DATE, "True", "AsAskedFor")


def derive_kstatus(conditions: Iterable[Condition]) -> list[Condition]:
    """Derive the kstatus conditions from the others: UpToDate and, while it is False, Reconciling or Stalled."""
    by_type = {condition.type: condition for condition in conditions}
    planned = by_type[ConditionType.PLANNED]
    progressing, degraded = by_type[ConditionType.PROGRESSING], by_type[ConditionType.DEGRADED]
    if (obstacle := _find_stalled_step(by_type.values())) is not None:
        return _out_of_date(obstacle, stalled=True)
    is_rolled_out = progressing.status == "False" and progressing.reason in ("Complete", "RolledBack")
    only_lacks_capacity = is_rolled_out and ConditionType.CAPACITY_LIMITED in by_type
    if planned.status != "True" and planned.reason != "Suspended" and not only_lacks_capacity:
        return _out_of_date(planned, stalled=False)
    if degraded.reason == "ApiError":
        return _out_of_date(degraded, stalled=False)
    if progressing.reason == _DEFERRED:  # a GitOps sync must not wait for traffic that may never come
        return [Condition(ConditionType.UP_TO_DATE, "True", progressing.reason, progressing.message)]
    if progressing.status == "False" and progressing.reason in _STEADY_REASONS:
        return [_UP_TO_DATE]
    cause = degraded if degraded.status == "True" and degraded.message else progressing
    return _out_of_date(cause, stalled=progressing.is_stalled)


def _find_stalled_step(conditions: Iterable[Condition]) -> Condition | None:
    """Return the first condition that is stalled before a rollout can begin."""
    stalled = (condition for condition in conditions if condition.is_stalled)
    return next((condition for condition in stalled if condition.type is not ConditionType.PROGRESSING), None)


def _out_of_date(cause: Condition, *, stalled: bool) -> list[Condition]:
    also = ConditionType.STALLED if stalled else ConditionType.RECONCILING
    return [
        Condition(ConditionType.UP_TO_DATE, "False", cause.reason, cause.message, cause.remedy),
        Condition(also, "True", cause.reason, cause.message, cause.remedy),
    ]


def serialize_conditions(
    conditions: Iterable[Condition], before: Iterable[Mapping[str, Any]], generation: int, now: str, *, is_current: bool
) -> list[dict[str, Any]]:
    """Serialize conditions for the status. `lastTransitionTime` changes only when a condition's status does.

    Args:
        before: The stored conditions.
        generation: The ensemble's current generation.
        now: The current time as a Kubernetes timestamp.
        is_current: Whether a replica with the current spec is serving.
    """
    old = {c["type"]: c for c in before}
    found = []
    for condition in conditions:
        stored = old.get(condition.type.value)
        is_unchanged = stored is not None and stored["status"] == condition.status
        found.append(
            {
                "type": condition.type.value,
                "status": condition.status,
                "reason": condition.reason,
                "message": advised(condition.reason, condition.message, condition.remedy)[:MAX_MESSAGE_LENGTH],
                "observedGeneration": generation if is_current else _observed_generation(condition, stored, generation),
                "lastTransitionTime": stored["lastTransitionTime"] if stored and is_unchanged else now,
            }
        )
    return found


def _observed_generation(condition: Condition, before: Mapping[str, Any] | None, generation: int) -> int:
    """Return a condition's `observedGeneration` while no replica with the current spec is serving.

    Ready keeps the last generation that served. Otherwise `kubectl wait --for=condition=Ready` would succeed on old
    pods during a rollout or after a rollback.
    """
    if condition.type is not ConditionType.READY or condition.status != "True":
        return generation
    if before is not None and before["status"] == "True":
        return int(before.get("observedGeneration", generation))
    return max(0, generation - 1)


@dataclass(frozen=True, slots=True)
class RuntimeStats:
    """Statistics that the pods of an ensemble report."""

    uuids: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """GPU UUID by pod and device name."""
    rate: float | None = None
    """Rows per second, summed over all replicas."""
    reached: tuple[float, ...] = ()
    """The fraction of rows that reaches each cascade stage. Empty until enough rows were counted."""
    drifted: bool = False
    """Whether a cascade's thresholds no longer achieve the required agreement."""
    engines: Mapping[tuple[str, str], Mapping[str, Any]] = field(default_factory=dict)
    """The engine fields of `PlacedMember`, by pod and ``MEMBER@DEVICE``."""
    decisions: Mapping[str, str] = field(default_factory=dict)
    """The results of autotuning that new pods may reuse."""
    version_mismatch: str = ""
    """Names the served models that were trained with other library versions, and both versions."""
    has_stopped_merging: bool = False
    """Whether the transforms of a replica run each request alone, because an item has depended on its batch."""


@dataclass(frozen=True, slots=True)
class ScalingReport:
    """The autoscaler's results for an ensemble. They change only when the scheduler or the status must follow."""

    target: Scale | None = None
    rate: float | None = None
    """See `ClusterState.traffic`."""
    reason: str = ""
    """The reason of the ScalingActive condition. Empty until the autoscaler has evaluated the ensemble."""
    message: str = ""
    decisions: tuple[tuple[str, str, str], ...] = ()
    """Time, reason and message of the latest decisions."""


@dataclass(frozen=True, slots=True)
class StatusInput:
    """The inputs of an ensemble's status."""

    record: EnsembleRecord
    ensemble: InferenceEnsemble | None
    """None if the spec is invalid."""
    decision: Decision
    existing: ObservedObjects
    changes: Changes
    problem: str | None = None
    """The API error that occurred while applying the changes."""
    observed: RuntimeStats = RuntimeStats()
    contested: str | None = None
    """Names a second operator that would manage the ensemble."""
    unknown_fields: tuple[str, ...] = ()
    """Paths of the spec's fields that this version of the operator ignores."""
    scaling: ScalingReport = ScalingReport()


def compute_status(view: StatusInput, before: Mapping[str, Any], now: str) -> dict[str, Any]:
    """Compute the status at the Kubernetes timestamp `now`. It equals the stored one, `before`, if nothing changed."""
    conditions = _base_conditions(view)
    conditions += _capacity_condition(view)
    conditions += derive_kstatus(conditions)
    if view.contested is not None:
        conditions.append(Condition(ConditionType.CONTESTED, "True", "AnotherOperator", view.contested))
    if view.observed.drifted:
        conditions.append(Condition(ConditionType.DRIFTED, "True", "AgreementLost", _DRIFT_MESSAGE, _DRIFT_REMEDY))
    conditions += _list_merging_conditions(view.observed)
    conditions += _scaling_condition(view, before)
    conditions += _avoidance_condition(view.decision)
    ensemble, decision = view.ensemble, view.decision
    plans, generation, is_current = decision.placement.plans, view.record.generation, _is_current_spec_serving(view)
    devices = {(device.node, device.name) for plan in plans.values() for device in plan.devices}
    stored = before.get("conditions") or ()
    written = {
        "observedGeneration": generation,
        "conditions": serialize_conditions(conditions, stored, generation, now, is_current=is_current),
        "replicas": len({pod.labels.get(labels.COPY) for pod in view.existing.pods.values() if not pod.deleting}),
        "readyReplicas": view.changes.steps.ready_replicas,
        "autoscaling": _scaling_status(view, before.get("autoscaling")),
        "rollout": _select_rollout_status(view, before),
        "runtime": compute_runtime_status(decision, view.changes, is_up_to_date=_UP_TO_DATE in conditions),
        "selector": labels.format_selector(labels.select_heads(view.record.name)),
        **_serialize_problems(view, conditions),
        "plan": _plan_hash(plans),
        "rate": _round_significant(_compute_service_rate(plans)),
        "observedRate": _round_significant(view.observed.rate),
        "bottleneck": _bottleneck(plans, ensemble),
        "devices": len(devices),
        "nodes": len({node for node, _ in devices}),
        "members": _describe_ready_members(ensemble, view.existing.pods) if ensemble else None,
        "matrix": _matrix(view),
        "endpoints": [
            make_endpoint_url(Owner.of(ensemble, view.record.uid), view.changes.serving or ensemble.spec.serving)
        ]
        if ensemble and view.changes.steps.ready_replicas
        else [],
        "lastFailure": _last_failure(view.existing.pods) or before.get("lastFailure"),
        "avoidedNodes": _list_avoided_nodes(decision),
        "preemptedBy": decision.shortage.preempted_by,
        "inventory": _inventory(decision),
    }
    if decision.outcome is Outcome.FREEZE:  # the stored values still describe the running pods
        kept = ("plan", "rate", "bottleneck", "devices", "nodes", "matrix", "members", "preemptedBy")
        written |= {name: before.get(name) for name in kept}
    return {name: value for name, value in written.items() if value is not None and value != []}


def _select_rollout_status(view: StatusInput, before: Mapping[str, Any]) -> Mapping[str, Any] | None:
    rollout = view.decision.rollout
    if not (rollout.version and view.decision.is_accepted):
        return before.get("rollout")
    if _is_deferred(view) and rollout.candidate is None:
        return {"version": rollout.wakes_with, "candidate": rollout.version}
    return _rollout_status(view)


def _rollout_status(view: StatusInput) -> dict[str, Any] | None:
    """Return the version that the pods are to serve, and the state of the desired spec."""
    decision, state, history = view.decision, view.changes.update.state, view.existing.spec_revisions
    if decision.outcome is Outcome.PLAN_ONLY:
        return None
    phase = state.phase
    if decision.rollout.rollback is not None:
        state = next((e.state for e in history if e.spec_revision == decision.rollout.rollback.spec_revision), state)
        phase = RolloutPhase.ROLLED_BACK
    stored = next((e for e in history if e.state.id == state.id), None)
    if phase is RolloutPhase.REPLACING and stored is not None and stored.served:
        phase = RolloutPhase.COMPLETE
    is_open = stored is not None and (state.phase in UNDECIDED_PHASES or phase is RolloutPhase.REPLACING)
    found: dict[str, Any] = {
        "version": decision.rollout.version,
        "candidate": state.version if state.version != decision.rollout.version else None,
        "id": state.id if is_open else None,
        "method": state.method,
        "message": state.reason,
        "phase": phase and phase.value,
        "estimatedMembers": list(decision.profiling.estimated),
    }
    if state.verdict is not None:
        figures = state.verdict.model_dump(mode="json", by_alias=True, exclude_none=True).items()
        found["analysis"] = {name: _round_significant(x) if isinstance(x, float) else x for name, x in figures}
    return {name: value for name, value in found.items() if value}


def _update_condition(view: StatusInput) -> Condition | None:
    """Return the Progressing condition while a change is undecided, or is being made in place."""
    state = view.changes.update.state
    is_switching = state.phase is RolloutPhase.SWITCHING and view.decision.is_accepted
    if view.decision.rollout.candidate is None and not is_switching:
        return None
    reason, cause = "UpdatingInPlace", state.reason
    if state.phase is RolloutPhase.HELD:
        reason, cause = state.phase.value, f"it cannot be analyzed in place because {state.reason}"
    elif state.phase is RolloutPhase.REPLACING:
        reason = state.phase.value
    elif state.phase is RolloutPhase.SWITCHING and state.approved:
        reason, cause = "Promoted", "promoted by hand"
    elif state.phase in (RolloutPhase.ANALYZING, RolloutPhase.SWITCHING) and state.verdict is not None:
        reason, cause = "Analyzing" if state.phase is RolloutPhase.ANALYZING else "Promoted", state.verdict.message
    return Condition(ConditionType.PROGRESSING, "True", reason, f"version {state.version}: {cause}")


def _is_autoscaled(view: StatusInput) -> bool:
    """Return whether autoscaling is on, or may be while the spec is invalid."""
    spec = view.ensemble.spec if view.ensemble else None
    return spec is None or not view.decision.is_accepted or (spec.autoscaling is not None and not spec.suspend)


def _capacity_condition(view: StatusInput) -> list[Condition]:
    """Return the CapacityLimited condition, if some replicas serve and the others find no free device."""
    decision = view.decision
    shortage = decision.shortage
    if view.ensemble is None or decision.outcome is not Outcome.SERVE or not view.changes.steps.ready_replicas:
        return []
    desired = view.ensemble.spec.replicas
    waiting = desired - len(decision.placement.plans)
    if shortage.message is None or shortage.preempted_by is not None or waiting <= 0:
        return []
    message = f"{waiting} of {desired} replicas have no devices: {shortage.message}"
    return [Condition(ConditionType.CAPACITY_LIMITED, "True", "DoesNotFit", message, shortage.remedy)]


def _avoidance_condition(decision: Decision) -> list[Condition]:
    """Return the NodesAvoided condition, if the ensemble's pods did not work on some nodes."""
    avoided = _list_avoided_nodes(decision)
    if not avoided:
        return []
    reason = min(entry["reason"] for entry in avoided)
    nodes = [entry["node"] for entry in avoided]
    causes = "; ".join(f"on {node}, {decision.placement.node_faults[node].message}" for node in nodes)
    # The names come first, because Events are truncated.
    return [Condition(ConditionType.NODES_AVOIDED, "True", reason, f"new pods avoid {', '.join(nodes)}: {causes}")]


def _list_avoided_nodes(decision: Decision) -> list[dict[str, str]]:
    suspects = decision.placement.suspect_nodes
    return [{"node": node, "reason": reason.value} for node, reason in suspects.items()][:MAX_AVOIDED_NODES]


def _list_merging_conditions(observed: RuntimeStats) -> list[Condition]:
    if not observed.has_stopped_merging:
        return []
    return [Condition(ConditionType.MERGING_STOPPED, "True", "RowsInteract", _MERGING_MESSAGE, _MERGING_REMEDY)]


def _scaling_condition(view: StatusInput, before: Mapping[str, Any]) -> list[Condition]:
    """Return the ScalingActive condition. After a restart, the stored one stays until the autoscaler has run."""
    kind, reason, message = ConditionType.SCALING_ACTIVE, view.scaling.reason, view.scaling.message
    if not reason:
        for stored in before.get("conditions") or ():
            if stored["type"] == kind:
                reason, message = stored["reason"], unadvised(stored["reason"], stored["message"])
    status: ConditionStatus = "True" if reason == "Active" else "False"
    return [Condition(kind, status, reason, message)] if reason and _is_autoscaled(view) else []


def _scaling_status(view: StatusInput, before: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    options = view.decision.scaling.options
    if options is None:
        return before if _is_autoscaled(view) else None
    decisions = list((before or {}).get("decisions", ()))
    latest = [dict(zip(("time", "reason", "message"), one, strict=True)) for one in view.scaling.decisions]
    decisions = [*(one for one in decisions if one not in latest), *latest][-MAX_SCALING_DECISIONS:]
    return {
        "replicas": options.scale.replicas,
        "devicesPerReplica": options.scale.devices,
        "idle": options.scale.idle,
        "capacity": _round_significant(options.get_capacity(options.scale)),
        **({"decisions": decisions} if decisions else {}),
    }


def _base_conditions(view: StatusInput) -> list[Condition]:
    decision = view.decision
    if decision.blocker is not None and not decision.is_accepted:
        blocker = decision.blocker
        invalid = Condition(ConditionType.ACCEPTED, "False", blocker.reason.value, blocker.message, blocker.remedy)
        unknown = [
            Condition(kind, "Unknown", "NotAccepted") for kind in (ConditionType.PROFILED, ConditionType.PLANNED)
        ]
        return [invalid, *unknown, *_pod_conditions(view)]
    ignored = f"this version of the operator ignores {', '.join(view.unknown_fields)}" if view.unknown_fields else ""
    accepted = Condition(ConditionType.ACCEPTED, "True", "Valid", ignored)
    return [accepted, _profiled_condition(decision), _planned_condition(view), *_pod_conditions(view)]


def _profiled_condition(decision: Decision) -> Condition:
    kind = ConditionType.PROFILED
    if decision.outcome is Outcome.SUSPEND:
        return Condition(kind, "Unknown", "Suspended")
    if not decision.profiling.missing:
        return Condition(kind, "True", "Measured")
    return _missing_profiles_condition(decision)


def _missing_profiles_condition(decision: Decision) -> Condition:
    kind = ConditionType.PROFILED
    missing = decision.profiling.missing
    keeps_failing = not _has_desired_plans(decision) and any(profile.is_stalled for profile in missing)
    failed = [m for m in missing if m.last_error is not None]
    if failed:
        message = "; ".join(f"{_describe_profiling_pod(m)}: {m.last_error}" for m in failed)
        return Condition(kind, "False", _get_failure_reason(failed[0]), message, find_remedy(message), keeps_failing)
    if decision.profiling.obstacle is not None and not _has_desired_plans(decision):
        return Condition(kind, "False", "DoesNotFit", *decision.profiling.obstacle)
    errors = {_describe_profiling_pod(m): error for m in missing if (error := m.problem or m.failure)}
    if errors:
        message = "; ".join(f"{pod}: {error}" for pod, error in errors.items())
        reason = _extract_reason(next(iter(errors.values())))
        return Condition(kind, "False", reason, message, find_remedy(message), keeps_failing)
    return _pending_profiles_condition(decision)


def _has_desired_plans(decision: Decision) -> bool:
    return bool(decision.placement.plans) and decision.blocker is None


def _pending_profiles_condition(decision: Decision) -> Condition:
    """Return the Profiled condition of an ensemble whose missing profiles have had no error."""
    kind = ConditionType.PROFILED
    missing = decision.profiling.missing
    names = ", ".join(f"{profile.member} on {profile.device_type}" for profile in missing)
    nomination = decision.shortage.nomination
    is_preempting = nomination is not None and nomination.profiling_pod is not None
    if (
        is_preempting
        or decision.shortage.awaits_move
        or any(profile.can_start or profile.measuring for profile in missing)
    ):
        if awaited := _describe_profiling_wait(decision):
            return Condition(kind, "False", "AwaitingNodes", awaited)
        return Condition(kind, "False", "Profiling", f"profiling {names}")
    if decision.placement.plans and decision.blocker is None and decision.shortage.message is None:
        return Condition(kind, "True", "Measured", f"not needed, and left until a device is free: {names}")
    message = f"no device is free to profile {names}{decision.profiling.quota_note}"
    return Condition(
        kind, "False", "NoDeviceToMeasureOn", message, QUOTA_REMEDY if decision.profiling.quota_note else ""
    )


def _get_failure_reason(failed: MissingProfile) -> str:
    is_too_old = _extract_reason(failed.last_error or "") == RUNTIME_TOO_OLD
    return RUNTIME_TOO_OLD if is_too_old else "ProfilingFailed"


def _describe_profiling_wait(decision: Decision) -> str | None:
    """Describe the scale-ups that profiling waits for, or return None."""
    waits = [
        f"pool {m.awaited_pool}, to profile {m.member} on {m.key[1]}"
        for m in decision.profiling.missing
        if m.awaited_pool is not None
    ]
    return f"waiting for a node of {', and of '.join(waits)}" if waits else None


def _describe_profiling_pod(missing: MissingProfile) -> str:
    return f"pod {missing.pod}, which profiles {missing.member} on {missing.key[1]}"


def _planned_condition(view: StatusInput) -> Condition:
    kind, decision = ConditionType.PLANNED, view.decision
    if decision.outcome is Outcome.SUSPEND:
        return Condition(kind, "False", "Suspended")
    if view.changes.problem is not None:
        return Condition(kind, "False", "NotServable", view.changes.problem)
    if decision.blocker is not None and decision.profiling.obstacle is not None:
        return Condition(kind, "False", "DoesNotFit", *decision.profiling.obstacle)
    if decision.blocker is not None:
        status: ConditionStatus = "Unknown" if decision.blocker.reason is BlockReason.WAITING else "False"
        return Condition(kind, status, decision.blocker.reason.value, decision.blocker.message, decision.blocker.remedy)
    return _allocation_condition(decision)


def _allocation_condition(decision: Decision) -> Condition:
    """Return the Planned condition of a spec that nothing blocks."""
    kind = ConditionType.PLANNED
    if decision.shortage.preempted_by is not None and decision.shortage.message is None:
        return Condition(kind, "False", "Preempted", f"preempted by {decision.shortage.preempted_by}")
    if decision.shortage.message is not None and decision.shortage.awaits_move:
        return Condition(kind, "False", "AwaitingDevices", _MOVE_MESSAGE)
    if decision.shortage.message is not None:
        reason = "Preempted" if decision.shortage.preempted_by else "DoesNotFit"
        by = f"preempted by {decision.shortage.preempted_by}; " if decision.shortage.preempted_by else ""
        pending = "; a Pending pod waits for a node" if decision.placement.pending else ""
        remedy = "" if by else decision.shortage.remedy
        return Condition(kind, "False", reason, by + decision.shortage.message + pending, remedy)
    replicas = len(decision.placement.plans)
    note = "".join(f"; {text}" for text in (decision.placement.sharing_note, decision.placement.size_note) if text)
    return Condition(kind, "True", "Planned", f"{replicas} {'replica' if replicas == 1 else 'replicas'}{note}")


def _pod_conditions(view: StatusInput) -> list[Condition]:
    """Return the conditions that depend on pods: Progressing, Ready, Degraded and Suspended."""
    decision, pods = view.decision, view.existing.pods
    reason = {Outcome.SUSPEND: "Suspended", Outcome.PLAN_ONLY: "PlanOnly"}.get(decision.outcome, "Serving")
    suspended = Condition(ConditionType.SUSPENDED, "True" if decision.outcome is Outcome.SUSPEND else "False", reason)
    if not decision.wants_pods:
        stopping = Condition(ConditionType.PROGRESSING, "True", "Stopping", f"{len(pods)} pods are terminating")
        return [
            stopping if pods else Condition(ConditionType.PROGRESSING, "False", reason),
            Condition(ConditionType.READY, "False", reason),
            Condition(ConditionType.DEGRADED, "False", reason),
            suspended,
        ]
    wanted = view.ensemble.spec.replicas if view.ensemble else len({p.labels.get(labels.COPY) for p in pods.values()})
    ready = _ready_condition(view.changes.steps.ready_replicas, wanted)
    return [_progressing_condition(view), ready, _degraded_condition(view), suspended]


def _is_deferred(view: StatusInput) -> bool:
    """Return whether a change waits at zero replicas, where nothing can show that it works."""
    is_at_zero = view.ensemble is not None and view.ensemble.spec.replicas == 0
    return is_at_zero and view.decision.rollout.wakes_with is not None and view.decision.blocker is None


def _progressing_condition(view: StatusInput) -> Condition:
    kind, decision, changes = ConditionType.PROGRESSING, view.decision, view.changes
    if _is_deferred(view):
        message = (
            f"the change has not served yet; the ensemble will wake with version {decision.rollout.wakes_with}, "
            "and then roll it out"
        )
        return Condition(kind, "False", _DEFERRED, message)
    if (updating := _update_condition(view)) is not None:
        return updating
    if changes.steps.blocked is not None:
        return Condition(kind, "False", "UpgradeBlocked", changes.steps.blocked)
    if decision.blocker is not None:
        awaited = _describe_profiling_wait(decision)
        return Condition(kind, "True", "AwaitingNodes", awaited) if awaited else Condition(kind, "False", "Waiting")
    if changes.progress.late is not None:
        return Condition(
            kind, "False", "ProgressDeadlineExceeded", changes.progress.late, find_remedy(changes.progress.late)
        )
    if changes.preflight.waits_for is not None:
        return Condition(kind, "True", "Preflight", "the last replica serves until its replacement is known to start")
    if changes.steps.must_stop is not None:
        return Condition(kind, "True", "UpgradeBlocked", f"no spare device for a surge: {changes.steps.must_stop}")
    return _pod_progress_condition(view)


def _list_old_pods(view: StatusInput, wanted: set[str]) -> list[str]:
    """Return the pods that the rollout has yet to remove. Those of a stranded replica count if they are outdated."""
    decision = view.decision
    old = []
    for name, pod in view.existing.pods.items():
        if name in wanted or name in view.changes.stuck or name in view.changes.pending_pods:
            continue
        is_stranded = pod.replica in decision.shortage.stranded
        if not is_stranded or pod.revision != decision.rollout.pod_revision:
            old.append(name)
    return old


def _pod_progress_condition(view: StatusInput) -> Condition:
    """Return the Progressing condition of a rollout that nothing blocks."""
    kind = ConditionType.PROGRESSING
    decision = view.decision
    pods = view.existing.pods
    wanted = _list_desired_pods(view)
    ready = {name for name in wanted & pods.keys() if pods[name].is_available}
    others = _list_old_pods(view, wanted)
    if ready == wanted and not others and decision.rollout.pending is None:
        if decision.rollout.rollback is not None:
            return Condition(kind, "False", "RolledBack", "the previous revision is serving")
        return Condition(kind, "False", "Complete" if wanted else "Waiting")
    if awaited := describe_node_wait(pods):
        return Condition(kind, "True", "AwaitingNodes", awaited)
    if queued := describe_gated_pods(pods):
        return Condition(kind, "True", GATED, queued)
    if unscheduled := sum(_awaits_node(view, name) for name in wanted):
        return Condition(kind, "True", "AwaitingNodes", f"{unscheduled} of {len(wanted)} pods wait for a node")
    count = f"{len(ready)} of {len(wanted)} pods"
    if decision.rollout.rollback is not None:
        return Condition(kind, "True", "RollingBack", f"{count} of the previous revision are ready")
    if others:
        return Condition(kind, "True", "Replacing", f"{count} are ready, {len(others)} old pods remain")
    return Condition(kind, "True", "Starting", f"{count} are ready")


def _list_desired_pods(view: StatusInput) -> set[str]:
    if view.ensemble is None:
        return set()
    pod_sets = desired_pod_sets(view.ensemble, view.decision, view.existing.pods, view.changes.stuck)
    return {name for pod_set in pod_sets for name in pod_set.pods}


def _ready_condition(ready: int, wanted: int) -> Condition:
    kind = ConditionType.READY
    if wanted == 0:
        return Condition(kind, "False", "NoCopies", "spec.replicas is 0")
    if ready == 0:
        return Condition(kind, "False", "NotReady", f"0 of {wanted} replicas are ready")
    return Condition(kind, "True", "Serving", f"{ready} of {wanted} replicas are ready")


def _awaits_node(view: StatusInput, name: str) -> bool:
    """Return whether a pod waits beside its predecessor, and would at least fit in its place."""
    fits = view.decision.shortage.message is None
    return fits and name in view.changes.surging_pods and view.existing.pods[name].reason == "Unschedulable"


def _is_waiting_as_planned(view: StatusInput, name: str) -> bool:
    pod = view.existing.pods[name]
    if name in view.changes.pending_pods or _awaits_node(view, name):
        return True
    return awaited_pool(pod) is not None or is_gated(pod)


def _degraded_condition(view: StatusInput) -> Condition:
    kind = ConditionType.DEGRADED
    if view.problem is not None:
        return Condition(kind, "True", "ApiError", view.problem, find_remedy(view.problem))
    preflight = view.changes.preflight
    if preflight.has_error and preflight.waits_for is not None:
        return Condition(
            kind, "True", _extract_reason(preflight.waits_for), preflight.waits_for, find_remedy(preflight.waits_for)
        )
    started = ((name, pod) for name, pod in view.existing.pods.items() if not _is_waiting_as_planned(view, name))
    problems = sorted((name, pod.problem) for name, pod in started if pod.problem and not pod.deleting)
    if problems:
        name, problem = problems[0]
        return Condition(kind, "True", _extract_reason(problem), f"pod {name}: {problem}", find_remedy(problem))
    if view.changes.progress.late is not None:
        return Condition(
            kind,
            "True",
            "ProgressDeadlineExceeded",
            view.changes.progress.late,
            find_remedy(view.changes.progress.late),
        )
    if view.decision.rollout.rollback is not None:
        cause = view.decision.rollout.rollback.failure.message
        return Condition(kind, "True", "RolledBack", f"{cause}; {_ROLLBACK_MESSAGE}", find_remedy(cause))
    return _missing_replicas_condition(view)


def _missing_replicas_condition(view: StatusInput) -> Condition:
    """Return the Degraded condition of an ensemble in which nothing has failed."""
    kind = ConditionType.DEGRADED
    wanted = view.ensemble.spec.replicas if view.ensemble else 0
    served = view.changes.steps.ready_replicas
    if view.changes.stuck and served < wanted:
        return Condition(kind, "True", "StuckTerminating", f"pod {min(view.changes.stuck)} is still terminating")
    if 0 < served < wanted:
        return Condition(kind, "True", "FewerCopies", f"{served} of {wanted} replicas are ready")
    return _slow_replica_condition(view)


def _slow_replica_condition(view: StatusInput) -> Condition:
    """Return the Degraded condition of an ensemble whose replicas are all ready."""
    for name, pod in sorted(view.existing.pods.items()):
        fault = view.decision.placement.node_faults.get(pod.node)
        if fault is None or fault.reason is not FaultReason.SLOW_REPLICA:
            continue
        if pod.uid in fault.pods and pod.is_available:
            message = f"pod {name} on node {pod.node}: {fault.message}"
            return Condition(ConditionType.DEGRADED, "True", fault.reason.value, message)
    return Condition(ConditionType.DEGRADED, "False", "AsPlanned")


def _extract_reason(problem: str) -> str:
    """Return the leading reason of a pod's problem, if it is valid as a condition reason."""
    word = problem.partition(":")[0].strip()
    return word if word.isalnum() else "PodTrouble"


def _serialize_problems(view: StatusInput, conditions: Iterable[Condition]) -> dict[str, Any]:
    """Return the fields `problems` and `reason`."""
    problems = list_problems(conditions)
    skipped = view.decision.placement.skipped_gpus
    if skipped is not None:
        problems.append(
            Problem(reason="GpusSkipped", message=skipped.message[:MAX_MESSAGE_LENGTH], remedy=skipped.remedy)
        )
    reason = problems[0].reason if problems else None
    return {"reason": reason, "problems": [problem.model_dump(exclude_none=True) for problem in problems]}


def _is_current_spec_serving(view: StatusInput) -> bool:
    """Return whether a replica with the current spec is serving."""
    decision, wanted = view.decision, _list_desired_pods(view)
    if (
        decision.rollout.rollback is not None
        or decision.rollout.effective_spec is not None
        or decision.rollout.pod_revision is None
    ):
        return False
    if view.changes.update.state.phase is RolloutPhase.SWITCHING:
        return False
    heads = {
        name
        for name, pod in view.existing.pods.items()
        if pod.is_available and pod.revision == decision.rollout.pod_revision
    }
    current = heads if decision.outcome is Outcome.FREEZE else heads & wanted
    return bool(current) and view.changes.steps.serving == decision.rollout.pod_revision


def _compute_service_rate(plans: Mapping[int, Plan]) -> float | None:
    """Return the rate at which the slowest replica is saturated. The Service gives each an equal share."""
    return len(plans) * min(plan.throughput for plan in plans.values()) if plans else None


def _plan_hash(plans: Mapping[int, Plan]) -> str | None:
    """Return the plan's hash, or a combined hash for several replicas."""
    hashes = [plan.digest for _, plan in sorted(plans.items())]
    return None if not hashes else hashes[0] if len(hashes) == 1 else hash_json(hashes, 16)


def _bottleneck(plans: Mapping[int, Plan], ensemble: InferenceEnsemble | None) -> str | None:
    if not plans:
        return None
    by_replica = [plan for _, plan in sorted(plans.items())]
    slowest = min(by_replica, key=lambda plan: plan.throughput)
    fastest = max(by_replica, key=lambda plan: plan.throughput)
    stage = describe_transform_bottleneck(slowest) or describe_row_bottleneck(slowest)
    text = stage or f"{slowest.bottleneck}: {slowest.bottleneck_member}"
    transform = slowest.transform
    if transform is not None and transform.stage.seconds is None:
        text += f"; transform {transform.stage.name} is not profiled, and `rate` counts {slowest.unit}"
    limit = ensemble and describe_gateway_bottleneck(ensemble.spec, fastest)
    return f"{text}; the gateway is {limit}" if limit else text


def _describe_ready_members(ensemble: InferenceEnsemble, pods: Mapping[str, ManagedPod]) -> str:
    """Return how many of the spec's members are ready in the replica that has the most, e.g. "1/2"."""
    members = {member.name for member in ensemble.spec.members}
    ready: dict[str | None, set[str]] = defaultdict(set)
    for pod in pods.values():
        if pod.is_available:
            with suppress(ValueError):  # a malformed annotation
                cells = labels.parse_cells(pod.annotations, pod.node)
                ready[pod.labels.get(labels.COPY)].update(member for _, member, _ in cells)
    count = max((len(names & members) for names in ready.values()), default=0)
    return f"{count}/{len(members)}"


def _matrix(view: StatusInput) -> list[dict[str, Any]]:
    rows: dict[tuple[int, str, str], dict[str, Any]] = {}
    pods_by_place: dict[tuple[str | None, str], list[str]] = {}
    for name, pod in view.existing.pods.items():
        pods_by_place.setdefault((pod.labels.get(labels.COPY), pod.node), []).append(name)
    for replica, plan in sorted(view.decision.placement.plans.items()):
        for device, member, batch in plan.cells:
            fresh: dict[str, Any] = {
                "node": device.node,
                "device": device.name,
                "type": device.type,
                "source": device.source,
                "cells": [],
            }
            if device.share is not None:
                fresh["memoryMib"] = device.memory_bytes // 2**20
                fresh["gpuTime"] = _round_significant(device.share.rate * device.share.seconds)
            row = rows.setdefault((replica, device.node, device.name), fresh)
            pods = pods_by_place.get((str(replica), device.node), ())
            uuid = device.uuid or _find_observed(view.observed.uuids, pods, device.name)
            row |= {"uuid": uuid} if uuid else {}
            row |= _find_observed(view.observed.engines, pods, f"@{device.name}") or {}
            engines = _find_observed(view.observed.engines, pods, f"{member}@{device.name}")
            row["cells"].append({"member": member, "batchSize": batch, **(engines or {})})
    return [rows[key] for key in sorted(rows)][:_MAX_MATRIX_ROWS]


def _find_observed(observed: Mapping[tuple[str, str], T], pods: Iterable[str], name: str) -> T | None:
    return next((value for pod in pods if (value := observed.get((pod, name)))), None)


def _last_failure(pods: Mapping[str, ManagedPod]) -> dict[str, Any] | None:
    """Return the first non-zero container exit among the pods, or None."""
    for name, pod in sorted(pods.items()):
        if pod.ended is not None and pod.ended.exit_code != 0:
            end = pod.ended
            return {"pod": name, "container": end.container, "exitCode": end.exit_code, "message": end.message}
    return None


def _inventory(decision: Decision) -> dict[str, Any] | None:
    """Return the devices that a waiting ensemble may use."""
    if not decision.is_accepted or (decision.blocker is None and decision.shortage.message is None):
        return None
    supply = decision.shortage.supply
    return {"devices": supply.devices, "free": supply.free, "sources": list(supply.sources)}


def _round_significant(value: float | None) -> float | None:
    """Round to a few digits to avoid status writes. Integral values become ints, as the API server returns them."""
    if value is None:
        return None
    rounded = float(f"{value:.{_DIGITS}g}")
    return int(rounded) if rounded.is_integer() else rounded
