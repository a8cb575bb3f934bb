"""The gRPC API, tested with the unmodified tritonclient. See `test_kserve.py` for KServe's client."""

from __future__ import annotations

import asyncio
import queue
import socket
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.grpc.aio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tritonclient.grpc import service_pb2, service_pb2_grpc
from tritonclient.grpc.model_config_pb2 import TYPE_FP32, ModelInstanceGroup
from tritonclient.utils import InferenceServerException

from support import http2
from support.http2 import DATA, frame, grpc_message
from support.testbed.processes import free_ports

Start = Callable[..., Any]
TIMEOUT = 20.0
ROWS = np.arange(8, dtype=np.float32).reshape(2, 4)


def start_grpc(start: Start, **changes: Any) -> tuple[Any, str]:
    """Start a gateway and return it with its gRPC address."""
    (port,) = free_ports(1)
    served, address = start(serving={"grpcPort": port}, **changes), f"127.0.0.1:{port}"
    assert served.get("/v2/health/live").status == 200  # connecting earlier would cost a second of backoff
    return served, address


@pytest.fixture
def grpc_gateway(start: Start) -> tuple[Any, str]:
    return start_grpc(start)


@pytest.fixture
def client(grpc_gateway: tuple[Any, str]) -> Iterator[tritonclient.grpc.InferenceServerClient]:
    with tritonclient.grpc.InferenceServerClient(grpc_gateway[1]) as opened:
        yield opened


def tensor(rows: np.ndarray, name: str = "x", datatype: str = "FP32") -> tritonclient.grpc.InferInput:
    made = tritonclient.grpc.InferInput(name, list(rows.shape), datatype)
    made.set_data_from_numpy(rows)
    return made


def test_infer_returns_requested_outputs(client: tritonclient.grpc.InferenceServerClient) -> None:
    response = client.infer("digits", [tensor(ROWS)], request_id="7", parameters={"return_members": True})
    np.testing.assert_array_equal(response.as_numpy("y"), ROWS + 1)
    np.testing.assert_array_equal(response.as_numpy("y@c"), ROWS + 2)
    assert response.get_response().id == "7" and response.get_response().model_version == "3"
    chosen = client.infer("digits", [tensor(ROWS)], outputs=[tritonclient.grpc.InferRequestedOutput("y@a")])
    assert [output.name for output in chosen.get_response().outputs] == ["y@a"]


def test_asyncio_client_infers_concurrently(grpc_gateway: tuple[Any, str]) -> None:
    async def ask() -> None:
        async with tritonclient.grpc.aio.InferenceServerClient(grpc_gateway[1]) as client:
            responses = await asyncio.gather(*(client.infer("digits", [tensor(ROWS + i)]) for i in range(40)))
            for i, response in enumerate(responses):
                np.testing.assert_array_equal(response.as_numpy("y"), ROWS + i + 1)

    asyncio.run(ask())


def test_classification_returns_strings(client: tritonclient.grpc.InferenceServerClient) -> None:
    requested = [tritonclient.grpc.InferRequestedOutput("y", class_count=1)]
    response = client.infer("digits", [tensor(ROWS)], outputs=requested).as_numpy("y")
    assert response.tolist() == [[b"4.000000:3"], [b"8.000000:3"]]


def test_metadata_and_readiness(grpc_gateway: tuple[Any, str], client: tritonclient.grpc.InferenceServerClient) -> None:
    served, _ = grpc_gateway
    assert client.is_server_live() and client.is_server_ready() and client.is_model_ready("digits")
    assert client.get_server_metadata().name == "ensemble-runtime"
    metadata = client.get_model_metadata("digits")
    assert [(t.name, t.datatype, list(t.shape)) for t in metadata.inputs] == [("x", "FP32", [-1, 4])]
    assert [model.state for model in client.get_model_repository_index().models] == ["READY"]
    served.pipeline.reason = "member b has no worker"
    assert not client.is_server_ready() and not client.is_model_ready("digits")


