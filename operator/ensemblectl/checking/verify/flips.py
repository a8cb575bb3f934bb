"""Decides which differences from end to end are only flips. Pure.

A result has **flipped** if it differs although every step matches: a member's rounding has crossed a boundary in a
later step. Few records are near a boundary, so more flips than that are still a mismatch. But a price in cents or a
large mask has a boundary everywhere, so a flip that changes little of its result does not count towards the limit.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import measure_differences
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import Array
from ensemble_runtime.checks.json_leaves import pair_json_leaves
from ensemble_runtime.checks.results import PairedValues, allow_decisions
from ensemble_runtime.checks.tolerances import Tolerance

_BOUNDARY_SHARE = 0.01
_SIZE_SHARE = 0.1
_MIN_ENCODED_LENGTH = 128
"""A shorter text may be a label. A longer one is taken for an encoding, such as the run lengths of a mask."""


@dataclass(frozen=True)
class Judgement:
    """The outcome for one result."""

    comparison: Comparison
    """Unless it is a mismatch, its largest difference leaves the flips out."""
    flips: Comparison


def judge_flips(paired: PairedValues, tolerance: Tolerance, checked: Collection[int]) -> Judgement:
    """Compare one result of all records. `checked` has the records whose steps have been run, and have all matched."""
    flips = paired.compare(tolerance)
    flipped = set(flips.mismatched_rows)
    large = []
    others = PairedValues(paired.name, is_json=paired.is_json, varying=paired.varying)
    is_small = _is_small_json_flip if paired.is_json else _is_small_flip
    for record, expected, actual in zip(paired.records, paired.expected, paired.actual, strict=True):
        if record not in flipped:
            others.add(record, expected, actual)
        elif not checked or not is_small(expected, actual, tolerance.relative):
            large.append(record)

    allowed = allow_decisions(tolerance).count_allowed_outliers(flips.rows)
    if all(record in checked for record in large):
        near_boundary = min(math.ceil(_BOUNDARY_SHARE * flips.rows), flips.rows - 1)
        allowed = max(allowed, near_boundary)
    flips = flips.model_copy(update={"is_mismatch": len(large) > allowed})
    if flips.is_mismatch:
        return Judgement(flips, flips)
    largest = others.compare(tolerance).largest_difference
    return Judgement(flips.model_copy(update={"largest_difference": largest}), flips)


def _is_small_json_flip(expected: Array, actual: Array, tolerance: float) -> bool:
    leaves = pair_json_leaves(expected.item(), actual.item())
    return leaves is not None and all(_is_similar_leaf(stored, served, tolerance) for _, stored, served in leaves)


def _is_similar_leaf(expected: object, actual: object, tolerance: float) -> bool:
    if isinstance(expected, str) and isinstance(actual, str):
        return _is_similar_text(expected, actual)
    if isinstance(expected, int | float) and isinstance(actual, int | float):
        return math.isclose(expected, actual, rel_tol=tolerance)
    return expected == actual


def _is_small_flip(expected: Array, actual: Array, tolerance: float) -> bool:
    if expected.shape != actual.shape:
        return expected.ndim == actual.ndim and _is_similar_size(expected.size, actual.size)
    expected = expected.ravel()
    actual = actual.ravel()
    if expected.dtype.kind == "O":
        return all(map(_is_similar_text, expected, actual))
    is_far = measure_differences(expected, actual) > tolerance * np.nan_to_num(np.abs(expected), posinf=0)
    return bool(is_far.mean() <= tolerances.MASK_FILES.relative)


def _is_similar_text(expected: str, actual: str) -> bool:
    if len(expected) < _MIN_ENCODED_LENGTH:
        return expected == actual
    return _is_similar_size(len(expected), len(actual))


def _is_similar_size(expected: int, actual: int) -> bool:
    return abs(expected - actual) <= _SIZE_SHARE * expected
