"""Computes the steady-state throughput of an allocation matrix.

Every member does one unit of work per row. Cell (d, m) spends p[d, m] device seconds on it, scaled by the member's load
in a cascade. With w the cell's share of member m's work, the minimum time T per row solves the linear program

    minimise T   such that   sum_d w[d, m] = 1 for each member,   sum_m p[d, m] * w[d, m] <= f[d] * T for each device,

and the rate is 1 / T. The capacity f is 1, the measured interference factor of co-located cells, or the device count of
a group of identical devices. Regardless of f, no cell is busy more than all of the time. On CPU, p includes the cost of
switching between members. If transfers overlap with compute, p is the longest of upload, compute and download.

The solver is a primal simplex on a condensed dictionary. One cell per member is eliminated, which leaves cells -
members + 1 columns, typically 10 to 20. A solve takes a fraction of a millisecond, compared with several for a general
solver. The search uses the dual prices to prune moves.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix

_EPS = 1e-11
_GROUP_FROM = 33
"""Device count above which it pays to aggregate identical rows."""


@dataclass(frozen=True, slots=True)
class Steady:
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


def time_capacity(instance: Instance, matrix: Matrix) -> Floats:
    """Return each device's time capacity, shape (D,): 1, or the mean interference factor of its member pairs."""
    if not instance.interferes:
        return np.ones(len(matrix))
    occupied = (matrix != 0).astype(np.float64)
    pairs = np.einsum("dm,dmn,dn->d", occupied, instance.factor[instance.type_of], occupied)
    count = occupied.sum(axis=1)
    own = np.einsum("dm,dmm->d", occupied, instance.factor[instance.type_of])
    with np.errstate(invalid="ignore", divide="ignore"):
        return np.where(count > 1, (pairs - own) / (count * (count - 1)), 1.0)


def lost(instance: Instance, matrix: Matrix, kinds: Ints) -> Floats:
    """Return the mean switching cost per batch in seconds, over the device's other members, shape (D, M)."""
    occupied = (matrix != 0).astype(np.float64)
    others: Floats = np.maximum(occupied.sum(axis=1, keepdims=True) - 1, 1)
    mean: Floats = np.einsum("dmn,dn->dm", instance.lost[kinds], occupied) / others
    return mean


def _cell_seconds(instance: Instance, matrix: Matrix, kinds: Ints) -> Floats:
    """Return each cell's seconds per row, shape (N,). `kinds` holds the device type of each matrix row."""
    rows, columns = np.nonzero(matrix)
    at = kinds[rows], columns, matrix[rows, columns] - 1
    alone: Floats = instance.seconds[at]
    if not instance.loses:
        return alone
    change: Floats = (lost(instance, matrix, kinds) * instance.load)[rows, columns] / instance.batch[at]
    return alone + change


def steady(instance: Instance, matrix: Matrix) -> Steady:
    """Solve the steady state of a matrix in which every member has a cell."""
    if len(matrix) > _GROUP_FROM:
        return _solve_grouped(instance, matrix)
    rows, columns = np.nonzero(matrix)
    cost = _cell_seconds(instance, matrix, instance.type_of)
    return solve(rows, columns, cost, time_capacity(instance, matrix), np.ones(len(matrix)), matrix.shape[1])


def _solve_grouped(instance: Instance, matrix: Matrix) -> Steady:
    """Solve the steady state with identical devices aggregated; by symmetry they share work equally."""
    keyed = np.ascontiguousarray(np.column_stack([instance.type_of.astype(np.int16), matrix]))
    whole = keyed.view(np.dtype((np.void, keyed.dtype.itemsize * keyed.shape[1])))[:, 0]
    _, first, group, count = np.unique(whole, return_index=True, return_inverse=True, return_counts=True)
    rows, columns = np.nonzero(matrix[first])
    kinds = instance.type_of[first]
    cost = _cell_seconds(instance, matrix[first], kinds)
    share = time_capacity(instance, matrix)[first] * count
    small = solve(rows, columns, cost, share, count.astype(np.float64), matrix.shape[1])
    work, busy = np.zeros(matrix[first].shape), np.zeros(matrix[first].shape)
    work[rows, columns] = small.work / count[rows]
    busy[rows, columns] = small.busy / count[rows]
    device, member = np.nonzero(matrix)
    at = group[device], member
    return Steady(small.seconds, device, member, work[at], busy[at], small.device_price[group], small.member_price)


def solve(device: Ints, member: Ints, cost: Floats, share: Floats, count: Floats, members: int) -> Steady:
    """Solve the steady state of a list of cells.

    Args:
        device: (N,) device, or group of identical devices, of each cell.
        member: (N,) member of each cell; each member has at least one.
        cost: (N,) seconds per row of each cell.
        share: (D,) time capacity of each device or group.
        count: (D,) number of devices in each group, which caps the busy time of each of its cells.
        members: Number of members.

    Returns:
        The optimum and its dual prices.
    """
    key = _initial_basis(device, member, cost, share, members)
    tight = np.flatnonzero(share[device] > count[device] * (1 + 1e-9))
    table, basis, ids = _build_dictionary(device, member, cost, share, count, key, tight)
    top = _run_simplex(table, basis, ids)
    return _read_solution(table, basis, ids, top, (device, member, cost, share, tight), members)


