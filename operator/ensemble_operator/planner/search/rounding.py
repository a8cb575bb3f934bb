"""An initial matrix for many devices, obtained by rounding the LP relaxation.

The relaxation gives the number of devices of each type that a member keeps busy. The integer part becomes dedicated
devices at the member's best batch size. The fractional remainders are packed onto the remaining devices.
"""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.search.bound import Relaxed
from ensemble_operator.planner.search.knapsack import refit
from ensemble_operator.planner.search.worst_fit import place_unserved_members


def rounded(instance: Instance, ideal: Relaxed) -> Matrix | None:
    """Round the relaxation to a matrix, or return None if the remainders do not fit on the remaining devices."""
    matrix = np.zeros(instance.shape, np.int16)
    left = ideal.time - np.floor(ideal.time + 1e-9)
    for kind in range(len(instance.capacity)):
        devices = np.flatnonzero(instance.type_of == kind)
        whole = np.floor(ideal.time[kind] + 1e-9).astype(np.int64)
        owners = np.repeat(np.arange(len(whole)), whole)[: len(devices)]
        matrix[devices[: len(owners)], owners] = instance.options[kind, owners]
        _pack_remainders(instance, matrix, devices[len(owners) :], left[kind], kind)
    return matrix if place_unserved_members(instance, matrix) else None


def _pack_remainders(instance: Instance, matrix: Matrix, devices: Ints, left: Floats, kind: int) -> None:
    """Pack fractional devices, largest first, splitting any that exceeds a device's remaining time."""
    if not len(devices):
        return
    time, space = np.ones(len(devices)), np.full(len(devices), instance.capacity[kind])
    work = np.zeros((len(devices), len(left)))
    for m in np.argsort(-left, kind="stable"):
        rest, need = float(left[m]), instance.memory[kind, m, 0]
        while rest > 1e-3:
            # Best fit: the fullest device that holds the whole share leaves emptier ones for larger shares.
            fits = (space >= need) & (time > 1e-3) & (work[:, m] == 0)
            if not fits.any():
                break
            whole = fits & (time >= rest)
            d = int(np.argmin(np.where(whole, time, np.inf)) if whole.any() else np.argmax(np.where(fits, time, -1)))
            part = min(rest, float(time[d]))
            work[d, m], rest = part, rest - part
            time[d] -= part
            space[d] -= need
    for i, d in enumerate(devices):
        matrix[d] = work[i] > 0
        # At the best batch size, the time share is proportional to rows times seconds per row.
        fastest = instance.seconds[kind, np.arange(len(left)), np.maximum(instance.options[kind] - 1, 0)]
        refit(instance, matrix, int(d), np.where(work[i] > 0, work[i] / fastest, 0.0))
