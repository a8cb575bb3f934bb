"""The comparison of results that are JSON, or vary in shape."""

from __future__ import annotations

import json

import numpy as np
import pytest

from ensemble_runtime.config import Combination, Predictions, RuntimeConfig
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemblectl.checking.tuning.result_agreement import ResultAgreement

JSON = ItemSpec(name="best", datatype="BYTES", shape=(), encoding="JSON")
BEST = {"label": "cat", "index": 500, "score": 0.8, "price": 8000.0}


def make_agreement(specs, sample):
    config = RuntimeConfig.model_construct(outputs=specs, combination=Combination(predictions=Predictions.VALUES))
    return ResultAgreement(config, 0.01, sample)


def encode(*values):
    return np.array([json.dumps(value).encode() for value in values])


def to_ragged(*rows):
    return np.fromiter(map(np.array, rows), object)


SAMPLE = encode(*(BEST | {"score": score, "price": 1e4 * score} for score in np.linspace(0, 1, 20)))


@pytest.mark.parametrize(
    ("changes", "agrees"),
    [
        ({}, True),
        ({"score": 0.802, "price": 8020}, True),
        ({"score": 0.805}, False),
        ({"score": None}, False),
        ({"label": "dog"}, False),
        ({"index": 501}, False),
        ({"extra": 1}, False),
    ],
)
def test_only_the_floats_of_json_have_a_tolerance(changes, agrees):
    agreement = make_agreement((JSON,), [SAMPLE])
    pair = [encode(BEST, BEST)], [encode(BEST, BEST | changes)]
    assert agreement.find_agreeing_rows(*pair).tolist() == [True, agrees]
    assert agreement.measure_error(*pair) == (0 if agrees else 0.5)


def test_float_under_a_rare_key_is_compared_with_itself():
    pair = [encode({"lynx": 0.5}, {"lynx": 0.5})], [encode({"lynx": 0.504}, {"lynx": 0.506})]
    assert make_agreement((JSON,), [SAMPLE]).find_agreeing_rows(*pair).tolist() == [True, False]


def test_tensor_beside_json_must_agree_too():
    agreement = make_agreement((JSON, ItemSpec(name="size", datatype="FP64", shape=())), [SAMPLE, np.arange(20.0)])
    expected = [encode(BEST, BEST, BEST), np.array([9.0, 9.0, 9.0])]
    actual = [encode(BEST, BEST, {}), np.array([9.01, 10.0, 9.0])]
    assert agreement.find_agreeing_rows(expected, actual).tolist() == [True, False, False]


def test_values_of_varying_shape_have_a_tolerance():
    sample = to_ragged(*(np.linspace(0, 1, size) for size in (0, 5, 9)))
    agreement = make_agreement((ItemSpec(name="peaks", datatype="FP64", shape=(-1,)),), [sample])
    expected = to_ragged([], [0.5], [0.5], [0.5], [0.5])
    actual = to_ragged([], [0.502], [0.504], [0.5, 0.5], [np.nan])
    assert agreement.find_agreeing_rows([expected], [actual]).tolist() == [True, True, False, False, False]


def test_texts_of_varying_shape_must_be_equal():
    expected = to_ragged([b"a"], [b"a", b"b"], [b"a"])
    actual = to_ragged([b"a"], [b"a", b"c"], [b"a", b"a"])
    agreement = make_agreement((ItemSpec(name="tags", datatype="BYTES", shape=(-1,)),), [expected])
    assert agreement.find_agreeing_rows([expected], [actual]).tolist() == [True, False, False]
