"""Cuts large JSON arrays of records or strings into pieces of whole elements.

A JSON library holds the GIL until it returns, so a thread that parsed megabytes at once would stall the event loop.
This module only finds the commas between elements. The library then parses and validates each piece.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

MAX_SPLIT_BYTES = 32 << 20
"""The limit on the total size of a request's arrays of records and strings."""
MAX_SPLIT_VALUES = 1 << 20
"""The limit on the values in those arrays. Each becomes a Python object, so this bounds the memory of parsing."""
_FIRST_WINDOW_BYTES = 1024
"""The search starts small, because a document may have many short arrays."""
_SCAN_BYTES = 1 << 18
"""A window may hold a file in base64, so it is searched in chunks that each take about a millisecond."""

_OTHER, _QUOTE, _COMMA, _OPENING, _CLOSING = range(5)
_KIND_OF_CHARACTER = {'"': _QUOTE, ",": _COMMA, "[": _OPENING, "{": _OPENING, "]": _CLOSING, "}": _CLOSING}
_KINDS = bytes(_KIND_OF_CHARACTER.get(chr(code), _OTHER) for code in range(256))


@dataclass(frozen=True, slots=True)
class Piece:
    """Consecutive elements of an array.

    Attributes:
        start: The position of the first element in the document.
        end: The position of the comma or the bracket after the last element.
        values: The number of values, nested ones included.
        is_last: Whether the array ends here.
    """

    start: int
    end: int
    values: int
    is_last: bool


class ArraySplitter:
    """Splits the arrays of one document, and checks the limits on their sum before any of them is parsed."""

    def __init__(self, document: memoryview, piece_bytes: int, max_element_bytes: int) -> None:
        """A piece is larger than `piece_bytes` only if it starts with a larger element."""
        self._document = document
        self._piece_bytes = piece_bytes
        self._max_element_bytes = max_element_bytes
        self._bytes = 0
        self._values = 0

    def split_array(self, begin: int) -> list[Piece]:
        """Return the pieces of the array whose opening bracket is at `begin`.

        Raises:
            ValueError: The array is not closed, or a limit is exceeded.
        """
        pieces = []
        start = begin + 1
        window_bytes = _FIRST_WINDOW_BYTES
        while True:
            piece = self._cut_piece(start, min(window_bytes, self._piece_bytes))
            self._check_limits(piece)
            pieces.append(piece)
            if piece.is_last:
                return pieces
            start = piece.end + 1
            window_bytes = min(2 * window_bytes, self._piece_bytes)

    def _cut_piece(self, start: int, window_bytes: int) -> Piece:
        """Return the elements that fit a window, which grows until it holds one."""
        while True:
            piece = _find_piece(self._document[start : start + window_bytes], start)
            if piece is not None:
                return piece
            if window_bytes >= self._max_element_bytes:
                raise ValueError(
                    f"the record or string at byte {start} is too long; expected at most {self._max_element_bytes} "
                    "bytes for one element outside numeric arrays; send long texts and files as binary tensors"
                )
            if start + window_bytes >= len(self._document):
                raise ValueError(f"not valid JSON after byte {start}: an array is not closed")
            window_bytes = min(2 * window_bytes, self._max_element_bytes)

    def _check_limits(self, piece: Piece) -> None:
        self._bytes += piece.end + 1 - piece.start
        self._values += piece.values
        if self._bytes > MAX_SPLIT_BYTES or self._values > MAX_SPLIT_VALUES:
            raise ValueError(
                f"expected at most {MAX_SPLIT_BYTES >> 20} MiB and {MAX_SPLIT_VALUES} values of JSON outside numeric "
                "arrays; send several requests"
            )


def _find_punctuation(window: memoryview, start: int) -> tuple[NDArray[np.intp], NDArray[np.uint8]]:
    """Return the positions and the kinds of a window's commas, brackets and unescaped quotes.

    Raises:
        ValueError: The window has so much punctuation that the search would need hundreds of megabytes.
    """
    positions: list[NDArray[np.intp]] = [np.empty(0, np.intp)]
    marks: list[NDArray[np.uint8]] = [np.empty(0, np.uint8)]
    count = 0
    offset = 0
    while offset < len(window):
        # Without the escapes, quotes alternately open and close a string.
        chunk = bytes(window[offset : offset + _SCAN_BYTES]).replace(b"\\\\", b"__").replace(b'\\"', b"__")
        if len(chunk) == _SCAN_BYTES:
            chunk = chunk.removesuffix(b"\\")  # it escapes the start of the next chunk
        kinds = np.frombuffer(chunk.translate(_KINDS), np.uint8)
        chunk_positions = np.flatnonzero(kinds != _OTHER)
        count += len(chunk_positions)
        if count > MAX_SPLIT_VALUES:
            raise ValueError(f"the record at byte {start} has too many values; send its tensors in the binary format")
        positions.append(offset + chunk_positions)
        marks.append(kinds[chunk_positions])
        offset += len(chunk)
    return np.concatenate(positions), np.concatenate(marks)


def _find_piece(window: memoryview, start: int) -> Piece | None:
    """Return the whole elements in a window that begins with one, at the document's position `start`."""
    positions, marks = _find_punctuation(window, start)
    is_in_string = np.logical_xor.accumulate(marks == _QUOTE)
    positions = positions[~is_in_string]
    marks = marks[~is_in_string]

    is_opening = marks == _OPENING
    is_comma = marks == _COMMA
    depths = np.cumsum(is_opening) - np.cumsum(marks == _CLOSING)
    array_ends = np.flatnonzero(depths < 0)
    element_ends = np.flatnonzero(is_comma & (depths == 0))
    is_last = len(array_ends) > 0
    if not is_last and len(element_ends) == 0:
        return None
    cut = array_ends[0] if is_last else element_ends[-1]
    values = 1 + int(np.count_nonzero(is_opening[:cut] | is_comma[:cut]))
    return Piece(start, start + int(positions[cut]), values, is_last)
