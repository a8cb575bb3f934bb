"""Requests to an ensemble with transforms: files, optional outputs, results of varying shape, errors and progress."""

from __future__ import annotations

import gzip
import json
import random
import struct
import subprocess
import time
import weakref
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc as triton_grpc
import tritonclient.http as triton_http
from tritonclient.utils import InferenceServerException

from ensemble_runtime.server.dispatch.port import InferenceOutcome, OutcomeKind, TransformWorkerStatus
from ensemble_runtime.server.gateway.admission import LargeBodyBuffer
from ensemble_runtime.server.gateway.items import encoder, parser
from ensemble_runtime.util.wire_elements import decode_texts, encode_texts
from support.testbed.processes import free_ports, wait_for

Start = Callable[..., Any]
V1_PATH = "/v1/models/digits:predict"
PHOTO = {"name": "image", "datatype": "UINT8", "shape": [-1, -1, 3], "maxLength": 65535, "mediaTypes": ["image/jpeg"]}
BOXES = {"name": "boxes", "datatype": "FP32", "shape": [-1, 6]}
MASK = {"name": "mask", "datatype": "UINT8", "shape": [-1, -1], "onRequest": True}
SCAN = {"name": "scan", "datatype": "BYTES", "shape": [], "mediaTypes": ["application/gzip"]}
REVERSED = SCAN | {"name": "reversed"}
DOUBLED = {"name": "doubled", "datatype": "BYTES", "shape": [], "mediaTypes": ["text/plain"], "onRequest": True}
FILE = b"\x1f\x8b,\x00\xff no text\x00\x00"
"""It starts like gzip, is not UTF-8, and ends in zeros."""


def detect(item: dict[str, Any]) -> dict[str, Any] | InferenceOutcome:
    """Return a box for each byte of a file but its first, or the red channel of pixels as the mask."""
    image = item["image"]
    if not isinstance(image, bytes):
        return {"boxes": np.zeros((0, 6), np.float32), "mask": image[..., 0]}
    failures = {b"bad": OutcomeKind.BAD_ITEM, b"huge": OutcomeKind.ITEM_TOO_LARGE, b"bug": OutcomeKind.TRANSFORM_FAILED}
    if image in failures:
        return InferenceOutcome(failures[image], {}, message="the cause")
    values = np.frombuffer(image[1:], np.uint8).astype(np.float32)
    return {"boxes": np.repeat(values[:, None], 6, axis=1), "mask": np.ones((image[0], len(values)), np.uint8)}


def segment(item: dict[str, Any]) -> dict[str, Any]:
    return {"reversed": item["scan"][::-1], "doubled": item["scan"] * 2}


@pytest.fixture
def photos(start_items: Start) -> Any:
    return start_items([PHOTO], [BOXES, MASK], detect)


@pytest.fixture
def scans(start_items: Start) -> Any:
    return start_items([SCAN], [REVERSED, DOUBLED], segment)


def describe_files(name: str, files: list[bytes], **fields: Any) -> dict[str, Any]:
    parameters = {"binary_data_size": len(encode_texts(files))}
    return {"inputs": [{"name": name, "datatype": "BYTES", "shape": [len(files)], "parameters": parameters}], **fields}


def post_files(served: Any, files: list[bytes], lane: str = "fast", **fields: Any) -> Any:
    name = served.config.request_signature.inputs[0].name
    return served.post_binary(describe_files(name, files, **fields), encode_texts(files), lane)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_metadata_describes_the_request_signature(photos: Any) -> None:
    metadata = photos.get("/v2/models/digits").json
    assert metadata["inputs"] == [{"name": "image", "datatype": "UINT8", "shape": [-1, -1, -1, 3]}]
    assert [output["name"] for output in metadata["outputs"]] == ["boxes", "mask"]
    config = photos.get("/v2/models/digits/config").json
    parameters = {name: value["string_value"] for name, value in config["parameters"].items()}
    assert [tensor["name"] for tensor in config["input"]] == ["image"]
    assert json.loads(parameters["media_types.image"]) == ["image/jpeg"]
    assert json.loads(parameters["output.mask"])["onRequest"] is True
    assert (parameters["transforms"], parameters["timeout_ms"]) == ("Python", "30000")
    assert parameters["return_members"] == parameters["disagreement"] == "false"
    paths = photos.get("/openapi.json").json["paths"]
    assert "image/jpeg" in paths[photos.path]["post"]["requestBody"]["content"]


