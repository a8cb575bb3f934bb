"""Disconnecting, slow and non-reading clients release their resources and do not affect other clients."""

from __future__ import annotations

import asyncio
import gc
import json
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from mmap import mmap
from typing import Any

import numpy as np
import pytest
import uvloop

from ensemble_runtime.server.gateway.admission import LARGE_BODY_BYTES
from ensemble_runtime.server.gateway.http import tcp
from ensemble_runtime.server.gateway.http.app import build_app
from ensemble_runtime.server.gateway.http.headers import HeaderParser
from ensemble_runtime.server.gateway.limits import (
    BUSY_IDLE_SECONDS,
    FIRST_BYTE_TIMEOUT_SECONDS,
    HEADER_TIMEOUT_SECONDS,
    IDLE_SECONDS,
    MAX_CONNECTIONS,
    WRITE_TIMEOUT_SECONDS,
)
from ensemble_runtime.server.gateway.protocol.json_tensors import MAX_METADATA_BYTES
from ensemble_runtime.server.gateway.request import InferenceCall
from ensemble_runtime.server.gateway.response import Response
from ensemble_runtime.server.gateway.server import HttpPort
from ensemble_runtime.server.gateway.service import InferenceService

TENSOR = {"name": "x", "shape": [1, 4], "datatype": "FP32"}


def request(served: Any, lane: str = "fast", timeout: int | None = None) -> bytes:
    document: dict[str, Any] = {"inputs": [TENSOR | {"parameters": {"binary_data_size": 16}}]}
    if timeout is not None:
        document["parameters"] = {"timeout": timeout}
    header = json.dumps(document).encode()
    body = header + np.zeros(4, "<f4").tobytes()
    return bytes(served.head(body, lane, Inference_Header_Content_Length=len(header)) + body)


def canceled(served: Any) -> int:
    lines = served.get("/metrics").body.decode().splitlines()
    (line,) = [line for line in lines if line.startswith("ensemble_inference_request_failure") and "canceled" in line]
    return int(float(line.split()[-1]))


def test_disconnect_during_body_frees_rows(served: Any, lane: str) -> None:
    data = request(served, lane)
    with served.wire() as wire:
        wire.send(data[:-1])
        assert served.wait_for_leases(1)
    assert served.idle()
    assert canceled(served) == 1


def test_disconnect_during_inference_frees_rows(served: Any, lane: str) -> None:
    served.pipeline.delays["a"] = 60
    with served.wire() as wire:
        wire.send(request(served, lane))
        assert served.wait_for_leases(1)
    assert served.idle()
    assert canceled(served) == 1


def test_http_1_0_disconnect_frees_rows(served: Any) -> None:
    """nginx uses HTTP/1.0 upstream by default."""
    served.pipeline.delays["a"] = 60
    with served.wire() as wire:
        wire.send(request(served).replace(b"HTTP/1.1", b"HTTP/1.0", 1))
        assert served.wait_for_leases(1)
    assert served.idle()


def test_connection_reset_frees_rows(served: Any, lane: str) -> None:
    served.pipeline.delays["a"] = 60
    with served.wire() as wire:
        wire.send(request(served, lane))
        assert served.wait_for_leases(1)
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    assert served.idle()


