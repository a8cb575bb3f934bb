"""Graceful shutdown, connection limits, and robustness against arbitrary input."""

from __future__ import annotations

import json
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.http.fastlane import MAX_LINGERING
from support.testbed.processes import wait_for

TENSOR = {"name": "x", "shape": [1, 4], "datatype": "FP32"}


def body() -> bytes:
    return json.dumps({"inputs": [TENSOR | {"data": [1, 2, 3, 4]}]}).encode()


def test_shutdown_drains_requests_and_closes_idle_connections(served: Any, lane: str) -> None:
    served.pipeline.held.add("a")
    with served.wire() as idle, served.wire() as busy:
        busy.send(served.head(body(), lane) + body())
        assert served.wait_for_leases(1)
        served.stop()
        assert idle.receive() is None
        served.pipeline.held.clear()
        response = busy.receive()
        assert response is not None and response.status == 200
        assert busy.receive() is None
    with pytest.raises(ConnectionRefusedError):
        served.get("/v2/health/live")


def test_shutdown_respects_drain_timeout(start: Any, lane: str) -> None:
    served = start(serving={"drainMs": 200})
    served.pipeline.delays["a"] = 60
    with served.wire() as wire:
        wire.send(served.head(body(), lane) + body())
        assert served.wait_for_leases(1)
        served.stop()
        with suppress(ConnectionResetError):
            assert wire.receive() is None
    assert served.idle()


def test_many_excess_connections_all_get_503(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lingering connections use file descriptors, so their number is bounded."""
    monkeypatch.setattr(limits, "MAX_CONNECTIONS", 1)
    served = start()

    def taken() -> int:
        return sum(c.laddr.port == served.address[1] and bool(c.raddr) for c in psutil.Process().connections("tcp"))

    with ExitStack() as stack:
        first = stack.enter_context(served.wire())
        first.send(served.head(body()) + body())
        assert first.receive() is not None
        for _ in range(3 * MAX_LINGERING):
            refused = stack.enter_context(served.wire())
            refused.send(served.head(body()) + body())
            response = refused.receive()
            assert response is not None and response.status == 503
        assert taken() <= 1 + MAX_LINGERING


def test_excess_connection_gets_503_until_one_closes(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CONNECTIONS", 3)
    served = start()
    with served.wire() as fast, served.wire() as other, served.wire() as third:
        fast.send(served.head(body()) + body())
        other.send(served.head(body(), "aiohttp") + body())
        third.send(served.head(body()) + body())
        for wire in (fast, other, third):
            response = wire.receive()
            assert response is not None and response.status == 200
        with served.wire() as fourth:
            response = fourth.receive()
            assert response is not None and response.status == 503
            assert response.json == {"error": "too many connections"}
            assert fourth.receive() is None
    wait_for(lambda: served.post(body()).status == 200, "the closed connections no longer count")


pieces = st.one_of(
    st.binary(max_size=64),
    st.sampled_from(
        [
            b"POST /v2/models/digits/infer HTTP/1.1\r\n",
            b"GET /v2/health/live HTTP/1.1\r\n",
            b"Content-Length: 20\r\n",
            b"Content-Length: 99999999999\r\n",
            b"Inference-Header-Content-Length: 5\r\n",
            b"Transfer-Encoding: chunked\r\n",
            b"Content-Encoding: gzip\r\n",
            b"Expect: 100-continue\r\n",
            b"Connection: close\r\n",
            b"Connection: upgrade\r\nUpgrade: websocket\r\n",
            b"\r\n",
            b"\r\n\r\n",
            b'{"inputs": [{"name": "x", "shape": [1, 4], "datatype": "FP32", "data": [1, 2, 3, 4]}]}',
            b"5\r\nhello\r\n0\r\n\r\n",
        ]
    ),
)


@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(parts=st.lists(pieces, min_size=1, max_size=10))
def test_arbitrary_bytes_cause_no_crash_or_traceback(served: Any, parts: list[bytes]) -> None:
    with served.wire() as wire:
        try:
            for part in parts:
                wire.send(part)
            wire.socket.shutdown(1)
            received = b""
            while data := wire.socket.recv(65536):
                received += data
        except (ConnectionError, TimeoutError, OSError):
            received = b""
        assert b"Traceback" not in received
        assert not received or received.startswith(b"HTTP/1.")
    assert served.post(body()).status == 200


@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(noise=st.binary(max_size=200), header=st.none() | st.integers(-3, 210), data=st.data())
def test_arbitrary_body_causes_no_crash(served: Any, noise: bytes, header: int | None, data: st.DataObject) -> None:
    lane = data.draw(st.sampled_from(["fast", "aiohttp"]))
    extra = {} if header is None else {"Inference_Header_Content_Length": header}
    response = served.post(noise, lane, **extra)
    assert response.status in (200, 400)
    if response.status == 400:
        assert set(response.json) == {"error"} and "Traceback" not in response.json["error"]
    assert served.pipeline.in_flight == 0


def test_internal_error_returns_500_without_details(served: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("secret")

    monkeypatch.setattr(served.pipeline, "lease", broken)
    response = served.post(body(), lane)
    assert response.status == 500 and b"internal error" in response.body and b"secret" not in response.body
    monkeypatch.undo()
    assert served.post(body(), lane).status == 200
    monkeypatch.setattr(served.pipeline, "health", broken)
    assert served.get("/v2/health/ready").json == {"error": "internal error; see the server log"}
    assert np.array_equal(served.post(body(), lane).json["outputs"][0]["data"], [2, 3, 4, 5])
