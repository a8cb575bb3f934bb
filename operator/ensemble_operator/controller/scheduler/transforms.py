"""Decides how many cores a replica's transforms get, and finds out whether they lack a profile.

The cores are chosen before the devices, so that the ledger can book them like the rest of a pod's overhead. A replica
keeps them until its spec or the transforms' profile changes.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import median_low

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import TRANSFORMS, Candidate, ClusterIndex, MissingProfile
from ensemble_operator.controller.rollout.adoption import AdoptedPod
from ensemble_operator.controller.scheduler.demand import Demand, compute_pod_overhead, get_device_limit
from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS, MILLIS, compute_pod_millis, count_cores
from ensemble_operator.inventory.node import Node
from ensemble_operator.manifests.transform_profiling import PROFILER_RESOURCES, make_transform_pod_name
from ensemble_operator.manifests.transforms import find_transform_profile, get_transform_key
from ensemble_operator.planner import Problem, TransformStage
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import DeviceKind

_TARGET_UTILIZATION = 0.7
"""Of the cores for a stated rate, or for a latency target. The rest keeps queues short."""
_SYSTEM_MILLIS = 1000
"""The CPU of a node that is left to DaemonSets."""


def find_missing_transform_profile(
    spec: EnsembleSpec, table: ProfileTable, cluster: ClusterIndex, namespace: str
) -> tuple[MissingProfile, ...]:
    """Return the profile of an ensemble's transforms, if it has some and `table` lacks it."""
    if not spec.transforms or find_transform_profile(spec, table) is not None:
        return ()
    name = make_transform_pod_name(spec)
    pod = cluster.managed_pods.get(namespace, {}).get(name)
    missing = MissingProfile(
        key=get_transform_key(spec),
        member=TRANSFORMS,
        device=None,
        last_error=cluster.profiling_failures.get(namespace, {}).get(name),
        measuring=pod is not None,
        problem=None if pod is None else pod.problem,
        pod=name,
    )
    return (missing,)


def estimate_transform_profile(
    candidate: Candidate, serving: EnsembleSpec, estimates: Mapping[str, str], measured: ProfileTable
) -> Candidate:
    """Let the profile of the serving transforms stand in for a candidate's. `estimates` are those of `serving`."""
    if not serving.transforms or find_transform_profile(candidate.spec, measured) is not None:
        return candidate
    stand_in = get_transform_key(serving)[0]
    if find_transform_profile(serving, measured) is None:
        stand_in = estimates.get(stand_in, stand_in)
    return replace(candidate, estimates={**candidate.estimates, get_transform_key(candidate.spec)[0]: stand_in})


def needs_gpu_node(left: Ledger, constraints: NodeConstraints) -> bool:
    """Return whether the transforms' profiling pod must tolerate the GPU taint. kube-scheduler chooses its node."""
    for name, node in left.nodes.items():
        is_cpu_node = explain_unschedulable(node, constraints) is None and not constraints.requires_gpu(node)
        if is_cpu_node and left.can_add_pod(name, PROFILER_RESOURCES.cpu_millis, PROFILER_RESOURCES.memory_bytes):
            return False
    return constraints.can_use_gpus


def assign_transform_cores(
    demand: Demand, problem: Problem, max_devices: int | None, nodes: Iterable[Node], pods: Sequence[AdoptedPod]
) -> Problem:
    """Return the problem with the cores that its transforms get in each replica.

    Args:
        max_devices: Overrides the spec's limit of devices per replica.
        nodes: All nodes, including planned ones.
        pods: The ensemble's pods.
    """
    stage = problem.transform
    if stage is None:
        return problem
    size = max_devices if demand.spec.autoscaling is not None else None
    cores = _find_running_cores(demand, stage, size, pods)
    if cores is None:
        usable = [node for node in nodes if explain_unschedulable(node, demand.constraints) is None]
        serving = (pod for pod in pods if pod.serving)
        held = max((pod.transform.cores for pod in serving if pod.transform), default=0)
        devices = get_device_limit(demand.spec, problem, max_devices)
        if all(device.kind is DeviceKind.CPU for device in problem.devices):
            devices = min(devices, demand.default_cpu_devices or devices)
        cores = _limit_to_default_size(demand, problem, devices, _choose_cores(problem, devices, usable, held))
        if demand.constraints.millis is not None and not stage.has_fixed_workers:
            cores = min(cores, _count_quota_cores(demand, problem, devices, pods))
    return replace(problem, transform=replace(stage, cores=cores))


def _find_running_cores(
    demand: Demand, stage: TransformStage, max_devices: int | None, pods: Sequence[AdoptedPod]
) -> int | None:
    """Return the cores of a pod that was planned for this spec, profile and size, or None if there is none."""
    for pod in sorted(pods, key=lambda pod: pod.created):
        running = pod.transform
        if running is None or not pod.serving:
            continue
        is_same_size = max_devices is None or running.devices == max_devices
        is_planned = pod.spec_revision == demand.spec_revision and running.seconds == stage.seconds
        # Other cores would need a new pod.
        is_updated_in_place = pod.pod_revision == demand.updated_pod_revision
        if is_same_size and (is_planned or is_updated_in_place):
            return running.cores
    return None


