"""The guard finds rows that depend on their batch, within its share of the CPU time."""

import itertools

import numpy as np
import pytest

from ensemble_runtime.transforms.base import InvalidItemError
from ensemble_runtime.transforms.merge_guard import MergeGuard

INPUTS = {"x": np.array([[1.0, np.nan], [2.0, 5.0], [9.0, np.inf]])}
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
    def preprocess(inputs):
        return {"x": inputs["x"], "y": function(inputs["x"])}

    assert MergeGuard(preprocess).find_dependent_tensor(INPUTS, preprocess(INPUTS)) == tensor


def test_samples_take_under_two_percent_of_the_time():
    calls = []

    def preprocess(inputs):
        calls.append(len(inputs["x"]))
        return inputs

    guard = MergeGuard(preprocess, read_cpu_seconds=lambda: len(calls))
    for _ in range(1000):
        rows = preprocess(INPUTS)
        if guard.is_sample_due():
            guard.find_dependent_tensor(INPUTS, rows)
    assert 0.015 < calls.count(1) / len(calls) < 0.02
