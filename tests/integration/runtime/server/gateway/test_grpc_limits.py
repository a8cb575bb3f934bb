"""The gRPC server bounds its memory and respects HTTP/2 flow control."""

from __future__ import annotations

import asyncio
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

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.grpc import server
from support import http2
from support.http2 import DATA, HEADERS, PING, RST_STREAM, SETTINGS, WINDOW_UPDATE, frame, pop_frames
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports, wait_for

TIMEOUT = 20.0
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


def open_call(port: int, method: str) -> socket.socket:
    """Open a raw HTTP/2 connection and start a call on stream 1."""
    client = http2.connect(port)
    client.sendall(http2.start_call(1, method))
    return client


def read_trailers_of_stalled_upload(port: int, method: str, size: int) -> bytes:
    """Send the start of a message of `size` bytes, wait for RST_STREAM, and return the header blocks before it."""
    with open_call(port, method) as client:
        client.sendall(frame(DATA, 0, 1, http2.grpc_message(bytes(999), size)))
        return http2.read_until(client, RST_STREAM)


def assert_requests_stop_at(served: Any, count: int) -> None:
    """Wait until the pipeline has got `count` requests, and check that no other follows."""
    wait_for(lambda: len(served.pipeline.seen) >= count, f"{count} requests", TIMEOUT)
    time.sleep(0.2)  # no event marks the absence of a request; a slow machine cannot make this fail
    assert len(served.pipeline.seen) == count


@pytest.mark.parametrize("method", ["ModelMetadata", "ServerLive"])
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


def open_unread_stream(port: int, request: Any, count: int) -> tuple[grpc.Channel, Any]:
    """Stream requests on a new connection whose client accepts only 64 KiB of responses until it reads."""
    options = [("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1)]
    channel = grpc.insecure_channel(f"127.0.0.1:{port}", options)
    stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
    return channel, stub.ModelStreamInfer(iter([request] * count), timeout=TIMEOUT)


def test_slow_reader_holds_part_of_the_budget_and_then_gets_every_response(start: Start) -> None:
    served, port = start_grpc(start, 50_000, maxBodyMib=1)
    channel, responses = open_unread_stream(port, make_request(1, 50_000), 30)
    with channel, connect(port) as stub:
        assert_requests_stop_at(served, 3)  # 200 kB each, up to half of maxBodyMib
        assert stub.ModelInfer(make_request(5, 50_000), timeout=TIMEOUT).raw_output_contents
        assert sum(not response.error_message for response in responses) == 30


def test_stream_is_limited_by_the_size_of_its_responses(start: Start) -> None:
    """Each request has 40 kB, and its response has the outputs of 16 members."""
    (port,), members = free_ports(1), [f"m{i}" for i in range(16)]
    tensors = [{"name": "x", "datatype": "FP32", "shape": [10_000]}]
    served = start(tensors=tensors, members=members, serving={"grpcPort": port, "maxBodyMib": 2})
    assert served.get("/v2/health/live").status == 200
    request = make_request(1, 10_000)
    request.parameters["return_members"].bool_param = True
    channel, responses = open_unread_stream(port, request, 30)
    with channel:
        assert_requests_stop_at(served, 2)
        responses.cancel()


def test_slow_readers_share_the_budget_with_http_and_small_requests_pass(start: Start) -> None:
    served, port = start_grpc(start, 4096, maxBodyMib=1)
    streams = [open_unread_stream(port, make_request(60, 4096), 3) for _ in range(12)]
    with connect(port) as stub, served.wire() as wire:
        assert_requests_stop_at(served, 5)  # four fit into 4 MiB, and one may exceed it
        assert stub.ModelInfer(make_request(1, 4096), timeout=TIMEOUT).raw_output_contents
        body = b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4096], "data": [%b0]}]}' % (b"0," * 4095)
        wire.send(served.head(body.ljust(400_000)) + body.ljust(400_000))
        assert not select.select([wire.socket], [], [], 0.2)[0]
        with ThreadPoolExecutor(len(streams)) as pool:
            assert list(pool.map(lambda stream: len(list(stream[1])), streams)) == [3] * 12
        assert wire.receive().status == 200
    for channel, _ in streams:
        channel.close()