def test_advertised_extensions_work(client: tritonclient.grpc.InferenceServerClient) -> None:
    claimed = set(client.get_server_metadata().extensions)
    assert claimed >= {"model_configuration", "statistics", "model_repository"}
    config = client.get_model_config("digits").config
    assert config.max_batch_size == 64 and config.parameters["members"].string_value == "a,b,c"
    assert [(t.name, t.data_type, list(t.dims)) for t in config.input] == [("x", TYPE_FP32, [4])]
    assert [(t.name, t.data_type, list(t.dims)) for t in config.output] == [("y", TYPE_FP32, [4])]
    assert {(group.name, group.kind) for group in config.instance_group} == {
        (f"{name}@cpu-0", ModelInstanceGroup.KIND_CPU) for name in "abc"
    }
    client.infer("digits", [tensor(ROWS)])
    for requested in ("digits", ""):
        (expected_text,) = client.get_inference_statistics(requested).model_stats
        assert (
            expected_text.inference_count,
            expected_text.execution_count,
            expected_text.inference_stats.success.count,
        ) == (2, 1, 1)
        assert expected_text.last_inference > 0 and expected_text.inference_stats.compute_infer.ns > 0
    client.load_model("digits")
    with pytest.raises(InferenceServerException, match="parameters"):
        client.load_model("digits", config="{}")
    with pytest.raises(InferenceServerException, match="INVALID_ARGUMENT"):
        client.unload_model("digits")


@pytest.mark.parametrize(
    ("model", "given", "code", "expected_text"),
    [
        ("other", tensor(ROWS), "NOT_FOUND", "unknown model 'other'"),
        ("digits", tensor(ROWS, "z"), "INVALID_ARGUMENT", "z"),
        ("digits", tensor(ROWS[:, :3].copy()), "INVALID_ARGUMENT", "expected [batch, 4]"),
    ],
)
def test_errors_map_to_grpc_status_codes(
    client: tritonclient.grpc.InferenceServerClient, model: str, given: Any, code: str, expected_text: str
) -> None:
    with pytest.raises(InferenceServerException, match=expected_text.replace("[", r"\[")) as failure:
        client.infer(model, [given])
    assert failure.value.status() == f"StatusCode.{code}"


def test_client_deadline_frees_rows(
    grpc_gateway: tuple[Any, str], client: tritonclient.grpc.InferenceServerClient
) -> None:
    served, _ = grpc_gateway
    served.pipeline.held.add("a")
    with pytest.raises(InferenceServerException, match="Deadline") as failure:
        client.infer("digits", [tensor(ROWS)], client_timeout=0.2)
    assert failure.value.status() == "StatusCode.DEADLINE_EXCEEDED"
    assert served.idle()


def test_stream_keeps_order_and_continues_after_error(client: tritonclient.grpc.InferenceServerClient) -> None:
    responses: queue.Queue[tuple[Any, Any]] = queue.Queue()
    client.start_stream(lambda result, error: responses.put((result, error)))
    for i in range(20):
        client.async_stream_infer("digits" if i != 5 else "other", [tensor(ROWS + i)], request_id=str(i))
    for i in range(20):
        result, error = responses.get(timeout=TIMEOUT)
        if i == 5:
            assert "unknown model 'other'" in str(error)
        else:
            assert result.get_response().id == str(i)
            np.testing.assert_array_equal(result.as_numpy("y"), ROWS + i + 1)
    client.stop_stream()


def test_health_check_reports_serving_status(grpc_gateway: tuple[Any, str]) -> None:
    served, address = grpc_gateway
    with grpc.insecure_channel(address) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        assert check(b"", timeout=TIMEOUT) == b"\x08\x01"
        served.pipeline.reason = "starting"
        assert check(b"", timeout=TIMEOUT) == b"\x08\x02"
        with pytest.raises(grpc.RpcError) as failure:
            check(b"\x0a\x01q", timeout=TIMEOUT)
        assert failure.value.code() is grpc.StatusCode.NOT_FOUND


def test_health_watch_reports_unknown_service_and_ends_on_drain(
    grpc_gateway: tuple[Any, str], channel: grpc.Channel
) -> None:
    watch = channel.unary_stream("/grpc.health.v1.Health/Watch")
    known, unknown = watch(b"", timeout=TIMEOUT), watch(b"\x0a\x01q", timeout=TIMEOUT)
    assert (next(known), next(unknown)) == (b"\x08\x01", b"\x08\x03")  # SERVING, SERVICE_UNKNOWN
    assert watch(b"\xff", timeout=TIMEOUT).code() is grpc.StatusCode.INVALID_ARGUMENT
    grpc_gateway[0].close_connections()
    assert (list(known), list(unknown)) == ([b"\x08\x02"], [])  # NOT_SERVING


