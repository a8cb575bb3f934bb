"""The joint search of `ensemblectl optimize --search`, on synthetic members whose true agreement can be computed."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from scipy.special import softmax

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.models.evaluation.agreement import OutputAgreement, Outputs
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption, Simulator, find_frontier
from ensemblectl.checking.tuning.held_out_test import HeldOutComparison, HeldOutTest, Labels, choose_step, judge_steps
from ensemblectl.checking.tuning.joint_search import SearchProblem, order_configurations
from ensemblectl.checking.tuning.precision import split_rows
from support.evaluation import make_config

ROWS, CLASSES = 20_000, 5
TARGET = 0.98
INT8_SPEEDUP = 3


@dataclass(frozen=True)
class Population:
    """Members in FP32 and INT8, with their outputs for far more rows than a search sees."""

    config: RuntimeConfig
    seconds: list[float]
    outputs: list[list[np.ndarray]]

    @property
    def simulator(self) -> Simulator:
        return Simulator(self.config, None, self.seconds)

    def serve(self, step: Configuration | None, rows: Any) -> tuple[Outputs, float]:
        """Return the results of a configuration, or of FP32, and its speedup."""
        step = step or Configuration((0,) * len(self.seconds))
        served, loads = self.simulator.combine(step, [[self.outputs[m][v][rows]] for m, v in step.kept.items()])
        return served, sum(self.seconds) / (loads @ [self.seconds[m] / INT8_SPEEDUP**v for m, v in step.kept.items()])

    def search(self, rows: Any, *, precisions: bool = True, members: bool = True, cascade: bool = True) -> Any:
        expected, _ = self.serve(None, rows)
        options = [
            [MemberOption(seconds / INT8_SPEEDUP**v, [own[v][rows]]) for v in range(1 + precisions)]
            for seconds, own in zip(self.seconds, self.outputs, strict=True)
        ]
        agreement = OutputAgreement(self.config, 0.05, expected)
        references = [own[0] for own in options]
        min_members = 1 if members else len(options)
        return order_configurations(
            SearchProblem(self.config, self.simulator, agreement, expected, references, options, min_members, cascade)
        )

    def choose(self, steps: list[Configuration], rows: Any) -> Configuration | None:
        expected, _ = self.serve(None, rows)
        test = HeldOutTest(self.config, OutputAgreement(self.config, 0.05, expected), TARGET, expected)
        outcomes = (test.measure(step, self.serve(step, rows)[0]) for step in steps)
        chosen = choose_step(judge_steps(outcomes, TARGET))
        return None if chosen is None else steps[chosen]

    def measure_truth(self, step: Configuration | None) -> tuple[float, float]:
        """Return the agreement on all rows, and the speedup."""
        (expected,), _ = self.serve(None, slice(None))
        (served,), speedup = self.serve(step, slice(None))
        return float((served.argmax(axis=1) == expected.argmax(axis=1)).mean()), speedup


@cache
def make_classifiers(seconds: tuple[float, ...] = (1, 2.5, 9), rule: str = "SoftVote") -> Population:
    """Expensive members make smaller errors. INT8 alone changes about 0.5% of the classes."""
    random = np.random.default_rng(0)
    signal = 4 * random.normal(size=(ROWS, CLASSES))
    outputs = []
    for cost in seconds:
        logits = signal + random.normal(size=signal.shape) * 1.2 / cost**0.3
        outputs.append([softmax(x, axis=1) for x in (logits, logits + 0.07 * random.normal(size=signal.shape))])
    config = make_config({"shape": [CLASSES]}, members="abcdefghij"[: len(seconds)], rule=rule)
    return Population(config, list(seconds), outputs)


def draw_rows(seed: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the search rows and the test rows of a sample."""
    sample = np.random.default_rng(seed).integers(ROWS, size=count)
    sets = split_rows(count, TARGET, is_joint=True)
    return sample[np.concatenate([sets["calibration"], sets["search"]])], sample[sets["test"]]


@pytest.mark.lengthy
def test_one_budget_holds_on_new_rows() -> None:
    """The share of samples whose result misses the target is at most 5%; 3 of 20 would already be unlikely."""
    population = make_classifiers()
    results = []
    for seed in range(20):
        search, test = draw_rows(seed, 1000)
        results.append(population.measure_truth(population.choose(population.search(search), test)))
    agreements, speedups = np.array(results).T
    assert (agreements < TARGET).sum() <= 2
    assert np.median(agreements) < 0.995, "the budget is not used"
    assert np.median(speedups) > 2 * INT8_SPEEDUP and speedups.min() > 2


def test_search_rows_that_mislead_cost_only_speed() -> None:
    """On these search rows the cheapest member alone is always right, so the search overrates it."""
    population = make_classifiers()
    (expected,), _ = population.serve(None, slice(None))
    easy = np.flatnonzero(np.sort(expected, axis=1)[:, -1] > 0.99)[:200]
    steps = population.search(easy)
    assert population.measure_truth(steps[-1])[0] < 0.9
    assert population.measure_truth(population.choose(steps, draw_rows(0, 2000)[1]))[0] >= TARGET


