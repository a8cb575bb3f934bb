"""Every form of a table gives the same rows, and packing changes neither a result nor an error."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.server.dispatch.port import COMPLETE
from ensemble_runtime.server.gateway.body import BodyReader
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.protocol import decoder, packing
from ensemble_runtime.server.gateway.protocol.columns import Field, InputPart
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.util.wire_elements import encode_texts

Configure = Callable[..., RuntimeConfig]
Record = dict[str, Any]
Request = tuple[str, dict[str, Any], bytes]
"""The name of a form, its JSON document and its binary tensors."""

VALUES: dict[tuple[str, str | None], list[Any]] = {
    ("FP64", "Float"): [0.1, -0.0, 7, 1e300, None],
    ("FP64", "Integer"): [3, 4.0, 2**53 - 1, None],
    ("FP64", "Boolean"): [True, False, 1, None],
    ("FP32", "Float"): [0.1, 3e38, 1e-50, None],
    ("FP32", "Category"): [2**24 - 1, 1.5, None],
    ("INT64", "Integer"): [2**63 - 1, -5],
    ("INT64", "Boolean"): [0, 1],
    ("BYTES", "String"): ["Zürich", "", "é" * 12, "007", None],
    ("BYTES", "Category"): ["a", "1.0", 12, None],
    ("BYTES", "Date"): ["2024-02-29", "2024-02-29 00:00", None],
    ("FP64", None): [0.1, 2, None],
    ("FP32", None): [0.1, 2**24 + 1, None],
    ("FP16", None): [0.1, 65504, None],
    ("UINT8", None): [0, 255],
    ("INT64", None): [2**60 + 1, -1],
    ("BOOL", None): [True, False],
    ("BYTES", None): ["東京", "", "a\nb"],
}
"""Valid values, by the datatype of an input and the type of a column."""
SPELLINGS = {None: "", 12: "12", "2024-02-29 00:00": "2024-02-29"}
ODD_VALUES = [None, True, 2, -1, 256, 1.5, 4.0, 2**24, 2**64 - 1, 1e39, math.inf, -math.inf, math.nan]
ODD_VALUES += ["", "1.5", "a\0", "é" * 13, "2024-02-30", [], [1], ["a"], [1, 2], {}]
OUTPUTS = [{"name": "y", "datatype": "FP32", "shape": [2]}]
NAMED = {"name": "x", "datatype": "FP64", "shape": [2], "columns": ["a", "b"]}


def create_service(configure: Configure, inputs: list[dict[str, Any]]) -> InferenceService:
    return InferenceService(SimpleNamespace(config=configure(inputs, outputs=OUTPUTS), max_rows=8))


def decode(service: InferenceService, form: str, document: object, tensors: bytes = b"") -> list[bytes] | str:
    """Return the bytes that a request writes into used rows, or its error message."""
    parse = service.parser.parse_v1 if form.startswith("V1") else service.parser.parse
    try:
        request = parse(memoryview(json.dumps(document).encode()))
        buffers = [bytearray(b"?" * request.rows * spec.row_bytes) for spec in service.inputs]
        reader = BodyReader(service, None, 0)
        reader.start_tensors(request, SimpleNamespace(input=lambda index: memoryview(buffers[index])), tensors)
        if reader.staged is not None:
            reader.staged.write()
    except RequestError as error:
        return error.message
    return [bytes(buffer) for buffer in buffers]


def draw_inputs(random: Random) -> list[dict[str, Any]]:
    inputs = []
    for name in "xyz"[: random.randint(1, 3)]:
        datatype, column_type = random.choice(list(VALUES))
        columns = [name + letter for letter in "abc"[: random.randint(1, 3)]]
        spec = {"name": name, "datatype": datatype, "shape": [len(columns)], "columns": columns}
        if column_type is not None:
            types = [other for holder, other in VALUES if holder == datatype and other]
            spec["columnTypes"] = random.choices(types, k=len(columns))
        if datatype == "BYTES":
            spec["maxBytes"] = 24
        inputs.append(spec)
    return inputs


def draw_records(random: Random, specs: list[TensorSpec]) -> list[Record]:
    """Return valid records. Each has an ignored key, and its own order of keys."""
    records = []
    for row in range(random.choice([1, 1, 2, 5])):
        items: list[tuple[str, Any]] = [("id", row)]
        for spec in specs:
            for position, name in enumerate(spec.columns):
                column_type = spec.column_types and spec.column_types[position]
                items.append((name, random.choice(VALUES[spec.datatype, column_type])))
        random.shuffle(items)
        records.append(dict(items))
    return records


def encode_values(values: list[Any], datatype: Datatype) -> bytes:
    if datatype is Datatype.BYTES:
        return encode_texts(b"" if value is None else str(value).encode() for value in values)
    with np.errstate(all="ignore"):
        return np.array(values, datatype.numpy).tobytes()


def list_requests(specs: list[TensorSpec], records: list[Record]) -> Iterator[Request]:
    """Yield the records in every form that can hold them."""
    columns = {name: [record[name] for record in records] for name in records[0]}
    yield "V1 records", {"instances": records}, b""
    yield "V1 columns", {"inputs": columns}, b""

    tensors = []
    datatypes = {"id": Datatype.INT64}
    for spec in specs:
        rows = [[record[name] for name in spec.columns] for record in records]
        tensors.append({"name": spec.name, "datatype": spec.datatype, "shape": [len(rows), *spec.shape], "data": rows})
        datatypes |= dict.fromkeys(spec.columns, spec.datatype)
    yield "V1 tensors", {"inputs": {tensor["name"]: tensor["data"] for tensor in tensors}}, b""
    yield "V2 tensors", {"inputs": tensors}, b""

    headers = {name: {"name": name, "datatype": datatypes[name], "shape": [len(records), 1]} for name in columns}
    yield "V2 columns", {"inputs": [headers[name] | {"data": columns[name]} for name in columns]}, b""
    if all(spec.column_types for spec in specs):
        codec = {"datatype": "BYTES", "parameters": {"content_type": "pd_json"}}
        inputs = [headers[name] | codec | {"data": list(map(json.dumps, columns[name]))} for name in columns]
        yield "V2 columns of MLServer", {"inputs": inputs}, b""

    try:
        raw = {name: encode_values(values, datatypes[name]) for name, values in columns.items()}
    except (TypeError, ValueError, OverflowError):
        return
    inputs = [headers[name] | {"parameters": {"binary_data_size": len(raw[name])}} for name in columns]
    yield "V2 binary columns", {"inputs": inputs}, b"".join(raw.values())


def compute_expected(spec: TensorSpec, records: list[Record]) -> bytes:
    values = [record[name] for record in records for name in spec.columns]
    if spec.text:
        values = [SPELLINGS.get(value, value).encode() for value in values]
    return np.array(values, spec.numpy).tobytes()


def decode_odd_requests(configure: Configure, seed: int) -> list[tuple[Request, list[bytes] | str]]:
    """Return requests with one value that may be invalid, and their results."""
    random = Random(seed)
    service = create_service(configure, draw_inputs(random))
    results = []
    for value in random.sample(ODD_VALUES, len(ODD_VALUES)):
        records = draw_records(random, service.inputs)
        random.choice(records)[random.choice(list(records[0]))] = value
        results += [(request, decode(service, *request)) for request in list_requests(service.inputs, records)]
    return results


@pytest.mark.lengthy
def test_every_form_gives_the_same_rows(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "_MAX_PADDED_BYTES", 100)  # some texts are then padded in the arena
    for seed in range(100):
        random = Random(seed)
        service = create_service(configure, draw_inputs(random))
        for _ in range(4):
            records = draw_records(random, service.inputs)
            expected = [compute_expected(spec, records) for spec in service.inputs]
            for request in list_requests(service.inputs, records):
                assert decode(service, *request) == expected, (seed, request)


@pytest.mark.lengthy
def test_packing_changes_no_result_and_no_error(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(60):
        results = decode_odd_requests(configure, seed)
        with monkeypatch.context() as patch:
            patch.setattr(packing, "_MAX_VALUES", 0)
            references = decode_odd_requests(configure, seed)
        for (request, result), (_, reference) in zip(results, references, strict=True):
            assert result == reference, (seed, request)


def test_columns_are_matched_once_and_not_cast_one_by_one(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    select = Mock(wraps=decoder.select_columns)
    monkeypatch.setattr(decoder, "select_columns", select)
    monkeypatch.delattr(InputPart, "write")
    texts = {"name": "t", "datatype": "BYTES", "shape": [2], "columns": ["c", "d"], "columnTypes": ["Category", "Date"]}
    service = create_service(configure, [NAMED | {"columnTypes": ["Float", "Boolean"]}, texts])
    for seed in range(10):
        for request in list_requests(service.inputs, draw_records(Random(seed), service.inputs)):
            if not request[0].endswith("tensors"):
                assert isinstance(decode(service, *request), list)
    assert select.call_count == 1


def test_match_by_position_depends_on_order_and_kinds(configure: Configure) -> None:
    service = create_service(configure, [NAMED | {"columns": None}])
    for record in ({"a": 1, "b": 2, "c": "text"}, {"b": 1, "a": 2, "c": "text"}, {"a": "text", "b": 1, "c": 2}) * 2:
        assert decode(service, "V1", {"instances": [record]}) == [np.array([1.0, 2.0]).tobytes()]


def test_cached_match_hides_no_error(configure: Configure) -> None:
    service = create_service(configure, [NAMED])
    record = {"A": 1, "b": 2}
    assert decode(service, "V1", {"instances": [record]}) == [np.array([1.0, 2.0]).tobytes()]
    for document, term in [
        ({"instances": [record, {"A": 1}]}, "instances[1]: missing column 'b'"),
        ({"instances": [record, record | {"a": 3}]}, "instances[0]: missing column 'a'"),
        ({"instances": [record, ["A", "b"]]}, "instances[1]: expected an object"),
        ({"instances": [record, None]}, "instances[1]: expected an object"),
        ({"instances": [record] * 9}, "at most 8"),
        ({"instances": [record], "inputs": {}}, "or else"),
        ({"instances": [record], "parameters": {"priority": -1}}, "parameters.priority"),
    ]:
        assert term in decode(service, "V1", document)


def test_cache_of_matches_is_bounded() -> None:
    matcher = decoder.FieldMatcher([TensorSpec.model_validate(NAMED)])
    field = Field((1,), None, [1])
    matcher.match(dict.fromkeys(["a", "b", "long" * 50_000], field))
    assert len(matcher) == 0
    for number in range(3 * decoder.MAX_CACHED_MATCHES):
        assert matcher.match(dict.fromkeys(["a", "b", f"extra {number}"], field)).names == (["a", "b"],)
        assert 0 < len(matcher) <= decoder.MAX_CACHED_MATCHES


@pytest.mark.parametrize("revision", [None, "r2"])
def test_plain_v1_response_equals_the_general_one(configure: Configure, revision: str | None) -> None:
    service = create_service(configure, [NAMED])
    service.use_pipeline(service.pipeline, revision)
    lease = SimpleNamespace(output=lambda _: np.array([[0.1, 0.9]], np.float32))
    for body in (b'{"instances": [{"a": 1, "b": 2}]}', b'{"inputs": {"a": [1], "b": [2]}}'):
        request = service.parser.parse_v1(body)
        assert (
            service.encoder.encode_plain(request, lease).body == service.encoder.encode(request, COMPLETE, lease).body
        )
    with_hint = b'{"inputs": {"unnamed": [[1, 2]]}}'
    with_members = b'{"inputs": {"a": 1, "b": 2}, "parameters": {"return_members": true}}'
    for body in (with_hint, with_members):
        assert service.encoder.encode_plain(service.parser.parse_v1(body), lease) is None
