"""The demand of an ensemble for devices, and the request that follows from it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import count, islice

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.placement import DevicePinning
from ensemble_operator.api.rollout import Mode, Preemption, Replan, Strategy
from ensemble_operator.controller.decision import ObjectKey
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod
from ensemble_operator.controller.rollout.strategy import Slot
from ensemble_operator.controller.scheduler.allocation import Allocation, Grant, allocate
from ensemble_operator.controller.scheduler.ledger import DeviceRequest, Ledger, Replica
from ensemble_operator.controller.scheduler.placement import Solve
from ensemble_operator.inventory.constraints import NodeAffinity, NodeConstraints
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, TORCH_BYTES, compute_extra_gateway_millis
from ensemble_operator.manifests.revision import SPEC_REVISION_LABEL
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import Problem
from ensemble_runtime.config import DeviceKind

# Reads the state of pods from their annotations: a new operator adopts what runs.


@dataclass(frozen=True, slots=True)
class AdoptedPod:
    """What the annotations of a pod say."""

    owner: str | None
    copy: int
    revision: str
    edition: str
    """What it was planned by; empty where an older operator made it."""
    plan: str
    created: str
    serving: bool
    """A pod that serves and is to stay, not one that profiles or goes away."""
    bound: bool
    """Whether it is bound to a node, and past admission."""
    ready: bool
    well: bool
    """It is ready or starting without trouble: it keeps its devices, whatever its node reports."""
    added: tuple[int, int]
    """Thousandths of a core and bytes that admission added to what it asks for."""
    devices: tuple[Device, ...]
    running: tuple[labels.Cell, ...]
    reached: tuple[float, ...] = ()
    """Of a cascade's head: the share of the rows at each stage that it was planned by."""


def find_scheduled_replicas(pods: Iterable[AdoptedPod], revision: str) -> frozenset[int]:
    """The copies that have pods of this revision, each on its node."""
    there = [pod for pod in pods if pod.serving and pod.revision == revision]
    return frozenset(pod.copy for pod in there) - {pod.copy for pod in there if not pod.bound}


def adopt_pod(pod: ManagedPod) -> AdoptedPod | None:
    """What the annotations of a pod say; None if they are not as we write them."""
    try:
        return AdoptedPod(
            owner=pod.owner,
            copy=int(pod.labels.get(labels.COPY, 0)),
            revision=pod.labels.get(labels.REVISION, ""),
            edition=pod.labels.get(SPEC_REVISION_LABEL, ""),
            plan=pod.labels.get(labels.PLAN, ""),
            created=pod.created,
            serving=pod.labels.get("app.kubernetes.io/component") == labels.SERVING and not pod.deleting,
            bound=bool(pod.node),
            ready=pod.ready,
            well=bool(pod.node)
            and not pod.deleting
            and (pod.ready or (pod.trouble is None and not _has_terminated(pod))),
            added=pod.added,
            devices=labels.parse_devices(pod.annotations, pod.node),
            running=labels.parse_cells(pod.annotations, pod.node),
            reached=labels.parse_stage_ratios(pod.annotations),
        )
    except ValueError:
        return None


def _has_terminated(pod: ManagedPod) -> bool:
    return pod.phase in ("Succeeded", "Failed")


