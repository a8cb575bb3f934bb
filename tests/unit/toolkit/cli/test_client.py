"""The inference client: tensor encoding, request splitting, load generation and error handling."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.connection import connect
from ensemblectl.clients.gateway.inference import decode_response, encode_request, predict, split_rows, validate_inputs
from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load, random_rows
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata, discover_model, is_ready
from ensemblectl.data.files import read_rows
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError
from ensemblectl.running.local.benchmark import benchmark_server
from support.load_clock import RESPONSES_PER_SECOND, use_response_clock


class Fake(Protocol):
    """The `fake` fixture of conftest.py."""

    url: str
    rejections: int
    fail_with: tuple[int, bytes] | None
    rows_seen: list[int]
    tensors_seen: set[bytes]
    parameters_seen: list[dict[str, Any]]
    json_responses: bool


def server(*tensors: TensorMetadata) -> ServedModel:
    return ServedModel("http://h:1", "m", tensors, 64, None)


X = TensorMetadata("x", Datatype.FP32, (4,))


def test_discovery_reads_model_metadata(fake: Fake) -> None:
    for url in (fake.url, f"{fake.url}/", f"{fake.url}/v2/models/sum"):
        assert discover_model(url) == ServedModel(fake.url, "sum", (X,), 64, None)
    assert is_ready(fake.url)
    with pytest.raises(ServerRefusedError, match="404 no such model"):
        discover_model(f"{fake.url}/v2/models/other")


def test_outputs_keep_row_order_across_requests(fake: Fake) -> None:
    x = np.arange(4 * 150, dtype=np.float32).reshape(150, 4)
    response = predict(discover_model(fake.url), {"x": x}, rows_per_request=7, parameters={"return_members": True})
    assert response.outputs["y"].tolist() == x.sum(axis=1, keepdims=True).tolist()
    assert sum(fake.rows_seen) == 150
    assert max(fake.rows_seen) == 7
    assert fake.parameters_seen[0]["return_members"] is True


def test_requests_respect_server_row_limit(fake: Fake) -> None:
    predict(discover_model(fake.url), {"x": np.ones((100, 4), np.float32)}, rows_per_request=1000, parameters={})
    assert sorted(fake.rows_seen) == [36, 64]


def test_slow_model_or_large_rows_get_small_requests(fake: Fake) -> None:
    slow = replace(discover_model(fake.url), predicted_rows_per_second=8.0)
    predict(slow, {"x": np.ones((20, 4), np.float32)}, rows_per_request=256, parameters={})
    assert max(fake.rows_seen) / 8 < 1
    large = [slice(0, 1), slice(1, 2)]
    assert split_rows(server(X), {"x": np.zeros((2, 3000, 2000, 3), np.uint8)}, 2, 256, 4) == large


def test_ragged_rows_are_grouped_by_shape_and_reordered(fake: Fake) -> None:
    rows = np.empty(5, object)
    for place, size in enumerate((2, 3, 2, 1, 3)):
        rows[place] = np.full(size, 10**place, np.float32)
    any_size = replace(discover_model(fake.url), inputs=(TensorMetadata("x", Datatype.FP32, (-1,)),))
    response = predict(any_size, {"x": rows}, rows_per_request=256, parameters={})
    assert response.outputs["y"].tolist() == [[2], [30], [200], [1000], [30000]]
    assert sorted(fake.rows_seen) == [1, 2, 2]


def test_json_response_is_decoded(fake: Fake) -> None:
    fake.json_responses = True
    response = predict(discover_model(fake.url), {"x": np.ones((3, 4))}, rows_per_request=2, parameters={})
    assert response.outputs["y"].tolist() == [[4], [4], [4]]


def test_status_503_is_retried(fake: Fake) -> None:
    fake.rejections = 5
    response = predict(discover_model(fake.url), {"x": np.ones((3, 4))}, rows_per_request=1, parameters={})
    assert response.outputs["y"].tolist() == [[4], [4], [4]]


def test_server_error_message_is_reported(fake: Fake) -> None:
    fake.fail_with = (500, b'{"error": "member cnn failed"}')
    with pytest.raises(ServerRefusedError, match="500 member cnn failed"):
        predict(discover_model(fake.url), {"x": np.ones((3, 4))}, rows_per_request=1, parameters={})
    with pytest.raises(ServerRefusedError, match="500 member cnn failed"):
        generate_load(discover_model(fake.url), LoadOptions(2, 1, 0.2))


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b'{"outputs": [{"name": "y"}]}', b"\xff"])
def test_malformed_response_is_rejected(fake: Fake, body: bytes) -> None:
    fake.fail_with = (200, body)
    with pytest.raises(ServerRefusedError, match="Open Inference Protocol"):
        predict(discover_model(fake.url), {"x": np.ones((1, 4))}, rows_per_request=1, parameters={})


def test_load_test_counts_only_the_measurement_window(fake: Fake, monkeypatch: pytest.MonkeyPatch) -> None:
    use_response_clock(monkeypatch)
    fake.rejections = 1
    result = generate_load(discover_model(fake.url), LoadOptions(connections=2, rows=3, seconds=0.5))
    assert result.requests == 0.5 * RESPONSES_PER_SECOND < len(fake.rows_seen)
    assert set(fake.rows_seen) == {3}
    assert len(fake.tensors_seen) == 8  # a cascade needs varied rows
    assert result.rejected == 1
    assert result.rows_per_second == result.requests * 3 / 0.5
    document = result.document()
    assert 0 < document["latencyMs"]["p50"] <= document["latencyMs"]["p95"] <= document["latencyMs"]["p99"]
    assert json.loads(json.dumps(document)) == document


def test_unreachable_server_is_reported(closed_url: str) -> None:
    with pytest.raises(ServerUnreachableError, match="cannot connect to http://127"):
        discover_model(closed_url)
    assert not is_ready(closed_url)


def run_against(response: bytes) -> Exception:
    """Return the error of a request to a server that sends these bytes and closes the connection."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(response)
        await writer.drain()
        writer.close()

    async def run() -> Exception:
        listener = await asyncio.start_server(respond, "127.0.0.1", 0)
        async with listener:
            connection = await connect(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
            with pytest.raises(Exception) as caught:
                await asyncio.wait_for(connection.request(b"GET / HTTP/1.1\r\n\r\n"), 10)
            connection.close()
            return caught.value

    return asyncio.run(run())


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"HTTP/1.1 200 OK\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
    ],
)
def test_closed_connection_raises_unreachable(response: bytes) -> None:
    assert isinstance(run_against(response), ServerUnreachableError)


