"""Inference gives the same responses and errors on both HTTP lanes."""

from __future__ import annotations

import gzip
import json
import zlib
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from ensemble_runtime.config import Datatype
from ensemble_runtime.util.wire_elements import ENCODED_TYPES, encode_elements

X = {"name": "x", "shape": [2, 4], "datatype": "FP32"}
VALUES = np.arange(8, dtype="<f4").reshape(2, 4)
AS_JSON = {"inputs": [X | {"data": VALUES.tolist()}]}
AS_BINARY = {"inputs": [X | {"parameters": {"binary_data_size": 32}}]}
SIGNALS = ("variance", "predictive_entropy", "mutual_information", "vote_margin")

mirrored = settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


def with_parameters(**parameters: Any) -> dict[str, Any]:
    return AS_JSON | {"parameters": parameters}


def test_lane_fixture_selects_the_lane(served: Any, lane: str) -> None:
    """Only aiohttp sets a Server header."""
    response = served.post_json(AS_JSON, lane)
    assert ("aiohttp" in response.headers.get("server", "")) == (lane == "aiohttp")


def test_json_request_gets_json_response(served: Any, lane: str) -> None:
    response = served.post_json(AS_JSON | {"id": "17"}, lane)
    assert response.status == 200
    assert response.headers["content-type"] == "application/json"
    assert response.json == {
        "model_name": "digits",
        "model_version": "3",
        "id": "17",
        "outputs": [{"name": "y", "shape": [2, 4], "datatype": "FP32", "data": (VALUES + 1).ravel().tolist()}],
    }


def test_binary_request_gets_binary_response(served: Any, lane: str) -> None:
    for _ in range(3):
        document = AS_BINARY | {"parameters": {"binary_data_output": True}}
        response = served.post_binary(document, VALUES.tobytes(), lane)
        assert response.status == 200
        assert response.headers["content-type"] == "application/octet-stream"
        (output,) = response.json["outputs"]
        assert output == {"name": "y", "shape": [2, 4], "datatype": "FP32", "parameters": {"binary_data_size": 32}}
        assert "id" not in response.json
        np.testing.assert_array_equal(np.frombuffer(response.tensors, "<f4"), (VALUES + 1).ravel())


def test_versioned_path_is_served(served: Any, lane: str) -> None:
    body = json.dumps(AS_JSON).encode()
    assert served.post(body, lane, path="/v2/models/digits/versions/3/infer").status == 200


def test_raw_body_is_one_row_with_binary_output(served: Any, lane: str) -> None:
    response = served.post(VALUES[1].tobytes(), lane, Inference_Header_Content_Length=0)
    assert response.status == 200
    assert response.json["outputs"][0]["shape"] == [1, 4]
    np.testing.assert_array_equal(np.frombuffer(response.tensors, "<f4"), VALUES[1] + 1)


@pytest.fixture
def mirror(start: Any) -> Any:
    """An identity ensemble with variable-shape inputs of every datatype."""
    tensors = [
        {"name": f"x{kind}", "datatype": kind.value, "shape": [-1] * (i % 3), "maxLength": 4}
        for i, kind in enumerate(Datatype)
    ]
    return start(tensors=tensors, members=["a"])


def draw_array(data: st.DataObject, datatype: Datatype, shape: tuple[int, ...]) -> np.ndarray[Any, Any]:
    """Draw an array in the arena format of `datatype`."""
    if datatype is Datatype.BYTES:
        letters = st.characters(codec="utf-8", exclude_characters="\0")
        return data.draw(npst.arrays("S32", shape, elements=st.text(letters, max_size=8).map(str.encode)))
    elements = npst.from_dtype(np.dtype(datatype.numpy), allow_nan=False, allow_infinity=False)
    if datatype is Datatype.BF16:
        elements = st.integers(-256, 256).map(float)
    return data.draw(npst.arrays(datatype.numpy, shape, elements=elements))


