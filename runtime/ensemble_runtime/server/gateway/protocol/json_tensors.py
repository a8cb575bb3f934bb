"""Strict conversion of JSON tensor data to typed arrays, incremental for large requests.

In large JSON, the text of each `data` array is extracted and the small remainder is parsed normally. Once the element
count and datatype are known, the arrays are converted in chunks. No step holds the GIL for more than a millisecond or
two, and invalid data is rejected at the first chunk that reveals it. If the remainder is large too, its arrays of
records and strings are parsed in pieces; see `json_pieces`.

JSON has no NaN, so null stands for a missing value and becomes NaN in float tensors.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import cache
from itertools import chain, pairwise
from secrets import token_hex
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.data.tables.sent_requests import load_json_exactly, load_json_text
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_BYTES, ArraySplitter, Piece
from ensemble_runtime.util.wire_elements import encode_texts, round_to_bf16, validate_texts

CHUNK_BYTES = 65_536
"""JSON up to this size is parsed at once. Larger arrays are parsed in chunks of about this size."""
_MAX_ELEMENT_BYTES = 65_536
"""The longest number, including adjacent brackets."""
_OVERLAP_BYTES = 256
"""Search windows overlap, because a key and the whitespace before its colon may span two chunks."""
_MAX_DEPTH = 32
MAX_METADATA_BYTES = 1 << 20
"""The most JSON that is parsed at once: one record or string, or all of a request but its arrays of values."""
MAX_ARRAYS = 1000
"""The default limit on the numeric arrays of a large document, which is more than any model has inputs."""

_DATA_KEY = re.compile(rb'"data"\s*:\s*(?=\[)')
"""In valid JSON this only matches a key, since quotes inside a string are escaped."""
_ANY_KEY = re.compile(rb'"(?<![\s\\,:\[{]")\s*:\s*(?=\[)')
"""Matches the end of any key of an array. The character before an opening or an escaped quote rules those out."""
_NON_NUMERIC = re.compile(rb'["{}]')
"""Characters that cannot occur in a numeric array."""
_PLACEHOLDER = f"numbers {token_hex(16)} "
"""Stands in for an extracted array. It is random, so clients cannot forge it."""
_TRAILING_BYTES = b" \t\r\n,"
_BRACKETS_TO_SPACES = bytes.maketrans(b"[]", b"  ")
_BRACKET_RUN = re.compile(rb"[\[\]]+")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b"[],"))


class _RemainderTooLargeError(ValueError):
    """The JSON outside the extracted arrays exceeds `MAX_METADATA_BYTES`."""


class DeferredArray:
    """The unparsed text of a flat or nested numeric array."""

    def __init__(self, text: memoryview) -> None:
        """`text` includes the outer brackets."""
        self._text = text

    @property
    def is_empty(self) -> bool:
        """Whether the array has no elements."""
        return bytes(self._text[1:_OVERLAP_BYTES]).strip() == b"]"

    def load(self) -> Any:
        """Parse the text into lists, which may differ in length.

        Raises:
            ValueError: It is invalid, or too long to parse at once.
        """
        if len(self._text) > MAX_METADATA_BYTES:
            raise ValueError(f"expected at most {MAX_METADATA_BYTES} bytes for a nested array; send fewer values")
        return load_json_exactly(bytes(self._text))

    def inspect(self) -> tuple[list[int], object]:
        """Return the shape that the first inner arrays imply, and False if the elements are booleans, otherwise 0."""
        chunks = (bytes(self._text[at : at + CHUNK_BYTES]) for at in range(0, len(self._text), CHUNK_BYTES))
        structure = b"".join(chunk.translate(None, _NOT_STRUCTURE) for chunk in chunks)
        depth = len(head := structure[:_MAX_DEPTH]) - len(head.lstrip(b"["))
        sizes = [structure.count(b",", 0, structure.find(b"]" * level)) + 1 for level in range(depth, 0, -1)]
        is_boolean = bytes(self._text[:_OVERLAP_BYTES]).lstrip(b"[ \t\r\n").startswith((b"t", b"f"))
        return [outer // inner for outer, inner in pairwise([*sizes, 1])], False if is_boolean else 0

    def convert(self, dtype: str, count: int, check: Callable[[list[Any]], NDArray[Any]]) -> NDArray[Any]:
        """Parse the text into a flat array.

        Args:
            dtype: The numpy dtype of the result.
            count: The expected number of elements.
            check: Validates and converts the values of one chunk.

        Raises:
            ValueError: The data is invalid. The message states what was expected.
        """
        numbers, filled, nesting = np.empty(count, dtype), 0, _NestingValidator()
        for chunk in _split_at_commas(self._text):
            values = _load_chunk(chunk, is_whole_array=len(chunk) == len(self._text))
            if filled + len(values) > count:
                raise ValueError(f"expected {count} elements for the shape, got more")
            if values:
                numbers[filled : filled + len(values)] = check(values)
            filled += len(values)
            nesting.feed(chunk.translate(None, _NOT_STRUCTURE))
        if filled != count:
            raise ValueError(f"expected {count} elements for the shape, got {filled}")
        nesting.end(count)
        return numbers


def _load_chunk(chunk: bytes, *, is_whole_array: bool) -> list[Any]:
    """Parse the elements of a chunk, and ensure that there is one between any two commas, inside its brackets.

    `_NestingValidator` relies on that, because it sees no elements.

    Raises:
        ValueError: An element is invalid, missing or misplaced.
    """
    expected = "expected an array of elements, flat or nested"
    try:
        # Python's `json` writes NaN. The chunk has no strings that the replacement could alter.
        values: list[Any] = load_json_text(b"[%b]" % chunk.translate(_BRACKETS_TO_SPACES).replace(b"NaN", b"null"))
    except orjson.JSONDecodeError:
        raise ValueError(expected) from None
    # Alone, a blank chunk parses as an empty array. Beside a comma, it is an empty inner array or a syntax error.
    if not values and not is_whole_array:
        raise ValueError(expected)
    if _has_element_outside_brackets(chunk):
        raise ValueError(expected)
    return values


def _has_element_outside_brackets(chunk: bytes) -> bool:
    """Return whether no comma separates an element from a `[` after it, or from a `]` before it."""
    separators = (b"", b",")
    # `find` skips over the elements several times as fast as `split` or a regular expression.
    start = 0
    while (opening := chunk.find(b"[", start)) >= 0:
        if chunk[start:opening].rstrip()[-1:] not in separators:
            return True
        start = opening + 1
    end = len(chunk)
    while (closing := chunk.rfind(b"]", 0, end)) >= 0:
        if chunk[closing + 1 : end].lstrip()[:1] not in separators:
            return True
        end = closing
    return False


class _NestingValidator:
    """Checks that a nested array is rectangular, using only its brackets and commas."""

    def __init__(self) -> None:
        self._index = 0
        self._closed = 0
        self._sizes: list[int] = []
        """The element count of an inner array at each depth, innermost first."""
        self._closings: list[int] = []
        self._depth = 0

    def feed(self, structure: bytes) -> None:
        """Consume the brackets and commas of the next chunk, which has at least one element."""
        begin, brackets = self._index, 0
        for found in _BRACKET_RUN.finditer(structure):
            self._skip_to(begin + found.start() - brackets)
            self._feed_brackets(found[0])
            brackets += len(found[0])
        self._skip_to(begin + structure.count(b",") + 1)

    def _skip_to(self, at: int) -> None:
        """Advance to element `at` over elements without brackets."""
        if self._index < at:
            if self._closed:
                raise ValueError("expected nested arrays of equal length")
            self._index = at

    def _feed_brackets(self, token: bytes) -> None:
        """Consume the brackets around one element."""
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
        """Check that `depth` arrays may end before the current element."""
        if depth >= self._depth:
            raise ValueError("expected a single flat or nested array")
        for level in range(depth):
            if level == len(self._sizes):
                self._sizes.append(self._index)
                self._closings.append(0)
            if self._index % self._sizes[level]:
                raise ValueError("expected nested arrays of equal length")
            self._closings[level] += 1

    def end(self, count: int) -> None:
        """Check that the array is complete after `count` elements."""
        whole = all(count == size * (times + 1) for size, times in zip(self._sizes, self._closings, strict=True))
        if not whole or self._closed != self._depth:
            raise ValueError("expected nested arrays of equal length")


def count_commas(text: bytes | memoryview) -> int:
    """Count commas, which is a much cheaper estimate of the element count than parsing."""
    return int(np.count_nonzero(np.frombuffer(text, np.uint8) == ord(",")))


def load_json(
    raw: bytes | bytearray | memoryview,
    max_arrays: int | None = MAX_ARRAYS,
    *,
    has_files: bool = False,
) -> Any:
    """Parse JSON. In large documents, numeric arrays become `DeferredArray` objects.

    Args:
        raw: The document.
        max_arrays: The limit on the arrays under the key `data`. None defers the arrays under any key instead.
        has_files: Whether strings may be files in base64, to which `MAX_METADATA_BYTES` does not apply.

    Raises:
        orjson.JSONDecodeError: The JSON is invalid.
        ValueError: The JSON exceeds a limit, or one of its pieces is invalid.
    """
    if len(raw) <= CHUNK_BYTES or (len(raw) <= MAX_METADATA_BYTES and _has_only_objects(bytes(raw))):
        return load_json_text(raw)
    view = memoryview(raw)
    try:
        # Splitting is the second choice, because the numeric arrays within a record are then not deferred.
        parts, arrays = _extract_arrays(view, max_arrays, None)
    except _RemainderTooLargeError:
        splitter = ArraySplitter(view, CHUNK_BYTES, MAX_SPLIT_BYTES if has_files else MAX_METADATA_BYTES)
        parts, arrays = _extract_arrays(view, max_arrays, splitter)
    if not arrays:
        return load_json_text(raw)
    document = load_json_text(b"".join(parts))
    values = [array if isinstance(array, DeferredArray) else _load_pieces(view, array) for array in arrays]
    return _restore_arrays(document, values)


def _load_pieces(view: memoryview, pieces: list[Piece]) -> list[Any]:
    """Parse an array. Other threads can run between its pieces."""
    elements: list[Any] = []
    for piece in pieces:
        closing = view[piece.end : piece.end + 1] if piece.is_last else b"]"
        try:
            parsed = load_json_text(b"".join((b"[", view[piece.start : piece.end], closing)))
        except orjson.JSONDecodeError as error:
            position = piece.start - 1 + len(error.doc[: error.pos].encode())
            raise ValueError(f"not valid JSON after byte {position}: {error.msg}") from None
        if not parsed and len(pieces) > 1:
            raise ValueError(f"not valid JSON after byte {piece.start}: an array lacks an element")
        elements += parsed
    return elements


def _has_only_objects(text: bytes) -> bool:
    """Return whether a document's only array starts with an object, as with records, so that none is numeric."""
    start = text.find(b"[") + 1
    return text.find(b"[", start) < 0 and text[start : start + _OVERLAP_BYTES].lstrip().startswith(b"{")


