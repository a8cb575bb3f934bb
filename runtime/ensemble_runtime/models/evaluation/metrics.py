"""Evaluation metrics, their significance test, and calibration. Classes are on the last axis throughout."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.checks.tolerances import ROUNDED_DISTRIBUTION

Array = NDArray[Any]

STANDARD_ERRORS = 2.0
_JACKKNIFE_GROUPS = 20
_BINS = 10
_MIN_PROBABILITY = float(np.finfo(np.float32).eps)
_MIN_VARIANCE = 1e-12

_IOU_THRESHOLDS = np.linspace(0.5, 0.95, 10)
_RECALL_LEVELS = np.linspace(0, 1, 101)
_MAX_DETECTIONS = 100
"""COCO scores at most this many boxes per image and class."""


def _mean_of_defined(values: Array) -> float:
    defined = values[~np.isnan(values)]
    return float(defined.mean()) if defined.size else math.nan


@dataclass(frozen=True)
class Metric:
    """A metric in two steps, so that any subset of the rows can be scored without measuring them again."""

    name: str
    measure: Callable[[Array], Array]
    """Maps predictions to statistics with one entry per row: a number, or an array for metrics such as AUC."""
    higher_is_better: bool | None
    """None for a diagnostic that cannot be optimised."""
    reduce: Callable[[Array], float] = _mean_of_defined
    """Maps the statistics of some rows to their score, which is NaN if it is undefined."""

    def score(self, predictions: Array) -> float:
        """Return the score of all rows."""
        return self.reduce(self.measure(predictions))

    def loss(self, statistics: Array) -> float:
        """Return the score with the sign that makes lower better; infinity if it is undefined."""
        score = self.reduce(statistics)
        return math.inf if math.isnan(score) else -score if self.higher_is_better else score

    def is_within_chance(self, statistics: Array, others: Array, standard_errors: float = STANDARD_ERRORS) -> bool:
        """Return whether two results for the same rows differ by at most `standard_errors`.

        Metrics that are not a mean over the rows use a delete-a-group jackknife.
        """
        if statistics.ndim == 1:
            differences = (statistics - others)[~np.isnan(statistics - others)]
        else:
            count = min(_JACKKNIFE_GROUPS, len(statistics))
            group = np.random.default_rng(0).permutation(len(statistics)) % count
            partial = [self.reduce(statistics[group != i]) - self.reduce(others[group != i]) for i in range(count)]
            whole = self.reduce(statistics) - self.reduce(others)
            differences = whole + (count - 1) * (np.mean(partial) - np.array(partial))
        if len(differences) < 2:
            return True
        return not abs(differences.mean()) > standard_errors * differences.std(ddof=1) / np.sqrt(len(differences))


def mean_per_row(values: Array) -> Array:
    """Return the mean of each row."""
    means: Array = values.reshape(len(values), -1).mean(axis=1, dtype=np.float64)
    return means


def accuracy(truth: Array, decide: Callable[[Array], Array]) -> Metric:
    """Return the share of positions at which the decision equals the truth."""
    return Metric("accuracy", lambda predictions: mean_per_row(decide(predictions) == truth), True)


def log_loss(truth: Array) -> Metric:
    """Return the cross-entropy for class indices. A single column is the probability of class 1."""

    def measure(predictions: Array) -> Array:
        if predictions.shape[-1] == 1:
            chosen = np.where(truth == 1, predictions[..., 0], 1 - predictions[..., 0])
        else:
            chosen = np.take_along_axis(predictions, truth[..., None], axis=-1)
        return mean_per_row(-np.log(np.clip(chosen.astype(np.float64), _MIN_PROBABILITY, 1)))

    return Metric("logLoss", measure, False)


def brier_score(truth: Array) -> Metric:
    """Return the squared error of class scores. Unlike the log loss, it is informative for shares of votes."""

    def measure(predictions: Array) -> Array:
        classes = np.arange(predictions.shape[-1]) if predictions.shape[-1] > 1 else 1
        return mean_per_row(((predictions - (truth[..., None] == classes)) ** 2).sum(axis=-1))

    return Metric("brierScore", measure, False)


def auc(truth: Array) -> Metric:
    """Return the area under the ROC curve of the last column."""

    def reduce(pairs: Array) -> float:
        hits, misses = _count_by_threshold(pairs[..., 0].ravel(), pairs[..., 1].ravel())
        if not len(hits) or not hits[-1] or not misses[-1]:
            return math.nan
        heights = hits - np.diff(hits, prepend=0) / 2
        return float(np.diff(misses, prepend=0) @ heights / (hits[-1] * misses[-1]))

    return Metric("auc", lambda predictions: np.stack([predictions[..., -1], truth], axis=-1), True, reduce)


def label_average_precision(truth: Array) -> Metric:
    """Return the mean average precision for multi-hot truth, over the labels that occur in it."""

    def reduce(pairs: Array) -> float:
        precisions = []
        for label in np.moveaxis(pairs, -2, 0):
            hits, misses = _count_by_threshold(label[..., 0].ravel(), label[..., 1].ravel())
            if len(hits) and hits[-1]:
                precisions.append(np.diff(hits, prepend=0) @ (hits / (hits + misses)) / hits[-1])
        return _mean_of_defined(np.array(precisions))

    return Metric("meanAveragePrecision", lambda predictions: np.stack([predictions, truth], axis=-1), True, reduce)


def _count_by_threshold(scores: Array, truth: Array) -> tuple[Array, Array]:
    """Return the true and false positives at each distinct score, from the highest down."""
    order = np.argsort(-scores)
    last = np.flatnonzero(np.diff(scores[order], append=-np.inf))
    hits = np.cumsum(truth[order], dtype=np.float64)[last]
    return hits, last + 1 - hits


def f1_scores(truth: Array, decide: Callable[[Array], Array]) -> tuple[Metric, Metric]:
    """Return the micro- and macro-averaged F1 scores for multi-hot truth."""

    def measure(predictions: Array) -> Array:
        return count_label_overlap(decide(predictions), truth)

    return (
        Metric("f1Micro", measure, True, lambda counts: _mean_of_defined(compute_dice(counts.sum(axis=(0, 1))[None]))),
        Metric("f1Macro", measure, True, lambda counts: _mean_of_defined(compute_dice(counts.sum(axis=0)))),
    )


def count_label_overlap(predicted: Array, truth: Array) -> Array:
    """Count the common, predicted and true positions of multi-hot arrays, as (rows, labels, 3)."""
    shape = len(truth), -1, truth.shape[-1]
    masks = (np.logical_and(predicted, truth), predicted, truth)
    return np.stack([np.count_nonzero(mask.reshape(shape), axis=1) for mask in masks], axis=-1)


def count_mask_overlap(predicted: Array, truth: Array) -> Array:
    """Count as `count_label_overlap` does for masks of class indices, without class 0. Negative truth is ignored."""
    classes = max(int(truth.max()) + 1, 2)
    counts = np.empty((len(truth), classes - 1, 3), np.int64)
    for row, (found, true) in enumerate(zip(predicted, truth, strict=True)):
        for column, values in enumerate((true[(found == true) & (true > 0)], found[(true >= 0) & (found > 0)], true)):
            counts[row, :, column] = np.bincount(values.clip(0, classes).ravel(), minlength=classes)[1:classes]
    return counts


def overlap_scores(count: Callable[[Array], Array]) -> tuple[Metric, Metric]:
    """Return Dice and IoU as MONAI averages them: over the classes that are present in a row, then over the rows."""

    def measure(predictions: Array, *, as_iou: bool) -> Array:
        counts = count(predictions)
        present, dice = counts[..., 2] > 0, compute_dice(counts)
        return _divide(np.where(present, dice / (2 - dice) if as_iou else dice, 0).sum(axis=1), present.sum(axis=1))

    return (
        Metric("dice", lambda predictions: measure(predictions, as_iou=False), True),
        Metric("iou", lambda predictions: measure(predictions, as_iou=True), True),
    )


def compute_dice(counts: Array) -> Array:
    """Return Dice, which is also the F1 score, from common, predicted and true counts (..., 3); NaN if all are 0."""
    return _divide(2 * counts[..., 0], counts[..., 1] + counts[..., 2])


def _divide(numerator: Array, denominator: Array, default: float = math.nan) -> Array:
    quotient: Array = np.divide(numerator, denominator, out=np.full(numerator.shape, default), where=denominator > 0)
    return quotient


def regression_errors(truth: Array, point: Callable[[Array], Array] = np.asarray) -> tuple[Metric, Metric]:
    """Return the RMSE and MAE of the point estimates."""

    def errors(predictions: Array) -> Array:
        differences: Array = point(predictions).astype(np.float64) - truth
        return differences

    return (
        Metric("rootMeanSquaredError", lambda p: mean_per_row(errors(p) ** 2), False, lambda x: math.sqrt(x.mean())),
        Metric("meanAbsoluteError", lambda p: mean_per_row(np.abs(errors(p))), False),
    )


def gaussian_scores(truth: Array) -> tuple[Metric, ...]:
    """Return the negative log-likelihood and the coverage of central intervals, for predictions (..., 2)."""

    def log_likelihood(predictions: Array) -> Array:
        variance = np.maximum(predictions[..., 1], _MIN_VARIANCE)
        return mean_per_row((np.log(2 * np.pi * variance) + (truth - predictions[..., 0]) ** 2 / variance) / 2)

    def coverage(percent: int) -> Metric:
        width = NormalDist().inv_cdf(0.5 + percent / 200) ** 2
        return Metric(f"coverage{percent}", lambda p: mean_per_row((truth - p[..., 0]) ** 2 <= width * p[..., 1]), None)

    return Metric("negativeLogLikelihood", log_likelihood, False), coverage(90), coverage(95)


def quantile_scores(truth: Array, levels: Sequence[float]) -> tuple[Metric, ...]:
    """Return the pinball loss averaged over the levels, and the coverage between the outermost quantiles."""
    taus = np.array(levels)

    def pinball(predictions: Array) -> Array:
        errors = truth[..., None] - predictions
        return mean_per_row(np.maximum(taus * errors, (taus - 1) * errors))

    def covered(predictions: Array) -> Array:
        return mean_per_row((predictions[..., taus.argmin()] <= truth) & (truth <= predictions[..., taus.argmax()]))

    coverage = Metric(f"coverage{100 * np.ptp(taus):.4g}", covered, None)
    return Metric("pinballLoss", pinball, False), *([coverage] if len(levels) > 1 else [])


def box_average_precision(truth: Array) -> tuple[Metric, Metric]:
    """Return COCO's mAP over the IoU thresholds 0.5 to 0.95, and at 0.5.

    Args:
        truth: (rows, boxes, 6) as x1, y1, x2, y2, crowd flag, class; class -1 is padding. Predictions have the score
            in place of the flag, and score 0 is padding.
    """

    def measure(predictions: Array) -> Array:
        """Return (class, score, hit bits, ignore bits) for each box; true boxes have score -1, and padding 0."""
        records = np.zeros((len(truth), predictions.shape[1] + truth.shape[1], 4))
        records[:, : truth.shape[1], 0] = truth[..., 5]
        records[:, : truth.shape[1], 1] = np.where((truth[..., 5] >= 0) & (truth[..., 4] == 0), -1, 0)
        for row, (found, true) in enumerate(zip(predictions, truth, strict=True)):
            matched = _match_boxes(found[found[:, 4] > 0], true[true[:, 5] >= 0])
            records[row, truth.shape[1] :][: len(matched)] = matched
        return records

    def reduce(records: Array, thresholds: int) -> float:
        true, found = records[records[..., 1] < 0], records[records[..., 1] > 0]
        found = found[np.argsort(-found[:, 1], kind="stable")]
        precisions = []
        for label, count in zip(*np.unique(true[:, 0], return_counts=True), strict=True):
            hit, ignored = found[found[:, 0] == label, 2:].astype(np.int64).T
            for bit in 1 << np.arange(thresholds):
                hits = np.cumsum(hit[ignored & bit == 0] & bit > 0)
                envelope = np.maximum.accumulate((hits / np.arange(1, len(hits) + 1))[::-1])[::-1]
                precisions.append(np.append(envelope, 0)[np.searchsorted(hits / count, _RECALL_LEVELS)].mean())
        return _mean_of_defined(np.array(precisions))

    return (
        Metric("meanAveragePrecision", measure, True, lambda records: reduce(records, len(_IOU_THRESHOLDS))),
        Metric("meanAveragePrecision50", measure, True, lambda records: reduce(records, 1)),
    )


def flag_box_records(records: Array, min_score: float) -> tuple[Array, Array, Array]:
    """Return which statistics of `box_average_precision` are hits at IoU 0.5, predicted boxes, and true boxes.

    Predicted boxes below `min_score` do not count, nor do those that match only a crowd region.
    """
    scores = records[..., 1]
    is_hit = records[..., 2] % 2 == 1
    is_ignored = records[..., 3] % 2 == 1
    is_predicted = (scores >= min_score) & ~is_ignored
    return is_hit & is_predicted, is_predicted, scores < 0


def _match_boxes(found: Array, true: Array) -> Array:
    """Match one image's boxes greedily by score, and return (class, score, hit bits, ignore bits) for each.

    Bit i stands for the i-th IoU threshold. A box that matches only a crowd region is ignored.
    """
    found = found[np.argsort(-found[:, 4], kind="stable")].astype(np.float64)
    if len(found) > _MAX_DETECTIONS:
        found = found[np.tril(found[:, None, 5] == found[:, 5]).sum(axis=1) <= _MAX_DETECTIONS]
    records = np.column_stack([found[:, 5], found[:, 4], np.zeros((len(found), 2))])
    crowd = true[:, 4] > 0
    sides = np.minimum(found[:, None, 2:4], true[:, 2:4]) - np.maximum(found[:, None, :2], true[:, :2])
    common = sides.clip(0).prod(axis=-1) * (found[:, None, 5] == true[:, 5])
    found_area, true_area = ((boxes[:, 2:4] - boxes[:, :2]).prod(axis=-1) for boxes in (found, true))
    ious = _divide(common, found_area[:, None] + np.where(crowd, 0, true_area - common), 0.0)
    free, bits = np.tile(~crowd, (len(_IOU_THRESHOLDS), 1)), 1 << np.arange(len(_IOU_THRESHOLDS))
    for i in np.flatnonzero((ious >= _IOU_THRESHOLDS[0]).any(axis=1)):
        close = ious[i] >= _IOU_THRESHOLDS[:, None]
        hit = (close & free).any(axis=1)
        free[hit, np.where(free, ious[i], -1).argmax(axis=1)[hit]] = False
        records[i, 2:] = bits @ hit, bits @ (~hit & (close & crowd).any(axis=1))
    return records


def compare_boxes(ones: Array, others: Array) -> Array:
    """Return each row's F1 score between two sets of boxes, matched by class at IoU 0.5; 1 if both are empty."""
    scores = np.ones(len(ones))
    for row, pair in enumerate(zip(ones, others, strict=True)):
        one, other = (boxes[boxes[:, 4] > 0] for boxes in pair)
        if len(one) + len(other):
            hits = _match_boxes(one, other * [1, 1, 1, 1, 0, 1])[:, 2].astype(np.int64) & 1
            scores[row] = 2 * hits.sum() / (len(one) + len(other))
    return scores


