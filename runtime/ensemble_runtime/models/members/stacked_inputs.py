"""Computes the inputs of higher stack levels from the outputs of lower ones; see `config.combining.stacking`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.config import Combination, Predictions, TensorSpec
from ensemble_runtime.config.combining.stacking import stacked_output
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.members.postprocess import softmax


class StackedInput:
    """One input with `stack`."""

    def __init__(self, spec: TensorSpec, outputs: Sequence[TensorSpec], combination: Combination) -> None:
        assert spec.stack is not None
        self.spec = spec
        self._groups = spec.stack.groups
        self._elements = list(spec.stack.elements) if spec.stack.elements else slice(None)
        self._output = stacked_output(outputs)
        self._takes_logits = combination.of(outputs[self._output], outputs).predictions is Predictions.LOGITS

    def compute(self, read_output: Callable[[str, int], Array]) -> Array:
        """Return the input, (rows, width).

        Args:
            read_output: Maps a member's name and the index of an output to its values, (rows,) or (rows, size).
        """
        means = []
        for group in self._groups:
            values = np.array([read_output(name, self._output) for name in group])
            if self._takes_logits:
                values = softmax(values)
            mean = values.sum(axis=0) / len(group)
            means.append(mean.reshape(len(mean), -1)[:, self._elements])
        return np.concatenate(means, axis=1, dtype=self.spec.numpy)
