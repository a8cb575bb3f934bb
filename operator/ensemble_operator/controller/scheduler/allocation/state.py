"""The working state of one ensemble during an allocation, and its result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import IntEnum, auto

from ensemble_operator.controller.decision import Nomination, Notice
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.placement import HostMemoryError
from ensemble_operator.controller.scheduler.request import (
    DeviceRequest,
    LivePod,
    ProfilerRequest,
    Replica,
    ReplicaPlacement,
    Urgency,
)
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan

MIN_GAIN = 1.1
"""Minimum improvement factor for moving a running replica, since its pods must restart."""


class Tier(IntEnum):
    """The importance of a replica to its ensemble. Lower tiers get devices first, and lose them last."""

    FIRST = auto()
    """Without it, the ensemble is down."""
    MINIMUM = auto()
    """It is within `spec.replicas` or, with autoscaling, within `minReplicas`."""
    GROWTH = auto()
    """It is a surplus: the autoscaler has added it, or it is not the first and cannot pull its image."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The allocation result for one ensemble."""

    plans: Mapping[int, Plan]
    """Plan by replica index. Waiting replicas are absent."""
    waiting: str | None = None
    """The reason why replicas are waiting."""
    preempted_by: str | None = None
    """The ensemble that preempted this one."""
    stranded: Mapping[int, Replica] = field(default_factory=dict)
    """Waiting replicas that lost devices, e.g. with a node, and their previous devices."""
    deferred: Set[int] = frozenset()
    """Those of them that lack no capacity, but move after their siblings; see `allocation.deferral`."""
    nomination: Nomination | None = None
    sharing_note: str | None = None
    """See `Decision.sharing_note`."""
    declined_rate: float | None = None
    """The capacity of a replica on the free devices, if that is too low to add one."""
    vacated: frozenset[Slot] = frozenset()
    """The devices that another ensemble's replica is leaving for this one."""
    profilers: Mapping[str, tuple[Device, ...]] = field(default_factory=dict)
    """The devices of its profiling pods, by name."""
    shared_profilers: Set[str] = frozenset()
    """Its profiling pods that have got their devices through another ensemble."""
    profiler_nomination: Nomination | None = None
    notices: tuple[Notice, ...] = ()
    pending: Mapping[int, Plan] = field(default_factory=dict)
    """The plans of the waiting replicas that get a Pending pod."""
    remedy: str = ""
    """The user's action that ends the wait."""


