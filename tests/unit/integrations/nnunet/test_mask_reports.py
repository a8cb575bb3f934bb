"""When masks match their reference, and how their Dice scores are averaged."""

from __future__ import annotations

import pytest

from ensemblectl.integrations.nnunet.commands import MaskComparison
from ensemblectl.integrations.nnunet.report import average_dice, find_lowest_dice
from ensemblectl.integrations.nnunet.verification import summarize_masks


def compare(differing: int = 0, *, has_equal_geometry: bool = True, **dice: float) -> MaskComparison:
    return MaskComparison(voxels=20_000, differing_voxels=differing, has_equal_geometry=has_equal_geometry, dice=dice)


@pytest.mark.parametrize(
    ("comparison", "rows"), [(compare(2), ()), (compare(3), (7,)), (compare(has_equal_geometry=False), (7,))]
)
def test_one_bad_case_is_a_mismatch(comparison: MaskComparison, rows: tuple[int, ...]) -> None:
    check = summarize_masks({"a": compare(), "b": comparison}, [4, 7], 1e-4)
    assert check.is_mismatch == bool(rows)
    assert check.comparisons[0].mismatched_rows == rows


@pytest.mark.parametrize(("differing", "is_mismatch"), [(10, False), (11, True)])
def test_small_scan_may_differ_in_a_few_voxels(differing: int, is_mismatch: bool) -> None:
    assert summarize_masks({"a": compare(differing)}, [0], 1e-4, tolerated_voxels=10).is_mismatch == is_mismatch


def test_label_counts_only_in_the_cases_that_have_it() -> None:
    cases = {"a": compare(liver=0.9, tumor=0.2), "b": compare(liver=0.7), "empty": compare()}
    assert average_dice(cases.values()) == pytest.approx((0.8 + 0.2) / 2)
    assert find_lowest_dice(cases) == pytest.approx(0.55)
