"""How `evaluate` scores an integer result that has no `kind`."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import OutputKind, Rule, TensorSpec
from ensemblectl.checking.evaluate.result_kinds import infer_result_kind
from ensemblectl.data.labels import HeldOutSet


def infer_output(labels, results):
    output = TensorSpec(name="prediction", datatype="INT64", shape=())
    return infer_result_kind(HeldOutSet({}, labels, is_converted=False, output=output), results).output


def test_thousand_labels_that_are_mostly_predicted_exactly_are_classes():
    labels = np.arange(1000)
    assert infer_output(labels, np.where(labels % 4, labels, 7)).rule is Rule.HARD_VOTE


def test_counts_with_many_zeros_are_a_regression():
    labels = np.arange(-900, 100).clip(0)
    assert infer_output(labels, labels + (labels > 0)).kind is OutputKind.REGRESSION