def test_unknown_model_or_version_is_not_ready(client: tritonclient.grpc.InferenceServerClient) -> None:
    assert client.is_model_ready("other") is client.is_model_ready("digits", "9") is False
    assert client.is_model_ready("digits", "3")


def test_stream_error_has_the_request_id(channel: grpc.Channel) -> None:
    request = service_pb2.ModelInferRequest(model_name="digits", id="7", raw_input_contents=[bytes(16)])
    request.inputs.add(name="x", datatype="FP32", shape=[1, 4]).contents.fp32_contents.extend([1, 2, 3, 4])
    stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
    (response,) = stub.ModelStreamInfer(iter([request]), timeout=TIMEOUT)
    assert response.infer_response.id == "7" and "raw_input_contents" in response.error_message


def test_long_model_name_and_large_metadata_get_a_status(channel: grpc.Channel) -> None:
    call = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer.future
    request = service_pb2.ModelInferRequest(model_name="ä" * 100_000)
    for size, code in ((15_000, grpc.StatusCode.NOT_FOUND), (17_000, grpc.StatusCode.RESOURCE_EXHAUSTED)):
        assert call(request, metadata=[("padding", "x" * size)], timeout=TIMEOUT).code() is code


def test_reflection_v1_describes_every_service(channel: grpc.Channel) -> None:
    from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

    def ask(**fields: str) -> Any:
        method = channel.unary_unary("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
        return ServerReflectionResponse.FromString(
            method(ServerReflectionRequest(**fields).SerializeToString(), TIMEOUT)
        )

    names = [service.name for service in ask(list_services="").list_services_response.service]
    assert "grpc.reflection.v1.ServerReflection" in names
    assert all(ask(file_containing_symbol=name).HasField("file_descriptor_response") for name in names)


def test_reflection_lists_services(grpc_gateway: tuple[Any, str]) -> None:
    from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

    with grpc.insecure_channel(grpc_gateway[1]) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        assert {"inference.GRPCInferenceService", "grpc.health.v1.Health"} <= set(database.get_services())
        file = database.FindFileContainingSymbol("inference.GRPCInferenceService")
        assert "ModelInferRequest" in {message.name for message in file.message_type}


TYPES = {
    "BOOL": ("bool_contents", st.booleans()),
    "INT8": ("int_contents", st.integers(-128, 127)),
    "INT64": ("int64_contents", st.integers(-(2**63), 2**63 - 1)),
    "UINT16": ("uint_contents", st.integers(0, 2**16 - 1)),
    "FP64": ("fp64_contents", st.floats(allow_nan=False, allow_infinity=False)),
}


@pytest.mark.parametrize("datatype", TYPES)
def test_typed_contents_match_raw_contents(start: Start, datatype: str) -> None:
    place, values = TYPES[datatype]
    _, address = start_grpc(start, tensors=[{"name": "x", "datatype": datatype, "shape": [3]}], members=["a"])
    with grpc.insecure_channel(address) as channel:
        stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)

        @given(st.lists(values, min_size=3, max_size=3))
        @settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
        def same(row: list[Any]) -> None:
            request = service_pb2.ModelInferRequest(model_name="digits")
            given = request.inputs.add(name="x", datatype=datatype, shape=[1, 3])
            getattr(given.contents, place).extend(row)
            (raw,) = stub.ModelInfer(request, timeout=TIMEOUT).raw_output_contents
            dtype = {"BOOL": "?", "INT8": "i1", "INT64": "<i8", "UINT16": "<u2", "FP64": "<f8"}[datatype]
            assert np.frombuffer(raw, dtype).tolist() == row

        same()


@given(data=st.binary(max_size=200))
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_arbitrary_bytes_return_an_error_status(channel: grpc.Channel, data: bytes) -> None:
    infer = channel.unary_unary("/inference.GRPCInferenceService/ModelInfer")
    with pytest.raises(grpc.RpcError) as failure:
        infer(data, timeout=TIMEOUT)
    wrong = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.INTERNAL)
    assert failure.value.code() in wrong


