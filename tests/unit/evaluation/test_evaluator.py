"""The evaluation report, member selection and metrics."""

from __future__ import annotations

from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Combination, Datatype, Predictions, Rule, TensorSpec
from ensemble_runtime.evaluation import selection
from ensemble_runtime.evaluation.evaluator import EvaluationRequest, evaluate
from ensemble_runtime.evaluation.metrics import Accuracy, RootMeanSquaredError, calibration, is_within_chance
from ensemble_runtime.evaluation.selection import MemberOutputs, find_frontier

CLASSES = 4
SCORES = TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,))


def scores(truth: np.ndarray, right: float, seed: int) -> np.ndarray:
    """Return the probabilities of a member that knows the class in a share `right` of the rows."""
    random = np.random.default_rng(seed)
    predicted = np.where(random.random(len(truth)) < right, truth, random.integers(0, CLASSES, len(truth)))
    raw = random.random((len(truth), CLASSES)) + 3 * np.eye(CLASSES)[predicted]
    return (raw / raw.sum(axis=1, keepdims=True)).astype(np.float32)


def report(tmp_path: Path, members: np.ndarray, truth: np.ndarray | None = None, **changes: Any) -> dict[str, Any]:
    """Evaluate members whose mean is served."""
    arrays = {"members": members, "answers": members.mean(axis=0)} | ({} if truth is None else {"truth": truth})
    np.savez(tmp_path / "arrays.npz", **arrays)
    named = [{"name": f"m{i}", "seconds": 1e-3 * (i + 1)} for i in range(len(members))]
    request = {"output": SCORES, "combination": Combination(), "members": named, "arrays": tmp_path / "arrays.npz"}
    return evaluate(EvaluationRequest.model_validate(request | changes))


def test_members_are_scored_alone_and_by_leave_one_out(tmp_path: Path) -> None:
    truth = np.random.default_rng(0).integers(0, CLASSES, 2000)
    found = report(tmp_path, np.stack([scores(truth, right, i) for i, right in enumerate((0.9, 0.9, 0.1))]), truth)
    good, also, poor = found["members"]
    assert found["measure"] == "accuracy" and found["rows"] == 2000
    assert good["score"] == pytest.approx(0.925, abs=0.02) and poor["score"] == pytest.approx(0.325, abs=0.04)
    assert max(good["without"]["score"], also["without"]["score"]) < found["ensemble"]["score"] - 0.05
    assert [m["without"]["withinChance"] for m in (good, also, poor)] == [False, False, True]
    assert found["ensemble"]["secondsPerRow"] == pytest.approx(6e-3)


def test_cascade_skips_most_expensive_member_on_agreement(tmp_path: Path) -> None:
    """Three of four votes decide, unless they disagree."""
    truth = np.arange(400) % CLASSES
    members = np.stack([scores(truth, right, seed) for seed, right in enumerate((1.0, 1.0, 0.5, 1.0))])
    cascade = report(tmp_path, members, truth, combination=Combination(rule=Rule.HARD_VOTE))["cascade"]
    members_per_row = 3 + (members[2].argmax(axis=1) != truth).mean()
    assert cascade["membersPerRow"] == pytest.approx(members_per_row)
    assert cascade["secondsPerRow"] == pytest.approx(1e-3 * (6 + 4 * (members_per_row - 3)))


def test_requested_cascade_keeps_accuracy_with_labels(tmp_path: Path) -> None:
    """The under-load cascade and the table of cascades consider agreement only."""
    truth = np.random.default_rng(0).integers(0, CLASSES, 1500)
    members = np.stack([scores(truth, right, seed) for seed, right in enumerate((0.8, 0.85, 0.9, 0.97, 1.0))])
    labelled, unlabelled = report(tmp_path, members, truth, agreement=0.95), report(tmp_path, members, agreement=0.95)
    under_load = report(tmp_path, members, truth, agreement=0.95, eased=0.95)
    same = ("stages", "thresholds", "thresholdsOf", "reached")
    alone = {key: value for key, value in unlabelled["wanted"].items() if key in same}
    kept, alike = labelled["wanted"], labelled["wanted"]["withinChance"]
    assert kept["keepsAccuracy"] and (alike or kept["score"] > labelled["ensemble"]["score"])
    assert kept["secondsPerRow"] > unlabelled["wanted"]["secondsPerRow"]
    assert not unlabelled["wanted"]["keepsAccuracy"] and not under_load["wanted"]["keepsAccuracy"]
    for found in (under_load["wanted"], labelled["cascades"][-1], unlabelled["cascades"][-1]):
        assert alone.items() <= found.items()


def test_random_members_get_lower_weights(tmp_path: Path) -> None:
    truth = np.random.default_rng(0).integers(0, CLASSES, 1000)
    members = np.stack([scores(truth, 0.8, 1), scores(truth, 0.0, 2), scores(truth, 0.0, 3), scores(truth, 0.8, 4)])
    weights = report(tmp_path, members, truth)["weights"]
    assert weights["rule"] == "WeightedMean" and not weights["withinChance"]
    assert min(weights["members"]["m0"], weights["members"]["m3"]) > weights["members"]["m1"]


def test_weights_fitted_to_noise_are_not_significant(tmp_path: Path) -> None:
    """Without cross-validation they would look like an improvement."""
    truth = np.random.default_rng(0).integers(0, CLASSES, 300)
    members = np.stack([scores(truth, 0.0, seed) for seed in range(8)])
    assert report(tmp_path, members, truth)["weights"]["withinChance"]


