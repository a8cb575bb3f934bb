"""Elements that travel otherwise than they are held: text, and numbers of BF16.

In a binary tensor a text has its length before it, as a little-endian 32-bit number; in memory all are padded with
zeros to one size. A number of BF16 is the upper half of one in FP32, which holds it in memory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

ENCODED_TYPES = frozenset({"BYTES", "BF16"})
"""Types whose bytes in a binary tensor are not those in memory."""

_LENGTH = struct.Struct("<I")
_EXCERPT_BYTES = 40
_CHUNK_TEXTS = 8_192
"""Texts that are read or written at once: for a millisecond no other thread runs."""
_CHUNK_BYTES = 1 << 20
"""Of memory that they take at the most, which is padded."""


class _Tensor(Protocol):
    """The part of `config.TensorSpec` that is needed here; `util` cannot import `config`."""

    @property
    def text(self) -> bool: ...

    @property
    def itemsize(self) -> int: ...


def encoded_size_bounds(spec: _Tensor, count: int) -> tuple[int, int]:
    """The fewest and the most bytes of a binary tensor of so many texts, or numbers of BF16."""
    least = _LENGTH.size * count if spec.text else 2 * count
    return least, least + (spec.itemsize * count if spec.text else 0)


def decode_texts(raw: bytes | bytearray | memoryview, count: int) -> list[bytes]:
    """The elements of a binary tensor of text.

    Raises:
        ValueError: They are not so many, or are cut off.
    """
    return list(_iter_texts(raw, count))


def decode_texts_into(raw: bytes | bytearray | memoryview, into: Array) -> None:
    """Check the texts of a binary tensor, and write them into an array that has room for as many.

    Raises:
        ValueError: They are not so many, or not what `validate_texts` takes.
    """
    texts, at = _iter_texts(raw, len(into)), 0
    together = max(1, min(_CHUNK_TEXTS, _CHUNK_BYTES // into.itemsize))
    while piece := list(islice(texts, together)):
        into[at : at + len(piece)] = validate_texts(piece, into.itemsize)
        at += len(piece)


def _iter_texts(raw: bytes | bytearray | memoryview, count: int) -> Iterator[bytes]:
    view, at = memoryview(raw), 0
    for place in range(count):
        try:
            (size,) = _LENGTH.unpack_from(view, at)
        except struct.error:
            raise ValueError(f"expected {count} elements, each behind its length, got {place}") from None
        at += _LENGTH.size + size
        yield view[at - size : at].tobytes()
    if at != len(view):
        raise ValueError(f"expected {count} elements in {len(view)} bytes, by their lengths they have {at}")


def encode_texts(texts: Iterable[bytes]) -> bytes:
    """Texts as a binary tensor has them."""
    return b"".join(part for text in texts for part in (_LENGTH.pack(len(text)), text))


def validate_texts(texts: Sequence[bytes], most: int) -> Sequence[bytes]:
    """The same texts.

    Raises:
        ValueError: One has more than so many bytes, or is no text.
    """
    if (longest := max(map(len, texts), default=0)) > most:
        raise ValueError(
            f"expected at most {most} bytes a text, got {longest}; `maxBytes` in the manifest is the bound"
        )
    joined = b"\n".join(texts)  # so that no letter can be cut in two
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
    """Numbers of two bytes each in FP32."""
    return (np.frombuffer(raw, "<u2").astype("<u4") << 16).view("<f4")


def to_bf16(numbers: Array) -> Array:
    """Numbers of FP32 in two bytes each, rounded to the nearest, of two such to the even one."""
    bits = np.ascontiguousarray(numbers, "<f4").view("<u4")
    rounded = (bits + (0x7FFF + (bits >> 16 & 1))) >> 16
    return np.where(np.isnan(numbers), bits >> 16 | 0x40, rounded).astype("<u2")


def round_to_bf16(numbers: Array) -> Array:
    """Numbers that BF16 has, in FP32."""
    return from_bf16(to_bf16(numbers).data.cast("B")).reshape(numbers.shape)


def encode_elements(array: Array) -> bytes:
    """Texts, or numbers of BF16 in FP32, as a binary tensor has them."""
    if array.dtype.kind != "S":
        return to_bf16(array).tobytes()
    texts = array.ravel()
    return b"".join(encode_texts(texts[at : at + _CHUNK_TEXTS].tolist()) for at in range(0, texts.size, _CHUNK_TEXTS))


def to_json_elements(array: Array) -> Array | list[str]:
    """The same as JSON has them."""
    return (
        [text.decode() for text in array.ravel().tolist()] if array.dtype.kind == "S" else round_to_bf16(array.ravel())
    )
