"""Presents a classifier's output to a cascade as class scores, the highest of which is the predicted class.

A binary output may have one column, and its label may have another threshold than 0.5. Its probability is therefore
mapped to two scores that are equal at the threshold. The map is affine, so it commutes with a weighted mean.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import Combination, Predictions, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.models.combine.outputs import OutputRules
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, Array
from ensemble_runtime.models.members.labels import DEFAULT_THRESHOLD, to_two_classes


class ClassScores:
    """Converts between the outputs of an ensemble that supports a cascade, and the scores that the cascade sums."""

    def __init__(self, outputs: Sequence[TensorSpec], combination: Combination) -> None:
        """`outputs` are one output with scores, and those that are derived from it."""
        self._outputs = outputs
        self.index = next(i for i, spec in enumerate(outputs) if not spec.is_derived)
        """The position of the output with scores."""
        self._spec = outputs[self.index]
        self.combination = combination.of(self._spec)
        """The rule that combines the encoded scores."""
        if self._spec.has_sigmoid:
            self.combination = self.combination.model_copy(update={"predictions": Predictions.PROBABILITIES})
        is_linear = rule_traits(self.combination.rule).linear
        boundary = _find_decision_boundary(self._spec, outputs) if is_linear else DEFAULT_THRESHOLD
        self._tie = np.array([1 - boundary, boundary])
        self._slope = 0.5 / self._tie.max()  # keeps the scores between 0 and 1
        self.is_converted = self._spec.has_sigmoid or boundary != DEFAULT_THRESHOLD
        """Whether the scores differ from the output's values."""
        self.is_final = not self.is_converted and not self._spec.is_calibrated
        """Whether the combiner leaves the combined scores in the output as they are."""
        self.row_shape = (2,) if self.is_converted else self._spec.shape
        self._rules = OutputRules(outputs, combination, [1.0])

    def encode(self, values: Array) -> Array:
        """Return the scores for one member's values, (rows, *shape)."""
        if not self.is_converted:
            return values
        probabilities = values.astype(np.float64)
        if self._spec.has_sigmoid:
            probabilities = to_two_classes(probabilities.reshape(-1))
        scores: Array = 0.5 + self._slope * (probabilities - self._tie)
        return scores

    def write_outputs(self, scores: Array, outputs: Sequence[Array]) -> None:
        """Fill all outputs from the combined scores, as the combiner does from the combined values."""
        outputs[self.index][...] = self._decode(scores)
        if self._rules.needs_finish:
            self._rules.finish(outputs, ALL_ROWS, lambda _: ())

    def to_outputs(self, scores: Array) -> list[Array]:
        """Return all outputs for the combined scores."""
        outputs = [np.empty((len(scores), *spec.shape), spec.numpy) for spec in self._outputs]
        self.write_outputs(scores, outputs)
        return outputs

    def _decode(self, scores: Array) -> Array:
        if not self.is_converted:
            return scores
        probabilities: Array = np.clip(self._tie + (scores - 0.5) / self._slope, 0, 1)
        if self._spec.has_sigmoid:
            return probabilities[:, 1].reshape(len(scores), *self._spec.shape)
        return probabilities


def _find_decision_boundary(spec: TensorSpec, outputs: Sequence[TensorSpec]) -> float:
    """Return the combined probability above which the label is the second class, before any `temperature`."""
    threshold = next((other.threshold for other in outputs if other.threshold is not None), DEFAULT_THRESHOLD)
    if spec.temperature is None:
        return threshold
    odds = (threshold / (1 - threshold)) ** spec.temperature
    return float(odds / (1 + odds))
