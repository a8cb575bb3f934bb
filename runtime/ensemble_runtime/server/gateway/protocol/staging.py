"""Inputs that cannot stream into the arena and are written once the body is complete, and checks of input values.

These inputs are JSON tensors, unpacked columns, images, tensors in shared memory, and the datatypes that need
decoding: BYTES and BF16.
"""

from __future__ import annotations

import math
import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from functools import cache

import numpy as np

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.data.tables.column_values import RowIds
from ensemble_runtime.server.dispatch.port import Lease
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import DISCARDED
from ensemble_runtime.server.gateway.protocol.decoder import FieldDecoder
from ensemble_runtime.server.gateway.protocol.json_tensors import CHUNK_BYTES
from ensemble_runtime.server.gateway.protocol.packing import (
    INLINE_COPY_BYTES,
    MAX_INLINE_PARSED_TEXTS,
    TypedInputCheck,
    convert_values,
    view_elements,
    write_packed,
)
from ensemble_runtime.server.gateway.protocol.parameters import read_id_part
from ensemble_runtime.server.gateway.protocol.parser import InferRequest
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.util.wire_elements import decode_texts, decode_texts_into, from_bf16, validate_texts

_MAX_INLINE_PARTS = 256
"""Casting this many columns takes about two milliseconds."""
_MAX_SCAN_BYTES = 1024
"""Up to this size, searching the bytes is faster than calling numpy."""
_INFINITY_BYTES = {2: rb"\x00[\x7c\xfc]", 4: rb"\x80[\x7f\xff]", 8: rb"\xf0[\x7f\xff]"}
"""The last two bytes of an infinity, by element size."""


class ValueCheck:
    """Rejects infinite floats, and values that do not fit their column's type. NaN denotes a missing value."""

    def __init__(self, specs: Sequence[TensorSpec], skipped: Container[int] = ()) -> None:
        """`skipped` has the indices of the inputs that hold files, and not values."""
        self._inputs = tuple(
            (index, spec, np.dtype(spec.numpy), re.compile(_INFINITY_BYTES[spec.itemsize]).search)
            for index, spec in enumerate(specs)
            if spec.datatype.fractions and not spec.allow_infinity and index not in skipped
        )
        """The index, spec, dtype and byte search of each input whose floats must be finite."""
        typed = [(index, TypedInputCheck(spec)) for index, spec in enumerate(specs) if spec.column_types]
        self._typed_inputs = tuple((index, check) for index, check in typed if check.columns)
        self.parsed_texts_per_row = sum(len(check.columns) for index, check in typed if specs[index].text)

    def check(self, request: InferRequest, lease: Lease) -> None:
        """Check the inputs in the arena.

        Raises:
            RequestError: 400 with the row and column of the first invalid value.
        """
        for index, spec, dtype, search in self._inputs:
            raw = lease.input(index)
            if len(raw) <= _MAX_SCAN_BYTES and search(raw) is None:
                continue
            values = np.frombuffer(raw, dtype)
            # A finite sum of squares needs no mask. BLAS has no FP16, for which it would be slower.
            if dtype.char != "e" and math.isfinite(np.vdot(values, values)):
                continue
            if np.count_nonzero(is_infinite := np.isinf(values)):
                row, *position = map(
                    int, np.unravel_index(is_infinite.argmax(), (request.rows, *request.shapes[index]))
                )
                raise bad_request(
                    f"inputs: '{spec.name}' is infinite in row {row}, {_describe_position(spec, request, position)}; "
                    "expected a finite number, or NaN (null in JSON) for a missing value"
                )
        if self._typed_inputs:
            for index, check in self._typed_inputs:
                check.check(lease.input(index), request.rows)


def _describe_position(spec: TensorSpec, request: InferRequest, position: list[int]) -> str:
    """Describe an element of a row by its column name, or else by its index."""
    column = position[-1] if position else 0
    if len(position) > 1:
        return f"element {position}" + (f", column '{spec.columns[column]}'" if spec.columns else "")
    names = spec.columns
    if not names and len(request.shapes) == 1:
        names = tuple(part.name for part in request.parts if part.width == 1)
    return f"column '{names[column]}'" if names else f"column {column}"


@cache
def _get_discard_buffer(bits: int) -> memoryview:
    """Return a write-only buffer of 2**bits bytes, which all requests share, so ignored columns use no memory."""
    return np.empty(1 << bits, np.uint8).data


