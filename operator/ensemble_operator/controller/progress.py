"""Progress of a rollout, and whether it is late. Pure: the time is given."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from ensemble_operator.controller.pending_pods import awaited_pool, is_gated
from ensemble_operator.controller.pod_rollout import DesiredPodSet
from ensemble_operator.controller.records import ManagedPod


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
