"""Responses are correct and ordered regardless of how requests are split into packets."""

from __future__ import annotations

import fcntl
import json
import random
import socket
import sys
import termios
import threading
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ensemble_runtime.server.gateway.http import tcp
from support.testbed.processes import wait_for

VALUES = np.arange(4, dtype="<f4")
TENSOR = {"name": "x", "shape": [1, 4], "datatype": "FP32"}


def binary(served: Any, number: int, lane: str = "fast") -> tuple[bytes, bytes]:
    """Return a binary request filled with `number`, and its expected output."""
    document = {
        "inputs": [TENSOR | {"parameters": {"binary_data_size": 16}}],
        "parameters": {"binary_data_output": True},
    }
    header = json.dumps(document).encode()
    body = header + np.full(4, number, "<f4").tobytes()
    head = served.head(body, lane, Inference_Header_Content_Length=len(header))
    return head + body, np.full(4, number + 1, "<f4").tobytes()


def textual(served: Any, number: int, lane: str = "fast") -> tuple[bytes, bytes]:
    """Return a JSON request filled with `number`, and its expected output."""
    body = json.dumps(
        {
            "inputs": [TENSOR | {"data": [number] * 4}],
            "outputs": [{"name": "y", "parameters": {"binary_data": True}}],
        }
    ).encode()
    return served.head(body, lane) + body, np.full(4, number + 1, "<f4").tobytes()


@pytest.mark.parametrize("make", [binary, textual])
def test_request_may_be_split_at_any_byte(served: Any, lane: str, make: Any) -> None:
    request, expected = make(served, 7, lane)
    with served.wire() as wire:
        for cut in range(1, len(request)):
            wire.send(request[:cut])
            wire.send(request[cut:])
            response = wire.receive()
            assert response is not None and response.status == 200, cut
            assert response.tensors == expected