@dataclass(frozen=True, slots=True)
class Demand:
    """What is known of an ensemble that needs devices."""

    key: ObjectKey
    record: EnsembleRecord
    """With the spec that is carried out."""
    spec: EnsembleSpec
    digests: Mapping[str, str]
    edition: str
    numbers: frozenset[int]
    """Of the copies that there are to be."""
    terms: NodeConstraints
    held: Mapping[int, Replica]
    """By copy, what it holds under its present revision, or under an older one."""
    changing: frozenset[int]
    """Copies that are held under an older revision."""
    settled: frozenset[int]
    """Copies that run as they are to, and have nothing to start."""
    steady: frozenset[int] = frozenset()
    """Copies that were planned by what is asked for now."""
    accelerated: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """By copy, the members that ran on GPUs last."""
    avoid: frozenset[str] = frozenset()
    """Nodes that did not take a pod of it."""
    stuck: frozenset[int] = frozenset()
    """Copies that have no pod that could start on one of those."""
    added: tuple[int, int] = (0, 0)
    """Thousandths of a core and bytes that admission adds to a pod in its namespace."""
    reached: tuple[float, ...] = ()
    """Of a cascade: the share of the rows that comes to each stage, by what its pods count or were planned by."""
    shifted: bool = False
    """Whether what runs was planned by shares that are another story now."""
    alone: bool = False
    """Whether nothing is to start beside what it has: that was tried, and failed."""


def build_constraints(spec: EnsembleSpec, volumes: tuple[NodeAffinity, ...] = ()) -> NodeConstraints:
    """Which devices an ensemble may use; `volumes`: where those can be used that it mounts."""
    return NodeConstraints(
        kinds=frozenset(spec.devices.effective_kinds),
        cores_per_device=spec.devices.cpu_cores_per_device,
        tolerations=spec.placement.tolerations,
        node_selector=spec.placement.node_selector,
        spot=spec.placement.spot,
        pinned=spec.placement.device_pinning is DevicePinning.STRICT,
        volumes=volumes,
    )


def build_request(demand: Demand, problem: Problem) -> DeviceRequest:
    """The request for devices; copies keep what they hold where that suffices."""
    spec = demand.spec
    gpus_only = DeviceKind.CPU not in demand.terms.kinds
    # Cores beside the device of a partitioned member are a device of the copy, too.
    most = spec.devices.max or len(spec.members) + sum(bool(member.pairs) for member in problem.members)
    return DeviceRequest(
        key="/".join(demand.key),
        problem=problem,
        most=most,
        terms=demand.terms,
        copies=spec.replicas,
        numbers=demand.numbers,
        priority=spec.priority,
        created=demand.record.created,
        preempts=spec.preemption is Preemption.LOWER_PRIORITY,
        dry=spec.mode is Mode.PLAN_ONLY,
        pod_millis=GPU_MILLIS * most if gpus_only else 0,
        gpu_millis=0 if gpus_only else GPU_MILLIS,
        gpu_beside_millis=0 if gpus_only else GPU_EXCLUSIVE_MILLIS,
        pod_bytes=PROCESSES_BYTES + TORCH_BYTES + 2 * spec.serving.max_body_mib * MIB,
        held={} if spec.mode is Mode.PLAN_ONLY else demand.held,
        starting=frozenset(demand.held) - demand.settled,
        steady=demand.steady,
        aside=spec.rollout.strategy is Strategy.ROLLING_UPDATE and not demand.alone,
        replans=spec.rollout.replan is Replan.WHEN_FREE and not demand.alone,
        accelerated=_gpu_only_members(demand) if spec.devices.kinds is None else {},
        avoid=demand.avoid,
        stuck=demand.stuck,
        added=_pod_overhead(demand),
        shifted=demand.shifted,
    )


def _pod_overhead(demand: Demand) -> tuple[int, int]:
    """What a pod requests besides: for containers that others add, and for gateways beside the first."""
    (millis, size), serving = demand.added, demand.spec.serving
    others = serving.gateway_count - 1
    return millis + compute_extra_gateway_millis(serving.gateway_count), size + others * 2 * serving.max_body_mib * MIB


def _gpu_only_members(demand: Demand) -> dict[int, frozenset[str]]:
    """By copy, the members that stay off cores: an edit may have bound some of them to these."""
    able = {member.name for member in demand.spec.members if DeviceKind.GPU in member.device_kinds}
    return {copy: members & able for copy, members in demand.accelerated.items() if members & able}


