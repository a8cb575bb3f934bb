"""Converts the values of an input from Python objects to the arena's format, and applies its `columnTypes`.

To convert and check a table value by value would cost more than its prediction. A packer therefore converts all values
of an input at once, and never reports an error. It returns None for values that are invalid, unusual or too many.
Packed values need no further check.

Only then does the caller convert them column by column, which accepts nulls and other representations, or else names
the row and the column. `TypedInputCheck` completes that work in the arena, for every protocol alike.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import cycle
from math import hypot, inf, nan
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS, ColumnValueError, convert_column, spell_value
from ensemble_runtime.data.tables.sent_records import parse_number_text
from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.util.wire_elements import encode_texts, round_to_bf16

INLINE_COPY_BYTES = 1 << 22
"""Copying this many bytes takes about a millisecond."""
MAX_INLINE_PARSED_TEXTS = 256
"""Parsing this many timestamps takes one or two milliseconds."""
_MAX_VALUES = 65_536
"""Packing this many values holds the GIL for about a millisecond at a time."""
_MAX_PADDED_BYTES = 65_536
"""Larger texts are padded only in the arena, because padding multiplies the memory of a queued request."""
_CACHED_LENGTHS = 16

STRUCT_CODES = {
    Datatype.BOOL: "?",
    Datatype.UINT8: "B",
    Datatype.UINT16: "H",
    Datatype.UINT32: "I",
    Datatype.UINT64: "Q",
    Datatype.INT8: "b",
    Datatype.INT16: "h",
    Datatype.INT32: "i",
    Datatype.INT64: "q",
    Datatype.FP32: "f",
    Datatype.FP64: "d",
}
_VERBATIM_TYPES = frozenset((ColumnType.STRING.value, ColumnType.CATEGORY.value, ColumnType.TEXT.value))
"""In these columns, a string is its own spelling."""

PackedInput = bytes | list[bytes]
"""An input in the arena's format, or its unpadded texts."""

Array = NDArray[Any]

_ZERO_AND_ONE = frozenset((0, 1))


def write_packed(inputs: Sequence[PackedInput], lease: Lease) -> None:
    """Copy all inputs of a request into its lease."""
    for index, packed in enumerate(inputs):
        buffer = lease.input(index)
        if isinstance(packed, bytes):
            buffer[:] = packed
        else:
            view_elements(buffer, f"S{len(buffer) // len(packed)}")[:] = packed


def view_elements(buffer: memoryview, dtype: str) -> NDArray[Any]:
    """Return an input of a lease as a flat array. An unpadded input is a view of an array of objects."""
    if buffer.format == "O":
        return np.asarray(buffer.obj)
    return np.frombuffer(buffer, dtype)


class NumberPacker:
    """Packs the values of a numeric input. Null becomes NaN, and a Boolean 0 or 1."""

    def __init__(self, spec: TensorSpec) -> None:
        self._code = STRUCT_CODES.get(spec.datatype)
        self._compile = lru_cache(_CACHED_LENGTHS)(lambda count: struct.Struct(f"<{count}{self._code}").pack)
        check = TypedInputCheck(spec)
        self._screen = check.screen if check.columns else None

    def pack(self, values: Sequence[Any]) -> bytes | None:
        """Return the bytes of whole rows, given their values in row-major order."""
        if self._code is None or len(values) > _MAX_VALUES:
            return None
        if self._code == "?" and set(map(type, values)) != {bool}:  # `struct` would take the truth of any object
            return None
        numbers = [nan if value is None else value for value in values]
        try:
            packed = self._compile(len(numbers))(*numbers)
        except struct.error:
            return self._pack_texts(values)
        except OverflowError:
            return None
        if hypot(*numbers) == inf:  # unlike a sum, the norm of an infinity and a NaN is infinite
            return None
        if self._screen is not None and not self._screen.is_valid(memoryview(packed)):
            return None
        return packed

    def _pack_texts(self, values: Sequence[Any]) -> bytes | None:
        """Pack values of which some are numbers in strings, as forms and shell scripts send them."""
        if len(values) > MAX_INLINE_PARSED_TEXTS or str not in map(type, values):
            return None
        numbers = [parse_number_text(value) for value in values]
        return None if str in map(type, numbers) else self.pack(numbers)