@dataclass(frozen=True)
class ReliabilityDiagram:
    """A reliability diagram: whether predictions with 80% confidence are correct 80% of the time."""

    error: float
    """The expected calibration error (ECE)."""
    bins: tuple[tuple[float, float, float], ...]
    """For each confidence bin: the mean confidence, the accuracy, and the share of all predictions."""


def are_probabilities(predictions: Array) -> bool:
    """Return whether predictions are probabilities that add up to 1, or one probability."""
    if predictions.shape[-1] == 1:
        predictions = np.concatenate([1 - predictions, predictions], axis=-1)
    return is_distribution(predictions, tolerance=ROUNDED_DISTRIBUTION)


def calibration(predictions: Array, truth: Array) -> ReliabilityDiagram | None:
    """Return the calibration of the top class, or None if the predictions are not distributions."""
    if not are_probabilities(predictions):
        return None
    if predictions.shape[-1] == 1:
        predictions = np.concatenate([1 - predictions, predictions], axis=-1)
    confidence = predictions.max(axis=-1).ravel().astype(np.float64)
    correct = (predictions.argmax(axis=-1) == truth).ravel()
    bin_index = np.minimum((confidence * _BINS).astype(int), _BINS - 1)
    bins = tuple(
        (float(confidence[in_bin].mean()), float(correct[in_bin].mean()), float(in_bin.mean()))
        for number in range(_BINS)
        if (in_bin := bin_index == number).any()
    )
    return ReliabilityDiagram(sum(share * abs(mean_confidence - right) for mean_confidence, right, share in bins), bins)
