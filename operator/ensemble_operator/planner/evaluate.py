"""Turns a matrix into a plan, whether the search found it or the caller supplies its cells."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.latency.prediction import Prediction, predict_performance
from ensemble_operator.planner.model.instance import Floats, Instance, build_instance
from ensemble_operator.planner.model.plan import Plan, round_off_noise
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.model.simplex import SteadyState
from ensemble_operator.planner.search.baseline import build_baseline
from ensemble_operator.planner.search.bound import solve_relaxation
from ensemble_operator.planner.variants.cascades import choose_stages_for_cells
from ensemble_operator.planner.variants.fusion import choose_fusion_for_cells
from ensemble_operator.planner.variants.rows_in_flight import limit_rate
from ensemble_runtime.errors import ManifestError


def given_plan(problem: Problem, cells: Mapping[tuple[str, str, str], int]) -> Plan:
    """Evaluate the given cells, such as the running ones, as a plan.

    Args:
        cells: (node, device, member) -> batch size.

    Raises:
        ManifestError: A cell has an unknown device or member or an unprofiled batch size, or a member has no cell.
        OutOfMemoryError: The members do not fit on the current devices.
    """
    if problem.open_stages is not None:
        plan = choose_stages_for_cells(problem, lambda variant: given_plan(variant, cells))
    elif problem.folds:
        plan = choose_fusion_for_cells(problem, cells, lambda variant: given_plan(variant, cells))
    else:
        plan = limit_rate(_evaluate_batches(problem, _tabulate_cells(problem, cells)))
    return dataclasses.replace(plan, posed=problem)


def build_plan(instance: Instance, scored: ScoredMatrix, baseline_rate: float, bound: float) -> Plan:
    """Build the plan for a scored matrix."""
    state = scored.steady
    member = int(np.argmax(state.member_price))
    # Among devices with equal prices, the bottleneck should be one that runs the member.
    hosts = state.cell_device[state.cell_member == member]
    device = int(hosts[np.argmax(state.device_price[hosts])])
    return Plan(
        problem=instance.problem,
        matrix=instance.batches(scored.matrix),
        shares=_arrange_cell_values(instance, state, state.busy),
        work=_arrange_cell_values(instance, state, state.work),
        rate=state.rate,
        bound=max(bound, state.rate),
        baseline_rate=baseline_rate,
        bottleneck=instance.devices[device].name,
        bottleneck_member=instance.members[member].name,
    )


def build_predicted_plan(prediction: Prediction, baseline_rate: float, bound: float) -> Plan:
    """Build the plan for a matrix, with the figures that its objective adds."""
    return dataclasses.replace(
        build_plan(prediction.instance, prediction.end, baseline_rate, bound),
        p99_seconds=prediction.p99_seconds,
        goodput=prediction.goodput,
        fewest_devices=prediction.fewest_devices,
    )


def _evaluate_batches(problem: Problem, batches: list[list[int]]) -> Plan:
    # The baseline and the bound come from the instance that the search uses, so that they equal its figures.
    instance = build_instance(problem)
    baseline = score_matrix(instance, build_baseline(instance))
    bound = solve_relaxation(instance).bound
    with_every_batch = build_instance(problem, every_batch=True)
    scored = score_matrix(with_every_batch, with_every_batch.matrix(batches))
    return build_predicted_plan(predict_performance(with_every_batch, scored), baseline.steady.rate, bound)


def _tabulate_cells(problem: Problem, cells: Mapping[tuple[str, str, str], int]) -> list[list[int]]:
    """Validate the cells, and return their batch sizes by device and member, in the problem's order."""
    rows = {(device.node, device.name): row for row, device in enumerate(problem.devices)}
    columns = {member.name: column for column, member in enumerate(problem.members)}
    batches = [[0] * len(columns) for _ in rows]
    for (node, device, member), size in cells.items():
        row = rows.get((node, device))
        column = columns.get(member)
        if row is None or column is None or not _can_run(problem.devices[row], problem.members[column], size):
            raise ManifestError(f"member '{member}' has no profile for batch size {size} on {node}/{device}")
        batches[row][column] = size
    served = {member for _, _, member in cells}
    unserved = [member for member in columns if member not in served]
    if unserved:
        raise ManifestError(f"no cell serves {', '.join(unserved)}")
    return batches


def _can_run(device: Device, member: PlanMember, batch_size: int) -> bool:
    profile = member.profiles.get(device.type)
    point = profile.at(batch_size) if profile else None
    return point is not None and point.memory_bytes <= device.memory_bytes


def _arrange_cell_values(instance: Instance, state: SteadyState, values: Floats) -> tuple[tuple[float, ...], ...]:
    """Arrange one value per cell by device and member, in the problem's order."""
    rows = np.asarray(instance.device_order)[state.cell_device]
    columns = np.asarray(instance.member_order)[state.cell_member]
    table = np.zeros(instance.shape)
    table[rows, columns] = values
    return tuple(tuple(round_off_noise(value) for value in row) for row in table.tolist())
