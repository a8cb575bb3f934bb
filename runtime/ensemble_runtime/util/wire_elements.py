"""Encoding of BYTES and BF16 tensors, whose wire format differs from their layout in memory.

On the wire, each text is prefixed by its length as a little-endian uint32. In memory, texts are zero-padded to a fixed
size. A BF16 value is the upper half of the FP32 value that holds it in memory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from io import BytesIO
from itertools import islice
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

ENCODED_TYPES = frozenset({"BYTES", "BF16"})
"""The datatypes whose wire format differs from their layout in memory."""

LENGTH_PREFIX = struct.Struct("<I")
"""The length that precedes each element of a binary BYTES tensor."""
_EXCERPT_BYTES = 40
_CHUNK_TEXTS = 8_192
"""The number of texts processed at once, which holds the GIL for about a millisecond."""
_CHUNK_BYTES = 1 << 20
"""The maximum padded size of one chunk."""


class _Tensor(Protocol):
    """The part of `config.TensorSpec` that is needed here; `util` cannot import `config`."""

    @property
    def text(self) -> bool: ...

    @property
    def itemsize(self) -> int: ...


def encoded_size_bounds(spec: _Tensor, count: int) -> tuple[int, int]:
    """Return the minimum and maximum wire size of `count` BYTES or BF16 elements."""
    least = LENGTH_PREFIX.size * count if spec.text else 2 * count
    return least, least + (spec.itemsize * count if spec.text else 0)


def decode_texts(raw: bytes | bytearray | memoryview, count: int) -> list[bytes]:
    """Decode a binary BYTES tensor.

    Raises:
        ValueError: It is truncated, or does not hold `count` elements.
    """
    return list(_iter_texts(raw, count))


def decode_texts_into(raw: bytes | bytearray | memoryview, into: Array, max_bytes: int | None = None) -> None:
    """Decode and validate a binary BYTES tensor into an array of the same length. One of objects needs `max_bytes`.

    Raises:
        ValueError: The number of elements differs, or `validate_texts` rejects one.
    """
    texts, at = _iter_texts(raw, len(into)), 0
    chunk_size = max(1, min(_CHUNK_TEXTS, _CHUNK_BYTES // into.itemsize))
    while chunk := list(islice(texts, chunk_size)):
        into[at : at + len(chunk)] = validate_texts(chunk, max_bytes or into.itemsize)
        at += len(chunk)


def _iter_texts(raw: bytes | bytearray | memoryview, count: int) -> Iterator[bytes]:
    view, at = memoryview(raw), 0
    for place in range(count):
        try:
            (size,) = LENGTH_PREFIX.unpack_from(view, at)
        except struct.error:
            raise ValueError(f"expected {count} elements, each with a length prefix, got {place}") from None
        at += LENGTH_PREFIX.size + size
        yield view[at - size : at].tobytes()
    if at != len(view):
        raise ValueError(f"expected {count} elements in {len(view)} bytes, but their length prefixes add up to {at}")


def encode_texts(texts: Iterable[bytes]) -> bytes:
    """Encode texts as a binary BYTES tensor."""
    tensor = BytesIO()  # one `join` of a large table's texts would hold the GIL for tens of milliseconds
    for text in texts:
        tensor.write(LENGTH_PREFIX.pack(len(text)))
        tensor.write(text)
    return tensor.getvalue()


def validate_texts(texts: Sequence[bytes], most: int) -> Sequence[bytes]:
    """Validate texts, and return them unchanged.

    Raises:
        ValueError: A text is too long, is not UTF-8, or contains NUL.
    """
    if (longest := max(map(len, texts), default=0)) > most:
        raise ValueError(f"expected at most {most} bytes per string, got {longest}; raise `maxBytes` in the manifest")
    joined = b"\n".join(texts)  # the separator keeps a multi-byte character from spanning two texts
    try:
        joined.decode()
    except UnicodeDecodeError as error:
        raise ValueError(
            f"expected text in UTF-8, got {joined[error.start : error.start + _EXCERPT_BYTES]!r}"
        ) from None
    if b"\0" in joined:
        raise ValueError("expected text, got a NUL character in it")
    return texts


def from_bf16(raw: bytes | bytearray | memoryview) -> Array:
    """Decode BF16 bytes to FP32."""
    bits: Array = np.frombuffer(raw, "<u2").astype("<u4") << 16
    return bits.view(np.dtype("<f4"))


def to_bf16(numbers: Array) -> Array:
    """Convert FP32 to BF16 bit patterns, rounding to nearest even."""
    bits = np.ascontiguousarray(numbers, "<f4").view("<u4")
    rounded = (bits + (0x7FFF + (bits >> 16 & 1))) >> 16
    patterns: Array = np.where(np.isnan(numbers), bits >> 16 | 0x40, rounded).astype("<u2")
    return patterns


def round_to_bf16(numbers: Array) -> Array:
    """Round FP32 values to BF16 precision."""
    return from_bf16(to_bf16(numbers).data.cast("B")).reshape(numbers.shape)


def measure_elements(array: Array) -> int:
    """Return the bytes of an array, with those of its unpadded texts."""
    return array.nbytes + sum(map(len, array.flat)) if array.dtype.hasobject else array.nbytes


def encode_elements(array: Array) -> bytes:
    """Encode texts, or FP32 values as BF16, for a binary tensor."""
    if array.dtype.kind not in "SO":
        return to_bf16(array).tobytes()
    texts = array.ravel()
    return b"".join(encode_texts(texts[at : at + _CHUNK_TEXTS].tolist()) for at in range(0, texts.size, _CHUNK_TEXTS))


def to_json_elements(array: Array) -> Array | list[str]:
    """Return texts as strings, or FP32 values rounded to BF16, for a JSON tensor."""
    return (
        [text.decode() for text in array.ravel().tolist()] if array.dtype.kind in "SO" else round_to_bf16(array.ravel())
    )
