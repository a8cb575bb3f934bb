"""The editions of an ensemble: which has served, which was rolled back, and which are kept. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord, awaited_pool, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.revision import (
    RolloutFailure,
    build_controller_revision,
    hash_desired_spec,
    hash_spec_revision,
)

# Progress of a rollout, and whether it is late. Pure: the time is given.


@dataclass(frozen=True, slots=True)
class Progress:
    """How far the wanted pods are."""

    complete: bool = False
    """All of them are ready."""
    late: str | None = None
    """What is not ready though its time is over, and why."""
    due: float | None = None
    """Seconds from now until the next pod is late."""


def check_progress(
    wanted: Iterable[DesiredPodSet], pods: Mapping[str, ManagedPod], began: str | None, timeout: float, now: datetime
) -> Progress:
    """Whether pods become ready in time.

    Time runs from the moment at which a pod was made or ceased to be ready, and anew whenever another becomes ready:
    copies that are replaced one after the other have it each. A pod that ended is made anew, and gains no time by that.
    It does not run while a pod of the copy waits for a node to come or for a queue, and runs anew when all have nodes.

    Args:
        wanted: The sets of pods that are to serve.
        pods: What is there, by name.
        began: When the present edition was written down; None: it is not yet.
        timeout: Seconds without progress after which a pod is late.
        now: The time.
    """
    wanted = tuple(wanted)
    names = [name for want in wanted for name in want.pods]
    found = {name: pods[name] for name in names if name in pods and not pods[name].deleting}
    ready = [pod for pod in found.values() if pod.ready]
    if not names or len(ready) == len(names):
        return Progress(complete=bool(names))
    start = _parse_time(began, now)
    last = max([start, *(_parse_time(pod.ready_since, start) for pod in ready)])
    waiting = {name: since for want in wanted for name, since in _unready_pods(want, found, last)}
    if not waiting:
        return Progress()
    slowest = min(waiting, key=lambda name: (waiting[name], name))
    left = timeout - (now - waiting[slowest]).total_seconds()
    if left > 0:
        return Progress(due=left)
    why = pods[slowest].trouble or "it runs and stays unready"
    return Progress(late=f"pod {slowest} was not ready within {timeout:g} s: {why}")


def _unready_pods(
    want: DesiredPodSet, pods: Mapping[str, ManagedPod], last: datetime
) -> Iterator[tuple[str, datetime]]:
    """The pods of a copy that are not ready, each with the moment from which its time runs."""
    own = {name: pods[name] for name in want.pods if name in pods}
    if any(awaited_pool(pod) is not None or is_gated(pod) for pod in own.values()):
        return
    whole = max((_parse_time(pod.placed_since, last) for pod in own.values()), default=last)
    for name, pod in own.items():
        if pod.phase == "Failed" or pod.bereft:
            yield name, last
        elif not pod.ready:
            yield name, max(last, whole, _parse_time(pod.created, last), _parse_time(pod.ready_since, last))


def _parse_time(written: str | None, otherwise: datetime) -> datetime:
    """A time as Kubernetes writes it."""
    return datetime.fromisoformat(written) if written else otherwise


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
