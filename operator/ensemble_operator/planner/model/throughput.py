"""Computes the steady-state throughput of an allocation matrix.

Every member does one unit of work per row. Cell (d, m) spends p[d, m] device seconds on it, scaled by the member's load
in a cascade. With w the cell's share of member m's work, the minimum time T per row solves the linear program

    minimize T   such that   sum_d w[d, m] = 1 for each member,   sum_m p[d, m] * w[d, m] <= f[d] * T for each device,

and the rate is 1 / T. The capacity f is 1, the measured interference factor of co-located cells, or the device count of
a group of identical devices. Regardless of f, no cell is busy more than all of the time. On CPU, p includes the cost of
switching between members. If transfers overlap with compute, p is the longest of upload, compute and download.

The runtime is not given the shares, because its scheduling of shared devices reaches the optimum in simulation.
"""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.model.simplex import SteadyState, solve_throughput_lp

_MAX_UNGROUPED_DEVICES = 33
"""Device count above which it pays to aggregate identical rows."""


def solve_steady_state(instance: Instance, matrix: Matrix) -> SteadyState:
    """Solve the steady state of a matrix in which every member has a cell."""
    if len(matrix) > _MAX_UNGROUPED_DEVICES:
        return _solve_grouped(instance, matrix)
    devices, members = np.nonzero(matrix)
    cost = _compute_cell_seconds(instance, matrix, instance.type_of)
    capacity = compute_time_capacity(instance, matrix)
    return solve_throughput_lp(devices, members, cost, capacity, np.ones(len(matrix)), matrix.shape[1])


def compute_time_capacity(instance: Instance, matrix: Matrix) -> Floats:
    """Return each device's time capacity, shape (D,): 1, or the mean interference factor of its member pairs."""
    if not instance.has_interference:
        return np.ones(len(matrix))
    occupied = (matrix != 0).astype(np.float64)
    factor = instance.factor[instance.type_of]
    all_pairs = np.einsum("dm,dmn,dn->d", occupied, factor, occupied)
    self_pairs = np.einsum("dm,dmm->d", occupied, factor)
    cells = occupied.sum(axis=1)
    with np.errstate(invalid="ignore", divide="ignore"):
        return np.where(cells > 1, (all_pairs - self_pairs) / (cells * (cells - 1)), 1.0)


def compute_switching_seconds(instance: Instance, matrix: Matrix, types: Ints) -> Floats:
    """Return the mean switching cost per batch in seconds, over the device's other members, shape (D, M).

    `types` holds the device type of each matrix row.
    """
    occupied = (matrix != 0).astype(np.float64)
    other_cells: Floats = np.maximum(occupied.sum(axis=1, keepdims=True) - 1, 1)
    total: Floats = np.einsum("dmn,dn->dm", instance.lost[types], occupied)
    return total / other_cells


def _compute_cell_seconds(instance: Instance, matrix: Matrix, types: Ints) -> Floats:
    """Return each cell's seconds per row, shape (N,). `types` holds the device type of each matrix row."""
    devices, members = np.nonzero(matrix)
    options = (types[devices], members, matrix[devices, members] - 1)
    seconds: Floats = instance.seconds[options]
    if not instance.has_switching_cost:
        return seconds
    switching_per_batch = compute_switching_seconds(instance, matrix, types) * instance.load
    switching_per_row: Floats = switching_per_batch[devices, members] / instance.batch[options]
    return seconds + switching_per_row


def _solve_grouped(instance: Instance, matrix: Matrix) -> SteadyState:
    """Solve the steady state with identical devices aggregated; by symmetry they share work equally."""
    # Viewing each row as one opaque value is much faster than np.unique(axis=0).
    typed_rows = np.ascontiguousarray(np.column_stack([instance.type_of.astype(np.int16), matrix]))
    row_dtype = np.dtype((np.void, typed_rows.dtype.itemsize * typed_rows.shape[1]))
    row_keys = typed_rows.view(row_dtype)[:, 0]
    _, first, group_of, sizes = np.unique(row_keys, return_index=True, return_inverse=True, return_counts=True)

    grouped = matrix[first]
    groups, members = np.nonzero(grouped)
    cost = _compute_cell_seconds(instance, grouped, instance.type_of[first])
    capacity = compute_time_capacity(instance, matrix)[first] * sizes
    state = solve_throughput_lp(groups, members, cost, capacity, sizes.astype(np.float64), matrix.shape[1])

    work = np.zeros(grouped.shape)
    busy = np.zeros(grouped.shape)
    work[groups, members] = state.work / sizes[groups]
    busy[groups, members] = state.busy / sizes[groups]
    cell_device, cell_member = np.nonzero(matrix)
    return SteadyState(
        seconds=state.seconds,
        cell_device=cell_device,
        cell_member=cell_member,
        work=work[group_of[cell_device], cell_member],
        busy=busy[group_of[cell_device], cell_member],
        device_price=state.device_price[group_of],
        member_price=state.member_price,
    )
