"""Long JSON requests, read in pieces: no parse holds the interpreter's lock for more than a millisecond or two.

The text of each `data` array is set aside, and the little that is left is parsed as usual. The numbers are converted
piece by piece once it is known how many there must be, of which type: what has more, or something else, is refused at
the first piece that shows it.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from itertools import chain
from secrets import token_hex
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.util.wire_elements import encode_texts, round_to_bf16, validate_texts

CHUNK_BYTES = 65_536
"""JSON up to this size is parsed at once, numbers of longer JSON in pieces of about this size."""
_MAX_ELEMENT_BYTES = 65_536
"""No number has more, with the brackets beside it."""
_OVERLAP_BYTES = 256
"""A key may lie across the border of two pieces, with white space before its colon."""
MAX_METADATA_BYTES = 1 << 20
"""Of a request's JSON without the numbers of its inputs."""
MAX_ARRAYS = 1000
"""More than models have inputs."""

_DATA_KEY = re.compile(rb'"data"\s*:\s*(?=\[)')
"""In valid JSON this is a key: within a string its quotes would be escaped."""
_NON_NUMERIC = re.compile(rb'["{}]')
"""What no array of numbers has in it."""
_PLACEHOLDER = f"numbers {token_hex(16)} "
"""Marks the place of an array that was set aside; no client can write it."""
_TRAILING_BYTES = b" \t\r\n,"
_BRACKETS_TO_SPACES = bytes.maketrans(b"[]", b"  ")
_BRACKET_RUN = re.compile(rb"[\[\]]+")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b"[],"))


class DeferredArray:
    """The text of an array of numbers, flat or nested."""

    def __init__(self, text: memoryview) -> None:
        """Its outer brackets included."""
        self._text = text

    def convert(self, dtype: str, count: int, check: Callable[[list[Any]], NDArray[Any]]) -> NDArray[Any]:
        """The numbers in one array.

        Args:
            dtype: What they become.
            count: How many there must be.
            check: Converts some of them, or says what is wrong with them.

        Raises:
            ValueError: the message says what was expected.
        """
        numbers, filled, nesting = np.empty(count, dtype), 0, _NestingValidator()
        for chunk in _split_at_commas(self._text):
            try:
                # Python's own JSON has NaN; there are no strings here that could hold it.
                values = orjson.loads(b"[%b]" % chunk.translate(_BRACKETS_TO_SPACES).replace(b"NaN", b"null"))
            except orjson.JSONDecodeError:
                raise ValueError("expected an array of elements, flat or nested") from None
            if filled + len(values) > count:
                raise ValueError(f"expected {count} elements, as the shape says, got more")
            if values:
                numbers[filled : filled + len(values)] = check(values)
            filled += len(values)
            nesting.feed(chunk.translate(None, _NOT_STRUCTURE))
        if filled != count:
            raise ValueError(f"expected {count} elements, as the shape says, got {filled}")
        nesting.end(count)
        return numbers


class _NestingValidator:
    """Checks that arrays of one depth all have the same length, given only brackets and commas."""

    def __init__(self) -> None:
        self._index = 0
        self._closed = 0
        self._sizes: list[int] = []
        """Elements of an inner array, by depth from the innermost."""
        self._closings: list[int] = []
        self._depth = 0

    def feed(self, structure: bytes) -> None:
        """The structure of the next elements, which are at least one; most have no brackets beside them."""
        begin, brackets = self._index, 0
        for found in _BRACKET_RUN.finditer(structure):
            self._skip_to(begin + found.start() - brackets)
            self._feed_brackets(found[0])
            brackets += len(found[0])
        self._skip_to(begin + structure.count(b",") + 1)

    def _skip_to(self, at: int) -> None:
        """No brackets stand beside the elements before this one."""
        if self._index < at:
            if self._closed:
                raise ValueError("expected nested arrays of equal length")
            self._index = at

    def _feed_brackets(self, token: bytes) -> None:
        """The brackets beside one element."""
        opened, closed = token.count(b"["), token.count(b"]")
        if token != b"[" * opened + b"]" * closed:
            raise ValueError("expected nested arrays of equal length")
        if self._index == 0:
            self._depth = opened
        elif opened != self._closed:
            raise ValueError("expected nested arrays of equal length")
        else:
            self._check_boundary(opened)
        self._index, self._closed = self._index + 1, closed

    def _check_boundary(self, depth: int) -> None:
        """So many arrays end before this element, and as many begin with it."""
        if depth >= self._depth:
            raise ValueError("expected one array of elements, flat or nested")
        for level in range(depth):
            if level == len(self._sizes):
                self._sizes.append(self._index)
                self._closings.append(0)
            if self._index % self._sizes[level]:
                raise ValueError("expected nested arrays of equal length")
            self._closings[level] += 1

    def end(self, count: int) -> None:
        """That was all."""
        whole = all(count == size * (times + 1) for size, times in zip(self._sizes, self._closings, strict=True))
        if not whole or self._closed != self._depth:
            raise ValueError("expected nested arrays of equal length")


