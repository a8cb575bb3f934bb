"""Selects the metrics of an output by its kind."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from ensemble_runtime.config import Combination, OutputKind, Predictions, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.combine.outputs import to_variance
from ensemble_runtime.models.evaluation import breakdown, metrics
from ensemble_runtime.models.evaluation.metrics import Array, Metric, mean_per_row
from ensemble_runtime.models.members.postprocess import to_unit_length

_DEFAULT_THRESHOLD = 0.5
_MIN_BOX_SCORE = 0.25
"""Boxes below this score do not count when detectors are compared with each other, or when rows are ranked."""
_ANCHOR_ROWS = 256


@dataclass(frozen=True)
class PredictionSimilarity:
    """Compares two sets of predictions without labels."""

    name: str
    summarize: Callable[[Array], Array]
    """Reduces predictions to the part that is compared, such as their classes."""
    compare: Callable[[Array, Array], Array]
    """Maps two summaries to each row's similarity, or to its mean squared difference if `is_distance`."""
    is_distance: bool = False

    def to_metric(self, reference: Array) -> Metric:
        """Return the metric that compares predictions with those of the reference."""
        summary = self.summarize(reference)

        def measure(predictions: Array) -> Array:
            return self.compare(self.summarize(predictions), summary)

        if self.is_distance:
            return Metric(self.name, measure, False, lambda squares: float(np.sqrt(squares.mean())))
        return Metric(self.name, measure, True)

    def disagreement(self, one: Array, other: Array) -> float:
        """Return how far two summaries are apart; 0 if they are equal."""
        mean = float(self.compare(one, other).mean())
        return mean**0.5 if self.is_distance else max(0.0, 1 - mean)


@dataclass(frozen=True)
class ScoringTask:
    """How one output is scored."""

    arrange: Callable[[Sequence[Array]], Array]
    """Converts the output, and its variance if that is separate, into the layout that the metrics take."""
    comparison: PredictionSimilarity
    metrics: Sequence[Metric] = ()
    """The metrics against the labels, the main one first. Empty without labels."""
    surrogate: Metric | None = None
    """A smooth metric for fitting weights, if the main one changes only when a decision does."""
    is_classifier: bool = False
    """Whether predictions are scores of mutually exclusive classes."""
    break_down: Callable[[Array], breakdown.Breakdown] | None = None
    """Maps predictions to the results of the classes and the worst rows. It needs labels."""


def make_task(outputs: Sequence[TensorSpec], rule: Combination, truth: Array | None, served: Array) -> ScoringTask:
    """Return the task of an output.

    Args:
        outputs: The evaluated output, followed by the outputs whose `of` names it.
        rule: The output's own combination.
        truth: Class indices, a multi-hot array with the labels last, values, or boxes; None without labels.
        served: The ensemble's values for the output.
    """
    output = outputs[0]
    threshold = next((spec.threshold for spec in outputs if spec.threshold is not None), _DEFAULT_THRESHOLD)
    votes = rule_traits(rule.rule).votes
    match output.kind:
        case OutputKind.DETECTION:
            boxes = PredictionSimilarity(
                "agreement", lambda p: p * (p[..., 4:5] >= _MIN_BOX_SCORE), metrics.compare_boxes
            )
            if truth is None:
                return ScoringTask(_first, boxes)
            break_down = partial(breakdown.break_down_boxes, truth, _MIN_BOX_SCORE)
            return ScoringTask(_first, boxes, metrics.box_average_precision(truth), break_down=break_down)
        case OutputKind.EMBEDDING:
            is_concatenated = served.shape[-1] != output.shape[-1]
            name = "similarityCorrelation" if is_concatenated else "cosineSimilarity"
            summarize = _similarities_to_anchors if is_concatenated else to_unit_length
            return ScoringTask(
                _first, PredictionSimilarity(name, summarize, lambda a, b: mean_per_row((a * b).sum(axis=-1)))
            )
        case OutputKind.QUANTILES:
            scores = () if truth is None else metrics.quantile_scores(truth, output.quantiles or ())
            return ScoringTask(partial(_move_axis_last, output), _compare_values(np.asarray), scores)
        case OutputKind.SEGMENTATION:
            return _make_segmentation_task(output, truth, threshold)
        case OutputKind.MULTI_LABEL:
            return _make_multi_label_task(output, truth, threshold)
    if spread := next((s for s in outputs if s.kind in (OutputKind.VARIANCE, OutputKind.MEAN_VARIANCE)), None):
        means = partial(np.take, indices=0, axis=-1)
        scores = () if truth is None else (*metrics.gaussian_scores(truth), *metrics.regression_errors(truth, means))
        return ScoringTask(partial(_to_mean_and_variance, spread), _compare_values(means), scores)
    if output.has_probabilities or rule.predictions is not Predictions.VALUES:
        return _make_classification_task(output, truth, threshold, served, votes=votes)
    if output.labels and votes:
        return _make_vote_task(truth)
    return _make_regression_task(truth)


def _make_vote_task(truth: Array | None) -> ScoringTask:
    comparison = _compare_classes(np.rint)
    if truth is None:
        return ScoringTask(_first, comparison)
    break_down = partial(breakdown.break_down_votes, truth)
    return ScoringTask(_first, comparison, (metrics.accuracy(truth, np.rint),), break_down=break_down)


