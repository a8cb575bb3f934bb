"""The difference between two results of one item."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.expected.comparison import pair_with_expected
from ensemblectl.checking.verify.item_results import compare_pair, measure_difference
from support.vision import BOXES, SCORES, declare_mask

CAT = [0, 0, 10, 10, 1.0, 0]
DOG = [20, 0, 30, 10, 1.0, 1]
PADDING = [0] * 6


@pytest.mark.parametrize(
    ("served", "difference"),
    [
        ([DOG, CAT, PADDING], 0),
        ([CAT, PADDING], 0.5),
        ([PADDING], 1),
        ([CAT, [20, 0, 30, 10, 1.0, 2]], 0.5),
        ([CAT, [20, 0, 30, 5, 1.0, 1]], 0.25),
        ([CAT, DOG, [50, 50, 60, 60, 0.5, 0]], 0.2),
    ],
    ids=["other order", "one lost", "all lost", "other class", "half the area", "one more"],
)
def test_boxes_differ_by_the_share_of_the_score_that_is_not_reproduced(
    served: list[list[float]], difference: float
) -> None:
    spec = TensorSpec.model_validate(BOXES)
    expected = np.array([CAT, DOG, PADDING], np.float32)

    assert measure_difference(spec, expected, np.array(served, np.float32)) == pytest.approx(difference)
    assert measure_difference(spec, np.array(served, np.float32), expected) == pytest.approx(difference)


def find_mismatched_photos(expected: np.ndarray, served: np.ndarray) -> list[int]:
    spec = TensorSpec.model_validate(BOXES)
    (pair,) = pair_with_expected({"boxes": expected}, {"boxes": served}, {"boxes": spec}, print).values()
    return list(compare_pair("boxes", spec, pair, np.arange(len(served)), Tolerance(0.05)).mismatched_rows)


def test_expected_boxes_may_have_any_order_and_padding() -> None:
    without_area = [5, 0, 5, 10, 1.0, 0]
    expected = np.array([[DOG, CAT], [CAT, PADDING], [without_area, CAT]])
    served = np.array([[CAT, DOG, PADDING], [CAT, DOG, PADDING], [without_area, CAT, PADDING]])

    assert find_mismatched_photos(expected, served) == [1]
    assert find_mismatched_photos(expected.reshape(3, -1), served) == [1]


@pytest.mark.parametrize(("column", "value"), [(0, np.nan), (4, 0.5), (5, 1)], ids=["corner", "score", "class"])
def test_large_coordinates_hide_no_wrong_value(column: int, value: float) -> None:
    expected = np.array([[[500, 500, 900, 900, 0.9, 0]]])
    served = expected.copy()
    served[0, 0, column] = value

    assert find_mismatched_photos(expected, served) == [0]


def test_expected_boxes_without_scores_are_rejected() -> None:
    with pytest.raises(DataError, match=r"--expected: got float64 \[6, 5\]"):
        find_mismatched_photos(np.zeros((1, 6, 5)), np.zeros((1, 5, 6)))


def test_masks_differ_by_their_share_of_pixels() -> None:
    spec = TensorSpec.model_validate(declare_mask(3, -1, -1)[1])
    mask = np.zeros((4, 4), np.uint8)

    assert measure_difference(spec, mask, np.eye(4, dtype=np.uint8)) == 0.25
    assert measure_difference(spec, mask, mask[:2]) == np.inf


def test_probabilities_differ_absolutely_and_nan_is_never_close() -> None:
    spec = TensorSpec.model_validate(SCORES)
    expected = np.array([0.5, 0.3, 0.2])

    assert measure_difference(spec, expected, np.array([0.4, 0.4, 0.2])) == pytest.approx(0.1)
    assert measure_difference(spec, expected, np.array([np.nan, 0.3, 0.2])) == np.inf