@mirrored
@given(data=st.data())
def test_all_datatypes_and_shapes_round_trip(mirror: Any, data: st.DataObject) -> None:
    served = mirror
    rows = data.draw(st.integers(1, 5))
    tensors, blobs, expected = [], [], {}
    for spec in data.draw(st.permutations(served.config.inputs)):
        shape = (rows, *(data.draw(st.integers(1, 4)) for _ in spec.shape))
        array, coded = draw_array(data, spec.datatype, shape), spec.datatype in ENCODED_TYPES
        entry: dict[str, Any] = {"name": spec.name, "shape": shape, "datatype": spec.datatype.value}
        if data.draw(st.booleans()):
            blobs.append(encode_elements(array) if coded else array.tobytes())
            entry["parameters"] = {"binary_data_size": len(blobs[-1])}
        else:
            declared = np.char.decode(array, "utf-8") if spec.text else array
            entry["data"] = (declared if data.draw(st.booleans()) else declared.ravel()).tolist()
        tensors.append(entry)
        expected[spec.name.replace("x", "y")] = array
    requested = data.draw(st.lists(st.sampled_from(sorted(expected)), min_size=1, unique=True))
    outputs = [{"name": name, "parameters": {"binary_data": data.draw(st.booleans())}} for name in requested]
    response = served.post_binary(
        {"inputs": tensors, "outputs": outputs}, b"".join(blobs), data.draw(st.sampled_from(["fast", "aiohttp"]))
    )
    assert response.status == 200, response.body
    assert [output["name"] for output in response.json["outputs"]] == requested
    at = 0
    for output in response.json["outputs"]:
        array, coded = expected[output["name"]], output["datatype"] in ENCODED_TYPES
        if size := output.get("parameters", {}).get("binary_data_size"):
            raw = response.tensors[at : at + size]
            at += size
            if coded:
                assert raw == encode_elements(array)
                continue
            found = np.frombuffer(raw, array.dtype)
        elif output["datatype"] == "BYTES":
            found = np.array([text.encode() for text in output["data"]], array.dtype)
        else:
            found = np.array(output["data"], array.dtype)
        np.testing.assert_array_equal(found.reshape(output["shape"]), array)
    if "inference-header-content-length" in response.headers:
        assert at == len(response.tensors)


def test_member_outputs_are_returned_on_request(served: Any, lane: str) -> None:
    outputs = [{"name": "y@c", "parameters": {"binary_data": True}}, {"name": "y"}]
    response = served.post_json(AS_JSON | {"outputs": outputs}, lane)
    assert [output["name"] for output in response.json["outputs"]] == ["y@c", "y"]
    np.testing.assert_array_equal(np.frombuffer(response.tensors, "<f4"), (VALUES + 2).ravel())
    response = served.post_json(with_parameters(return_members=True), lane)
    data = {output["name"]: output["data"] for output in response.json["outputs"]}
    assert list(data) == ["y", "y@a", "y@b", "y@c"]
    assert data["y@b"] == (VALUES + 1).ravel().tolist()


def test_disagreement_is_returned_on_request(served: Any, lane: str) -> None:
    response = served.post_json(with_parameters(disagreement=True), lane)
    outputs = response.json["outputs"]
    assert [output["name"] for output in outputs] == ["y", *(f"disagreement.{signal}" for signal in SIGNALS)]
    assert outputs[4] == {
        "name": "disagreement.vote_margin", "shape": [2], "datatype": "FP32", "data": [1.5, 1.5]
    }  # fmt: skip
    assert served.pipeline.seen[-1].disagreement


def test_options_reach_the_pipeline(served: Any, lane: str) -> None:
    served.post_json(with_parameters(priority=1, timeout=2_000_000, min_members=2, deadline=1500), lane)
    options = served.pipeline.seen[-1]
    assert (options.priority, options.timeout, options.min_members, options.deadline) == (1, 2, 2, 1.5)
    assert not options.disagreement


def test_partial_response_lists_missing_members(served: Any, lane: str) -> None:
    served.pipeline.delays["c"] = 30
    served.pipeline.failing["b"] = "out of memory"
    response = served.post_json(with_parameters(min_members=1, deadline=30, return_members=True), lane)
    assert response.status == 200
    assert response.json["parameters"] == {
        "partial": True,
        "members_used": "a",
        "members_missing": "c: deadline passed; b: out of memory",
    }
    assert [output["name"] for output in response.json["outputs"]] == ["y", "y@a"]
    assert response.json["outputs"][0]["data"] == VALUES.ravel().tolist()


