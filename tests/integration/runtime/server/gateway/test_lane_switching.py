"""A keep-alive connection returns to the fast lane after a request that aiohttp has served."""

from __future__ import annotations

import gzip
import json
import random
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.gateway import limits
from ensemble_runtime.server.gateway.http import fastlane
from support.testbed.certificates import certificate

HEALTH = b"GET /v2/health/ready HTTP/1.1\r\nHost: here\r\n\r\n"


def make_body(value: int = 1) -> bytes:
    return json.dumps({"inputs": [{"name": "x", "shape": [1, 4], "datatype": "FP32", "data": [value] * 4}]}).encode()


def make_inference(served: Any, value: int = 1) -> bytes:
    return bytes(served.head(make_body(value)) + make_body(value))


def get_lane(response: Any) -> str:
    """Only aiohttp sends a Server header."""
    return "aiohttp" if "server" in response.headers else "fast"


def exchange(wire: Any, request: bytes) -> tuple[int, str]:
    wire.send(request)
    response = wire.receive()
    return response.status, get_lane(response)


def make_chunked(served: Any) -> bytes:
    body = make_body()
    headers = served.head(b"", Content_Length=None, Transfer_Encoding="chunked")
    return b"%b%x\r\n%b\r\n0\r\n\r\n" % (headers, len(body), body)


def make_compressed(served: Any) -> bytes:
    body = gzip.compress(make_body())
    return bytes(served.head(body, Content_Encoding="gzip") + body)


OTHER_REQUESTS: dict[str, tuple[Callable[[Any], bytes], int]] = {
    "health": (lambda _: HEALTH, 200),
    "metadata": (lambda _: b"GET /v2/models/digits HTTP/1.1\r\nHost: here\r\n\r\n", 200),
    "unknown path": (lambda _: b"GET /nothing HTTP/1.1\r\nHost: here\r\n\r\n", 404),
    "control body": (lambda served: served.head(b"{}", path="/v2/repository/index") + b"{}", 200),
    "chunked inference": (make_chunked, 200),
    "compressed inference": (make_compressed, 200),
}


@pytest.mark.parametrize("kind", OTHER_REQUESTS)
def test_inference_returns_to_the_fast_lane(served: Any, kind: str) -> None:
    make_request, status = OTHER_REQUESTS[kind]
    with served.wire() as wire:
        for _ in range(3):
            assert exchange(wire, make_request(served)) == (status, "aiohttp")
            assert exchange(wire, make_inference(served)) == (200, "fast")
            assert exchange(wire, make_inference(served)) == (200, "fast")


def test_v1_requests_get_the_same_response_in_both_lanes(served: Any, lane: str) -> None:
    trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    for path in ("/v1/models/digits:predict", "/v1/models/digits/versions/3:predict"):
        for headers in ({}, trace, {"Inference_Header_Content_Length": 5}):
            response = served.post_json({"instances": [[1, 2, 3, 4]]}, lane, path=path, **headers)
            assert (get_lane(response), response.json) == (lane, {"predictions": [[2, 3, 4, 5]]})
    response = served.post_json({"instances": [[1, 2, 3, 4], [1, None, 3, 4]]}, lane, path=path)
    assert response.status == 400 and "NaN for row 1" in response.json["error"]


def test_pipelined_requests_keep_their_order_across_lanes(served: Any) -> None:
    """Requests are cut at random bytes, so that aiohttp often holds part of one while it responds to another."""
    generator = random.Random(0)
    with served.wire() as wire:
        for _ in range(60):
            values = [generator.choice((None, value)) for value in range(generator.randint(1, 5))]
            requests = [HEALTH if value is None else make_inference(served, value) for value in values]
            stream = b"".join(requests)
            cut = generator.randrange(len(stream))
            complete = int(np.searchsorted(np.cumsum([len(request) for request in requests]), cut, "right"))
            wire.send(stream[:cut])
            responses = [wire.receive() for _ in range(complete)]
            wire.send(stream[cut:])
            responses += [wire.receive() for _ in requests[complete:]]
            for value, response in zip(values, responses, strict=True):
                assert response.status == 200
                if value is not None:
                    assert response.json["outputs"][0]["data"] == [value + 1] * 4
            assert exchange(wire, make_inference(served)) == (200, "fast")


def test_request_behind_a_running_one_does_not_overtake_it(served: Any) -> None:
    served.pipeline.delays["a"] = 0.1
    with served.wire() as wire:
        wire.send(make_compressed(served))
        while not served.pipeline.seen:
            time.sleep(0.005)
        served.pipeline.delays["a"] = 0
        wire.send(make_inference(served, 7))
        assert [wire.receive().json["outputs"][0]["data"][0] for _ in range(2)] == [2, 8]


