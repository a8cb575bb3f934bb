"""Adapts models whose batch axis is not the first axis of every tensor.

Recurrent states have shape [layers, batch, size], and scalar inputs such as a sampling rate have no batch axis.
`BatchLayout` makes such models batch-first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array

BatchAxis = int | None
"""The index of the batch axis; None for a scalar."""
Dims = Sequence[Any]
"""A shape as the file declares it: an integer for a static size, anything else for a dynamic one."""
Compute = Callable[[Sequence[Array]], Sequence[Any]]


def find_batch_axes(shapes: Sequence[Dims | None]) -> list[BatchAxis]:
    """Return the batch axis of each tensor; 0 if the shape is unknown or ambiguous."""
    first = [_static_size(shape[0]) for shape in shapes if shape]
    batch = -1 if -1 in first else Counter(first).most_common(1)[0][0] if first else -1
    return [0 if shape is None else _find_batch_axis([_static_size(dim) for dim in shape], batch) for shape in shapes]


def _find_batch_axis(sizes: Sequence[int], batch: int) -> BatchAxis:
    if not sizes:
        return None
    if len(sizes) < 3:  # a [1, length] tensor shared by all rows is not a recurrent state
        return 0
    candidates = [axis for axis, size in enumerate(sizes) if size == batch]
    return candidates[0] if len(candidates) == 1 else 0


def _static_size(dim: object) -> int:
    return dim if isinstance(dim, int) and dim > 0 else -1


def batch_first_shape(shape: Dims, batch_axis: BatchAxis) -> tuple[Any, ...]:
    """Return the shape with the batch axis moved to the front."""
    if batch_axis is None:
        return (-1, *shape)
    return (shape[batch_axis], *shape[:batch_axis], *shape[batch_axis + 1 :])


class BatchLayout:
    """Transposes batch-first inputs to the model's layout, and its outputs back."""

    def __init__(self, inputs: Sequence[BatchAxis]) -> None:
        """`inputs` gives the batch axis of each model input."""
        self._inputs = inputs
        self._outputs: list[BatchAxis] | None = None

    @property
    def has_output_axes(self) -> bool:
        """Whether the batch axes of the outputs have been probed."""
        return self._outputs is not None

    def probe_output_axes(self, compute: Compute, rows: Sequence[Array]) -> None:
        """Find the batch axis of each output, using a batch size that differs from all other dimensions."""
        count = len(rows[0])
        results = compute(self._to_model_layout(rows))
        self._outputs = [_find_axis_of_size(count, result) for result in results]

    def run(self, compute: Compute, inputs: Sequence[Array]) -> list[Any]:
        """Run a batch, split into groups of rows whose scalar inputs are equal."""
        groups = self._group_by_scalars(inputs)
        if len(groups) == 1:
            return self._run_group(compute, inputs)
        parts = [self._run_group(compute, [values[rows] for values in inputs]) for rows in groups]
        order = np.argsort(np.concatenate(groups))
        return [np.concatenate(results)[order] for results in zip(*parts, strict=True)]

    def _group_by_scalars(self, inputs: Sequence[Array]) -> list[Array]:
        """Group the row indices by the values of the scalar inputs."""
        groups: dict[bytes, list[int]] = {}
        scalars = [values for values, batch_axis in zip(inputs, self._inputs, strict=True) if batch_axis is None]
        for row in range(len(inputs[0])):
            groups.setdefault(b"".join(values[row].tobytes() for values in scalars), []).append(row)
        return [np.array(rows) for rows in groups.values()]

    def _run_group(self, compute: Compute, inputs: Sequence[Array]) -> list[Any]:
        results = compute(self._to_model_layout(inputs))
        batch_axes = self._outputs or [0] * len(results)
        return [
            _to_batch_first(result, batch_axis, len(inputs[0]))
            for result, batch_axis in zip(results, batch_axes, strict=True)
        ]

    def _to_model_layout(self, inputs: Sequence[Array]) -> list[Array]:
        return [
            np.array(values[0]).reshape(())
            if batch_axis is None
            else np.ascontiguousarray(np.moveaxis(values, 0, batch_axis))
            for values, batch_axis in zip(inputs, self._inputs, strict=True)
        ]


def probe_batch_size(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> int:
    """Return a batch size that differs from every static dimension of these tensors."""
    sizes = {size for spec in (*inputs, *outputs) for size in spec.shape}
    return next(rows for rows in range(3, len(sizes) + 4) if rows not in sizes)


def _find_axis_of_size(count: int, result: Any) -> BatchAxis:
    if not isinstance(result, np.ndarray):
        return 0
    if not result.ndim:
        return None
    return next((axis for axis, size in enumerate(result.shape) if size == count), 0)


def _to_batch_first(result: Any, batch_axis: BatchAxis, count: int) -> Any:
    if batch_axis is None:
        return np.full(count, result)
    return result if batch_axis == 0 else np.moveaxis(result, batch_axis, 0)
