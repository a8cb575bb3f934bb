"""An ensemble's decision before the allocation, and the rules for trying its last good spec instead."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from ensemble_operator.controller.decision import (
    Blocker,
    BlockReason,
    Decision,
    ObjectKey,
    Outcome,
    Shortfall,
)
from ensemble_operator.controller.rollout.surge import allows_gap
from ensemble_operator.controller.rollout.versions import Selection
from ensemble_operator.controller.scheduler.allocation import Allocation, Grant
from ensemble_operator.controller.scheduler.demand import Demand
from ensemble_operator.controller.scheduler.request import DeviceRequest
from ensemble_operator.planner import Plan

NO_CAPACITY = "no capacity for the new revision; the current one keeps serving"
WAKING = "the last good revision wakes the ensemble, and the change then rolls out"

Frozen = Mapping[ObjectKey, Grant]
"""The ensembles whose new revision does not fit, each with the result of its last attempt."""


class DraftRequest(NamedTuple):
    """An ensemble's demand, and the request to the allocator that was built from it."""

    demand: Demand
    device_request: DeviceRequest


@dataclass(frozen=True, slots=True)
class Draft:
    """An ensemble's decision before the allocation."""

    decision: Decision
    selection: Selection | None = None
    """None if the spec is invalid or suspended."""
    request: DraftRequest | None = None
    """Set if it needs devices."""
    deferred: Draft | None = None
    """While the last good spec wakes the ensemble, the draft of the desired one. It starts if only it has devices."""

    def update(self, **fields: Any) -> Draft:
        """Return the draft with other fields of the decision."""
        return replace(self, decision=replace(self.decision, **fields))

    def block(self, reason: BlockReason, message: str, remedy: str = "") -> Draft:
        """Return the draft of a spec that cannot be planned."""
        outcome = Outcome.PLAN_ONLY if self.decision.outcome is Outcome.PLAN_ONLY else Outcome.FREEZE
        return Draft(replace(self.decision, outcome=outcome, blocker=Blocker(reason, message, remedy)), self.selection)

    def block_for_capacity(self, message: str, remedy: str = "") -> Draft:
        """Return the draft of a spec that does not fit. While profiles are missing, it may still come to fit."""
        if self.decision.profiling.missing:
            return self.block(BlockReason.WAITING, message)
        return self.block(BlockReason.NO_CAPACITY, message, remedy)

    def wait(self, message: str, remedy: str = "") -> Draft:
        """Return the draft of a spec that no device can serve."""
        return self.update(shortage=replace(self.decision.shortage, message=message, remedy=remedy))


def is_unproven(draft: Draft) -> bool:
    """Return whether a draft is to serve a spec that has not served yet."""
    return draft.decision.outcome is Outcome.SERVE and draft.selection is not None and not draft.selection.has_served


def should_wake_first(draft: Draft) -> bool:
    """Return whether a draft would start an ensemble from zero with a spec that has never served."""
    wants_pods = draft.request is not None or bool(draft.decision.placement.plans)
    return wants_pods and is_unproven(draft) and draft.decision.rollout.wakes_with is not None


def cannot_wake(draft: Draft, allocation: Allocation) -> bool:
    """Return whether the last good spec, which is to wake an ensemble, has no devices and awaits none."""
    if draft.deferred is None or draft.request is None:
        return False
    grant = allocation.grants.get(draft.request.device_request.key)
    return grant is None or (not grant.plans and grant.nomination is None)


def explain_lack_of_capacity(key: ObjectKey, draft: Draft, allocation: Allocation, frozen: Frozen) -> Shortfall | None:
    """Return why a spec leaves replicas without devices, if the last good spec might do better."""
    if draft.request is None:
        return None
    if key in frozen:
        is_preempting = frozen[key].nomination is not None
        return None if is_preempting else explain_frozen(frozen[key])
    demand, request = draft.request
    grant = allocation.grants[request.key]
    if grant.waiting is None or grant.nomination is not None or not is_unproven(draft):
        return None
    # An autoscaler may want more replicas than any spec has devices for.
    return None if demand.spec.autoscaling is not None and grant.plans else Shortfall(grant.waiting, grant.remedy)


def explain_frozen(grant: Grant) -> Shortfall:
    """Return why a new revision fits neither beside the current one nor in its place."""
    return Shortfall(f"{NO_CAPACITY}: {grant.waiting}" if grant.waiting else NO_CAPACITY, grant.remedy)


def _may_stop_old_pods(demand: Demand) -> bool:
    """Return whether an update may stop pods for Pending ones. The last good spec must not undo that."""
    return demand.is_update and allows_gap(demand.spec)


def split_pending_plans(demand: Demand, grant: Grant) -> tuple[dict[int, Plan], dict[int, Plan]]:
    """Return `PlacementDecision.plans` and `pending`. A Pending pod that replaces another is part of the rollout."""
    has_stopped_old_pods = _may_stop_old_pods(demand) and not grant.plans
    plans = dict(grant.plans)
    pending: dict[int, Plan] = {}
    for index, plan in grant.pending.items():
        (plans if has_stopped_old_pods or index in demand.with_predecessor else pending)[index] = plan
    return plans, pending


def count_replicas(draft: Draft, allocation: Allocation) -> int:
    """Return the number of replicas that have a plan, that a fallback leaves running, or that may wait for a node."""
    stranded = len(draft.decision.shortage.stranded)
    if draft.request is None:
        return len(draft.decision.placement.plans) + stranded
    demand, request = draft.request
    plans, pending = split_pending_plans(demand, allocation.grants[request.key])
    waiting = len(pending) if _may_stop_old_pods(demand) else 0
    return len(plans) + waiting + stranded
