"""The gRPC server bounds its memory and respects HTTP/2 flow control."""

from __future__ import annotations

import queue
import select
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from tritonclient.grpc import service_pb2, service_pb2_grpc

from ensemble_runtime.gateway.grpc import server
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

TIMEOUT = 20.0
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
DEFAULT_WINDOW = 65_535
Start = Callable[..., Any]


def start_grpc(start: Start, columns: int = 4, **serving: Any) -> tuple[Any, int]:
    (port,) = free_ports(1)
    tensors = [{"name": "x", "datatype": "FP32", "shape": [columns]}]
    served = start(tensors=tensors, members=["a"], serving={"grpcPort": port, **serving})
    if "tls" not in serving:
        assert served.get("/v2/health/live").status == 200  # gRPC starts before HTTP
    return served, port


@contextmanager
def connect(port: int, credentials: grpc.ChannelCredentials | None = None) -> Iterator[Any]:
    address, options = f"127.0.0.1:{port}", [("grpc.max_receive_message_length", -1)]
    channel = (
        grpc.secure_channel(address, credentials, options) if credentials else grpc.insecure_channel(address, options)
    )
    with channel:
        grpc.channel_ready_future(channel).result(TIMEOUT)
        yield service_pb2_grpc.GRPCInferenceServiceStub(channel)


def make_request(rows: int = 1, columns: int = 4) -> Any:
    values = np.arange(rows * columns, dtype="<f4")
    request = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[values.tobytes()])
    request.inputs.add(name="x", datatype="FP32", shape=[rows, columns])
    return request


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def open_call(port: int, method: str) -> socket.socket:
    """Open a raw HTTP/2 connection and start a call on stream 1."""
    fields = {":method": "POST", ":scheme": "http", ":path": f"/inference.GRPCInferenceService/{method}"}
    fields |= {":authority": "here", "te": "trailers", "content-type": "application/grpc"}
    block = b"".join(
        b"\0" + b"".join(bytes((len(text),)) + text.encode() for text in field) for field in fields.items()
    )
    client = socket.create_connection(("127.0.0.1", port), TIMEOUT)
    client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + frame(HEADERS, 4, 1, block))
    return client