@pytest.mark.parametrize("is_slow", [False, True], ids=["soon", "late"])
def test_half_closed_client_gets_responses(
    served: Any, lane: str, is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`nc -N` behaves like this. A slow response is preceded by an interim response."""
    if is_slow:
        served.pipeline.held.add("a")
    else:
        monkeypatch.setattr(tcp, "_POLL_SECONDS", 600)
    with served.wire() as wire:
        wire.send(request(served, lane) * 3)
        wire.socket.shutdown(socket.SHUT_WR)
        if is_slow:
            assert wire.receive().status == 100
            served.pipeline.held.clear()
        statuses = [response.status for response in iter(wire.receive, None)]
    assert [status for status in statuses if status != 100] == [200] * 3
    assert is_slow or 100 not in statuses


def test_half_closed_http_1_0_client_gets_response(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """HTTP/1.0 has no interim responses."""
    monkeypatch.setattr(tcp, "_HTTP_1_0_GRACE_SECONDS", 600)
    served.pipeline.delays["a"] = 0.2
    with served.wire() as wire:
        wire.send(request(served, lane).replace(b"HTTP/1.1", b"HTTP/1.0", 1))
        wire.socket.shutdown(socket.SHUT_WR)
        response = wire.receive()
        assert response is not None and response.status == 200
        assert wire.receive() is None


@pytest.mark.parametrize("missing", [1, 60, 200], ids=["body", "JSON", "head"])
def test_half_close_within_request_cancels_it(served: Any, lane: str, missing: int) -> None:
    data = request(served, lane)
    with served.wire() as wire:
        wire.send(data[:-missing])
        wire.socket.shutdown(socket.SHUT_WR)
        assert wire.receive() is None
    assert served.idle() and not served.pipeline.seen


@pytest.mark.parametrize("said", [b"GET /v2 HT", b"GET /v2 HTTP/1.1\r\nHost: here\r\n"])
def test_incomplete_headers_get_no_response(served: Any, said: bytes) -> None:
    with served.wire() as wire:
        wire.send(said)
        wire.socket.shutdown(socket.SHUT_WR)
        assert wire.receive() is None


def test_half_close_after_response_closes_connection(served: Any, lane: str) -> None:
    with served.wire() as wire:
        wire.send(request(served, lane))
        response = wire.receive()
        assert response is not None and response.status == 200
        wire.socket.shutdown(socket.SHUT_WR)
        assert wire.receive() is None


def test_disconnect_during_json_decoding_leaks_nothing(start: Any, lane: str) -> None:
    served = start(tensors=[{"name": "x", "datatype": "FP32", "shape": [65536]}])
    body = json.dumps(
        {"inputs": [{"name": "x", "shape": [1, 65536], "datatype": "FP32", "data": [0.5] * 65536}]}
    ).encode()
    for _ in range(5):
        with served.wire() as wire:
            wire.send(served.head(body, lane) + body)
    assert served.idle()
    assert served.post(body, lane).status == 200


def test_slow_body_returns_408(start: Any, lane: str) -> None:
    served = start(serving={"timeoutMs": 300})
    with served.wire() as wire:
        wire.send(request(served, lane)[:-1])
        response = wire.receive()
        assert response is not None and response.status == 408
        assert "0.3 s" in response.json["error"]
    assert served.pipeline.lease_count == 1 and served.idle()


def test_receive_time_counts_toward_timeout(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The gateway's clock advances by the whole timeout before the last byte arrives."""
    timeout_seconds = 600
    served.pipeline.held.add("a")
    data = request(served, lane, timeout=timeout_seconds * 10**6)
    with served.wire() as wire:
        wire.send(data[:-1])
        assert served.wait_for_leases(1)
        monkeypatch.setattr(
            "ensemble_runtime.server.gateway.request.perf_counter_ns",
            lambda: time.perf_counter_ns() + timeout_seconds * 10**9,
        )
        wire.send(data[-1:])
        response = wire.receive()
        assert response is not None and response.status == 504
    (seen,) = served.pipeline.seen
    assert seen.age >= timeout_seconds


def test_buffered_bodies_share_a_memory_budget(start: Any) -> None:
    """Four bodies fill the budget, one more is exempt, the next waits, and small ones pass."""
    served = start(serving={"maxBodyMib": 1})
    service = InferenceService(served.pipeline)
    limit = memoryview(bytes((1 << 20) - 1))

    async def scenario() -> None:
        bodies = [InferenceCall(service, 1 << 20, None) for _ in range(6)]
        for call in bodies:
            call.feed(limit)
        assert [call.is_waiting for call in bodies] == [False] * 5 + [True]  # the fifth is exempt
        small = InferenceCall(service, None, None)
        small.feed(json.dumps({"inputs": [TENSOR | {"data": [0] * 4}]}).encode())
        assert not small.is_waiting and (await get_response(small)).status == 200
        assert (await get_response(bodies[0])).status == 400
        assert bodies[5].is_waiting
        bodies[1].cancel()
        assert not bodies[5].is_waiting and (await get_response(bodies[5])).status == 400
        for call in bodies:
            call.cancel()

    asyncio.run(scenario())
    assert served.pipeline.in_flight == 0


@pytest.mark.parametrize("item", [b"1,", b"[],"])
def test_too_many_json_elements_are_rejected_early(served: Any, item: bytes) -> None:
    service = InferenceService(served.pipeline)

    async def scenario() -> Response:
        call = InferenceCall(service, None, None)
        call.feed(b'{"inputs": [{"name": "x", "shape": [1, 4], "datatype": "FP32", "data": [')
        for _ in range(MAX_METADATA_BYTES >> 16):
            call.feed(item * (1 << 16))
            assert not call.has_failed
        call.feed(item * (1 << 17))
        assert call.has_failed
        return await get_response(call)

    answer = asyncio.run(scenario())
    assert answer.status == 400 and b"64 rows" in answer.body
    assert served.pipeline.in_flight == 0


def test_rejected_large_body_is_freed_without_gc(served: Any) -> None:
    """The error's traceback would keep the body alive until the next garbage collection."""
    service = InferenceService(served.pipeline)

    async def scenario() -> None:
        call = InferenceCall(service, None, None)
        for _ in range(3 * LARGE_BODY_BYTES >> 16):
            call.feed(b"[],[],[]" * (1 << 13))
        assert kept() == before + 1 and (await get_response(call)).status == 400

    def kept() -> int:
        return sum(isinstance(one, mmap) for one in gc.get_objects())

    assert served.get("/v2").status == 200  # wait for startup allocations
    before = kept()
    gc.disable()
    try:
        asyncio.run(scenario())
        assert kept() == before
    finally:
        gc.enable()


def test_concurrent_large_json_bodies_do_not_deadlock(start: Any, lane: str) -> None:
    """All bodies arrive at once, and would deadlock if each waited for more memory."""
    served = start(serving={"maxBodyMib": 1}, tensors=[{"name": "x", "datatype": "FP32", "shape": [65536]}])
    tensor = {"name": "x", "shape": [1, 65536], "datatype": "FP32", "data": [0.1234567] * 65536}
    body = json.dumps({"inputs": [tensor]}).encode()
    begun = threading.Barrier(16)

    def ask(_: int) -> int:
        with served.wire() as wire:
            wire.send(served.head(body, lane))
            begun.wait(20)
            wire.send(body[:-9])
            wire.send(body[-9:])
            response = wire.receive()
            assert response is not None
            return int(response.status)

    with ThreadPoolExecutor(16) as pool:
        assert [*pool.map(ask, range(16))] == [200] * 16


async def get_response(call: InferenceCall) -> Response:
    """End the body and return the response."""
    answered = asyncio.get_running_loop().create_future()
    call.end_body(answered.set_result)
    return await asyncio.wait_for(answered, 10)


def test_slow_client_does_not_block_others(served: Any, lane: str) -> None:
    data = request(served, lane)
    with served.wire() as slow:
        slow.send(data[: len(data) // 2])
        with served.wire() as quick:
            for _ in range(3):
                quick.send(data)
                response = quick.receive()
                assert response is not None and response.status == 200
        slow.send(data[len(data) // 2 :])
        response = slow.receive()
        assert response is not None and response.status == 200


def test_non_reading_client_gets_backpressure(start: Any) -> None:
    """A client keeps sending but reads none of its 2 MiB responses."""
    served = start(tensors=[{"name": "x", "datatype": "FP32", "shape": [8192]}])
    header = json.dumps(
        {
            "inputs": [
                {"name": "x", "shape": [64, 8192], "datatype": "FP32", "parameters": {"binary_data_size": 1 << 21}}
            ],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    body = header + bytes(1 << 21)
    data = served.head(body, Inference_Header_Content_Length=len(header)) + body
    with served.wire() as wire:
        wire.socket.settimeout(1)
        with pytest.raises(TimeoutError):
            for _ in range(50):
                wire.send(data)
        # The socket buffers hold some requests; the gateway itself handles one at a time.
        assert len(served.pipeline.seen) < 25
        assert served.get("/v2/health/live").status == 200


# One timer sweeps all connections once a second. These tests advance it manually.

Pass = Callable[[int], Awaitable[None]]
"""Advances the clock by a number of seconds."""


async def run_pending_io() -> None:
    """Let both ends of a connection on this event loop process all that was sent.

    Loopback delivers data at once, so this takes a number of iterations, and no particular time.
    """
    for _ in range(100):
        await asyncio.sleep(0)


def run_with_clock(
    served: Any,
    scenario: Callable[[Pass, Callable[[], int], asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    limit: int = MAX_CONNECTIONS,
) -> None:
    """Run a scenario against both lanes, with a manual clock, a connection count and one connection."""

    async def main() -> None:
        service, sock = InferenceService(served.pipeline), socket.create_server(("127.0.0.1", 0))
        port = HttpPort(service, build_app(service), HeaderParser([served.path], 1 << 26), asyncio.Event(), limit, 1e9)
        await port.start(sock, None)
        reader, writer = await asyncio.open_connection(*sock.getsockname(), limit=1024)

        async def pass_seconds(seconds: int) -> None:
            await run_pending_io()
            for _ in range(seconds):
                port.sweep()
            await run_pending_io()

        async with asyncio.timeout(20):
            await scenario(pass_seconds, lambda: port.connection_count, reader, writer)
        writer.close()
        await port.stop()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


@pytest.mark.parametrize(("limit", "timeout"), [(MAX_CONNECTIONS, IDLE_SECONDS), (1, BUSY_IDLE_SECONDS)])
def test_idle_connection_times_out(served: Any, lane: str, limit: int, timeout: float) -> None:
    async def scenario(
        pass_seconds: Pass, connections: Callable[[], int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await pass_seconds(int(FIRST_BYTE_TIMEOUT_SECONDS))
        for _ in range(2):
            writer.write(request(served, lane))
            assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
            await pass_seconds(int(timeout))
            assert connections()
        await pass_seconds(1)
        assert b"error" not in await reader.read()
        assert not connections()

    run_with_clock(served, scenario, limit)


@pytest.mark.parametrize("line", ["POST /v2/models/digits/infer HTTP/1.1", "GET /v2 HTTP/1.1"])
@pytest.mark.parametrize("again", [False, True], ids=["first", "second"])
def test_incomplete_headers_time_out_with_408(served: Any, line: str, again: bool) -> None:
    head = f"{line}\r\nHost: here\r\nX-Client: slow".encode()

    async def scenario(
        pass_seconds: Pass, connections: Callable[[], int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if again:
            writer.write(head + b"\r\nContent-Length: 0\r\n\r\n")
            answer = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(int(answer.lower().partition(b"content-length: ")[2].split()[0]))
        await pass_seconds(15)
        writer.write(head[:40])
        await pass_seconds(int(HEADER_TIMEOUT_SECONDS))
        writer.write(head[40:])
        await pass_seconds(0)
        assert connections()
        await pass_seconds(1)
        answer = await reader.read()
        assert answer.startswith(b"HTTP/1.1 408") and b'{"error":' in answer
        assert not connections()

    run_with_clock(served, scenario)


def test_headers_that_begin_before_the_previous_response_time_out(served: Any, lane: str) -> None:
    async def scenario(
        pass_seconds: Pass, connections: Callable[[], int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        whole = request(served, lane)
        writer.write(whole + whole[:20])
        assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
        await pass_seconds(int(HEADER_TIMEOUT_SECONDS) + 1)
        assert b"HTTP/1.1 408" in await reader.read()

    run_with_clock(served, scenario)


def test_idle_timeout_does_not_apply_during_inference(served: Any, lane: str) -> None:
    served.pipeline.held.add("a")

    async def scenario(
        pass_seconds: Pass, connections: Callable[[], int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        writer.write(request(served, lane))
        await pass_seconds(1000)
        assert served.pipeline.in_flight == 1
        served.pipeline.held.clear()
        assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")

    run_with_clock(served, scenario)


@pytest.mark.parametrize("stays", [True, False], ids=["stays", "closes"])
def test_non_reading_client_is_disconnected(start: Any, lane: str, stays: bool) -> None:
    served = start(tensors=[{"name": "x", "datatype": "FP32", "shape": [65536]}])
    header = json.dumps(
        {
            "inputs": [
                {"name": "x", "shape": [64, 65536], "datatype": "FP32", "parameters": {"binary_data_size": 1 << 24}}
            ],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    body = header + bytes(1 << 24)
    keep = {} if stays else {"Connection": "close"}

    async def scenario(
        pass_seconds: Pass, connections: Callable[[], int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        writer.write(served.head(body, lane, Inference_Header_Content_Length=len(header), **keep) + body)
        await writer.drain()
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        await pass_seconds(int(WRITE_TIMEOUT_SECONDS))
        assert connections()
        await pass_seconds(1)
        assert not connections()

    run_with_clock(served, scenario)
