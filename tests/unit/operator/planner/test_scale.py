from __future__ import annotations

from types import ModuleType

import numpy as np
import pytest

from ensemble_operator.planner import Problem
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.model.simplex import solve_throughput_lp
from ensemble_operator.planner.model.throughput import solve_steady_state
from ensemble_operator.planner.solve import make_plan


@pytest.mark.lengthy
def test_large_cluster_plan_is_close_to_bound(cases: ModuleType) -> None:
    random = np.random.default_rng(0)
    kinds = ("fast-40g", "middle-24g", "slow-16g")
    types = [kinds[k] for k in random.integers(0, 3, 200) for _ in range(5)]
    problem = Problem(cases.devices(types, per_node=5), cases.members(random, random.uniform(1, 14, 100).tolist()))
    plan = make_plan(problem)
    assert plan.gap < 0.02
    assert build_instance(problem).fits(build_instance(problem).matrix(plan.matrix))
    # Shards are few: each member's cells span fewer nodes than with a scattered placement.
    spans = len({(device.node, member) for device, member, _ in plan.cells})
    assert spans < 0.5 * len(plan.cells)


def test_aggregating_identical_devices_preserves_steady_state(cases: ModuleType) -> None:
    random = np.random.default_rng(1)
    problem = Problem(cases.devices(["fast-40g"] * 25 + ["slow-16g"] * 15), cases.members(random, [2.0] * 6))
    instance = build_instance(problem)
    matrix = np.where(random.random((40, 6)) < 0.3, 1, 0).astype(np.int16)
    matrix[:6] = np.eye(6, dtype=np.int16)
    matrix[10:20] = matrix[9]
    rows, columns = np.nonzero(matrix)
    cost = instance.seconds[instance.type_of[rows], columns, 0]
    whole = solve_throughput_lp(rows, columns, cost, np.ones(40), np.ones(40), 6)
    together = solve_steady_state(instance, matrix)
    assert np.isclose(together.seconds, whole.seconds)
    assert np.allclose(np.bincount(together.cell_member, together.work), 1)
    assert (np.bincount(together.cell_device, together.busy) <= 1 + 1e-9).all()
