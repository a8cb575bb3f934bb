"""Plans an ensemble with transforms, which compete with CPU members for cores (see `model.transforms`)."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from contextlib import suppress

from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.serving import MAX_TRANSFORM_WORKERS
from ensemble_runtime.errors import EnsembleError


def solve_with_transforms(problem: Problem, solve: Callable[[Problem], list[Plan]]) -> list[Plan]:
    """Solve the matrix, and leave the CPUs to the transforms where that serves more items.

    Raises:
        EnsembleError: The transforms cannot sustain the objective's rate.
    """
    plans = [dataclasses.replace(plan, posed=problem) for plan in solve(problem)]
    if _competes_for_cores(plans[0]):
        accelerators = tuple(device for device in problem.devices if device.kind is not DeviceKind.CPU)
        without_cpus = dataclasses.replace(problem, devices=accelerators)
        with suppress(EnsembleError):  # some members need the CPUs
            others = [dataclasses.replace(plan, posed=problem) for plan in solve(without_cpus)]
            if others[0].throughput >= plans[0].throughput:
                plans = others
    _check_rate(plans[0])
    return plans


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