@pytest.fixture
def channel(grpc_gateway: tuple[Any, str]) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(grpc_gateway[1]) as opened:
        yield opened


def test_large_tensors_round_trip(start: Start) -> None:
    _, address = start_grpc(start, tensors=[{"name": "x", "datatype": "FP32", "shape": [300_000]}], members=["a"])
    rows = np.random.default_rng(0).random((8, 300_000), dtype=np.float32)
    with tritonclient.grpc.InferenceServerClient(address) as client:
        for coding in (None, "gzip", "deflate"):
            response = client.infer("digits", [tensor(rows)], compression_algorithm=coding)
            np.testing.assert_array_equal(response.as_numpy("y"), rows)
    with grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)]) as channel:
        request = service_pb2.ModelInferRequest(model_name="digits")
        given = request.inputs.add(name="x", datatype="FP32", shape=rows.shape)
        given.contents.fp32_contents.extend(rows.ravel().tolist())
        stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
        (raw,) = stub.ModelInfer(request, timeout=TIMEOUT).raw_output_contents
        assert raw == rows.tobytes()


def test_large_request_waits_for_capacity(start: Start) -> None:
    served, address = start_grpc(start, tensors=[{"name": "x", "datatype": "FP32", "shape": [300_000]}], members=["a"])
    rows = np.random.default_rng(0).random((8, 300_000), dtype=np.float32)
    served.pipeline.has_capacity = False
    with tritonclient.grpc.InferenceServerClient(address) as client:
        with pytest.raises(InferenceServerException, match="Deadline"):
            client.infer("digits", [tensor(rows)], client_timeout=0.5)
        responses: queue.Queue[Any] = queue.Queue()
        client.async_infer("digits", [tensor(rows)], lambda result, error: responses.put((result, error)))
        assert client.is_server_live()
        served.pipeline.has_capacity = True
        response, error = responses.get(timeout=TIMEOUT)
        assert error is None
        np.testing.assert_array_equal(response.as_numpy("y"), rows)


@pytest.mark.parametrize("coding", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_malformed_message_ends_stream(channel: grpc.Channel, coding: grpc.Compression) -> None:
    """The message is large enough to be decoded in a thread."""
    stream = channel.stream_stream("/inference.GRPCInferenceService/ModelStreamInfer")
    with pytest.raises(grpc.RpcError) as failure:
        list(stream(iter([b"\xff" * (3 << 20)]), timeout=TIMEOUT, compression=coding))
    assert failure.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_oversized_message_is_rejected(start: Start) -> None:
    (port,) = free_ports(1)
    start(serving={"grpcPort": port, "maxBodyMib": 1})
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        infer = channel.unary_unary("/inference.GRPCInferenceService/ModelInfer")
        for compression in (grpc.Compression.NoCompression, grpc.Compression.Gzip):
            with pytest.raises(grpc.RpcError) as failure:
                infer(bytes(3 << 20), timeout=TIMEOUT, wait_for_ready=True, compression=compression)
            assert failure.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_concurrent_calls_share_a_connection(channel: grpc.Channel) -> None:
    stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)

    def ask(number: int) -> Any:
        request = service_pb2.ModelInferRequest(model_name="digits", id=str(number) if number % 3 else "")
        request.inputs.add(name="x", datatype="FP32", shape=[1, 4])
        request.raw_input_contents.append(np.full((1, 4), number, "<f4").tobytes())
        return stub.ModelInfer.future(request, timeout=TIMEOUT)

    for number, response in enumerate([ask(number) for number in range(400)]):
        found = response.result()
        assert found.id == (str(number) if number % 3 else "")
        assert np.frombuffer(found.raw_output_contents[0], "<f4").tolist() == [number + 1.0] * 4


