"""Conditions as kstatus defines them, for kubectl, Flux and Argo CD."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from ensemble_operator.api.status import ConditionType

ConditionStatus = Literal["True", "False", "Unknown"]


@dataclass(frozen=True, slots=True)
class Condition:
    """One condition, without what only time adds."""

    type: ConditionType
    status: ConditionStatus
    reason: str
    message: str = ""


DERIVED = (ConditionType.UP_TO_DATE, ConditionType.RECONCILING, ConditionType.STALLED, ConditionType.CONTESTED)
"""Conditions that are no Events: others tell the same, or every ensemble has them at once."""

_STEADY_REASONS = ("Complete", "Waiting", "Suspended", "PlanOnly")
"""Reasons for which nothing changes, as intended."""
_MAX_MESSAGE_LENGTH = 4096
_STALLED_REASONS = ("UpgradeBlocked", "ProgressDeadlineExceeded", "RolledBack")
"""Reasons for which nothing changes until a user acts."""


def derive_kstatus(aspects: Iterable[Condition]) -> list[Condition]:
    """UpToDate, and while it is False either Reconciling or Stalled: what kstatus goes by.

    Args:
        aspects: All other conditions.
    """
    by_type = {aspect.type: aspect for aspect in aspects}
    accepted, planned = by_type[ConditionType.ACCEPTED], by_type[ConditionType.PLANNED]
    moving, degraded = by_type[ConditionType.PROGRESSING], by_type[ConditionType.DEGRADED]
    if accepted.status != "True":
        return _out_of_date(accepted, stalled=True)
    if planned.status != "True" and planned.reason != "Suspended":
        return _out_of_date(planned, stalled=planned.reason == "NotServable")
    if degraded.reason == "ApiError":
        return _out_of_date(degraded, stalled=False)
    if moving.status == "False" and moving.reason in _STEADY_REASONS:
        return [Condition(ConditionType.UP_TO_DATE, "True", "AsAskedFor")]
    why = degraded if degraded.status == "True" and degraded.message else moving
    return _out_of_date(why, stalled=moving.status == "False" and moving.reason in _STALLED_REASONS)


def _out_of_date(why: Condition, *, stalled: bool) -> list[Condition]:
    also = ConditionType.STALLED if stalled else ConditionType.RECONCILING
    return [
        Condition(ConditionType.UP_TO_DATE, "False", why.reason, why.message),
        Condition(also, "True", why.reason, why.message),
    ]


def serialize_conditions(
    aspects: Iterable[Condition], before: Iterable[Mapping[str, Any]], generation: int, now: str, *, answers: bool
) -> list[dict[str, Any]]:
    """Conditions as they are written; the time of the last transition stays as long as the status of a condition does.

    Args:
        aspects: What they say.
        before: The conditions as they are now.
        generation: The present one.
        now: The time, as Kubernetes writes it.
        answers: Whether some copy answers that is as it is asked for.
    """
    old = {c["type"]: c for c in before}
    return [
        {
            "type": a.type.value,
            "status": a.status,
            "reason": a.reason,
            "message": a.message[:_MAX_MESSAGE_LENGTH],
            "observedGeneration": generation if answers else _observed_generation(a, old.get(a.type.value), generation),
            "lastTransitionTime": old[a.type.value]["lastTransitionTime"]
            if a.type.value in old and old[a.type.value]["status"] == a.status
            else now,
        }
        for a in aspects
    ]


def _observed_generation(aspect: Condition, before: Mapping[str, Any] | None, generation: int) -> int:
    """The generation that a condition speaks of while nothing answers that is as the present one asks.

    Ready speaks of the last one that served: what serves on while an edit is carried out, or after it failed, is no
    answer to `kubectl wait --for=condition=Ready`, which asks for the present one.
    """
    if aspect.type is not ConditionType.READY or aspect.status != "True":
        return generation
    if before is not None and before["status"] == "True":
        return int(before.get("observedGeneration", generation))
    return max(0, generation - 1)
