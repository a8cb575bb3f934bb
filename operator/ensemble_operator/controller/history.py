"""The editions of an ensemble: which has served, which was rolled back, and which are kept. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.edition_record import SpecRevisionRecord
from ensemble_operator.controller.progress import Progress
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.revision import (
    RolloutFailure,
    build_controller_revision,
    hash_desired_spec,
    hash_spec_revision,
)

_HISTORY_LIMIT = 3
"""Editions that have served which are kept besides the present one."""


@dataclass(frozen=True, slots=True)
class HistoryUpdate:
    """What to change in the history."""

    write: tuple[Object, ...] = ()
    strike: tuple[SpecRevisionRecord, ...] = ()
    """Those to delete."""


def find_last_good(editions: Iterable[SpecRevisionRecord], but: str) -> SpecRevisionRecord | None:
    """The latest edition that has served, other than this one."""
    served = [e for e in editions if e.served and e.edition != but]
    return max(served, key=lambda e: (e.ordinal, e.edition), default=None)


def find_failure(editions: Iterable[SpecRevisionRecord], edition: str, spec: EnsembleSpec) -> RolloutFailure | None:
    """Why an edition is not to be tried; None where it is."""
    failures = [e.failure for e in editions if e.edition == edition and e.failure is not None]
    return next((f for f in failures if f.asked == hash_desired_spec(spec)), None)


def update_history(
    owner: Owner, spec: EnsembleSpec, decision: Decision, editions: Iterable[SpecRevisionRecord], progress: Progress
) -> HistoryUpdate:
    """The changes of the history.

    Args:
        owner: The ensemble.
        spec: The spec that is carried out.
        decision: What was decided about it.
        editions: What was written down of it before.
        progress: How far the pods of the present edition are.
    """
    written = sorted(editions, key=lambda e: (-e.ordinal, e.edition))
    if decision.suspended:  # who takes an ensemble up again means that it is to be tried again
        return HistoryUpdate(strike=tuple(e for e in written if not e.served))
    if decision.dry or not decision.plans:
        return HistoryUpdate()
    present = hash_spec_revision(spec, decision.digests)
    mine = next((e for e in written if e.edition == present), None)
    others = [e for e in written if e.edition != present]
    kept = [e for e in others if e.served][:_HISTORY_LIMIT]
    kept += [e for e in others if decision.rollback is not None and e.edition == decision.rollback.edition]
    strike = tuple(e for e in others if e not in kept)
    if decision.rollback is not None:
        return HistoryUpdate(strike=strike)
    asked = hash_desired_spec(spec)
    if mine is not None and (_is_stale_failure(mine.failure, asked) or any(e.ordinal > mine.ordinal for e in kept)):
        return HistoryUpdate(strike=(*strike, mine))  # it is tried anew: what it did once says nothing about that
    served = progress.complete or (mine is not None and mine.served)
    failure = mine.failure if mine is not None and not served else None
    if progress.late is not None and not served and failure is None and find_last_good(others, present) is not None:
        failure = RolloutFailure(asked, progress.late)
    if mine is not None and (mine.served, mine.failure, mine.accelerated) == (served, failure, decision.accelerated):
        return HistoryUpdate(strike=strike)
    ordinal = mine.ordinal if mine is not None else 1 + max((e.ordinal for e in written), default=0)
    body = build_controller_revision(
        owner, spec, decision.digests, ordinal, served=served, failure=failure, accelerated=decision.accelerated
    )
    return HistoryUpdate((body,), strike)


def _is_stale_failure(failure: RolloutFailure | None, asked: str) -> bool:
    """Whether it failed while something else was asked for."""
    return failure is not None and failure.asked != asked