def _surge_request(demand: Demand, request: DeviceRequest) -> DeviceRequest:
    """The request with copies of an older revision planned on other devices than they hold, without preemption."""
    kept = {copy: held for copy, held in request.held.items() if copy not in demand.changing}
    replaced = {copy: held for copy, held in request.held.items() if copy in demand.changing}
    return replace(request, held=kept, replaced=replaced, preempts=False, steady=request.steady - demand.changing)


# The devices that the copies of an ensemble hold, by the last allocation or by their pods.


def choose_replica_indices(replicas: int, known: Collection[int], pods: Iterable[AdoptedPod]) -> frozenset[int]:
    """The numbers of the copies that there are to be: of too many those go first that do not serve, then the highest.

    Args:
        replicas: How many copies.
        known: The numbers until now.
        pods: Those of the ensemble.
    """
    ready = {pod.copy for pod in pods if pod.serving and pod.ready}
    stay = sorted(known, key=lambda copy: (copy not in ready, copy))[:replicas]
    more = islice((number for number in count() if number not in known), replicas - len(stay))
    return frozenset((*stay, *more))


@dataclass(frozen=True, slots=True)
class HeldDevices:
    """What each copy holds."""

    copies: Mapping[int, Replica]
    changing: frozenset[int]
    """Those that hold it under an older revision."""
    steady: frozenset[int]
    """Those that were planned by the present edition."""


def find_held_devices(
    pods: Iterable[AdoptedPod],
    granted: Mapping[int, Replica] | None,
    revision: str,
    edition: str,
    *,
    back: bool,
    anew: bool,
    copies: Container[int],
) -> HeldDevices:
    """What each copy holds.

    Args:
        pods: Those of the ensemble.
        granted: What was granted last, for this edition; None: nothing, or what came of it failed.
        revision: What its pods are to be.
        edition: What it is planned by.
        back: Whether it goes back to what served before: then what is ready counts for more than what is new.
        anew: Whether what is new counts for nothing while it waits for a node to come.
        copies: Those that take up what their pods hold where what was granted last is lost.
    """
    pods = tuple(pods)
    held = resolve_planned_nodes(granted, pods) if granted is not None else {}
    changing, steady = set[int](), set(held)
    sets: dict[int, dict[tuple[str, str], list[AdoptedPod]]] = defaultdict(lambda: defaultdict(list))
    for pod in pods:
        if pod.serving and pod.copy not in held and (granted is None or pod.copy in copies):
            sets[pod.copy][pod.revision, pod.plan].append(pod)
    for copy, of_copy in sets.items():
        of, own = max(
            of_copy.items(),
            key=lambda one: (
                not anew or all(not d.awaits for pod in one[1] for d in pod.devices),
                one[0][0] == revision,
                back and all(pod.ready for pod in one[1]),
                max(pod.created for pod in one[1]),
                one[0],
            ),
        )
        cells = {(d.node, d.name, member): size for pod in own for d, member, size in pod.running}
        held[copy] = Replica(tuple(d for pod in own for d in pod.devices), cells)
        if of[0] != revision:
            changing.add(copy)
        elif all(pod.edition in ("", edition) for pod in own):
            steady.add(copy)
    return HeldDevices(held, frozenset(changing), frozenset(steady))


def find_stranded_replicas(
    demand: Demand, grant: Grant, pods: Iterable[AdoptedPod]
) -> tuple[frozenset[int], frozenset[Slot]]:
    """Copies without a plan of which something stays, and the devices that they leave all the same.

    One that is being replaced may lose what its new pods hold: the old ones, which are not planned with, serve on.
    """
    lost = demand.numbers - grant.plans.keys() - grant.stranded.keys()
    if not lost:
        return frozenset(grant.stranded), frozenset()
    taken = frozenset((d.node, d.name) for copy in lost & demand.held.keys() for d in demand.held[copy].devices)
    serving = (pod for pod in pods if pod.copy in lost and pod.serving and pod.ready)
    stay = {pod.copy for pod in serving if taken.isdisjoint((d.node, d.name) for d in pod.devices)}
    return frozenset(grant.stranded) | stay, taken


