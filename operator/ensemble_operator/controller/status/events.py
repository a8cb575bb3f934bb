"""Writes changed statuses, and a Kubernetes Event for each condition transition."""

from __future__ import annotations

import contextlib
import hashlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from ensemble_operator.api.problems import HEALTHY_STATUS
from ensemble_operator.api.status import ConditionType, FaultReason
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord, to_canonical_json
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.metrics import EnsembleState
from ensemble_operator.controller.status.conditions import StatusInput, compute_status
from ensemble_operator.manifests.labels import MANAGER
from ensemble_runtime.config.pins import IMAGE_REMEDY

_MAX_MESSAGE_LENGTH = 1024

_REPORTED_CONDITIONS = HEALTHY_STATUS.keys() - {ConditionType.CAPACITY_LIMITED, ConditionType.CONTESTED}
"""The conditions that produce Events. The others are derived, or affect all ensembles at once."""
_TRANSIENT_REASONS = {"AwaitingDevices", "AwaitingNodes", "Profiling", "SchedulingGated", "Starting", "Waiting"}
"""Reasons that resolve without intervention."""
_STARTUP_REASONS = {"NotReady", "FewerCopies"}
"""Reasons that are transient too, unless the number of ready replicas dropped."""
_STALLED_REASONS = {"ProgressDeadlineExceeded", "UpgradeBlocked"}
"""Reasons that mean a rollout has stalled."""
_PER_MESSAGE_REASONS = {"ApiError", "ProfilingFailed", *FaultReason}
"""Reasons for which every new message is a separate error, and gets its own Event."""
_RawCondition = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Event:
    """The type, reason and message of an Event about an ensemble."""

    type: Literal["Normal", "Warning"]
    reason: str
    message: str