def test_partial_headers_are_not_taken_for_a_new_request(served: Any) -> None:
    with served.wire() as wire:
        assert exchange(wire, HEALTH + b"GET /v2 HTTP/1.1\r\nHost: here\r\nX-Note: ") == (200, "aiohttp")
        wire.send(make_inference(served))  # the value of X-Note, a second Host, and more
        response = wire.receive()
        assert get_lane(response) == "aiohttp"
    assert not served.pipeline.seen


@pytest.mark.parametrize("padding", [0, 1 << 20])
def test_unread_body_is_discarded_before_the_return(served: Any, padding: int) -> None:
    """The body looks like an inference request, and arrives after the response."""
    body = make_inference(served) + bytes(padding)
    with served.wire() as wire:
        assert exchange(wire, served.head(body, path="/v2/models/other/infer")) == (404, "aiohttp")
        wire.send(body)
        assert exchange(wire, HEALTH) == (200, "aiohttp")
        assert not served.pipeline.seen
        assert exchange(wire, make_inference(served)) == (200, "fast")


def test_tls_connection_returns_with_large_bodies(start: Any, tmp_path: Path) -> None:
    certificate_file, key_file = certificate(tmp_path, "server", "IP:127.0.0.1")
    tls = {"certificateFile": str(certificate_file), "keyFile": str(key_file)}
    served = start(serving={"tls": tls}, tensors=[{"name": "x", "datatype": "FP32", "shape": [65536]}])
    rows = np.random.default_rng(0).random((4, 65536), np.float32)
    tensor = {"name": "x", "shape": rows.shape, "datatype": "FP32", "parameters": {"binary_data_size": rows.nbytes}}
    header = json.dumps({"inputs": [tensor], "parameters": {"binary_data_output": True}}).encode()
    body = header + rows.tobytes()
    with served.wire(ssl.create_default_context(cafile=certificate_file)) as wire:
        for _ in range(3):
            assert exchange(wire, HEALTH) == (200, "aiohttp")
            wire.send(served.head(body, Inference_Header_Content_Length=len(header)) + body)
            response = wire.receive()
            assert get_lane(response) == "fast"
            np.testing.assert_allclose(np.frombuffer(response.tensors, np.float32), rows.ravel() + 1, rtol=1e-6)


def test_shutdown_drains_returned_connections(served: Any) -> None:
    with served.wire() as idle, served.wire() as busy:
        assert exchange(idle, HEALTH) == exchange(busy, HEALTH) == (200, "aiohttp")
        assert exchange(idle, make_inference(served)) == (200, "fast")
        served.pipeline.held.add("a")
        busy.send(make_inference(served))
        while len(served.pipeline.seen) < 2:
            time.sleep(0.005)
        served.stop()
        assert idle.receive() is None
        served.pipeline.held.clear()
        response = busy.receive()
        assert (response.status, get_lane(response), response.headers["connection"]) == (200, "fast", "close")
        assert busy.receive() is None


def test_connection_stays_in_aiohttp_once_the_shutdown_is_announced(served: Any) -> None:
    with served.wire() as wire:
        assert exchange(wire, HEALTH) == (200, "aiohttp")
        served.close_connections()
        assert served.get("/v2").headers["connection"] == "close"
        assert exchange(wire, make_inference(served)) == (200, "aiohttp")
        assert wire.receive() is None


def test_returned_connection_keeps_its_age(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    served = start(serving={"maxConnectionAgeMs": 60_000})
    with served.wire() as wire:
        assert exchange(wire, HEALTH) == (200, "aiohttp")
        monkeypatch.setattr(fastlane, "monotonic", lambda: time.monotonic() + 100)
        wire.send(make_inference(served))
        response = wire.receive()
        assert (get_lane(response), response.headers["connection"]) == ("fast", "close")


def test_returned_connection_counts_once_against_the_limit(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CONNECTIONS", 2)
    served = start()
    with served.wire() as first:
        for _ in range(3):
            assert exchange(first, HEALTH) == (200, "aiohttp")
            assert exchange(first, make_inference(served)) == (200, "fast")
        with served.wire() as second:
            assert exchange(second, HEALTH) == (200, "aiohttp")
            assert served.get("/v2").status == 503


def test_disconnect_after_the_return_cancels_the_request(served: Any) -> None:
    served.pipeline.delays["a"] = 60
    with served.wire() as wire:
        assert exchange(wire, HEALTH) == (200, "aiohttp")
        wire.send(make_inference(served))
        while not served.pipeline.seen:
            time.sleep(0.005)
    assert served.idle()
