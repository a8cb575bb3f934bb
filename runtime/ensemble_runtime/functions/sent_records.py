"""Gives the user's functions a JSON record as it was sent, with the types that `data` had.

Keys and values that `data` does not show pass unchanged. Only if the code fails on such a record does `complete` fill
in what a table would hold, and `explain_failure` name what the record lacks.
"""

from __future__ import annotations

import math
import traceback
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.functions.layout import Form, Leaf, Record
from ensemble_runtime.functions.records import Items
from ensemble_runtime.functions.values import decode_leaf
from ensemble_runtime.tables.column_values import INTEGER_LIMITS, spell_value
from ensemble_runtime.tables.columns import format_names
from ensemble_runtime.tables.frame_columns import Column
from ensemble_runtime.tables.frames import decode_values, get_null
from ensemble_runtime.tables.sent_records import SENT_RECORD, pack_record, parse_number_text, unpack_record, view_record
from ensemble_runtime.tables.value_types import restore_value
from ensemble_runtime.transforms.base import Array, InvalidItemError, Tensors, add_batch_axis
from ensemble_runtime.transforms.checks import has_shape

_PLAIN_TYPES = {ColumnType.FLOAT: float, ColumnType.INTEGER: int, ColumnType.BOOLEAN: bool, ColumnType.TEXT: str}
_NUMBER_TYPES = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.BOOLEAN)
_IMMUTABLE_TYPES = {float, int, bool, str, type(None)}


class RecordReader:
    """Reads the items of one ensemble."""

    def __init__(self, layout: Record, specs: Sequence[ItemSpec], optional_keys: Collection[str] = ()) -> None:
        """`optional_keys` is the manifest's `serving.optionalColumns`."""
        self.layout = layout
        self.specs = {spec.name: spec for spec in specs}
        self.columns = {str(column.name): column for column in layout.columns}
        self.optional_keys = optional_keys
        self._names = {str(name): name for name in layout.names}
        self._leaves = {leaf.tensor: leaf for leaf in layout.leaves}
        self._plain_types = {}
        """By key: the class of the values that need no conversion."""
        for key, column in self.columns.items():
            if column.value_type is None:
                self._plain_types[key] = _PLAIN_TYPES.get(column.type)

    def read(self, item: Tensors) -> Items:
        """Return one item, which has no batch axis.

        Raises:
            InvalidItemError: A value cannot become its type.
        """
        if SENT_RECORD not in item:
            return Items(self.layout, add_batch_axis(item))
        return SentItem(self, item, unpack_record(item[SENT_RECORD]))

    def restore(self, sent: Mapping[str, Any], tensors: Collection[str]) -> dict[Any, Any]:
        """Return the keys of `data` in their order, and then all others. Those in `tensors` get a placeholder."""
        record: dict[Any, Any] = {}
        for key, name in self._names.items():
            if key in sent:
                value = sent[key]
                is_plain = type(value) is self._plain_types.get(key)
                record[name] = value if is_plain else self._restore_value(key, value)
            elif key in tensors:
                record[name] = None
        if not sent.keys() <= self._names.keys():
            record |= {key: value for key, value in sent.items() if key not in self._names}
        return record

    def _restore_value(self, key: str, value: Any) -> Any:
        try:
            if key in self._leaves:
                return _restore_leaf(self._leaves[key], self.specs[key], value)
            column = self.columns[key]
            if value is None:
                return get_null(column)
            return value if column.name in self.layout.untyped else _restore_column(column, value)
        except ValueError as error:
            raise InvalidItemError(str(error)) from error


