"""Remembers the error of a missing profile across its retries, so that the status does not forget it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from ensemble_operator.controller.decision import ClusterState, Decision, MissingProfile, ObjectKey
from ensemble_operator.controller.reconcile.pod_warnings import PodWarnings

_STALL_SECONDS = 120.0
"""The time after the first error at which profiling counts as stalled. It covers two retries."""


class _Error(NamedTuple):
    stalls_at: float
    problem: str


class ProfilingErrors:
    """The last errors by profiling pod. An edit that may remove the cause changes the pod's name."""

    def __init__(self) -> None:
        self._errors: dict[ObjectKey, _Error] = {}
        self._updated = -math.inf

    def add_to(
        self, decisions: Mapping[ObjectKey, Decision], state: ClusterState, warnings: PodWarnings, now: float
    ) -> dict[ObjectKey, Decision]:
        """Record the present errors, and return the decisions with `MissingProfile.failure` and `is_stalled`."""
        before = self._errors
        self._errors = {}
        self._updated = now
        updated = dict(decisions)
        for (namespace, name), decision in decisions.items():
            profiles = []
            for profile in decision.profiling.missing:
                key = namespace, profile.pod
                error = before.get(key)
                if problem := _find_error(profile, key, state, warnings):
                    error = _Error(error.stalls_at if error else now + _STALL_SECONDS, problem)
                profiles.append(profile if error is None else self._record(key, profile, error))
            if profiles:
                updated[namespace, name] = replace(
                    decision, profiling=replace(decision.profiling, missing=tuple(profiles))
                )
        return updated

    def next_due(self) -> float:
        """Return the monotonic time at which the next profile stalls, or infinity."""
        times = (error.stalls_at for error in self._errors.values())
        return min((time for time in times if time > self._updated), default=math.inf)

    def _record(self, key: ObjectKey, profile: MissingProfile, error: _Error) -> MissingProfile:
        self._errors[key] = error
        return replace(profile, failure=error.problem, is_stalled=self._updated >= error.stalls_at)


def _find_error(profile: MissingProfile, key: ObjectKey, state: ClusterState, warnings: PodWarnings) -> str | None:
    """Return the present error of a profile. Waiting for a node is none."""
    if profile.last_error is not None:
        return f"ProfilingFailed: {profile.last_error}"
    record = state.pods.get(key)
    if record is None or record.own is None or not record.own.node or record.own.deleting:
        return None
    return warnings.add_to(record.own).problem