def test_body_is_passed_on_as_a_file(photos: Any, lane: str) -> None:
    """The gateway could not decode this JPEG."""
    response = photos.post(b"\xff\xd8\xff", lane)
    assert response.json["outputs"] == [
        {"name": "boxes", "datatype": "FP32", "shape": [1, 2, 6], "data": [216] * 6 + [255] * 6}
    ]


def test_file_may_be_split_at_any_byte(scans: Any, lane: str) -> None:
    headers = scans.head(FILE, lane)
    with scans.wire() as wire:
        for cut in range(len(FILE)):
            wire.send(headers + FILE[:cut])
            time.sleep(0.002)
            wire.send(FILE[cut:])
            assert wire.receive().body == FILE[::-1]


def test_curl_sends_and_receives_a_large_file(scans: Any, tmp_path: Path) -> None:
    scan = b"\x1f\x8b" + b"," * 3_000_000 + random.Random(0).randbytes(3_000_000)
    (tmp_path / "scan.nii.gz").write_bytes(scan)
    command = ["curl", "-sSf", "--noproxy", "*", "--data-binary", "@scan.nii.gz", "-o", "mask", "-w", "%{content_type}"]
    for options in ([], ["-H", "Expect:"], ["-H", "Transfer-Encoding: chunked"], ["--compressed"]):
        arguments = [*command, *options, f"http://{scans.url}{scans.path}"]
        assert subprocess.check_output(arguments, cwd=tmp_path) == b"application/gzip"
        assert (tmp_path / "mask").read_bytes() == scan[::-1]


def test_file_of_known_size_is_received_into_its_lease(scans: Any, lane: str) -> None:
    with scans.wire() as wire:
        wire.send(scans.head(bytes(1000), lane) + FILE)
        wait_until(lambda: scans.pipeline.leases and scans.pipeline.leases[0].inputs[0][4:].startswith(FILE))
    assert scans.idle() and not scans.pipeline.seen


def test_declared_compression_is_removed(scans: Any) -> None:
    assert scans.post(gzip.compress(FILE), Content_Encoding="gzip").body == FILE[::-1]


def test_empty_json_header_marks_a_file_that_looks_like_json(scans: Any, lane: str) -> None:
    response = scans.post(b"{}", lane, Inference_Header_Content_Length=0)
    assert [output["name"] for output in response.json["outputs"]] == ["reversed"]
    assert decode_texts(response.tensors, 1) == [b"}{"]


def test_optional_outputs_are_computed_only_on_request(scans: Any) -> None:
    assert post_files(scans, [FILE]).json["outputs"][0]["name"] == "reversed"
    only = scans.post(FILE, path=f"{scans.path}?output=doubled")
    assert (only.headers["content-type"], only.body) == ("text/plain", FILE * 2)
    both = scans.post(FILE, path=f"{scans.path}?output=doubled,reversed").json["outputs"]
    assert [b64decode(output["data"][0]) for output in both] == [FILE * 2, FILE[::-1]]
    assert [options.outputs for options in scans.pipeline.seen] == [(0,), (1,), (0, 1)]
    unknown = scans.post(FILE, path=f"{scans.path}?output=Doubled")
    assert unknown.status == 400 and "reversed, doubled" in unknown.json["error"]


def test_file_response_reports_missing_members_in_a_header(scans: Any, lane: str) -> None:
    scans.pipeline.outcome = InferenceOutcome(OutcomeKind.PARTIAL, {"b": "raised 'é\r\n'"})
    response = scans.post(FILE, lane)
    parameters = json.loads(response.headers["inference-response-parameters"])
    assert (parameters["partial"], parameters["members_used"], response.body) == (True, "a,c", FILE[::-1])