def test_configured_quorum_applies_by_default(start: Any, lane: str) -> None:
    served = start(serving={"quorum": {"minMembers": 2, "deadlineMs": 30}})
    served.pipeline.delays["c"] = 30
    document = AS_BINARY | {"parameters": {"binary_data_output": True}}
    response = served.post_binary(document, VALUES.tobytes(), lane)
    assert response.json["parameters"]["members_used"] == "a,b"
    np.testing.assert_array_equal(np.frombuffer(response.tensors, "<f4"), (VALUES + 0.5).ravel())


def test_nan_in_json_output_reports_the_row(served: Any, lane: str) -> None:
    for data, status in (([1, 2, 3, 4, 5, None, 7, 8], 400), ([1, 2, 3, 4, 5, 6, 7, 8], 200)):
        response = served.post_json({"id": "null", "inputs": [X | {"shape": [2, 4], "data": data}]}, lane)
        assert response.status == status
        assert status == 200 or "'y' is NaN for row 1" in response.json["error"]


def test_member_failure_names_the_member(served: Any, lane: str) -> None:
    served.pipeline.failing["b"] = "wrong shape"
    response = served.post_json(AS_JSON, lane)
    assert response.status == 500
    assert response.json["error"].startswith("members failed: b: wrong shape; the server log has request ID ")
    served.pipeline.failing["b"] = "raised an error (a private text)"
    assert "private" not in served.post_json(AS_JSON, lane).json["error"]
    served.pipeline.failing.clear()
    assert served.post_json(AS_JSON, lane).status == 200


def test_timeout_names_missing_members(served: Any, lane: str) -> None:
    served.pipeline.delays["c"] = 30
    response = served.post_json(with_parameters(timeout=20_000), lane)
    assert (response.status, response.json) == (504, {"error": "timed out; missing members: c: deadline passed"})


def test_full_pipeline_returns_503_with_retry_after(start: Any, lane: str) -> None:
    served = start(serving={"timeoutMs": 300})
    served.pipeline.has_capacity = False
    for response in (served.post_json(AS_JSON, lane), served.post_binary(AS_BINARY, VALUES.tobytes(), lane)):
        assert (response.status, response.headers["retry-after"]) == (503, "3")
        assert response.json == {"error": "the queue is full"}


def test_request_before_readiness_returns_503(served: Any, lane: str) -> None:
    served.pipeline.reason = "no worker for c"
    response = served.post_json(AS_JSON, lane)
    assert (response.status, response.json) == (503, {"error": "model 'digits' is not ready: no worker for c"})
    assert "retry-after" in response.headers
    served.pipeline.reason = ""
    assert served.post_json(AS_JSON, lane).status == 200


def test_too_many_rows_return_400(served: Any, lane: str) -> None:
    response = served.post_json({"inputs": [X | {"shape": [65, 4], "data": [0] * 260}]}, lane)
    assert (response.status, response.json) == (
        400,
        {"error": "inputs[0].shape: expected at most 64 rows, got 65; send several requests"},
    )


BINARY_FAULTS = [
    (32, 31, None, "add up to 32 bytes, but 31 follow the JSON"),
    (32, 33, None, "add up to 32 bytes, but 33 follow the JSON"),
    (31, 31, None, "binary_data_size: expected 32 bytes"),
    (32, 32, "seven", "Inference-Header-Content-Length: expected"),
    (32, 32, -1, "Inference-Header-Content-Length: expected"),
    (32, 32, 100_000, "Inference-Header-Content-Length: expected"),
    (32, 32, 3, "not valid JSON"),
    (32, 32, 0, "expected one row of input 'x'"),
]


@pytest.mark.parametrize(("declared", "sent", "header", "message"), BINARY_FAULTS)
def test_binary_size_mismatch_returns_400(
    served: Any, lane: str, declared: int, sent: int, header: object, message: str
) -> None:
    document = {"inputs": [X | {"parameters": {"binary_data_size": declared}}]}
    extra = {} if header is None else {"Inference_Header_Content_Length": header}
    response = served.post_binary(document, bytes(sent), lane, **extra)
    assert response.status == 400
    assert message in response.json["error"]


@pytest.mark.parametrize(("sent", "message"), [(31, "fewer bytes"), (33, "more bytes")])
def test_compressed_size_mismatch_returns_400(served: Any, sent: int, message: str) -> None:
    header = json.dumps(AS_BINARY).encode()
    body = gzip.compress(header + bytes(sent))
    response = served.post(body, "aiohttp", Content_Encoding="gzip", Inference_Header_Content_Length=len(header))
    assert response.status == 400 and message in response.json["error"]