@pytest.mark.parametrize("cuts", [(20, 60), (-50, -40), (-16, -1)], ids=["head", "JSON", "tensor"])
def test_partial_writes_avoid_delayed_ack(
    served: Any, lane: str, cuts: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without TCP_NODELAY, each part waits for the previous ACK, which may be delayed by 40 ms."""
    request, _ = binary(served, 1, lane)
    first_part, *other_parts = (request[begin:end] for begin, end in pairwise((0, *cuts, None)))
    acknowledged = threading.Event()
    send_quick_ack = tcp.send_quick_ack

    def send_and_notify(transport: Any) -> None:
        send_quick_ack(transport)
        acknowledged.set()

    monkeypatch.setattr(tcp, "send_quick_ack", send_and_notify)
    with served.wire() as wire:
        wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 0)
        for _ in range(30):  # a new connection starts in quick-ACK mode
            acknowledged.clear()
            wire.send(first_part)
            assert acknowledged.wait(20)
            assert count_unacknowledged_bytes(wire.socket) == 0
            for part in other_parts:
                wire.send(part)
            response = wire.receive()
            assert response is not None and response.status == 200


def count_unacknowledged_bytes(client: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(client, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def test_request_may_arrive_byte_by_byte(served: Any, lane: str) -> None:
    request, expected = binary(served, 3, lane)
    with served.wire() as wire:
        for i in range(len(request)):
            wire.send(request[i : i + 1])
        response = wire.receive()
    assert response is not None and response.tensors == expected


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_pipelined_responses_keep_order(served: Any, data: st.DataObject) -> None:
    """Mixes valid, invalid and aiohttp-lane requests, split at arbitrary points."""
    kinds = data.draw(st.lists(st.sampled_from(["binary", "textual", "wrong", "other", "get"]), min_size=1, max_size=8))
    stream, expected = b"", []
    for number, kind in enumerate(kinds):
        if kind == "get":
            stream += b"GET /v2/models HTTP/1.1\r\nHost: x\r\n\r\n"
            expected.append((200, b""))
        elif kind == "wrong":
            stream += served.head(b"{]") + b"{]"
            expected.append((400, b""))
        else:
            make = textual if kind == "textual" else binary
            request, tensor = make(served, number, "aiohttp" if kind == "other" else "fast")
            stream += request
            expected.append((200, tensor))
    cuts = sorted(data.draw(st.sets(st.integers(0, len(stream)), max_size=12)) | {0, len(stream)})
    with served.wire() as wire:
        for begin, end in pairwise(cuts):
            wire.send(stream[begin:end])
        for status, tensor in expected:
            response = wire.receive()
            assert response is not None and response.status == status
            if tensor:
                assert response.tensors == tensor


def test_deep_pipeline_loses_no_request(served: Any) -> None:
    """Sends far more than the per-connection buffer holds, behind a slow request."""
    served.pipeline.held.add("a")
    count = 3000
    requests = [binary(served, number % 50) for number in range(count)]
    with served.wire() as wire:
        wire.send(requests[0][0])
        assert served.wait_for_leases(1)
        wire.socket.settimeout(60)
        sender = _send_in_thread(wire.socket, b"".join(request for request, _ in requests[1:]))
        wait_for(lambda: count_unacknowledged_bytes(wire.socket) > 0 or not sender.is_alive(), "the requests are sent")
        assert served.get("/v2/health/live").status == 200  # meanwhile, the gateway fills its buffer
        served.pipeline.held.clear()
        for _, tensor in requests:
            response = wire.receive()
            assert response is not None and response.tensors == tensor
        sender.join(10)


def _send_in_thread(sock: socket.socket, data: bytes) -> threading.Thread:
    thread = threading.Thread(target=sock.sendall, args=(data,))
    thread.start()
    return thread


def test_large_tensor_spans_many_reads(start: Any, lane: str) -> None:
    """The tensor exceeds every buffer, and the next request follows immediately."""
    served = start(
        tensors=[
            {"name": "x0", "datatype": "UINT8", "shape": [1 << 20]},
            {"name": "x1", "datatype": "FP32", "shape": [3]},
        ],
        members=["a"],
    )
    image = random.Random(0).randbytes(3 << 20)
    vector = np.arange(9, dtype="<f4").tobytes()
    document = {
        "inputs": [
            {"name": "x0", "shape": [3, 1 << 20], "datatype": "UINT8", "parameters": {"binary_data_size": 3 << 20}},
            {"name": "x1", "shape": [3, 3], "datatype": "FP32", "parameters": {"binary_data_size": 36}},
        ],
        "parameters": {"binary_data_output": True},
    }
    header = json.dumps(document).encode()
    body = header + image + vector
    request = served.head(body, lane, Inference_Header_Content_Length=len(header)) + body
    with served.wire() as wire:
        sender = _send_in_thread(wire.socket, request * 3)
        for _ in range(3):
            response = wire.receive()
            assert response is not None and response.status == 200
            assert response.tensors == image + vector
        sender.join(10)


def test_connection_close_is_honoured(served: Any, lane: str) -> None:
    request, tensor = binary(served, 1, lane)
    with served.wire() as wire:
        wire.send(request.replace(b"\r\nHost:", b"\r\nConnection: close\r\nHost:", 1))
        response = wire.receive()
        assert response is not None and response.tensors == tensor
        assert response.headers["connection"] == "close"
        assert wire.receive() is None
    assert len(served.pipeline.seen) == 1


def test_expect_continue_gets_100(served: Any) -> None:
    body = json.dumps({"inputs": [TENSOR | {"data": [0] * 4}]}).encode()
    with served.wire() as wire:
        wire.send(served.head(body, Expect="100-continue"))
        interim = wire.receive()
        assert interim is not None and interim.status == 100
        wire.send(body)
        response = wire.receive()
        assert response is not None and response.status == 200


def test_unknown_expectation_returns_417(served: Any) -> None:
    response = served.post(b"body", Expect="a-miracle")
    assert response.status == 417 and "100-continue" in response.json["error"]
