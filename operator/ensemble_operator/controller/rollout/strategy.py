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

    replica: int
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
    replica: int
    revision: str
    plan: str
    devices: frozenset[Slot]
    head: bool
    """Whether it receives the requests. The head is ready only when the whole replica is."""
    ready: bool
    deleting: bool
    ended: bool
    """Whether it will never run again: evicted, rejected by the kubelet, completed, or its model left the cache."""
    unhealthy: bool = False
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
    ready_replicas: int = 0
    blocked: str | None = None
    """The reason why the rollout is blocked."""
    must_stop: str | None = None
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
    existing = sorted(pods, key=lambda pod: pod.name)
    present = {pod.name for pod in existing}
    by_replica: dict[int, list[RunningPod]] = defaultdict(list)
    for pod in existing:
        by_replica[pod.replica].append(pod)
    replicas = {pod_set.replica for pod_set in wanted}
    available = {
        replica for replica in replicas | stranded if any(pod.head and _is_ready(pod) for pod in by_replica[replica])
    }
    waiting = not replicas <= available  # while a replica is unavailable, no other is taken down
    create: list[str] = []
    delete = [PodRemoval(pod, "it ended, and is made anew") for pod in existing if pod.ended and not pod.deleting]
    blocked: str | None = None
    must_stop: list[str] = []
    serving = _serving_revision(wanted, existing) if wanted or stranded else None
    needed = {slot for pod_set in wanted if not _is_set_ready(pod_set, existing) for slot in pod_set.devices}
    for pod_set in wanted:
        others = [pod for pod in by_replica[pod_set.replica] if not pod.ended and not _is_in_set(pod, pod_set)]
        old = [pod for pod in others if not pod.deleting]
        if _is_set_ready(pod_set, by_replica[pod_set.replica]):
            # Keep old pods until the Service selects the new revision, so that capacity does not drop.
            kept = [p for p in old if p.ready and p.revision == serving != pod_set.revision and not p.devices & needed]
            delete += [PodRemoval(pod, "replaced by a set that is ready") for pod in old if pod not in kept]
            continue
        if strategy is not Strategy.ON_DELETE:
            # An obsolete pending pod would cause a needless scale-up.
            delete += [PodRemoval(pod, "it has no node, and is not needed") for pod in old if not pod.placed]
            old = [pod for pod in old if pod.placed]
        blocking = [pod for pod in others if pod.unhealthy or pod.devices & pod_set.devices or pod.name in pod_set.pods]
        of_sets = {(pod.revision, pod.plan) for pod in blocking}
        conflicting = [pod for pod in old if (pod.revision, pod.plan) in of_sets]
        lost = any(pod.lost for pod in old) and {pod.revision for pod in old} == {pod_set.revision}
        if old and strategy is Strategy.ON_DELETE and not lost:
            names = ", ".join(pod.name for pod in old)
            blocked = f"copy {pod_set.replica}: strategy OnDelete waits until {names} is deleted"
        elif conflicting or (old and strategy is Strategy.RECREATE):
            leaving = old if strategy is Strategy.RECREATE else conflicting
            must_stop += [pod.name for pod in conflicting]
            serves = any(pod.head and _is_ready(pod) for pod in leaving)
            if strategy is Strategy.RECREATE or not waiting or not serves:
                delete += [PodRemoval(pod, "what replaces it needs its devices") for pod in leaving]
                waiting |= serves
        elif not blocking:
            create += [name for name in pod_set.pods if name not in present]
    surplus = [pod for pod in existing if pod.replica not in replicas and not pod.deleting and not pod.ended]
    stays = {pod.name for pod in surplus if pod.replica in stranded and not pod.unhealthy and not pod.devices & taken}
    delete += [PodRemoval(pod, "this copy is not wanted") for pod in surplus if pod.name not in stays]
    first = f"strategy {strategy} takes {', '.join(must_stop)} down first" if must_stop else None
    return RolloutStep(tuple(create), tuple(delete), serving, len(available), blocked, first)


def select_removals(budget: int, removals: Sequence[PodRemoval]) -> tuple[PodRemoval, ...]:
    """Return the removals that fit the budget, unready pods first."""
    return tuple(sorted(removals, key=lambda r: (r.pod.ready, r.pod.name))[:budget])


def _is_ready(pod: RunningPod) -> bool:
    return pod.ready and not pod.deleting


def _is_set_ready(pod_set: DesiredPodSet, pods: Iterable[RunningPod]) -> bool:
    return set(pod_set.pods) <= {pod.name for pod in pods if _is_ready(pod) and _is_in_set(pod, pod_set)}


def _is_in_set(pod: RunningPod, pod_set: DesiredPodSet) -> bool:
    return pod.name in pod_set.pods and (pod.revision, pod.plan) == (pod_set.revision, pod_set.plan)


def _serving_revision(wanted: Sequence[DesiredPodSet], pods: Sequence[RunningPod]) -> str | None:
    """Return the revision with the most ready replicas, preferring the desired one in a tie.

    Terminating pods count only if no others are ready, as in a Service's endpoints.
    """
    heads = [pod for pod in pods if pod.head and pod.ready]
    ready: dict[str, set[int]] = defaultdict(set)
    for pod in [pod for pod in heads if not pod.deleting] or heads:
        ready[pod.revision].add(pod.replica)
    newest = wanted[0].revision if wanted else None
    known = {*ready, *([newest] if newest is not None else [])}
    return max(known, key=lambda r: (len(ready.get(r, ())), r == newest, r), default=None)


class DeletionBudget:
    """Limits the number of pod deletions in one cycle."""

    def __init__(self, limit: int) -> None:
        self._left = limit
        self.exhausted = False
        """Whether a deletion was deferred."""

    def take(self, count: int) -> int:
        """Consume up to `count` deletions, and return how many were granted."""
        taken = min(count, self._left)
        self._left -= taken
        self.exhausted |= taken < count
        return taken
