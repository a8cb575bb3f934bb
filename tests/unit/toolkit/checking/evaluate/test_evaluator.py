"""The evaluation report, member selection and metrics."""

from __future__ import annotations

from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sklearn import metrics as sk

from ensemble_runtime.config import Combination, Datatype, Predictions, Rule, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.evaluation.metrics import Metric, auc, calibration
from ensemble_runtime.models.evaluation.selection import find_frontier
from ensemblectl.checking.evaluate.analysis import evaluate
from ensemblectl.checking.evaluate.commands import EvaluationRequest

CLASSES = 4
SCORES = TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,))


def scores(truth: np.ndarray, right: float, seed: int) -> np.ndarray:
    """Return the probabilities of a member that knows the class in a share `right` of the rows."""
    random = np.random.default_rng(seed)
    predicted = np.where(random.random(len(truth)) < right, truth, random.integers(0, CLASSES, len(truth)))
    raw = random.random((len(truth), CLASSES)) + 3 * np.eye(CLASSES)[predicted]
    return (raw / raw.sum(axis=1, keepdims=True)).astype(np.float32)


def report(tmp_path: Path, members: np.ndarray, truth: np.ndarray | None = None, **changes: Any) -> dict[str, Any]:
    """Evaluate members that are served by their rule, unless `served` is given."""
    output = changes.get("output", SCORES)
    combination = changes.pop("combination", Combination()).of(output)
    if (served := changes.pop("served", None)) is None:
        (served,) = combine_outputs([output], combination, [1.0] * len(members), [members])
    arrays = {"members": members, "answers": served} | ({} if truth is None else {"truth": truth})
    np.savez(tmp_path / "arrays.npz", **arrays)
    named = [{"name": f"m{i}", "seconds": 1e-3 * (i + 1)} for i in range(len(members))]
    request = {"output": SCORES, "combination": combination, "members": named, "arrays": tmp_path / "arrays.npz"}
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


@given(st.integers(1, 5), st.integers(0, 10**6))
def test_frontier_is_pareto_optimal(count: int, seed: int) -> None:
    random = np.random.default_rng(seed)
    costs = random.random(count).tolist()
    losses = {x: random.integers(5) for size in range(1, count + 1) for x in combinations(range(count), size)}
    found = [(sum(costs[i] for i in x), losses[x]) for x in find_frontier(losses.get, losses.get, costs, 1)]
    for chosen, loss in losses.items():
        assert any(cost <= sum(costs[i] for i in chosen) and lowest <= loss for cost, lowest in found)
    assert found == sorted(found) and [loss for _, loss in found] == sorted({loss for _, loss in found}, reverse=True)


def test_large_ensemble_uses_backward_elimination() -> None:
    tried = []

    def loss(chosen: tuple[int, ...]) -> float:
        tried.append(chosen)
        return sum(-1 if member < 3 else 1 for member in chosen)

    assert find_frontier(loss, loss, [1.0] * 12, 10**9)[-1] == (0, 1, 2) and len(tried) < 200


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
    better, worse, mean = np.zeros(1000), np.zeros(1000), Metric("loss", np.asarray, False)
    worse[::10] = 1.0
    assert not mean.is_within_chance(better, worse)
    assert mean.is_within_chance(better[:5], worse[:5])
    assert mean.is_within_chance(better, better)


def test_jackknife_separates_real_differences_in_auc_from_noise() -> None:
    random = np.random.default_rng(0)
    metric = auc(truth := random.integers(0, 2, 400))

    def draw(signal: float) -> np.ndarray:
        return metric.measure((signal * truth + random.normal(size=400))[:, None])

    assert sum(metric.is_within_chance(draw(1), draw(1)) for _ in range(20)) >= 16
    assert not any(metric.is_within_chance(draw(2), draw(1)) for _ in range(5))


