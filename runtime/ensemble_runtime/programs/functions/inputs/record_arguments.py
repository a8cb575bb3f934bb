"""Turns the inputs of a request into the record or the DataFrame that the user's functions receive."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.data.tables.blocks import decode_frame
from ensemble_runtime.data.tables.file_values import NAME_SUFFIX, TYPE_SUFFIX, FileContent
from ensemble_runtime.data.tables.frames import decode_values, group_rows
from ensemble_runtime.data.tables.sent_records import Params
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.inputs.uploads import TemporaryFiles
from ensemble_runtime.programs.functions.layout import Form, Leaf, Record
from ensemble_runtime.programs.functions.pickled.member import concatenate, select_rows
from ensemble_runtime.programs.functions.results.row_order import PermutedRowsError
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemble_runtime.programs.functions.tensors.values import decode_leaf
from ensemble_runtime.programs.transforms.base import Array, InvalidItemError, Tensors, TransformError, take_row
from ensemble_runtime.programs.transforms.chain import count_rows


class RecordArguments(ABC):
    """The source of the functions' arguments for one record. A function may modify what it gets."""

    count = 1
    params: Params = None

    @abstractmethod
    def make_record(self, *, is_last: bool = False) -> dict[Any, Any]:
        """Return a new record. With `is_last`, no further one is needed, so its values need not be copies.

        Raises:
            ValueError: A value cannot become its type.
        """

    @abstractmethod
    def view_columns(self, names: Sequence[str | int]) -> Items:
        """Return the record with at least these keys in tensors, for a member without a function."""

    @abstractmethod
    def close(self) -> None:
        """Delete its temporary files."""

    def explain_failure(self, error: EnsembleError) -> InvalidItemError | None:
        """Return an error that names what the record lacks, if that is the likely cause why the code has failed."""
        return None


class Items(RecordArguments):
    """Some records that have arrived as tensors."""

    def __init__(self, layout: Record, tensors: Tensors) -> None:
        """`tensors` are the request's inputs, with a batch axis."""
        self.layout = layout
        self.tensors = tensors
        self.count = len(next(iter(tensors.values())))
        self._files: dict[int, TemporaryFiles] = defaultdict(TemporaryFiles)
        """By row."""
        self._frame: Any = None

    def make_record(self, *, is_last: bool = False) -> dict[Any, Any]:
        """Return the first item as a record."""
        values = {column.name: decode_values(column, column.select(self.tensors))[0] for column in self.layout.columns}
        for column in self.layout.file_columns:
            values[column.name] = self._files[0].provide(column.name, values[column.name])
        values |= {leaf.tensor: self._decode_leaf(leaf, 0) for leaf in self.layout.leaves}
        record = {name: values[name] for name in self.layout.names}
        for name in self.layout.omitted:
            if is_null(record[name]):
                del record[name]
        return record

    def view_columns(self, names: Sequence[str | int]) -> Items:
        """See `RecordArguments.view_columns`."""
        return self

    def close(self) -> None:
        """See `RecordArguments.close`."""
        for files in self._files.values():
            files.close()

    def select(self, rows: Array) -> Items:
        """Return the items at some positions."""
        return Items(self.layout, select_rows(self.tensors, rows))

    def group_by_dtypes(self) -> list[Array] | None:
        """Return the positions of the items that get the same dtypes, or None if all do."""
        return group_rows(self.layout.columns, self.tensors)

    def make_frame(self) -> Any:
        """Return the items as a DataFrame with the sample's dtypes."""
        if self._frame is not None:
            return self._frame.copy()
        frame = decode_frame(self.layout.columns, self.tensors)
        for column in self.layout.file_columns:
            cells = [self._files[row].provide(column.name, cell) for row, cell in enumerate(frame[column.name])]
            frame[column.name] = np.fromiter(cells, object)
        for leaf in self.layout.leaves:
            frame[leaf.tensor] = np.fromiter((self._decode_leaf(leaf, row) for row in range(self.count)), object)
        names = list(self.layout.names)
        if frame.columns.tolist() != names:
            frame = frame.reindex(columns=names)
        has_containers = self.layout.leaves or any(column.value_type for column in self.layout.columns)
        if has_containers:  # copies would share the objects in their cells
            return frame
        self._frame = frame
        return frame.copy()

    def drop_files(self) -> dict[str, Array]:
        """Return the tensors of all columns and arrays."""
        names = [column.tensor for column in self.layout.columns]
        names += [leaf.tensor for leaf in self.layout.leaves if leaf.dtype]
        return {name: self.tensors[name] for name in names}

    def _decode_leaf(self, leaf: Leaf, row: int) -> Any:
        item = take_row({leaf.tensor: self.tensors[leaf.tensor]}, row)
        if leaf.form is Form.BYTES:
            return item[leaf.tensor].tobytes()
        if leaf.form is not Form.PATH:
            return decode_leaf(leaf, item)
        name = self._read_label(leaf.tensor + NAME_SUFFIX, row)
        media_type = self._read_label(leaf.tensor + TYPE_SUFFIX, row)
        return self._files[row].provide(leaf.tensor, FileContent(item[leaf.tensor].data, name, media_type, leaf.suffix))

    def _read_label(self, tensor: str, row: int) -> str:
        return bytes(self.tensors[tensor][row]).decode() if tensor in self.tensors else ""


_GroupFunction = Callable[[Items, Tensors], dict[str, Array]]


class GroupedRecords:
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
        return GroupedRecords(self._layout, items.tensors, groups).map_groups(function, outputs)


def join_tensors(records: Sequence[Items]) -> Tensors:
    """Return the inputs of several records as one batch, without their files, which differ in size."""
    return concatenate([record.drop_files() for record in records])


def is_null(value: Any) -> bool:
    """Return whether a value is None, NaN, or one of the missing values of pandas."""
    is_nan = isinstance(value, float) and value != value
    return is_nan or type(value).__name__ in ("NoneType", "NAType", "NaTType")


def select_arguments(frame: Any, names: Sequence[str | int]) -> Any:
    """Return the arguments of a member without a function: these columns as a DataFrame, or these tensors."""
    has_tensors = find_form(frame[names[0]].iloc[0]) is not None
    if not has_tensors:
        return frame[list(names)]
    arrays = {name: np.stack([to_array(cell) for cell in frame[name]]) for name in names}
    return arrays if len(arrays) > 1 else arrays[names[0]]
