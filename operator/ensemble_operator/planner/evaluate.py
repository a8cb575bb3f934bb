"""Evaluates a given matrix, such as the running one, as a plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from ensemble_operator.planner.finish import finish
from ensemble_operator.planner.model.instance import build
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.problem import Problem
from ensemble_operator.planner.model.score import score
from ensemble_operator.planner.objectives import evaluate
from ensemble_operator.planner.search.baseline import baseline
from ensemble_operator.planner.search.bound import relaxed
from ensemble_operator.planner.search.worst_fit import pack
from ensemble_operator.planner.variants.cascades import best_for
from ensemble_operator.planner.variants.fusion import evaluate_cells
from ensemble_runtime.errors import ManifestError


def given_plan(problem: Problem, cells: Mapping[tuple[str, str, str], int]) -> Plan:
    """Evaluate the given cells as a plan.

    Args:
        cells: (node, device, member) -> batch size.

    Raises:
        ManifestError: A cell has an unknown device or member or an unprofiled batch size, or a member has no cell.
        OutOfMemoryError: The members do not fit on the current devices.
    """
    return dataclasses.replace(_evaluate_given(problem, cells), posed=problem)


def _evaluate_given(problem: Problem, cells: Mapping[tuple[str, str, str], int]) -> Plan:
    if problem.open_stages is not None:
        return best_for(problem, lambda staged: given_plan(staged, cells))
    if problem.folds:
        return evaluate_cells(problem, cells, lambda one: given_plan(one, cells))
    places = {(device.node, device.name): i for i, device in enumerate(problem.devices)}
    columns = {member.name: i for i, member in enumerate(problem.members)}
    batches = [[0] * len(columns) for _ in places]
    for (node, device, member), size in cells.items():
        row, column = places.get((node, device)), columns.get(member)
        if row is None or column is None or size not in _valid_batch_sizes(problem, row, column):
            raise ManifestError(f"member '{member}' has no profile for batch size {size} on {node}/{device}")
        batches[row][column] = size
    if unserved := [name for name, column in columns.items() if not any(row[column] for row in batches)]:
        raise ManifestError(f"no cell serves {', '.join(unserved)}")
    instance, whole = build(problem, every_batch=True), build(problem)
    base = score(whole, baseline(whole, pack(whole)))
    end = score(instance, instance.matrix(batches))
    plan = finish(instance, end, base.steady.rate, relaxed(whole).bound)
    result = evaluate(instance, end)
    return dataclasses.replace(plan, p99_seconds=result.p99_seconds, goodput=result.goodput)


def _valid_batch_sizes(problem: Problem, row: int, column: int) -> set[int]:
    device = problem.devices[row]
    profile = problem.members[column].profiles.get(device.type)
    points = profile.points if profile else ()
    return {point.batch_size for point in points if point.memory_bytes <= device.memory_bytes}
