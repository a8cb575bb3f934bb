"""Long arrays in the JSON of answers, written in pieces of which none holds the interpreter's lock for long.

They are parts of the answer of their own: to join them would hold it, too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from secrets import token_hex

import numpy as np
import orjson

from ensemble_runtime.util.wire_elements import Array

CHUNK_ELEMENTS = 16_384
"""Numbers or texts that are written at once, in a millisecond or two."""

_ARRAY_PLACEHOLDER = token_hex(16).encode()
"""Marks the place of an array that is written apart; no client and no model can write it."""


class ChunkedArrayWriter:
    """Those of one answer."""

    def __init__(self) -> None:
        self._texts: list[list[memoryview]] = []
        self.has_null = False
        """Whether a number may be missing in one."""

    def data(self, values: Array, readable: Callable[[Array], Array | list[str]]) -> object:
        """What stands for the values of a tensor in the document that `orjson` writes.

        Args:
            values: All of them, flat.
            readable: Makes of them what `orjson` can write.
        """
        if values.size <= CHUNK_ELEMENTS:
            return readable(values)
        parts = []
        for at in range(0, values.size, CHUNK_ELEMENTS):
            text = orjson.dumps(readable(values[at : at + CHUNK_ELEMENTS]), option=orjson.OPT_SERIALIZE_NUMPY)
            self.has_null |= b"null" in text
            parts.append(memoryview(b"%b%b" % (b"," if at else b"[", text[1:-1])))
        self._texts.append([*parts, memoryview(b"]")])
        return orjson.Fragment(_ARRAY_PLACEHOLDER)

    def parts(self, document: bytes) -> Sequence[bytes | memoryview]:
        """The document in parts, with the arrays in their places."""
        first, *others = document.split(_ARRAY_PLACEHOLDER)
        found: list[bytes | memoryview] = [first]
        for text, after in zip(self._texts, others, strict=True):
            found += [*text, after]
        return found


def join_buffers(parts: Sequence[bytes | memoryview]) -> memoryview:
    """All of them in a row. Other threads run meanwhile, which `bytes` does not let them."""
    whole, at = np.empty(sum(map(len, parts)), np.uint8), 0
    for part in parts:
        np.copyto(whole[at : at + len(part)], np.frombuffer(part, np.uint8))
        at += len(part)
    return whole.data
