"""A row leaves a cascade only when no member that was not asked can change its class."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.combine.early_exit import StagedSum
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import Certainty, Combination, Predictions, Rule
from ensemble_runtime.evaluation.cascade_search import simulate_exact_cascade
from ensemble_runtime.evaluation.selection import MemberOutputs

RULES = [Rule.MEAN, Rule.WEIGHTED_MEAN, Rule.SOFT_VOTE, Rule.HARD_VOTE, Rule.GEOMETRIC_MEAN]


def whole(combination: Combination, weights: list[float], values: np.ndarray) -> np.ndarray:
    accumulator = make_accumulator(combination, weights, np.float32)
    answers = np.empty(values.shape[1:], np.float32)
    for member, one in enumerate(values):
        accumulator.add(answers, slice(None), member == 0, one, member)
    accumulator.finalise(answers, slice(None))
    return answers


def cascade(combination: Combination, weights: list[float], values: np.ndarray, first: int) -> tuple[Any, np.ndarray]:
    """The cascade's answers, and which members were asked of which rows."""
    stages = [range(first), *([member] for member in range(first, len(values)))]
    asked, answers = simulate_exact_cascade(MemberOutputs(values, tuple(weights), combination), stages)
    return answers, asked


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("predictions", [Predictions.PROBABILITIES, Predictions.LOGITS])
@given(data=st.data())
def test_nobody_gets_another_class_than_the_whole_ensemble_gives(
    rule: Rule, predictions: Predictions, data: st.DataObject
) -> None:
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
    answers, asked = cascade(combination, weights, values, data.draw(st.integers(1, members)))
    expected = whole(combination, weights, values)
    complete = asked.all(axis=0)
    np.testing.assert_allclose(answers[complete], expected[complete], rtol=1e-4, atol=1e-6)
    # Where all were asked, two classes that are level but for rounding may come out in either order.
    assert (answers[~complete].argmax(axis=-1) == expected[~complete].argmax(axis=-1)).all()


def test_members_that_agree_are_enough() -> None:
    """Of eight that are sure of the same class, five are a majority."""
    values = np.tile(np.array([[1.0, 0.0]], np.float32), (8, 10, 1))
    _, asked = cascade(Combination(rule=Rule.HARD_VOTE), [1.0] * 8, values, 1)
    assert asked.sum(axis=0).tolist() == [5] * 10


def test_a_row_of_several_positions_goes_on_while_one_is_open() -> None:
    values = np.zeros((3, 1, 2, 2), np.float32)
    values[:, 0, 0] = [1, 0]
    values[:, 0, 1] = [[1, 0], [0, 1], [1, 0]]
    answers, asked = cascade(Combination(rule=Rule.HARD_VOTE), [1.0] * 3, values, 2)
    assert asked.all() and answers.argmax(axis=-1).tolist() == [[0, 0]]


def test_what_is_no_number_decides_nothing() -> None:
    values = np.full((3, 1, 2), np.nan, np.float32)
    assert cascade(Combination(), [1.0] * 3, values, 1)[1].all()


MOST_CERTAIN = {Certainty.MARGIN: 1.1, Certainty.ENTROPY: 0.0, Certainty.VOTES: 1.0}
"""Thresholds that no answer passes."""
LEAST_CERTAIN = {Certainty.MARGIN: 0.0, Certainty.ENTROPY: 9.0, Certainty.VOTES: 0.0}


def left(
    certainty: Certainty, rule: Rule, values: np.ndarray, threshold: float | None, widened: float = 0
) -> list[int]:
    """The rows that go on after two of three members, asked together and one by one."""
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
def test_the_most_certain_threshold_stops_no_row_that_can_change(
    certainty: Certainty, rule: Rule, seed: int, threshold: float
) -> None:
    """Nor does any, once it has been widened as far as can be."""
    random = np.random.default_rng(seed)
    values = random.dirichlet([0.2] * 4, (2, 12)).astype(np.float32)
    values[:, :4] = np.eye(4)  # nobody can be more certain
    certain = left(certainty, rule, values, None)
    assert left(certainty, rule, values, threshold, widened=1) == certain
    assert set(left(certainty, rule, values, threshold)) <= set(certain)
    if rule is not Rule.GEOMETRIC_MEAN or certainty is not Certainty.MARGIN:  # there it is of logarithms
        assert left(certainty, rule, values, MOST_CERTAIN[certainty]) == certain


@pytest.mark.parametrize("certainty", Certainty)
def test_no_threshold_stops_what_is_no_number(certainty: Certainty) -> None:
    values = np.array([[[np.nan, 0.1, 0.9], [0.9, np.nan, 0.1], [0.1, 0.9, np.nan], [0.0, 0.1, 0.9]]] * 2, np.float32)
    assert left(certainty, Rule.SOFT_VOTE, values, LEAST_CERTAIN[certainty]) == [0, 1, 2]
