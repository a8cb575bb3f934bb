"""Models that wrap another model: fixed batch sizes and postprocessing."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model


class FixedBatchModel:
    """Adapts a model with a fixed batch size: splits larger batches and pads smaller ones with the last row."""

    def __init__(self, model: Model, size: int, *, apart: bool = False) -> None:
        """With `apart`, every row runs in a batch of its own."""
        self._model = model
        self.size = size
        self._step = 1 if apart else size
        self.ignores_precision = read_attributes(model).ignores_precision

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        rows = len(inputs[0])
        if rows == self.size == self._step:
            return self._model.predict(inputs)
        parts = [
            self._predict_padded([values[start : start + self._step] for values in inputs])
            for start in range(0, rows, self._step)
        ]
        return [np.concatenate(results) for results in zip(*parts, strict=True)]

    def _predict_padded(self, inputs: list[Array]) -> list[Array]:
        rows = len(inputs[0])
        if padding := self.size - rows:
            inputs = [np.concatenate((values, np.repeat(values[-1:], padding, axis=0))) for values in inputs]
        # Copy, because the next call may overwrite the outputs.
        return [result[:rows].copy() for result in self._model.predict(inputs)]


class PostprocessedModel(ABC):
    """A model plus a postprocessing step. They are separable so that the underlying models can be fused."""

    def __init__(self, model: Model) -> None:
        self.model = model

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return self.postprocess(self.model.predict(inputs))

    @abstractmethod
    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        """Transform the outputs of one batch."""


class PostprocessedFusedModel(PostprocessedModel):
    """A fused model that applies each member's postprocessing to that member's slice of the outputs."""

    def __init__(self, fused: Model, members: Sequence[Model], parts: Sequence[slice]) -> None:
        """`parts` selects each member's outputs."""
        super().__init__(fused)
        self._parts = parts
        self._steps = [postprocessing_steps(member) for member in members]

    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        found: list[Array] = []
        for part, steps in zip(self._parts, self._steps, strict=True):
            own = list(results[part])
            for step in steps:
                own = step.postprocess(own)
            found += own
        return found


def postprocessing_steps(model: Model) -> list[PostprocessedModel]:
    """Return a model's postprocessing steps in execution order."""
    return [*postprocessing_steps(model.model), model] if isinstance(model, PostprocessedModel) else []


def strip_postprocessing(model: Model) -> Model:
    """Return the model underneath all postprocessing steps."""
    return strip_postprocessing(model.model) if isinstance(model, PostprocessedModel) else model
