"""When masks match their reference, and how their Dice scores are averaged."""

from __future__ import annotations

import pytest

from ensemble_operator.reports.scans import MaskVerificationReport, average_dice, find_lowest_dice
from ensemble_runtime.config.nnunet import MaskComparison


def compare(differing: int = 0, *, has_equal_geometry: bool = True, **dice: float) -> MaskComparison:
    return MaskComparison(voxels=20_000, differing_voxels=differing, has_equal_geometry=has_equal_geometry, dice=dice)


@pytest.mark.parametrize(
    ("comparison", "result"),
    [(compare(2), "match"), (compare(3), "mismatch"), (compare(has_equal_geometry=False), "mismatch")],
)
def test_one_bad_case_is_a_mismatch(comparison: MaskComparison, result: str) -> None:
    report = MaskVerificationReport("nnUNetPredictor", {"a": compare(), "b": comparison}, 1e-4)
    assert report.to_document()["result"] == result


def test_label_counts_only_in_the_cases_that_have_it() -> None:
    cases = {"a": compare(liver=0.9, tumor=0.2), "b": compare(liver=0.7), "empty": compare()}
    assert average_dice(cases.values()) == pytest.approx((0.8 + 0.2) / 2)
    assert find_lowest_dice(cases) == pytest.approx(0.55)