def test_parts_together_beat_each_alone_and_can_be_excluded() -> None:
    population = make_classifiers()
    search, test = draw_rows(0, 4000)
    nothing = {"precisions": False, "members": False, "cascade": False}
    assert population.search(search, **nothing) == []
    _, together = population.measure_truth(population.choose(population.search(search), test))
    for part in nothing:
        steps = population.search(search, **nothing | {part: True})
        used = {
            "precisions": any(1 in step.selection for step in steps),
            "members": any(None in step.selection for step in steps),
            "cascade": any(step.stages for step in steps),
        }
        assert used == nothing | {part: True}
        assert together > 1.5 * population.measure_truth(population.choose(steps, test))[1]


@pytest.mark.parametrize("rule", ["Mean", "HardVote", "GeometricMean"])
@pytest.mark.parametrize("seconds", [(1, 2, 4), (8,) * 7])
def test_steps_are_valid_cascades_that_get_cheaper_in_the_simulation(rule: str, seconds: tuple[float, ...]) -> None:
    population = make_classifiers(seconds, rule)
    rows = np.arange(150)
    steps = population.search(rows)
    assert 3 <= len(steps) <= 41 and any(step.stages for step in steps)
    for step in (step for step in steps if step.stages):
        assert sorted(member for stage in step.stages for member in stage) == list(step.kept)
        assert len(step.thresholds) == len(step.stages) - 1
    speedups = [population.serve(step, rows)[1] for step in steps]
    assert speedups[0] > 1.15 and all(after > 0.99 * before for before, after in pairwise(speedups))


def test_regression_drops_the_member_that_adds_nothing() -> None:
    random = np.random.default_rng(0)
    signal = random.normal(size=(ROWS, 1))
    noise = 0.5 * random.normal(size=signal.shape)
    values = [signal + noise, signal, signal - noise]  # the second is the mean of the others
    outputs = [[own, own + random.normal(size=own.shape)] for own in values]
    population = Population(make_config({"shape": [1], "kind": "Regression"}, members="abc"), [1, 5, 1], outputs)
    search, test = draw_rows(0, 1000)
    assert population.choose(population.search(search, cascade=False), test) == Configuration((0, None, 0))


def test_member_without_weight_never_remains_alone() -> None:
    population = make_classifiers()
    members = tuple(m.model_copy(update={"weight": float(m.name != "a")}) for m in population.config.members)
    weighted = Population(population.config.model_copy(update={"members": members}), [1, 2.5, 9], population.outputs)
    steps = weighted.search(np.arange(200))
    assert steps and all(step.selection[0] is None for step in steps)


def test_loss_on_the_labels_fails_a_step_that_agrees() -> None:
    population = make_classifiers()
    rows = np.arange(5000)
    expected, _ = population.serve(None, rows)
    labels = Labels(population.config.outputs[0], expected[0].argmax(axis=1))
    test = HeldOutTest(population.config, OutputAgreement(population.config, 0.01, expected), TARGET, expected, labels)
    step = Configuration((1, 1, 1))
    outcome = test.measure(step, population.serve(step, rows)[0])
    assert outcome.describe()["agreementLowerBound"] > TARGET and judge_steps([outcome], TARGET) == ["worse"]


@pytest.mark.parametrize(("ending", "verdict"), [(HeldOutComparison(1000, 100), "disagrees"), (None, "failed")])
def test_no_step_is_chosen_after_one_whose_agreement_is_not_established(
    ending: HeldOutComparison | None, verdict: str
) -> None:
    good = HeldOutComparison(1000, 0)
    worse = HeldOutComparison(1000, 3, is_worse=True, is_cascade=True)
    verdicts = judge_steps([worse, good, worse, ending, good], TARGET)
    assert verdicts == ["worse", "passed", "worse", verdict]
    assert choose_step(verdicts) == 1


def test_cascade_just_before_a_loss_of_accuracy_is_not_chosen() -> None:
    outcomes = [HeldOutComparison(1000, changes, is_worse=changes > 6, is_cascade=True) for changes in (3, 6, 9)]
    assert judge_steps(outcomes, TARGET) == ["passed", "marginal", "worse"]
    assert judge_steps(outcomes[:2], TARGET) == ["passed", "passed"]


@pytest.mark.parametrize("rows", [213, 500, 20_000])
def test_joint_split_is_disjoint_and_the_same_for_every_target(rows: int) -> None:
    sets = split_rows(rows, 0.98, is_joint=True)
    assert sorted(np.concatenate(list(sets.values()))) == list(range(rows))
    for name, own in split_rows(rows, 0.9, is_joint=True).items():
        np.testing.assert_array_equal(own, sets[name])


@pytest.mark.parametrize("seed", range(5))
def test_frontier_has_exactly_the_points_that_no_other_beats(seed: int) -> None:
    costs, errors = np.random.default_rng(seed).integers(12, size=(2, 40))
    points = set(zip(errors, costs, strict=True))
    best = [p for p in points if not any(q != p and q[0] <= p[0] and q[1] <= p[1] for q in points)]
    assert [(errors[i], costs[i]) for i in find_frontier(costs, errors)] == sorted(best)