def count_commas(text: bytes | memoryview) -> int:
    """How many there are, at a small part of what it takes to parse the numbers between them."""
    return int(np.count_nonzero(np.frombuffer(text, np.uint8) == ord(",")))


def load_json(raw: bytes | bytearray | memoryview) -> Any:
    """Parse JSON; in long JSON arrays under the key `data` become `DeferredArray`.

    Raises:
        orjson.JSONDecodeError: it is not valid.
        ValueError: too much of it is not numbers.
    """
    if len(raw) <= CHUNK_BYTES:
        return _loads(raw)
    parts, arrays = _extract_arrays(memoryview(raw))
    return _restore_arrays(_loads(b"".join(parts)), arrays)


def _loads(text: bytes | bytearray | memoryview) -> Any:
    """Short JSON; NaN is a number in it, as Python's own and many clients' libraries write it."""
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        if (copy := bytes(text)).find(b"NaN") >= 0:
            with contextlib.suppress(ValueError, RecursionError):
                return json.loads(copy)
        raise


def _extract_arrays(view: memoryview) -> tuple[list[bytes | memoryview], list[DeferredArray]]:
    """The JSON in parts, with marks in the place of arrays of numbers, and these."""
    parts: list[bytes | memoryview] = []
    arrays: list[DeferredArray] = []
    kept = at = metadata_bytes = 0
    while True:
        if metadata_bytes + min(at, len(view)) - kept > MAX_METADATA_BYTES:
            raise ValueError(
                f"more than {MAX_METADATA_BYTES} bytes of it are not the numbers of an input; send long texts as "
                "binary tensors, or in several requests"
            )
        if len(arrays) > MAX_ARRAYS:
            raise ValueError(f"expected the numbers of {MAX_ARRAYS} inputs at the most")
        if at >= len(view):
            return [*parts, view[kept:]], arrays
        found = _DATA_KEY.search(view, at, at + CHUNK_BYTES + _OVERLAP_BYTES)
        if found is None:
            at += CHUNK_BYTES
            continue
        begin = found.end()
        end = _find_array_end(view, begin)
        at = max(begin, end)
        if end > begin:
            parts += [view[kept:begin], orjson.dumps(f"{_PLACEHOLDER}{len(arrays)}")]
            metadata_bytes += len(parts[-2]) + len(parts[-1])
            arrays.append(DeferredArray(view[begin:end]))
            kept = end


def _find_array_end(view: memoryview, begin: int) -> int:
    """Where an array of numbers ends that begins here; `begin` if it is none."""
    at = begin
    while at < len(view) and (found := _NON_NUMERIC.search(view, at, at + CHUNK_BYTES)) is None:
        at += CHUNK_BYTES
    stop = found.start() if at < len(view) and found else len(view)
    tail = bytes(view[max(begin, stop - 4096) : stop]).rstrip(_TRAILING_BYTES)
    end = stop - (min(stop - begin, 4096) - len(tail))
    chunks = (bytes(view[at : min(at + CHUNK_BYTES, end)]) for at in range(begin, end, CHUNK_BYTES))
    whole = tail.endswith(b"]") and sum(chunk.count(b"[") - chunk.count(b"]") for chunk in chunks) == 0
    return end if whole else begin


def _restore_arrays(document: Any, arrays: list[DeferredArray]) -> Any:
    """The document with the arrays in their places; one level after the other, as nested as JSON may be."""
    stack = [document]
    while stack:
        node = stack.pop()
        for key, value in node.items() if isinstance(node, dict) else enumerate(node) if isinstance(node, list) else ():
            if isinstance(value, str) and value.startswith(_PLACEHOLDER):
                node[key] = arrays[int(value.removeprefix(_PLACEHOLDER))]
            elif isinstance(value, (dict, list)):
                stack.append(value)
    return document