def format_now() -> str:
    """Return the current time as a Kubernetes timestamp."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _build_event_object(ensemble: EnsembleRecord, event: Event, now: str, first: str, count: int) -> dict[str, Any]:
    """Build the Event object. Its name is deterministic, so a repeated Event updates the same object.

    `first` and `now` are the Kubernetes timestamps of the first and the latest of `count` occurrences.
    """
    text = "\0".join((ensemble.uid, event.type, event.reason, event.message))
    name = f"{ensemble.name}.{hashlib.sha256(text.encode()).hexdigest()[:16]}"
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
        "type": event.type,
        "reason": event.reason,
        "message": event.message[:_MAX_MESSAGE_LENGTH],
        "source": {"component": MANAGER},
        "firstTimestamp": first,
        "lastTimestamp": now,
        "count": count,
    }


class EventDeduplicator:
    """Deduplicates Events."""

    def __init__(self, quiet_seconds: float = 600.0, capacity: int = 10_000) -> None:
        """Suppress repeats for `quiet_seconds`, and track at most `capacity` Events."""
        self._quiet, self._capacity = quiet_seconds, capacity
        self._history: dict[tuple[str, Event], tuple[float, str, int]] = {}

    def admit(
        self, ensemble: EnsembleRecord, event: Event, seconds: float, now: str, *, always: bool = False
    ) -> dict[str, Any] | None:
        """Return the Event object to write, or None if it was written recently and `always` is not set.

        `seconds` is the time on a monotonic clock, and `now` the same time as a Kubernetes timestamp.
        """
        key = (ensemble.uid, event)
        last, first, count = self._history.pop(key, (None, now, 0))
        if last is not None and seconds - last < self._quiet and not always:
            self._history[key] = (last, first, count)
            return None
        self._history[key] = (seconds, first, count + 1)
        while len(self._history) > self._capacity:
            del self._history[next(iter(self._history))]
        return _build_event_object(ensemble, event, now, first, count + 1)


def events_for_transitions(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Event]:
    """Return an Event for each changed condition. In a first status, only unhealthy conditions produce one."""
    old = {c["type"]: c for c in before.get("conditions") or ()}
    fewer = (after.get("readyReplicas") or 0) < (before.get("readyReplicas") or 0)
    found = []
    for condition in after["conditions"]:
        kind = condition["type"]
        if kind not in _REPORTED_CONDITIONS or _transition_key(condition) == _transition_key(old.get(kind)):
            continue
        severe = _is_warning(condition, fewer=fewer)
        if kind not in old and not severe and (_is_healthy(condition) or condition["status"] != "False"):
            continue
        message = condition["message"] or f"the condition {kind} is now {condition['status']}"
        found.append(Event("Warning" if severe else "Normal", condition["reason"], message))
    return found


def _transition_key(condition: _RawCondition | None) -> tuple[str, ...]:
    if condition is None:
        return ()
    message = (condition["message"],) if condition["reason"] in _PER_MESSAGE_REASONS else ()
    return condition["status"], condition["reason"], *message


def _is_healthy(condition: _RawCondition) -> bool:
    return bool(HEALTHY_STATUS[ConditionType(condition["type"])] == condition["status"])


def _is_warning(condition: _RawCondition, *, fewer: bool) -> bool:
    kind, reason = ConditionType(condition["type"]), condition["reason"]
    if kind is ConditionType.PROGRESSING:
        return reason == "AwaitingPromotion" or (reason in _STALLED_REASONS and condition["status"] == "False")
    if kind is ConditionType.SUSPENDED or _is_healthy(condition) or condition["status"] == "Unknown":
        return False
    if reason == "NoCopies":  # scaling to zero is routine
        return False
    return reason not in _TRANSIENT_REASONS and (reason not in _STARTUP_REASONS or fewer)


class StatusReporter:
    """Writes statuses and Events, and tracks every ensemble's conditions for the metrics."""

    def __init__(self, kube: KubeClient, cache: ObjectCache, on_edit: Callable[[], None]) -> None:
        """Read and write statuses through `cache`. Call `on_edit` if a response contains an edit of the ensemble."""
        self._kube, self._cache, self._on_edit = kube, cache, on_edit
        self._deduplicator = EventDeduplicator()
        self.states: dict[str, EnsembleState] = {}
        """The last reported state of each ensemble, by UID."""

    def retain(self, uids: set[str]) -> None:
        """Drop the entries of all other ensembles."""
        for uid in self.states.keys() - uids:
            del self.states[uid]

    async def report(self, view: StatusInput) -> bool:
        """Write an ensemble's status and Events if they changed. Return False after a conflict, or if it is gone.

        Raises:
            KubeError: The status cannot be written.
        """
        record = view.record
        seen = self._cache.get(ENSEMBLES, record.namespace, record.name)
        written = seen.record.status if seen is not None and isinstance(seen.record, EnsembleRecord) else record.status
        before: dict[str, Any] = json.loads(written)
        after = compute_status(view, before, format_now())
        statuses = {condition["type"]: condition["status"] for condition in after["conditions"]}
        is_idle = not view.decision.wants_pods
        desired = view.ensemble.spec.replicas if view.ensemble else json.loads(record.document).get("replicas", 1)
        self.states[record.uid] = EnsembleState(
            record.namespace, record.name, 0 if is_idle else desired, after["readyReplicas"], statuses
        )
        if view.observed.version_mismatch:
            message = f"{view.observed.version_mismatch}, so the predictions may be wrong; {IMAGE_REMEDY}"
            await self.emit(record, Event("Warning", "VersionMismatch", message))
        if to_canonical_json(after) == written:
            return True
        metadata = {"name": record.name, "namespace": record.namespace, "uid": record.uid}
        try:
            result = await self._kube.apply_status(ENSEMBLES.build_object(metadata, status=after))
        except KubeError as error:
            if not error.is_transient:  # the user would not see the error otherwise
                await self.emit(record, Event("Warning", "StatusRefused", str(error)))
            raise
        if result is None:
            return False
        # The watch event of an edit that the response contains is now outdated, and will not trigger a cycle.
        if self._cache.observe(ENSEMBLES, result):  # a record's equality ignores the status
            self._on_edit()
        for event in events_for_transitions(before, after):
            await self.emit(record, event)
        return True

    async def emit(self, record: EnsembleRecord, event: Event, *, always: bool = False) -> None:
        """Write an Event. A recent one is repeated only with `always`."""
        body = self._deduplicator.admit(record, event, time.monotonic(), format_now(), always=always)
        if body is not None:
            with contextlib.suppress(KubeError):  # Events are best-effort
                await self._kube.apply(body)
