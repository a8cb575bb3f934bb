"""Price-guided improvement of matrices that are too large for a full neighborhood search.

A cell of member m on device d can help only if its time, at the device's dual price, costs less than the member's
price. The difference is the marginal saving per row. Devices with identical type and cells are represented by one, and
only the most promising changes are evaluated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.model.score import Scored, score
from ensemble_operator.planner.search.knapsack import refit
from ensemble_operator.planner.search.local import Budget

_MAX_CANDIDATES = 12


def mend(instance: Instance, start: Scored, budget: Budget, enough: Callable[[Scored], bool]) -> Scored:
    """Add cells or reassign whole devices while the score improves, until `enough` accepts the result."""
    at = start
    while budget.left() and not enough(at):
        better = None
        for matrix in _promising_changes(instance, at):
            if not budget.left():
                break
            budget.spend()
            outcome = score(instance, matrix)
            if outcome.beats(at):
                better = outcome
                break
        if better is None:
            return at
        at = better
    return at


def _promising_changes(instance: Instance, at: Scored) -> Iterator[Matrix]:
    """Yield the most promising changes: add a cell, reassign a device, or add a cell by shrinking other batches."""
    matrix, state = at.matrix, at.steady
    devices = _representative_devices(instance, matrix)
    kinds, occupied = instance.type_of[devices], matrix[devices] != 0
    free = (instance.capacity[instance.type_of] - instance.bytes_used(matrix))[devices]
    busy = np.bincount(state.cell_device, weights=state.busy, minlength=len(matrix))[devices]
    price = state.device_price[devices][:, None]
    idle = (1.05 - np.minimum(busy, 1.0))[:, None]

    # The largest option that fits in the free memory; options are sorted by memory.
    fitting = np.where(occupied, 0, (instance.memory[kinds] <= free[:, None, None]).sum(axis=2))
    adds = _marginal_saving(instance, kinds, fitting, price, state.member_price) * idle
    for i, m in _top_entries(adds):
        yield _with_cell(matrix, devices[i], m, int(fitting[i, m]), alone=False)

    only_cell = occupied & ((matrix != 0).sum(axis=0) == 1)
    fastest = np.where(occupied & (occupied.sum(axis=1) == 1)[:, None], 0, instance.options[kinds])
    reassignments = _marginal_saving(instance, kinds, fastest, price, state.member_price)
    for i, m in _top_entries(np.where(only_cell.sum(axis=1)[:, None] == only_cell, reassignments, 0.0)):
        yield _with_cell(matrix, devices[i], m, int(fastest[i, m]), alone=True)

    work = np.zeros(matrix.shape)
    work[state.cell_device, state.cell_member] = state.work
    for i, m in _top_entries(np.where(occupied, 0.0, reassignments) * idle):
        d, share = devices[i], work[devices[i]].copy()
        tighter = _with_cell(matrix, d, m, 1, alone=False)
        share[m] = idle[i, 0] * state.seconds / instance.seconds[kinds[i], m, fastest[i, m] - 1]
        if refit(instance, tighter, int(d), share):
            yield tighter


def _with_cell(matrix: Matrix, device: int, member: int, option: int, *, alone: bool) -> Matrix:
    changed = matrix.copy()
    if alone:
        changed[device] = 0
    changed[device, member] = option
    return changed


def _representative_devices(instance: Instance, matrix: Matrix) -> Ints:
    keyed = np.column_stack([instance.type_of, matrix])
    return np.sort(np.unique(keyed, axis=0, return_index=True)[1])


def _marginal_saving(instance: Instance, kinds: Ints, option: Ints, price: Floats, worth: Floats) -> Floats:
    """Return the saving per unit of time given to a new cell, shape (devices, M); 0 if there is no option."""
    columns = np.arange(option.shape[1])
    seconds = instance.seconds[kinds[:, None], columns, np.maximum(option - 1, 0)]
    saving = np.where(option > 0, worth / seconds - price, 0.0)
    return np.maximum(saving, 0.0)


def _top_entries(value: Floats) -> list[tuple[int, int]]:
    order = np.argsort(-value, axis=None, kind="stable")[:_MAX_CANDIDATES]
    return [(int(i), int(m)) for i, m in zip(*np.unravel_index(order, value.shape), strict=True) if value[i, m] > 0]
