"""The demand of an ensemble for devices, and the request that follows from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.placement import DevicePinning
from ensemble_operator.api.rollout import Mode, Preemption, Replan, Strategy
from ensemble_operator.controller.cluster_state import ObjectKey
from ensemble_operator.controller.records import EnsembleRecord
from ensemble_operator.controller.request import DeviceRequest, Replica
from ensemble_operator.inventory.constraints import NodeAffinity, NodeConstraints
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS
from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, TORCH_BYTES, compute_extra_gateway_millis
from ensemble_operator.planner.problem import Problem
from ensemble_runtime.config import DeviceKind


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