def _extract_arrays(
    view: memoryview, max_arrays: int | None, splitter: ArraySplitter | None
) -> tuple[list[bytes | memoryview], list[DeferredArray | list[Piece]]]:
    """Return the parts of the JSON with placeholders for its arrays, and those arrays.

    Without a `splitter`, only numeric arrays are extracted.
    """
    parts: list[bytes | memoryview] = []
    arrays: list[DeferredArray | list[Piece]] = []
    kept = at = metadata_bytes = 0
    while True:
        if metadata_bytes + min(at, len(view)) - kept > MAX_METADATA_BYTES:
            raise _RemainderTooLargeError(
                f"expected at most {MAX_METADATA_BYTES} bytes of JSON outside numeric arrays and arrays of records or "
                "strings; send long texts as binary tensors, or send several requests"
            )
        if max_arrays is not None and len(arrays) > max_arrays:
            raise ValueError(f"expected at most {max_arrays} inputs")
        if at >= len(view):
            return [*parts, view[kept:]], arrays
        found = (_ANY_KEY if max_arrays is None else _DATA_KEY).search(view, at, at + CHUNK_BYTES + _OVERLAP_BYTES)
        if found is None:
            at += CHUNK_BYTES
            continue
        begin = found.end()
        end = _find_array_end(view, begin)
        if end > begin:
            arrays.append(DeferredArray(view[begin:end]))
        elif splitter is not None:
            pieces = splitter.split_array(begin)
            arrays.append(pieces)
            end = pieces[-1].end + 1
        else:
            at = begin
            continue
        parts += [view[kept:begin], orjson.dumps(f"{_PLACEHOLDER}{len(arrays) - 1}")]
        metadata_bytes += len(parts[-2]) + len(parts[-1])
        kept = at = end


