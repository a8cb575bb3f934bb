"""Derives labels and uncertainty maps from probabilities, for a single member and for the ensemble alike."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.outputs import integer_classes, missing_label
from ensemble_runtime.models.backends.base import Array

DEFAULT_THRESHOLD = 0.5


def make_derivation(spec: TensorSpec, source: TensorSpec) -> Callable[[Array], Array]:
    """Return the function that maps a batch of the output `source` to the derived output `spec`."""
    derive = _Labeler(spec, source) if spec.kind is OutputKind.LABEL else lambda values: _uncertainty(source, values)

    def derive_in_shape(values: Array) -> Array:
        sizes = (size for size, declared in zip(values.shape[1:], source.shape, strict=True) if declared == -1)
        shape = [next(sizes) if size == -1 else size for size in spec.shape]
        return derive(values).reshape(len(values), *shape).astype(spec.numpy, copy=False)

    return derive_in_shape


def to_two_classes(probabilities: Array) -> Array:
    """Append an axis with the probabilities of no and yes."""
    return np.stack((1 - probabilities, probabilities), axis=-1)


def entropy(probabilities: Array, axis: int = -1) -> Array:
    """Return the entropy in nats along an axis, with 0 log 0 = 0."""
    terms = np.log(np.maximum(probabilities, np.finfo(probabilities.dtype).tiny))
    terms *= probabilities
    result: Array = 0 - terms.sum(axis=axis)
    return result


def _uncertainty(source: TensorSpec, values: Array) -> Array:
    if source.class_axis is None and source.labels:
        return np.zeros(values.shape, np.float32)  # a single label mask is certain
    if source.has_sigmoid:
        return entropy(np.stack((1 - values, values)), 0)
    return entropy(values, source.axis_index + 1)


class _Labeler:
    """Returns the most probable class, the lowest on a tie, or applies the threshold of a yes-or-no output."""

    def __init__(self, spec: TensorSpec, source: TensorSpec) -> None:
        self._dtype, self._missing = np.dtype(spec.numpy), missing_label(spec, source)
        self._axis, self._threshold = source.axis_index + 1, spec.threshold or DEFAULT_THRESHOLD
        self._has_sigmoid = source.has_sigmoid
        self._uses_second_column = spec.threshold is not None and not source.has_sigmoid
        names = [name.encode() for name in source.classes] if spec.text else integer_classes(source)
        is_indicator = source.has_sigmoid and source.kind is not OutputKind.BINARY
        self._names = None if is_indicator or names is None else np.array(names, self._dtype)

    def __call__(self, probabilities: Array) -> Array:
        if self._has_sigmoid or self._uses_second_column:
            top = probabilities[:, 1] if self._uses_second_column else probabilities
            indices = (top > self._threshold).view(np.uint8)
        else:
            top = probabilities.max(axis=self._axis)
            indices = _argmax(probabilities, top, self._axis)
        labels: Array = indices.astype(self._dtype) if self._names is None else self._names[indices]
        labels[np.isnan(top)] = self._missing
        return labels


def _argmax(values: Array, top: Array, axis: int) -> Array:
    """Return the argmax. numpy's own transposes the whole array unless the axis is the last."""
    if axis == values.ndim - 1:
        indices: Array = values.argmax(axis=-1)
        return indices
    indices, is_later = np.zeros(top.shape, np.min_scalar_type(values.shape[axis])), np.ones(top.shape, np.bool_)
    for plane in np.moveaxis(values, axis, 0)[:-1]:
        is_later &= plane != top
        indices += is_later
    return indices
