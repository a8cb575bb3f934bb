"""A primal simplex solver for the linear program that `throughput` describes.

It works on a condensed dictionary. One cell per member is eliminated, which leaves cells - members + 1 columns,
typically 10 to 20. The search solves thousands of such programs, and uses the dual prices to prune moves.
`benchmarks/results/simplex.md` compares the planning time with SciPy's HiGHS.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Ints

_EPSILON = 1e-11
_DANTZIG_PIVOTS_PER_ROW = 5
"""Longer runs result from degenerate pivots, and continue with Bland's rule, which cannot cycle."""
_MAX_PIVOTS_PER_ROW = 50


@dataclass(frozen=True, slots=True)
class SteadyState:
    """The steady state of a matrix. N cells in row-major order of the matrix, D devices (or groups), M members."""

    seconds: float
    """Minimum time per row; the rate is its inverse."""
    cell_device: Ints
    cell_member: Ints
    work: Floats
    """(N,) fraction of the member's rows that the cell processes; sums to 1 for each member."""
    busy: Floats
    """(N,) fraction of time that the cell is busy."""
    device_price: Floats
    """(D,) dual price: the fraction of the time per row saved by one more unit of device time; 0 if not saturated."""
    member_price: Floats
    """(M,) seconds per row that the member accounts for; sums to `seconds`."""

    @property
    def rate(self) -> float:
        """Rows per second that every member sustains."""
        return 1.0 / self.seconds

    @property
    def work_matrix(self) -> Floats:
        """(D, M) `work` by device and member."""
        work = np.zeros((len(self.device_price), len(self.member_price)))
        work[self.cell_device, self.cell_member] = self.work
        return work

    @property
    def utilization(self) -> Floats:
        """(D,) fraction of time that each device is busy."""
        return np.asarray(np.bincount(self.cell_device, self.busy, len(self.device_price)), np.float64)


class _Program(NamedTuple):
    """The arguments of `solve_throughput_lp`."""

    device: Ints
    member: Ints
    cost: Floats
    capacity: Floats
    group_size: Floats
    members: int
    capped: Ints
    """The cells that need a constraint of their own, because their device's capacity exceeds full time."""


class _Dictionary(NamedTuple):
    """The basic variables as affine functions of the non-basic ones.

    The variables are the cells' work (0..N-1), the devices' slack (N..N+D-1), a slack for each capped cell, and T.
    """

    table: Floats
    """One row per basic variable. Column 0 is the constant, and column j + 1 belongs to `nonbasic[j]`."""
    basic: Ints
    nonbasic: Ints


def solve_throughput_lp(
    device: Ints, member: Ints, cost: Floats, capacity: Floats, group_size: Floats, members: int
) -> SteadyState:
    """Solve the steady state of a list of cells.

    Args:
        device: (N,) device, or group of identical devices, of each cell.
        member: (N,) member of each cell; each member has at least one.
        cost: (N,) seconds per row of each cell.
        capacity: (D,) time capacity of each device or group.
        group_size: (D,) number of devices in each group, which caps the busy time of each of its cells.
        members: Number of members.

    Returns:
        The optimum and its dual prices.
    """
    capped = np.flatnonzero(capacity[device] > group_size[device] * (1 + 1e-9))
    program = _Program(device, member, cost, capacity, group_size, members, capped)
    dictionary = _build_dictionary(program, _choose_initial_basis(program))
    objective_row = _run_simplex(dictionary)
    return _read_solution(program, dictionary, objective_row)


def _choose_initial_basis(program: _Program) -> Ints:
    """Choose each member's initial basic cell by greedy load balancing, slowest member first."""
    device, member, cost, capacity, _, members, _ = program
    min_cost = np.full(members, np.inf)
    np.minimum.at(min_cost, member, cost)
    by_member = np.lexsort((cost, member))
    starts = np.searchsorted(member[by_member], np.arange(members + 1))
    load = np.zeros(len(capacity))
    basic_cell = np.empty(members, np.int64)
    for index in np.argsort(-min_cost, kind="stable"):
        cells = by_member[starts[index] : starts[index + 1]]
        finish_time = (load[device[cells]] + cost[cells]) / capacity[device[cells]]
        best = cells[int(np.argmin(finish_time))]
        basic_cell[index] = best
        load[device[best]] += cost[best]
    return basic_cell


