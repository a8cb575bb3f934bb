"""Incremental JSON parsing matches normal parsing, and rejects invalid input early."""

from __future__ import annotations

import json
import re
from itertools import product
from random import Random
from typing import Any

import numpy as np
import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.protocol import json_pieces, json_tensors
from ensemble_runtime.server.gateway.protocol.json_tensors import decode_tensor
from ensemble_runtime.server.gateway.protocol.parser import read_json


@pytest.fixture(autouse=True, scope="module")
def small_chunks() -> Any:
    """Shrink the chunk size, so that chunk boundaries fall everywhere."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_tensors, "CHUNK_BYTES", 7)
        patch.setattr(json_pieces, "_SCAN_BYTES", 5)
        yield


SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**40), 2**40), st.floats(allow_nan=False, allow_infinity=False), st.text()
)
DOCUMENTS = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.sampled_from(["data", "x", '"data"']), inner),
    max_leaves=12,
)


def resolve(node: Any) -> Any:
    """Return the document with its deferred arrays parsed."""
    if isinstance(node, json_tensors.DeferredArray):
        return orjson.loads(bytes(node._text))
    if isinstance(node, dict):
        return {key: resolve(value) for key, value in node.items()}
    return [resolve(value) for value in node] if isinstance(node, list) else node


@given(DOCUMENTS, st.sampled_from([None, 1]))
def test_any_document_matches_normal_parsing(document: Any, indent: int | None) -> None:
    text = json.dumps(document, indent=indent).encode()
    assert resolve(json_tensors.load_json(text)) == orjson.loads(text)


ARRAYS = st.recursive(
    st.lists(st.integers(0, 99) | st.sampled_from([True, None, 0.5]), max_size=6),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=8,
)


@given(ARRAYS, st.sampled_from([Datatype.FP32, Datatype.UINT8]), st.integers(-1, 1))
@example([[None], [0, 0], []], Datatype.FP32, 0)
def test_arrays_are_validated_like_small_ones(data: Any, datatype: Datatype, off: int) -> None:
    flat = np.ravel(np.array(data, object)).tolist() if data else []
    count = max(1, len(flat) + off)
    text = json.dumps({"data": data, "more": " " * 9}).encode()
    document = json_tensors.load_json(text)
    assert isinstance(document["data"], json_tensors.DeferredArray)
    try:
        expected = decode_tensor(data, datatype, count)
    except ValueError:
        with pytest.raises(ValueError):
            decode_tensor(document["data"], datatype, count)
    else:
        np.testing.assert_array_equal(decode_tensor(document["data"], datatype, count), expected, strict=True)


@pytest.mark.parametrize(
    ("array", "count"),
    [
        (b"[[null], [0, 0], []]", 3),
        (b"[[], [1], [2, 3]]", 3),
        (b"[[1], [], [2], [3]]", 3),
        (b"[1, 2, ]", 2),
        (b"[ , 1, 2]", 2),
        (b"[1, , 2]", 2),
        (b"[[1], [] 2]", 2),
        (b"[[1], 2 []]", 2),
        (b"[1 [, 2], [3, 4]]", 4),
        (b"[[1, ] 2, [3, 4]]", 4),
    ],
)
def test_missing_or_misplaced_element_is_rejected_wherever_the_array_is_cut(
    array: bytes, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for chunk_bytes in range(1, len(array) + 1):
        monkeypatch.setattr(json_tensors, "CHUNK_BYTES", chunk_bytes)
        with pytest.raises(ValueError, match="expected"):
            decode_tensor(json_tensors.DeferredArray(memoryview(array)), Datatype.FP32, count)


def decode_or_reject(text: bytes, count: int, *, is_deferred: bool) -> list[int] | None:
    """Return the elements of an array, or None if it is rejected."""
    try:
        array = json_tensors.DeferredArray(memoryview(text)) if is_deferred else orjson.loads(text)
        return decode_tensor(array, Datatype.INT32, count).tolist()
    except ValueError:
        return None


@pytest.mark.parametrize("chunk_bytes", [1, 100])
def test_every_short_text_is_validated_like_a_small_array(chunk_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike the arrays that `json` writes, most of these texts have syntax errors."""
    monkeypatch.setattr(json_tensors, "CHUNK_BYTES", chunk_bytes)
    for length in range(7):
        for characters in product(b"[],1", repeat=length):
            text = b"[%b]" % bytes(characters)
            count = max(1, len(re.findall(b"1+", text)))
            expected = decode_or_reject(text, count, is_deferred=False)
            assert decode_or_reject(text, count, is_deferred=True) == expected, text