def test_bool_bytes_must_be_zero_or_one(start: Any, lane: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "BOOL", "shape": [2]}])
    document = {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "BOOL", "parameters": {"binary_data_size": 2}}]}
    response = served.post_binary(document, b"\0\2", lane)
    assert (response.status, response.json) == (400, {"error": "inputs: the bytes of BOOL input 'x' must be 0 or 1"})
    assert served.post_binary(document, b"\0\1", lane).json["outputs"][0]["data"] == [False, True]


def test_invalid_json_keeps_connection_open(served: Any, lane: str) -> None:
    good = json.dumps(AS_JSON).encode()
    with served.wire() as wire:
        for body, status in ((b"{", 400), (good, 200), (b"[]", 400), (b'{"inputs": []}', 400), (good, 200)):
            wire.send(served.head(body, lane) + body)
            response = wire.receive()
            assert response is not None and response.status == status
            assert status == 200 or response.json["error"]


def test_oversized_body_returns_413(start: Any, lane: str) -> None:
    served = start(serving={"maxBodyMib": 1})
    with served.wire() as wire:
        wire.send(served.head(bytes((1 << 20) + 1), lane))
        response = wire.receive()
    assert response is not None and response.status == 413
    assert "larger than 1048576 bytes" in response.json["error"]


@pytest.mark.parametrize("coding", ["gzip", "deflate"])
def test_oversized_decompressed_body_returns_413(start: Any, coding: str) -> None:
    served = start(serving={"maxBodyMib": 1})
    bomb = b" " * (200 << 20)
    body = gzip.compress(bomb, 1) if coding == "gzip" else zlib.compress(bomb, 1)
    response = served.post(body, "aiohttp", Content_Encoding=coding)
    assert response.status == 413
    body = json.dumps(AS_JSON).encode()
    assert served.post(gzip.compress(body), "aiohttp", Content_Encoding="gzip").status == 200


def test_oversized_decompressed_tensors_return_413(start: Any) -> None:
    served = start(serving={"maxBodyMib": 1}, tensors=[{"name": "x", "datatype": "UINT8", "shape": [1 << 19]}])
    tensor = {"name": "x", "shape": [3, 1 << 19], "datatype": "UINT8", "parameters": {"binary_data_size": 3 << 19}}
    header = json.dumps({"inputs": [tensor]}).encode()
    body = gzip.compress(header + bytes(3 << 19))
    response = served.post(body, Content_Encoding="gzip", Inference_Header_Content_Length=len(header))
    assert response.status == 413


def test_chunked_body_is_served_and_bounded(start: Any) -> None:
    served = start(serving={"maxBodyMib": 1})
    body = json.dumps(AS_JSON).encode()
    head = f"POST {served.path} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
    assert served.exchange(head + b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)).status == 200
    chunk = b"10000\r\n" + b" " * 65536 + b"\r\n"
    with served.wire() as wire:
        wire.send(head + chunk * 17)
        response = wire.receive()
    assert response is not None and response.status == 413


@pytest.mark.parametrize("coding", ["br", "gzip, gzip", "x" * 200])
def test_unknown_content_encoding_returns_415(served: Any, coding: str) -> None:
    response = served.post(b"body", Content_Encoding=coding)
    assert response.status == 415
    assert "expected gzip or deflate" in response.json["error"]


@pytest.mark.parametrize("coding", ["gzip", "deflate"])
def test_corrupt_compressed_body_returns_400(served: Any, coding: str) -> None:
    response = served.post(b"this is no compressed body at all", Content_Encoding=coding)
    assert response.status == 400
    assert "cannot be read" in response.json["error"]


@pytest.mark.parametrize("rows", [8, 64])
@pytest.mark.parametrize("coding", ["gzip", "deflate"])
def test_large_response_is_compressed_on_request(start: Any, lane: str, coding: str, rows: int) -> None:
    """8 rows are compressed on the event loop, and 64 in a thread."""
    served = start(tensors=[{"name": "x", "datatype": "FP32", "shape": [512]}])
    values = np.random.default_rng(0).random((rows, 512), np.float32)
    document = {
        "inputs": [X | {"shape": [rows, 512], "parameters": {"binary_data_size": values.nbytes}}],
        "parameters": {"binary_data_output": True},
    }
    response = served.post_binary(document, values.tobytes(), lane, Accept_Encoding=coding)
    assert response.headers["content-encoding"] == coding
    size = int(response.headers["inference-header-content-length"])
    body = gzip.decompress(response.body) if coding == "gzip" else zlib.decompress(response.body)
    np.testing.assert_allclose(np.frombuffer(body[size:], "<f4"), (values + 1).ravel(), rtol=1e-6)