def test_files_survive_every_format(scans: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoder, "_BASE64_CHUNK_BYTES", 6)
    monkeypatch.setattr(parser, "_BASE64_CHUNK_CHARACTERS", 8)
    generator = random.Random(0)
    for _ in range(20):
        files = [generator.randbytes(generator.randint(1, 40)) for _ in range(generator.randint(1, 4))]
        texts = [b64encode(file).decode() for file in files]
        expected = [file[::-1] for file in files]
        binary = post_files(scans, files, parameters={"binary_data_output": True})
        assert decode_texts(binary.tensors, len(files)) == expected
        tensor = {"name": "scan", "datatype": "BYTES", "shape": [len(files), 1], "data": texts}
        (output,) = scans.post_json({"inputs": [tensor]}).json["outputs"]
        assert (output["shape"], list(map(b64decode, output["data"]))) == ([len(files)], expected)
        objects = [{"b64": text} for text in texts]
        for document, key in (
            ({"instances": objects}, "predictions"),
            ({"instances": [{"scan": value} for value in objects]}, "predictions"),
            ({"inputs": {"scan": objects}}, "outputs"),
        ):
            results = scans.post_json(document, path=V1_PATH).json[key]
            assert [b64decode(result["b64"]) for result in results] == expected


@pytest.mark.parametrize("sizes", [[500_000] * 3, [3 << 20, 5]], ids=["several", "one large"])
def test_json_holds_more_than_a_mebibyte_of_files(scans: Any, sizes: list[int]) -> None:
    generator = random.Random(0)
    files = [generator.randbytes(size) for size in sizes]
    texts = [b64encode(file).decode() for file in files]
    expected = [file[::-1] for file in files]

    tensor = {"name": "scan", "datatype": "BYTES", "shape": [len(files)], "data": texts}
    (output,) = scans.post_json({"inputs": [tensor]}).json["outputs"]
    results = scans.post_json({"instances": [{"b64": text} for text in texts]}, path=V1_PATH).json["predictions"]

    assert list(map(b64decode, output["data"])) == expected
    assert [b64decode(result["b64"]) for result in results] == expected


@pytest.mark.parametrize("text", ["YQ==YQ==", "YWFhY", [], None])
def test_invalid_base64_is_rejected_in_any_chunk(scans: Any, monkeypatch: pytest.MonkeyPatch, text: object) -> None:
    monkeypatch.setattr(parser, "_BASE64_CHUNK_CHARACTERS", 4)
    response = scans.post_json({"inputs": [{"name": "scan", "datatype": "BYTES", "shape": [1], "data": [text]}]})
    assert response.status == 400 and "base64" in response.json["error"]


@pytest.mark.parametrize("has_capacity", [True, False])
def test_json_request_keeps_one_copy_of_a_file_and_none_afterwards(
    scans: Any, monkeypatch: pytest.MonkeyPatch, has_capacity: bool
) -> None:
    bodies: list[weakref.ref[Any]] = []
    files: list[weakref.ref[Any]] = []
    view_body, decode_files = LargeBodyBuffer.view, parser._decode_base64_files

    def watch_body(buffer: LargeBodyBuffer) -> memoryview:
        view = view_body(buffer)
        bodies.append(weakref.ref(view.obj))
        return view

    def watch_files(*arguments: Any) -> Any:
        decoded = decode_files(*arguments)
        files.append(weakref.ref(decoded))
        return decoded

    monkeypatch.setattr(LargeBodyBuffer, "view", watch_body)
    monkeypatch.setattr(parser, "_decode_base64_files", watch_files)
    tensor = {"name": "scan", "datatype": "BYTES", "shape": [1], "data": [b64encode(bytes(4 << 20)).decode()]}
    parameters = {} if has_capacity else {"timeout": 1_000_000}
    scans.pipeline.has_capacity = False

    with closing(HTTPConnection(scans.url)) as connection:
        connection.request("POST", scans.path, json.dumps({"inputs": [tensor], "parameters": parameters}))
        wait_for(lambda: bool(files) and bodies[-1]() is None, "the body of the queued request to be freed", 10)
        scans.pipeline.has_capacity = has_capacity
        response = connection.getresponse()
        response.read()
        assert response.status == (200 if has_capacity else 503)
        wait_for(lambda: files[0]() is None, "the idle connection to free the file", 10)


def test_raw_pixels_pass_through(photos: Any) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (2, 700, 1500, 3), np.uint8)
    tensor = triton_http.InferInput("image", list(pixels.shape), "UINT8").set_data_from_numpy(pixels)
    with triton_http.InferenceServerClient(photos.url) as client:
        result = client.infer("digits", [tensor], outputs=[triton_http.InferRequestedOutput("mask")])
        np.testing.assert_array_equal(result.as_numpy("mask"), pixels[..., 0])
        assert client.infer("digits", [tensor]).get_output("boxes")["shape"] == [2, 0, 6]
    small = pixels[:1, :2, :1].tolist()
    assert photos.post_json({"instances": small}, path=V1_PATH).json == {"predictions": [[]]}