class TextPacker:
    """Packs the values of a BYTES input, in the spelling of their columns' types."""

    def __init__(self, spec: TensorSpec) -> None:
        self._max_bytes = spec.itemsize
        self._types = [column_type.value for column_type in spec.column_types or ()]
        self._max_values = _MAX_VALUES if spec.is_unpadded else min(_MAX_VALUES, INLINE_COPY_BYTES // spec.itemsize)
        parsed_columns = len(TypedInputCheck(spec).columns)
        self._is_verbatim = not parsed_columns
        self._compile = lru_cache(_CACHED_LENGTHS)(lambda count: struct.Struct(f"{spec.itemsize}s" * count).pack)
        if parsed_columns:
            max_rows = MAX_INLINE_PARSED_TEXTS // parsed_columns
            self._max_values = min(self._max_values, max_rows * len(self._types))

    def pack(self, values: Sequence[Any]) -> PackedInput | None:
        """Return the texts of whole rows, given their values in row-major order."""
        count = len(values)
        if count > self._max_values:
            return None
        try:
            joined = self._join(values).encode()
        except (TypeError, ValueError, OverflowError):
            return None
        texts = joined.split(b"\0")
        has_nul = len(texts) != count
        is_too_long = len(joined) > self._max_bytes and max(map(len, texts)) > self._max_bytes
        if has_nul or is_too_long:
            return None
        return texts if count * self._max_bytes > _MAX_PADDED_BYTES else self._compile(count)(*texts)

    def _join(self, values: Sequence[Any]) -> str:
        """Return the spellings, separated by NUL."""
        if self._is_verbatim:
            try:
                return "\0".join(values)
            except TypeError:  # a null or a number, which only a column's type can spell
                if not self._types:
                    raise
        spellings = [
            value if type(value) is str and column_type in _VERBATIM_TYPES else spell_value(value, column_type)
            for value, column_type in zip(values, cycle(self._types))
        ]
        return "\0".join(spellings)


def convert_values(spec: TensorSpec, values: Array, start: int = 0) -> Array:
    """Convert a client's values to the elements of a typed input. Texts become `bytes` objects, without padding.

    Args:
        spec: The input.
        values: Shape (rows, width), of any dtype: one column, or the whole input.
        start: The position of the first of them within the input's flattened row.

    Raises:
        RequestError: 400 with the row and the column of a value that does not fit its type.
    """
    count = len(spec.column_types or ())
    converted = np.empty(values.shape, object if spec.text else spec.numpy)
    for offset in range(min(count, values.shape[1])):
        converted[:, offset::count] = _convert_column(spec, (start + offset) % count, values[:, offset::count])
    return round_to_bf16(converted) if spec.datatype == "BF16" else converted


def to_wire_format(elements: Array) -> Array:
    """Return the result of `convert_values` as `decode_tensor` would: flat, and texts with their length prefixes."""
    flat = elements.ravel()
    return np.frombuffer(encode_texts(flat.tolist()), np.uint8) if flat.dtype.kind == "O" else flat


def _convert_column(spec: TensorSpec, column: int, values: Array) -> Array:
    assert spec.columns is not None and spec.column_types is not None
    if not spec.text and values.dtype == object:
        values = np.fromiter(map(parse_number_text, values.flat), object, values.size).reshape(values.shape)
    try:
        converted = convert_column(
            spec.columns[column],
            values,
            spec.column_types[column],
            spec.datatype,
            spec.itemsize,
            allow_infinity=spec.allow_infinity,
        )
    except ColumnValueError as error:
        raise bad_request(f"inputs: {error.message.removeprefix('data: ')}") from None
    if not spec.text:
        return converted
    return np.array([text.encode() for text in converted.ravel().tolist()], object).reshape(values.shape)


def _find_columns(spec: TensorSpec, *types: ColumnType) -> list[int]:
    return [column for column, column_type in enumerate(spec.column_types or ()) if column_type in types]


class TypedInputCheck:
    """Checks the columns of one input whose datatype holds more values than their types allow."""

    def __init__(self, spec: TensorSpec) -> None:
        self._spec = spec
        self._dtype = np.dtype(spec.numpy)
        self._width = len(spec.column_types or ())
        self.columns = self._select_columns(spec)
        """The columns that need the check."""
        self.screen = None if spec.text else NumberScreen(spec, self.columns)

    @staticmethod
    def _select_columns(spec: TensorSpec) -> list[int]:
        if spec.text:
            parsed = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.DATE, ColumnType.TIMESTAMP)
            return _find_columns(spec, *parsed)
        if spec.datatype.fractions:
            return _find_columns(spec, ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.CATEGORY)
        return [] if spec.datatype == "BOOL" else _find_columns(spec, ColumnType.BOOLEAN)

    def check(self, raw: memoryview, rows: int) -> None:
        """Check a request's rows in the arena, and rewrite texts in their one spelling.

        Raises:
            RequestError: 400 with the row and the column of a value that does not fit its type.
        """
        if self.screen is not None and self.screen.is_valid(raw):
            return
        table = np.frombuffer(raw, self._dtype).reshape(rows, -1, self._width)
        for column in self.columns:
            table[..., column] = _convert_column(self._spec, column, table[..., column])


