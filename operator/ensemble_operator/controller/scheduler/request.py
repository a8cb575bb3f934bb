"""An ensemble's request to the allocator: its demand, its rank, and the devices that it holds."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.inventory.constraints import NodeConstraints
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.usage import PriorityClass
from ensemble_operator.planner import Plan, PlanMember, Problem

RunningCells = Mapping[tuple[str, str, str], int]
"""Batch size by node, device and member."""
ALL_VICTIMS = ""
"""Stands in for a victim ensemble, and means that no ensemble may be preempted."""
_NOMINAL_PRICE = 1e-3
"""Cost added per device, so that devices without a price still count."""


class PodOverhead(NamedTuple):
    """The CPU and memory that a pod requests besides those of its devices."""

    millis: int
    memory_bytes: int


NO_OVERHEAD = PodOverhead(0, 0)


class LivePod(NamedTuple):
    """A serving pod that is not terminating."""

    name: str
    uid: str


class ReadyPod(NamedTuple):
    """A live pod that is ready."""

    replica: int
    plan_digest: str
    """Empty for a pod of an older revision, so that it matches no plan."""
    devices: tuple[Device, ...]


def index_cells(cells: Iterable[tuple[Device, str, int]]) -> RunningCells:
    """Convert cells from the form of `Plan.cells`."""
    return {(device.node, device.name, member): size for device, member, size in cells}


@dataclass(frozen=True, slots=True)
class Replica:
    """The devices and cells of one replica."""

    devices: tuple[Device, ...]
    running: RunningCells
    plan: Plan | None = field(default=None, compare=False)
    """Its plan, if the scheduler still has it."""

    def moved_to(self, devices: Iterable[Device]) -> RunningCells:
        """Map its cells to other devices of the same types, as far as there are enough."""
        free: dict[str, list[Device]] = {}
        for device in devices:
            free.setdefault(device.type, []).append(device)
        own = sorted(self.devices, key=lambda device: (device.node, device.name))
        places = {(old.node, old.name): free[old.type].pop(0) for old in own if free.get(old.type)}
        cells = {}
        for (node, name, member), batch_size in self.running.items():
            target = places.get((node, name))
            if target is not None:
                cells[target.node, target.name, member] = batch_size
        return cells


@dataclass(frozen=True, slots=True)
class ReplicaPlacement:
    """A replica's plan and the devices that it uses."""

    plan: Plan
    devices: tuple[Device, ...]

    @property
    def nodes(self) -> frozenset[str]:
        """The nodes of its devices."""
        return frozenset(device.node for device in self.devices)

    @property
    def running(self) -> RunningCells:
        """Its cells."""
        return index_cells(self.plan.cells)

    @property
    def capacity(self) -> float:
        """The rate that it serves, within the latency target if there is one."""
        return self.plan.end_to_end_goodput or self.plan.throughput

    @property
    def score(self) -> float:
        """The plan's quality under its objective. Higher is better, and the unit depends on the goal."""
        plan, goal = self.plan, self.plan.problem.objective.goal
        if goal is Goal.FEWEST_DEVICES:
            return 1 / len(self.devices)
        if goal is Goal.LOWEST_COST:
            return 1 / (plan.price + _NOMINAL_PRICE * len(self.devices))
        if plan.goodput is not None:
            return plan.goodput
        return 1 / plan.p99_seconds if plan.p99_seconds is not None else plan.rate


