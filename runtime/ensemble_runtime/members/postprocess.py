"""Converts a member's predictions to those that the ensemble combines, and checks what they are."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import find_working_length, is_out_of_memory, random_rows
from ensemble_runtime.backends.wrappers import PostprocessedModel
from ensemble_runtime.config import Member, Predictions, TensorSpec
from ensemble_runtime.errors import ModelInvalidError

logger = logging.getLogger(__name__)

_PROBE_LENGTH = 16
_PROBE_ROWS = 2
_SUM_TOLERANCE = 0.02
"""How far the sum of a row's probabilities may be from 1: models in FP16 and quantised ones are coarse."""

_SOFTMAX_HINT = "export the model with its softmax along them"


def softmax(logits: Array) -> Array:
    """Probabilities over the last axis, in the type of the logits."""
    exponentials: Array = np.exp(logits - logits.max(axis=-1, keepdims=True))
    exponentials /= exponentials.sum(axis=-1, keepdims=True)
    return exponentials


def convert_predictions(
    predictions: Predictions, member: Member, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
) -> Model:
    """A member whose outputs are what the ensemble combines; the log tells of one that seems to put out something else.

    Args:
        predictions: What the ensemble combines.
        member: What it says itself.
        model: As loaded.
        inputs: The manifest's inputs.
        outputs: The manifest's outputs.
    """
    own = member.predictions or predictions
    _warn_if_mislabeled(own, member, model, inputs, outputs)
    if own is predictions:
        return model
    return _ConvertedPredictions(model, softmax if own is Predictions.LOGITS else _log_probabilities, outputs)


class _ConvertedPredictions(PostprocessedModel):
    """A model whose distributions are converted; labels and other whole numbers stay."""

    def __init__(self, model: Model, convert: Callable[[Array], Array], outputs: Sequence[TensorSpec]) -> None:
        super().__init__(model)
        self._convert = [convert if spec.scores else None for spec in outputs]

    def postprocess(self, answers: Sequence[Array]) -> list[Array]:
        """See `Postprocessed.postprocess`."""
        return [answer if f is None else f(answer) for f, answer in zip(self._convert, answers, strict=True)]


def _log_probabilities(probabilities: Array) -> Array:
    """Logits whose softmax the probabilities are; finite, as answers have to be."""
    logits: Array = np.log(np.maximum(probabilities, np.finfo(probabilities.dtype).tiny))
    return logits


def _warn_if_mislabeled(
    own: Predictions, member: Member, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
) -> None:
    if own is Predictions.VALUES or not any(spec.scores for spec in outputs):
        return
    random = np.random.default_rng(3)
    try:
        length = find_working_length(model, inputs, _PROBE_LENGTH)
        answers = model.predict([random_rows(spec, _PROBE_ROWS, length, random) for spec in inputs])
    except Exception as error:  # told at warm-up
        if is_out_of_memory(error):
            raise
        return
    for spec, answer in zip(outputs, answers, strict=True):
        if not spec.scores or not answer.size:
            continue
        found = _is_distribution(answer)
        if own is Predictions.PROBABILITIES and not found:
            sums = answer.sum(axis=-1, dtype=np.float64)
            logger.warning(
                "member '%s': '%s' is no distribution (rows sum to %.3g up to %.3g and not to 1, the lowest value is "
                "%.3g); if these are logits %s, if they are plain numbers set `combination.predictions: Values`",
                *(member.name, spec.name, sums.min(), sums.max(), answer.min()),
                _SOFTMAX_HINT if _is_mask(answer) else "set the member's `predictions: Logits`",
            )
        elif own is Predictions.LOGITS and found:
            logger.warning(
                "member '%s': '%s' is a distribution already, and gets another softmax; set the member's "
                "`predictions: Probabilities`",
                *(member.name, spec.name),
            )
        elif own is Predictions.LOGITS and _is_mask(answer):
            logger.warning(
                "member '%s': '%s' has rows of shape %s, and its softmax goes along the last axis; if the classes are "
                "on another one %s, and leave out `predictions: Logits`",
                *(member.name, spec.name, list(answer.shape[1:]), _SOFTMAX_HINT),
            )


def _is_mask(answer: Array) -> bool:
    """Whether rows are like images, whose classes are on the first axis as a rule."""
    return answer.ndim > 3


def _is_distribution(answer: Array) -> bool:
    """Whether these are probabilities, of classes along any axis: those of masks are not on the last one."""
    if answer.min() < -_SUM_TOLERANCE:
        return False
    axes = [axis for axis in range(1, answer.ndim) if answer.shape[axis] > 1]
    return any(bool((abs(answer.sum(axis=axis, dtype=np.float64) - 1) < _SUM_TOLERANCE).all()) for axis in axes)


# Members whose classes stand in another order than the ensemble's, or that lack some.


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
