"""Upper bounds on the rate: the LP relaxation, the integer program itself, and weak duality.

Allocation is a mixed-integer program. For each device, member and option, a binary variable selects the cell and a
continuous variable holds its share of the device's time. Memory constrains the former and time the latter. The rate is
that of the slowest member. With measured interference, a device's time capacity depends on the co-located members, so
the programs give every device the best factor of its type and remain upper bounds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, compute_penalty
from ensemble_operator.planner.model.throughput import compute_time_capacity

_DEVICE_TIE_BREAK = 1e-3
"""Cost added per device, relative to the highest price, so that fewer devices win at equal price."""


@dataclass(frozen=True, slots=True)
class Relaxation:
    """The LP relaxation, with fractional cells and devices aggregated by type. It is fast at any size."""

    bound: float
    """Upper bound on the rate, in rows per second."""
    time: Floats
    """(T, M) number of devices of each type that each member keeps busy."""


@dataclass(frozen=True, slots=True)
class IntegerSolution:
    """The result of the integer program within its node limit."""

    matrix: Matrix | None
    bound: float
    """Upper bound on the rate, in rows per second."""


class _Cells(NamedTuple):
    """The N possible cells of a program. A group is one device, or all devices of a type."""

    group: Ints
    type_: Ints
    member: Ints
    option: Ints


@dataclass(frozen=True)
class _Program:
    """A program whose variables are N cell indicators, N time shares, and the rate, which it maximizes."""

    coefficients: Any
    """The sparse constraint matrix."""
    lower: Floats
    upper: Floats
    group_of_row: Ints
    """The group of each of the first constraints, whose upper limits are proportional to the size of the group."""
    max_values: Floats
    rate_unit: float
    """Rows per second in one unit of the rate variable, which keeps the coefficients near 1."""

    def solve(self, *, is_integral: bool, options: dict[str, float]) -> Any:
        """Return SciPy's result, whose objective is the negated rate variable."""
        from scipy.optimize import Bounds, LinearConstraint, milp

        variables = len(self.max_values)
        cost = np.zeros(variables)
        cost[-1] = -1.0
        integrality = np.zeros(variables)
        integrality[: variables // 2] = is_integral
        return milp(
            cost,
            constraints=LinearConstraint(self.coefficients, self.lower, self.upper),
            bounds=Bounds(np.zeros(variables), self.max_values),
            integrality=integrality,
            options=options,
        )


def solve_relaxation(instance: Instance) -> Relaxation:
    """Solve the LP relaxation, whose rate no matrix can exceed. This is the bound that a plan reports.

    Raises:
        ValueError: The members do not fit in memory even with fractional cells.
    """
    cells = _list_cells_by_type(instance)
    time_capacity = compute_max_time_capacity(instance) * instance.counts
    program = _build_program(instance, cells, instance.counts.astype(np.float64), time_capacity)
    result = program.solve(is_integral=False, options={})
    if result.x is None:
        raise ValueError("the relaxation has no solution")
    time_shares = result.x[len(cells.group) : -1]
    time = np.zeros(instance.options.shape)
    np.add.at(time, (cells.type_, cells.member), time_shares)
    return Relaxation(float(-result.fun * program.rate_unit), time)


def solve_integer_program(instance: Instance, *, node_limit: int, gap: float = 1e-4) -> IntegerSolution:
    """Solve the integer program, which gives the optimum of small instances.

    Args:
        instance: The problem. Its node and move costs are ignored.
        node_limit: Maximum branch-and-bound nodes. If it is reached, the bound may exceed the optimum.
        gap: Relative gap at which a solution counts as optimal.

    Returns:
        The best matrix found, and an upper bound.
    """
    cells = _list_cells_by_device(instance)
    time_capacity = compute_max_time_capacity(instance)[instance.type_of]
    program = _build_program(instance, cells, np.ones(len(instance.type_of)), time_capacity)
    result = program.solve(is_integral=True, options={"mip_rel_gap": gap, "node_limit": node_limit})
    bound = math.inf if result.mip_dual_bound is None else float(-result.mip_dual_bound * program.rate_unit)
    if result.x is None:
        return IntegerSolution(None, bound)
    is_chosen = result.x[: len(cells.group)] > 0.5
    matrix = np.zeros(instance.shape, np.int16)
    matrix[cells.group[is_chosen], cells.member[is_chosen]] = cells.option[is_chosen] + 1
    return IntegerSolution(matrix if instance.fits(matrix) else None, bound)


def bound_device_counts(instance: Instance, rate: float) -> Ints | None:
    """Return the smallest device counts by type, shape (T,), at which the relaxation reaches `rate`, or None.

    If devices have prices, the total price is minimized instead. The result is a lower bound: a search must confirm
    that a plan reaches the rate on these devices.
    """
    from scipy.optimize import Bounds, LinearConstraint, milp
    from scipy.sparse import coo_array, hstack

    types = len(instance.counts)
    cells = _list_cells_by_type(instance)
    program = _build_program(instance, cells, np.ones(types), compute_max_time_capacity(instance))

    # The device counts become further variables: `usage <= limit` turns into `usage - limit * count <= 0`.
    rows = np.arange(len(program.group_of_row))
    count_columns = coo_array((-program.upper[rows], (rows, program.group_of_row)), shape=(len(program.upper), types))
    upper = program.upper.copy()
    upper[rows] = 0.0

    max_price = float(instance.price.max(initial=0.0))
    device_cost = instance.price / max_price + _DEVICE_TIE_BREAK if max_price else np.ones(types)
    first_count = len(program.max_values)
    min_values = np.zeros(first_count + types)
    min_values[first_count - 1] = rate / program.rate_unit
    result = milp(
        np.concatenate([np.zeros(first_count), device_cost]),
        constraints=LinearConstraint(hstack([program.coefficients, count_columns]).tocsr(), program.lower, upper),
        bounds=Bounds(min_values, np.concatenate([np.full(first_count, np.inf), instance.counts])),
        integrality=np.concatenate([np.zeros(first_count), np.ones(types)]),
    )
    if result.x is None:
        return None
    counts: Ints = np.round(result.x[first_count:]).astype(np.int64)
    return counts


def bound_score(instance: Instance, current: ScoredMatrix, matrix: Matrix) -> float:
    """Bound a matrix's score from above by weak duality, with the dual prices of `current`. It takes microseconds."""
    price = current.steady.device_price
    devices, members = np.nonzero(matrix)
    cell_cost = instance.seconds[instance.type_of[devices], members, matrix[devices, members] - 1] * price[devices]
    member_cost = np.full(matrix.shape[1], np.inf)
    np.minimum.at(member_cost, members, cell_cost)
    device_value = compute_time_capacity(instance, matrix) * price if instance.has_interference else price
    total_value = float(device_value.sum())
    min_seconds = float(member_cost.sum()) / total_value if total_value > 0 else 0.0
    if min_seconds > 0:
        return -math.log(min_seconds) - compute_penalty(instance, matrix)
    return math.inf


def compute_max_time_capacity(instance: Instance) -> Floats:
    """Return the maximum time capacity of each device type over all co-locations, shape (T,)."""
    pair_factors = np.triu(instance.factor, 1)
    capacity: Floats = np.maximum(1.0, pair_factors.max(axis=(1, 2)))
    return capacity


def _list_cells_by_type(instance: Instance) -> _Cells:
    is_option = np.arange(instance.seconds.shape[2]) < instance.options[..., None]
    has_devices = instance.counts > 0
    types, members, options = np.nonzero(is_option & has_devices[:, None, None])
    return _Cells(types, types, members, options)


def _list_cells_by_device(instance: Instance) -> _Cells:
    is_option = np.arange(instance.seconds.shape[2]) < instance.options[..., None]
    devices, members, options = np.nonzero(is_option[instance.type_of])
    return _Cells(devices, instance.type_of[devices], members, options)


def _build_program(instance: Instance, cells: _Cells, group_size: Floats, time_capacity: Floats) -> _Program:
    """Build the program for groups with the given device counts and total time capacities."""
    from scipy.sparse import coo_array, vstack

    groups = len(group_size)
    members = instance.shape[1]
    count = len(cells.group)
    indicators = np.arange(count)
    time_shares = count + indicators
    rate = np.full(members, 2 * count)
    ones = np.ones(count)

    speed = 1.0 / instance.seconds[cells.type_, cells.member, cells.option]
    max_speed = np.zeros(members)
    np.maximum.at(max_speed, cells.member, speed * time_capacity[cells.group])
    rate_unit = float(max_speed.min())
    memory_share = instance.memory[cells.type_, cells.member, cells.option] / instance.capacity[cells.type_]
    # A slot is an entry of the matrix: a group and a member.
    slots, slot_of_cell = np.unique(cells.group * members + cells.member, return_inverse=True)
    group_of_slot = slots // members

    blocks: list[Any] = []
    lower: list[Floats] = []
    upper: list[Floats] = []

    def constrain(
        height: int, *terms: tuple[Ints, Ints, Floats], low: float = -np.inf, high: Floats | float = np.inf
    ) -> None:
        """Add `height` constraints. Each term holds constraint indices, variables and coefficients."""
        rows, columns, values = map(np.concatenate, zip(*terms, strict=True))
        blocks.append(coo_array((values, (rows, columns)), shape=(height, 2 * count + 1)))
        lower.append(np.broadcast_to(low, height))
        upper.append(np.broadcast_to(high, height))

    # The cells of a group fit into its memory and its time.
    constrain(groups, (cells.group, indicators, memory_share), high=group_size)
    constrain(groups, (cells.group, time_shares, ones), high=time_capacity)
    # A device has at most one cell of each member, and every member has a cell.
    constrain(len(slots), (slot_of_cell, indicators, ones), high=group_size[group_of_slot])
    constrain(members, (cells.member, indicators, ones), low=1.0)
    # Only a selected cell gets time.
    constrain(count, (indicators, indicators, -ones), (indicators, time_shares, ones), high=0.0)
    # Every member sustains the rate.
    throughput = (cells.member, time_shares, speed / rate_unit)
    constrain(members, throughput, (np.arange(members), rate, -np.ones(members)), low=0.0)

    return _Program(
        coefficients=vstack(blocks).tocsr(),
        lower=np.concatenate(lower),
        upper=np.concatenate(upper),
        group_of_row=np.concatenate([np.arange(groups), np.arange(groups), group_of_slot]),
        max_values=np.concatenate([group_size[cells.group], group_size[cells.group], [np.inf]]),
        rate_unit=rate_unit,
    )
