"""Breaks the ensemble's score down by class, and finds the rows with the worst predictions.

Predictions and truth have the layout that the metrics take.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.models.evaluation import metrics
from ensemble_runtime.models.evaluation.metrics import Array

MAX_WORST_ROWS = 12


@dataclass(frozen=True)
class ClassResult:
    """The scores of a class that occurs in the labels or in the predictions."""

    index: int
    support: int
    """The number of labels that have the class."""
    scores: Mapping[str, float]
    """By metric. An undefined score is NaN, such as the precision of a class that is never predicted."""
    mistaken_for: tuple[int, int] | None = None
    """The wrong class that its rows get most often, and the number of these rows."""


@dataclass(frozen=True)
class MispredictedRow:
    """A row whose prediction differs from its label. Both list class indices, or the value of a regression."""

    row: int
    label: Sequence[float]
    prediction: Sequence[float]
    scores: Mapping[str, float]


@dataclass(frozen=True)
class Breakdown:
    """The results of the classes by index, and the worst rows, of which the very worst is first."""

    classes: Sequence[ClassResult] = ()
    worst_rows: Sequence[MispredictedRow] = ()


def break_down_scores(truth: Array, decide: Callable[[Array], Array], predictions: Array) -> Breakdown:
    """Break down a classifier. Its worst rows are those whose predicted class leads the true one by the most."""
    rows = len(predictions)
    truth = truth.reshape(rows, -1)
    predicted = decide(predictions).reshape(rows, -1)
    scores = predictions.reshape(*truth.shape, -1)
    if scores.shape[-1] == 1:
        scores = np.concatenate([1 - scores, scores], axis=-1)
    confidence = np.take_along_axis(scores, predicted[..., None], axis=-1)[..., 0]
    true_scores = np.take_along_axis(scores, truth[..., None], axis=-1)[..., 0]
    # A tie or a threshold can make a prediction wrong although its class has no lead.
    leads = np.where(predicted == truth, -np.inf, confidence.astype(np.float64) - true_scores)

    worst_rows = []
    for row in _rank_rows(leads.max(axis=1), is_wrong=(predicted != truth).any(axis=1)):
        at = (row, int(leads[row].argmax()))
        worst_rows.append(MispredictedRow(row, [truth[at]], [predicted[at]], {"confidence": confidence[at]}))
    return Breakdown(_score_decisions(truth.ravel(), predicted.ravel()), worst_rows)


def break_down_votes(truth: Array, predictions: Array) -> Breakdown:
    """Break down an output of labels. Without scores, its worst rows are those with the most wrong labels."""
    rows = len(predictions)
    truth = truth.reshape(rows, -1)
    predicted = np.rint(predictions).reshape(rows, -1)
    is_wrong = predicted != truth

    worst_rows = []
    for row in _rank_rows(is_wrong.sum(axis=1), is_wrong=is_wrong.any(axis=1)):
        at = (row, int(is_wrong[row].argmax()))
        worst_rows.append(MispredictedRow(row, [truth[at]], [predicted[at]], {}))
    return Breakdown(_score_decisions(truth.ravel(), predicted.ravel()), worst_rows)


def break_down_labels(truth: Array, threshold: float, predictions: Array, *, are_regions: bool) -> Breakdown:
    """Break down a multi-label output by F1 score, or by Dice if its labels are regions of an image."""
    counts = metrics.count_label_overlap(predictions > threshold, truth)
    if are_regions:
        classes = _score_overlaps(counts, first_index=0)
        metric, row_scores = "dice", _measure_dice(counts)
    else:
        totals = enumerate(counts.sum(axis=0).tolist())
        classes = [
            ClassResult(index, true, _score_counts(hits, predicted, true))
            for index, (hits, predicted, true) in totals
            if predicted or true
        ]
        metric, row_scores = "f1", metrics.compute_dice(counts.sum(axis=1))

    worst_rows = []
    for row in _rank_rows(-row_scores, is_wrong=row_scores < 1):
        label = np.flatnonzero(counts[row, :, 2]).tolist()
        prediction = np.flatnonzero(counts[row, :, 1]).tolist()
        worst_rows.append(MispredictedRow(row, label, prediction, {metric: row_scores[row]}))
    return Breakdown(classes, worst_rows)


def break_down_masks(truth: Array, masks: Array) -> Breakdown:
    """Break down a segmentation by Dice. As in that metric, the background and unlabelled pixels are not scored."""
    counts = metrics.count_mask_overlap(masks, truth)
    dice = _measure_dice(counts)

    worst_rows = []
    for row in _rank_rows(-dice, is_wrong=dice < 1):
        true, predicted = truth[row], masks[row]
        label = np.unique(true[true > 0]).tolist()
        prediction = np.unique(predicted[(true >= 0) & (predicted > 0)]).tolist()
        worst_rows.append(MispredictedRow(row, label, prediction, {"dice": dice[row]}))
    return Breakdown(_score_overlaps(counts, first_index=1), worst_rows)


def break_down_boxes(truth: Array, min_score: float, predictions: Array) -> Breakdown:
    """Break down a detector by average precision. Rows are ranked by the F1 score of the boxes from `min_score`."""
    precision, precision_50 = metrics.box_average_precision(truth)
    records = precision.measure(predictions)
    boxes = records[records[..., 1] != 0]
    classes = []
    for index in np.unique(boxes[:, 0]).tolist():
        of_class = boxes[boxes[:, 0] == index]
        scores = {"averagePrecision": precision.reduce(of_class), "averagePrecision50": precision_50.reduce(of_class)}
        classes.append(ClassResult(int(index), int((of_class[:, 1] < 0).sum()), scores))

    is_hit, is_predicted, is_true = metrics.flag_box_records(records, min_score)
    counts = np.stack([flags.sum(axis=1) for flags in (is_hit, is_predicted, is_true)], axis=-1)
    f1 = metrics.compute_dice(counts)
    worst_rows = []
    for row in _rank_rows(-f1, is_wrong=f1 < 1):
        label = sorted(records[row, is_true[row], 0].tolist())
        prediction = sorted(records[row, is_predicted[row], 0].tolist())
        worst_rows.append(MispredictedRow(row, label, prediction, {"f1": f1[row]}))
    return Breakdown(classes, worst_rows)


def break_down_values(truth: Array, predictions: Array) -> Breakdown:
    """Find the largest errors of a regression, if it has one value per row."""
    if predictions.size != len(predictions):
        return Breakdown()
    truth, values = truth.ravel(), predictions.ravel().astype(np.float64)
    errors = np.abs(values - truth)
    rows = _rank_rows(errors, is_wrong=errors > 0)
    return Breakdown((), [MispredictedRow(row, [float(truth[row])], [float(values[row])], {}) for row in rows])


def _rank_rows(errors: Array, *, is_wrong: Array) -> Iterable[int]:
    """Return the wrong rows with the largest errors, and among equal ones the first."""
    wrong = np.flatnonzero(is_wrong)
    order = np.argsort(-errors[wrong], kind="stable")
    return map(int, wrong[order[:MAX_WORST_ROWS]])


def _score_decisions(truth: Array, predicted: Array) -> list[ClassResult]:
    """Score mutually exclusive classes. A full confusion matrix would not fit in memory for a large vocabulary."""
    indices, codes = np.unique(np.concatenate([truth, predicted]), return_inverse=True)
    true_codes, predicted_codes = np.split(codes, 2)
    is_hit = true_codes == predicted_codes
    hits = np.bincount(true_codes[is_hit], minlength=len(indices)).tolist()
    predictions = np.bincount(predicted_codes, minlength=len(indices)).tolist()
    supports = np.bincount(true_codes, minlength=len(indices)).tolist()

    pairs, counts = np.unique(true_codes[~is_hit] * len(indices) + predicted_codes[~is_hit], return_counts=True)
    mistakes: dict[int, tuple[int, int]] = {}
    for at in np.argsort(-counts, kind="stable"):
        true_code, predicted_code = divmod(int(pairs[at]), len(indices))
        mistakes.setdefault(true_code, (int(indices[predicted_code]), int(counts[at])))

    results = []
    for code, index in enumerate(indices.tolist()):
        scores = _score_counts(hits[code], predictions[code], supports[code])
        results.append(ClassResult(int(index), supports[code], scores, mistakes.get(code)))
    return results


def _score_counts(hits: int, predicted: int, true: int) -> dict[str, float]:
    return {
        "f1": 2 * hits / (predicted + true),
        "precision": hits / predicted if predicted else math.nan,
        "recall": hits / true if true else math.nan,
    }


def _score_overlaps(counts: Array, *, first_index: int) -> list[ClassResult]:
    """Average each class's Dice and IoU over the rows whose label has it. `counts` is (rows, classes, 3)."""
    results = []
    for column in np.flatnonzero(counts.any(axis=(0, 2))).tolist():
        is_present = counts[:, column, 2] > 0
        dice = metrics.compute_dice(counts[is_present, column])
        scores = {"dice": dice.mean(), "iou": (dice / (2 - dice)).mean()} if len(dice) else {}
        results.append(ClassResult(first_index + column, len(dice), scores))
    return results


def _measure_dice(counts: Array) -> Array:
    """Return each row's Dice, which is NaN if its label has only background."""
    dice, _ = metrics.overlap_scores(np.asarray)
    return dice.measure(counts)