def _split_at_commas(text: memoryview) -> Iterator[bytes]:
    """The text cut at commas into pieces of about `CHUNK_BYTES`."""
    at = 0
    while at < len(text):
        end = at + CHUNK_BYTES
        while end < len(text):
            window = bytes(text[end : end + CHUNK_BYTES])
            comma = window.find(b",")
            if comma >= 0:
                end += comma
                break
            end += len(window)
            if end < len(text) and end - at > _MAX_ELEMENT_BYTES:
                raise ValueError("expected an array of elements, flat or nested, none of them as long as this")
        yield bytes(text[at:end])
        at = end + 1


def decode_tensor(data: object, datatype: Datatype, count: int, max_bytes: int = TEXT_BYTES) -> NDArray[Any]:
    """Convert the `data` of one tensor.

    Args:
        data: What stood in the JSON.
        datatype: The element type that it must have.
        count: How many elements the tensor's shape holds.
        max_bytes: Of a text.

    Returns:
        A contiguous array of `count` elements, row-major; of text the bytes of a binary tensor.

    Raises:
        ValueError: the message says what was expected.
    """
    if isinstance(data, DeferredArray):
        return data.convert(datatype.numpy, count, lambda values: _convert_values(values, datatype, max_bytes))
    values = _flatten(data)
    if len(values) != count:
        raise ValueError(f"expected {count} elements, as the shape says, got {len(values)}")
    return _convert_values(values, datatype, max_bytes)


def _convert_values(values: list[Any], datatype: Datatype, max_bytes: int) -> NDArray[Any]:
    _check_types(values, datatype)
    if datatype.fractions:
        return _convert_floats(values, datatype)
    if datatype is Datatype.BYTES:
        return np.frombuffer(encode_texts(validate_texts([value.encode() for value in values], max_bytes)), np.uint8)
    if datatype is not Datatype.BOOL:
        bounds = np.iinfo(datatype.numpy)
        if min(values) < bounds.min or max(values) > bounds.max:
            raise ValueError(f"expected {datatype} values, from {bounds.min} to {bounds.max}")
    return np.fromiter(values, datatype.numpy, len(values))


def _flatten(data: object) -> list[Any]:
    if isinstance(data, dict):  # mostly of JavaScript, whose typed arrays become objects
        raise ValueError("expected an array of elements, got an object; Array.from makes one of a typed array")
    if not isinstance(data, list):
        raise ValueError("expected an array of elements, flat or nested")
    while data and type(data[0]) is list:
        if set(map(type, data)) != {list} or len(set(map(len, data))) != 1:
            raise ValueError("expected nested arrays of equal length")
        data = list(chain.from_iterable(data))
    return data


def _check_types(values: list[Any], datatype: Datatype) -> None:
    allowed: set[type]
    if datatype is Datatype.BOOL:
        allowed, expected = {bool}, "true or false"
    elif datatype.fractions:
        allowed, expected = {int, float, type(None)}, "numbers"
    elif datatype is Datatype.BYTES:
        allowed, expected = {str}, "strings"
    else:
        allowed, expected = {int}, "integers"
    found = set(map(type, values))
    if wrong := found - allowed:
        names = {"NoneType": "null", "str": "a string", "dict": "an object", "bool": "a boolean", "list": "an array"}
        listed = ", ".join(sorted(names.get(kind.__name__, f"a {kind.__name__}") for kind in wrong))
        raise ValueError(f"expected {expected} for {datatype}, found {listed}")


def _convert_floats(values: list[Any], datatype: Datatype) -> NDArray[Any]:
    with np.errstate(over="raise"):
        try:
            # An array of Python's numbers makes NaN of None, as clients write a number that is missing.
            numbers = np.array(values, np.float64).astype(datatype.numpy)
            return numbers if datatype is not Datatype.BF16 else round_to_bf16(numbers)
        except (FloatingPointError, OverflowError):
            limit = np.finfo(datatype.numpy).max
            raise ValueError(f"expected {datatype} values, at most {limit:g} in magnitude") from None