@dataclass(frozen=True, slots=True)
class ReplicaDemand:
    """The desired replicas and their size."""

    max_devices: int
    """Maximum number of devices per replica."""
    indices: frozenset[int] = frozenset({0})
    min_replicas: int | None = None
    """With autoscaling, the number beyond which replicas are growth."""
    min_devices: int = 1
    """Minimum devices of a new replica. Autoscaled replicas get equal traffic, so a smaller one would be overloaded."""
    default_cpu_devices: int = 0
    """The devices of a replica without GPUs, unless its members need more. With 0, only `max_devices` applies."""
    can_be_unpinned: bool = False
    """Whether kube-scheduler may choose the node of a CPU replica; see `allocation.unpinned`."""
    is_autoscaled: bool = False
    on_cpu: bool = False
    """Whether new replicas run on CPU only and ignore the latency target, because the ensemble is idle."""
    gpu_members: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By replica, the members that ran on GPUs and must not fall back to CPU."""
    observed_rate: float | None = None
    """With sharing: the recent peak of rows per second over all replicas, or None while it is unknown."""
    peak_rate: float | None = None
    """See `ClusterState.peak_rates`."""
    gpu_processes: int = 1
    """With sharing: the number of processes, and so of CUDA contexts, that a replica has on its GPU."""
    is_profiler: bool = False
    """Whether it stands for a profiling pod, which needs whole devices on one node."""

    @property
    def replicas(self) -> int:
        """The number of desired replicas."""
        return len(self.indices)


@dataclass(frozen=True, slots=True)
class Rank:
    """An ensemble's place in the order of allocation, and whom it may preempt."""

    priority: int = 0
    """The ensemble's `spec.priority`. It is compared only within a tenant."""
    tenant: str = ""
    """The namespace, or an empty string if all authors of ensembles trust each other."""
    priority_class: PriorityClass = field(default_factory=PriorityClass)
    """The PriorityClass of its pods, which ranks it across tenants."""
    pod_priority: int | None = None
    """The priority with which its pods may preempt occupants, or None if there are none to preempt."""
    created: str = ""
    """The ensemble's creationTimestamp."""
    preempts: bool = False
    """Whether it may preempt ensembles of lower priority."""
    is_down: bool = False
    """Whether it should serve, and has no ready pod."""
    reclaims: bool = False
    """Whether it may take the surplus of its peers: it is down, and its pods have not failed on too many nodes."""
    preemption_failures: Mapping[str, str] = field(default_factory=dict)
    """By victim ensemble or `ALL_VICTIMS`, the error of a recent preemption. These are not nominated."""
    is_queued: bool = False
    """Whether one of its pods has recently waited behind a scheduling gate for long."""

    def is_higher_in_tenant(self, other: Rank) -> bool:
        """Return whether `spec.priority` puts it above another ensemble."""
        return self.tenant == other.tenant and self.priority > other.priority

    def is_outranked_by(self, other: Rank) -> bool:
        """Return whether another ensemble has a higher PriorityClass or, within the tenant, `spec.priority`."""
        return other.priority_class.value > self.priority_class.value or other.is_higher_in_tenant(self)

    def can_preempt(self, other: Rank) -> bool:
        """Return whether it may take the devices of an ensemble that follows it in `rank_requests`."""
        if not self.preempts or other.is_higher_in_tenant(self):
            return False
        has_higher_class = self.priority_class.preempts and self.priority_class.value > other.priority_class.value
        return has_higher_class or self.is_higher_in_tenant(other)


@dataclass(frozen=True, slots=True)
class Holdings:
    """The devices and pods that an ensemble has at present."""

    replicas: Mapping[int, Replica] = field(default_factory=dict)
    """The running or starting replicas, by index."""
    replaced: Mapping[int, Replica] = field(default_factory=dict)
    """Replicas of an older revision that keep serving while their successors start on other devices."""
    up_to_date: frozenset[int] = frozenset()
    """Replicas that were planned for the current spec revision. They change only if they lose devices."""
    starting: frozenset[int] = frozenset()
    """Replicas whose pods are not scheduled yet, so that their nodes must be schedulable."""
    gated: frozenset[int] = frozenset()
    """Replicas that a queue has not admitted. They yield their devices to ensembles that can use them at once."""
    rejected: frozenset[int] = frozenset()
    """Replicas that wait for one of `DeviceRequest.avoided_nodes`."""
    broken: frozenset[int] = frozenset()
    """Those of them whose node is the likely cause why they do not become ready."""
    without_image: frozenset[int] = frozenset()
    """Replicas that cannot pull their image."""
    live_pods: Mapping[Slot, LivePod] = field(default_factory=dict)
    """By device, the name and UID of its serving pod, unless that is terminating."""
    ready_pods: tuple[ReadyPod, ...] = ()
    pod_slots: frozenset[Slot] = frozenset()
    """The devices of all its pods, which the namespace's quota already counts."""