@pytest.mark.parametrize(
    "response",
    [
        b"SSH-2.0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n",
        b"HTTP/1.1 200 OK\r\nLong: " + b"x" * 70_000,
    ],
    ids=["other protocol", "bad chunk", "endless header"],
)
def test_non_http_response_is_rejected(response: bytes) -> None:
    assert isinstance(run_against(response), ServerRefusedError)


datatypes = st.sampled_from([datatype for datatype in Datatype if datatype not in (Datatype.BYTES, Datatype.BF16)])


@settings(deadline=None)
@given(datatypes, st.lists(st.integers(1, 4), max_size=3), st.integers(1, 5), st.randoms(use_true_random=False))
def test_any_numeric_tensor_round_trips(datatype: Datatype, shape: list[int], rows: int, random: Any) -> None:
    count = rows * int(np.prod(shape)) * datatype.itemsize
    raw = bytes(random.randrange(2 if datatype is Datatype.BOOL else 256) for _ in range(count))
    array = np.frombuffer(raw, datatype.numpy).reshape(rows, *shape)
    request = encode_request(server(TensorMetadata("x", datatype, tuple(shape))), {"x": array}, slice(None), {})
    head, _, body = request.partition(b"\r\n\r\n")
    fields = dict(line.split(": ") for line in head.decode().split("\r\n")[1:])
    at = int(fields["Inference-Header-Content-Length"])
    assert int(fields["Content-Length"]) == len(body)
    response = json.dumps({"outputs": json.loads(body[:at])["inputs"]}).encode()
    decoded = decode_response(response + body[at:], len(response)).outputs["x"]
    assert decoded.dtype == array.dtype
    assert decoded.tobytes() == array.tobytes()
    assert decoded.shape == array.shape


texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=9)


