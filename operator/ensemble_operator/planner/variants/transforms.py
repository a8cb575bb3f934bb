"""Plans an ensemble with transforms, which compete with CPU members for cores (see `model.transforms`)."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import product

from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.planner.model.plan import Plan, rank_by_objective
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.serving import MAX_TRANSFORM_WORKERS
from ensemble_runtime.errors import EnsembleError

_Solve = Callable[[Problem], list[Plan]]
_Evaluate = Callable[[Problem, Mapping[tuple[str, str, str], int]], Plan]
"""Returns the plan of some cells; see `evaluate.given_plan`."""


def solve_with_transforms(problem: Problem, solve: _Solve, evaluate: _Evaluate) -> list[Plan]:
    """Solve the matrix, and leave the CPUs to the transforms where that serves more items.

    Raises:
        EnsembleError: The transforms cannot sustain the objective's rate.
    """
    assert problem.transform is not None
    has_gpu = any(device.kind is DeviceKind.GPU for device in problem.devices)
    if problem.transform.modules and has_gpu:
        plans = _solve_with_modules(problem, solve)
    elif problem.transform.workers_per_gpu:
        plans = _solve_in_one_pod(problem, solve, {DeviceKind.GPU})
    else:
        plans = solve(problem)
    plans = [dataclasses.replace(plan, posed=problem) for plan in plans]
    if _competes_for_cores(plans[0]) and not problem.transform.modules:
        accelerators = tuple(device for device in problem.devices if device.kind is not DeviceKind.CPU)
        without_cpus = dataclasses.replace(problem, devices=accelerators)
        with suppress(EnsembleError):  # some members need the CPUs
            others = [dataclasses.replace(plan, posed=problem) for plan in solve(without_cpus)]
            if others[0].throughput >= plans[0].throughput:
                plans = others
    in_process = _plan_in_process(problem, plans[0], solve, evaluate)
    if in_process is not None:
        return [in_process]
    _check_rate(plans[0])
    return plans


def _solve_with_modules(problem: Problem, solve: _Solve) -> list[Plan]:
    """Return the plans with all modules on GPUs, or else with none. A worker would never call a CPU's cell of one."""
    assert problem.transform is not None
    gpu_types = {device.type for device in problem.devices if device.kind is DeviceKind.GPU}
    on_gpus = []
    on_cpus = []
    for member in problem.members:
        gpu_profiles = {name: profile for name, profile in member.profiles.items() if name in gpu_types}
        cpu_profiles = {name: profile for name, profile in member.profiles.items() if name not in gpu_types}
        is_module = member.name in problem.transform.modules and bool(gpu_profiles)
        on_gpus.append(dataclasses.replace(member, profiles=gpu_profiles) if is_module else member)
        on_cpus.append(dataclasses.replace(member, profiles=cpu_profiles) if is_module else member)
    try:
        unfused = dataclasses.replace(problem, members=tuple(on_gpus), folds=())
        return _solve_in_one_pod(unfused, solve, set(DeviceKind))
    except EnsembleError:
        if not all(member.profiles for member in on_cpus):
            raise
    return solve(dataclasses.replace(problem, members=tuple(on_cpus), folds=()))


def _solve_in_one_pod(problem: Problem, solve: _Solve, kinds: Collection[DeviceKind]) -> list[Plan]:
    """Return the plans of the best node. Only the head has transform workers, so a shard's GPUs would stay idle."""
    devices_by_pod: dict[str, list[Device]] = {}
    for device in problem.devices:
        if device.kind in kinds:
            devices_by_pod.setdefault(get_pod_group(device), []).append(device)
    candidates = []
    errors = []
    with_gpus = [devices for devices in devices_by_pod.values() if _has_gpu(devices)]
    for devices in with_gpus or [list(problem.devices)]:
        try:
            candidates.append(solve(dataclasses.replace(problem, devices=tuple(devices))))
        except EnsembleError as error:
            errors.append(error)
    if not candidates:
        raise errors[0]
    return max(candidates, key=lambda plans: rank_by_objective(plans[0]))


def _has_gpu(devices: Collection[Device]) -> bool:
    return any(device.kind is DeviceKind.GPU for device in devices)


def _plan_in_process(problem: Problem, best: Plan, solve: _Solve, evaluate: _Evaluate) -> Plan | None:
    """Return the plan in which each worker has every member, if the best one uses only CPUs and that is possible."""
    assert problem.transform is not None
    has_only_cpus = all(device.kind is DeviceKind.CPU for device in best.devices)
    if not problem.transform.allows_in_place or not has_only_cpus:
        return None
    if best.shared_time:  # only a cell computes the shared layers of several members once
        return None

    members = problem.members if problem.transform.shares_calls else tuple(map(_keep_smallest_batch, problem.members))
    cpus = tuple(device for device in problem.devices if device.kind is DeviceKind.CPU)
    unfused = dataclasses.replace(problem, devices=cpus, members=members, folds=())
    try:
        found = solve(unfused)[0]
        batch_sizes = {member: batch_size for _, member, batch_size in found.cells}
        pairs = product(found.devices, batch_sizes)
        plan = evaluate(unfused, {(device.node, device.name, name): batch_sizes[name] for device, name in pairs})
        plan = dataclasses.replace(plan, posed=problem, fewest_devices=found.fewest_devices)
        _check_rate(plan)
    except EnsembleError:  # a device cannot hold all members, or only shared batches sustain the rate
        return None
    return plan if plan.is_in_process else None


def _keep_smallest_batch(member: PlanMember) -> PlanMember:
    profiles = {key: dataclasses.replace(each, points=each.points[:1]) for key, each in member.profiles.items()}
    return dataclasses.replace(member, profiles=profiles)


def _competes_for_cores(plan: Plan) -> bool:
    """Return whether a plan with GPUs also runs members on cores that its transforms need."""
    transform = plan.transform
    assert transform is not None
    has_accelerator = any(device.kind is not DeviceKind.CPU for device in plan.devices)
    is_short_of_cores = transform.shared_cores > 0 and transform.capacity < transform.member_rate
    return transform.stage.is_local and has_accelerator and is_short_of_cores


def _check_rate(plan: Plan) -> None:
    transform = plan.transform
    assert transform is not None
    row_rate = plan.open_problem.objective.rate
    if row_rate is None:
        return
    rate = row_rate / (transform.stage.rows or 1)
    sustained = transform.find_max_rate()
    if rate > sustained:
        cores = transform.cores + transform.shared_cores
        raise EnsembleError(
            f"objective.rate: got {rate:,.4g} items/s, but transform {transform.stage.name} sustains {sustained:,.4g} "
            f"on {cores} core{'' if cores == 1 else 's'}; lower the rate, add replicas, or use more cores and raise "
            "`serving.transformWorkers`"
        )


def describe_transform_bottleneck(plan: Plan) -> str | None:
    """Name the transforms and the remedy if they limit a plan's throughput, or return None."""
    transform = plan.transform
    if transform is None or not transform.is_bottleneck:
        return None
    stage = transform.stage
    cores = min(math.ceil(transform.member_rate * (stage.seconds or 0.0)), MAX_TRANSFORM_WORKERS)
    is_limited_by_spec = stage.has_fixed_workers or not stage.is_local
    remedy = f", with `serving.transformWorkers: {cores}`" if is_limited_by_spec else ""
    return (
        f"transform {stage.name}; the members sustain {transform.member_rate:,.0f} items/s, so give it up to "
        f"{cores} core{'' if cores == 1 else 's'} of its own{remedy}"
    )
