"""Reports to users: writes changed statuses, and an Event for each condition that changed."""

from __future__ import annotations

import contextlib
import hashlib
import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from ensemble_operator.api.remedies import advised
from ensemble_operator.api.status import ConditionType
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import MANAGER, KubeClient, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord, to_canonical_json
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.status.conditions import StatusInput, compute_status, condition_statuses

# Kubernetes Events about ensembles: one object for each message, with a count.


_MAX_MESSAGE_LENGTH = 1024


@dataclass(frozen=True, slots=True)
class Event:
    """Something to tell the user of an ensemble."""

    kind: Literal["Normal", "Warning"]
    reason: str
    message: str


def _build_event_object(ensemble: EnsembleRecord, notice: Event, now: str, first: str, count: int) -> dict[str, Any]:
    """The Event object; the same notice about the same ensemble always has the same name.

    Args:
        ensemble: What it is about.
        notice: What is said.
        now: The time, as Kubernetes writes it.
        first: When it was said first.
        count: How often it was said.
    """
    said = "\0".join((ensemble.uid, notice.kind, notice.reason, notice.message))
    name = f"{ensemble.name}.{hashlib.sha256(said.encode()).hexdigest()[:16]}"
    return {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": ensemble.namespace},
        "involvedObject": {
            "apiVersion": ENSEMBLES.api_version,
            "kind": ENSEMBLES.kind,
            "namespace": ensemble.namespace,
            "name": ensemble.name,
            "uid": ensemble.uid,
        },
        "type": notice.kind,
        "reason": notice.reason,
        "message": notice.message[:_MAX_MESSAGE_LENGTH],
        "source": {"component": MANAGER},
        "firstTimestamp": first,
        "lastTimestamp": now,
        "count": count,
    }


class EventDeduplicator:
    """Deduplicates Events."""

    def __init__(self, quiet_seconds: float = 600.0, most: int = 10_000) -> None:
        """`quiet_seconds`: how long the same is not repeated; `most`: how many notices are remembered."""
        self._quiet, self._most = quiet_seconds, most
        self._said: dict[tuple[str, Event], tuple[float, str, int]] = {}

    def admit(self, ensemble: EnsembleRecord, notice: Event, seconds: float, now: str) -> dict[str, Any] | None:
        """The Event to write; None where the same was said just now.

        Args:
            ensemble: What it is about.
            notice: What is to be said.
            seconds: The moment, of a monotonic clock.
            now: The time, as Kubernetes writes it.
        """
        key = (ensemble.uid, notice)
        last, first, count = self._said.pop(key, (None, now, 0))
        if last is not None and seconds - last < self._quiet:
            self._said[key] = (last, first, count)
            return None
        self._said[key] = (seconds, first, count + 1)
        while len(self._said) > self._most:
            del self._said[next(iter(self._said))]
        return _build_event_object(ensemble, notice, now, first, count + 1)


# Which changes of conditions become Events, and of which type.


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


class StatusReporter:
    """Writes statuses and Events, and keeps the conditions of every ensemble."""

    def __init__(self, kube: KubeClient, cache: ObjectCache) -> None:
        """`cache` knows the statuses as they are, and is told of those that are written."""
        self._kube, self._cache = kube, cache
        self._journal = EventDeduplicator()
        self._conditions: dict[str, dict[str, str]] = {}

    def conditions(self) -> Iterable[Mapping[str, str]]:
        """Of each ensemble, condition type -> status."""
        return self._conditions.values()

    def forget_all_but(self, uids: set[str]) -> None:
        """Forget ensembles that are gone."""
        for uid in self._conditions.keys() - uids:
            del self._conditions[uid]

    async def report(self, view: StatusInput) -> None:
        """Write an ensemble's status and Events if they have changed.

        Raises:
            KubeError: The status cannot be written.
        """
        record = view.record
        seen = self._cache.get(ENSEMBLES, record.namespace, record.name)
        written = seen.record.status if seen is not None and isinstance(seen.record, EnsembleRecord) else record.status
        before: dict[str, Any] = json.loads(written)
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        after = compute_status(view, before, now)
        said = after["conditions"]
        after["conditions"] = [c | {"message": advised(c["reason"], c["message"])} for c in said]
        self._conditions[record.uid] = condition_statuses(after)
        if to_canonical_json(after) == written:
            return
        body = {
            "apiVersion": ENSEMBLES.api_version,
            "kind": ENSEMBLES.kind,
            "metadata": {"name": record.name, "namespace": record.namespace, "uid": record.uid},
            "status": after,
        }
        try:
            result = await self._kube.apply_status(body)
        except KubeError as error:
            if not error.passing:  # it would go unnoticed otherwise
                await self._tell(record, Event("Warning", "StatusRefused", str(error)), now)
            raise
        if result is None:
            return
        self._cache.observe(ENSEMBLES, result)
        for notice in events_for_transitions(before, after):
            await self._tell(record, notice, now)

    async def _tell(self, record: EnsembleRecord, notice: Event, now: str) -> None:
        event = self._journal.admit(record, notice, time.monotonic(), now)
        if event is not None:
            with contextlib.suppress(KubeError):  # an Event is a courtesy
                await self._kube.apply(event)
