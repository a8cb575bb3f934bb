"""Turns a scored matrix into a plan."""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance
from ensemble_operator.planner.model.plan import Plan
from ensemble_operator.planner.model.score import Scored


def finish(instance: Instance, best: Scored, baseline_rate: float, bound: float) -> Plan:
    """Build the plan for a scored matrix."""
    problem, state = instance.problem, best.steady
    at = np.asarray(instance.device_order)[state.cell_device], np.asarray(instance.member_order)[state.cell_member]
    member = int(np.argmax(state.member_price))
    hosts = state.cell_device[state.cell_member == member]  # break ties in favor of a device that runs the member
    device = int(hosts[np.argmax(state.device_price[hosts])])
    shares, work = np.zeros(instance.shape), np.zeros(instance.shape)
    shares[at], work[at] = state.busy, state.work
    return Plan(
        problem=problem,
        matrix=instance.batches(best.matrix),
        shares=_round_matrix(shares),
        work=_round_matrix(work),
        rate=state.rate,
        bound=max(bound, state.rate),
        baseline_rate=baseline_rate,
        bottleneck=instance.devices[device].name,
        bottleneck_member=problem.members[instance.member_order[member]].name,
    )


def _round_matrix(values: Floats) -> tuple[tuple[float, ...], ...]:
    """Round to nine significant digits, so that floating-point noise does not make equal plans differ."""
    return tuple(tuple(float(f"{value:.9g}") for value in row) for row in values.tolist())