@settings(deadline=None)
@given(st.lists(st.tuples(texts, texts), min_size=1, max_size=5), st.integers(0, 0xFF7F))
def test_text_and_bf16_round_trip(rows: list[tuple[str, str]], half: int) -> None:
    tensors = (TensorMetadata("x", Datatype.BYTES, (2,)), TensorMetadata("n", Datatype.BF16, ()))
    number = np.array([half << 16], np.uint32).view(np.float32)
    given = {"x": np.array(rows, object), "n": np.repeat(number, len(rows))}
    body = encode_request(server(*tensors), given, slice(None), {}).partition(b"\r\n\r\n")[2]
    head, tail = json.JSONDecoder().raw_decode(body.decode("latin-1"))
    response = json.dumps({"outputs": head["inputs"]}).encode()
    decoded = decode_response(response + body[tail:], len(response)).outputs
    assert decoded["x"].tolist() == [list(row) for row in rows]
    np.testing.assert_array_equal(decoded["n"], given["n"])


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": np.ones((2, 3))}, r"data 'x': got shape \[2, 3\], expected \['rows', 4\]"),
        ({"x": np.ones(4)}, r"data 'x': got shape \[4\]"),
        ({"x": np.ones((0, 4))}, r"got \[0\] rows"),
        ({"x": np.ones((2, 4), complex)}, r"data 'x': got complex128, expected FP32"),
        ({"x": np.array([["a"] * 4])}, r"data 'x': got <U1, expected FP32"),
        ({"x": np.ones((2, 4)), "z": np.ones(2)}, r"data: got x, z, expected the inputs of 'm': x"),
        ({}, r"data: got nothing, expected"),
    ],
)
def test_mismatched_input_error_names_the_problem(arrays: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        validate_inputs(server(X), arrays)


def test_single_array_needs_no_name() -> None:
    arrays, rows = validate_inputs(server(X), {"": np.ones((2, 4), np.int64)})
    assert rows == 2
    assert arrays["x"].dtype == np.dtype(np.float32)


@pytest.mark.parametrize("datatype", [d for d in Datatype if np.dtype(d.numpy).kind in "iu"])
def test_integers_are_cast_up_to_datatype_limits(datatype: Datatype, tmp_path: Path) -> None:
    limits = np.iinfo(datatype.numpy)
    for end in (int(limits.min), int(limits.max)):
        (tmp_path / "ids.json").write_text(json.dumps([[end]]))
        arrays, _ = validate_inputs(server(TensorMetadata("ids", datatype, (1,))), read_rows(tmp_path / "ids.json"))
        assert arrays["ids"].dtype == np.dtype(datatype.numpy)
        assert arrays["ids"].tolist() == [[end]]


@pytest.mark.parametrize(
    ("datatype", "array", "message"),
    [
        (Datatype.INT8, np.array([[1], [300]]), r"data 'ids': got 300 in row 1, expected INT8 \(-128 to 127\)"),
        (Datatype.UINT8, np.array([[-1]], np.int8), r"data 'ids': got -1 in row 0, expected UINT8 \(0 to 255\)"),
        (Datatype.UINT64, np.array([[-1]]), r"got -1 in row 0, expected UINT64"),
        (Datatype.INT64, np.array([[2**63]], np.uint64), r"got 9223372036854775808 in row 0, expected INT64"),
        (Datatype.FP16, np.array([[1.0], [1e6]]), r"got 1000000.0 in row 1, expected FP16 \(-65504"),
        (Datatype.UINT8, np.array([[1.0]]), r"data 'ids': got float64, expected UINT8 \(uint8\)"),
    ],
)
def test_lossy_cast_is_rejected(datatype: Datatype, array: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        validate_inputs(server(TensorMetadata("ids", datatype, (1,))), {"ids": array})


@pytest.mark.parametrize(("longest", "length"), [(None, 16), (5, 5), (1024, 16)])
def test_random_rows_respect_max_length(longest: int | None, length: int) -> None:
    rows = random_rows(server(TensorMetadata("ids", Datatype.INT64, (-1, 3), longest)), 2)
    assert rows["ids"].shape == (2, length, 3)


def test_inputs_need_equal_row_counts() -> None:
    pair = server(X, TensorMetadata("ids", Datatype.INT64, (-1,)))
    validate_inputs(pair, {"x": np.ones((2, 4)), "ids": np.ones((2, 7), int)})
    with pytest.raises(DataError, match=r"got \[2, 3\] rows"):
        validate_inputs(pair, {"x": np.ones((2, 4)), "ids": np.ones((3, 7), int)})
    with pytest.raises(DataError, match="data 'ids': got float64, expected INT64"):
        validate_inputs(pair, {"x": np.ones((2, 4)), "ids": np.ones((2, 7))})


def test_rows_are_read_from_npy_npz_and_json(tmp_path: Path) -> None:
    x = np.ones((2, 4), np.float32)
    np.save(tmp_path / "a.npy", x)
    np.savez(tmp_path / "a.npz", x=x)
    (tmp_path / "a.json").write_text(json.dumps(x.tolist()))
    (tmp_path / "b.json").write_text(json.dumps({"x": x.tolist()}))
    for name in ("a.npy", "a.npz", "a.json", "b.json"):
        np.testing.assert_array_equal(validate_inputs(server(X), read_rows(tmp_path / name))[0]["x"], x)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.json", b"{"),
        ("a.npy", b"no"),
        ("a.npz", b"PK\x03\x04 no"),
        ("a.npy", b""),
        ("a.csv", b"1,2"),
    ],
)
def test_malformed_files_are_rejected(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=name):
        read_rows(tmp_path / name)


def test_row_of_another_length_is_rejected_by_a_fixed_input(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text("[[1, 2, 3, 4], [5]]")
    with pytest.raises(DataError, match=r"data 'x': got shape \[1, 1\]"):
        validate_inputs(server(X), read_rows(tmp_path / "a.json"))


def test_pickled_rows_are_never_loaded(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", np.array([{}], object), allow_pickle=True)
    with pytest.raises(DataError, match=r"a\.npy"):
        read_rows(tmp_path / "a.npy")


def test_bench_suggests_data_if_synthetic_rows_fail(fake: Fake, monkeypatch: pytest.MonkeyPatch) -> None:
    notes: list[str] = []
    monkeypatch.setattr("ensemblectl.running.local.benchmark.note", notes.append)
    fake.fail_with = (500, b'{"error": "no such customer"}')
    with pytest.raises(ServerRefusedError, match="no such customer"):
        benchmark_server(discover_model(fake.url), LoadOptions(1, 1, 0.2))
    assert "--data" in notes[0]
