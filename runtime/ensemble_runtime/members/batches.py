"""Members that cannot compute every batch: exported for a fixed size, or with answers that depend on the batch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.members.model import Array, Model


class FixedBatchModel:
    """A model with a fixed batch size: larger batches are divided, smaller ones padded with the last row."""

    def __init__(self, model: Model, size: int, *, apart: bool = False) -> None:
        """With `apart` each row is computed without any other."""
        self._model = model
        self.size = size
        self._step = 1 if apart else size

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        rows = len(inputs[0])
        if rows == self.size == self._step:
            return self._model.predict(inputs)
        parts = [
            self._part([values[start : start + self._step] for values in inputs])
            for start in range(0, rows, self._step)
        ]
        return [np.concatenate(answers) for answers in zip(*parts, strict=True)]

    def _part(self, inputs: list[Array]) -> list[Array]:
        rows = len(inputs[0])
        if lacking := self.size - rows:
            inputs = [np.concatenate((values, np.repeat(values[-1:], lacking, axis=0))) for values in inputs]
        # Copied: the next call may overwrite what this one answers.
        return [answer[:rows].copy() for answer in self._model.predict(inputs)]
