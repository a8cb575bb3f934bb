"""Replicates the members of a cascade on the CPU devices that a matrix already uses.

The steady state assumes that every stage always has work. In reality a batch reaches a later stage in a burst, and the
share of hard rows changes with the traffic, so a device with the members of only one stage is often idle. Devices that
all have the same members take whichever work there is.
"""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Instance, Ints, Matrix
from ensemble_operator.planner.model.score import ScoredMatrix, count_changed_cells, score_matrix

MAX_SPREADING_LOSS = 0.05
"""Fraction of the predicted rate that switching between more members may cost."""


def spread_stages(instance: Instance, scored: ScoredMatrix) -> ScoredMatrix:
    """Give the used CPU devices of one node and type the same members, as far as their memory allows."""
    is_cascade = bool((instance.load < 1).any())
    if not is_cascade:
        return scored

    # A plan that could otherwise stay as it is gets no new cell, because that would replace its pods.
    is_unchanged = count_changed_cells(instance, scored.matrix) == 0
    matrix = scored.matrix.copy()
    for devices in _group_used_cpus(instance, matrix):
        _fill_group(instance, matrix, devices, only_running=is_unchanged)
    spread = score_matrix(instance, matrix)
    is_affordable = spread.steady.rate >= (1 - MAX_SPREADING_LOSS) * scored.steady.rate
    return spread if is_affordable else scored


def _group_used_cpus(instance: Instance, matrix: Matrix) -> list[Ints]:
    """Return the CPU devices that have a cell, grouped by node and type."""
    groups: dict[tuple[int, int], list[int]] = {}
    is_used_cpu = instance.is_cpu[instance.type_of] & matrix.any(axis=1)
    for device in np.flatnonzero(is_used_cpu).tolist():
        groups.setdefault((instance.node_of[device], instance.type_of[device]), []).append(device)
    return [np.array(devices) for devices in groups.values()]


def _fill_group(instance: Instance, matrix: Matrix, devices: Ints, *, only_running: bool) -> None:
    """Add each of the group's members to the devices that lack it, in place."""
    type_ = instance.type_of[devices[0]]
    largest_options = matrix[devices].max(axis=0)
    free_bytes = instance.bytes_free(matrix)
    for device in devices:
        for member in np.flatnonzero((largest_options > 0) & (matrix[device] == 0)):
            running_option = instance.running[device, member]
            if only_running and running_option <= 0:
                continue
            option = running_option if running_option > 0 else largest_options[member]
            needed_bytes = instance.memory[type_, member, option - 1]
            if needed_bytes <= free_bytes[device]:
                matrix[device, member] = option
                free_bytes[device] -= needed_bytes
