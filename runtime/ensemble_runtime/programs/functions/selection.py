"""Copies the columns of records to the inputs of members that have no preprocessing function.

Building a DataFrame and encoding it again takes milliseconds for each batch, and changes no value of most columns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column, group_by_tensor
from ensemble_runtime.programs.functions.layout import Form, FunctionLayout, Record
from ensemble_runtime.programs.transforms.base import Array, Tensors

_EXACT_NUMBER_DTYPES = ("float64", "int64")
_TEXT_DTYPES = ("object", "str", "string")


@dataclass(frozen=True)
class ColumnCopy:
    """The columns of the record that form each input tensor of a member."""

    sources: Mapping[str, Sequence[Column]]

    @staticmethod
    def find(record: Record, function: FunctionLayout) -> ColumnCopy | None:
        """Return the copy, or None if there is a function, or if a DataFrame may change a value."""
        leaves = function.arguments.leaves
        if function.selection is None or [leaf.form for leaf in leaves] != [Form.FRAME]:
            return None
        by_name = {column.name: column for column in record.columns}
        sources = {}
        for tensor, targets in group_by_tensor(leaves[0].columns).items():
            if not all(_is_unchanged(by_name.get(target.name), target) for target in targets):
                return None
            sources[tensor] = [by_name[target.name] for target in targets]
        return ColumnCopy(sources)

    def apply(self, tensors: Tensors) -> dict[str, Array] | None:
        """Return the member's inputs, or None if a text is invalid. The DataFrame's conversion then names it."""
        rows = {}
        for tensor, columns in self.sources.items():
            values = np.stack([tensors[column.tensor][:, column.position] for column in columns], axis=1)
            if not tensor.endswith(NUMBERS_SUFFIX) and not _has_valid_texts(values):
                return None
            rows[tensor] = values
        return rows


def _is_unchanged(source: Column | None, target: Column) -> bool:
    if source is None or source.type is not target.type:
        return False
    if source.tensor.endswith(NUMBERS_SUFFIX):
        return target.tensor.endswith(NUMBERS_SUFFIX) and source.dtype in _EXACT_NUMBER_DTYPES
    keeps_every_text = source.dtype in _TEXT_DTYPES or source.extends_categories
    return source.type is ColumnType.TEXT and keeps_every_text


def _has_valid_texts(values: Array) -> bool:
    try:
        return "\0" not in b" ".join(values.ravel().tolist()).decode()
    except (TypeError, UnicodeError):  # TypeError: the texts are `str`, which only a caller in Python passes
        return False
