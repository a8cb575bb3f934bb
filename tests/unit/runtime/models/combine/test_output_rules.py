"""Rules apply per output: labels are voted on, whichever rule combines the probabilities."""

from __future__ import annotations

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import Combination, Datatype, Predictions, Rule, RuntimeConfig, TensorSpec
from ensemble_runtime.models.combine.rules.registry import make_accumulator

LABEL = TensorSpec(name="label", datatype=Datatype.INT64, shape=())
SCORES = TensorSpec(name="scores", datatype=Datatype.FP32, shape=(3,))


def combined(combination: Combination, spec: TensorSpec, *members: object) -> list[float]:
    values = np.array(members, spec.datatype.numpy)[:, None]
    accumulator = make_accumulator(combination.of(spec), [1] * len(members), spec.datatype.numpy)
    result = np.zeros(values.shape[1:], values.dtype)
    if accumulator.streaming:
        for place, value in enumerate(values):
            accumulator.add(result, slice(0, 1), place == 0, value, place)
    accumulator.finalise(result, slice(0, 1), None, values)
    return result[0].tolist()


@pytest.mark.parametrize("predictions", [Predictions.PROBABILITIES, Predictions.LOGITS])
@pytest.mark.parametrize("rule", [Rule.MEAN, Rule.MEDIAN, Rule.MAXIMUM, Rule.GEOMETRIC_MEAN])
def test_label_next_to_probabilities_is_voted_on(rule, predictions):
    combination = Combination(rule=rule, predictions=predictions)
    assert combined(combination, LABEL, 0, 0, 2) == 0
    assert combined(combination, LABEL, 7, 2, 7) == 7
    assert combination.of(SCORES) == combination
    assert not list(combination.contradictions([LABEL, SCORES]))


def test_integer_values_and_uint8_scores_are_averaged():
    assert combined(Combination(predictions=Predictions.VALUES), LABEL, 0, 0, 6) == 2
    scores = TensorSpec(name="scores", datatype=Datatype.UINT8, shape=(2,))
    assert combined(Combination(), scores, [0, 200], [100, 100]) == [50, 150]


def test_label_next_to_plain_scores_is_voted_on():
    combination = Combination(predictions=Predictions.VALUES)
    assert combination.of(LABEL, [LABEL, SCORES]).rule is Rule.HARD_VOTE
    assert combination.of(SCORES, [LABEL, SCORES]) == combination


def test_output_rule_overrides_ensemble_rule():
    highest = SCORES.model_copy(update={"rule": Rule.MAXIMUM})
    assert combined(Combination(predictions=Predictions.VALUES), highest, [1, 2, 3], [3, 2, 1]) == [3, 2, 3]


@pytest.mark.parametrize(
    ("inputs", "outputs", "words"),
    [
        ({"rule": "Mean"}, {}, r"inputs\[0\]\.rule: only outputs are combined"),
        ({}, {"rule": "Stacking"}, r"outputs\[0\]\.rule: got Stacking"),
    ],
)
def test_misplaced_rule_is_rejected(inputs, outputs, words):
    tensor = {"name": "x", "datatype": "FP32", "shape": [2]}
    device = {"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}
    document = {
        "name": "e",
        "members": [{"name": "m", "model": {"uri": "file:///m", "format": "ONNX"}}],
        "inputs": [tensor | inputs],
        "outputs": [tensor | outputs],
        "devices": [device],
        "cells": [{"device": "d", "member": "m", "batchSize": 1}],
    }
    with pytest.raises(ValidationError, match=words):
        RuntimeConfig.model_validate(document)