def test_results_of_different_shapes_are_padded_and_described(photos: Any) -> None:
    files = [bytes([3, 7]), bytes([1, 8, 9]), bytes([2])]
    boxes, mask = post_files(photos, files, outputs=[{"name": "boxes"}, {"name": "mask"}]).json["outputs"]
    assert json.loads(boxes["parameters"]["item_shapes"]) == [[1, 6], [2, 6], [0, 6]]
    assert np.reshape(boxes["data"], boxes["shape"])[..., 0].tolist() == [[7, 0], [8, 9], [0, 0]]
    assert json.loads(mask["parameters"]["item_shapes"]) == [[3, 1], [1, 2], [2, 0]]
    assert np.reshape(mask["data"], mask["shape"]).tolist() == [[[1, 0]] * 3, [[1, 1], [0, 0], [0, 0]], [[0, 0]] * 3]
    instances = [{"b64": b64encode(file).decode()} for file in files]
    predictions = photos.post_json({"instances": instances}, path=V1_PATH).json["predictions"]
    assert predictions == [[[7] * 6], [[8] * 6, [9] * 6], []]


def test_padding_is_limited(photos: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoder, "_MAX_PADDING_BYTES", 1000)
    response = post_files(photos, [bytes([200, 1]), bytes([1] * 200)], outputs=[{"name": "mask"}])
    assert response.status == 400 and "'mask'" in response.json["error"]


def test_grpc_carries_files_and_padded_results(start_items: Start) -> None:
    (port,) = free_ports(1)
    served = start_items(
        [SCAN],
        [REVERSED, BOXES],
        lambda item: (
            detect({"image": item["scan"]})
            if item["scan"] == b"bad"
            else segment(item) | detect({"image": item["scan"]})
        ),
        serving={"grpcPort": port},
    )
    served.get("/v2")  # gRPC starts before HTTP

    def make_input(*files: bytes) -> list[Any]:
        return [triton_grpc.InferInput("scan", [len(files)], "BYTES").set_data_from_numpy(np.array(files, object))]

    with triton_grpc.InferenceServerClient(f"127.0.0.1:{port}") as client:
        assert client.get_model_metadata("digits").inputs[0].name == "scan"
        assert client.get_model_config("digits").config.input[0].name == "scan"
        large = FILE * 100_000
        result = client.infer("digits", make_input(FILE, large), outputs=[triton_grpc.InferRequestedOutput("reversed")])
        assert result.as_numpy("reversed").tolist() == [FILE[::-1], large[::-1]]
        result = client.infer("digits", make_input(b"12", b"123"))
        assert result.get_output("boxes").parameters["item_shapes"].string_param == "[[1,6],[2,6]]"
        with pytest.raises(InferenceServerException, match=r"INVALID_ARGUMENT.*item 1: the cause"):
            client.infer("digits", make_input(FILE, b"bad"))


@pytest.mark.parametrize(
    ("file", "status", "reason"), [(b"bad", 400, "invalid"), (b"huge", 413, "invalid"), (b"bug", 500, "internal")]
)
def test_failed_item_is_named(photos: Any, file: bytes, status: int, reason: str) -> None:
    response = post_files(photos, [b"ok", b"ok", file])
    assert response.status == status
    assert response.json["error"].startswith("item 2: ")
    assert ("the cause" in response.json["error"]) == (status != 500)
    assert photos.get("/v2/ensemble/status").json["failed"] == {reason: 1}


def test_wrong_framing_never_reaches_a_transform(photos: Any) -> None:
    document = describe_files("image", [b"12345", b"123"])
    for tensor, problem in (
        (b"12345123" * 2, "expected 2"),
        (encode_texts([b"12345678", b""]), "item 1 is empty"),
        (encode_texts([b"12345"]) + struct.pack("<I", 2) + b"123", "add up to 15"),
    ):
        response = photos.post_binary(document, tensor)
        assert response.status == 400 and problem in response.json["error"]
    assert not photos.pipeline.seen


