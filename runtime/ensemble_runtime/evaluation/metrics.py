"""Evaluation metrics: per-row losses, scores, significance and calibration."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Losses = NDArray[np.float64]

_STANDARD_ERRORS = 2.0
_BINS = 10
_ROUNDING = 0.02


class Metric(Protocol):
    """Compares predictions with the ground truth."""

    @property
    def name(self) -> str:
        """The metric's name in the report."""

    def losses(self, predictions: Array) -> Losses:
        """Return the loss of each row, from which the score is computed."""

    def smooth_losses(self, predictions: Array) -> Losses:
        """Return a per-row loss for fitting weights, which changes even if no predicted class does."""

    def score(self, losses: Losses) -> float:
        """Return the score to report."""


@dataclass(frozen=True)
class Accuracy:
    """The share of correct predictions, over all rows and positions."""

    truth: Array
    """Class indices, (rows, *positions)."""
    scored: bool
    """Whether predictions hold a score for each class, as opposed to labels."""
    name: str = "accuracy"

    def losses(self, predictions: Array) -> Losses:
        """Return each row's share of wrong positions."""
        return _mean_per_row(
            predicted_classes(predictions) != self.truth if self.scored else np.rint(predictions) != self.truth
        )

    def smooth_losses(self, predictions: Array) -> Losses:
        """Return the Brier score, or `losses` for labels."""
        if not self.scored:
            return self.losses(predictions)
        if predictions.shape[-1] == 1:
            return _mean_per_row((predictions[..., 0] - self.truth) ** 2)
        correct = self.truth[..., None] == np.arange(predictions.shape[-1])
        return _mean_per_row(((predictions - correct) ** 2).sum(axis=-1))

    def score(self, losses: Losses) -> float:
        """Return the accuracy."""
        return float(1 - losses.mean())


@dataclass(frozen=True)
class RootMeanSquaredError:
    """The root mean squared error (RMSE)."""

    truth: Array
    """(rows, *shape)."""
    name: str = "rootMeanSquaredError"

    def losses(self, predictions: Array) -> Losses:
        """Return each row's mean squared error."""
        return _mean_per_row((predictions.astype(np.float64) - self.truth) ** 2)

    smooth_losses = losses

    def score(self, losses: Losses) -> float:
        """Return the RMSE."""
        return float(np.sqrt(losses.mean()))


def predicted_classes(scores: Array) -> Array:
    """Return the argmax class. A single probability is compared with 0.5."""
    return (scores[..., 0] > 0.5).astype(np.intp) if scores.shape[-1] == 1 else scores.argmax(axis=-1)


def is_within_chance(losses: Losses, others: Losses) -> bool:
    """Return whether the mean difference between paired losses is within two standard errors."""
    differences = losses - others
    error = differences.std(ddof=1) / np.sqrt(len(differences)) if len(differences) > 1 else np.inf
    return bool(abs(differences.mean()) <= _STANDARD_ERRORS * error)


@dataclass(frozen=True)
class Calibration:
    """A reliability diagram: whether predictions with 80% confidence are correct 80% of the time."""

    error: float
    """The expected calibration error (ECE)."""
    bins: tuple[tuple[float, float, float], ...]
    """For each confidence bin: the mean confidence, the accuracy, and the share of all predictions."""


def calibration(predictions: Array, truth: Array) -> Calibration | None:
    """Return the calibration, or None if the predictions are not distributions."""
    if predictions.shape[-1] == 1 or np.abs(predictions.sum(axis=-1) - 1).max() > _ROUNDING:
        return None
    confidence = predictions.max(axis=-1).ravel().astype(np.float64)
    correct = (predicted_classes(predictions) == truth).ravel()
    bin_index = np.minimum((confidence * _BINS).astype(int), _BINS - 1)
    bins = tuple(
        (float(confidence[in_bin].mean()), float(correct[in_bin].mean()), float(in_bin.mean()))
        for number in range(_BINS)
        if (in_bin := bin_index == number).any()
    )
    return Calibration(sum(share * abs(mean_confidence - accuracy) for mean_confidence, accuracy, share in bins), bins)


def _mean_per_row(losses: Array) -> Losses:
    """Return the mean of each row."""
    means: Losses = losses.reshape(len(losses), -1).mean(axis=1, dtype=np.float64)
    return means
