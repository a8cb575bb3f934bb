"""The memory layout of a request's items. It is derived once, because the properties of a spec are slow."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.programs.transforms.base import Array

InputShapes = Sequence[tuple[int, ...] | None]
"""For each input the shape of one item, or None if the items are files."""


class ItemFormat:
    """The settings that all leases of a transform dispatcher share."""

    def __init__(self, signature: ItemSignature, *, is_batched: bool, task_items: int) -> None:
        self.signature = signature
        self.is_batched = is_batched
        self.task_items = task_items
        self._itemsizes = [spec.itemsize for spec in signature.inputs]
        self._is_unpadded = [spec.is_unpadded for spec in signature.inputs]

    def measure_inputs(self, items: int, shapes: InputShapes, sizes: Sequence[int]) -> list[int]:
        """Return the bytes of each input of a request. `sizes` is read only for files and unpadded texts."""
        measured = []
        for index, shape in enumerate(shapes):
            if shape is None or self._is_unpadded[index]:
                measured.append(sizes[index])
            else:
                measured.append(items * math.prod(shape) * self._itemsizes[index])
        return measured

    def allocate(self, items: int, shapes: InputShapes, sizes: Sequence[int]) -> list[Array]:
        """Return a flat array for each input, given the result of `measure_inputs`."""
        inputs: list[Array] = []
        for index, shape in enumerate(shapes):
            if shape is not None and self._is_unpadded[index]:
                inputs.append(np.empty(items * math.prod(shape), object))
            else:
                inputs.append(np.empty(sizes[index], np.uint8))
        return inputs
