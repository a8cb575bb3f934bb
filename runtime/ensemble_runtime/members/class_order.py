"""Members whose classes stand in another order than the ensemble's, or that lack some."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import Member, Predictions, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.model import Array, Model
from ensemble_runtime.members.postprocessing import PostprocessedModel


def reorder_classes(
    outputs: Sequence[TensorSpec], member: Member, model: Model, predictions: Predictions | None = None
) -> Model:
    """A member whose classes stand as the ensemble's do; the model itself where they do so already.

    Args:
        outputs: The manifest's outputs, with their classes.
        member: Its own classes, none if they are the ensemble's.
        model: Puts out what the ensemble combines.
        predictions: What that is: it decides what a missing class counts as.
    """
    if not member.classes or all(spec.classes in ((), member.classes) for spec in outputs):
        return model
    return _ReorderedClasses(outputs, member, model, logits=predictions is Predictions.LOGITS)


class _ReorderedClasses(PostprocessedModel):
    def __init__(self, outputs: Sequence[TensorSpec], member: Member, model: Model, *, logits: bool) -> None:
        super().__init__(model)
        self._outputs = outputs
        self._count = len(member.classes)
        self._logits = logits
        place = {name: i for i, name in enumerate(member.classes)}
        self._places = [np.array([place.get(name, -1) for name in spec.classes], np.intp) for spec in outputs]
        self._missing = [np.flatnonzero(places < 0) for places in self._places]

    def postprocess(self, answers: Sequence[Array]) -> list[Array]:
        """See `Postprocessed.postprocess`."""
        return [self._mapped(i, answer) if len(self._places[i]) else answer for i, answer in enumerate(answers)]

    def _mapped(self, output: int, answer: Array) -> Array:
        spec, missing = self._outputs[output], self._missing[output]
        if answer.ndim != len(spec.shape) + 1 or answer.shape[-1] != self._count:
            raise ModelInvalidError(
                f"output '{spec.name}' has shape {list(answer.shape)} (batch first), but the member's `classes` names "
                f"{self._count}; expected as many in the last dimension"
            )
        mapped: Array = answer.take(self._places[output], axis=-1)
        if len(missing):
            mapped[..., missing] = _negligible_logit(answer) if self._logits else 0
        return mapped


def _negligible_logit(logits: Array) -> Array:
    """For each row a logit that its softmax makes 0; finite, as answers have to be."""
    if logits.dtype.kind != "f":
        return np.full((*logits.shape[:-1], 1), np.iinfo(logits.dtype).min, logits.dtype)
    least = np.log(float(np.finfo(logits.dtype).smallest_subnormal)) - 1
    found: Array = logits.max(axis=-1, keepdims=True) + logits.dtype.type(least)
    return found