def _find_array_end(view: memoryview, begin: int) -> int:
    """Return the end of the numeric array that starts at `begin`, or `begin` if there is none."""
    at = begin
    while at < len(view) and (found := _NON_NUMERIC.search(view, at, at + CHUNK_BYTES)) is None:
        at += CHUNK_BYTES
    stop = found.start() if at < len(view) and found else len(view)
    tail = bytes(view[max(begin, stop - 4096) : stop]).rstrip(_TRAILING_BYTES)
    end = stop - (min(stop - begin, 4096) - len(tail))
    chunks = (bytes(view[at : min(at + CHUNK_BYTES, end)]) for at in range(begin, end, CHUNK_BYTES))
    whole = tail.endswith(b"]") and sum(chunk.count(b"[") - chunk.count(b"]") for chunk in chunks) == 0
    return end if whole else begin


def _restore_arrays(document: Any, arrays: list[DeferredArray | list[Any]]) -> Any:
    """Replace the placeholders with their arrays. Iterative, because JSON may be deeply nested."""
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
    """Split the text at commas into chunks of about `CHUNK_BYTES`."""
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
                raise ValueError("expected an array of elements, got an element that is too long")
        yield bytes(text[at:end])
        at = end + 1


def decode_tensor(data: object, datatype: Datatype, count: int, max_bytes: int = TEXT_BYTES) -> NDArray[Any]:
    """Convert the `data` of one tensor, without numpy's implicit casts.

    Args:
        data: The parsed JSON value.
        datatype: The required element type.
        count: The number of elements that the shape implies.
        max_bytes: The length limit of a BYTES element.

    Returns:
        A contiguous row-major array of `count` elements. For BYTES, the bytes of the binary tensor format.

    Raises:
        ValueError: The data is invalid. The message states what was expected.
    """
    if isinstance(data, DeferredArray):
        return data.convert(datatype.numpy, count, lambda values: _convert_values(values, datatype, max_bytes))
    if type(data) is list and data and type(data[0]) is DeferredArray:  # one array for each V1 instance
        if len({tuple(row.inspect()[0]) if type(row) is DeferredArray else None for row in data}) != 1:
            raise ValueError("expected nested arrays of equal length")
        return np.concatenate([decode_tensor(row, datatype, count // len(data), max_bytes) for row in data])
    values = flatten(data)
    if len(values) != count:
        raise ValueError(f"expected {count} elements for the shape, got {len(values)}")
    return _convert_values(values, datatype, max_bytes)


def list_elements(data: object, count: int) -> NDArray[Any]:
    """Return the `count` elements of a tensor's `data` as a flat object array, whatever their types.

    Raises:
        ValueError: The arrays are ragged, or hold another number of elements.
    """
    if isinstance(data, DeferredArray):
        return data.convert("O", count, lambda values: np.fromiter(values, object))
    if type(data) is list and data and all(type(row) is DeferredArray for row in data):
        return np.concatenate([list_elements(row, count // len(data)) for row in data])
    # In a flat array, an inner array is one wrong element, which the caller can then locate.
    is_flat = type(data) is list and len(data) == count and any(type(value) is not list for value in data)
    values = data if is_flat and isinstance(data, list) else flatten(data)
    if len(values) != count:
        raise ValueError(f"expected {count} elements for the shape, got {len(values)}")
    return np.fromiter(values, object, count)


def _convert_values(values: list[Any], datatype: Datatype, max_bytes: int) -> NDArray[Any]:
    _check_types(values, datatype)
    if datatype.fractions:
        return _convert_floats(values, datatype)
    if datatype is Datatype.BYTES:
        return np.frombuffer(encode_texts(validate_texts([value.encode() for value in values], max_bytes)), np.uint8)
    if datatype is not Datatype.BOOL:
        bounds = _get_integer_range(datatype)
        if min(values) not in bounds or max(values) not in bounds:
            raise ValueError(f"expected {datatype} values, from {bounds[0]} to {bounds[-1]}")
    return np.fromiter(values, datatype.numpy, len(values))


def flatten(data: object) -> list[Any]:
    """Return the elements of nested JSON arrays in row-major order.

    Raises:
        ValueError: `data` is no array, or is ragged.
    """
    if isinstance(data, dict):  # JavaScript serializes typed arrays as objects
        raise ValueError("expected an array, got an object; convert a typed array with Array.from")
    if not isinstance(data, list):
        raise ValueError("expected an array of elements, flat or nested")
    while data and type(data[0]) is list:
        if set(map(type, data)) != {list} or len(set(map(len, data))) != 1:
            raise ValueError("expected nested arrays of equal length")
        data = list(chain.from_iterable(data))
    return data


def has_datatype(values: list[Any], datatype: Datatype) -> bool:
    """Return whether JSON values have the types of `datatype`, and integers are within its range."""
    allowed, _ = _get_json_types(datatype)
    if not allowed.issuperset(map(type, values)):
        return False
    if allowed != {int}:
        return True
    bounds = _get_integer_range(datatype)
    return min(values) in bounds and max(values) in bounds


@cache
def _get_integer_range(datatype: Datatype) -> range:
    bounds = np.iinfo(datatype.numpy)
    return range(bounds.min, bounds.max + 1)


@cache
def _get_json_types(datatype: Datatype) -> tuple[set[type], str]:
    """Return the Python types of a datatype's JSON values, and their name in messages."""
    if datatype is Datatype.BOOL:
        return {bool}, "true or false"
    if datatype.fractions:
        return {int, float, type(None)}, "numbers"
    if datatype is Datatype.BYTES:
        return {str}, "strings"
    return {int}, "integers"


def _check_types(values: list[Any], datatype: Datatype) -> None:
    allowed, expected = _get_json_types(datatype)
    found = set(map(type, values))
    if wrong := found - allowed:
        names = {"NoneType": "null", "str": "a string", "dict": "an object", "bool": "a boolean", "list": "an array"}
        names["DeferredArray"] = names["list"]
        listed = ", ".join(sorted(names.get(kind.__name__, f"a {kind.__name__}") for kind in wrong))
        raise ValueError(f"expected {expected} for {datatype}, found {listed}")


def _convert_floats(values: list[Any], datatype: Datatype) -> NDArray[Any]:
    with np.errstate(over="raise"):
        try:
            # numpy converts None, a missing value, to NaN.
            numbers = np.array(values, np.float64).astype(datatype.numpy)
            return numbers if datatype is not Datatype.BF16 else round_to_bf16(numbers)
        except (FloatingPointError, OverflowError):
            limit = np.finfo(datatype.numpy).max
            raise ValueError(f"expected {datatype} values, at most {limit:g} in magnitude") from None
