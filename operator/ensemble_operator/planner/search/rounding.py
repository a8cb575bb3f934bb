"""An initial matrix for many devices, obtained by rounding the LP relaxation.

The relaxation gives the number of devices of each type that a member keeps busy. The integer part becomes dedicated
devices at the member's best batch size. The fractional remainders are packed onto the remaining devices.
"""

from __future__ import annotations

import numpy as np

from ensemble_operator.planner.model.instance import Bools, Floats, Instance, Matrix
from ensemble_operator.planner.search.bound import Relaxation
from ensemble_operator.planner.search.knapsack import fit_batch_sizes
from ensemble_operator.planner.search.worst_fit import place_unserved_members

_MIN_TIME_SHARE = 1e-3
"""A smaller share of a device's time does not get a cell."""


def round_relaxation(instance: Instance, relaxation: Relaxation) -> Matrix | None:
    """Round the relaxation to a matrix, or return None if the remainders do not fit on the remaining devices."""
    members = np.arange(instance.shape[1])
    dedicated = np.floor(relaxation.time + 1e-9).astype(np.int64)
    remainders = relaxation.time - dedicated
    matrix = np.zeros(instance.shape, np.int16)
    for type_ in range(len(instance.capacity)):
        devices = np.flatnonzero(instance.type_of == type_)
        owners = np.repeat(members, dedicated[type_])[: len(devices)]
        matrix[devices[: len(owners)], owners] = instance.options[type_, owners]

        shared_devices = devices[len(owners) :]
        time_shares = _pack_remainders(instance, type_, len(shared_devices), remainders[type_])
        best_seconds = instance.seconds[type_, members, np.maximum(instance.options[type_] - 1, 0)]
        for device, shares in zip(shared_devices, time_shares, strict=True):
            matrix[device] = shares > 0
            # At the best batch size, the time share is proportional to rows times seconds per row.
            work = np.where(shares > 0, shares / best_seconds, 0.0)
            fit_batch_sizes(instance, matrix, int(device), work)
    return matrix if place_unserved_members(instance, matrix) else None


def _pack_remainders(instance: Instance, type_: int, devices: int, remainders: Floats) -> Floats:
    """Pack fractions of a device, largest first, and return the time shares, shape (devices, M).

    A fraction that exceeds the free time of every device is split.
    """
    free_time = np.ones(devices)
    free_bytes = np.full(devices, instance.capacity[type_])
    time_shares = np.zeros((devices, len(remainders)))
    for member in np.argsort(-remainders, kind="stable"):
        remainder = float(remainders[member])
        needed_bytes = instance.memory[type_, member, 0]
        while remainder > _MIN_TIME_SHARE:
            fits = (free_bytes >= needed_bytes) & (free_time > _MIN_TIME_SHARE) & (time_shares[:, member] == 0)
            if not fits.any():
                break
            device = _choose_best_fit(free_time, fits, remainder)
            share = min(remainder, float(free_time[device]))
            time_shares[device, member] = share
            remainder -= share
            free_time[device] -= share
            free_bytes[device] -= needed_bytes
    return time_shares


def _choose_best_fit(free_time: Floats, fits: Bools, share: float) -> int:
    """Return the fullest device that holds the whole share, to keep emptier ones for others; else the emptiest."""
    holds_share = fits & (free_time >= share)
    if holds_share.any():
        return int(np.argmin(np.where(holds_share, free_time, np.inf)))
    return int(np.argmax(np.where(fits, free_time, -1)))
