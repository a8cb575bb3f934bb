"""Converts a member's outputs to the ensemble's kind of predictions and to its class order."""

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
"""Tolerance for probabilities summing to 1; FP16 and quantized models are imprecise."""

_SOFTMAX_HINT = "export the model with its softmax along them"


def softmax(logits: Array) -> Array:
    """Return the softmax over the last axis, in the dtype of the logits."""
    exponentials: Array = np.exp(logits - logits.max(axis=-1, keepdims=True))
    exponentials /= exponentials.sum(axis=-1, keepdims=True)
    return exponentials


def convert_predictions(
    predictions: Predictions, member: Member, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
) -> Model:
    """Wrap a model to convert between logits and probabilities, and warn if its outputs seem mislabeled.

    Args:
        predictions: The kind of predictions that the ensemble combines.
        member: The member, which may declare another kind.
        model: The loaded model.
        inputs: The manifest's inputs.
        outputs: The manifest's outputs.
    """
    declared = member.predictions or predictions
    _warn_if_mislabeled(declared, member, model, inputs, outputs)
    if declared is predictions:
        return model
    return _ConvertedPredictions(model, softmax if declared is Predictions.LOGITS else _log_probabilities, outputs)


class _ConvertedPredictions(PostprocessedModel):
    """Converts score outputs, and leaves labels and other integers unchanged."""

    def __init__(self, model: Model, convert: Callable[[Array], Array], outputs: Sequence[TensorSpec]) -> None:
        super().__init__(model)
        self._convert = [convert if spec.scores else None for spec in outputs]

    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        """See `PostprocessedModel.postprocess`."""
        return [result if f is None else f(result) for f, result in zip(self._convert, results, strict=True)]


def _log_probabilities(probabilities: Array) -> Array:
    """Return finite logits whose softmax is `probabilities`."""
    logits: Array = np.log(np.maximum(probabilities, np.finfo(probabilities.dtype).tiny))
    return logits


def _warn_if_mislabeled(
    declared: Predictions, member: Member, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
) -> None:
    if declared is Predictions.VALUES or not any(spec.scores for spec in outputs):
        return
    random = np.random.default_rng(3)
    try:
        length = find_working_length(model, inputs, _PROBE_LENGTH)
        results = model.predict([random_rows(spec, _PROBE_ROWS, length, random) for spec in inputs])
    except Exception as error:  # warm-up reports this
        if is_out_of_memory(error):
            raise
        return
    for spec, result in zip(outputs, results, strict=True):
        if not spec.scores or not result.size:
            continue
        found = _is_distribution(result)
        if declared is Predictions.PROBABILITIES and not found:
            sums = result.sum(axis=-1, dtype=np.float64)
            logger.warning(
                "member '%s': '%s' is no distribution (rows sum to %.3g up to %.3g and not to 1, the lowest value is "
                "%.3g); if these are logits %s, if they are plain numbers set `combination.predictions: Values`",
                *(member.name, spec.name, sums.min(), sums.max(), result.min()),
                _SOFTMAX_HINT if _is_mask(result) else "set the member's `predictions: Logits`",
            )
        elif declared is Predictions.LOGITS and found:
            logger.warning(
                "member '%s': '%s' is a distribution already, and gets another softmax; set the member's "
                "`predictions: Probabilities`",
                *(member.name, spec.name),
            )
        elif declared is Predictions.LOGITS and _is_mask(result):
            logger.warning(
                "member '%s': '%s' has rows of shape %s, and its softmax goes along the last axis; if the classes are "
                "on another one %s, and leave out `predictions: Logits`",
                *(member.name, spec.name, list(result.shape[1:]), _SOFTMAX_HINT),
            )


def _is_mask(result: Array) -> bool:
    """Return whether rows are image-like, in which case classes are usually on the first axis."""
    return result.ndim > 3


def _is_distribution(result: Array) -> bool:
    """Return whether the values are probabilities along any axis; masks do not have classes last."""
    if result.min() < -_SUM_TOLERANCE:
        return False
    axes = [axis for axis in range(1, result.ndim) if result.shape[axis] > 1]
    return any(bool((abs(result.sum(axis=axis, dtype=np.float64) - 1) < _SUM_TOLERANCE).all()) for axis in axes)


def reorder_classes(
    outputs: Sequence[TensorSpec], member: Member, model: Model, predictions: Predictions | None = None
) -> Model:
    """Wrap a model so that its classes are in the ensemble's order; return it unchanged if they already are.

    Args:
        outputs: The manifest's outputs, with their classes.
        member: The member, with its own class list if that differs.
        model: A model that returns the ensemble's kind of predictions.
        predictions: That kind, which determines the value of a missing class.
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
        index_of = {name: i for i, name in enumerate(member.classes)}
        self._indices = [np.array([index_of.get(name, -1) for name in spec.classes], np.intp) for spec in outputs]
        self._missing = [np.flatnonzero(indices < 0) for indices in self._indices]

    def postprocess(self, results: Sequence[Array]) -> list[Array]:
        """See `PostprocessedModel.postprocess`."""
        return [self._reorder(i, result) if len(self._indices[i]) else result for i, result in enumerate(results)]

    def _reorder(self, output: int, result: Array) -> Array:
        spec, missing = self._outputs[output], self._missing[output]
        if result.ndim != len(spec.shape) + 1 or result.shape[-1] != self._count:
            raise ModelInvalidError(
                f"output '{spec.name}' has shape {list(result.shape)} (batch first), but the member's `classes` names "
                f"{self._count}; expected as many in the last dimension"
            )
        mapped: Array = result.take(self._indices[output], axis=-1)
        if len(missing):
            mapped[..., missing] = _negligible_logit(result) if self._logits else 0
        return mapped


def _negligible_logit(logits: Array) -> Array:
    """Return, per row, a finite logit whose softmax underflows to 0."""
    if logits.dtype.kind != "f":
        return np.full((*logits.shape[:-1], 1), np.iinfo(logits.dtype).min, logits.dtype)
    offset = np.log(float(np.finfo(logits.dtype).smallest_subnormal)) - 1
    found: Array = logits.max(axis=-1, keepdims=True) + logits.dtype.type(offset)
    return found
