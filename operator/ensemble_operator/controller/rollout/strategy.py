"""Rolls out pods: which to create and which to delete now. Pure.

A copy of an ensemble is served by a set of pods of one revision and one plan. A set that is wanted is made beside the
one that runs where their devices are not the same; the old one goes when the new one is ready. Where they share
devices, the old one has to go first, one copy after the other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ensemble_operator.api.rollout import Strategy

Slot = tuple[str, str]
"""Node and device."""


@dataclass(frozen=True, slots=True)
class DesiredPodSet:
    """The pods that are to serve one copy."""

    copy: int
    revision: str
    plan: str
    pods: tuple[str, ...]
    """Their names."""
    devices: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class RunningPod:
    """A pod that is there."""

    name: str
    uid: str
    copy: int
    revision: str
    plan: str
    devices: frozenset[Slot]
    head: bool
    """It answers requests, and is ready only when the whole copy is."""
    ready: bool
    deleting: bool
    ended: bool
    """It will not run again by itself: evicted, refused by its node, completed, or its model was evicted from the
    cache."""
    sick: bool = False
    """A device of its own is broken; until it goes, its node counts a sound one as taken by it."""
    lost: bool = False
    """It has lost its node, or a device: what replaces it is no change of the spec."""
    placed: bool = True
    """It has a node."""


@dataclass(frozen=True, slots=True)
class PodRemoval:
    """A pod to delete, and why."""

    pod: RunningPod
    reason: str


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """What to do now; the next cycle sees what came of it."""

    create: tuple[str, ...] = ()
    delete: tuple[PodRemoval, ...] = ()
    serving: str | None = None
    """The revision that the Service is to lead to."""
    ready_copies: int = 0
    blocked: str | None = None
    """Why the rollout is blocked."""
    crowded: str | None = None
    """What has to go before what replaces it can start, for there is no room for both."""


def next_rollout_step(
    wanted: Sequence[DesiredPodSet],
    pods: Iterable[RunningPod],
    strategy: Strategy,
    stranded: frozenset[int] = frozenset(),
    taken: frozenset[Slot] = frozenset(),
) -> RolloutStep:
    """What to do now.

    Args:
        wanted: One set a copy; none: nothing is to run.
        pods: All pods of the ensemble, whatever their state.
        strategy: How a copy passes from one set to the next.
        stranded: Copies that are wanted too, but cannot be had whole: what is left of them stays.
        taken: Devices that these have lost to others, and leave.
    """
    there = sorted(pods, key=lambda pod: pod.name)
    present = {pod.name for pod in there}
    of_copy: dict[int, list[RunningPod]] = defaultdict(list)
    for pod in there:
        of_copy[pod.copy].append(pod)
    copies = {want.copy for want in wanted}
    whole = {copy for copy in copies | stranded if any(pod.head and _is_ready(pod) for pod in of_copy[copy])}
    waiting = not copies <= whole  # some copy does not serve; another is not taken down for its sake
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
            # What the Service still leads to serves until it leads to the new: no copy less meanwhile.
            kept = [p for p in going if p.ready and p.revision == serving != want.revision and not p.devices & needed]
            delete += [PodRemoval(pod, "replaced by a set that is ready") for pod in going if pod not in kept]
            continue
        if strategy is not Strategy.ON_DELETE:
            # What waits for a node would make the autoscaler add one in vain.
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
    """The removals that a cycle may do: those of pods that do not serve anyway come first."""
    return tuple(sorted(removals, key=lambda r: (r.pod.ready, r.pod.name))[:budget])


def _is_ready(pod: RunningPod) -> bool:
    return pod.ready and not pod.deleting


def _is_set_ready(want: DesiredPodSet, pods: Iterable[RunningPod]) -> bool:
    return set(want.pods) <= {pod.name for pod in pods if _is_ready(pod) and _is_in_set(pod, want)}


def _is_in_set(pod: RunningPod, want: DesiredPodSet) -> bool:
    return pod.name in want.pods and (pod.revision, pod.plan) == (want.revision, want.plan)


def _serving_revision(wanted: Sequence[DesiredPodSet], pods: Sequence[RunningPod]) -> str | None:
    """The revision with the most ready copies; where none is, of those that answer still as they leave.

    Of equals the wanted one. A Service leads to pods that leave only while it has no others.
    """
    answering = [pod for pod in pods if pod.head and pod.ready]
    ready: dict[str, set[int]] = defaultdict(set)
    for pod in [pod for pod in answering if not pod.deleting] or answering:
        ready[pod.revision].add(pod.copy)
    newest = wanted[0].revision if wanted else None
    known = {*ready, *([newest] if newest is not None else [])}
    return max(known, key=lambda r: (len(ready.get(r, ())), r == newest, r), default=None)


# A limit on deletions in one cycle.


class DeletionBudget:
    """How many pods a cycle may still delete."""

    def __init__(self, most: int) -> None:
        self._left = most
        self.short = False
        """Whether some deletion was put off."""

    def take(self, count: int) -> int:
        """As many of these as there are left."""
        taken = min(count, self._left)
        self._left -= taken
        self.short |= taken < count
        return taken