@pytest.mark.parametrize(
    ("fields", "status", "problem"),
    [
        ({"datatype": "BYTES", "shape": [1], "data": ["no base64"]}, 400, "item 0"),
        ({"datatype": "BYTES", "shape": [2], "data": ["YQ==", 3]}, 400, "item 1"),
        ({"datatype": "BYTES", "shape": [2], "data": ["YQ=="]}, 400, "2 base64 strings"),
        ({"datatype": "BYTES", "shape": [1, 2], "data": ["YQ==", "YQ=="]}, 400, "shape"),
        ({"datatype": "BYTES", "shape": [65], "data": ["YQ=="] * 65}, 400, "at most 64"),
        ({"datatype": "FP32", "shape": [1, 1, 1, 3], "data": [1, 2, 3]}, 400, "datatype"),
        ({"datatype": "UINT8", "shape": [64, 65535, 65535, 3], "data": [1] * 40_000}, 413, "maxBodyMib"),
    ],
)
def test_invalid_tensor_is_rejected(photos: Any, fields: dict[str, Any], status: int, problem: str) -> None:
    response = photos.post_json({"inputs": [{"name": "image", **fields}]})
    assert response.status == status and problem in response.json["error"]


def test_oversized_file_is_rejected_before_its_upload(start_items: Start) -> None:
    served = start_items([SCAN], [REVERSED], segment, serving={"maxBodyMib": 1})
    response = served.exchange(served.head(b"", Content_Length=1 << 30, Expect="100-continue"))
    assert response.status == 413 and not served.pipeline.leases


def test_queued_request_that_can_never_fit_fails_alone(scans: Any) -> None:
    scans.pipeline.has_capacity = False
    scans.pipeline.max_bytes = 100
    with scans.wire() as large, scans.wire() as small:
        large.send(scans.head(FILE * 10) + FILE * 10)
        small.send(scans.head(FILE) + FILE)
        wait_until(lambda: scans.get("/v2/ensemble/load").json["pending"] == 2)
        scans.pipeline.has_capacity = True
        assert (large.receive().status, small.receive().body) == (413, FILE[::-1])


def test_several_inputs_need_tensors(start_items: Start) -> None:
    scale = {"name": "scale", "datatype": "FP32", "shape": []}
    served = start_items([SCAN, scale], [REVERSED], lambda item: {"reversed": item["scan"] * int(item["scale"])})
    response = served.post(FILE)
    assert response.status == 400 and "scan, scale" in response.json["error"]
    document = describe_files("scan", [FILE])
    assert "missing scale" in served.post_binary(document, encode_texts([FILE])).json["error"]
    document["inputs"].append({"name": "scale", "datatype": "FP32", "shape": [1], "data": [3]})
    assert b64decode(served.post_binary(document, encode_texts([FILE])).json["outputs"][0]["data"][0]) == FILE * 3
    document["inputs"][1]["data"] = [float("inf")]
    assert "infinite" in served.post_binary(document, encode_texts([FILE])).json["error"]


def test_file_for_a_float_input_is_not_checked_as_floats(start_items: Start) -> None:
    served = start_items([SCAN | {"datatype": "FP32", "shape": [-1]}], [REVERSED], segment)
    infinity = np.float32("inf").tobytes()
    assert served.post(infinity).body == infinity[::-1]


def test_typed_table_is_read_by_the_request_signature(start_items: Start) -> None:
    table = {
        "name": "table",
        "datatype": "BYTES",
        "shape": [2],
        "columns": ["city", "day"],
        "columnTypes": ["String", "Date"],
    }
    echo = {"name": "echo", "datatype": "BYTES", "shape": [2]}
    served = start_items([table], [echo], lambda item: {"echo": item["table"]})
    records = [{"day": "2024-01-31T00:00:00", "city": "Nîmes", "other": 1}, {"city": None, "day": "2024-02-01"}]
    response = served.post_json({"instances": records}, path=V1_PATH)
    assert response.json["predictions"] == [["Nîmes", "2024-01-31"], ["", "2024-02-01"]]
    response = served.post_json({"instances": [{"city": "Oslo", "day": "soon"}]}, path=V1_PATH)
    assert response.status == 400 and "day" in response.json["error"]
    row = served.post(b"day,city\n2024-01-31,Oslo\n", path="/v2/ensemble/table").json
    assert row["inputs"] == {"table": ["Oslo", "2024-01-31"]}


