"""A row exits a cascade only when the remaining members cannot change its class."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Certainty, Combination, Predictions, Rule
from ensemble_runtime.models.combine.early_exit import StagedSum
from ensemble_runtime.models.combine.rules.registry import make_accumulator
from ensemble_runtime.models.evaluation.cascade_simulation import cascade_outputs, simulate_cascade
from ensemble_runtime.models.evaluation.selection import MemberPredictions

RULES = [Rule.MEAN, Rule.WEIGHTED_MEAN, Rule.SOFT_VOTE, Rule.HARD_VOTE, Rule.GEOMETRIC_MEAN]


def full_ensemble(combination: Combination, weights: list[float], values: np.ndarray) -> np.ndarray:
    accumulator = make_accumulator(combination, weights, np.float32)
    predictions = np.empty(values.shape[1:], np.float32)
    for member, one in enumerate(values):
        accumulator.add(predictions, slice(None), member == 0, one, member)
    accumulator.finalise(predictions, slice(None))
    return predictions


def cascade(combination: Combination, weights: list[float], values: np.ndarray, first: int) -> tuple[Any, np.ndarray]:
    """Return the cascade's predictions, and which members ran on which rows."""
    stages = [range(first), *([member] for member in range(first, len(values)))]
    members = MemberPredictions(values, tuple(weights), combination)
    ran, last = simulate_cascade(members, stages)
    return cascade_outputs(members, stages, last), ran


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("predictions", [Predictions.PROBABILITIES, Predictions.LOGITS])
@given(data=st.data())
def test_exact_cascade_keeps_class_of_full_ensemble(rule: Rule, predictions: Predictions, data: st.DataObject) -> None:
    members, classes = data.draw(st.integers(2, 7)), data.draw(st.integers(2, 5))
    random = np.random.default_rng(data.draw(st.integers(0, 10**6)))
    weights = data.draw(st.lists(st.sampled_from([0.0, 0.5, 1.0, 3.0]), min_size=members, max_size=members))
    sharpness = data.draw(st.sampled_from([0.5, 3.0, 20.0]))
    logits = random.normal(size=(members, 60, classes)) * sharpness + random.normal(size=(60, classes)) * sharpness
    values = logits.astype(np.float32)
    if predictions is Predictions.PROBABILITIES:
        exponentials = np.exp(logits - logits.max(axis=-1, keepdims=True))
        values = (exponentials / exponentials.sum(axis=-1, keepdims=True)).astype(np.float32)
    combination = Combination(rule=rule, predictions=predictions)
    results, ran = cascade(combination, weights, values, data.draw(st.integers(1, members)))
    expected = full_ensemble(combination, weights, values)
    complete = ran.all(axis=0)
    np.testing.assert_allclose(results[complete], expected[complete], rtol=1e-4, atol=1e-6)
    # If all members ran, classes that tie except for rounding may come out in either order.
    assert (results[~complete].argmax(axis=-1) == expected[~complete].argmax(axis=-1)).all()


def test_unanimous_majority_exits_early() -> None:
    """Five of eight unanimous members are a majority."""
    values = np.tile(np.array([[1.0, 0.0]], np.float32), (8, 10, 1))
    _, ran = cascade(Combination(rule=Rule.HARD_VOTE), [1.0] * 8, values, 1)
    assert ran.sum(axis=0).tolist() == [5] * 10


def test_row_continues_while_any_position_is_undecided() -> None:
    values = np.zeros((3, 1, 2, 2), np.float32)
    values[:, 0, 0] = [1, 0]
    values[:, 0, 1] = [[1, 0], [0, 1], [1, 0]]
    results, ran = cascade(Combination(rule=Rule.HARD_VOTE), [1.0] * 3, values, 2)
    assert ran.all() and results.argmax(axis=-1).tolist() == [[0, 0]]


def test_nan_row_does_not_exit() -> None:
    values = np.full((3, 1, 2), np.nan, np.float32)
    assert cascade(Combination(), [1.0] * 3, values, 1)[1].all()


MOST_CERTAIN = {Certainty.MARGIN: 1.1, Certainty.ENTROPY: 0.0, Certainty.VOTES: 1.0}
"""Thresholds that no row passes."""
LEAST_CERTAIN = {Certainty.MARGIN: 0.0, Certainty.ENTROPY: 9.0, Certainty.VOTES: 0.0}


def undecided_rows(
    certainty: Certainty, rule: Rule, values: np.ndarray, threshold: float | None, widened: float = 0
) -> list[int]:
    """Return the rows that continue after two of three members, checked as a batch and one by one."""
    summed = StagedSum(Combination(rule=rule), [1.0] * 3, certainty)
    total = summed.empty(values.shape[1:])
    summed.add(total, slice(None), [0, 1], values)
    bar = summed.bar(summed.share([0, 1]), threshold, widened=widened)
    found = summed.undecided(total, bar).tolist()
    assert found == [row for row in range(len(total)) if len(summed.undecided(total[row : row + 1], bar))]
    return found


@pytest.mark.parametrize("certainty", Certainty)
@pytest.mark.parametrize("rule", RULES)
@given(seed=st.integers(0, 10**6), threshold=st.floats(0, 1))
def test_strictest_threshold_exits_only_certain_rows(
    certainty: Certainty, rule: Rule, seed: int, threshold: float
) -> None:
    """The same holds for any fully widened threshold."""
    random = np.random.default_rng(seed)
    values = random.dirichlet([0.2] * 4, (2, 12)).astype(np.float32)
    values[:, :4] = np.eye(4)  # maximal confidence
    certain = undecided_rows(certainty, rule, values, None)
    assert undecided_rows(certainty, rule, values, threshold, widened=1) == certain
    assert set(undecided_rows(certainty, rule, values, threshold)) <= set(certain)
    if rule is not Rule.GEOMETRIC_MEAN or certainty is not Certainty.MARGIN:  # its margin is in log space
        assert undecided_rows(certainty, rule, values, MOST_CERTAIN[certainty]) == certain


@pytest.mark.parametrize("certainty", Certainty)
def test_nan_row_passes_no_threshold(certainty: Certainty) -> None:
    values = np.array([[[np.nan, 0.1, 0.9], [0.9, np.nan, 0.1], [0.1, 0.9, np.nan], [0.0, 0.1, 0.9]]] * 2, np.float32)
    assert undecided_rows(certainty, Rule.SOFT_VOTE, values, LEAST_CERTAIN[certainty]) == [0, 1, 2]