class NumberScreen:
    """Recognizes valid numeric rows much faster than converting them column by column."""

    def __init__(self, spec: TensorSpec, columns: Sequence[int]) -> None:
        self._dtype = np.dtype(spec.numpy)
        types = spec.column_types or ()
        self._width = len(types)
        self._limit = INTEGER_LIMITS.get(spec.datatype, math.inf)
        self._columns = np.array(columns, np.intp)
        self._is_integral = np.array([types[column] is not ColumnType.CATEGORY for column in columns])
        is_boolean = np.array([types[column] is ColumnType.BOOLEAN for column in columns])
        self._lower_bounds = np.where(is_boolean, -1.0, -self._limit)
        self._upper_bounds = np.where(is_boolean, 2.0, self._limit)
        # For a single row, `struct` is several times faster than numpy.
        self._row_bytes = self._width * self._dtype.itemsize if spec.datatype.fractions else None
        self._read_checked = self._compile_reader(columns)
        self._read_integers = self._compile_reader(_find_columns(spec, ColumnType.INTEGER))
        self._read_booleans = self._compile_reader(_find_columns(spec, ColumnType.BOOLEAN))

    def _compile_reader(self, columns: Sequence[int]) -> Any:
        """Return a function that unpacks these columns of one row, and skips the others."""
        wanted = set(columns)
        codes = (self._dtype.char if column in wanted else f"{self._dtype.itemsize}x" for column in range(self._width))
        return struct.Struct("<" + "".join(codes)).unpack

    def is_valid(self, raw: memoryview) -> bool:
        """Return whether every value fits its type."""
        if len(raw) == self._row_bytes and self._is_valid_row(raw):
            return True
        values = np.frombuffer(raw, self._dtype).reshape(-1, self._width).take(self._columns, axis=1)
        # Every comparison with NaN is false, so a null passes.
        is_wrong = (values <= self._lower_bounds) | (values >= self._upper_bounds)
        if self._dtype.kind == "f":
            is_wrong |= (values > np.floor(values)) & self._is_integral
        return not np.count_nonzero(is_wrong)

    def _is_valid_row(self, raw: memoryview) -> bool:
        """Return True only for a valid row. A null or a large number needs the general check."""
        return (
            math.hypot(*self._read_checked(raw)) < self._limit
            and all(map(float.is_integer, self._read_integers(raw)))
            and _ZERO_AND_ONE.issuperset(self._read_booleans(raw))
        )
