"""Models whose batch is not on the first axis of every tensor.

Recurrent layers have their states as [layers, batch, size], and some models take a setting for all rows, such as a
sampling rate, which has no axis at all. After this conversion rows come first, as in any other model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import TensorSpec

BatchAxis = int | None
"""The axis of the batch; None where there is none."""
Dims = Sequence[Any]
"""A shape as its file has it: a number for each size that is fixed, anything else where it varies."""
Compute = Callable[[Sequence[Array]], Sequence[Any]]


def find_batch_axes(shapes: Sequence[Dims | None]) -> list[BatchAxis]:
    """Where the batch is in each input, or in each output, of a model; the first axis where its file does not say."""
    first = [_static_size(shape[0]) for shape in shapes if shape]
    batch = -1 if -1 in first else Counter(first).most_common(1)[0][0] if first else -1
    return [0 if shape is None else _find_batch_axis([_static_size(dim) for dim in shape], batch) for shape in shapes]


def _find_batch_axis(sizes: Sequence[int], batch: int) -> BatchAxis:
    if not sizes:
        return None
    if len(sizes) < 3:  # [1, length], which counts for all rows, is no state
        return 0
    there = [axis for axis, size in enumerate(sizes) if size == batch]
    return there[0] if len(there) == 1 else 0


def _static_size(dim: object) -> int:
    return dim if isinstance(dim, int) and dim > 0 else -1


def batch_first_shape(shape: Dims, place: BatchAxis) -> tuple[Any, ...]:
    """A shape with the batch on its first axis."""
    if place is None:
        return (-1, *shape)
    return (shape[place], *shape[:place], *shape[place + 1 :])


class BatchLayout:
    """Transposes inputs to the model's own axes, and its answers back."""

    def __init__(self, inputs: Sequence[BatchAxis]) -> None:
        """`inputs`: where the model has the batch."""
        self._inputs = inputs
        self._outputs: list[BatchAxis] | None = None

    @property
    def learnt(self) -> bool:
        """Whether it is known where the answers have the batch."""
        return self._outputs is not None

    def learn(self, compute: Compute, rows: Sequence[Array]) -> None:
        """Find out where the batch is in the answers, from rows of a number that is no other size there."""
        count = len(rows[0])
        answers = compute(self._given(rows))
        self._outputs = [_find_axis_of_size(count, answer) for answer in answers]

    def run(self, compute: Compute, inputs: Sequence[Array]) -> list[Any]:
        """Compute a batch; rows of different settings apart."""
        groups = self._alike(inputs)
        if len(groups) == 1:
            return self._batch(compute, inputs)
        parts = [self._batch(compute, [values[rows] for values in inputs]) for rows in groups]
        order = np.argsort(np.concatenate(groups))
        return [np.concatenate(answers)[order] for answers in zip(*parts, strict=True)]

    def _alike(self, inputs: Sequence[Array]) -> list[Array]:
        """The rows that have the same settings."""
        groups: dict[bytes, list[int]] = {}
        settings = [values for values, place in zip(inputs, self._inputs, strict=True) if place is None]
        for row in range(len(inputs[0])):
            groups.setdefault(b"".join(values[row].tobytes() for values in settings), []).append(row)
        return [np.array(rows) for rows in groups.values()]

    def _batch(self, compute: Compute, inputs: Sequence[Array]) -> list[Any]:
        answers = compute(self._given(inputs))
        places = self._outputs or [0] * len(answers)
        return [_to_batch_first(answer, place, len(inputs[0])) for answer, place in zip(answers, places, strict=True)]

    def _given(self, inputs: Sequence[Array]) -> list[Array]:
        return [
            np.array(values[0]).reshape(()) if place is None else np.ascontiguousarray(np.moveaxis(values, 0, place))
            for values, place in zip(inputs, self._inputs, strict=True)
        ]


def probe_batch_size(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> int:
    """A number of rows that no fixed size of these tensors is."""
    sizes = {size for spec in (*inputs, *outputs) for size in spec.shape}
    return next(rows for rows in range(3, len(sizes) + 4) if rows not in sizes)


def _find_axis_of_size(count: int, answer: Any) -> BatchAxis:
    if not isinstance(answer, np.ndarray):
        return 0
    if not answer.ndim:
        return None
    return next((axis for axis, size in enumerate(answer.shape) if size == count), 0)


def _to_batch_first(answer: Any, place: BatchAxis, count: int) -> Any:
    if place is None:
        return np.full(count, answer)
    return answer if place == 0 else np.moveaxis(answer, place, 0)
