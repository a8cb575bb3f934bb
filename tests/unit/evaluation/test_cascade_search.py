"""Calibrated cascade thresholds meet their target agreement on new data from the same distribution."""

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
    CascadeSearch,
    MemberCost,
    loss_p_value,
    max_disagreements,
    rows_needed,
    simulate_cascade,
)
from ensemble_runtime.evaluation.selection import MemberOutputs

MEMBERS, CLASSES = 6, 4


def find_thresholds(
    outputs: MemberOutputs,
    costs: list[MemberCost],
    agreement: float,
    eased: float | None = None,
    truth: NDArray[np.int64] | None = None,
) -> CalibratedCascade | None:
    return CascadeSearch(outputs, costs, truth).find(agreement, eased, keep_accuracy=truth is not None)


def labelled(
    random: np.random.Generator, rows: int, noise: tuple[float, float] = (2, 0.7)
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return probabilities of increasingly accurate members, and labels, for rows of varying difficulty."""
    truth = random.normal(size=(rows, CLASSES)) * random.exponential(4, (rows, 1))
    errors = random.normal(size=(MEMBERS, rows, CLASSES)) * np.linspace(*noise, MEMBERS)[:, None, None]
    values = np.exp(truth + errors)
    return (values / values.sum(axis=-1, keepdims=True)).astype(np.float32), truth.argmax(axis=-1)


def probabilities(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """Return the members' probabilities."""
    return labelled(random, rows)[0]


def random_confidence(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """Return probabilities whose confidence is independent of how many members agree."""
    votes = probabilities(random, rows).argmax(axis=-1)[..., None] == np.arange(CLASSES)
    values = np.exp(votes * random.exponential(size=(rows, 1)))
    return (values / values.sum(axis=-1, keepdims=True)).astype(np.float32)


def near_ties(random: np.random.Generator, rows: int) -> NDArray[np.float32]:
    """Return probabilities in which every second row has two nearly tied classes, equally for all members."""
    values = probabilities(random, rows)
    values[:, ::2] = random.permuted(np.tile([0.55, 0.45, 0, 0], (rows, 1)), axis=1)[::2]
    return values


def members(values: NDArray[np.float32], rule: Rule = Rule.SOFT_VOTE) -> MemberOutputs:
    return MemberOutputs(values, (1.0,) * MEMBERS, Combination(rule=rule))


def disagreeing(found: CalibratedCascade, values: NDArray[np.float32]) -> float:
    """Return the share of rows whose class differs from the full ensemble's."""
    return float((cascade_classes(found, values) != values.mean(axis=0).argmax(axis=-1)).mean())


def cascade_classes(found: CalibratedCascade, values: NDArray[np.float32]) -> NDArray[np.int64]:
    """Return the cascade's classes, computed from its thresholds alone."""
    classes = np.zeros(values.shape[1], int)
    ran: list[int] = []
    left = np.ones(values.shape[1], bool)
    for stage, threshold in zip(found.stages, (*found.thresholds, 0.0), strict=True):
        ran += stage
        mean = values[ran].mean(axis=0)
        match found.certainty:
            case Certainty.MARGIN:
                best = np.sort(mean, axis=-1)
                sure = best[:, -1] - best[:, -2] >= threshold
            case Certainty.ENTROPY:
                sure = entropy(mean, axis=-1) < threshold
            case Certainty.VOTES:
                sure = (values[ran].argmax(axis=-1) == mean.argmax(axis=-1)).mean(axis=0) > threshold
        stops = left & (sure | (len(ran) == MEMBERS))
        classes[stops] = mean.argmax(axis=-1)[stops]
        left &= ~stops
    return classes


@pytest.mark.lengthy
@pytest.mark.parametrize("agreement", [0.95, pytest.param(0.99, marks=pytest.mark.slow)])
def test_agreement_holds_on_new_data(agreement: float) -> None:
    """At most 1 in 20 calibrations may miss the target. More than 8 in 60 has a probability of 1 in 500."""
    random, broken = np.random.default_rng(7), 0
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(60):
        found = find_thresholds(members(probabilities(random, 1200)), costs, agreement)
        assert found is not None and found.reached[0] == 1 and found.reached[-1] < 0.9
        broken += disagreeing(found, probabilities(random, 20_000)) > 1 - agreement
    assert broken <= 8


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("draw", "best"),
    [(random_confidence, Certainty.VOTES), pytest.param(near_ties, Certainty.ENTROPY, marks=pytest.mark.slow)],
)
def test_search_picks_most_informative_confidence_measure(
    draw: Callable[[np.random.Generator, int], NDArray[np.float32]], best: Certainty
) -> None:
    """The target also holds on new data: more than 4 misses in 20 has a probability of 1 in 400."""
    random, broken, chosen = np.random.default_rng(0), 0, []
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(20):
        found = find_thresholds(members(draw(random, 3000)), costs, 0.97)
        assert found is not None
        chosen.append(found.certainty)
        broken += disagreeing(found, draw(random, 20_000)) > 0.03
    assert chosen.count(best) >= 15 and broken <= 4


@pytest.mark.lengthy
def test_labels_preserve_accuracy_on_new_data() -> None:
    """An exact test on new rows rarely finds a loss with labels, and usually finds one without."""
    random, lost = np.random.default_rng(11), {True: 0, False: 0}
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    for _ in range(40):
        (values, truth), (new, right) = labelled(random, 1200), labelled(random, 1200)
        whole = new.mean(axis=0).argmax(axis=-1) == right
        for knows in lost:
            found = find_thresholds(members(values), costs, 0.95, truth=truth if knows else None)
            assert found is not None
            still = cascade_classes(found, new) == right
            lost[knows] += loss_p_value(int((whole & ~still).sum()), int((still & ~whole).sum())) <= 0.025
    assert lost[True] <= 2 and lost[False] >= 20


@pytest.mark.lengthy
def test_calibrated_cascade_costs_no_more_than_exact_one() -> None:
    """Votes are coarse: if one fewer would lose accuracy, a candidate may run nearly all members."""
    random, prices = np.random.default_rng(3), np.arange(1.0, 1 + MEMBERS)
    for _ in range(20):
        values, truth = labelled(random, 1200, noise=(1, 1))
        voting = members(values, Rule.HARD_VOTE)
        found = find_thresholds(voting, [MemberCost(price) for price in prices.tolist()], 0.995, truth=truth)
        assert found is not None
        ran, _ = simulate_cascade(voting, [[0, 1, 2, 3], [4, 5]])
        spent = sum(share * prices[list(stage)].sum() for share, stage in zip(found.reached, found.stages, strict=True))
        assert spent <= 1.02 * ran.mean(axis=1) @ prices


def test_labels_raise_thresholds_only_if_accuracy_drops() -> None:
    values = probabilities(np.random.default_rng(2), 2000)
    costs = [MemberCost(1.0 + member) for member in range(MEMBERS)]
    without = find_thresholds(members(values), costs, 0.95, 0.9)
    assert without is not None
    found = find_thresholds(members(values), costs, 0.95, 0.9, cascade_classes(without, values))
    assert found is not None
    assert (found.stages, found.thresholds, found.eased) == (without.stages, without.thresholds, without.eased)
    found = find_thresholds(members(values), costs, 0.95, 0.9, values.mean(axis=0).argmax(axis=-1))
    assert found is not None and disagreeing(found, values) < disagreeing(without, values) / 2


def test_too_few_rows_yield_no_cascade() -> None:
    costs = [MemberCost(1.0)] * MEMBERS
    alike = np.repeat(probabilities(np.random.default_rng(0), 900)[:1], MEMBERS, axis=0)  # identical members
    needed = rows_needed(0.99)
    assert find_thresholds(members(alike[:, : needed // 2]), costs, 0.99) is None
    assert find_thresholds(members(alike[:, : needed + 20]), costs, 0.99) is not None


def test_lower_agreement_lowers_thresholds() -> None:
    found = find_thresholds(
        members(probabilities(np.random.default_rng(1), 3000)), [MemberCost(1.0)] * MEMBERS, 0.99, 0.9
    )
    assert found is not None and found.eased is not None
    assert all(eased <= usual for eased, usual in zip(found.eased, found.thresholds, strict=True))
    assert found.eased != found.thresholds


@given(st.integers(1, 5000), st.sampled_from([0.001, 0.005, 0.05, 0.3]))
def test_max_disagreements_matches_binomial_test(rows: int, allowed: float) -> None:
    most = max_disagreements(rows, allowed)
    least = -1 if most is None else most
    assert binom.cdf(least, rows, allowed) <= 0.05 < binom.cdf(least + 1, rows, allowed)


@given(st.integers(0, 300), st.integers(0, 300))
def test_loss_p_value_matches_sign_test(worse: int, better: int) -> None:
    assert loss_p_value(worse, better) == pytest.approx(
        binomtest(worse, max(worse + better, 1), alternative="greater").pvalue
    )