def test_weights_are_not_fitted_on_few_rows(tmp_path: Path) -> None:
    truth = np.arange(20) % CLASSES
    assert "weights" not in report(tmp_path, np.stack([scores(truth, 0.9, 0), scores(truth, 0.1, 1)]), truth)


def test_unlabelled_members_are_scored_by_agreement(tmp_path: Path) -> None:
    truth = np.random.default_rng(0).integers(0, CLASSES, 500)
    found = report(tmp_path, np.stack([scores(truth, 0.9, 0), scores(truth, 0.9, 1), scores(truth, 0.2, 2)]))
    assert found["measure"] == "agreement" and found["ensemble"]["score"] == 1.0 and "weights" not in found
    assert found["members"][0]["score"] > found["members"][2]["score"]
    assert 0 < found["disagreement"]["rows"] < 1


def test_values_are_scored_by_rmse(tmp_path: Path) -> None:
    truth = np.linspace(0, 1, 200)[:, None]
    members = np.stack([truth + 0.1, truth - 0.1]).astype(np.float32)
    output = TensorSpec(name="y", datatype=Datatype.FP32, shape=(1,))
    found = report(tmp_path, members, truth, output=output, combination=Combination(predictions=Predictions.VALUES))
    assert found["measure"] == "rootMeanSquaredError" and found["ensemble"]["score"] == pytest.approx(0, abs=1e-6)
    assert [m["score"] for m in found["members"]] == pytest.approx([0.1, 0.1], rel=1e-4)
    assert found["disagreement"]["pairs"][0][1] == pytest.approx(0.2, rel=1e-4)


@pytest.mark.parametrize("rule", [rule for rule in Rule if rule is not Rule.STACKING])
@pytest.mark.parametrize("predictions", [Predictions.PROBABILITIES, Predictions.LOGITS])
def test_subset_equals_ensemble_of_those_members(rule: Rule, predictions: Predictions) -> None:
    values = np.random.default_rng(1).random((4, 30, CLASSES)).astype(np.float32)
    members = MemberOutputs(values, (1.0, 2.0, 3.0, 4.0), Combination(rule=rule, predictions=predictions))
    alone = MemberOutputs(values[[1, 3]], (2.0, 4.0), members.combination)
    np.testing.assert_allclose(members.combined((1, 3)), alone.combined((0, 1)), rtol=1e-6)
    if (weighted := members.weighted()) is not None and rule is not Rule.MEAN:
        np.testing.assert_allclose(weighted.combined((0, 2, 0, 4)), members.combined((1, 3)), rtol=1e-4, atol=1e-6)


@given(st.integers(1, 5), st.integers(0, 10**6))
def test_frontier_is_pareto_optimal(count: int, seed: int) -> None:
    random = np.random.default_rng(seed)
    truth = random.integers(0, CLASSES, 40)
    members = MemberOutputs(random.random((count, 40, CLASSES)), (1.0,) * count, Combination())
    costs, measure = random.random(count).tolist(), Accuracy(truth, scored=True)
    found = find_frontier(members, measure, costs)
    everything = [chosen for size in range(1, count + 1) for chosen in combinations(range(count), size)]
    for chosen in everything:
        cost, loss = sum(costs[i] for i in chosen), measure.losses(members.combined(chosen)).mean()
        assert any(one.cost <= cost and one.loss <= loss for one in found)
    assert [one.cost for one in found] == sorted(one.cost for one in found)
    assert [one.loss for one in found] == sorted((one.loss for one in found), reverse=True)


def test_large_ensemble_uses_backward_elimination(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "_MAX_EXHAUSTIVE_VALUES", 1000)
    truth = np.random.default_rng(0).integers(0, CLASSES, 300)
    values = np.stack([scores(truth, 0.9 if i < 3 else 0.1, i) for i in range(12)])
    found = find_frontier(MemberOutputs(values, (1.0,) * 12, Combination()), Accuracy(truth, scored=True), [1.0] * 12)
    assert set(found[-1].members) >= {0, 1, 2} and len(found[-1].members) < 12


def test_calibration_error_detects_overconfidence() -> None:
    random = np.random.default_rng(0)
    sure = random.uniform(0.5, 1, 20_000)
    predictions = np.stack([sure, 1 - sure], axis=1)
    kept = calibration(predictions, (random.random(20_000) > sure).astype(int))
    broken = calibration(predictions, (random.random(20_000) > 0.5).astype(int))
    assert kept is not None and broken is not None
    assert kept.error < 0.02 < 0.2 < broken.error
    assert calibration(predictions * 3, np.zeros(20_000, int)) is None, "no distribution"


def test_significance_needs_enough_rows() -> None:
    better, worse = np.zeros(1000), np.zeros(1000)
    worse[::10] = 1.0
    assert not is_within_chance(better, worse)
    assert is_within_chance(better[:5], worse[:5])
    assert is_within_chance(better, better)


def test_single_probability_is_of_positive_class() -> None:
    predictions = np.array([[0.2], [0.7], [0.9]])
    assert Accuracy(np.array([0, 1, 0]), scored=True).losses(predictions).tolist() == [0, 0, 1]
    assert RootMeanSquaredError(np.zeros((3, 1))).score(np.array([1.0, 1.0, 1.0])) == 1.0