def test_rectangular_arrays_of_any_depth_are_accepted() -> None:
    for shape in [(30,), (6, 5), (2, 3, 5), (2, 1, 3, 5), (30, 1), (1, 30)]:
        values = np.arange(30).reshape(shape)
        document = json_tensors.load_json(json.dumps({"data": values.tolist()}).encode())
        np.testing.assert_array_equal(decode_tensor(document["data"], Datatype.INT32, 30), values.ravel())


@pytest.fixture
def parsed_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Restore the real chunk size, and record the size of each text that either JSON library parses."""
    sizes: list[int] = []
    monkeypatch.setattr(json_tensors, "CHUNK_BYTES", 65_536)
    monkeypatch.setattr(json_pieces, "_SCAN_BYTES", 65_536)
    for library in (json, orjson):

        def record_and_parse(text: bytes, parse: Any = library.loads) -> Any:
            sizes.append(len(text))
            return parse(text)

        monkeypatch.setattr(library, "loads", record_and_parse)
    return sizes


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (b'{"data": [' + b"[]," * (1 << 21) + b"[]]}", "elements"),
        (b'{"data": [' + b"0," * (1 << 22) + b"0]}", "got more"),
        (b'{"data": [' + b'"",' * (1 << 20) + b'""]}', "outside numeric arrays"),
        (b'{"data": [0.' + b"1" * (20 << 20) + b"]}", "too long"),
        (b'{"id": "' + b"x" * (20 << 20) + b'"}', "outside numeric arrays"),
        (json.dumps({"parameters": dict.fromkeys(map(str, range(200_000)), 0)}).encode(), "outside numeric arrays"),
        (b'{"inputs": [' + b'{"data":[]},' * (1 << 21) + b"{}]}", "1000 inputs"),
        (b'{"data":[' * (1 << 21), "outside numeric arrays"),
    ],
    ids=[
        "empty arrays",
        "too many numbers",
        "strings",
        "a long number",
        "a long id",
        "many parameters",
        "many tensors",
        "nested tensors",
    ],
)
def test_invalid_input_is_rejected_early(text: bytes, said: str, parsed_sizes: list[int], monkeypatch: Any) -> None:
    """A full parse would take seconds, and so would a search for every array."""
    last_array_start = 0
    find_array_end = json_tensors._find_array_end

    def record_and_find(view: memoryview, begin: int) -> int:
        nonlocal last_array_start
        last_array_start = begin
        return find_array_end(view, begin)

    monkeypatch.setattr(json_tensors, "_find_array_end", record_and_find)
    with pytest.raises(ValueError, match=said):
        decode_tensor(json_tensors.load_json(text)["data"], Datatype.FP32, 4)
    assert sum(parsed_sizes) < 2 * json_tensors.CHUNK_BYTES
    assert last_array_start < json_tensors.MAX_METADATA_BYTES + json_tensors.CHUNK_BYTES


def test_invalid_large_json_is_not_parsed_twice(parsed_sizes: list[int]) -> None:
    """A retry with Python's `json` would hold the GIL for seconds."""
    text = b'{"data":[' + b"NaN," * (1 << 20) + b'0]"x"}'
    with pytest.raises(RequestError, match="not valid JSON"):
        read_json(text)
    assert 0 < sum(parsed_sizes) < json_tensors.CHUNK_BYTES