@pytest.mark.parametrize(
    "fields",
    [
        {"parameters": {"return_members": True}},
        {"parameters": {"disagreement": True}},
        {"outputs": [{"name": "boxes@a"}]},
    ],
)
def test_member_outputs_are_rejected_if_transforms_merge(photos: Any, fields: dict[str, Any]) -> None:
    response = post_files(photos, [b"ok"], **fields)
    assert response.status == 400 and "transforms" in response.json["error"]


def test_member_outputs_work_if_transforms_keep_them(start: Start) -> None:
    served = start(
        tensors=[{"name": "x", "datatype": "UINT8", "shape": [8, 8, 3]}],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [2], "classes": ["cat", "dog"]}],
        transforms=[{"type": "Photo"}],
    )
    served.pipeline.transform = lambda _: {"y": np.array([0.25, 0.75], np.float32)}
    outputs = served.post(FILE, path=f"{served.path}?return_members=true&disagreement=true").json["outputs"]
    data = {output["name"]: output["data"] for output in outputs}
    assert (data["y"], data["y@c"], data["disagreement.variance"]) == ([0.25, 0.75], [2.25, 2.75], [0])
    assert served.post(FILE, path=f"{served.path}?classification=1").json["outputs"][0]["data"] == ["0.750000:1:dog"]


def test_shared_memory_carries_files_in_and_tensors_out(start_items: Start) -> None:
    served = start_items(
        [SCAN],
        [REVERSED, BOXES],
        lambda item: segment(item) | detect({"image": item["scan"]}),
        serving={"sharedMemory": True},
    )
    region = Path(f"/dev/shm/test-items-{served.address[1]}")
    region.write_bytes(encode_texts([b"\x01\x05"]).ljust(64, b"\0"))
    try:
        registration = {"key": f"/{region.name}", "byte_size": 64}
        assert served.post_json(registration, path="/v2/systemsharedmemory/region/r/register").status == 200
        source = {"shared_memory_region": "r", "shared_memory_byte_size": 6}
        target = {"shared_memory_region": "r", "shared_memory_byte_size": 32, "shared_memory_offset": 32}
        inputs = [{"name": "scan", "datatype": "BYTES", "shape": [1], "parameters": source}]
        assert served.post_json({"inputs": inputs, "outputs": [{"name": "boxes", "parameters": target}]}).status == 200
        assert np.frombuffer(region.read_bytes(), np.float32, 6, 32).tolist() == [5] * 6
        response = served.post_json({"inputs": inputs, "outputs": [{"name": "reversed", "parameters": target}]})
        assert response.status == 400 and "shared memory" in response.json["error"]
    finally:
        region.unlink()


def test_client_polls_the_progress_of_its_own_request(start_items: Start, tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("alice=correct-horse-1\nbob=battery-staple-2\n")
    served = start_items([SCAN], [REVERSED], segment, serving={"apiKeys": {"file": str(tmp_path / "keys")}})
    served.pipeline.delay = 60

    def poll(key: str) -> Any:
        headers = f"Host: here\r\nAuthorization: Bearer {key}\r\n"
        return served.exchange(f"GET /v2/ensemble/progress/Case-7 HTTP/1.1\r\n{headers}\r\n".encode())

    with served.wire() as wire:
        wire.send(served.head(FILE, path=f"{served.path}?id=Case-7", Authorization="Bearer correct-horse-1") + FILE)
        wait_until(lambda: served.pipeline.seen)
        served.pipeline.leases[0].progress = 0.25
        assert poll("correct-horse-1").json == {"id": "Case-7", "progress": 0.25}
        assert (poll("battery-staple-2").status, poll("no-key").status) == (404, 401)
    assert served.idle(), "the disconnect cancels the request"
    assert poll("correct-horse-1").status == 404


def test_transform_workers_appear_in_metrics_and_statistics(photos: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = TransformWorkerStatus("transform-0", True, 1, restarts=2, items=3, rows=40, busy_seconds=0.5, errors=1)
    health = replace(photos.pipeline.health(), transform_workers=(replace(worker, merging_stopped=True),))
    monkeypatch.setattr(photos.pipeline, "health", lambda: health)
    assert b'ensemble_transform_rows_total{worker="transform-0"} 40.0' in photos.get("/metrics").body
    assert photos.get("/v2/models/stats").json["model_stats"][0]["transform_workers"][0]["items"] == 3
    assert b'ensemble_transform_merging_stopped{worker="transform-0"} 1.0' in photos.get("/metrics").body