def _initial_basis(device: Ints, member: Ints, cost: Floats, share: Floats, members: int) -> Ints:
    """Choose each member's initial basic cell by greedy load balancing, slowest member first."""
    fastest = np.full(members, np.inf)
    np.minimum.at(fastest, member, cost)
    order = np.lexsort((cost, member))
    starts = np.searchsorted(member[order], np.arange(members + 1))
    load = np.zeros(len(share))
    key = np.empty(members, np.int64)
    for m in np.argsort(-fastest, kind="stable"):
        cells = order[starts[m] : starts[m + 1]]
        after = (load[device[cells]] + cost[cells]) / share[device[cells]]
        best = cells[int(np.argmin(after))]
        key[m] = best
        load[device[best]] += cost[best]
    return key


def _build_dictionary(
    device: Ints, member: Ints, cost: Floats, share: Floats, count: Floats, key: Ints, tight: Ints
) -> tuple[Floats, Ints, Ints]:
    """Express the basic variables as affine functions of the non-basic ones, constant first.

    The variables are the cells' work (0..N-1), the devices' slack (N..N+D-1), a slack for each cell limited by its own
    time, and T.
    """
    cells, devices, members = len(device), len(share), len(key)
    free = np.setdiff1d(np.arange(cells), key)
    height, width = members + devices + len(tight), 2 + len(free)
    table = np.zeros((height, width))
    column = np.arange(len(free)) + 2
    table[:members, 0] = 1.0
    table[member[free], column] = -1.0
    rows = members + np.arange(devices)
    table[rows, 1] = share
    np.add.at(table, (members + device[key], np.zeros(members, np.int64)), -cost[key])
    table[members + device[free], column] -= cost[free]
    np.add.at(table, (members + device[key[member[free]]], column), cost[key[member[free]]])
    for i, cell in enumerate(tight):
        row = members + devices + i
        table[row, 1] = count[device[cell]]
        if key[member[cell]] == cell:
            table[row] -= cost[cell] * table[member[cell]]
            table[row, 1] = count[device[cell]]
        else:
            table[row, 2 + int(np.searchsorted(free, cell))] = -cost[cell]
    basis = np.concatenate([key, cells + np.arange(devices + len(tight))])
    ids = np.concatenate([[cells + devices + len(tight)], free])
    return table, basis, ids


def _run_simplex(table: Floats, basis: Ints, ids: Ints) -> int:
    """Bring T into the basis at its smallest feasible value, pivot to the optimum, and return T's row."""
    needs = np.where(table[:, 1] > 0, -table[:, 0] / np.where(table[:, 1] > 0, table[:, 1], 1.0), -np.inf)
    top = int(np.argmax(needs))
    _pivot(table, basis, ids, top, 1)
    for iteration in range(50 * len(table)):
        gain = table[top, 1:]
        if iteration < 5 * len(table):
            column = int(np.argmin(gain)) + 1
            if gain[column - 1] >= -_EPS * abs(table[top, 0]):
                break
        else:
            # Long runs result from degenerate pivots; Bland's rule prevents cycling.
            falling = np.flatnonzero(gain < -_EPS * abs(table[top, 0]))
            if not len(falling):
                break
            column = int(falling[np.argmin(ids[falling])]) + 1
        slope = table[:, column]
        down = slope < -_EPS
        down[top] = False
        if not down.any():
            break
        ratio = np.where(down, np.maximum(table[:, 0], 0.0) / np.where(down, -slope, 1.0), np.inf)
        least = ratio.min()
        ties = np.flatnonzero(ratio <= least * (1 + 1e-12))
        row = int(ties[np.argmin(basis[ties])]) if iteration >= 5 * len(table) else int(ties[np.argmin(slope[ties])])
        _pivot(table, basis, ids, row, column)
    return top


def _pivot(table: Floats, basis: Ints, ids: Ints, row: int, column: int) -> None:
    fresh = table[row] / -table[row, column]
    fresh[column] = 1.0 / table[row, column]
    slope = table[:, column].copy()
    table[:, column] = 0.0
    table += np.outer(slope, fresh)
    table[row] = fresh
    basis[row], ids[column - 1] = ids[column - 1], basis[row]


def _read_solution(
    table: Floats, basis: Ints, ids: Ints, top: int, cells: tuple[Ints, Ints, Floats, Floats, Ints], members: int
) -> Steady:
    device, member, cost, share, tight = cells
    count = len(device)
    value = np.zeros(count + len(share) + len(tight) + 1)
    value[basis] = table[:, 0]
    price = np.zeros(len(value))
    price[ids] = table[top, 1:]
    price = np.maximum(price, 0.0)
    seconds = float(table[top, 0])
    work = np.maximum(value[:count], 0.0)
    each = price[count : count + len(share)]
    per_cell = each[device]
    per_cell[tight] += price[count + len(share) : -1]
    member_price = np.full(members, np.inf)
    np.minimum.at(member_price, member, cost * per_cell)
    return Steady(seconds, device, member, work, work * cost / seconds, each, member_price)


# Released aliases.
room = time_capacity