@dataclass(frozen=True, slots=True)
class HostResources:
    """The CPU and memory that an ensemble's pods request besides their devices."""

    pod_millis: int = 0
    """Millicores per pod."""
    pod_bytes: int = 0
    """The least that a pod requests without its `overhead`. A node with less free memory is not tried."""
    gpu_millis: int = 0
    """Millicores per GPU in a pod without CPU devices."""
    gpu_exclusive_millis: int = 0
    """Millicores per GPU in a pod with CPU devices."""
    stated_millis: int = 0
    """The CPU request in `spec.placement.resources`, which replaces the planned one."""
    overhead: PodOverhead = NO_OVERHEAD
    """Millicores and bytes per pod for injected containers and additional gateways."""
    compute_memory: Callable[[ReplicaPlacement], Mapping[str, int]] = field(default=lambda _: {}, compare=False)
    """Returns the bytes that a placement's pods request, by node, if that depends on the plan."""

    def get_pod_memory(self, placed: ReplicaPlacement) -> Mapping[str, int]:
        """Return the bytes that a placement's pods request, by node."""
        return self.compute_memory(placed) or dict.fromkeys(placed.nodes, self.pod_bytes + self.overhead.memory_bytes)

    def compute_gpu_millis(self, gpus: int, cores: int) -> int:
        """Return the millicores for `gpus` GPUs in a pod with `cores` CPU devices."""
        return gpus * (self.gpu_exclusive_millis if cores else self.gpu_millis)


@dataclass(frozen=True, slots=True)
class MovePolicy:
    """When running replicas move to other devices."""

    surge: bool = False
    """Whether a running replica that must change moves to free devices, if there are any."""
    must_surge: bool = False
    """Whether an update may stop no replica before its replacement is ready."""
    max_surge: int = 0
    """Maximum number of replicas that may have a replacement starting beside them."""
    is_update: bool = False
    """Whether the spec has not served yet, and an earlier one has."""
    replans: bool = False
    """Whether replicas move to free devices for a better plan."""
    ratios_drifted: bool = False
    """Whether the members' loads changed since planning, so that the same device types may allow a better plan."""
    movable: frozenset[int] = frozenset()
    """Replicas that consolidation may move."""
    yielding: frozenset[int] = frozenset()
    """Replicas that may move out of the way of a waiting pod."""
    slow: frozenset[int] = frozenset()
    """Replicas that are to be replaced because they are much slower than their siblings."""
    evicted: frozenset[int] = frozenset()
    """Replicas that are still planned on the devices of a pod whose eviction was requested."""


