"""Compares an ensemble's predictions with those that another ensemble, the baseline, has served for the same rows."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ensemble_runtime.models.evaluation.metrics import Array, Metric
from ensemble_runtime.models.evaluation.tasks import ScoringTask
from ensemblectl.checking.evaluate.report import BaselineScores


def select_baseline_arrays(arrays: Mapping[str, Array]) -> list[Array]:
    """Return the baseline's output and its variance, as far as the arrays of a request have them."""
    return [arrays[name] for name in ("baseline", "baselineVariances") if name in arrays]


def compare_with_baseline(
    task: ScoringTask, predictions: Array, baseline_task: ScoringTask, baseline: Array, metric: Metric
) -> BaselineScores:
    """Return how far the two agree and, with labels, the baseline's scores.

    Each side has a task of its own, because each turns its scores into classes with its own threshold.

    Args:
        task: The task of the evaluated ensemble.
        predictions: Its arranged predictions.
        baseline_task: The task of the baseline, with the same labels.
        baseline: Its arranged predictions.
        metric: The main one among the metrics of `task`.
    """
    comparison = task.comparison
    similarities = comparison.compare(comparison.summarize(predictions), baseline_task.comparison.summarize(baseline))
    similarity = comparison.to_metric(predictions).reduce(similarities)
    report: BaselineScores = {"comparison": {"measure": comparison.name, "score": similarity}}
    if not task.metrics:
        return report

    own_metrics = {own.name: own for own in baseline_task.metrics}
    scores = {name: own.score(baseline) for name, own in own_metrics.items()}
    statistics = own_metrics.get(metric.name, metric).measure(baseline)
    return report | {
        "score": metric.reduce(statistics),
        "metrics": {name: score for name, score in scores.items() if math.isfinite(score)},
        "withinChance": metric.is_within_chance(statistics, metric.measure(predictions)),
    }
