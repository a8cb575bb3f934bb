"""BYTES and BF16 tensors over tritonclient, JSON, raw bodies and shared memory."""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import grpc
import ml_dtypes
import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
import tritonclient.utils.shared_memory as shared
from tritonclient.grpc import service_pb2, service_pb2_grpc
from tritonclient.utils import InferenceServerException, serialize_byte_tensor

from support.testbed.processes import free_ports

Start = Callable[..., Any]
TEXTS = np.array([["größe", ""], ["漢字", "two\nlines"], ["a", "b"]], object)
NUMBERS = np.array([[1 / 3], [-2.5], [1e38]], ml_dtypes.bfloat16)
TENSORS = [
    {"name": "x", "datatype": "BYTES", "shape": [2], "maxBytes": 16},
    {"name": "xn", "datatype": "BF16", "shape": [1]},
]
KEY = f"/ensembles-text-{os.getpid()}"


@pytest.fixture(params=[tritonclient.http, tritonclient.grpc], ids=["http", "grpc"])
def triton_client(request: pytest.FixtureRequest, start: Start) -> Iterator[tuple[ModuleType, Any]]:
    """A tritonclient module and client, for HTTP or gRPC, connected to an identity ensemble."""
    (port,) = free_ports(1)
    serving = {"sharedMemory": True, "grpcPort": port}
    served = start(tensors=TENSORS, members=["a"], combination={"predictions": "Values"}, serving=serving)
    assert served.get("/v2/health/ready").status == 200
    address = served.url if request.param is tritonclient.http else f"127.0.0.1:{port}"
    with request.param.InferenceServerClient(address) as client:
        yield request.param, client


def make_inputs(triton: ModuleType) -> list[Any]:
    tensors = []
    for name, values, datatype in (("x", TEXTS, "BYTES"), ("xn", NUMBERS, "BF16")):
        tensors.append(triton.InferInput(name, list(values.shape), datatype))
        tensors[-1].set_data_from_numpy(values)
    return tensors


def test_bytes_and_bf16_round_trip_with_tritonclient(triton_client: tuple[ModuleType, Any]) -> None:
    triton, client = triton_client
    response = client.infer("digits", make_inputs(triton))
    assert [[one.decode() for one in row] for row in response.as_numpy("y")] == TEXTS.tolist()
    np.testing.assert_array_equal(response.as_numpy("yn"), NUMBERS)


def test_text_round_trips_through_shared_memory(triton_client: tuple[ModuleType, Any]) -> None:
    triton, client = triton_client
    raw = serialize_byte_tensor(TEXTS)
    size = len(raw.item())
    region = shared.create_shared_memory_region("ours", KEY, 256)
    try:
        shared.set_shared_memory_region(region, [raw])
        client.register_system_shared_memory("ours", KEY, 256)
        x, n = make_inputs(triton)
        x.set_shared_memory("ours", size)
        y = triton.InferRequestedOutput("y")
        y.set_shared_memory("ours", 100, offset=128)
        client.infer("digits", [x, n], outputs=[y])
        found = shared.get_contents_as_numpy(region, np.object_, [3, 2], 128)
        assert [[one.decode() for one in row] for row in found] == TEXTS.tolist()
        x.set_shared_memory("ours", size - 1)
        with pytest.raises(InferenceServerException, match="expected 6 elements in"):
            client.infer("digits", [x, n])
    finally:
        shared.destroy_shared_memory_region(region)


def test_grpc_typed_contents_carry_text(start: Start) -> None:
    (port,) = free_ports(1)
    start(tensors=TENSORS[:1], members=["a"], combination={"predictions": "Values"}, serving={"grpcPort": port})
    request = service_pb2.ModelInferRequest(model_name="digits")
    tensor = request.inputs.add(name="x", datatype="BYTES", shape=[3, 2])
    tensor.contents.bytes_contents.extend(text.encode() for text in TEXTS.ravel())
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        grpc.channel_ready_future(channel).result(20)
        response = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request)
    assert response.raw_output_contents == [serialize_byte_tensor(TEXTS).item()]


def test_json_carries_text_and_bf16(start: Start, lane: str) -> None:
    served = start(tensors=TENSORS, members=["a"], combination={"predictions": "Values"})
    data = {"x": TEXTS.tolist(), "xn": [0.1, 2.5, -3]}
    shapes = {"x": [3, 2], "xn": [3, 1]}
    inputs = [
        {"name": t["name"], "datatype": t["datatype"], "shape": shapes[t["name"]], "data": data[t["name"]]}
        for t in TENSORS
    ]
    response = served.post_json({"inputs": inputs}, lane)
    assert response.status == 200, response.json
    texts, numbers = response.json["outputs"]
    assert (texts["datatype"], texts["data"]) == ("BYTES", TEXTS.ravel().tolist())
    assert (numbers["datatype"], numbers["data"]) == ("BF16", [0.100097656, 2.5, -3.0])


def test_raw_body_is_one_string(start: Start, lane: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "BYTES", "shape": [1]}], members=["a"])
    response = served.post("größe".encode(), lane, Inference_Header_Content_Length=0)
    assert response.tensors == struct.pack("<I", 7) + "größe".encode()


def test_large_text_is_decoded_and_validated(start: Start, lane: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "BYTES", "shape": [1], "maxBytes": 5000}], members=["a"])
    texts = np.array([["ä" * 2000 + str(i)] for i in range(64)], object)
    raw = serialize_byte_tensor(texts).item()
    tensor = {"name": "x", "datatype": "BYTES", "shape": [64, 1], "parameters": {"binary_data_size": len(raw)}}
    document = {"inputs": [tensor], "parameters": {"binary_data_output": True}}
    assert served.post_binary(document, raw, lane).tensors == raw
    broken = raw[:-2] + b"\xff\xff"
    refused = served.post_binary(document, broken, lane)
    assert refused.status == 400 and "'x': expected text in UTF-8" in refused.json["error"]


@pytest.mark.parametrize(
    ("raw", "expected_text"),
    [
        (b"\x09\0\0\0short", "expected 1 elements in 9 bytes, but their length prefixes add up to 13"),
        (b"\x01\0\0\0abc", "expected 1 elements in 7 bytes, but their length prefixes add up to 5"),
        (b"\x02\0\0\0\xc3(", "expected text in UTF-8, got b'\\xc3('"),
        (b"\x03\0\0\0a\0b", "expected text, got a NUL character"),
        (struct.pack("<I", 17) + b"a" * 17, "got 21; `maxBytes` in the manifest is 16"),
    ],
)
def test_invalid_text_returns_400(start: Start, raw: bytes, expected_text: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "BYTES", "shape": [1], "maxBytes": 16}], members=["a"])
    tensor = {"name": "x", "datatype": "BYTES", "shape": [1, 1], "parameters": {"binary_data_size": len(raw)}}
    response = served.post_binary({"inputs": [tensor]}, raw)
    assert response.status == 400 and expected_text in response.json["error"]


def test_classification_of_text_output_returns_400(start: Start) -> None:
    served = start(tensors=[{"name": "x", "datatype": "BYTES", "shape": [1]}], members=["a"])
    tensor = {"name": "x", "datatype": "BYTES", "shape": [1, 1], "data": ["a"]}
    response = served.post_json({"inputs": [tensor], "outputs": [{"name": "y", "parameters": {"classification": 2}}]})
    assert response.status == 400 and "classification: 'y'" in response.json["error"]
