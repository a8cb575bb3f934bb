"""Requests that do not fit into the arena are queued with their bodies unread."""

from __future__ import annotations

import json
import threading
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.gateway import server

ROWS = 60
VALUES = np.arange(ROWS * 4, dtype="<f4")
TENSOR = {"name": "x", "shape": [ROWS, 4], "datatype": "FP32"}


def request(served: Any, kind: str, lane: str, **parameters: Any) -> bytes:
    tensor = TENSOR | ({"data": VALUES.tolist()} if kind == "json" else {"parameters": {"binary_data_size": ROWS * 16}})
    header = json.dumps({"inputs": [tensor], "parameters": parameters}).encode()
    body = header if kind == "json" else header + VALUES.tobytes()
    more = {} if kind == "json" else {"Inference_Header_Content_Length": len(header)}
    whole: bytes = served.head(body, lane, **more) + body
    return whole


@pytest.mark.parametrize("kind", ["json", "binary"])
@pytest.mark.parametrize("cut", [-1, -200], ids=["nearly whole", "in the middle"])
def test_queued_request_is_served_when_capacity_frees(served: Any, lane: str, kind: str, cut: int) -> None:
    served.pipeline.has_capacity = False
    data = request(served, kind, lane)
    with served.wire() as wire, served.wire() as other:
        wire.send(data[:cut])
        other.send(request(served, kind, lane))
        assert served.get("/v2/health/live").status == 200
        wire.send(data[cut:])
        served.pipeline.has_capacity = True
        for client in (wire, other):
            response = client.receive()
            assert response is not None and response.status == 200
            (output,) = response.json["outputs"]
            np.testing.assert_array_equal(np.array(output["data"]), VALUES + 1)


def test_disconnect_while_queued_takes_no_rows(served: Any, lane: str) -> None:
    served.pipeline.has_capacity = False
    with served.wire() as wire:
        wire.send(request(served, "binary", lane))
        assert served.get("/v2/health/live").status == 200
    served.pipeline.has_capacity = True
    assert served.exchange(request(served, "binary", lane)).status == 200
    assert served.idle()


def test_queue_timeout_returns_503_during_upload(start: Any, lane: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 600)  # a sweep during the upload would return 408 first
    served = start(serving={"timeoutMs": 300})
    served.pipeline.has_capacity = False
    with served.wire() as wire:
        wire.send(request(served, "binary", lane)[:-9])
        response = wire.receive()
        assert response is not None and response.status == 503 and "retry-after" in response.headers
    served.pipeline.has_capacity = True
    assert served.exchange(request(served, "binary", lane)).status == 200


def test_many_clients_share_small_arena_without_errors(served: Any, lane: str) -> None:
    """Sixteen clients each need nearly the whole arena."""
    whole = served.pipeline.lease
    taken: list[Any] = []

    def lease(rows: int, shapes: Any) -> Any:
        if served.pipeline.in_flight:
            served.pipeline.has_capacity = False
        try:
            return whole(rows, shapes)
        finally:
            served.pipeline.has_capacity = True

    served.pipeline.lease = lease

    def client() -> None:
        with served.wire() as wire:
            for _ in range(10):
                wire.send(request(served, "binary", lane))
                response = wire.receive()
                taken.append(response and response.status)

    threads = [threading.Thread(target=client) for _ in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert taken == [200] * 160


def test_overtaking_request_is_submitted_once(served: Any, lane: str) -> None:
    """The overtaken request needs more rows than are free."""
    whole, sent, entered = served.pipeline.lease, served.pipeline.seen, threading.Event()

    def lease(rows: int, shapes: Any) -> Any:
        if rows == ROWS:
            entered.set()
            served.pipeline.has_capacity = False
        try:
            return whole(rows, shapes)
        finally:
            served.pipeline.has_capacity = True

    served.pipeline.lease = lease
    with served.wire() as large:
        large.send(request(served, "json", lane))
        assert entered.wait(20)
        for rows in range(1, 4):
            small = TENSOR | {"shape": [rows, 4], "data": VALUES[: 4 * rows].tolist()}
            assert served.post_json({"inputs": [small]}, lane).status == 200
            assert len(sent) == rows
        served.pipeline.lease = whole
        response = large.receive()
        assert response is not None and response.status == 200
