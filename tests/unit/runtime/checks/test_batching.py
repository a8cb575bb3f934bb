"""The guard finds rows that depend on their batch, within its share of the CPU time."""

import itertools
import json
import time

import numpy as np
import pytest

from ensemble_runtime.checks.batching import BatchGuard, is_same_row
from ensemble_runtime.programs.transforms.base import InvalidItemError

X = np.array([[1.0, np.nan], [2.0, 5.0], [9.0, np.inf]])
TICKS = itertools.count()


def reject_single_items(x):
    if len(x) == 1:
        raise InvalidItemError("expected several items")
    return x


@pytest.mark.parametrize(
    ("function", "tensor"),
    [
        (lambda x: x - x[:, 0].mean(), "y"),
        (lambda x: np.roll(x, 1, axis=0), "y"),
        (lambda x: np.full(len(x), 2024.0 + (len(x) > 1)), "y"),
        (lambda x: np.full(len(x), b"1" if len(x) == 1 else b"1.0", object), "y"),
        (lambda x: x, None),
        (lambda x: x * (1 + 1e-6 * len(x)), None),
        (lambda x: np.ones((len(x), len(x))), None),
        (lambda x: x + next(TICKS), None),
        (reject_single_items, None),
    ],
    ids=["mean", "order", "year", "text", "same", "rounding", "padding", "clock", "error"],
)
def test_only_a_dependence_on_other_items_is_reported(function, tensor):
    def preprocess(rows):
        return {"x": X[rows], "y": function(X[rows])}

    assert BatchGuard(time.process_time).find_dependent_tensor(preprocess, len(X)) == tensor


def test_a_result_that_is_padded_to_its_neighbours_is_reported():
    def predict(rows):
        return {"y": [np.zeros(1 + sum(rows)) for _ in rows]}

    assert BatchGuard(time.process_time, holds_results=True).find_dependent_tensor(predict, 2) == "y"


def test_samples_take_under_two_percent_of_the_time():
    calls = []

    def preprocess(rows):
        calls.append(len(rows))
        return {"x": X[rows]}

    guard = BatchGuard(lambda: len(calls))
    for _ in range(1000):
        batch = preprocess([0, 1, 2])
        if guard.is_sample_due():
            guard.find_dependent_tensor(preprocess, len(X), batch)
    assert 0.015 < calls.count(1) / len(calls) < 0.02


@pytest.mark.parametrize(
    ("column", "other", "is_same"),
    [
        pytest.param([0.001, 900.0, -700.0], 0.0012, True, id="terms-that-cancel"),
        pytest.param([0.001, 0.002, -0.003], 0.0012, False, id="small-column"),
        pytest.param([1.7e9, 1.71e9, 1.72e9], 1.7e9 + 86400, False, id="day-of-a-timestamp"),
        pytest.param([2e-9, 3e-9, 5e-9], 4e-9, False, id="density"),
        pytest.param([10**6, 5, 7], 10**6 + 1, False, id="integer"),
        pytest.param([np.nan, 1.0, 2.0], 1.5, False, id="filled"),
        pytest.param([np.inf, 1.0, 2.0], np.inf, True, id="infinite"),
    ],
)
def test_a_number_has_one_verdict_in_a_tensor_among_objects_and_in_json(column, other, is_same):
    tensor = np.array(column)
    assert is_same_row(tensor[0, ...], np.array(other), tensor) == is_same

    cells = np.array([["text", value] for value in column], object)
    assert is_same_row(cells[0], np.array(["text", other], object), cells) == is_same

    *texts, other_text = (np.array(json.dumps({"y": value}), object) for value in [*column, other])
    assert is_same_row(texts[0], other_text, texts, is_json=True) == is_same
