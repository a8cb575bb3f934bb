"""Rollout strategies: which pods to create and delete next. No I/O.

A replica is served by a set of pods with one revision and one plan. If the new set uses other devices, it surges: the
old
set is deleted once the new one is ready. If they share devices, the old set is deleted first, one replica at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ensemble_operator.api.rollout import Strategy

Slot = tuple[str, str]
"""Node and device name."""


@dataclass(frozen=True, slots=True)
class DesiredPodSet:
    """The desired pods of one replica."""

    copy: int
    revision: str
    plan: str
    pods: tuple[str, ...]
    """Pod names."""
    devices: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class RunningPod:
    """An existing pod, as the rollout strategy needs it."""

    name: str
    uid: str
    copy: int
    revision: str
    plan: str
    devices: frozenset[Slot]
    head: bool
    """Whether it receives the requests. The head is ready only when the whole replica is."""
    ready: bool
    deleting: bool
    ended: bool
    """Whether it will never run again: evicted, rejected by the kubelet, completed, or its model left the cache."""
    sick: bool = False
    """Whether one of its devices is unhealthy. Until it is deleted, the node counts a healthy one as allocated to it.
    """
    lost: bool = False
    """Whether it lost its node or a device, so that replacing it is not a spec change."""
    placed: bool = True
    """Whether it is scheduled."""


@dataclass(frozen=True, slots=True)
class PodRemoval:
    """A pod to delete, and the reason."""

    pod: RunningPod
    reason: str


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """One step of a rollout. The next cycle observes its result."""

    create: tuple[str, ...] = ()
    delete: tuple[PodRemoval, ...] = ()
    serving: str | None = None
    """The revision that the Service should select."""
    ready_copies: int = 0
    blocked: str | None = None
    """The reason why the rollout is blocked."""
    crowded: str | None = None
    """A message that names the pods which must stop first, because there is no capacity to surge."""


def next_rollout_step(
    wanted: Sequence[DesiredPodSet],
    pods: Iterable[RunningPod],
    strategy: Strategy,
    stranded: frozenset[int] = frozenset(),
    taken: frozenset[Slot] = frozenset(),
) -> RolloutStep:
    """Return the next step of an ensemble's rollout.

    Args:
        wanted: The desired pod set of each replica. Empty if nothing should run.
        pods: All pods of the ensemble, in any state.
        strategy: The update strategy.
        stranded: Desired replicas without a plan. Their remaining pods are kept.
        taken: Devices that the stranded replicas must release.
    """
    there = sorted(pods, key=lambda pod: pod.name)
    present = {pod.name for pod in there}
    of_copy: dict[int, list[RunningPod]] = defaultdict(list)
    for pod in there:
        of_copy[pod.copy].append(pod)
    copies = {want.copy for want in wanted}
    whole = {copy for copy in copies | stranded if any(pod.head and _is_ready(pod) for pod in of_copy[copy])}
    waiting = not copies <= whole  # while a replica is unavailable, no other is taken down
    create: list[str] = []
    delete = [PodRemoval(pod, "it ended, and is made anew") for pod in there if pod.ended and not pod.deleting]
    blocked: str | None = None
    crowded: list[str] = []
    serving = _serving_revision(wanted, there) if wanted or stranded else None
    needed = {slot for want in wanted if not _is_set_ready(want, there) for slot in want.devices}
    for want in wanted:
        others = [pod for pod in of_copy[want.copy] if not pod.ended and not _is_in_set(pod, want)]
        going = [pod for pod in others if not pod.deleting]
        if _is_set_ready(want, of_copy[want.copy]):
            # Keep old pods until the Service selects the new revision, so that capacity does not drop.
            kept = [p for p in going if p.ready and p.revision == serving != want.revision and not p.devices & needed]
            delete += [PodRemoval(pod, "replaced by a set that is ready") for pod in going if pod not in kept]
            continue
        if strategy is not Strategy.ON_DELETE:
            # An obsolete pending pod would cause a needless scale-up.
            delete += [PodRemoval(pod, "it has no node, and is not needed") for pod in going if not pod.placed]
            going = [pod for pod in going if pod.placed]
        blocking = [pod for pod in others if pod.sick or pod.devices & want.devices or pod.name in want.pods]
        of_sets = {(pod.revision, pod.plan) for pod in blocking}
        in_the_way = [pod for pod in going if (pod.revision, pod.plan) in of_sets]
        lost = any(pod.lost for pod in going) and {pod.revision for pod in going} == {want.revision}
        if going and strategy is Strategy.ON_DELETE and not lost:
            names = ", ".join(pod.name for pod in going)
            blocked = f"copy {want.copy}: strategy OnDelete waits until {names} is deleted"
        elif in_the_way or (going and strategy is Strategy.RECREATE):
            leaving = going if strategy is Strategy.RECREATE else in_the_way
            crowded += [pod.name for pod in in_the_way]
            serves = any(pod.head and _is_ready(pod) for pod in leaving)
            if strategy is Strategy.RECREATE or not waiting or not serves:
                delete += [PodRemoval(pod, "what replaces it needs its devices") for pod in leaving]
                waiting |= serves
        elif not blocking:
            create += [name for name in want.pods if name not in present]
    surplus = [pod for pod in there if pod.copy not in copies and not pod.deleting and not pod.ended]
    stays = {pod.name for pod in surplus if pod.copy in stranded and not pod.sick and not pod.devices & taken}
    delete += [PodRemoval(pod, "this copy is not wanted") for pod in surplus if pod.name not in stays]
    first = f"strategy {strategy} takes {', '.join(crowded)} down first" if crowded else None
    return RolloutStep(tuple(create), tuple(delete), serving, len(whole), blocked, first)


def select_removals(budget: int, removals: Sequence[PodRemoval]) -> tuple[PodRemoval, ...]:
    """Return the removals that fit the budget, unready pods first."""
    return tuple(sorted(removals, key=lambda r: (r.pod.ready, r.pod.name))[:budget])


def _is_ready(pod: RunningPod) -> bool:
    return pod.ready and not pod.deleting


def _is_set_ready(want: DesiredPodSet, pods: Iterable[RunningPod]) -> bool:
    return set(want.pods) <= {pod.name for pod in pods if _is_ready(pod) and _is_in_set(pod, want)}


def _is_in_set(pod: RunningPod, want: DesiredPodSet) -> bool:
    return pod.name in want.pods and (pod.revision, pod.plan) == (want.revision, want.plan)


def _serving_revision(wanted: Sequence[DesiredPodSet], pods: Sequence[RunningPod]) -> str | None:
    """Return the revision with the most ready replicas, preferring the desired one in a tie.

    Terminating pods count only if no others are ready, as in a Service's endpoints.
    """
    answering = [pod for pod in pods if pod.head and pod.ready]
    ready: dict[str, set[int]] = defaultdict(set)
    for pod in [pod for pod in answering if not pod.deleting] or answering:
        ready[pod.revision].add(pod.copy)
    newest = wanted[0].revision if wanted else None
    known = {*ready, *([newest] if newest is not None else [])}
    return max(known, key=lambda r: (len(ready.get(r, ())), r == newest, r), default=None)


class DeletionBudget:
    """Limits the number of pod deletions in one cycle."""

    def __init__(self, most: int) -> None:
        self._left = most
        self.short = False
        """Whether a deletion was deferred."""

    def take(self, count: int) -> int:
        """Consume up to `count` deletions, and return how many were granted."""
        taken = min(count, self._left)
        self._left -= taken
        self.short |= taken < count
        return taken