def test_stream_that_is_never_read_times_out(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WRITE_TIMEOUT_SECONDS", 0.1)
    served, port = start_grpc(start, 50_000)
    channel, responses = open_unread_stream(port, make_request(1, 50_000), 10)
    with channel, pytest.raises(grpc.RpcError, match="did not read"):
        while b'protocol="grpc",reason="timed_out",version="3"} 1' not in served.get("/metrics").body:
            assert not responses.done()
        list(responses)


def test_silent_calls_do_not_block_health_checks(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_read_private_bytes", lambda: 0)  # the test's own memory is no upload
    _, port = start_grpc(start)
    with http2.connect(port) as silent, connect(port) as stub:
        silent.sendall(b"".join(http2.start_call(stream, "ServerLive") for stream in range(1, 41, 2)))
        silent.sendall(frame(PING, 0, 0, bytes(8)))
        http2.read_until(silent, PING)  # the server has read the calls before it
        assert stub.ServerLive(service_pb2.ServerLiveRequest(), timeout=TIMEOUT).live


@pytest.mark.parametrize(("growth", "expected"), [(0, 10), (2 << 20, server.MAX_READS)])
def test_stalled_reads_give_up_their_slots_unless_memory_grows(
    monkeypatch: pytest.MonkeyPatch, growth: int, expected: int
) -> None:
    sizes = iter([0])
    monkeypatch.setattr(server, "_read_private_bytes", lambda: next(sizes, growth))
    monkeypatch.setattr(server, "_POLL_SECONDS", 0)
    started: list[object] = []

    async def read(mark_complete: object) -> None:
        started.append(mark_complete)
        await asyncio.Event().wait()

    async def main() -> None:
        gate = server.ReadGate(1 << 20, TIMEOUT)
        reads = [asyncio.create_task(gate.run(read)) for _ in range(10)]
        for _ in range(100):
            await asyncio.sleep(0)
        assert len(started) == expected and not any(task.done() for task in reads)

    asyncio.run(main())


def test_cancelled_reads_leak_no_slot() -> None:
    async def main() -> None:
        gate = server.ReadGate(1 << 20, TIMEOUT)
        reads = [asyncio.create_task(gate.run(lambda _: asyncio.Event().wait())) for _ in range(3 * server.MAX_READS)]
        await asyncio.sleep(0)
        for task in reads:  # the first ones pass their slots to reads that are already cancelled
            task.cancel()
        await asyncio.wait(reads)
        assert all(task.cancelled() for task in reads)
        assert sum(gate.try_acquire(object()) for _ in reads) == server.MAX_READS

    asyncio.run(main())


def test_similar_requests_keep_their_own_ids_and_contents(start: Start) -> None:
    _, port = start_grpc(start)
    request = make_request()
    with connect(port) as stub:
        for number, request_id in enumerate(["first", "", "third"]):
            request.id = request_id
            request.raw_input_contents[0] = np.full(4, number, "<f4").tobytes()
            response = stub.ModelInfer(request, timeout=TIMEOUT)
            assert (response.id, response.raw_output_contents) == (request_id, request.raw_input_contents)
        request.raw_input_contents[0] = bytes(12)
        with pytest.raises(grpc.RpcError) as failure:
            stub.ModelInfer(request, timeout=TIMEOUT)
        assert failure.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_frequent_client_pings_are_answered(start: Start) -> None:
    _, port = start_grpc(start)
    with http2.connect(port) as client:
        for _ in range(10):
            client.sendall(frame(PING, 0, 0, bytes(8)))
            http2.read_until(client, PING)


def test_drain_fails_no_call_of_busy_clients(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    # The server sends GOAWAY once no call has arrived for a while. Clients that wait for a core also look like that.
    monkeypatch.setattr(server, "_QUIET_SECONDS", 1.0)
    monkeypatch.setattr(server, "_MAX_PAUSE_SECONDS", TIMEOUT / 2)
    served, port = start_grpc(start)

    def call_repeatedly(_: int) -> None:
        while len(served.pipeline.seen) < 400:
            stub.ModelInfer(make_request(), timeout=TIMEOUT)

    with connect(port) as stub, ThreadPoolExecutor(8) as pool:
        results = pool.map(call_repeatedly, range(8))
        while len(served.pipeline.seen) < 50:
            time.sleep(0.001)
        served.close_connections()
        list(results)


def test_idle_stream_does_not_delay_shutdown(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_DRAINING_AGE_SECONDS", 0.1)
    served, port = start_grpc(start, drainMs=600_000)
    requests: queue.Queue[Any] = queue.Queue()
    with connect(port) as stub:
        responses = stub.ModelStreamInfer(iter(requests.get, None), timeout=TIMEOUT)
        requests.put(make_request())
        next(responses)
        served.stop()
        assert responses.code() is grpc.StatusCode.UNAVAILABLE
    requests.put(None)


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
        pytest.param(True, grpc.Compression.NoCompression, marks=pytest.mark.extended),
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