TEXT_PARTS = ['"', "\\", ",", "[", "]", "{", "}", ":", " ", "é", "a", '": [', '"data": [1]']


def draw_value(random: Random, depth: int = 0) -> Any:
    """Return a value whose strings are full of JSON's own punctuation."""
    kind = random.randrange(5 if depth < 2 else 3)
    if kind == 0:
        return random.choice([None, True, 1.5, -7])
    if kind <= 2:
        return "".join(random.choices(TEXT_PARTS, k=random.randrange(4)))
    values = [draw_value(random, depth + 1) for _ in range(random.randrange(3))]
    return values if kind == 3 else {random.choice(TEXT_PARTS): value for value in values}


def draw_large_document(random: Random) -> bytes:
    """Return JSON with more than 400 bytes in the arrays of strings and records, and less outside."""
    elements = ["x" * 300, "y" * 300, *(draw_value(random) for _ in range(12))]
    random.shuffle(elements)
    document = {"id": draw_value(random, 2), random.choice(["instances", "âge"]): elements, "z": [[1], [2]]}
    return json.dumps(document, ensure_ascii=random.random() < 0.5, indent=random.choice([None, 0])).encode()


def test_arrays_parsed_in_pieces_match_normal_parsing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_tensors, "MAX_METADATA_BYTES", 500)
    for seed in range(150):
        monkeypatch.setattr(json_tensors, "CHUNK_BYTES", 1 + seed % 50)
        text = draw_large_document(Random(seed))
        assert resolve(json_tensors.load_json(text, None)) == orjson.loads(text), seed


@pytest.mark.parametrize(
    "ending", [b'"a",]', b'"a",,"b"]', b'"a" "b"]', b'"a"}', b'"a"', b'"a]', b'["a"}]', b'"\xff"]']
)
def test_invalid_piece_is_rejected_wherever_it_is_cut(ending: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_tensors, "MAX_METADATA_BYTES", 100)
    for chunk_bytes in range(1, 30):
        monkeypatch.setattr(json_tensors, "CHUNK_BYTES", chunk_bytes)
        with pytest.raises(RequestError, match="not valid JSON"):
            read_json(b'{"data": [' + b'"abcdef",' * 15 + ending + b"}")


def test_large_records_are_never_parsed_at_once(parsed_sizes: list[int]) -> None:
    records = [{"city": f"city {row}", "age": row, "income": None} for row in range(30_000)]
    text = json.dumps({"instances": records}).encode().replace(b"null", b"NaN", 1)
    assert len(text) > json_tensors.MAX_METADATA_BYTES
    parsed = json_tensors.load_json(text, None)["instances"]
    assert np.isnan(parsed[0]["income"])
    assert parsed[1:] == records[1:]
    assert max(parsed_sizes) <= json_tensors.CHUNK_BYTES + 2


@pytest.mark.parametrize(
    ("element", "count", "limit"),
    [(b'"%b"' % (b"x" * 1000), 34_000, "32 MiB"), (b'{"a":[[[[]]]]}', 200_000, str(json_pieces.MAX_SPLIT_VALUES))],
    ids=["bytes", "values"],
)
def test_limits_are_checked_before_parsing(element: bytes, count: int, limit: str, parsed_sizes: list[int]) -> None:
    with pytest.raises(RequestError, match=limit):
        read_json(b'{"data": [%b]}' % b",".join([element] * count))
    assert not parsed_sizes


@pytest.mark.parametrize(
    ("part", "count", "has_files", "cause"),
    [
        (b"x", 2 << 20, False, "too long"),
        (b"x", 33 << 20, True, "too long"),
        (b'","', 1 << 20, True, "too many values"),
    ],
    ids=["text", "file", "values"],
)
def test_oversized_record_is_rejected_before_parsing(
    part: bytes, count: int, has_files: bool, cause: str, parsed_sizes: list[int]
) -> None:
    with pytest.raises(RequestError, match=cause):
        read_json(b'{"instances": [{"x": ["%b"]}]}' % (part * count), None, has_files=has_files)
    assert not parsed_sizes
