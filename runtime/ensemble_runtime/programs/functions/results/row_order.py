"""Detects that a batched function has returned its rows in another order than its records. Pure.

The rows are never sorted by their index, because `table.loc[frame.id]` may have a permuted index by chance, with each
row in its place. The function is called again on parts of the batch instead, which is right in both cases.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Form
from ensemble_runtime.programs.functions.structures import find_form
from ensemble_runtime.programs.transforms.base import Array, TransformError


class PermutedRowsError(TransformError):
    """The index of a returned table is a permutation of the records' positions."""

    def __init__(self, order: Array) -> None:
        super().__init__("a function returned its rows in another order than its records")
        self.groups = np.split(order, np.flatnonzero(np.diff(order) < 0) + 1)
        """Two or more groups of positions, within each of which the function has kept the order."""


def check_row_order(value: Any, count: int) -> None:
    """Raise `PermutedRowsError` if a table in a function's result for so many records has a permuted index."""
    for index in _list_indexes(value):
        if len(index) != count or index.dtype.kind != "i" or index.is_monotonic_increasing:
            continue
        order = index.to_numpy()
        if np.array_equal(np.sort(order), np.arange(count)):
            raise PermutedRowsError(order)


def _list_indexes(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping | tuple):
        for element in value.values() if isinstance(value, Mapping) else value:
            yield from _list_indexes(element)
    elif find_form(value) in (Form.FRAME, Form.SERIES):
        yield value.index
