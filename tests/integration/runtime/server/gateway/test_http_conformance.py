"""Conformance of both lanes to RFC 9110, RFC 9112 and Triton's extensions."""

from __future__ import annotations

import gzip
import json
import logging
import threading
import time
import zlib
from email.utils import parsedate_to_datetime
from typing import Any

import pytest

VALUES = [0.5, 1, 2, 3]


def document(rows: int = 1, **parameters: Any) -> dict[str, Any]:
    tensor = {"name": "x", "shape": [rows, 4], "datatype": "FP32", "data": VALUES * rows}
    return {"inputs": [tensor], "parameters": parameters}


def test_responses_have_date_header(served: Any, lane: str) -> None:
    for response in (served.post_json(document(), lane), served.post_json({}, lane), served.get("/v2")):
        assert abs(parsedate_to_datetime(response.headers["date"]).timestamp() - time.time()) < 60


def test_head_returns_no_body(served: Any) -> None:
    with served.wire() as wire:
        wire.send(f"HEAD /v2/health/ready HTTP/1.1\r\nHost: {served.url}\r\nConnection: close\r\n\r\n".encode())
        received = wire._reader.read()
    assert received.startswith(b"HTTP/1.1 200") and received.endswith(b"\r\n\r\n")


@pytest.mark.parametrize("version", ["HTTP/2.0", "HTTP/0.9", "HTTP/1.2", "HTTP/3.0"])
def test_other_http_versions_return_505(served: Any, lane: str, version: str) -> None:
    """Includes HTTP/2 with prior knowledge."""
    body = json.dumps(document()).encode()
    for request in (
        served.head(body, lane).replace(b"HTTP/1.1", version.encode(), 1) + body,
        f"GET /v2 {version}\r\nHost: {served.url}\r\n\r\n".encode(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ):
        with served.wire() as wire:
            wire.send(request)
            received = wire._reader.read()
        assert received.startswith(b"HTTP/1.1 505 ") and b"\r\nConnection: close\r\n" in received


def test_malformed_request_gets_http_1_1_error_with_reason(served: Any) -> None:
    with served.wire() as wire:
        wire.send(b"GET /v2 HTTP/1.1\r\nHost: a\r\nContent-Length: x\r\n\r\n")
        received = wire._reader.read()
    assert received.startswith(b"HTTP/1.1 400 ") and b"malformed HTTP: Invalid character in Content-Length" in received


def test_unknown_transfer_encoding_returns_501(served: Any) -> None:
    head = served.head(b"", Content_Length=None, Transfer_Encoding="gzip, chunked")
    response = served.exchange(head + b"3\r\nabc\r\n0\r\n\r\n")
    assert response.status == 501 and "expected chunked" in response.json["error"]


@pytest.mark.parametrize("hosts", ["", "Host: a\r\nHost: b\r\n", "Host: a/b c\r\n"], ids=["none", "two", "no name"])
def test_request_needs_one_valid_host(served: Any, lane: str, hosts: str) -> None:
    body = json.dumps(document()).encode()
    lines = served.head(body, lane).decode().split("\r\n")
    head = "\r\n".join(line for line in lines if not line.startswith("Host:"))
    response = served.exchange(head.replace("\r\n", f"\r\n{hosts}", 1).encode() + body)
    assert response.status == 400


def test_bare_line_feeds_are_rejected_immediately(served: Any, lane: str) -> None:
    """The rejection does not wait for the header timeout."""
    body = json.dumps(document()).encode()
    response = served.exchange(served.head(body, lane).replace(b"\r\n", b"\n") + body)
    assert response.status == 400 and "malformed HTTP" in response.json["error"]


def test_repeated_json_length_header_returns_400(served: Any, lane: str) -> None:
    body = json.dumps(document()).encode()
    line = f"Inference-Header-Content-Length: {len(body)}\r\n".encode()
    for times, status in ((1, 200), (2, 400)):
        head = served.head(body, lane).replace(b"\r\n", b"\r\n" + line * times, 1)
        assert served.exchange(head + body).status == status


@pytest.mark.parametrize(
    ("accepted", "coding"),
    [
        ("gzip", "gzip"),
        ("x-gzip", "gzip"),
        ("deflate, gzip;q=0.5", "deflate"),
        ("identity, gzip;q=0.5", None),
        ("identity;q=0.5, gzip", "gzip"),
        ("gzip;q=0", None),
        ("*", None),
        ("identity;q=0.5, *", "gzip"),
        ("identity;q=0, gzip;q=0, *;q=0.1", "deflate"),
        ("gzip, *;q=0", "gzip"),
        ("*;q=0", None),
        ("br", None),
    ],
)
def test_response_uses_preferred_encoding(served: Any, lane: str, accepted: str, coding: str | None) -> None:
    response = served.post_json(document(60), lane, Accept_Encoding=accepted)
    assert response.status == 200 and response.headers.get("content-encoding") == coding


def test_errors_are_never_compressed(served: Any, lane: str) -> None:
    """tritonclient does not decompress error responses."""
    wrong = document() | {"outputs": [{"name": "z" * 3000}]}
    served.pipeline.failing = {"a": "x" * 3000}
    for request in (wrong, document()):
        response = served.post_json(request, lane, Accept_Encoding="gzip")
        assert response.status >= 400 and "error" in response.json
        assert "content-encoding" not in response.headers


@pytest.mark.parametrize(
    ("coding", "code"),
    [("gzip", gzip.compress), ("x-gzip", gzip.compress), ("X-GZIP", gzip.compress), ("deflate", zlib.compress)],
)
def test_supported_content_encodings_are_accepted(served: Any, coding: str, code: Any) -> None:
    body = code(json.dumps(document(50)).encode())
    response = served.post(body, Content_Encoding=coding)
    assert response.status == 200, response.json


def cut_short(body: bytes) -> bytes:
    return gzip.compress(body)[:-8]


@pytest.mark.parametrize(
    ("coding", "code", "status", "expected_text"),
    [
        ("br", bytes, 415, "expected gzip or deflate, got 'br'"),
        ("zstd", bytes, 415, "expected gzip or deflate, got 'zstd'"),
        ("gzip", bytes, 400, "not valid gzip"),
        ("x-gzip", bytes, 400, "not valid gzip"),
        ("deflate", gzip.compress, 400, "not valid deflate"),
        ("gzip", cut_short, 400, "truncated"),
    ],
)
def test_undecodable_body_keeps_connection_usable(
    served: Any, coding: str, code: Any, status: int, expected_text: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The error belongs to the client and is not logged."""
    body = code(json.dumps(document(50)).encode())
    with served.wire() as wire:
        wire.send(served.head(body, Content_Encoding=coding) + body)
        response = wire.receive()
        assert response is not None and response.status == status and expected_text in response.json["error"]
        wire.send(served.head(b"{}") + b"{}")
        following = wire.receive()
        assert following is not None and "inputs" in following.json["error"]
    assert not caplog.records


@pytest.mark.parametrize("coding", ["gzip", "deflate"])
def test_rest_of_oversized_body_is_not_decompressed(start: Any, coding: str) -> None:
    """Decompressing it would delay other requests."""
    served = start(serving={"maxBodyMib": 1})
    large = bytes(8 << 20)
    body = (gzip.compress(large) if coding == "gzip" else zlib.compress(large)) + b"what is in no coding" * 50_000
    with served.wire() as wire:
        wire.send(served.head(body, Content_Encoding=coding) + body)
        response = wire.receive()
        assert response is not None and response.status == 413
        wire.send(served.head(b"{}") + b"{}")
        following = wire.receive()
        assert following is not None and following.status == 400


def test_undeclared_gzip_gets_a_hint(served: Any, lane: str) -> None:
    response = served.post(gzip.compress(json.dumps(document()).encode()), lane)
    assert response.status == 400 and "Content-Encoding: gzip" in response.json["error"]
    response = served.post(gzip.compress(bytes(16)), lane, Inference_Header_Content_Length=0)
    assert response.status == 400 and "Content-Encoding: gzip" in response.json["error"]


def test_multi_member_gzip_is_accepted(served: Any) -> None:
    body = json.dumps(document(50)).encode()
    parts = b"".join(gzip.compress(part) for part in (body[:100], body[100:]))
    for coding in ("gzip", "x-gzip"):
        assert served.post(parts, Content_Encoding=coding).status == 200


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"Content_Length": 10**12}, 413),
        ({"path": "/v2/models/other/infer"}, 404),
        ({"Content_Encoding": "br"}, 415),
    ],
)
def test_expect_continue_is_rejected_before_the_body(served: Any, changes: Any, status: int) -> None:
    """The connection closes, because the next bytes could be the body or a new request."""
    with served.wire() as wire:
        wire.send(served.head(b"x" * 9, Expect="100-continue", **changes))
        response = wire.receive()
        assert response is not None and response.status == status and response.headers["connection"] == "close"


def test_http_1_0_client_gets_no_100_continue(served: Any) -> None:
    body = json.dumps(document()).encode()
    head = served.head(body, Expect="100-continue").replace(b"HTTP/1.1\r\n", b"HTTP/1.0\r\n")
    assert served.exchange(head + body).status == 200


def test_zero_timeout_means_default(served: Any, lane: str) -> None:
    assert served.post_json(document(timeout=0), lane).status == 200
    assert served.pipeline.seen[-1].timeout is None


def test_misspelled_parameter_gets_hint_and_one_log_line(
    served: Any, lane: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            response = served.post_json(document(return_member=True, color="red"), lane)
            assert response.status == 200
            assert "'return_member' is unknown: 'return_members'?" in response.json["parameters"]["hint"]
    assert len([record for record in caplog.records if "return_member" in record.getMessage()]) == 1
    assert "parameters" not in served.post_json(document(color="red"), lane).json


def test_misspelled_output_parameter_gets_hint(served: Any, lane: str) -> None:
    output = {"name": "y", "parameters": {"clasification": 2, "color": "red"}}
    response = served.post_json(document() | {"outputs": [output]}, lane)
    assert response.json["parameters"]["hint"] == "parameter 'clasification' is unknown: 'classification'?"


def test_model_cannot_be_unloaded_or_reconfigured(served: Any) -> None:
    assert served.post(b"{}", path="/v2/repository/models/digits/load").status == 200
    otherwise = served.post(b'{"parameters": {"config": "{}"}}', path="/v2/repository/models/digits/load")
    assert otherwise.status == 400 and "`parameters`" in otherwise.json["error"]
    refused = served.post(b"{}", path="/v2/repository/models/digits/unload")
    assert refused.status == 400 and "cannot unload" in refused.json["error"]
    assert served.post(b"{}", path="/v2/repository/models/other/load").status == 404


def test_excess_connection_gets_503_during_upload(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing at once would reset the connection before the client reads the response."""
    monkeypatch.setattr("ensemble_runtime.server.gateway.limits.MAX_CONNECTIONS", 1)
    served = start()
    with served.wire() as one:
        one.send(served.head(b"x" * 9))
        body = b" " * 3_000_000
        with served.wire() as other:
            other.send(served.head(body) + body)
            response = other.receive()
            assert response is not None and response.status == 503


@pytest.mark.parametrize(
    ("filling", "expected_text", "least"),
    [(b"[],", "at most 64 rows", 0), (b"   ", "expected an array of elements", 3)],
)
def test_decompression_bomb_does_not_block_other_clients(
    served: Any, filling: bytes, expected_text: str, least: int
) -> None:
    """61 KB of gzip expand to 60 MiB. Other requests are served meanwhile, unless it is rejected at once."""
    tensor = b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": ['
    bomb = gzip.compress(tensor + filling * (20 << 20) + b"[]]}]}")
    answers: list[Any] = []
    bomber = threading.Thread(target=lambda: answers.append(served.post(bomb, Content_Encoding="gzip")))
    bomber.start()
    answered = 0
    while bomber.is_alive():
        assert served.get("/v2/health/live").status == 200
        answered += 1
    assert answers[0].status == 400 and expected_text in answers[0].json["error"]
    assert answered >= least