def _make_regression_task(truth: Array | None) -> ScoringTask:
    comparison = _compare_values(np.asarray)
    if truth is None:
        return ScoringTask(_first, comparison)
    break_down = partial(breakdown.break_down_values, truth)
    return ScoringTask(_first, comparison, metrics.regression_errors(truth), break_down=break_down)


def _make_classification_task(
    output: TensorSpec, truth: Array | None, threshold: float, served: Array, *, votes: bool
) -> ScoringTask:
    def arrange(arrays: Sequence[Array]) -> Array:
        scores = _move_axis_last(output, arrays)
        return scores[..., -1:] if output.kind is OutputKind.BINARY else scores

    decide = partial(_choose_classes, threshold=threshold)
    if truth is None:
        return ScoringTask(arrange, _compare_classes(decide), is_classifier=True)
    scores, predictions = [metrics.accuracy(truth, decide)], arrange([served])
    surrogate = metrics.brier_score(truth)
    if predictions.shape[-1] <= 2:
        scores.append(metrics.auc(truth))
    if metrics.are_probabilities(predictions):
        scores.append(metrics.log_loss(truth))
        surrogate = surrogate if votes else scores[-1]
    break_down = partial(breakdown.break_down_scores, truth, decide)
    return ScoringTask(arrange, _compare_classes(decide), scores, surrogate, is_classifier=True, break_down=break_down)


def _make_multi_label_task(output: TensorSpec, truth: Array | None, threshold: float) -> ScoringTask:
    def decide(probabilities: Array) -> Array:
        return probabilities > threshold

    arrange, comparison = partial(_move_axis_last, output), _compare_classes(decide)
    if truth is None:
        return ScoringTask(arrange, comparison)
    f1_scores = metrics.f1_scores(truth, decide)
    are_regions = len(output.shape) > 2  # they overlap, in an image or a volume
    break_down = partial(breakdown.break_down_labels, truth, threshold, are_regions=are_regions)
    if are_regions:
        overlaps = metrics.overlap_scores(lambda p: metrics.count_label_overlap(decide(p), truth))
        return ScoringTask(arrange, comparison, (*overlaps, *f1_scores), break_down=break_down)
    per_label = metrics.log_loss(truth)
    log_loss = Metric(per_label.name, lambda p: per_label.measure(p[..., None]), False)
    scores = (*f1_scores, metrics.label_average_precision(truth), log_loss)
    return ScoringTask(arrange, comparison, scores, log_loss, break_down=break_down)


def _make_segmentation_task(output: TensorSpec, truth: Array | None, threshold: float) -> ScoringTask:
    def to_mask(arrays: Sequence[Array]) -> Array:
        mask = np.rint(arrays[0]) if output.labels else _choose_classes(_move_axis_last(output, arrays), threshold)
        return mask.astype(np.int32)

    if truth is None:
        return ScoringTask(to_mask, _compare_classes(np.asarray))
    overlaps = metrics.overlap_scores(lambda mask: metrics.count_mask_overlap(mask, truth))
    return ScoringTask(
        to_mask, _compare_classes(np.asarray), overlaps, break_down=partial(breakdown.break_down_masks, truth)
    )


def _first(arrays: Sequence[Array]) -> Array:
    return arrays[0]


def _move_axis_last(output: TensorSpec, arrays: Sequence[Array]) -> Array:
    return np.moveaxis(arrays[0], 1 + output.axis_index, -1) if output.shape else arrays[0][:, None]


def _choose_classes(scores: Array, threshold: float) -> Array:
    """Return the argmax class. A single probability is compared with the threshold."""
    return (scores[..., 0] > threshold).astype(np.intp) if scores.shape[-1] == 1 else scores.argmax(axis=-1)


def _to_mean_and_variance(spec: TensorSpec, arrays: Sequence[Array]) -> Array:
    if spec.kind is OutputKind.MEAN_VARIANCE:
        pairs = _move_axis_last(spec, arrays).astype(np.float64)
    else:
        pairs = np.stack([arrays[0], arrays[1].reshape(arrays[0].shape)], axis=-1, dtype=np.float64)
    pairs[..., 1] = to_variance(pairs[..., 1], spec.spread)
    return pairs


def _compare_classes(decide: Callable[[Array], Array]) -> PredictionSimilarity:
    return PredictionSimilarity("agreement", decide, lambda one, other: mean_per_row(one == other))


def _compare_values(point: Callable[[Array], Array]) -> PredictionSimilarity:
    return PredictionSimilarity(
        "distance", point, lambda a, b: mean_per_row((a.astype(np.float64) - b) ** 2), is_distance=True
    )


def _similarities_to_anchors(embeddings: Array) -> Array:
    """Describe each row by its standardised similarities to fixed rows, which are comparable between spaces."""
    vectors = to_unit_length(embeddings.reshape(len(embeddings), -1))
    similarities = vectors @ vectors[np.random.default_rng(0).permutation(len(vectors))[:_ANCHOR_ROWS]].T
    return to_unit_length(similarities - similarities.mean(axis=1, keepdims=True))