def test_small_response_is_not_compressed(served: Any, lane: str) -> None:
    response = served.post_json(AS_JSON, lane, Accept_Encoding="gzip")
    assert response.status == 200 and "content-encoding" not in response.headers


def test_large_json_is_decoded_and_validated(start: Any, lane: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "FP32", "shape": [4096]}])
    values = np.random.default_rng(0).random((16, 4096), np.float32)
    tensor = X | {"shape": [16, 4096]}
    response = served.post_json({"inputs": [tensor | {"data": values.tolist()}]}, lane)
    assert response.status == 200
    np.testing.assert_allclose(response.json["outputs"][0]["data"], (values + 1).ravel(), rtol=1e-6)
    response = served.post_json({"inputs": [tensor | {"data": ["wrong"] * values.size}]}, lane)
    assert response.status == 400 and "found a string" in response.json["error"]


def test_large_json_header_precedes_binary_tensors(start: Any, lane: str) -> None:
    tensors = [{"name": n, "datatype": "FP32", "shape": [s]} for n, s in (("x0", 16384), ("x1", 4))]
    served = start(tensors=tensors, members=["a"])
    values = np.random.default_rng(0).random((1, 16384), np.float32)
    document = {
        "inputs": [
            {"name": "x1", "shape": [1, 4], "datatype": "FP32", "parameters": {"binary_data_size": 16}},
            {"name": "x0", "shape": [1, 16384], "datatype": "FP32", "data": values.tolist()},
        ],
        "outputs": [{"name": "y1"}, {"name": "y0"}],
    }
    response = served.post_binary(document, VALUES[1].tobytes(), lane)
    first, second = response.json["outputs"]
    assert first["data"] == VALUES[1].tolist()
    np.testing.assert_allclose(second["data"], values.ravel(), rtol=1e-6)


def test_class_names_are_returned_on_request(start: Any, lane: str) -> None:
    classes = ["tench, Tinca tinca", "cat", "dog", "é"]
    served = start(outputs=[{"name": "y", "datatype": "FP32", "shape": [4], "classes": classes}])
    plain = served.post_json(AS_JSON, lane).json["outputs"][0]
    assert "parameters" not in plain
    requested = {"classes": True, "return_members": True, "disagreement": True}
    y, *others = served.post_json(with_parameters(**requested), lane).json["outputs"]
    assert json.loads(y["parameters"]["classes"]) == classes and y["data"] == plain["data"]
    assert [output["name"] for output in others if "parameters" in output] == ["y@a", "y@b", "y@c"]
    document = AS_BINARY | {"parameters": {"classes": True, "binary_data_output": True}}
    parameters = served.post_binary(document, VALUES.tobytes(), lane).json["outputs"][0]["parameters"]
    assert parameters == {"binary_data_size": 32, "classes": y["parameters"]["classes"]}
    facts = served.get("/v2/models/digits/config").json["parameters"]
    assert facts["classes.y"] == {"string_value": y["parameters"]["classes"]}
    assert (
        "parameters.classes: expected true or false"
        in served.post_json(with_parameters(classes="y"), lane).json["error"]
    )


def test_classes_parameter_is_ignored_without_class_names(served: Any, lane: str) -> None:
    assert served.post_json(with_parameters(classes=True), lane).json == served.post_json(AS_JSON, lane).json


@pytest.mark.parametrize("binary", [True, False])
def test_undefined_geometric_mean_returns_500(start: Any, lane: str, binary: bool) -> None:
    served = start(combination={"rule": "GeometricMean", "predictions": "Values"})
    for value, status in ((2.0, 200), (None, 500)):
        tensor = X | {"shape": [1, 4], "data": [1.0, value, 1.0, 1.0]}
        response = served.post_json({"inputs": [tensor], "parameters": {"binary_data_output": binary}}, lane)
        assert response.status == status
    assert "non-negative" in response.json["error"]
