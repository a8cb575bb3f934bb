"""The agreement of two versions on results that hold numbers, texts and nested values."""

from __future__ import annotations

import json

import numpy as np
import pytest

from ensemble_runtime.config.rollouts.analysis import SCALE_ROWS
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.models.evaluation.result_agreement import ResultComparator, flatten_result

NESTED = ItemSpec(name="result", datatype="BYTES", shape=(), encoding="JSON")
NUMBER = ItemSpec(name="result", datatype="FP64", shape=())
TEXT = ItemSpec(name="result", datatype="BYTES", shape=())
FILE = ItemSpec(name="result", datatype="BYTES", shape=(), media_types=("image/png",))
MASK = ItemSpec(name="result", datatype="INT64", shape=(-1,))
PRICES = np.resize([990.0, 1010.0], SCALE_ROWS)
"""Their standard deviation is 10."""


def agrees(spec, expected, actual, earlier=()):
    comparator = ResultComparator(tolerance=0.1)
    for value in earlier:
        leaves = flatten_result([spec], [value])
        assert comparator.compare(leaves, leaves).total == 0
    share = comparator.compare(flatten_result([spec], [expected]), flatten_result([spec], [actual]))
    assert share.total == 1
    return bool(share.passed)


@pytest.mark.parametrize(("actual", "is_close"), [(1000.9, True), (1001.1, False), (-1000.0, False), (np.nan, False)])
def test_floats_are_measured_in_standard_deviations(actual, is_close):
    assert agrees(NUMBER, 1000.0, actual, PRICES) is is_close


def test_one_outlier_does_not_make_all_floats_agree():
    assert not agrees(NUMBER, 1000.0, 2000.0, [1e12, *PRICES[1:]])


def test_texts_and_files_must_be_equal():
    assert agrees(TEXT, b"1.0", b"1.0")
    assert not agrees(TEXT, b"1.0", b"1.00")
    content = np.arange(200, dtype=np.uint8)
    assert agrees(FILE, content, content.copy())
    assert not agrees(FILE, content, np.maximum(content, 1))


def test_masks_may_differ_in_a_share_of_their_foreground():
    pixels = np.arange(1000)
    assert agrees(MASK, pixels < 50, pixels < 53)
    assert not agrees(MASK, pixels < 50, pixels < 60)


def encode_offer(price=1000.0, **fields):
    return json.dumps({"offers": [{"price": price, "shop": "a", "stock": 100, **fields}], "note": None}).encode()


@pytest.mark.parametrize(
    ("change", "is_close"),
    [
        ({"price": 1000.5}, True),
        ({"price": 1000}, True),
        ({"price": 1002.0}, False),
        ({"price": None}, False),
        ({"price": "1000.0"}, False),
        ({"shop": "b"}, False),
        ({"stock": 101}, False),
        ({"tags": []}, False),
    ],
)
def test_nested_results_agree_leaf_by_leaf(change, is_close):
    assert agrees(NESTED, encode_offer(), encode_offer(**change), map(encode_offer, PRICES)) is is_close
