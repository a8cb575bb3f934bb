"""Calibrated cascade thresholds meet their target agreement on new data from the same distribution."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy.stats import binom, binomtest, entropy

from ensemble_runtime.config import Certainty, Combination, Rule
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import is_established
from ensemble_runtime.models.evaluation.cascade_simulation import simulate_cascade
from ensemble_runtime.models.evaluation.selection import MemberPredictions
from ensemblectl.checking.evaluate.cascade_fitting import CascadeFitter
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption
from ensemblectl.checking.tuning.precision import count_rows_needed
from support.evaluation import make_config

MEMBERS, CLASSES = 6, 4


@dataclass(frozen=True)
class CalibratedCascade(Configuration):
    reached: tuple[float, ...] = ()
    eased: tuple[float, ...] | None = None


def find_thresholds(
    outputs: MemberPredictions,
    costs: list[float],
    agreement: float,
    eased: float | None = None,
    truth: NDArray[np.int64] | None = None,
) -> CalibratedCascade:
    config = make_config({"shape": [CLASSES]}, members="abcdef", rule=outputs.combination.rule)
    options = [MemberOption(seconds, [values]) for seconds, values in zip(costs, outputs.values, strict=True)]
    fitter = CascadeFitter(config, options, truth, agreement)
    cascade = fitter.fit(agreement, keeps_accuracy=truth is not None)
    _, loads = fitter.simulate(cascade)
    reached = tuple(loads[stage[0]] for stage in cascade.stages)
    return CalibratedCascade(**vars(cascade), reached=reached, eased=eased and fitter.relax(cascade, eased).thresholds)


def loss_p_value(worse: int, better: int) -> float:
    return binomtest(worse, max(worse + better, 1), alternative="greater").pvalue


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


def members(values: NDArray[np.float32], rule: Rule = Rule.SOFT_VOTE) -> MemberPredictions:
    return MemberPredictions(values, (1.0,) * MEMBERS, Combination(rule=rule))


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
                sure = (values[ran].argmax(axis=-1) == mean.argmax(axis=-1)).mean(axis=0) > threshold + 1e-5
        stops = left & (sure | (len(ran) == MEMBERS))
        classes[stops] = mean.argmax(axis=-1)[stops]
        left &= ~stops
    return classes


@pytest.mark.lengthy
@pytest.mark.parametrize("agreement", [0.95, pytest.param(0.99, marks=pytest.mark.slow)])
def test_agreement_holds_on_new_data(agreement: float) -> None:
    """At most 1 in 20 calibrations may miss the target. More than 8 in 60 has a probability of 1 in 500."""
    random, broken = np.random.default_rng(7), 0
    costs = [1.0 + member for member in range(MEMBERS)]
    for _ in range(60):
        found = find_thresholds(members(probabilities(random, 1200)), costs, agreement)
        assert found.reached[0] == 1 and found.reached[-1] < 0.9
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
    costs = [1.0 + member for member in range(MEMBERS)]
    for _ in range(20):
        found = find_thresholds(members(draw(random, 3000)), costs, 0.97)
        chosen.append(found.certainty)
        broken += disagreeing(found, draw(random, 20_000)) > 0.03
    assert chosen.count(best) >= 15 and broken <= 4


@pytest.mark.lengthy
def test_labels_preserve_accuracy_on_new_data() -> None:
    """An exact test on new rows rarely finds a loss with labels, and usually finds one without."""
    random, lost = np.random.default_rng(11), {True: 0, False: 0}
    costs = [1.0 + member for member in range(MEMBERS)]
    for _ in range(40):
        (values, truth), (new, right) = labelled(random, 1200), labelled(random, 1200)
        whole = new.mean(axis=0).argmax(axis=-1) == right
        for knows in lost:
            found = find_thresholds(members(values), costs, 0.95, truth=truth if knows else None)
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
        found = find_thresholds(voting, prices.tolist(), 0.995, truth=truth)
        ran, _ = simulate_cascade(voting, [[0, 1, 2, 3], [4, 5]])
        spent = sum(share * prices[list(stage)].sum() for share, stage in zip(found.reached, found.stages, strict=True))
        assert spent <= 1.02 * ran.mean(axis=1) @ prices


def test_labels_raise_thresholds_only_if_accuracy_drops() -> None:
    values = probabilities(np.random.default_rng(2), 2000)
    costs = [1.0 + member for member in range(MEMBERS)]
    without = find_thresholds(members(values), costs, 0.95, 0.9)
    found = find_thresholds(members(values), costs, 0.95, 0.9, cascade_classes(without, values))
    assert (found.stages, found.thresholds, found.eased) == (without.stages, without.thresholds, without.eased)
    found = find_thresholds(members(values), costs, 0.95, 0.9, values.mean(axis=0).argmax(axis=-1))
    assert disagreeing(found, values) < disagreeing(without, values) / 2


def test_too_few_rows_yield_no_cascade() -> None:
    costs = [1.0] * MEMBERS
    alike = np.repeat(probabilities(np.random.default_rng(0), 900)[:1], MEMBERS, axis=0)  # identical members
    needed = count_rows_needed(0.99, is_joint=True)
    with pytest.raises(DataError, match=f"at least {needed}"):
        find_thresholds(members(alike[:, : needed - 1]), costs, 0.99)
    assert find_thresholds(members(alike[:, :needed]), costs, 0.99).reached[-1] < 0.1


def test_lower_agreement_lowers_thresholds() -> None:
    found = find_thresholds(members(probabilities(np.random.default_rng(1), 3000)), [1.0] * MEMBERS, 0.99, 0.9)
    assert found.eased is not None
    assert all(eased <= usual for eased, usual in zip(found.eased, found.thresholds, strict=True))
    assert found.eased != found.thresholds


@given(st.integers(1, 5000), st.sampled_from([0.001, 0.005, 0.05, 0.3]))
def test_agreement_is_established_as_by_the_binomial_test(rows: int, allowed: float) -> None:
    too_many = int(binom.ppf(0.05, rows, allowed))
    assert not is_established(1 - allowed, too_many, rows)
    assert too_many == 0 or is_established(1 - allowed, too_many - 1, rows)
