"""Price-guided improvement, which also works on matrices that are too large for a full neighborhood search.

A cell of member m on device d can help only if its time, at the device's dual price, costs less than the member's
price. The difference is the marginal saving per row. Devices with identical type and cells are represented by one, and
only the most promising changes are evaluated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, score_matrix
from ensemble_operator.planner.model.simplex import SteadyState
from ensemble_operator.planner.search.budget import Budget
from ensemble_operator.planner.search.knapsack import fit_batch_sizes

_MAX_CANDIDATES = 12
"""Changes of each kind that are evaluated in one step."""
_NOMINAL_TIME = 1.05
"""A device's idle time is counted from slightly more than full time, so that busy devices remain candidates."""


def improve_by_prices(
    instance: Instance, start: ScoredMatrix, budget: Budget, is_good_enough: Callable[[ScoredMatrix], bool]
) -> ScoredMatrix:
    """Add cells or reassign whole devices while the score improves, until the result is good enough."""
    current = start
    while budget.can_continue() and not is_good_enough(current):
        improved = _find_first_improvement(instance, current, budget)
        if improved is None:
            break
        current = improved
    return current


def _find_first_improvement(instance: Instance, current: ScoredMatrix, budget: Budget) -> ScoredMatrix | None:
    for matrix in _generate_promising_changes(instance, current):
        if not budget.can_continue():
            return None
        budget.spend()
        candidate = score_matrix(instance, matrix)
        if candidate.beats(current):
            return candidate
    return None


def _generate_promising_changes(instance: Instance, current: ScoredMatrix) -> Iterator[Matrix]:
    """Yield three kinds of changes, each in order of its expected saving."""
    matrix = current.matrix
    state = current.steady
    # The arrays below have one row for each of these devices.
    devices = instance.list_distinct_devices(matrix)
    types = instance.type_of[devices]
    is_occupied = matrix[devices] != 0
    idle_time = _NOMINAL_TIME - np.minimum(state.utilization[devices, None], 1.0)

    # 1. Add a cell at the largest option that fits into the free memory. Options are sorted by memory.
    free = instance.bytes_free(matrix)[devices]
    largest = (instance.memory[types] <= free[:, None, None]).sum(axis=2)
    largest[is_occupied] = 0
    saving = _compute_marginal_saving(instance, state, devices, largest)
    for row, member in _list_top_entries(saving * idle_time):
        changed = matrix.copy()
        changed[devices[row], member] = largest[row, member]
        yield changed

    # 2. Dedicate a device to one member, unless another member would lose its only cell.
    is_dedicated = is_occupied & (is_occupied.sum(axis=1, keepdims=True) == 1)
    fastest = np.where(is_dedicated, 0, instance.options[types])
    saving = _compute_marginal_saving(instance, state, devices, fastest)
    is_only_cell = is_occupied & (np.count_nonzero(matrix, axis=0) == 1)
    members_unserved = is_only_cell.sum(axis=1, keepdims=True) - is_only_cell
    for row, member in _list_top_entries(np.where(members_unserved == 0, saving, 0.0)):
        changed = matrix.copy()
        changed[devices[row]] = 0
        changed[devices[row], member] = fastest[row, member]
        yield changed

    # 3. Add a cell, and free memory for it by shrinking the device's other batches.
    for row, member in _list_top_entries(np.where(is_occupied, 0.0, saving) * idle_time):
        device = int(devices[row])
        changed = matrix.copy()
        changed[device, member] = 1
        row_seconds = instance.seconds[types[row], member, fastest[row, member] - 1]
        work = state.work_matrix[device]
        work[member] = idle_time[row, 0] * state.seconds / row_seconds
        if fit_batch_sizes(instance, changed, device, work):
            yield changed


def _compute_marginal_saving(instance: Instance, state: SteadyState, devices: Ints, entries: Ints) -> Floats:
    """Return the saving per unit of time given to a new cell with these matrix entries, shape (devices, M)."""
    members = np.arange(entries.shape[1])
    seconds = instance.seconds[instance.type_of[devices, None], members, np.maximum(entries - 1, 0)]
    saving = state.member_price / seconds - state.device_price[devices, None]
    return np.where(entries > 0, np.maximum(saving, 0.0), 0.0)


def _list_top_entries(values: Floats) -> list[tuple[int, int]]:
    """Return the (row, column) of the largest positive values, largest first."""
    largest = np.argsort(-values, axis=None, kind="stable")[:_MAX_CANDIDATES]
    return [divmod(int(index), values.shape[1]) for index in largest if values.flat[index] > 0]
