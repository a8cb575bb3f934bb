"""No built-in rule turns a member's NaN into a plausible result."""

import numpy as np
import pytest

from ensemble_runtime.config import Combination, Predictions
from ensemble_runtime.config.combining.rules import builtin_rules, rule_traits
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, combine_at_once
from ensemble_runtime.models.combine.rules.registry import make_accumulator

WEIGHTS = [1.0, 2.0, 1.0, 0.0]


def combine(rule, predictions, values):
    combination = Combination(rule=rule, predictions=predictions, **({"trim": 0.25} if rule == "TrimmedMean" else {}))
    width = values.shape[-1] * (len(values) if rule_traits(rule).output_shape else 1)
    result = np.empty((*values.shape[1:-1], width), values.dtype)
    combine_at_once(make_accumulator(combination, WEIGHTS, values.dtype), result, ALL_ROWS, list(values))
    return result


@pytest.mark.parametrize("rule", builtin_rules(lambda traits: not traits.per_row))
def test_nan_of_any_member_reaches_only_its_own_row(rule):
    kinds = [Predictions.VALUES] if rule_traits(rule).kind else Predictions
    for predictions in kinds:
        for dtype in (np.float16, np.float32):
            for member in range(len(WEIGHTS)):
                values = np.tile(np.array([0, 0, 1, 1, 0.9, 0], dtype), (len(WEIGHTS), 2, 1, 1))
                values[member, 0, 0, 2] = np.nan
                has_nan = np.isnan(combine(rule, predictions, values)).any(axis=(1, 2))
                assert has_nan.tolist() == [True, False], (predictions, dtype, member)


def test_masked_logit_does_not_spoil_a_vote():
    logits = np.tile(np.float32([-np.inf, 2, 1]), (len(WEIGHTS), 1, 1))
    assert combine("HardVote", Predictions.LOGITS, logits).tolist() == [[0, 1, 0]]