def pop_frames(data: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from `data`, and yield the type, flags, stream and payload of each."""
    while len(data) >= 9 and len(data) >= (end := 9 + int.from_bytes(data[:3], "big")):
        parsed = data[3], data[4], int.from_bytes(data[5:9], "big"), bytes(data[9:end])
        del data[:end]
        yield parsed


def read_trailers_of_stalled_upload(port: int, method: str, size: int) -> bytes:
    """Send the start of a message of `size` bytes, wait for RST_STREAM, and return the header blocks before it."""
    with open_call(port, method) as client:
        client.sendall(frame(DATA, 0, 1, b"\0" + size.to_bytes(4, "big") + bytes(999)))
        data, blocks = bytearray(), b""
        while chunk := client.recv(65_536):
            data += chunk
            for kind, _, _, payload in pop_frames(data):
                if kind == RST_STREAM:
                    return blocks
                blocks += payload if kind == HEADERS else b""
    pytest.fail("the connection closed without RST_STREAM")


@pytest.mark.parametrize("method", ["ModelInfer", "ModelStreamInfer", "ModelMetadata"])
def test_call_without_api_key_is_reset_before_its_message_arrives(start: Start, tmp_path: Path, method: str) -> None:
    (tmp_path / "keys").write_text("alice=alice-0123456789")
    _, port = start_grpc(start, apiKeys={"file": str(tmp_path / "keys")})
    assert b"Bearer" in read_trailers_of_stalled_upload(port, method, 8 << 20)


def test_oversized_message_resets_its_stream(start: Start) -> None:
    _, port = start_grpc(start)
    assert b"larger than max" in read_trailers_of_stalled_upload(port, "ModelInfer", 70 << 20)


@pytest.mark.parametrize("method", ["ModelInfer", "ServerLive"])
def test_stalled_upload_times_out(start: Start, method: str) -> None:
    _, port = start_grpc(start, timeoutMs=200)
    assert b"0.2 s" in read_trailers_of_stalled_upload(port, method, 1 << 20)


def test_calls_beyond_the_limit_are_rejected_until_one_ends(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_CALLS", 1)
    _, port = start_grpc(start)
    requests: queue.Queue[Any] = queue.Queue()
    with connect(port) as stub:
        responses = stub.ModelStreamInfer(iter(requests.get, None), timeout=TIMEOUT)
        requests.put(make_request())
        assert not next(responses).error_message
        with pytest.raises(grpc.RpcError) as failure:
            stub.ModelInfer(make_request(), timeout=TIMEOUT)
        assert failure.value.code() is grpc.StatusCode.UNAVAILABLE
        assert stub.ServerLive(service_pb2.ServerLiveRequest(), timeout=TIMEOUT).live
        requests.put(None)
        assert not list(responses)
        assert stub.ModelInfer(make_request(), timeout=TIMEOUT).raw_output_contents


def test_stream_stops_reading_at_the_body_limit(start: Start) -> None:
    served, port = start_grpc(start, 100_000, maxBodyMib=1)
    served.pipeline.delays["a"] = TIMEOUT
    with connect(port) as stub:
        responses = stub.ModelStreamInfer(iter([make_request(1, 100_000)] * 10), timeout=TIMEOUT)
        while served.pipeline.in_flight < 3:
            assert not responses.done()
            time.sleep(0.01)
        time.sleep(0.2)
        assert served.pipeline.in_flight == 3  # of 400 kB each
        responses.cancel()
    assert served.idle()


def test_stream_completes_with_the_default_flow_control_window(start: Start) -> None:
    """The server has to keep reading WINDOW_UPDATE frames while its responses are blocked."""
    count, message = 20, make_request(8, 16_384).SerializeToString()
    _, port = start_grpc(start, 16_384)
    unsent = memoryview((b"\0" + len(message).to_bytes(4, "big") + message) * count)
    out, data, received, ended = bytearray(), bytearray(), 0, False
    initial, windows = DEFAULT_WINDOW, [DEFAULT_WINDOW, DEFAULT_WINDOW]  # of the connection and of stream 1
    with open_call(port, "ModelStreamInfer") as client:
        client.setblocking(False)
        while not ended:
            while len(out) < 65_536 and (size := min(16_384, len(unsent), *windows)) > 0:
                out += frame(DATA, size == len(unsent), 1, bytes(unsent[:size]))
                unsent, windows = unsent[size:], [window - size for window in windows]
            readable, writable, _ = select.select([client], [client] if out else [], [], TIMEOUT)
            assert readable or writable, "deadlock"
            if writable:
                del out[: client.send(out)]
            if readable:
                chunk = client.recv(1 << 20)
                assert chunk, "the connection closed"
                data += chunk
            for kind, flags, stream, payload in pop_frames(data):
                if kind == DATA and payload:
                    received += len(payload)
                    out += b"".join(frame(WINDOW_UPDATE, 0, to, len(payload).to_bytes(4, "big")) for to in (0, 1))
                elif kind == WINDOW_UPDATE:
                    windows[stream] += int.from_bytes(payload, "big")
                elif kind == PING and not flags:
                    out += frame(PING, 1, 0, payload)
                elif kind == SETTINGS and not flags:
                    out += frame(SETTINGS, 1, 0)
                    settings = {payload[i : i + 2]: payload[i + 2 : i + 6] for i in range(0, len(payload), 6)}
                    if window := settings.get(b"\0\4"):
                        windows[1] += int.from_bytes(window, "big") - initial
                        initial = int.from_bytes(window, "big")
                ended |= kind == HEADERS and bool(flags & 1)
    assert received >> 19 == count


@pytest.mark.parametrize(
    ("tls", "compression"),
    [
        (False, None),
        (True, grpc.Compression.NoCompression),
        pytest.param(True, grpc.Compression.Deflate, marks=pytest.mark.slow),
    ],
)
def test_concurrent_large_requests_all_succeed(start: Start, tmp_path: Path, tls: bool, compression: Any) -> None:
    serving, credentials = {}, None
    if tls:
        chain, key = certificate(tmp_path / "tls", "server", "IP:127.0.0.1")
        serving = {"tls": {"certificateFile": str(chain), "keyFile": str(key)}}
        credentials = grpc.ssl_channel_credentials(chain.read_bytes())
    _, port = start_grpc(start, 1 << 17, maxBodyMib=2, **serving)
    request = make_request(3, 1 << 17)
    with connect(port, credentials) as stub, ThreadPoolExecutor(8) as pool:
        responses = pool.map(lambda _: stub.ModelInfer(request, timeout=TIMEOUT, compression=compression), range(8))
        assert all(response.raw_output_contents == request.raw_input_contents for response in responses)