def _build_dictionary(program: _Program, basic_cell: Ints) -> _Dictionary:
    """Build the dictionary in which T and every cell except each member's `basic_cell` are non-basic."""
    device, member, cost, capacity, group_size, members, capped = program
    cells = len(device)
    devices = len(capacity)
    slacks = devices + len(capped)
    other_cells = np.setdiff1d(np.arange(cells), basic_cell)
    columns = np.arange(len(other_cells)) + 2  # after the constant and T
    table = np.zeros((members + slacks, 2 + len(other_cells)))

    # A member's basic cell does the work that its other cells leave.
    table[:members, 0] = 1.0
    table[member[other_cells], columns] = -1.0

    # A device's slack is capacity * T minus the time of its cells. Work for another cell relieves the basic one.
    relieved = basic_cell[member[other_cells]]
    table[members : members + devices, 1] = capacity
    np.add.at(table, (members + device[basic_cell], np.zeros(members, np.int64)), -cost[basic_cell])
    table[members + device[other_cells], columns] -= cost[other_cells]
    np.add.at(table, (members + device[relieved], columns), cost[relieved])

    # A capped cell's slack is group_size * T minus its own time.
    for row, cell in enumerate(capped, start=members + devices):
        if basic_cell[member[cell]] == cell:
            table[row] -= cost[cell] * table[member[cell]]
        else:
            table[row, 2 + int(np.searchsorted(other_cells, cell))] = -cost[cell]
        table[row, 1] = group_size[device[cell]]

    basic = np.concatenate([basic_cell, cells + np.arange(slacks)])
    nonbasic = np.concatenate([[cells + slacks], other_cells])
    return _Dictionary(table, basic, nonbasic)


def _run_simplex(dictionary: _Dictionary) -> int:
    """Bring T into the basis at its smallest feasible value, pivot to the optimum, and return T's row."""
    table = dictionary.table
    depends_on_time = table[:, 1] > 0
    min_time = np.where(depends_on_time, -table[:, 0] / np.where(depends_on_time, table[:, 1], 1.0), -np.inf)
    objective_row = int(np.argmax(min_time))
    _pivot(dictionary, objective_row, 1)
    for iteration in range(_MAX_PIVOTS_PER_ROW * len(table)):
        use_bland = iteration >= _DANTZIG_PIVOTS_PER_ROW * len(table)
        column = _choose_entering_column(dictionary, objective_row, use_bland)
        if column is None:
            break
        row = _choose_leaving_row(dictionary, objective_row, column, use_bland)
        if row is None:
            break
        _pivot(dictionary, row, column)
    return objective_row


def _choose_entering_column(dictionary: _Dictionary, objective_row: int, use_bland: bool) -> int | None:
    """Return a column whose variable lowers T, or None at the optimum."""
    reduced_cost = dictionary.table[objective_row, 1:]
    threshold = -_EPSILON * abs(dictionary.table[objective_row, 0])
    steepest = int(reduced_cost.argmin())
    if reduced_cost[steepest] >= threshold:
        return None
    if not use_bland:
        return steepest + 1
    improving = np.flatnonzero(reduced_cost < threshold)
    return int(improving[np.argmin(dictionary.nonbasic[improving])]) + 1


def _choose_leaving_row(dictionary: _Dictionary, objective_row: int, column: int, use_bland: bool) -> int | None:
    """Return the row whose variable reaches zero first (the ratio test), or None if none decreases."""
    slope = dictionary.table[:, column]
    is_decreasing = slope < -_EPSILON
    is_decreasing[objective_row] = False
    if not is_decreasing.any():
        return None
    value = np.maximum(dictionary.table[:, 0], 0.0)
    ratio = np.where(is_decreasing, value / np.where(is_decreasing, -slope, 1.0), np.inf)
    ties = np.flatnonzero(ratio <= ratio.min() * (1 + 1e-12))
    tie_break = dictionary.basic[ties] if use_bland else slope[ties]
    return int(ties[tie_break.argmin()])


def _pivot(dictionary: _Dictionary, row: int, column: int) -> None:
    """Exchange the basic variable of `row` with the non-basic variable of `column`, in place."""
    table, basic, nonbasic = dictionary
    pivot_row = table[row] / -table[row, column]
    pivot_row[column] = 1.0 / table[row, column]
    slope = table[:, column].copy()
    table[:, column] = 0.0
    table += np.outer(slope, pivot_row)
    table[row] = pivot_row
    leaving = basic[row]
    basic[row] = nonbasic[column - 1]
    nonbasic[column - 1] = leaving


def _read_solution(program: _Program, dictionary: _Dictionary, objective_row: int) -> SteadyState:
    device, member, cost, capacity, _, members, capped = program
    table, basic, nonbasic = dictionary
    cells = len(device)
    first_cell_slack = cells + len(capacity)
    variables = first_cell_slack + len(capped) + 1

    values = np.zeros(variables)
    values[basic] = table[:, 0]
    seconds = float(table[objective_row, 0])
    work = np.maximum(values[:cells], 0.0)

    # The dual price of a constraint is the reduced cost of its slack.
    prices = np.zeros(variables)
    prices[nonbasic] = np.maximum(table[objective_row, 1:], 0.0)
    device_price = prices[cells:first_cell_slack]
    cell_price = device_price[device]
    cell_price[capped] += prices[first_cell_slack:-1]
    member_price = np.full(members, np.inf)
    np.minimum.at(member_price, member, cost * cell_price)
    return SteadyState(seconds, device, member, work, work * cost / seconds, device_price, member_price)
