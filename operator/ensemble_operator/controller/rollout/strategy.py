"""Rollout strategies: which pods to create and delete next. No I/O.

A replica is served by a set of pods with one revision and one plan. If the new set uses other devices, it surges: the
old set is deleted once the new one is ready. If they share devices, the old set is deleted first, within the limit of
unavailable replicas. Traffic switches to the new revision at once if every replica can surge. Otherwise it goes to
both revisions, so that every ready replica serves.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.manifests.revision import PodRevision

Slot = tuple[str, str]
"""Node and device name."""
IN_PLACE = "it must stop before its replacement starts"


@dataclass(frozen=True, slots=True)
class DesiredPodSet:
    """The desired pods of one replica."""

    replica: int
    revision: PodRevision
    plan: str
    pods: tuple[str, ...]
    """Pod names."""
    devices: frozenset[Slot]
    collisions: int = 0
    """See `hash_replica`."""


@dataclass(frozen=True, slots=True)
class RunningPod:
    """An existing pod, as the rollout strategy needs it."""

    name: str
    uid: str
    replica: int
    revision: PodRevision
    plan: str
    devices: frozenset[Slot]
    head: bool
    """Whether it receives the requests. The head is ready only when the whole replica is."""
    ready: bool
    deleting: bool
    ended: bool
    """Whether it will never run again: evicted, rejected by the kubelet, completed, or its model left the cache."""
    unhealthy: bool = False
    """Whether it has failed on its node, or a device is unhealthy. Until it is deleted, it uses up quota or devices."""
    lost: bool = False
    """Whether it lost its node or a device, so that replacing it is not a spec change."""
    placed: bool = True
    """Whether it is scheduled."""
    draining: bool = False
    """Whether it serves only until it has a successor: it is slow or being evicted, or its node is draining."""
    stuck: bool = False
    """Whether it is still terminating after its deadline."""

    @property
    def is_available(self) -> bool:
        return self.ready and not self.deleting

    @property
    def is_live(self) -> bool:
        return not self.deleting and not self.ended


@dataclass(frozen=True, slots=True)
class RolloutLimits:
    """The limits of `spec.rollout`, in replicas. None selects the default that the field describes."""

    max_surge: int | None = None
    max_unavailable: int | None = None
    mix_revisions: bool | None = None
    replicas: int = 0
    """The desired replicas that `max_unavailable` counts from, including those that have no devices."""


_DEFAULT_LIMITS = RolloutLimits()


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
    serving: PodRevision | None = None
    """The revision with the most ready replicas. The Service selects it, unless `mixed` is set."""
    ready_replicas: int = 0
    blocked: str | None = None
    """The reason why the rollout is blocked."""
    must_stop: str | None = None
    """A message that names the pods which must stop first, because there is no capacity to surge."""
    mixed: bool = False
    """Whether the Service should select all revisions."""


def next_rollout_step(
    wanted: Sequence[DesiredPodSet],
    pods: Iterable[RunningPod],
    strategy: Strategy,
    stranded: frozenset[int] = frozenset(),
    taken: frozenset[Slot] = frozenset(),
    limits: RolloutLimits = _DEFAULT_LIMITS,
) -> RolloutStep:
    """Return the next step of an ensemble's rollout.

    Args:
        wanted: The desired pod set of each replica. Empty if nothing should run.
        pods: All pods of the ensemble, in any state.
        strategy: The update strategy.
        stranded: Desired replicas without a plan. Their remaining pods are kept.
        taken: Devices that the stranded replicas must release.
        limits: The limits of a rolling update.
    """
    return _StepBuilder(wanted, pods, strategy, stranded, limits).build(taken)


@dataclass(frozen=True, slots=True)
class _Move:
    """The reason why a replica needs new pods of the same revision."""

    is_lost: bool
    is_draining: bool


def _find_move(pod_set: DesiredPodSet, old: Sequence[RunningPod]) -> _Move | None:
    """Return why the old pods must leave their nodes or devices, or None if they need not, or the revision changes."""
    if {pod.revision for pod in old} != {pod_set.revision}:
        return None
    is_lost = any(pod.lost or pod.unhealthy for pod in old)
    is_draining = any(pod.draining for pod in old)
    return _Move(is_lost, is_draining) if is_lost or is_draining else None


def _has_begun_move(pod_set: DesiredPodSet, pods: Sequence[RunningPod]) -> bool:
    """Return whether a set exists beside serving pods of its revision, as after a drain that was called off."""
    live = [pod for pod in pods if pod.is_live]
    has_one_revision = {pod.revision for pod in live} == {pod_set.revision}
    return has_one_revision and _is_serving(live) and any(_is_in_set(pod, pod_set) for pod in live)


def _is_blocking(pod: RunningPod, pod_set: DesiredPodSet) -> bool:
    """Return whether a pod of another set must be gone before this set can start."""
    holds_spare_device = pod.unhealthy and not pod.stuck  # see `RunningPod.unhealthy`
    return holds_spare_device or bool(pod.devices & pod_set.devices) or pod.name in pod_set.pods


class _StepBuilder:
    """The working state of one rollout step."""

    def __init__(
        self,
        wanted: Sequence[DesiredPodSet],
        pods: Iterable[RunningPod],
        strategy: Strategy,
        stranded: frozenset[int],
        limits: RolloutLimits,
    ) -> None:
        self._wanted, self._strategy, self._stranded, self._limits = wanted, strategy, stranded, limits
        self._max_surge = len(wanted) if limits.max_surge is None else limits.max_surge
        self._pods = sorted(pods, key=lambda pod: pod.name)
        self._by_replica: dict[int, list[RunningPod]] = defaultdict(list)
        self._holders: dict[Slot, set[int]] = defaultdict(set)
        for pod in self._pods:
            self._by_replica[pod.replica].append(pod)
            if pod.is_live:
                for slot in pod.devices:
                    self._holders[slot].add(pod.replica)
        self._replicas = {pod_set.replica for pod_set in wanted}
        self._available = {replica for replica in self._replicas | stranded if _is_serving(self._by_replica[replica])}
        self._create: list[str] = []
        self._delete: list[PodRemoval] = []
        self._blocked: str | None = None
        self._superseded: list[RunningPod] = []
        """Old pods whose replacement is ready."""
        self._can_surge: list[tuple[DesiredPodSet, list[RunningPod]]] = []
        """Sets that could start beside the serving old pods of their replica."""
        self._must_stop: list[list[RunningPod]] = []
        """By replica, the old pods that must stop before their replacement can start."""
        self._surging = 0
        """The number of replicas whose replacement is starting beside their serving pods."""

    def build(self, taken: frozenset[Slot]) -> RolloutStep:
        for pod in self._pods:
            if pod.ended and not pod.deleting:
                self._remove([pod], "it has terminated")
        for pod_set in self._wanted:
            self._advance_replica(pod_set)
        self._start_surges()
        serving = _serving_revision(self._wanted, self._pods) if self._wanted or self._stranded else None
        mixed = self._should_mix(serving)
        self._remove_superseded(None if mixed else serving)
        must_stop = self._stop_in_place()
        for pod in self._pods:
            stays = pod.replica in self._stranded and not pod.unhealthy and not pod.devices & taken
            if pod.replica not in self._replicas and not (stays or pod.deleting or pod.ended):
                self._remove([pod], "its replica is not desired")
        create, delete = tuple(self._create), tuple(self._delete)
        return RolloutStep(create, delete, serving, len(self._available), self._blocked, must_stop, mixed)

    def _remove(self, pods: Iterable[RunningPod], reason: str) -> None:
        self._delete += [PodRemoval(pod, reason) for pod in pods]

    def _advance_replica(self, pod_set: DesiredPodSet) -> None:
        """Create a replica's pods if that needs no budget, and otherwise record what the replica waits for."""
        pods = self._by_replica[pod_set.replica]
        others = []
        for pod in pods:
            if not pod.ended and not _is_in_set(pod, pod_set):
                others.append(pod)
        old = [pod for pod in others if not pod.deleting]

        # 1. Once the desired pods are ready, the old ones only have to go.
        if _is_set_ready(pod_set, pods):
            self._superseded += old
            return

        # 2. An obsolete pending pod would cause a needless scale-up, and an abandoned one would hold devices.
        if self._strategy is not Strategy.ON_DELETE:
            old = self._remove_unscheduled(old)
            old = self._remove_abandoned(old)

        # 3. OnDelete waits for the user, unless the replica only has to leave its node or device.
        move = _find_move(pod_set, old)
        if old and self._strategy is Strategy.ON_DELETE and move is None:
            self._blocked = f"replica {pod_set.replica}: strategy OnDelete waits until {_join_names(old)} is deleted"
            return

        # 4. Some old pods must be gone before the new ones can start.
        blocking = [pod for pod in others if _is_blocking(pod, pod_set)]
        must_stop = self._list_pods_to_stop(pod_set, old, blocking, move)
        if must_stop:
            self._must_stop.append(must_stop)
        elif not blocking:
            self._start_pods(pod_set, old, move)

    def _remove_unscheduled(self, old: list[RunningPod]) -> list[RunningPod]:
        """Delete the old pods that have no node yet, and return the others."""
        self._remove((pod for pod in old if not pod.placed), "it is unscheduled and obsolete")
        return [pod for pod in old if pod.placed]

    def _remove_abandoned(self, old: list[RunningPod]) -> list[RunningPod]:
        """Delete the pods of earlier attempts to replace a replica that still serves, and return the others."""
        serving_sets = {(pod.revision, pod.plan) for pod in old if _is_serving([pod])}
        if not serving_sets:
            return old
        kept = [pod for pod in old if (pod.revision, pod.plan) in serving_sets]
        self._remove((pod for pod in old if pod not in kept), "it is unready and obsolete")
        return kept

    def _list_pods_to_stop(
        self, pod_set: DesiredPodSet, old: list[RunningPod], blocking: list[RunningPod], move: _Move | None
    ) -> list[RunningPod]:
        """Return the old pods that must stop first: each set with a blocking pod, and with Recreate all of them."""
        blocking_sets = {(pod.revision, pod.plan) for pod in blocking}
        conflicting = [pod for pod in old if (pod.revision, pod.plan) in blocking_sets]
        is_draining = move is not None and move.is_draining
        is_moving = is_draining or _has_begun_move(pod_set, self._by_replica[pod_set.replica])
        can_surge_for_move = is_moving and not _is_serving(conflicting)
        if self._strategy is Strategy.RECREATE and not can_surge_for_move:
            return old
        return conflicting

    def _start_pods(self, pod_set: DesiredPodSet, old: list[RunningPod], move: _Move | None) -> None:
        """Create the missing pods of a set, or queue the set for `_start_surges` if it would begin a surge."""
        existing = {pod.name for pod in self._by_replica[pod_set.replica]}
        missing = [name for name in pod_set.pods if name not in existing]
        is_repair = (move is not None and move.is_lost) or not _is_serving(old)
        # A set that waits for another replica's devices must not delay that replica by using up the surge.
        waits_for_devices = any(self._holders[slot] - {pod_set.replica} for slot in pod_set.devices)
        if is_repair or waits_for_devices:
            self._create += missing
        elif len(missing) == len(pod_set.pods):
            self._can_surge.append((pod_set, old))
        else:
            self._create += missing
            self._surging += 1

    def _start_surges(self) -> None:
        doubled = len({pod.replica for pod in self._superseded if _is_serving([pod])})
        for pod_set, old in self._can_surge:
            if self._surging + doubled < self._max_surge:
                self._create += pod_set.pods
                self._surging += 1
            else:
                self._must_stop.append(old)

    def _should_mix(self, serving: PodRevision | None) -> bool:
        """Return whether the Service should select all revisions.

        This starts before a new pod is ready, so that each one is an endpoint before an old pod is deleted for it.
        """
        replicas = self._replicas | self._stranded
        if self._limits.mix_revisions is False or self._strategy is Strategy.RECREATE or len(replicas) < 2:
            return False
        if len(self._list_revisions(replicas)) < 2:
            return False
        selected_pods = (pod for pod in self._pods if pod.revision == serving)
        selected_replicas = {pod.replica for pod in selected_pods if _is_serving([pod])}
        has_unselected_replica = not self._available <= selected_replicas
        has_waiting_replica = self._must_stop or self._blocked or self._stranded & self._available
        is_gradual = has_waiting_replica or self._max_surge < len(self._wanted)
        return bool(self._limits.mix_revisions or is_gradual or has_unselected_replica)

    def _list_revisions(self, replicas: set[int]) -> set[PodRevision]:
        """Return the desired revision, and those of these replicas' pods."""
        revisions = {pod_set.revision for pod_set in self._wanted}
        for pod in self._pods:
            if pod.replica in replicas and pod.is_live:
                revisions.add(pod.revision)
        return revisions

    def _remove_superseded(self, selected: PodRevision | None) -> None:
        """Delete replaced pods, but keep those that the Service still selects exclusively."""
        if not self._superseded:
            return
        unready = (one for one in self._wanted if not _is_set_ready(one, self._by_replica[one.replica]))
        needed = {slot for pod_set in unready for slot in pod_set.devices}
        selects_old_revision = selected != self._wanted[0].revision
        for pod in self._superseded:
            has_traffic = selects_old_revision and pod.ready and pod.revision == selected
            # Otherwise it would wait for the Service to switch, and the switch for a replica that needs its devices.
            is_blocking = bool(pod.devices & needed)
            if is_blocking or not has_traffic:
                self._remove([pod], "its replacement is ready")

    def _stop_in_place(self) -> str | None:
        """Delete old pods ahead of their replacements, within the limit, and return a message that names them."""
        if not self._must_stop:
            return None
        is_surging = self._is_surging()
        # A replica whose devices went to another workload has no plan, and is unavailable all the same.
        desired = max(self._limits.replicas, len(self._wanted))
        limit = self._limits.max_unavailable
        if limit is None:  # while a surge is in progress, the next replica can take the devices that it frees
            limit = 0 if is_surging else max(1, desired // 4)
        self._stop_old_pods(limit, budget=len(self._available) - (desired - limit))
        names = ", ".join(map(_join_names, self._must_stop))
        if self._strategy is not Strategy.RECREATE:
            if is_surging or all(map(_has_failed, self._must_stop)):
                return None
            if limit == 0:
                self._blocked = "maxUnavailable is 0, and no spare device allows a surge"
                return None
            without_devices = desired - len(self._replicas | self._available)
            if without_devices >= limit:
                self._blocked = f"{without_devices} of {desired} replicas have no devices; maxUnavailable is {limit}"
                return None
        return f"strategy {self._strategy} stops {names} first"

    def _is_surging(self) -> bool:
        """Return whether a replacement is starting beside its old pods, or devices for one are being freed."""
        claimed = {slot for pod_set in self._wanted for slot in pod_set.devices}
        leaving = [removal.pod for removal in self._delete]
        leaving += [pod for pod in self._pods if pod.deleting]
        frees_devices = any(pod.devices - claimed and not pod.stuck and not pod.lost for pod in leaving)
        return self._max_surge > 0 and (self._surging > 0 or frees_devices)

    def _stop_old_pods(self, limit: int, budget: int) -> None:
        """Delete the pods that must stop first, but those of no more than `budget` serving replicas."""
        for old in self._must_stop:
            # With a limit of 0, waiting would never give an unhealthy replica the budget to leave.
            needs_repair = limit == 0 and any(pod.unhealthy for pod in old)
            is_exempt = self._strategy is Strategy.RECREATE or needs_repair
            if is_exempt or not _is_serving(old) or budget > 0:
                self._remove(old, IN_PLACE)
                budget -= _is_serving(old)


def select_removals(budget: int, removals: Sequence[PodRemoval]) -> tuple[PodRemoval, ...]:
    """Return the removals that fit the budget, unready pods first."""
    return tuple(sorted(removals, key=lambda r: (r.pod.ready, r.pod.name))[:budget])


def _join_names(pods: Iterable[RunningPod]) -> str:
    return ", ".join(pod.name for pod in pods)


def _is_serving(pods: Iterable[RunningPod]) -> bool:
    return any(pod.head and pod.is_available for pod in pods)


def _has_failed(pods: Sequence[RunningPod]) -> bool:
    return any(pod.unhealthy for pod in pods) and not _is_serving(pods)


def _is_set_ready(pod_set: DesiredPodSet, pods: Iterable[RunningPod]) -> bool:
    missing = set(pod_set.pods)
    for pod in pods:
        if pod.is_available and _is_in_set(pod, pod_set):
            missing.discard(pod.name)
    return not missing


def _is_in_set(pod: RunningPod, pod_set: DesiredPodSet) -> bool:
    return pod.name in pod_set.pods and (pod.revision, pod.plan) == (pod_set.revision, pod_set.plan)


def _serving_revision(wanted: Sequence[DesiredPodSet], pods: Sequence[RunningPod]) -> PodRevision | None:
    """Return the revision with the most ready replicas, preferring the desired one in a tie.

    Terminating pods count only if no others are ready, as in a Service's endpoints.
    """
    heads = (pod for pod in pods if pod.head)
    ready_heads = [head for head in heads if head.ready]
    live_heads = [head for head in ready_heads if not head.deleting]
    replicas: dict[PodRevision, set[int]] = defaultdict(set)
    for head in live_heads or ready_heads:
        replicas[head.revision].add(head.replica)
    desired = wanted[0].revision if wanted else None
    return max(replicas, key=lambda revision: (len(replicas[revision]), revision == desired, revision), default=desired)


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
