"""The fields of a request, and their conversion one at a time, which locates a wrong value."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import prod
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.data.tables.sent_records import parse_number_text
from ensemble_runtime.server.gateway.errors import RequestError, bad_request
from ensemble_runtime.server.gateway.protocol.json_tensors import decode_tensor, flatten, has_datatype, list_elements
from ensemble_runtime.server.gateway.protocol.packing import STRUCT_CODES, convert_values, to_wire_format
from ensemble_runtime.util.wire_elements import (
    decode_texts,
    decode_texts_into,
    encoded_size_bounds,
    from_bf16,
    round_to_bf16,
)

DISCARDED = -1
"""The buffer index of binary columns that no input reads."""


@dataclass(frozen=True, slots=True)
class Gaps:
    """The instances of a request, of which some lack a key."""

    key: str
    """The key of the request that holds them."""
    instances: Sequence[Mapping[str, Any]]

    def describe(self, name: str) -> str:
        """Return the error message for a required column."""
        row = next(row for row, instance in enumerate(self.instances) if name not in instance)
        return f"{self.key}[{row}]: missing column '{name[:80]}'; use null for a missing value"

    def fill(self, name: str) -> list[Any]:
        """Return the values of a column, with None for the omitted ones."""
        return [instance.get(name) for instance in self.instances]


@dataclass(slots=True)
class Field:
    """A column or a whole input, as the client sent it.

    Attributes:
        shape: The shape, with the batch dimension.
        datatype: The declared datatype, or None for JSON numbers without one.
        data: The parsed JSON values. Unused for a binary tensor.
        size: The size of a binary tensor in bytes, or None for JSON.
        gaps: Set for a key that some V1 instances lack. `data` then has only the values of the others.
        has_json_elements: Whether each element is a JSON document. MLServer sends a column with nulls or dates so.
    """

    shape: tuple[int, ...]
    datatype: Datatype | None
    data: object = None
    size: int | None = None
    gaps: Gaps | None = None
    has_json_elements: bool = False

    @property
    def width(self) -> int:
        """The number of elements per row."""
        return prod(self.shape[1:])

    def list_values(self, spec: TensorSpec) -> list[Any] | None:
        """Return the flat JSON values for an input, or None if they are deferred or contradict their declaration."""
        try:
            values = flatten(self.data)
            if self.has_json_elements:
                values = list(map(orjson.loads, values))
        except ValueError:
            return None
        if len(values) != prod(self.shape):
            return None
        if spec.column_types:  # they override the declared datatype
            return values
        is_valid = not self.has_json_elements and has_datatype(values, self.datatype or Datatype.FP64)
        return values if is_valid else None


@dataclass(frozen=True, slots=True)
class InputPart:
    """A field and its place in an input.

    Attributes:
        name: The field's name.
        index: The index of the input.
        start: The field's first position within the flattened row.
        width: The field's number of elements per row.
        datatype: The datatype of `source`.
        source: The decoded JSON values, or the index of the staging buffer that receives the binary tensor.
        has_json_elements: See `Field`.
    """

    name: str
    index: int
    start: int
    width: int
    datatype: Datatype
    source: NDArray[Any] | int
    has_json_elements: bool = False

    def list_values(self, count: int, buffers: Mapping[int, bytearray]) -> Sequence[Any] | None:
        """Return the `count` values of a binary field as Python objects, or None if only `write` can read them."""
        if not isinstance(self.source, int):
            return None
        raw = buffers[self.source]
        code = STRUCT_CODES.get(self.datatype)
        if code is not None:
            return struct.unpack(f"<{count}{code}", raw)
        if self.datatype is not Datatype.BYTES:
            return None
        try:
            return [
                orjson.loads(text) if self.has_json_elements else text.decode() for text in decode_texts(raw, count)
            ]
        except ValueError:
            return None

    def write(self, spec: TensorSpec, rows: NDArray[Any], buffers: Mapping[int, bytearray]) -> None:
        """Cast the values and write them into `rows`, the input as a matrix.

        Raises:
            RequestError: 400 if a value cannot be represented in the input's datatype.
        """
        raw = memoryview(buffers[self.source]) if isinstance(self.source, int) else self.source.data.cast("B")
        try:
            values = self._decode(spec, raw, len(rows))
        except ValueError as error:
            raise bad_request(f"inputs: '{self.name}': {error}") from None
        rows[:, self.start : self.start + self.width] = values.reshape(len(rows), self.width)

    def _decode(self, spec: TensorSpec, raw: memoryview, rows: int) -> NDArray[Any]:
        is_text = self.datatype is Datatype.BYTES
        if is_text == spec.text and not self.has_json_elements:
            try:
                if not is_text:
                    return _cast(self._read_numbers(raw), spec.datatype, self.width)
                texts = np.empty(rows * self.width, spec.numpy)
                decode_texts_into(raw, texts, spec.itemsize)
                return texts
            except ValueError:
                if not spec.column_types:
                    raise
        values = np.fromiter(decode_texts(raw, rows * self.width), object) if is_text else self._read_numbers(raw)
        if self.has_json_elements:
            values = np.fromiter(map(orjson.loads, values), object)
        return convert_values(spec, values.reshape(rows, self.width), self.start)

    def _read_numbers(self, raw: memoryview) -> NDArray[Any]:
        return from_bf16(raw) if self.datatype is Datatype.BF16 else np.frombuffer(raw, self.datatype.numpy)


def read_part(name: str, field: Field, spec: TensorSpec, index: int, start: int, buffer: int) -> InputPart:
    """Return the part for a field of input `index`. A binary field will arrive in the staging buffer `buffer`.

    Raises:
        RequestError: 400 if the field has the wrong size or values.
    """
    datatype, source = _read_field(name, field, spec, start, buffer)
    has_json = field.has_json_elements and field.size is not None  # inline ones are decoded already
    return InputPart(name, index, start, field.width, datatype, source, has_json)


def _read_field(
    name: str, field: Field, spec: TensorSpec, start: int, buffer: int
) -> tuple[Datatype, NDArray[Any] | int]:
    """Decode a JSON field, or check the size of a binary one. Return the `datatype` and `source` of its part."""
    field = _parse_number_texts(field, spec)
    is_same_kind = spec.text == (field.datatype is Datatype.BYTES)
    if field.has_json_elements and not spec.column_types:
        raise bad_request(f"inputs: column '{name}' mixes types; convert it to a single type")
    if not is_same_kind and not spec.column_types:
        found, expected = ("numbers", "text") if spec.text else ("text", "numbers")
        raise bad_request(f"inputs: '{name}': got {found}, expected {expected}")
    if field.size is not None and field.datatype is not None:
        _check_binary_size(name, field.size, prod(field.shape), field.datatype, spec)
        return field.datatype, buffer
    if is_same_kind and not field.has_json_elements:
        try:
            return _decode_json_field(name, field, spec)
        except RequestError:
            if not spec.column_types:
                raise
    try:
        values = list_elements(field.data, prod(field.shape))
        if field.has_json_elements:
            values = np.fromiter(map(orjson.loads, values), object)
    except ValueError as error:
        raise bad_request(f"inputs: '{name}': {error}") from None
    elements = convert_values(spec, values.reshape(field.shape[0], -1), start)
    return Datatype.FP32 if spec.datatype is Datatype.BF16 else spec.datatype, to_wire_format(elements)


def _parse_number_texts(field: Field, spec: TensorSpec) -> Field:
    """Return a JSON field for a numeric input with numbers in place of the strings that spell them."""
    if spec.text or field.size is not None or field.has_json_elements:
        return field
    try:
        values = flatten(field.data)
    except ValueError:  # it is deferred, and so holds only numbers, or its decoding will report the fault
        return field
    if str not in map(type, values):
        return field
    values = [parse_number_text(value) for value in values]
    datatype = Datatype.BYTES if str in map(type, values) else None
    return replace(field, datatype=datatype, data=values)


def _check_binary_size(name: str, size: int, count: int, datatype: Datatype, spec: TensorSpec) -> None:
    if datatype is Datatype.BYTES:
        minimum, maximum = encoded_size_bounds(spec, count) if spec.text else (0, 0)
        if spec.column_types:  # a text may be longer than its element, or else its error can name the row
            maximum += count * TEXT_BYTES
        expected = f"{minimum} to {maximum}"
    else:
        minimum = maximum = count * (2 if datatype is Datatype.BF16 else datatype.itemsize)
        expected = str(minimum)
    if not minimum <= size <= maximum:
        raise bad_request(f"inputs: '{name}': got {size} bytes of binary data, expected {expected}")


def _decode_json_field(name: str, field: Field, spec: TensorSpec) -> tuple[Datatype, NDArray[Any]]:
    count = prod(field.shape)
    datatype = field.datatype
    if datatype is None and not spec.datatype.fractions:
        with suppress(ValueError):  # integers above 2**53 would lose digits as FP64
            return spec.datatype, decode_tensor(field.data, spec.datatype, count)
    if datatype is None or datatype.fractions:
        datatype = Datatype.FP64
    try:
        return datatype, decode_tensor(field.data, datatype, count, spec.itemsize)
    except ValueError as error:
        raise bad_request(f"inputs: '{name}': {error}") from None


def _cast(values: NDArray[Any], datatype: Datatype, width: int) -> NDArray[Any]:
    """Cast values to `datatype`. Floats may be rounded, while integers must stay exact.

    Raises:
        ValueError: A value cannot be represented.
    """
    with np.errstate(all="ignore"):
        cast: NDArray[Any] = (values.view(np.uint8) != 0 if values.dtype.kind == "b" else values).astype(datatype.numpy)
        cast = round_to_bf16(cast) if datatype is Datatype.BF16 else cast
        is_wrong = np.isinf(cast) & ~np.isinf(values) if datatype.fractions else cast != values
    if is_wrong.any():
        at = int(is_wrong.argmax())
        raise ValueError(f"got {values[at]} in row {at // width}, expected a value that {datatype} can represent")
    return cast
