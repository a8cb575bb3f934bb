"""Averages several predictions of an item's outputs, and derives labels and uncertainty maps from the averages."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import Combination, Rule, TensorSpec
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.models.members.labels import make_derivation
from ensemble_runtime.programs.transforms.base import Array, Tensors

_MIN_PROBABILITY = 1e-7


def select_sources(outputs: Sequence[TensorSpec], wanted: frozenset[str]) -> frozenset[str]:
    """Return the wanted outputs, with each derived one replaced by the output that it is derived from."""
    return frozenset(str(spec.of) if spec.is_derived else spec.name for spec in outputs if spec.name in wanted)


def add_derived_outputs(outputs: Sequence[TensorSpec], wanted: frozenset[str], sources: Tensors) -> Tensors:
    """Return the sources of one item, and the wanted outputs that are derived from them."""
    results = dict(sources)
    for spec in outputs:
        if spec.is_derived and spec.name in wanted:
            source = outputs[source_index(spec, outputs)]
            derive = make_derivation(spec, source)
            results[spec.name] = derive(sources[source.name][np.newaxis])[0, ...]
    return results


class Averaging:
    """The scale on which the predictions of one output are averaged.

    The rule GeometricMean averages the members' logits, and so are flips and windows. With any other rule, the
    combined values are averaged as they are.
    """

    def __init__(self, spec: TensorSpec, combination: Combination) -> None:
        self._spec = spec
        self._uses_logits = spec.has_probabilities and combination.of(spec).rule == Rule.GEOMETRIC_MEAN

    def to_terms(self, values: Array) -> Array:
        """Return the values to average."""
        if not self._uses_logits:
            return values
        probabilities = values.astype(np.float32, copy=False)
        logits: Array = np.log(np.maximum(probabilities, _MIN_PROBABILITY))
        if self._spec.has_sigmoid:
            logits = logits - np.log(np.maximum(1 - probabilities, _MIN_PROBABILITY))
        return logits

    def restore(self, mean: Array, class_axis: int | None) -> None:
        """Convert a mean of terms back, in place, since it may be as large as a volume."""
        if not self._uses_logits:
            return
        np.exp(mean, out=mean)
        mean /= 1 + mean if self._spec.has_sigmoid else mean.sum(axis=class_axis, keepdims=True)
