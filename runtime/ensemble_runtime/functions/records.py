"""Turns the inputs of a request into the record or the DataFrame that the user's functions receive."""

from __future__ import annotations

import os
import tempfile
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.functions.layout import Form, Leaf, Record
from ensemble_runtime.functions.member import concatenate, select_rows
from ensemble_runtime.functions.row_order import PermutedRowsError
from ensemble_runtime.functions.structures import find_form, to_array
from ensemble_runtime.functions.values import decode_leaf
from ensemble_runtime.tables.blocks import decode_frame
from ensemble_runtime.tables.frames import decode_values, group_rows
from ensemble_runtime.transforms.base import Array, Tensors, TransformError, take_row
from ensemble_runtime.transforms.chain import count_rows


class Items:
    """Some items of requests. Each call returns new objects, because a function may modify its argument.

    A file is written to a temporary path of this class's choosing. It is deleted by `close`, or with this object.
    """

    def __init__(self, layout: Record, tensors: Tensors) -> None:
        """`tensors` are the request's inputs, with a batch axis."""
        self._layout = layout
        self.tensors = tensors
        self.count = len(next(iter(tensors.values())))
        self._paths: dict[tuple[str, int], Path] = {}
        self._frame: Any = None
        self.close = weakref.finalize(self, _delete_files, self._paths)

    def make_record(self, function: str = "") -> dict[Any, Any]:
        """Return the first item as a record, for the function of this name."""
        values = {column.name: decode_values(column, column.select(self.tensors))[0] for column in self._layout.columns}
        values |= {leaf.tensor: self._decode_leaf(leaf, 0) for leaf in self._layout.leaves}
        record = {name: values[name] for name in self._layout.names}
        for name in self._layout.omitted:
            if is_null(record[name]):
                del record[name]
        return record

    def view_columns(self, names: Sequence[str | int]) -> Items:
        """Return the items with at least these keys in `tensors`, for a member without a function."""
        return self

    def make_frame(self) -> Any:
        """Return the items as a DataFrame with the sample's dtypes."""
        if self._frame is not None:
            return self._frame.copy()
        frame = decode_frame(self._layout.columns, self.tensors)
        for leaf in self._layout.leaves:
            frame[leaf.tensor] = np.fromiter((self._decode_leaf(leaf, row) for row in range(self.count)), object)
        names = list(self._layout.names)
        if frame.columns.tolist() != names:
            frame = frame.reindex(columns=names)
        has_containers = self._layout.leaves or any(column.value_type for column in self._layout.columns)
        if has_containers:  # copies would share the objects in their cells
            return frame
        self._frame = frame
        return frame.copy()

    def _decode_leaf(self, leaf: Leaf, row: int) -> Any:
        item = take_row({leaf.tensor: self.tensors[leaf.tensor]}, row)
        if leaf.form is Form.BYTES:
            return item[leaf.tensor].tobytes()
        if leaf.form is not Form.PATH:
            return decode_leaf(leaf, item)
        key = (leaf.tensor, row)
        if key not in self._paths:
            self._write_file(key, item[leaf.tensor], leaf.suffix)
        return self._paths[key]

    def _write_file(self, key: tuple[str, int], content: Array, suffix: str) -> None:
        descriptor, name = tempfile.mkstemp(suffix, "ensembles-item-")
        self._paths[key] = Path(name)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content.data)


_GroupFunction = Callable[[Items, Tensors], dict[str, Array]]


class RecordBatch:
    """The records of several requests, in groups that get the same dtypes."""

    def __init__(self, layout: Record, tensors: Tensors, groups: list[Array] | None = None) -> None:
        """`groups` divides records that have the same dtypes."""
        self.tensors = tensors
        self._layout = layout
        self._groups = groups or group_rows(layout.columns, tensors)
        if self._groups is None:
            self._items = [Items(layout, tensors)]
        else:
            self._items = [Items(layout, select_rows(tensors, rows)) for rows in self._groups]

    def map_groups(self, function: _GroupFunction, outputs: Tensors) -> dict[str, Array]:
        """Apply a function to each group and its rows of `outputs`, and return the results in the records' order."""
        if self._groups is None:
            return self._apply(function, self._items[0], outputs)
        results = []
        for rows, items in zip(self._groups, self._items, strict=True):
            result = self._apply(function, items, select_rows(outputs, rows))
            if count_rows(result) != len(rows):
                raise TransformError(f"a function returned {count_rows(result)} rows for {len(rows)} records")
            results.append(result)
        return concatenate(results, self._groups)

    def _apply(self, function: _GroupFunction, items: Items, outputs: Tensors) -> dict[str, Array]:
        try:
            return function(items, outputs)
        except PermutedRowsError as error:
            groups = error.groups
        return RecordBatch(self._layout, items.tensors, groups).map_groups(function, outputs)


def is_null(value: Any) -> bool:
    """Return whether a value is None, NaN, or one of the missing values of pandas."""
    is_nan = isinstance(value, float) and value != value
    return is_nan or type(value).__name__ in ("NoneType", "NAType", "NaTType")


def _delete_files(paths: dict[tuple[str, int], Path]) -> None:
    for path in paths.values():
        path.unlink(missing_ok=True)


def select_arguments(frame: Any, names: Sequence[str | int]) -> Any:
    """Return the arguments of a member without a function: these columns as a DataFrame, or these tensors."""
    has_tensors = find_form(frame[names[0]].iloc[0]) is not None
    if not has_tensors:
        return frame[list(names)]
    arrays = {name: np.stack([to_array(cell) for cell in frame[name]]) for name in names}
    return arrays if len(arrays) > 1 else arrays[names[0]]