@dataclass(frozen=True, slots=True)
class DeviceRequest:
    """An ensemble's request for devices."""

    key: str
    """namespace/name"""
    problem: Problem
    """The planning problem on every usable device type; see `sample_devices`."""
    demand: ReplicaDemand
    constraints: NodeConstraints = field(default_factory=NodeConstraints)
    rank: Rank = field(default_factory=Rank)
    holdings: Holdings = field(default_factory=Holdings)
    host: HostResources = field(default_factory=HostResources)
    moves: MovePolicy = field(default_factory=MovePolicy)
    avoided_nodes: frozenset[str] = frozenset()
    """Nodes that rejected one of its pods despite free capacity, or on which one did not work. They are tried last."""
    broken_nodes: frozenset[str] = frozenset()
    """Those of them that are the likely cause why a pod did not start. They are tried after the others."""
    warm_nodes: frozenset[str] = frozenset()
    """While it has no ready pod, the nodes on which it last served. They have its image, and may cache its models."""
    vacated: frozenset[Slot] = frozenset()
    """`Grant.vacated` of the last cycle. While their pods exist, no further replica moves for this ensemble."""
    plan_only: bool = False
    """Whether it is planned on the remaining devices without allocating them (mode PlanOnly)."""

    @property
    def members(self) -> tuple[PlanMember, ...]:
        """The members, with their profiles."""
        return self.problem.members

    @property
    def objective(self) -> Objective:
        """The planning objective."""
        return self.problem.objective

    @property
    def namespace(self) -> str:
        """The ensemble's namespace."""
        return self.key.rpartition("/")[0]

    @property
    def preempting_constraints(self) -> NodeConstraints:
        """Its constraints, with the GPUs of lower-priority occupants counted as free."""
        return replace(self.constraints, priority=self.rank.pod_priority)

    def list_attempts(
        self, never: frozenset[str] = frozenset(), suspects: frozenset[str] = frozenset()
    ) -> list[DeviceRequest]:
        """Return the requests to try in turn, each of which skips fewer nodes. Every pod follows this one order.

        Args:
            never: The nodes that even the last attempt skips.
            suspects: The nodes that other ensembles blame, which only the first attempt skips.
        """
        order = (self.avoided_nodes | suspects, self.avoided_nodes, self.broken_nodes, frozenset[str]())
        distinct = dict.fromkeys(nodes | never for nodes in order)
        return [replace(self, avoided_nodes=nodes) for nodes in distinct]

    def with_max_devices(self, max_devices: int) -> DeviceRequest:
        """Return the request with another limit of devices per replica."""
        return replace(self, demand=replace(self.demand, max_devices=max_devices))


class Urgency(Enum):
    """The degree to which an ensemble depends on a profile."""

    BLOCKING = auto()
    """An ensemble cannot start, change or grow without it."""
    OPTIONAL = auto()
    """It would let an ensemble that fits use another device type."""
    BACKGROUND = auto()
    """See `ProfilingDecision.background`."""


@dataclass(frozen=True, slots=True)
class ProfilerRequest:
    """An ensemble's request for the devices of one profiling pod."""

    pod: str
    request: DeviceRequest
    """Its `key` and `rank` are those of the ensemble."""
    urgency: Urgency
    may_displace: bool = False
    """Whether the ensemble has no other way to be planned, so that replicas of others may have to give way."""
    lacks_image: bool = False
    """Whether its predecessors have failed to pull their image. Only one such pod of an ensemble starts."""
    is_move: bool = False
    """Whether the pod exists, and is stuck on one of the avoided nodes. It stays there if no other node fits."""


@dataclass(frozen=True, slots=True)
class RunningProfiler:
    """A profiling pod that holds devices."""

    pod: str
    uid: str
    request: DeviceRequest
    """Its `key` and `rank` are those of the ensemble."""
    devices: tuple[Device, ...]
    is_surplus: bool
    """Whether its ensemble has an older profiling pod, or it has long failed to pull its image."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The facts about a cluster that belong to no single request."""

    running_profilers: tuple[RunningProfiler, ...] = ()
    leaving: frozenset[Slot] = frozenset()
    """The devices of the pods that are about to end."""
    suspect_nodes: frozenset[str] = frozenset()
    """The nodes that are the likely cause of a fault of any ensemble."""
    freed_nodes: frozenset[str] = frozenset()
    """The nodes on which one of our pods is about to free cores, or was so in the previous cycle."""


def rank_requests(requests: Iterable[DeviceRequest]) -> list[DeviceRequest]:
    """Sort requests for allocation: by PriorityClass, then by age.

    `spec.priority` only permutes a tenant's own ensembles of one class value, so no tenant can jump the queue with it.
    """
    by_age = sorted(requests, key=lambda r: (-r.rank.priority_class.value, r.rank.created, r.key))
    queues: dict[tuple[int, str], deque[DeviceRequest]] = defaultdict(deque)
    for request in sorted(by_age, key=lambda r: -r.rank.priority):
        queues[request.rank.priority_class.value, request.rank.tenant].append(request)
    return [queues[r.rank.priority_class.value, r.rank.tenant].popleft() for r in by_age]
