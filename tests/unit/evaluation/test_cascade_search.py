"""Thresholds that are found on some rows keep their promise on others of the same kind."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy.stats import binom, binomtest, entropy

from ensemble_runtime.config import Certainty, Combination, Rule
from ensemble_runtime.evaluation.cascade_search import (
    CalibratedCascade,
    MemberCost,
    find_thresholds,
    loss_p_value,
    max_disagreements,
    rows_needed,
    simulate_exact_cascade,
)
from ensemble_runtime.evaluation.selection import MemberOutputs

MEMBERS, CLASSES = 6, 4


def labelled(
    random: np.random.Generator, rows: int, noise: tuple[float, float] = (2, 0.7)
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Probabilities of members, the later the better, and what is right; rows differ in how hard they are."""
    truth = random.normal(size=(rows, CLASSES)) * random.exponential(4, (rows, 1))
    errors = random.normal(size=(MEMBERS, rows, CLASSES)) * np.linspace(*noise, MEMBERS)[:, None, None]
    values = np.exp(truth + errors)
    return (values / values.sum(axis=-1, keepdims=True)).astype(np.float32), truth.argmax(axis=-1)


def said(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """Probabilities of members."""
    return labelled(random, rows)[0]


def unequally_loud(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """How sure all members sound of a row says nothing of how many agree."""
    votes = said(random, rows).argmax(axis=-1)[..., None] == np.arange(CLASSES)
    values = np.exp(votes * random.exponential(size=(rows, 1)))
    return (values / values.sum(axis=-1, keepdims=True)).astype(np.float32)


def with_twins(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """To every other row all members say the same: two classes are almost alike."""
    values = said(random, rows)
    values[:, ::2] = random.permuted(np.tile([0.55, 0.45, 0, 0], (rows, 1)), axis=1)[::2]
    return values


def members(values: NDArray[np.float32], rule: Rule = Rule.SOFT_VOTE) -> MemberOutputs:
    return MemberOutputs(values, (1.0,) * MEMBERS, Combination(rule=rule))


def disagreeing(found: CalibratedCascade, values: NDArray[np.float32]) -> float:
    """The share of rows that get another class than the whole ensemble gives."""
    return float((answered(found, values) != values.mean(axis=0).argmax(axis=-1)).mean())


def answered(found: CalibratedCascade, values: NDArray[np.float32]) -> NDArray[np.int64]:
    """The classes that a cascade gives, by thresholds alone."""
    answers = np.zeros(values.shape[1], int)
    asked: list[int] = []
    left = np.ones(values.shape[1], bool)
    for stage, threshold in zip(found.stages, (*found.thresholds, 0.0), strict=True):
        asked += stage
        mean = values[asked].mean(axis=0)
        match found.certainty:
            case Certainty.MARGIN:
                best = np.sort(mean, axis=-1)
                sure = best[:, -1] - best[:, -2] >= threshold
            case Certainty.ENTROPY:
                sure = entropy(mean, axis=-1) < threshold
            case Certainty.VOTES:
                sure = (values[asked].argmax(axis=-1) == mean.argmax(axis=-1)).mean(axis=0) > threshold
        stops = left & (sure | (len(asked) == MEMBERS))
        answers[stops] = mean.argmax(axis=-1)[stops]
        left &= ~stops
    return answers


@pytest.mark.parametrize("agreement", [0.95, 0.99])
def test_the_promise_holds_for_new_rows(agreement: float) -> None:
    """Of 60 evaluations at most one in twenty may promise too much; more than 8 would come of chance once in 500."""
    random, broken = np.random.default_rng(7), 0
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(60):
        found = find_thresholds(members(said(random, 1200)), costs, agreement)
        assert found is not None and found.reached[0] == 1 and found.reached[-1] < 0.9
        broken += disagreeing(found, said(random, 20_000)) > 1 - agreement
    assert broken <= 8


@pytest.mark.parametrize(("draw", "best"), [(unequally_loud, Certainty.VOTES), (with_twins, Certainty.ENTROPY)])
def test_thresholds_are_of_what_tells_rows_apart(
    draw: Callable[[np.random.Generator, int], NDArray[np.float32]], best: Certainty
) -> None:
    """And the promise holds for new rows, as above: more than 4 in 20 would come of chance once in 400."""
    random, broken, chosen = np.random.default_rng(0), 0, []
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(20):
        found = find_thresholds(members(draw(random, 3000)), costs, 0.97)
        assert found is not None
        chosen.append(found.certainty)
        broken += disagreeing(found, draw(random, 20_000)) > 0.03
    assert chosen.count(best) >= 15 and broken <= 4


def test_with_labels_answers_to_new_rows_are_as_right_as_the_whole_ensembles() -> None:
    """Within chance: an exact test on as many new rows finds a loss in few evaluations, without labels in most."""
    random, lost = np.random.default_rng(11), {True: 0, False: 0}
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(40):
        (values, truth), (new, right) = labelled(random, 1200), labelled(random, 1200)
        whole = new.mean(axis=0).argmax(axis=-1) == right
        for knows in lost:
            found = find_thresholds(members(values), costs, 0.95, truth=truth if knows else None)
            assert found is not None
            still = answered(found, new) == right
            lost[knows] += loss_p_value(int((whole & ~still).sum()), int((still & ~whole).sum())) <= 0.025
    assert lost[True] <= 2 and lost[False] >= 20


def test_a_promise_costs_no_more_than_asking_until_the_class_is_certain() -> None:
    """Votes are few: where one less would cost accuracy, a plan may ask nearly all members."""
    random, prices = np.random.default_rng(3), np.arange(1.0, 1 + MEMBERS)
    for _ in range(20):
        values, truth = labelled(random, 1200, noise=(1, 1))
        voting = members(values, Rule.HARD_VOTE)
        found = find_thresholds(voting, [MemberCost(price) for price in prices.tolist()], 0.995, truth=truth)
        assert found is not None
        asked, _ = simulate_exact_cascade(voting, [[0, 1, 2, 3], [4, 5]])
        spent = sum(share * prices[list(stage)].sum() for share, stage in zip(found.reached, found.stages, strict=True))
        assert spent <= 1.02 * asked.mean(axis=1) @ prices


def test_labels_raise_no_threshold_where_answers_only_turn_right() -> None:
    values = said(np.random.default_rng(2), 2000)
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    without = find_thresholds(members(values), costs, 0.95, 0.9)
    assert without is not None
    found = find_thresholds(members(values), costs, 0.95, 0.9, answered(without, values))
    assert found is not None
    assert (found.stages, found.thresholds, found.eased) == (without.stages, without.thresholds, without.eased)
    found = find_thresholds(members(values), costs, 0.95, 0.9, values.mean(axis=0).argmax(axis=-1))
    assert found is not None and disagreeing(found, values) < disagreeing(without, values) / 2


def test_few_rows_promise_nothing() -> None:
    costs = [MemberCost(1.0)] * MEMBERS
    alike = np.repeat(said(np.random.default_rng(0), 900)[:1], MEMBERS, axis=0)  # nobody ever disagrees
    needed = rows_needed(0.99)
    assert find_thresholds(members(alike[:, : needed // 2]), costs, 0.99) is None
    assert find_thresholds(members(alike[:, : needed + 20]), costs, 0.99) is not None


def test_less_agreement_takes_fewer_members() -> None:
    found = find_thresholds(members(said(np.random.default_rng(1), 3000)), [MemberCost(1.0)] * MEMBERS, 0.99, 0.9)
    assert found is not None and found.eased is not None
    assert all(eased <= usual for eased, usual in zip(found.eased, found.thresholds, strict=True))
    assert found.eased != found.thresholds


@given(st.integers(1, 5000), st.sampled_from([0.001, 0.005, 0.05, 0.3]))
def test_the_bound_is_the_exact_binomial_one(rows: int, allowed: float) -> None:
    most = max_disagreements(rows, allowed)
    least = -1 if most is None else most
    assert binom.cdf(least, rows, allowed) <= 0.05 < binom.cdf(least + 1, rows, allowed)


@given(st.integers(0, 300), st.integers(0, 300))
def test_the_chance_of_a_loss_is_that_of_the_exact_sign_test(worse: int, better: int) -> None:
    assert loss_p_value(worse, better) == pytest.approx(
        binomtest(worse, max(worse + better, 1), alternative="greater").pvalue
    )
