"""Accounts for the rows in flight, which the linear program of `model.throughput` assumes to be unlimited.

A row stays in flight until its slowest cell has finished it. By Little's law, N rows in flight and batches of up to L
seconds sustain N / L rows per second. N is the capacity of the queue. If outputs are merged in order, N is the window
of one item, which cannot move past an unfinished row.

A slow cell can therefore lower the rate. The planner then solves the problem again without the slowest batches.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from ensemble_operator.api.objective import Goal
from ensemble_operator.planner.model.plan import Plan, rank_by_objective, round_off_noise
from ensemble_operator.planner.model.problem import PlanMember, Problem
from ensemble_operator.planner.variants.solver import Solver, try_solve
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config.capacity.sizes import count_window_rows

_MIN_GAIN = 1.03
"""Cells whose batches outlast the window delay requests, so they must raise the rate by this factor."""
_TOLERANCE = 1e-6


def solve_without_slow_cells(problem: Problem, solve: Solver, evaluate: Callable[[Problem, Plan], Plan]) -> list[Plan]:
    """Return the plans of a problem, best first, at the rates that its rows in flight allow.

    Args:
        problem: A problem without open choices.
        solve: Solves a problem as if any number of rows could be in flight.
        evaluate: Evaluates a plan's cells for another problem, and applies `limit_rate`.
    """
    # 1. Plan with all cells. Usually no batch outlasts the window, and that plan stands.
    unlimited = solve(problem)
    plans = [limit_rate(plan) for plan in unlimited]
    if not _has_slow_cells(unlimited[0]) or _is_running(plans[0]):
        return plans

    def solve_within(max_seconds: float) -> list[Plan]:
        restricted, _ = try_solve(_drop_slow_batches(problem, max_seconds), solve)
        return [dataclasses.replace(evaluate(problem, x), fewest_devices=x.fewest_devices) for x in restricted]

    # 2. Plan without the batches that outlast the window.
    limits = _list_batch_limits(unlimited[0])
    if not limits:
        return plans
    without_slow_cells = solve_within(limits[0])

    # 3. Slower batches add capacity until the rows in flight limit the rate. Find that point by bisection.
    limits = limits[1:] if plans[0].limiting_rows else []
    while limits:
        middle = len(limits) // 2
        candidates = solve_within(limits[middle])
        plans += candidates
        is_too_slow = bool(candidates) and candidates[0].limiting_rows is not None
        limits = limits[:middle] if is_too_slow else limits[middle + 1 :]

    # 4. Keep slow cells only for a clear gain.
    ranked = [(_rank_plan(plan, _MIN_GAIN), plan) for plan in without_slow_cells]
    ranked += [(_rank_plan(plan, 1.0), plan) for plan in plans]
    ranked.sort(key=lambda entry: entry[0], reverse=True)
    return list({plan.digest: plan for _, plan in ranked}.values())


def limit_rate(plan: Plan) -> Plan:
    """Return the plan at the rate that its rows in flight allow, if that is below the rate of its devices."""
    queue = plan.problem.queue
    if queue is None:
        return plan
    rows = _count_window(plan) if queue.is_ordered else queue.rows * queue.gateways
    rate = rows / _find_slowest_batch(plan)
    if rate >= plan.rate * (1 - _TOLERANCE):
        return plan
    utilization = rate / plan.rate
    return dataclasses.replace(
        plan,
        rate=rate,
        limiting_rows=rows,
        shares=tuple(tuple(round_off_noise(share * utilization) for share in row) for row in plan.shares),
        baseline_rate=min(plan.baseline_rate, rate),
        goodput=None if plan.goodput is None else min(plan.goodput, rate),
    )


def describe_row_bottleneck(plan: Plan) -> str | None:
    """Name the rows in flight if they limit a plan's throughput, or return None."""
    if plan.limiting_rows is None:
        return None
    return f"the {plan.limiting_rows:,} rows in flight, which do not keep all devices busy; see `serving.queueRows`"


