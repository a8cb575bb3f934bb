"""The pieces of a web app's response hold its body, and end where an HTTP client expects that."""

from __future__ import annotations

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.workers.apps.responses import ResponseFramer, format_status

ADDRESS = ("127.0.0.1", 1)


def make_framer(method="GET", version="1.1"):
    return ResponseFramer(1, HttpRequest(method, b"/", b"", version, [], b"", ADDRESS, ADDRESS, "http"))


@given(
    method=st.sampled_from(["GET", "HEAD"]),
    version=st.sampled_from(["1.1", "1.0"]),
    status=st.sampled_from([200, 204, 304, 404, 599]),
    sizes=st.lists(st.sampled_from([0, 1, 7, 2**20, 2**21 + 1]), min_size=1, max_size=4),
    missing_bytes=st.none() | st.integers(-2, 2),
)
def test_pieces_end_once_and_hold_the_promised_bytes(method, version, status, sizes, missing_bytes):
    chunks = [bytes([index]) * size for index, size in enumerate(sizes)]
    length = None if missing_bytes is None else max(0, sum(sizes) + missing_bytes)
    framer = make_framer(method, version)
    framer.start(format_status(status), [] if length is None else [(b"Content-Length", b"%d" % length)])
    pieces = []
    for index, chunk in enumerate(chunks, 1):
        pieces += framer.split(chunk, has_more=index < len(chunks))

    assert [piece.is_last for piece in pieces] == [False] * (len(pieces) - 1) + [True]
    assert [bool(piece.head) for piece in pieces] == [True] + [False] * (len(pieces) - 1)
    assert max(len(piece.data) for piece in pieces) <= 2**20
    has_body = method == "GET" and status not in (204, 304)
    assert b"".join(piece.data for piece in pieces) == (b"".join(chunks)[:length] if has_body else b"")
    is_short = length is not None and length > sum(sizes)
    has_no_framing = length is None and version == "1.0"
    assert pieces[-1].closes == (has_body and (is_short or has_no_framing))

    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method=method, target="/", headers=[("Host", "a")]))
    client.receive_data(pieces[0].head + b"\r\n")
    response = client.next_event()
    assert response.status_code == status
    assert ((b"transfer-encoding", b"chunked") in response.headers) == pieces[0].is_chunked


@pytest.mark.parametrize(
    ("status", "header"),
    [
        (b"200 OK", (b"Location", b"/a\r\nSet-Cookie: admin=1")),
        (b"200 OK", (b"Two Words", b"a")),
        (b"200 OK", (b"Content-Length", b"-1")),
        (b"200 OK\r\nSet-Cookie: admin=1", (b"A", b"b")),
        (b"101 Switching Protocols", (b"A", b"b")),
    ],
)
def test_text_that_would_become_a_header_is_an_error_of_the_app(status, header):
    framer = make_framer()
    with pytest.raises(ValueError, match=r"invalid|negative"):
        framer.start(status, [header])
    piece = framer.fail()
    assert (piece.status, piece.data, piece.is_last) == (500, b"Internal Server Error", True)
    assert b"admin" not in piece.head


def test_failure_within_a_stream_ends_the_connection_without_a_last_chunk():
    framer = make_framer()
    framer.start(b"200 OK", [])
    assert next(framer.split(b"a", has_more=True)).is_chunked
    piece = framer.fail()
    assert (piece.head, piece.data, piece.is_chunked, piece.is_last, piece.closes) == (b"", b"", False, True, True)