class StagedInputs:
    """The staged inputs of one request, and the lease that receives them."""

    def __init__(
        self,
        specs: Sequence[TensorSpec],
        request: InferRequest,
        lease: Lease,
        regions: SharedMemoryRegistry,
        value_check: ValueCheck,
        decoder: FieldDecoder | None = None,
    ) -> None:
        """`decoder` packs the request's binary columns."""
        self._decoder = decoder
        self._specs, self._request, self._lease, self._regions = specs, request, lease, regions
        self._value_check = value_check
        self._row_ids: RowIds = ()
        sizes = request.encoded_sizes
        self._encoded: Mapping[int, bytearray] = {index: bytearray(size) for index, size in sizes if index != DISCARDED}
        self._discarded = [size for index, size in reversed(sizes) if index == DISCARDED] if request.parts else []

    @property
    def is_large(self) -> bool:
        """Whether `write` would block the event loop for more than a millisecond or two."""
        if self._request.image is not None or len(self._request.parts) > _MAX_INLINE_PARTS:
            return True
        if self._request.rows * self._value_check.parsed_texts_per_row > MAX_INLINE_PARSED_TEXTS:
            return True
        encoded, rows = self._encoded.values(), map(self._lease.input, range(len(self._specs)))
        return sum(map(len, encoded)) > CHUNK_BYTES or sum(map(len, rows)) > INLINE_COPY_BYTES

    def get_buffer(self, index: int) -> memoryview:
        """Return the destination of a tensor's bytes: a staging buffer if it needs decoding, otherwise the arena.

        Each call with `DISCARDED` returns the buffer for the next ignored column.
        """
        if index == DISCARDED:
            size = self._discarded.pop()
            return _get_discard_buffer(size.bit_length())[:size]
        return memoryview(self._encoded[index]) if index in self._encoded else self._lease.input(index)

    def write(self) -> None:
        """Write the inputs into the arena. This has no other side effects, so it may run in a thread.

        Raises:
            RequestError: An input's values are invalid.
        """
        packed = None
        if self._request.parts and self._decoder is not None:
            packed = self._decoder.pack_parts(self._request.parts, self._request.rows, self._encoded)
        if packed is None:
            self._write_tensors()
        else:
            write_packed(packed, self._lease)
        if self._request.id_part is not None:
            self._row_ids = read_id_part(self._request.id_part, self._request.rows, self._encoded)

    def add_row_ids(self, request: InferRequest) -> InferRequest:
        """Return the request with the IDs that `write` has read from a binary column. Calls share cached requests."""
        return replace(request, row_ids=self._row_ids) if self._row_ids else request

    def _write_tensors(self) -> None:
        for index, array in self._request.arrays:
            self.get_buffer(index)[:] = array.data.cast("B")
        for index, region_slice in self._request.shared_inputs:
            self._regions.read(region_slice, self.get_buffer(index))
        if (image := self._request.image) is not None:
            np.frombuffer(self._lease.input(0), self._specs[0].numpy).reshape(image.shape)[:] = image.decode()
        for part in self._request.parts:
            spec = self._specs[part.index]
            rows = view_elements(self._lease.input(part.index), spec.numpy).reshape(self._request.rows, -1)
            part.write(spec, rows, self._encoded)
        if not self._request.parts:
            for index, raw in self._encoded.items():
                try:
                    self._convert(index, raw)
                except ValueError as error:
                    raise bad_request(f"inputs: '{self._specs[index].name}': {error}") from None
        for index, spec in enumerate(self._specs):
            if spec.datatype is Datatype.BOOL and self._max_byte(index) > 1:
                raise bad_request(f"inputs: the bytes of BOOL input '{spec.name}' must be 0 or 1")
        self._value_check.check(self._request, self._lease)

    def _convert(self, index: int, raw: bytearray) -> None:
        spec = self._specs[index]
        rows = view_elements(self._lease.input(index), spec.numpy)
        if not spec.text:
            rows[:] = from_bf16(raw)
        elif self._request.is_raw_text:
            rows[:] = validate_texts([bytes(raw)], spec.itemsize)
        else:
            try:
                decode_texts_into(raw, rows, spec.itemsize)
            except ValueError:
                if spec.column_types:  # for an error with the row and the column
                    texts = np.fromiter(decode_texts(raw, len(rows)), object)
                    convert_values(spec, texts.reshape(self._request.rows, -1))
                raise

    def _max_byte(self, index: int) -> int:
        return int(np.frombuffer(self._lease.input(index), np.uint8).max(initial=0))