@dataclass(eq=False)
class EnsembleState:
    """One ensemble's replicas. Each is in `held` until its turn, and then in `placed` if it has got devices."""

    request: DeviceRequest
    profilers: Sequence[ProfilerRequest] = ()
    has_running_profiler: bool = False
    held: dict[int, Replica] = field(default_factory=dict)
    placed: dict[int, ReplicaPlacement] = field(default_factory=dict)
    tiers: dict[int, Tier] = field(default_factory=dict)
    """The tier of each desired replica, in the order in which they are placed."""
    kept: set[int] = field(default_factory=set)
    """Replicas that stay on their current devices."""
    preempted: set[int] = field(default_factory=set)
    """Replicas that lost devices to other ensembles."""
    stranded: dict[int, Replica] = field(default_factory=dict)
    deferred: set[int] = field(default_factory=set)
    waiting: str | None = None
    preempted_by: str | None = None
    nomination: Nomination | None = None
    sharing_note: str | None = None
    vacated: frozenset[Slot] = frozenset()
    declined_rate: float | None = None
    oversized: dict[int, HostMemoryError] = field(default_factory=dict)
    """Unscheduled replicas whose nodes lack the host memory. Their pods are deleted instead of left pending."""
    profiler_devices: dict[str, tuple[Device, ...]] = field(default_factory=dict)
    shared_profilers: set[str] = field(default_factory=set)
    profiler_nomination: Nomination | None = None
    notices: list[Notice] = field(default_factory=list)
    pending: dict[int, Plan] = field(default_factory=dict)
    remedy: str = ""
    pinned: set[int] = field(default_factory=set)
    """Replicas whose move would miss its purpose on another node."""

    @property
    def has_profiling_prospect(self) -> bool:
        """Whether it has got devices for a profiling pod, or awaits the victims of a preemption."""
        is_preempting = self.nomination is not None or self.profiler_nomination is not None
        return bool(self.profiler_devices or self.shared_profilers) or is_preempting

    @property
    def is_down(self) -> bool:
        """Whether it should serve, and has neither a ready pod nor a replica that has got devices."""
        return self.request.rank.is_down and not self.placed

    @property
    def siblings(self) -> Counter[str]:
        """The number of replicas on each node."""
        counts: Counter[str] = Counter()
        for replica in self.held.values():
            counts.update({device.node for device in replica.devices})
        for placed in self.placed.values():
            counts.update(placed.nodes)
        return counts

    def is_intact(self, index: int, held: Replica) -> bool:
        """Return whether a replica was planned for the current spec, and still has all its devices."""
        holdings = self.request.holdings
        return index in holdings.up_to_date and len(held.devices) == len(holdings.replicas[index].devices)

    def list_serving_replicas(self) -> set[int]:
        """Return the replicas that have a ready pod on the devices which they hold or have been given."""
        serving = set()
        for index, _, devices in self.request.holdings.ready_pods:
            replica = self.held.get(index) or self.placed.get(index)
            slots = {(device.node, device.name) for device in replica.devices} if replica else set()
            if any((device.node, device.name) in slots for device in devices):
                serving.add(index)
        return serving

    def count_serving_surplus(self) -> int:
        """Return how many of the serving replicas the autoscaler has added."""
        minimum = self.request.demand.min_replicas
        return 0 if minimum is None else max(0, len(self.list_serving_replicas()) - minimum)

    def list_profilers(self, urgency: Urgency) -> list[ProfilerRequest]:
        """Return its profiling pods of one urgency."""
        return [profiler for profiler in self.profilers if profiler.urgency is urgency]

    def assign_tiers(self) -> None:
        """Give the lowest tiers to the replicas that serve, and then to those that hold devices."""
        demand = self.request.demand
        holdings = self.request.holdings
        ready = {pod.replica for pod in holdings.ready_pods}

        def rank_replica(index: int) -> tuple[bool, bool, bool, bool, int]:
            has_devices = index in self.held and bool(self.held[index].devices)
            is_failing = index in holdings.broken or index in holdings.without_image
            return not has_devices, index not in ready, is_failing, index not in self.held, index

        minimum = demand.replicas if demand.min_replicas is None else demand.min_replicas
        for position, index in enumerate(sorted(demand.indices, key=rank_replica)):
            if position == 0:
                self.tiers[index] = Tier.FIRST
            elif position < minimum and index not in holdings.without_image:
                self.tiers[index] = Tier.MINIMUM
            else:
                self.tiers[index] = Tier.GROWTH

    def to_grant(self) -> Grant:
        """Return the result."""
        return Grant(
            plans={index: self.placed[index].plan for index in sorted(self.placed)},
            waiting=self.waiting,
            preempted_by=self.preempted_by,
            stranded=self.stranded,
            deferred=self.deferred,
            nomination=self.nomination,
            sharing_note=self.sharing_note,
            declined_rate=self.declined_rate,
            vacated=self.vacated,
            profilers=self.profiler_devices,
            shared_profilers=self.shared_profilers,
            profiler_nomination=self.profiler_nomination,
            notices=tuple(self.notices),
            pending=self.pending,
            remedy=self.remedy,
        )


@dataclass(frozen=True, slots=True)
class Holder:
    """A replica that is held or placed."""

    state: EnsembleState
    index: int

    @property
    def devices(self) -> tuple[Device, ...]:
        """Its devices."""
        return (self.state.held.get(self.index) or self.state.placed[self.index]).devices

    def list_live_pods(self) -> list[LivePod]:
        """Return the name and UID of the pods on its devices that are not terminating."""
        pods = self.state.request.holdings.live_pods
        return sorted({pods[d.node, d.name] for d in self.devices if (d.node, d.name) in pods})
