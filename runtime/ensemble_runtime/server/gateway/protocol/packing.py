"""Converts all values of an input at once, from Python objects to the arena's format.

A packer never reports an error. It returns None for values that are invalid, unusual or too many, and the caller then
converts them column by column, which names the row and the column. Packed values need no further check.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import cycle
from math import hypot, inf, nan
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.data.tables.column_values import spell_value
from ensemble_runtime.data.tables.sent_records import parse_number_text
from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.protocol.typed_inputs import TypedInputCheck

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