def _choose_cores(problem: Problem, devices: int, nodes: Sequence[Node], held: int) -> int:
    """Return the cores that keep up with the members, as far as a node has them.

    Args:
        devices: The most devices of a replica.
        held: The cores of the ensemble's present pods, which become free when they are replaced.
    """
    stage = problem.transform
    assert stage is not None
    if stage.has_fixed_workers:
        # Workers that compute the members leave the devices' cores free, and each plan has at least one device.
        computes_members = stage.allows_in_place and _is_on_cpus(problem)
        return stage.workers - 1 if computes_members else stage.workers
    if stage.seconds is None:
        return 0
    types = {name for member in problem.members for name in member.profiles}
    kinds = {device.kind for device in problem.devices if device.type in types}
    wanted = _count_needed_cores(problem, devices, on_cpus=_is_on_cpus(problem))
    gpu_types = types if DeviceKind.GPU in kinds else set()
    available = _count_available_cores(nodes, gpu_types, devices, held)
    if DeviceKind.SIMULATED in kinds:  # no ledger places such a pod, and it has no core otherwise
        available = max(1, available)
    return min(wanted, available)


def _limit_to_default_size(demand: Demand, problem: Problem, devices: int, cores: int) -> int:
    """Return the transforms' cores within the default size of a CPU replica. They also share those of the members."""
    assert problem.transform is not None
    if not demand.default_cpu_devices or problem.transform.has_fixed_workers or not _is_on_cpus(problem):
        return cores
    spare_devices = max(0, demand.default_cpu_devices - devices)
    return min(cores, spare_devices * demand.constraints.cores_per_device)


def _is_on_cpus(problem: Problem) -> bool:
    """Return whether the members have profiles on no other available devices than CPUs."""
    types = {name for member in problem.members for name in member.profiles}
    return {device.kind for device in problem.devices if device.type in types} == {DeviceKind.CPU}


def _count_quota_cores(demand: Demand, problem: Problem, devices: int, pods: Sequence[AdoptedPod]) -> int:
    """Return the cores that the namespace's CPU quota leaves for the transforms of each replica."""
    assert demand.constraints.millis is not None
    overhead, _ = compute_pod_overhead(demand, None)
    # The quota of the present pods becomes free when they are replaced.
    total = demand.constraints.millis + sum(_count_planned_millis(pod) + overhead for pod in pods if pod.running)
    autoscaling = demand.spec.autoscaling
    replicas = demand.spec.replicas if autoscaling is None else autoscaling.min_replicas
    millis = total // max(1, replicas) - overhead

    if demand.spec.can_use_gpus and any(device.kind is DeviceKind.GPU for device in problem.devices):
        has_cpu_members = any(
            DeviceKind.GPU not in demand.spec.get_device_kinds(member) for member in demand.spec.members
        )
    else:
        has_cpu_members = DeviceKind.CPU in demand.constraints.kinds
    if not has_cpu_members:
        return max(0, (millis - devices * GPU_MILLIS) // MILLIS)
    # If the quota is short for both, the members keep half of it, and at least one device.
    device_millis = demand.constraints.cores_per_device * MILLIS
    member_millis = min(devices * device_millis, max(device_millis, millis // 2))
    return max(0, (millis - member_millis) // MILLIS)


def _count_planned_millis(pod: AdoptedPod) -> int:
    """Return the millicores of a pod's devices and transforms."""
    gpus = sum(device.kind is DeviceKind.GPU for device in pod.devices)
    transform_cores = pod.transform.cores if pod.transform else 0
    return compute_pod_millis(sum(map(count_cores, pod.devices)), gpus) + transform_cores * MILLIS


def _count_needed_cores(problem: Problem, devices: int, *, on_cpus: bool) -> int:
    stage = problem.transform
    assert stage is not None and stage.seconds is not None
    objective = problem.objective
    needed = _estimate_row_rate(problem, devices) / (stage.rows or 1) * stage.seconds
    if objective.rate is not None or objective.p99_ms is not None:
        needed /= _TARGET_UTILIZATION
    # Beside CPU members, a fraction of a core comes out of theirs.
    can_share = on_cpus and objective.rate is None
    return math.floor(needed) if can_share else math.ceil(needed)


def _count_available_cores(nodes: Sequence[Node], gpu_types: Container[str], devices: int, held: int) -> int:
    """Return a replica's share of the median node, or fewer cores if no node has so many free."""
    gpu_nodes = []
    for node in nodes:
        if any(device.type in gpu_types for device in node.devices):
            gpu_nodes.append(node)
    if gpu_nodes:
        shares = [_compute_gpu_share(node, devices) for node in gpu_nodes]
    else:
        shares = [_compute_cpu_share(node) for node in nodes]
    free = [(node.cpu_free_millis - GPU_EXCLUSIVE_MILLIS) // MILLIS for node in gpu_nodes or nodes]
    return min(median_low(shares or [0]), max([held, *free]))


def _estimate_row_rate(problem: Problem, devices: int) -> float:
    """Return the objective's rate, or else the rate of so many devices if each member runs where it is fastest."""
    if problem.objective.rate is not None:
        return problem.objective.rate
    seconds = 0.0
    for member in problem.members:
        profiles = (*member.profiles.values(), *member.pairs.values())
        points = (point for profile in profiles for point in profile.points)
        seconds += member.load * min(point.device_seconds / point.batch_size for point in points)
    return devices / seconds


def _compute_gpu_share(node: Node, devices: int) -> int:
    """Return the cores that come with so many GPUs of a node, so that its other GPUs remain usable."""
    gpus = min(devices, len(node.devices))
    all_gpus = len(node.devices) + node.foreign_gpus
    millis = (node.cpu_millis - _SYSTEM_MILLIS) * gpus // all_gpus - GPU_EXCLUSIVE_MILLIS * gpus
    return max(0, millis // MILLIS)


def _compute_cpu_share(node: Node) -> int:
    """Return half of a node's cores. The other half is for CPU devices."""
    return max(0, (node.cpu_millis - _SYSTEM_MILLIS) // MILLIS // 2)
