"""Rounding passes the comparison of a step and counts as a flip, and a fault does neither."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.checks.results import PairedValues, find_decoding_mismatches, find_feature_mismatches
from ensemble_runtime.checks.tolerances import FP32, TABULAR
from ensemblectl.checking.verify.stored.saved import judge_flips

RECORDS = range(1000)


def pair(expected, actual):
    paired = PairedValues("y")
    for record, values in enumerate(zip(expected, actual, strict=True)):
        paired.add(record, *values)
    return paired


@pytest.mark.parametrize(("seconds", "is_mismatch"), [(1e-6, False), (3600, True)])
def test_timestamp_in_another_time_zone_differs(seconds, is_mismatch):
    rows = np.column_stack([1.7e9 + 86400 * np.arange(10), np.full(10, np.nan)])
    assert pair(rows, rows + seconds).compare(FP32, find_feature_mismatches).is_mismatch == is_mismatch


def test_pixels_of_another_decoder_match_but_swapped_channels_do_not():
    random = np.random.default_rng(0)
    photos = random.integers(0, 255, (2, 16, 16, 3), np.uint8)
    decoded = photos + (random.random(photos.shape) < 0.2)

    assert not pair(photos, decoded).compare(FP32, find_decoding_mismatches).is_mismatch
    assert pair(photos, photos[..., ::-1]).compare(FP32, find_decoding_mismatches).is_mismatch


@pytest.mark.parametrize(
    ("stored", "served", "count", "is_mismatch"),
    [
        (700, 701, 10, False),
        (700, 701, 11, True),
        (25_000_000, 25_000_001, 200, False),
        (2000.0, 2430.0, 95, True),
        ("stays", "stops", 95, True),
        ("12 3 " * 40, "12 3 " * 40 + "7 1", 500, False),
        ("12 3 " * 40, "", 500, True),
    ],
    ids=["score", "many scores", "cents", "second-level trees", "labels", "run lengths", "lost mask"],
)
def test_only_a_boundarys_worth_of_large_flips_is_accepted(stored, served, count, is_mismatch):
    actual = [served if record < count else stored for record in RECORDS]

    judgement = judge_flips(pair([stored] * len(RECORDS), actual), TABULAR, RECORDS)

    assert judgement.comparison.is_mismatch == is_mismatch
    assert len(judgement.flips.mismatched_rows) == count
    assert (judgement.comparison.largest_difference > 0) == is_mismatch


def test_flip_needs_checked_steps_and_other_records():
    assert not judge_flips(pair([0, 0], [0, 1]), FP32, {0, 1}).comparison.is_mismatch
    assert judge_flips(pair([0, 0], [0, 1]), FP32, {0}).comparison.is_mismatch
    assert judge_flips(pair([0], [1]), FP32, {0}).comparison.is_mismatch
