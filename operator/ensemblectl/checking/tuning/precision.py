"""Splits the rows of a search, and orders combinations of precisions by their cost and their error. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import count

import numpy as np

from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import CONFIDENCE
from ensemble_runtime.models.evaluation.metrics import Array

MAX_TIME_RATIO = 0.85
"""A variant, and a combination, must take at most this share of the time of FP32. Smaller gains are mostly noise."""
MAX_STEP_RATIO = 0.95
"""A step of a sequence must take at most this share of the time of the step before it."""

_MIN_SAMPLE_ROWS, _MAX_SAMPLE_ROWS, _SAMPLE_DIVISOR = 32, 256, 16
"""Calibration and search each take a sixteenth of the rows, within these limits."""
_MAX_JOINT_ROWS, _JOINT_DIVISOR = 1024, 5
"""A joint search has more to decide. Together with the calibration it takes a fifth of the rows, up to this limit."""
_MAX_STEPS = 16


def count_test_rows_needed(agreement: float) -> int:
    """Return the fewest test rows that can establish an agreement, which they do only if all of them agree."""
    return math.ceil(math.log(1 - CONFIDENCE) / math.log(agreement))


def count_rows_needed(agreement: float, *, is_joint: bool, calibrates: bool = True) -> int:
    """Return the fewest rows that leave enough for the test."""
    needed = count_test_rows_needed(agreement)
    return next(total for total in count(needed) if total - _count_untested_rows(total, is_joint, calibrates) >= needed)


def _count_sample_rows(total: int) -> int:
    return min(max(total // _SAMPLE_DIVISOR, _MIN_SAMPLE_ROWS), _MAX_SAMPLE_ROWS)


def _count_untested_rows(total: int, is_joint: bool, calibrates: bool) -> int:
    joint = min(total // _JOINT_DIVISOR, _MAX_JOINT_ROWS) if is_joint else 0
    samples = 2 if calibrates else 1
    return max(samples * _count_sample_rows(total), joint)


def split_rows(
    rows: int, agreement: float, max_rows: int | None = None, *, is_joint: bool = False, calibrates: bool = True
) -> dict[str, Array]:
    """Return disjoint random sets of row indices for `calibration`, `search` and `test`, the same for any target.

    Raises:
        DataError: Too few rows remain for the test.
    """
    order = np.random.default_rng(0).permutation(rows)[:max_rows]  # data is often sorted by class
    untested = _count_untested_rows(len(order), is_joint, calibrates)
    if len(order) - untested < count_test_rows_needed(agreement):
        least = count_rows_needed(agreement, is_joint=is_joint, calibrates=calibrates)
        raise DataError(
            f"{'data' if len(order) == rows else '--max-rows'}: {len(order):,} rows are too few to establish an "
            f"agreement of {agreement:g}; use at least {least:,}, better {3 * least:,}, or lower --agreement"
        )
    bounds = [_count_sample_rows(len(order)) if calibrates else 0, untested]
    return dict(zip(("calibration", "search", "test"), np.split(order, bounds), strict=True))


def order_choices(options: Sequence[Sequence[tuple[float, float]]]) -> list[tuple[int, ...]]:
    """Return ever cheaper combinations, each of which adds the least error for the time that it saves.

    Args:
        options: For each member, the cost and the error of its variants, the reference first. Errors of different
            members are independent, and therefore add up.

    Returns:
        For each step, the index of each member's variant. The combination of references is not included.
    """

    def cost(choice: Sequence[int]) -> float:
        return sum(own[i][0] for own, i in zip(options, choice, strict=True))

    path = [(0,) * len(options)]
    while moves := _list_faster_variants(options, path[-1]):
        _, member, variant = min(moves)
        path.append((*path[-1][:member], variant, *path[-1][member + 1 :]))
    # Each test may fail by chance and end the sequence, so only steps that are worth it are kept.
    ratio = min(MAX_STEP_RATIO, (cost(path[-1]) / cost(path[0])) ** (1 / _MAX_STEPS))
    steps: list[tuple[int, ...]] = []
    for choice in (choice for choice in path if cost(choice) <= MAX_TIME_RATIO * cost(path[0])):
        if not steps or choice == path[-1] or cost(choice) <= ratio * cost(steps[-1]):
            steps.append(choice)
    return steps


def _list_faster_variants(
    options: Sequence[Sequence[tuple[float, float]]], choice: Sequence[int]
) -> list[tuple[float, int, int]]:
    """Return the added error per saved second, the member and the index of each variant that beats the chosen one."""
    moves = []
    for member, (variants, chosen) in enumerate(zip(options, choice, strict=True)):
        chosen_seconds, chosen_error = variants[chosen]
        for variant, (seconds, error) in enumerate(variants):
            if seconds < chosen_seconds:
                error_per_second = (error - chosen_error) / (chosen_seconds - seconds)
                moves.append((error_per_second, member, variant))
    return moves
