"""Which changes of conditions become Events, and of which type."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ensemble_operator.api.status import ConditionType
from ensemble_operator.controller.events import Event

_HEALTHY_STATUS: Mapping[ConditionType, str] = {
    ConditionType.ACCEPTED: "True",
    ConditionType.PROFILED: "True",
    ConditionType.PLANNED: "True",
    ConditionType.PROGRESSING: "False",
    ConditionType.READY: "True",
    ConditionType.DEGRADED: "False",
    ConditionType.SUSPENDED: "False",
    ConditionType.DRIFTED: "False",
}
"""Conditions that are told of, and what each is to be. Others follow from them."""

_TRANSIENT_REASONS = {"AwaitingNodes", "Profiling", "SchedulingGated", "Starting", "Waiting"}
"""Reasons that resolve themselves."""
_STARTUP_REASONS = {"NotReady", "FewerCopies"}
"""The same, unless copies served before that do not now."""
_STALLED_REASONS = {"ProgressDeadlineExceeded", "UpgradeBlocked"}
"""Reasons for which a change does not go on, though nothing else is wrong."""
_PER_MESSAGE_REASONS = {"ApiError", "ProfilingFailed"}
"""Reasons of which every message is news: each is another refusal."""

_RawCondition = Mapping[str, Any]


def events_for_transitions(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Event]:
    """An Event for each condition that is not what it was; of a new ensemble only for what is wrong or awaited."""
    old = {c["type"]: c for c in before.get("conditions") or ()}
    fewer = (after.get("readyReplicas") or 0) < (before.get("readyReplicas") or 0)
    found = []
    for condition in after["conditions"]:
        if condition["type"] not in _HEALTHY_STATUS or _transition_key(condition) == _transition_key(
            old.get(condition["type"])
        ):
            continue
        severe = _is_warning(condition, fewer=fewer)
        if condition["type"] not in old and not severe and (_is_healthy(condition) or condition["status"] != "False"):
            continue
        text = condition["message"] or condition["type"]
        found.append(Event("Warning" if severe else "Normal", condition["reason"], text))
    return found


def _transition_key(condition: _RawCondition | None) -> tuple[str, ...]:
    if condition is None:
        return ()
    message = (condition["message"],) if condition["reason"] in _PER_MESSAGE_REASONS else ()
    return condition["status"], condition["reason"], *message


def _is_healthy(condition: _RawCondition) -> bool:
    return bool(_HEALTHY_STATUS[ConditionType(condition["type"])] == condition["status"])


def _is_warning(condition: _RawCondition, *, fewer: bool) -> bool:
    kind, reason = ConditionType(condition["type"]), condition["reason"]
    if kind is ConditionType.PROGRESSING:
        return reason in _STALLED_REASONS and condition["status"] == "False"
    if kind is ConditionType.SUSPENDED or _is_healthy(condition) or condition["status"] == "Unknown":
        return False
    return reason not in _TRANSIENT_REASONS and (reason not in _STARTUP_REASONS or fewer)