def test_unknown_method_and_http_1_are_rejected(grpc_gateway: tuple[Any, str], channel: grpc.Channel) -> None:
    with pytest.raises(grpc.RpcError) as failure:
        channel.unary_unary("/inference.GRPCInferenceService/ModelTrain")(b"", timeout=TIMEOUT)
    assert failure.value.code() is grpc.StatusCode.UNIMPLEMENTED
    host, _, port = grpc_gateway[1].partition(":")
    with socket.create_connection((host, int(port)), TIMEOUT) as plain:
        plain.sendall(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n")
        while plain.recv(4096):  # read until the server closes
            pass
    assert channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=TIMEOUT) == b"\x08\x01"


def read_stream(wire: Any, stream: int) -> bytes:
    """Read a stream's DATA frames until it ends."""
    found = b""
    while True:
        head = wire.read(9)
        payload = wire.read(int.from_bytes(head[:3], "big"))
        if int.from_bytes(head[5:], "big") == stream:
            found += payload if head[3] == 0 else b""
            if head[4] & 1:
                return found


def test_request_may_be_split_at_any_byte(grpc_gateway: tuple[Any, str]) -> None:
    """Includes a split after which the remainder looks like a complete message."""
    tensor = b"1234" + grpc_message(b"abcdefg")
    made = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[tensor])
    made.inputs.add(name="x", datatype="FP32", shape=[1, 4])
    request = grpc_message(made.SerializeToString())
    with http2.connect(int(grpc_gateway[1].partition(":")[2])) as client, client.makefile("rb") as wire:
        for cut in range(len(request)):
            stream = 2 * cut + 1
            client.sendall(http2.start_call(stream, "ModelInfer") + frame(DATA, 0, stream, request[:cut]))
            client.sendall(frame(DATA, 1, stream, request[cut:]))
            (tensor_back,) = service_pb2.ModelInferResponse.FromString(
                read_stream(wire, stream)[5:]
            ).raw_output_contents
            assert np.frombuffer(tensor_back, "<f4").tolist() == (np.frombuffer(tensor, "<f4") + 1).tolist(), cut


def test_stream_delivers_many_large_responses(start: Start) -> None:
    _, address = start_grpc(start, tensors=[{"name": "x", "datatype": "FP32", "shape": [100_000]}], members=["a"])
    rows = np.ones((1, 100_000), "<f4")
    with grpc.insecure_channel(address) as channel:
        stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
        request = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[rows.tobytes()])
        request.inputs.add(name="x", datatype="FP32", shape=rows.shape)
        responses = stub.ModelStreamInfer(iter([request] * 100), timeout=TIMEOUT)
        assert sum(len(each.infer_response.raw_output_contents[0]) for each in responses) == 100 * rows.nbytes


def test_shutdown_completes_calls_in_flight(grpc_gateway: tuple[Any, str], channel: grpc.Channel) -> None:
    served, _ = grpc_gateway
    served.pipeline.held.add("a")
    stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
    request = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[ROWS.tobytes()])
    request.inputs.add(name="x", datatype="FP32", shape=ROWS.shape)
    response = stub.ModelInfer.future(request, timeout=TIMEOUT)
    assert served.wait_for_leases(1)
    with http2.connect(served.config.serving.grpc_port) as observer:
        assert observer.recv(1, socket.MSG_PEEK)
        served.stop()
        http2.read_until(observer, http2.GOAWAY)
    served.pipeline.held.clear()
    assert np.frombuffer(response.result().raw_output_contents[0], "<f4").tolist() == (ROWS + 1).ravel().tolist()


def test_large_text_requests_leak_no_rows(start: Start) -> None:
    served, address = start_grpc(
        start, tensors=[{"name": "x", "datatype": "BYTES", "shape": [1], "maxBytes": 5000}], members=["a"]
    )
    texts = np.array([["ä" * 2000 + str(i)] for i in range(64)], object)
    with tritonclient.grpc.InferenceServerClient(address) as client:
        sent = tensor(texts, datatype="BYTES")
        given_up = client.async_infer("digits", [sent], callback=lambda result, error: None)
        given_up.cancel()
        response = client.infer("digits", [sent])
        assert [text.decode() for text in response.as_numpy("y").ravel()] == texts.ravel().tolist()
        sent._raw_content = sent._raw_content[:-2] + b"\xff\xff"
        with pytest.raises(InferenceServerException, match="'x': expected text in UTF-8"):
            client.infer("digits", [sent])
    assert served.idle()
