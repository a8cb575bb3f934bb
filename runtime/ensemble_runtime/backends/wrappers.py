"""Models whose answers are postprocessed before they are combined."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.backends.base import Array, Model

# Members that cannot compute every batch: exported for a fixed size, or with answers that depend on the batch.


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


class PostprocessedModel(ABC):
    """A model and its postprocessing: apart, so that folds can be computed as one before it."""

    def __init__(self, model: Model) -> None:
        """Whose answers they are."""
        self.model = model

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self.postprocess(self.model.predict(inputs))

    @abstractmethod
    def postprocess(self, answers: Sequence[Array]) -> list[Array]:
        """What becomes of the answers to a batch."""


class PostprocessedFusedModel:
    """A model that is several: of its answers each has its own, one behind the other, and its own postprocessing."""

    def __init__(self, together: Model, members: Sequence[Model], outputs: int) -> None:
        """Each member answers so many tensors."""
        self._together, self._outputs = together, outputs
        self._steps = [postprocessing_steps(member) for member in members]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        answers = self._together.predict(inputs)
        found: list[Array] = []
        for i, steps in enumerate(self._steps):
            own = answers[i * self._outputs : (i + 1) * self._outputs]
            for step in steps:
                own = step.postprocess(own)
            found += own
        return found


def postprocessing_steps(model: Model) -> list[PostprocessedModel]:
    """A model's postprocessing, in the order in which it is done."""
    return [*postprocessing_steps(model.model), model] if isinstance(model, PostprocessedModel) else []


def strip_postprocessing(model: Model) -> Model:
    """The model alone."""
    return strip_postprocessing(model.model) if isinstance(model, PostprocessedModel) else model
