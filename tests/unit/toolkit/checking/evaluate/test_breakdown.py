"""The results for each class and the worst rows of an evaluation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn import metrics as sk

from ensemble_runtime.config import Combination, Predictions, Rule, TensorSpec
from ensemble_runtime.models.evaluation.breakdown import MAX_WORST_ROWS
from ensemblectl.checking.evaluate.analysis import evaluate
from ensemblectl.checking.evaluate.commands import EvaluationRequest


def evaluate_predictions(
    folder: Path, predictions: Any, truth: Any, output: dict[str, Any], **request: Any
) -> dict[str, Any]:
    """Return the report for an ensemble of one member."""
    served = np.asarray(predictions)
    spec = TensorSpec.model_validate({"name": "y", "datatype": "FP32", "shape": served.shape[1:]} | output)
    labels = {} if truth is None else {"truth": np.asarray(truth)}
    np.savez(folder / "arrays.npz", members=served[None], answers=served, **labels)
    defaults = {"combination": Combination().of(spec), "members": [{"name": "m", "seconds": 0}]}
    fields = {"output": spec, "arrays": folder / "arrays.npz", "subsetsSkipped": "not needed"}
    return evaluate(EvaluationRequest.model_validate(defaults | fields | request))


def list_scores(report: dict[str, Any], metric: str) -> list[float]:
    return [entry["metrics"].get(metric, np.nan) for entry in report["classes"]]


def list_worst(report: dict[str, Any]) -> list[tuple[Any, ...]]:
    return [(entry["row"], entry["label"], entry["prediction"]) for entry in report["worstRows"]]


def check_against_sklearn(report: dict[str, Any], truth: np.ndarray, predicted: np.ndarray) -> None:
    *scores, support = sk.precision_recall_fscore_support(truth, predicted, zero_division=np.nan)
    for metric, expected in zip(("precision", "recall", "f1"), scores, strict=True):
        np.testing.assert_allclose(list_scores(report, metric), expected)
    assert [entry["support"] for entry in report["classes"]] == support.tolist()


@pytest.mark.parametrize("seed", range(5))
def test_classes_match_scikit_learn(tmp_path: Path, seed: int) -> None:
    """With so few rows, some classes are never true, never predicted, or neither."""
    random = np.random.default_rng(seed)
    truth = random.integers(0, 40, 80)
    scores = random.dirichlet(np.full(40, 0.1), 80)
    scores[::2] = (scores[::2] + np.eye(40)[truth[::2]]) / 2
    predicted = scores.argmax(axis=1)

    report = evaluate_predictions(tmp_path, scores, truth, {"kind": "MultiClass"})

    check_against_sklearn(report, truth, predicted)
    mistakes = sk.confusion_matrix(truth, predicted, labels=range(40)) * (1 - np.eye(40))
    for entry in report["classes"]:
        row = mistakes[entry["index"]]
        expected = {"name": str(row.argmax()), "count": row.max()} if row.any() else None
        assert entry.get("mistakenFor") == expected
    leads = scores.max(axis=1) - scores[np.arange(80), truth]
    assert [entry["row"] for entry in report["worstRows"]] == np.argsort(-leads)[:MAX_WORST_ROWS].tolist()


def test_binary_output_uses_its_threshold_and_rows_with_nan_keep_their_place(tmp_path: Path) -> None:
    label = {"name": "label", "datatype": "INT64", "shape": [], "kind": "Label", "of": "y", "threshold": 0.8}
    output = {"kind": "Binary", "classes": ["stays", "leaves"]}
    scores = [[np.nan], [0.7], [0.9], [0.95], [0.6]]

    report = evaluate_predictions(tmp_path, scores, [1, 1, 1, 0, 0], output, dependents=[label])

    assert list_worst(report) == [(3, ["stays"], ["leaves"]), (1, ["leaves"], ["stays"])]
    assert report["worstRows"][0]["metrics"] == {"confidence": 0.95}
    assert list_scores(report, "recall") == [0.5, 0.5]


def test_voted_texts_are_named(tmp_path: Path) -> None:
    combination = Combination(rule=Rule.HARD_VOTE, predictions=Predictions.VALUES)
    report = evaluate_predictions(
        tmp_path, [[0], [1], [1]], [[0], [0], [1]], {"datatype": "INT64"}, combination=combination, texts=["cat", "dog"]
    )
    assert list_worst(report) == [(1, ["cat"], ["dog"])]
    assert [entry["name"] for entry in report["classes"]] == ["cat", "dog"]


def test_labels_of_a_multi_label_output_match_scikit_learn(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    truth, scores = random.random((30, 4)) > 0.5, random.random((30, 4))
    truth[0], scores[0] = [True, False, True, False], [0.1, 0.9, 0.1, 0.1]

    report = evaluate_predictions(tmp_path, scores, truth, {"kind": "MultiLabel", "classes": list("abcd")})

    check_against_sklearn(report, truth, scores > 0.5)
    assert list_worst(report)[0] == (0, ["a", "c"], ["b"])


@pytest.mark.parametrize("kind", ["Segmentation", "MultiLabel"])
def test_masks_are_scored_over_the_rows_that_have_the_class(tmp_path: Path, kind: str) -> None:
    truth = np.array([[[1, 1, 2, 2]], [[1, 1, 0, 0]], [[1, 1, 1, 0]]])
    masks = np.array([[[1, 1, 2, 2]], [[1, 0, 0, 0]], [[2, 2, 2, 0]]])
    first = int(kind == "MultiLabel")  # regions have no background
    scores = np.moveaxis(np.eye(3)[masks][..., first:], -1, 1)
    labels = np.eye(3, dtype=bool)[truth][..., 1:] if first else truth
    output = {"kind": kind, "axis": 0, "classes": ["air", "road", "car"][first:]}

    report = evaluate_predictions(tmp_path, scores, labels, output)

    assert [(entry["name"], entry["support"]) for entry in report["classes"]] == [("road", 3), ("car", 1)]
    assert list_scores(report, "dice") == pytest.approx([(1 + 2 / 3 + 0) / 3, 1])
    assert list_scores(report, "iou") == pytest.approx([(1 + 1 / 2 + 0) / 3, 1])
    assert list_worst(report) == [(2, ["road"], ["car"]), (1, ["road"], ["road"])]


def test_the_name_of_a_single_channel_is_that_of_the_foreground(tmp_path: Path) -> None:
    output = {"kind": "Segmentation", "axis": 0, "classes": ["tumour"]}
    report = evaluate_predictions(tmp_path, [[[[0.9, 0.1]]]], [[[1, 1]]], output)
    assert list_worst(report) == [(0, ["tumour"], ["tumour"])]


def test_boxes_are_scored_by_class(tmp_path: Path) -> None:
    """Row 0 is right, apart from a faint box and one in a crowd. Row 1 misses a dog, and row 2 takes one for a cat."""
    left, right, far = [0, 0, 10, 10], [20, 0, 30, 10], [50, 50, 60, 60]
    truth = [
        [[*left, 0, 0], [*right, 1, 0]],
        [[*left, 0, 1], [*right, 0, 1]],
        [[*left, 0, 1], [-1] * 6],
    ]
    boxes = np.zeros((3, 3, 6))
    boxes[0] = [[*left, 0.9, 0], [*right, 0.8, 0], [*far, 0.1, 0]]
    boxes[1, 0] = [*left, 0.9, 1]
    boxes[2, 0] = [*left, 0.5, 0]

    report = evaluate_predictions(tmp_path, boxes, truth, {"kind": "Detection", "classes": ["cat", "dog"]})

    assert [entry["support"] for entry in report["classes"]] == [1, 3]
    assert list_scores(report, "averagePrecision") == pytest.approx([1, 34 / 101])
    assert np.mean(list_scores(report, "averagePrecision")) == pytest.approx(report["ensemble"]["score"])
    assert list_worst(report) == [(2, ["dog"], ["cat"]), (1, ["dog", "dog"], ["dog"])]
    assert [entry["metrics"]["f1"] for entry in report["worstRows"]] == pytest.approx([0, 2 / 3])


def test_regression_lists_its_largest_errors(tmp_path: Path) -> None:
    report = evaluate_predictions(tmp_path, [[1.0], [2.5], [0.0]], [[1.0], [2.0], [3.0]], {"kind": "Regression"})
    assert list_worst(report) == [(2, [3.0], [0.0]), (1, [2.0], [2.5])]
    assert report["classes"] == []


def test_nothing_is_broken_down_without_labels(tmp_path: Path) -> None:
    report = evaluate_predictions(tmp_path, [[0.2, 0.8]], None, {"kind": "MultiClass"})
    assert not {"classes", "worstRows"} & report.keys()
