"""Values that travel as JSON keep their types, are limited, and compare with a tolerance."""

from __future__ import annotations

import json
from datetime import date, timedelta
from decimal import Decimal
from random import Random

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.results import PairedValues
from ensemble_runtime.data.tables.json_values import MAX_DEPTH, JsonValueError, dump_json
from ensemble_runtime.data.tables.value_types import load_value
from ensemble_runtime.programs.functions.inputs.record_arguments import Items
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.checking.verify.stored.saved import judge_flips
from ensemblectl.saving.reading.sample import encode_sample, read_sample
from ensemblectl.saving.reading.value_types import describe_values
from support.drawn_records import DTYPES, describe, draw_frame, draw_structure, to_json


@pytest.mark.lengthy
@given(st.integers(0, 2**32), st.integers(0, 3))
def test_new_values_get_the_types_of_the_sample(seed, depth):
    random = Random(seed)
    draw = draw_structure(random, depth)
    value_type = describe_values("x", [draw(random) for _ in range(150)])
    for value in (draw(random) for _ in range(5)):
        for text in (json.dumps(to_json(value)), dump_json(value)):
            assert describe(load_value("x", value_type, text)) == describe(value)


@pytest.fixture(scope="module")
def frame():
    return draw_frame(Random(0), 12)


@pytest.mark.parametrize("index", range(len(DTYPES)), ids=[str(dtype) for dtype, _ in DTYPES])
def test_dtype_is_restored(frame, index):
    sample, layout = read_sample(frame.iloc[:, [index]], 12)
    items = Items(Record.model_validate_json(layout.model_dump_json()), encode_sample(layout, sample))
    pd.testing.assert_frame_equal(items.make_frame(), sample.frame)
    assert describe(items.make_record()) == describe(sample.records[0])


def test_flat_columns_have_no_field_that_the_previous_release_rejects():
    _, layout = read_sample(pd.DataFrame({"x": [1.5], "word": ["a"]}), 1)
    assert not {"value_type", "arrow_schema"} & layout.model_dump()["columns"][0].keys()


@pytest.mark.parametrize(
    ("sample", "text", "expected"),
    [
        ([1], "[1.5, null]", [1.5, None]),
        ([1.5], "[2]", [2]),
        ([1], '{"a": 1}', {"a": 1}),
        ({"a": 1}, "3", 3),
        ([1.5, np.nan, 2.5], "[null]", [np.nan]),
        ({"a": Decimal(1)}, '{"a": 0.10, "b": 0.10}', {"a": Decimal("0.10"), "b": 0.1}),
        (np.array([1], np.int8), "[1.5, 300]", np.array([1.5, 300])),
        (timedelta(0), "P1DT2H", timedelta(hours=26)),
    ],
)
def test_sample_does_not_forbid_other_values(sample, text, expected):
    assert describe(load_value("x", describe_values("x", [sample]), text)) == describe(expected)


@pytest.mark.parametrize(
    ("sample", "text", "cause"),
    [
        ([{"day": date.min}], '[{"day": "soon"}]', r"x\[0\].day: got 'soon'"),
        ((1, 2), '{"a": 1}', "expected an array"),
        ([1], "[1,", "not valid JSON"),
        (Decimal(1), "1e999999999", "digits"),
        (np.array([1]), '["1", "2"]', "array of the sample's type"),
        ([1], "[" * 33 + "]" * 33, "32 levels"),
        pytest.param([1], "[" * 10**6, "32 levels", id="recursion"),
    ],
)
def test_invalid_value_is_rejected_with_its_place(sample, text, cause):
    with pytest.raises(ValueError, match=cause):
        load_value("x", describe_values("x", [sample]), text)


def test_result_that_contains_itself_is_rejected():
    cycle = []
    cycle.append(cycle)
    with pytest.raises(JsonValueError, match=f"{MAX_DEPTH} levels"):
        dump_json(cycle)


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        ({"score": 0.50001}, True),
        ({"price": 1000000}, True),
        ({"score": 0.51}, False),
        ({"score": None}, False),
        ({"id": 2**60 + 1}, False),
        ({"tags": ["a"]}, False),
        ({"is_new": 1}, False),
        ({"other": None}, False),
    ],
)
def test_only_floats_have_a_tolerance(changes, is_same):
    stored = {"score": 0.5, "price": 1e6, "id": 2**60, "tags": [], "is_new": True}
    texts = [np.array(json.dumps([result])) for result in (stored, stored | changes)]
    paired = PairedValues("y", is_json=True)
    paired.add(0, *texts)
    assert paired.compare(tolerances.FP32).is_mismatch != is_same


def test_long_results_with_other_numbers_are_no_small_flips():
    paired = PairedValues("y", is_json=True)
    for record in range(10):
        paired.add(record, np.array(json.dumps([0.25] * 50)), np.array(json.dumps([0.75] * 50)))
    assert judge_flips(paired, tolerances.FP32, range(10)).comparison.is_mismatch
