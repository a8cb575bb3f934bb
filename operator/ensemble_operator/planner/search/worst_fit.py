"""Step 1 of the paper: bin packing finds a matrix with one cell per member and no device over its memory.

Worst-fit decreasing takes the largest member first, and puts it on the device with the most free memory, GPUs before
CPUs. If that heuristic fails, an integer program finds a packing or reports the shortfall in MiB.
"""

from __future__ import annotations

from typing import Any, NoReturn

import numpy as np

from ensemble_operator.planner.model.instance import UNAVAILABLE_BYTES, Instance, Ints, Matrix, to_mib
from ensemble_runtime.errors import OutOfMemoryError

MAX_PACKING_NODES = 20_000
"""Branch-and-bound nodes of the integer program."""


def pack_members(instance: Instance) -> Matrix:
    """Return a matrix with one cell per member at its smallest option, if any packing exists.

    Raises:
        OutOfMemoryError: The members do not fit; the message states the shortfall.
    """
    matrix = worst_fit_decreasing(instance)
    if matrix is None:
        return pack_exactly(instance)
    return matrix


def worst_fit_decreasing(instance: Instance, *, option: int = 0) -> Matrix | None:
    """Pack every member at the given option, or at its largest if it has fewer. Return None if one does not fit."""
    options = np.clip(instance.options - 1, 0, option)
    cell_bytes = np.take_along_axis(instance.memory, options[..., None], axis=2)[..., 0]
    member_bytes = np.where(cell_bytes < UNAVAILABLE_BYTES, cell_bytes, 0).max(axis=0)
    largest_first = np.argsort(-member_bytes, kind="stable")

    matrix = np.zeros(instance.shape, np.int16)
    free = instance.capacity[instance.type_of]
    is_gpu = ~instance.is_cpu[instance.type_of]
    for member in largest_first:
        needed = cell_bytes[instance.type_of, member]
        fits = needed <= free
        if not fits.any():
            return None
        fits_gpu = fits & is_gpu
        eligible = fits_gpu if fits_gpu.any() else fits
        emptiest = int(np.argmax(np.where(eligible, free, -1)))
        matrix[emptiest, member] = options[instance.type_of[emptiest], member] + 1
        free[emptiest] -= needed[emptiest]
    return matrix


def pack_exactly(instance: Instance) -> Matrix:
    """Pack with an integer program that minimizes the memory overcommitment.

    Raises:
        OutOfMemoryError: The members do not fit; the message states the shortfall in MiB.
    """
    from scipy.optimize import Bounds, LinearConstraint, milp
    from scipy.sparse import coo_array, hstack

    devices, members = instance.shape
    cell_device, cell_member = np.nonzero(instance.options[instance.type_of] > 0)
    cell_bytes = instance.memory[instance.type_of[cell_device], cell_member, 0]
    cell_mib = np.array([to_mib(int(count)) for count in cell_bytes], np.float64)
    device_mib = instance.capacity[instance.type_of] // 2**20
    cells = len(cell_device)

    # The variables are an indicator for each cell, then the overcommitted MiB of each device.
    is_indicator = np.concatenate([np.ones(cells), np.zeros(devices)])
    cells_of_member = coo_array((np.ones(cells), (cell_member, np.arange(cells))), shape=(members, cells + devices))
    used = coo_array((cell_mib, (cell_device, np.arange(cells))), shape=(devices, cells))
    overcommitted = coo_array((-np.ones(devices), (np.arange(devices), np.arange(devices))))
    result = milp(
        1 - is_indicator,
        constraints=[
            LinearConstraint(cells_of_member, 1, 1),
            LinearConstraint(hstack([used, overcommitted]), -np.inf, device_mib),
        ],
        integrality=is_indicator,
        bounds=Bounds(np.zeros(cells + devices), np.where(is_indicator, 1.0, np.inf)),
        options={"node_limit": MAX_PACKING_NODES},
    )
    if result.x is None or result.fun > 0.5:
        _raise_shortfall(instance, result, device_mib)
    is_chosen = result.x[:cells] > 0.5
    matrix = np.zeros(instance.shape, np.int16)
    matrix[cell_device[is_chosen], cell_member[is_chosen]] = 1
    return matrix


def place_unserved_members(instance: Instance, matrix: Matrix) -> bool:
    """Place each member without a cell on the fastest device that fits its smallest option; False if none does."""
    for member in np.flatnonzero((matrix == 0).all(axis=0)):
        fits = instance.memory[instance.type_of, member, 0] <= instance.bytes_free(matrix)
        if not fits.any():
            return False
        seconds = instance.seconds[instance.type_of, member, 0]
        fastest = int(np.argmin(np.where(fits, seconds, np.inf)))
        matrix[fastest, member] = 1
    return True


def _raise_shortfall(instance: Instance, result: Any, device_mib: Ints) -> NoReturn:
    member_bytes = instance.memory[:, :, 0].min(axis=0)
    needed_mib = sum(to_mib(int(count)) for count in member_bytes)
    is_optimal = result.status == 0
    packing = "the best packing" if is_optimal else "the best packing found"
    shortfall = "an unknown amount" if result.x is None else f"{round(result.fun)} MiB"
    raise OutOfMemoryError(
        f"the members do not fit: they need {needed_mib} MiB at their smallest batch sizes, the {len(device_mib)} "
        f"devices have {int(device_mib.sum())} MiB; {packing} is short of {shortfall}. Add a device, "
        "allow smaller batch sizes, or remove a member"
    )