# Replaces planned nodes of a pool by the actual ones once pods are scheduled.


def resolve_planned_nodes(copies: Mapping[int, Replica], pods: Iterable[AdoptedPod]) -> dict[int, Replica]:
    """The copies, with what their pods hold where these are by now.

    Args:
        copies: As they were granted.
        pods: Those of the ensemble.
    """
    if not any(device.awaits for copy in copies.values() for device in copy.devices):
        return dict(copies)
    nodes = {get_pod_group(device): device.node for pod in pods if pod.bound for device in pod.devices}
    return {number: _resolve_replica(copy, nodes) for number, copy in copies.items()}


def _resolve_replica(copy: Replica, nodes: Mapping[str, str]) -> Replica:
    came = {d.node: nodes[get_pod_group(d)] for d in copy.devices if d.awaits and get_pod_group(d) in nodes}
    if not came:
        return copy
    return Replica(
        tuple(_resolve_device(device, came) for device in copy.devices),
        {(came.get(node, node), device, member): size for (node, device, member), size in copy.running.items()},
        copy.plan and _resolve_plan(copy.plan, came),
    )


def _resolve_plan(plan: Plan, came: Mapping[str, str]) -> Plan:
    problem = plan.problem
    companions = {
        (came.get(node, node), name): _resolve_device(d, came) for (node, name), d in problem.companions.items()
    }
    devices = tuple(_resolve_device(device, came) for device in problem.devices)
    return replace(plan, problem=replace(problem, devices=devices, companions=companions, running={}))


def _resolve_device(device: Device, came: Mapping[str, str]) -> Device:
    return replace(device, node=came[device.node], awaits=()) if device.node in came else device


# Device allocation during rolling updates: beside what a copy holds (surge), else in its place.


_MAX_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class RollingAllocation:
    """The allocation of all devices."""

    allocation: Allocation
    frozen: frozenset[ObjectKey]
    """Ensembles for whose new revision there is no room in any way: what they hold is theirs."""


def allocate_rolling(
    requests: Mapping[ObjectKey, tuple[Demand, DeviceRequest]],
    everything: Ledger,
    solve: Solve,
    taken: Iterable[Device],
) -> RollingAllocation:
    """Hand out the devices.

    Copies of an older revision are first planned beside what they hold; where there is no room, on what they hold;
    where that does not do either, what runs is left as it is.

    Args:
        requests: What each ensemble demands, and asks for.
        everything: What the cluster has, with nothing taken from it.
        solve: The planner.
        taken: The devices of all our pods.
    """
    ours = {(d.node, d.name): d for d in taken if d.kind is not DeviceKind.SIMULATED}
    aside = {
        key
        for key, (demand, _) in requests.items()
        if demand.changing and demand.spec.rollout.strategy is not Strategy.RECREATE and not demand.alone
    }
    frozen: set[ObjectKey] = set()
    for _ in range(_MAX_ATTEMPTS):
        asked = [
            _surge_request(demand, request) if key in aside else request
            for key, (demand, request) in requests.items()
            if key not in frozen
        ]
        allocation = allocate(asked, everything, solve, _busy_devices(asked, ours))
        short = {
            key
            for key, (demand, request) in requests.items()
            if key not in frozen and demand.changing - allocation.grants[request.key].plans.keys()
        }
        blocked = {k for k in short - aside if allocation.grants[requests[k][1].key].preempted_by is None}
        if not short & aside and not blocked:
            break
        aside -= short
        frozen |= blocked
    return RollingAllocation(allocation, frozenset(frozen))


def _busy_devices(asked: Iterable[DeviceRequest], ours: Mapping[ObjectKey, Device]) -> tuple[Device, ...]:
    """Devices of our pods that no copy is planned on: of pods that go away, that are replaced, that profile."""
    held = {(d.node, d.name) for request in asked for copy in request.held.values() for d in copy.devices}
    return tuple(device for slot, device in ours.items() if slot not in held)
