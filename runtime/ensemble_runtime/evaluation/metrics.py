"""How right answers are: a loss for each row, from which follow a score and what is within chance."""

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
    """Compares answers with what is right."""

    @property
    def name(self) -> str:
        """As the report calls it."""

    def losses(self, answers: Array) -> Losses:
        """Of each row: what the score counts."""

    def smooth_losses(self, answers: Array) -> Losses:
        """Of each row: what weights are found by. It also moves where no answer changes sides."""

    def score(self, losses: Losses) -> float:
        """What people read."""


@dataclass(frozen=True)
class Accuracy:
    """The share of rows with the right class; of a row with several positions the share of those."""

    truth: Array
    """Classes by their number, (rows, *positions)."""
    scored: bool
    """Whether answers hold a score for each class; else they are classes themselves."""
    name: str = "accuracy"

    def losses(self, answers: Array) -> Losses:
        """Of each row the share of wrong positions."""
        return _mean_per_row(
            predicted_classes(answers) != self.truth if self.scored else np.rint(answers) != self.truth
        )

    def smooth_losses(self, answers: Array) -> Losses:
        """The Brier score, where there are scores."""
        if not self.scored:
            return self.losses(answers)
        if answers.shape[-1] == 1:
            return _mean_per_row((answers[..., 0] - self.truth) ** 2)
        right = self.truth[..., None] == np.arange(answers.shape[-1])
        return _mean_per_row(((answers - right) ** 2).sum(axis=-1))

    def score(self, losses: Losses) -> float:
        """The share of right answers."""
        return float(1 - losses.mean())


@dataclass(frozen=True)
class RootMeanSquaredError:
    """The root of the mean squared error of numbers."""

    truth: Array
    """(rows, *shape)."""
    name: str = "rootMeanSquaredError"

    def losses(self, answers: Array) -> Losses:
        """Squared errors."""
        return _mean_per_row((answers.astype(np.float64) - self.truth) ** 2)

    smooth_losses = losses

    def score(self, losses: Losses) -> float:
        """The root of their mean."""
        return float(np.sqrt(losses.mean()))


def predicted_classes(scores: Array) -> Array:
    """The class with the highest score; of a lone probability whether it is above a half."""
    return (scores[..., 0] > 0.5).astype(np.intp) if scores.shape[-1] == 1 else scores.argmax(axis=-1)


def is_within_chance(losses: Losses, others: Losses) -> bool:
    """Whether the two could as well be equally right: their difference is below two standard errors of it."""
    differences = losses - others
    error = differences.std(ddof=1) / np.sqrt(len(differences)) if len(differences) > 1 else np.inf
    return bool(abs(differences.mean()) <= _STANDARD_ERRORS * error)


@dataclass(frozen=True)
class Calibration:
    """Whether answers of 80 % confidence are right in 80 of 100 cases."""

    error: float
    """Expected calibration error: by how much confidence and accuracy part, on average."""
    bins: tuple[tuple[float, float, float], ...]
    """Of answers of like confidence: its mean, the share of right ones, the share of all answers."""


def calibration(answers: Array, truth: Array) -> Calibration | None:
    """How far to trust the probabilities; None where the answers are no distributions."""
    if answers.shape[-1] == 1 or np.abs(answers.sum(axis=-1) - 1).max() > _ROUNDING:
        return None
    confidence = answers.max(axis=-1).ravel().astype(np.float64)
    right = (predicted_classes(answers) == truth).ravel()
    place = np.minimum((confidence * _BINS).astype(int), _BINS - 1)
    bins = tuple(
        (float(confidence[there].mean()), float(right[there].mean()), float(there.mean()))
        for number in range(_BINS)
        if (there := place == number).any()
    )
    return Calibration(sum(share * abs(sure - hit) for sure, hit, share in bins), bins)


def _mean_per_row(losses: Array) -> Losses:
    """The mean of each row."""
    means: Losses = losses.reshape(len(losses), -1).mean(axis=1, dtype=np.float64)
    return means