class SentItem(Items):
    """One record of a JSON request. `tensors` has only its files and large tensors."""

    def __init__(self, reader: RecordReader, item: Tensors, sent: Mapping[str, Any]) -> None:
        super().__init__(reader.layout, add_batch_axis(item))
        self._reader = reader
        self._item = item
        self._sent = sent
        self._record = reader.restore(sent, item)
        is_flat = _IMMUTABLE_TYPES.issuperset(map(type, self._record.values()))
        self._packed = None if is_flat else pack_record(self._record)
        """Unpacking it is far faster than `copy.deepcopy`."""

    def make_record(self, function: str = "") -> dict[Any, Any]:
        """See `Items.make_record`."""
        record = dict(self._record) if self._packed is None else unpack_record(self._packed)
        for leaf in self._layout.leaves:
            if leaf.tensor in self._item:
                record[leaf.tensor] = self._decode_leaf(leaf, 0)
        if function not in self._layout.exact_functions or tuple(record) == self._layout.names:
            return record
        if self._list_absent_keys():
            raise InvalidItemError(f"function '{function}' needs every key of `data`; use null for a missing value")
        kept = (*self._layout.names, *self._layout.other_keys)
        return {name: record[name] for name in kept if name in record}

    def view_columns(self, names: Sequence[str | int]) -> Items:
        """See `Items.view_columns`."""
        keys = set(map(str, names))
        leaves = tuple(leaf for leaf in self._layout.leaves if leaf.tensor in keys)
        tensors = dict(self._item)
        for name, spec in self._reader.specs.items():
            if spec.columns:
                tensors[name] = view_record(spec, self._sent, required=keys)
            elif name in keys and name not in tensors:
                tensors[name] = _to_tensor(spec, self._sent.get(name))
        return Items(self._layout.model_copy(update={"leaves": leaves}), add_batch_axis(tensors))

    def complete(self, *, keeps_none: bool) -> SentItem | None:
        """Return the record with null for an omitted optional key or a blank number, and with NaN for a null number.

        Returns None if that changes nothing.
        """
        changes: dict[str, Any] = {key: None for key in self._reader.optional_keys if key not in self._sent}
        for key, value in self._list_numbers():
            if isinstance(value, str) and parse_number_text(value) is None:
                changes[key] = None
            elif value is None and not keeps_none:
                changes[key] = math.nan
        for leaf in self._layout.leaves:
            if leaf.form is Form.LIST and not keeps_none:
                changes |= _replace_none(leaf, self._sent.get(leaf.tensor))
        completed = {**self._sent, **changes}
        return SentItem(self._reader, self._item, completed) if changes else None

    def explain_failure(self, error: EnsembleError) -> InvalidItemError | None:
        """Return an error that names what the record lacks, if that is the likely cause why the code has failed."""
        key = self._find_missing_key(error.__cause__)
        if key is not None:
            return InvalidItemError(f"the record lacks the key {key!r:.80}, which the functions need")
        absent = self._list_absent_keys()
        if absent:
            return InvalidItemError(f"the record lacks {format_names(absent)}: {error}")
        for key, column in self._reader.columns.items():
            if column.name not in self._layout.untyped and _has_other_type(column, self._record.get(column.name)):
                return InvalidItemError(f"'{key}' is not of the type {column.type}, unlike in `data`: {error}")
        for leaf in self._layout.leaves:
            if leaf.tensor in self._sent and not _fits_tensor(self._reader.specs[leaf.tensor], self._sent[leaf.tensor]):
                return InvalidItemError(f"'{leaf.tensor}' has another type or shape than in `data`: {error}")
        return None

    def _list_numbers(self) -> list[tuple[str, Any]]:
        numbers = []
        for key, column in self._reader.columns.items():
            if column.type in _NUMBER_TYPES and key in self._sent:
                numbers.append((key, self._record[column.name]))
        return numbers

    def _list_absent_keys(self) -> list[str]:
        expected = [name for name in self._layout.names if name not in self._layout.omitted]
        return [str(name) for name in expected if name not in self._record]

    def _find_missing_key(self, error: BaseException | None) -> str | None:
        """Return the key of a `KeyError` if `data` or the code names it. Any other is a value that a table lacks."""
        if not isinstance(error, KeyError) or not error.args:
            return None
        key = error.args[0]
        if not isinstance(key, str) or key in self._record:
            return None
        named = [*self._layout.names, *self._layout.other_keys]
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        named += frames[-1].f_code.co_consts
        return key if key in named else None


def _has_other_type(column: Column, value: Any) -> bool:
    is_missing = value is None or value is get_null(column)
    if is_missing or column.value_type is not None or column.type not in _PLAIN_TYPES:
        return False
    return type(value) is not _PLAIN_TYPES[column.type]


def _restore_column(column: Column, value: Any) -> Any:
    """Return a value in its column's type if it spells one, such as "12.5". Only a date or a nested value must."""
    if column.value_type is not None:
        return restore_value(str(column.name), column.value_type, value)
    if column.type is ColumnType.FLOAT:
        number = parse_number_text(value)
        return value if number is None else _restore_floats(number)
    is_nan = isinstance(value, float) and math.isnan(value)
    if is_nan and column.type in _NUMBER_TYPES:
        return value
    try:
        spelling = spell_value(value, column.type)
    except (ValueError, OverflowError):
        if column.type not in _PLAIN_TYPES:
            raise ValueError(f"{column.name}: got {value!r:.40}, expected a {column.type} in ISO 8601") from None
        number = parse_number_text(value)
        return value if number is None else number
    if not spelling and column.type in _NUMBER_TYPES:
        return value
    return decode_values(column, np.array([spelling], object))[0]


def _restore_floats(value: Any) -> Any:
    """Return a number or nested lists with floats for their small integers, because JavaScript writes 2.0 as 2."""
    if type(value) is list:
        return value if set(map(type, value)) <= {float} else list(map(_restore_floats, value))
    is_small_integer = type(value) is int and abs(value) < INTEGER_LIMITS["FP64"]
    return float(value) if is_small_integer else value


def _restore_leaf(leaf: Leaf, spec: ItemSpec, value: Any) -> Any:
    if value is None:
        return None
    if leaf.form is Form.LIST:
        return _restore_floats(value) if spec.datatype.fractions else value
    return decode_leaf(leaf, {leaf.tensor: _to_tensor(spec, value)})


def _replace_none(leaf: Leaf, value: Any) -> dict[str, Any]:
    """Return the change that puts NaN for each None in a list of floats, if it has any."""
    with suppress(TypeError, ValueError, OverflowError):
        cells = np.array(value, object)
        if cells.ndim and any(cell is None for cell in cells.flat):
            return {leaf.tensor: cells.astype(np.float64).tolist()}
    return {}


def _to_tensor(spec: ItemSpec, value: Any) -> Array:
    """Return nested lists in the datatype and with the axes of an input, but of any size.

    Raises:
        ValueError: That would change a value.
    """
    dtype = object if spec.text else spec.numpy
    if value == [] and spec.shape:
        return np.zeros([0, *(max(size, 0) for size in spec.shape[1:])], dtype)
    with suppress(TypeError, ValueError, OverflowError):
        values = np.array(value, dtype)
        is_exact = spec.datatype.fractions or values.tolist() == value
        if is_exact and values.ndim in (0, len(spec.shape)):
            return np.array(values, ndmin=len(spec.shape))
    raise ValueError(f"{spec.name}: expected an array of {spec.datatype} in the shape {list(spec.shape)}")


def _fits_tensor(spec: ItemSpec, value: Any) -> bool:
    try:
        return has_shape(_to_tensor(spec, value).shape, spec)
    except ValueError:
        return False