def _has_slow_cells(plan: Plan) -> bool:
    """Return whether a batch takes longer than all devices need for a window, and the objective suffers from that."""
    if plan.problem.queue is None:
        return False
    if plan.problem.objective.goal is not Goal.THROUGHPUT:  # these goals already weigh latency or the device count
        return limit_rate(plan).limiting_rows is not None
    return _find_slowest_batch(plan) > _count_window(plan) / plan.rate * (1 + _TOLERANCE)


def _is_running(plan: Plan) -> bool:
    """Return whether these cells already serve. They stay, so that an upgrade of the operator restarts no pod."""
    cells = {(device.node, device.name, member): batch_size for device, member, batch_size in plan.cells}
    return cells == plan.problem.running


def _rank_plan(plan: Plan, rate_factor: float) -> tuple[float, ...]:
    """Return a sort key; higher is better. For the goal Throughput, the rate counts `rate_factor` times."""
    objective = plan.problem.objective
    if objective.goal is Goal.THROUGHPUT:
        return (rate_factor * plan.rate,)
    sustained_rate = min(plan.rate, objective.rate or 0.0)
    return sustained_rate, *rank_by_objective(plan)


def _count_window(plan: Plan) -> int:
    """Return the rows that a large item has in flight. They are also about the fewest that keep all cells busy."""
    assert plan.problem.queue is not None
    batch_rows = max(sum(column) for column in zip(*plan.matrix, strict=True))
    return count_window_rows(batch_rows, plan.problem.queue.rows)


def _compute_batch_seconds(problem: Problem, member: PlanMember, point: Point) -> float:
    """Return the time for which a batch keeps the ensemble's rows in flight."""
    assert problem.queue is not None
    # The profile of a fused member holds only its share of the group's time.
    group_size = next((len(group) for group in problem.folded if member.name in group), 1)
    # In a cascade few rows wait for a late member, but in an ordered merge the others wait for those few.
    waiting_share = 1.0 if problem.queue.is_ordered else member.load
    return point.whole_seconds * group_size * waiting_share


def _find_slowest_batch(plan: Plan) -> float:
    """Return the longest `_compute_batch_seconds` of a plan's cells."""
    members = {member.name: member for member in plan.problem.members}
    slowest = 0.0
    for device_type, name, batch_size in {(device.type, name, size) for device, name, size in plan.cells}:
        point = members[name].profiles[device_type].at(batch_size)
        assert point is not None
        slowest = max(slowest, _compute_batch_seconds(plan.problem, members[name], point))
    return slowest


def _list_batch_limits(plan: Plan) -> list[float]:
    """Return ascending limits on the batch time that rule out the plan's slowest cell, and leave every member a batch.

    The first is the time in which the plan's devices compute a window, if every member has a batch that short.
    """
    problem = plan.problem
    device_types = {device.type for device in problem.devices}
    first = _count_window(plan) / plan.rate
    times: set[float] = set()
    for member in problem.members:
        profiles = [profile for type_, profile in member.profiles.items() if type_ in device_types]
        own_times = [_compute_batch_seconds(problem, member, point) for each in profiles for point in each.points]
        first = max(first, min(own_times))
        times.update(own_times)
    slowest = _find_slowest_batch(plan)
    return sorted(seconds for seconds in {first, *times} if first <= seconds < slowest)


def _drop_slow_batches(problem: Problem, max_seconds: float) -> Problem:
    """Return the problem without the profile points whose batches take longer."""
    members = []
    for member in problem.members:
        profiles = {}
        for device_type, profile in member.profiles.items():
            points = tuple(x for x in profile.points if _compute_batch_seconds(problem, member, x) <= max_seconds)
            if points:
                profiles[device_type] = dataclasses.replace(profile, points=points)
        members.append(dataclasses.replace(member, profiles=profiles))
    return dataclasses.replace(problem, members=tuple(members))
