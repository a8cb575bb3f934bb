"""More work than fits waits its turn, with its body unread."""

from __future__ import annotations

import json
import threading
from typing import Any

import numpy as np
import pytest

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
def test_a_request_waits_for_room_and_is_answered(served: Any, lane: str, kind: str, cut: int) -> None:
    served.pipeline.room = False
    data = request(served, kind, lane)
    with served.wire() as wire, served.wire() as other:
        wire.say(data[:cut])
        other.say(request(served, kind, lane))
        assert served.get("/v2/health/live").status == 200
        wire.say(data[cut:])
        served.pipeline.room = True
        for client in (wire, other):
            response = client.hear()
            assert response is not None and response.status == 200
            (output,) = response.json["outputs"]
            np.testing.assert_array_equal(np.array(output["data"]), VALUES + 1)


def test_a_client_that_leaves_while_it_waits_takes_no_room(served: Any, lane: str) -> None:
    served.pipeline.room = False
    with served.wire() as wire:
        wire.say(request(served, "binary", lane))
        assert served.get("/v2/health/live").status == 200
    served.pipeline.room = True
    assert served.exchange(request(served, "binary", lane)).status == 200
    assert served.idle()


def test_who_was_not_served_in_time_hears_so_while_still_sending(start: Any, lane: str) -> None:
    served = start(serving={"timeoutMs": 300})
    served.pipeline.room = False
    with served.wire() as wire:
        wire.say(request(served, "binary", lane)[:-9])
        response = wire.hear()
        assert response is not None and response.status == 503 and "retry-after" in response.headers
    served.pipeline.room = True
    assert served.exchange(request(served, "binary", lane)).status == 200


def test_many_clients_share_little_room_without_an_error(served: Any, lane: str) -> None:
    """Sixteen clients, each with nearly all the rows that there are."""
    whole = served.pipeline.lease
    taken: list[Any] = []

    def lease(rows: int, shapes: Any) -> Any:
        if served.pipeline.in_flight:
            served.pipeline.room = False
        try:
            return whole(rows, shapes)
        finally:
            served.pipeline.room = True

    served.pipeline.lease = lease

    def client() -> None:
        with served.wire() as wire:
            for _ in range(10):
                wire.say(request(served, "binary", lane))
                response = wire.hear()
                taken.append(response and response.status)

    threads = [threading.Thread(target=client) for _ in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert taken == [200] * 160


def test_a_request_that_overtakes_others_is_sent_once(served: Any, lane: str) -> None:
    """While one waits that needs more room than there is."""
    whole, sent, entered = served.pipeline.lease, served.pipeline.seen, threading.Event()

    def lease(rows: int, shapes: Any) -> Any:
        if rows == ROWS:
            entered.set()
            served.pipeline.room = False
        try:
            return whole(rows, shapes)
        finally:
            served.pipeline.room = True

    served.pipeline.lease = lease
    with served.wire() as large:
        large.say(request(served, "json", lane))
        assert entered.wait(20)
        for rows in range(1, 4):
            small = TENSOR | {"shape": [rows, 4], "data": VALUES[: 4 * rows].tolist()}
            assert served.post_json({"inputs": [small]}, lane).status == 200
            assert len(sent) == rows
        served.pipeline.lease = whole
        response = large.hear()
        assert response is not None and response.status == 200
