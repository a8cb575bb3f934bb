"""The difference between two results of one item."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_operator.verification.item_results import measure_difference
from ensemble_runtime.config import TensorSpec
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