def declare(kind: str, shape: list[int], **fields: Any) -> TensorSpec:
    return TensorSpec.model_validate({"name": "y", "datatype": "FP32", "shape": shape, "kind": kind} | fields)


def noisy_probabilities(truth: np.ndarray, signals: tuple[float, ...]) -> np.ndarray:
    """Return each member's probability of 1, rounded so that there are ties."""
    random = np.random.default_rng(1)
    logits = np.stack([signal * (2.0 * truth - 1) + random.normal(size=truth.shape) for signal in signals])
    return (1 / (1 + np.exp(-logits))).round(2).clip(0.01, 0.99).astype(np.float32)


def test_multi_class_log_loss_matches_scikit_learn_on_any_axis(tmp_path: Path) -> None:
    truth = np.arange(40) % CLASSES
    members = np.stack([scores(truth, 0.7, seed) for seed in range(2)])
    expected = {"accuracy": sk.accuracy_score(truth, members[0].argmax(1)), "logLoss": sk.log_loss(truth, members[0])}
    logits = report(tmp_path, np.log(members), truth, combination=Combination(predictions=Predictions.LOGITS))
    first = report(tmp_path, members[..., None], truth[:, None], output=declare("MultiClass", [CLASSES, 1], axis=0))
    for found in (logits, first):
        assert found["members"][0]["metrics"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("shape", [[], [1], [2]])
def test_binary_metrics_match_scikit_learn(shape: list[int], tmp_path: Path) -> None:
    truth = np.random.default_rng(0).integers(0, 2, 300)
    positive = noisy_probabilities(truth, (2, 0, 0))
    members = np.stack([1 - positive, positive], axis=-1) if shape == [2] else positive.reshape(3, -1, *shape)
    label = declare("Label", [], name="label", datatype="INT64", of="y", threshold=0.605)
    found = report(tmp_path, members, truth, output=declare("Binary", shape), dependents=[label])
    for entry, p in ((found["members"][0], positive[0]), (found["members"][1], positive[1])):
        expected = [sk.accuracy_score(truth, p > 0.605), sk.roc_auc_score(truth, p), sk.log_loss(truth, p)]
        assert [entry["metrics"][name] for name in ("accuracy", "auc", "logLoss")] == pytest.approx(expected, rel=1e-5)
    weights = found["weights"]
    assert weights["objective"] == "logLoss" and not weights["withinChance"]
    assert weights["members"]["m0"] > weights["members"]["m1"] + weights["members"]["m2"]
    exact = found["cascade"]["membersPerRow"]
    assert 2 <= exact < 3 and all(
        x["score"] == pytest.approx(found["ensemble"]["score"], abs=0.05) for x in found["cascades"]
    )


def test_multi_label_metrics_match_scikit_learn(tmp_path: Path) -> None:
    truth = np.random.default_rng(0).random((200, 3)) < (0.1, 0.3, 0.6)
    members = noisy_probabilities(truth, (1, 0))
    found = report(tmp_path, members, truth, output=declare("MultiLabel", [3]))
    expected = [sk.f1_score(truth, members[0] > 0.5, average=average) for average in ("micro", "macro")]
    expected.append(sk.average_precision_score(truth, members[0]))
    assert list(found["members"][0]["metrics"].values())[:3] == pytest.approx(expected)
    assert found["weights"]["members"]["m0"] > found["weights"]["members"]["m1"] and "cascade" not in found


def test_weights_optimise_the_chosen_metric(tmp_path: Path) -> None:
    """One member is exact except for outliers, and the other is always off by 1."""
    truth = np.zeros((200, 1))
    members = np.stack([np.where(np.arange(200)[:, None] % 20, 0, 10), truth + 1]).astype(np.float32)
    output = declare("Regression", [1])
    squared = report(tmp_path, members, truth, output=output)
    absolute = report(tmp_path, members, truth, output=output, metric="meanAbsoluteError")
    assert squared["weights"]["members"]["m1"] > squared["weights"]["members"]["m0"]
    assert absolute["weights"]["members"] == {"m0": 1, "m1": 0}
    assert absolute["ensemble"]["score"] == pytest.approx(sk.mean_absolute_error(truth, members.mean(axis=0)))
    assert squared["ensemble"]["score"] == pytest.approx(sk.root_mean_squared_error(truth, members.mean(axis=0)))
    with pytest.raises(DataError, match="--metric: got auc"):
        report(tmp_path, members, truth, output=output, metric="auc")


def test_gaussian_metrics_match_torch_distributions(tmp_path: Path) -> None:
    import torch
    from torch import distributions

    random = np.random.default_rng(0)
    truth, members = random.normal(size=100) * 2, random.normal(size=(3, 100, 2)).astype(np.float32)
    found = report(tmp_path, members, truth, output=declare("MeanVariance", [2], spread="LogStdDev"))
    for entry, chosen in ((found["members"][0]["without"], [1, 2]), (found["ensemble"], [0, 1, 2])):
        means, logarithms = torch.from_numpy(members[chosen]).permute(2, 1, 0)
        equal = distributions.Categorical(torch.ones_like(means))
        mixture = distributions.MixtureSameFamily(equal, distributions.Normal(means, logarithms.exp()))
        served = distributions.Normal(mixture.mean, mixture.stddev)
        assert entry["score"] == pytest.approx(-served.log_prob(torch.from_numpy(truth)).mean().item(), rel=1e-5)
    inside = (served.cdf(torch.from_numpy(truth)) - 0.5).abs() <= 0.45
    assert found["ensemble"]["metrics"]["coverage90"] == pytest.approx(inside.double().mean().item())


def test_pinball_loss_matches_scikit_learn(tmp_path: Path) -> None:
    random, levels = np.random.default_rng(0), [0.1, 0.5, 0.9]
    truth, members = random.normal(size=(60, 2)), random.normal(size=(2, 60, 3, 2)).astype(np.float32)
    found = report(tmp_path, members, truth, output=declare("Quantiles", [3, 2], axis=0, quantiles=levels))
    served = np.sort(members.mean(axis=0), axis=1)
    pinball = np.mean([sk.mean_pinball_loss(truth, served[:, i], alpha=level) for i, level in enumerate(levels)])
    coverage = ((served[:, 0] <= truth) & (truth <= served[:, 2])).mean()
    assert found["ensemble"]["metrics"] == pytest.approx({"pinballLoss": pinball, "coverage80": coverage})


@pytest.mark.parametrize("form", ["scores", "masks", "regions"])
def test_dice_and_iou_match_monai(form: str, tmp_path: Path) -> None:
    import torch
    from monai.metrics import DiceMetric, MeanIoU

    random = np.random.default_rng(0)
    truth = random.integers(0, 3, (4, 5, 6, 7)) % np.array([3, 3, 2, 1]).reshape(4, 1, 1, 1)  # some classes are absent
    hot = np.eye(3, dtype=np.float32)[truth]
    members = (random.random((2, *hot.shape)) * 0.7 + 0.3 * hot).astype(np.float32)
    predicted = members[0] > 0.5 if form == "regions" else np.eye(3)[members[0].argmax(-1)]
    values, labels, output = {
        "scores": (np.moveaxis(members, -1, 2), truth, declare("Segmentation", [3, 5, 6, 7])),
        "masks": (members.argmax(-1).astype(np.uint8), truth, declare("Segmentation", [5, 6, 7], datatype="UINT8")),
        "regions": (np.moveaxis(members, -1, 2), hot > 0, declare("MultiLabel", [3, 5, 6, 7], axis=0)),
    }[form]
    found = report(tmp_path, values, labels, output=output)
    for name, reference in (("dice", DiceMetric), ("iou", MeanIoU)):
        metric = reference(include_background=form == "regions")
        metric(*(torch.from_numpy(np.moveaxis(x, -1, 1)).float() for x in (predicted, hot)))
        assert found["members"][0]["metrics"][name] == pytest.approx(metric.aggregate().item(), rel=1e-5)
    assert "frontier" in found


@pytest.mark.parametrize("count", [12, 330])
def test_mean_average_precision_matches_pycocotools(count: int, tmp_path: Path) -> None:
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    random = np.random.default_rng(count)
    corners = random.uniform(0, 60, (8, 6, 2))
    flags = np.stack([random.random((8, 6)) < 0.2, random.integers(-1, 3, (8, 6))], axis=-1)
    truth = np.concatenate([corners, corners + random.uniform(20, 40, (8, 6, 2)), flags], axis=-1)
    boxes = truth[:, random.integers(0, 6, count)] + random.normal(size=(8, count, 6)) * [2, 2, 2, 2, 0, 0]
    boxes[..., 4], boxes[..., 5] = random.uniform(-0.1, 1, (8, count)).clip(0), boxes[..., 5].clip(0)
    boxes = boxes.astype(np.float32)
    found = report(tmp_path, boxes[None], truth, output=declare("Detection", [count, 6]))["members"][0]["metrics"]

    def annotate(rows: np.ndarray, key: str) -> list[dict[str, Any]]:
        return [
            {"id": 1 + image * 999 + i, "image_id": image, "category_id": int(c), "area": 1, key: extra}
            | {"bbox": [x1, y1, x2 - x1, y2 - y1]}
            for image, row in enumerate(rows.tolist())
            for i, (x1, y1, x2, y2, extra, c) in enumerate(row)
            if c >= 0 and (extra or key != "score")
        ]

    coco = COCO()
    coco.dataset = {"info": {}, "annotations": annotate(truth, "iscrowd")}
    coco.dataset |= {"images": [{"id": i} for i in range(8)], "categories": [{"id": i} for i in range(3)]}
    coco.createIndex()
    reference = COCOeval(coco, coco.loadRes(annotate(boxes, "score")), "bbox")
    reference.evaluate(), reference.accumulate(), reference.summarize()
    assert list(found.values()) == pytest.approx(reference.stats[:2].tolist()) and 0.1 < reference.stats[0] < 0.9


def test_embeddings_are_compared_by_cosine_or_across_spaces(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    first, rotation = random.normal(size=(80, 8)), np.linalg.qr(random.normal(size=(8, 8)))[0]
    members = np.stack([first, first @ rotation, random.normal(size=(80, 8))]).astype(np.float32)
    pairs = report(tmp_path, members, output=declare("Embedding", [8]))["disagreement"]["pairs"]
    assert pairs[0][1] == pytest.approx(sk.pairwise.cosine_distances(*members[:2]).diagonal().mean(), abs=1e-5)
    joined = report(tmp_path, members, output=declare("Embedding", [8], rule="Concatenate"))
    assert joined["disagreement"]["pairs"][0][1] < 1e-4 < 0.8 < joined["disagreement"]["pairs"][0][2]
    assert "subsetsSkipped" in joined


def test_nan_rows_are_counted_and_excluded(tmp_path: Path) -> None:
    truth = np.arange(12) % CLASSES
    members = np.stack([scores(truth, 1.0, seed) for seed in range(2)])
    members[1, 5] = np.nan
    found = report(tmp_path, members, truth)
    assert (found["rows"], found["nanRows"], found["ensemble"]["score"]) == (11, 1, 1.0)
    with pytest.raises(DataError, match="NaN in every row"):
        report(tmp_path, members * np.nan, truth)


def test_subsets_are_skipped_if_the_served_result_cannot_be_reproduced(tmp_path: Path) -> None:
    truth = np.arange(60) % CLASSES
    members = np.stack([scores(truth, 0.5, seed) for seed in range(3)])
    found = report(tmp_path, members, truth, served=members[0])
    assert "reproduce" in found["subsetsSkipped"] and not {"frontier", "weights"} & found.keys()
