"""Lets kube-scheduler decide whether an unpinned pod can start beside the one that it replaces. No I/O.

Such a pod may be planned on the cores of its predecessor, but it needs no particular ones. It is created at once,
because a Pending pod is what makes a node autoscaler add a node. Its predecessor is in its way only if it stays
Pending, or if a quota rejects it. The strategy then stops the predecessor within `maxUnavailable`, and the Pending pod
keeps its place in the queues. A pod that is pinned to free devices is treated alike while a queue or a quota holds it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.decision import PlacementDecision
from ensemble_operator.controller.kube.records import ManagedPod, is_gated
from ensemble_operator.controller.rollout.strategy import DesiredPodSet, RunningPod, Slot
from ensemble_operator.inventory.unpinned import is_unpinned, is_unscheduled

_PATIENCE_SECONDS = 300.0


@dataclass(slots=True)
class Surges:
    """The state of the new pods that have a predecessor."""

    pod_sets: list[DesiredPodSet] = field(default_factory=list)
    """All desired pods, each with the devices that other pods must release for it."""
    waiting: dict[str, float] = field(default_factory=dict)
    """By name, the seconds that each Pending pod still waits before its predecessor may stop."""
    rejected: set[str] = field(default_factory=set)
    """The pods that a quota is likely to reject, and whose predecessors stay."""
    lacks_capacity: bool = False
    """Whether kube-scheduler, a queue or a quota holds one of them."""


def compute_patience(timeout: float) -> float:
    """Return the wait for a node or a queue. It leaves most of the progress deadline for the start of the pod."""
    return min(_PATIENCE_SECONDS, timeout / 3)


def allows_gap(spec: EnsembleSpec) -> bool:
    """Return whether a Deployment with these settings would stop a ready pod before its successor is ready."""
    limit = spec.rollout.unavailable_limit(spec.replicas)
    if limit is None:
        limit = spec.replicas // 4
    is_recreated = spec.rollout.strategy is Strategy.RECREATE
    return is_recreated or limit > 0 or spec.rollout.surge_limit(spec.replicas) == 0


@dataclass(frozen=True, slots=True)
class _Successor:
    """A pod that replaces a scheduled one."""

    pod_set: DesiredPodSet
    predecessor: RunningPod
    pod: ManagedPod | None
    """None until it is created."""
    is_rejected: bool
    fits_a_node: bool
    """Whether the allocator has booked it on an existing node."""
    is_pinned: bool

    @property
    def is_held(self) -> bool:
        """Whether kube-scheduler, a queue or a quota keeps it from starting."""
        if self.pod is None:
            return self.is_rejected
        return not self.pod.node and self.pod.problem is not None

    @property
    def fits_in_place(self) -> bool:
        """Whether it is planned on the cores of its predecessor."""
        return not self.predecessor.devices.isdisjoint(self.pod_set.devices)

    @property
    def waits_only_for_quota(self) -> bool:
        """Whether a queue or a quota holds it, and its predecessor serves on other devices."""
        lacks_quota = self.is_rejected if self.pod is None else is_gated(self.pod)
        return lacks_quota and self.predecessor.ready and not self.fits_in_place

    def needs_place(self, spec: EnsembleSpec) -> bool:
        """Return whether its predecessor should stop, once the wait is over."""
        if not self.predecessor.ready:
            may_stop = self.fits_a_node or allows_gap(spec)
            return self.fits_in_place or (self.is_held and may_stop)
        if not self.is_held:
            return False
        accepts_gap = self.predecessor.revision != self.pod_set.revision and allows_gap(spec)
        if self.pod is not None and is_gated(self.pod):
            return accepts_gap  # a queue may give the freed quota to another workload
        return self.fits_in_place or (self.is_rejected and accepts_gap)


def resolve_surges(
    wanted: Sequence[DesiredPodSet],
    running: Sequence[RunningPod],
    pods: Mapping[str, ManagedPod],
    spec: EnsembleSpec,
    placement: PlacementDecision,
    now: datetime,
) -> Surges:
    """Decide for each new pod whether its predecessor is in its way."""
    patience = compute_patience(spec.rollout.progress_timeout_seconds)
    surges = Surges()
    for pod_set in wanted:
        successor = _find_successor(pod_set, running, pods, placement)
        if successor is None:
            surges.pod_sets.append(pod_set)
            continue
        name = pod_set.pods[0]
        surges.lacks_capacity |= successor.is_held
        seconds_left = 0.0 if successor.pod is None else patience - successor.pod.compute_age(now)
        is_waiting = successor.is_held and successor.predecessor.ready and seconds_left > 0
        devices: frozenset[Slot] = pod_set.devices if successor.is_pinned else frozenset()
        if is_waiting:
            surges.waiting[name] = seconds_left
        elif successor.needs_place(spec):
            devices |= successor.predecessor.devices
        elif successor.is_rejected:
            surges.rejected.add(name)
        surges.pod_sets.append(replace(pod_set, devices=devices))
    return surges


def _find_successor(
    pod_set: DesiredPodSet, running: Sequence[RunningPod], pods: Mapping[str, ManagedPod], placement: PlacementDecision
) -> _Successor | None:
    """Return None if the set replaces no pod, or only its pinned devices count. A ready predecessor is preferred."""
    devices = placement.plans[pod_set.replica].devices
    predecessors = []
    for other in running:
        is_live = other.placed and not other.deleting and not other.ended
        if is_live and other.replica == pod_set.replica and other.name not in pod_set.pods:
            predecessors.append(other)
    if not predecessors:
        return None
    pod = pods.get(pod_set.pods[0])
    successor = _Successor(
        pod_set=pod_set,
        predecessor=max(predecessors, key=lambda other: (other.ready, other.name)),
        pod=pod,
        is_rejected=pod is None and placement.is_surge_rejected,
        fits_a_node=not is_unscheduled(devices),
        is_pinned=not is_unpinned(devices),
    )
    return None if successor.is_pinned and not successor.waits_only_for_quota else successor
