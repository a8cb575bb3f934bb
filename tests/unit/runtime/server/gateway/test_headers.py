"""The fast lane accepts only simple header blocks, and parses them as aiohttp would."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.server.gateway.http.headers import (
    MAX_HEADER_BYTES,
    HeaderParser,
    RequestHeaders,
    negotiate_encoding,
    parse_length,
)
from ensemble_runtime.server.gateway.protocol.parser import ParseCache

TARGETS = ("/v2/models/digits/infer", "/v2/models/digits/versions/3/infer")


@pytest.fixture
def parser() -> HeaderParser:
    return HeaderParser(TARGETS, max_body=1000)


def head(*fields: str, line: str = f"POST {TARGETS[0]} HTTP/1.1", length: str | None = "10") -> bytes:
    lines = [line, "Host: here", *fields]
    if length is not None:
        lines.append(f"Content-Length: {length}")
    return "\r\n".join([*lines, "", ""]).encode()


def test_simple_headers_are_parsed(parser: HeaderParser) -> None:
    assert parser.parse(head()) == RequestHeaders(10, None, True, None)
    full = head(
        "INFERENCE-header-Content-LENGTH: 7", "connection: close", "Accept-Encoding: br, gzip",
        line=f"POST {TARGETS[1]} HTTP/1.1",
    )  # fmt: skip
    assert parser.parse(full) == RequestHeaders(10, 7, False, "gzip")


def test_headers_are_cached_by_exact_bytes(parser: HeaderParser) -> None:
    raw = head()
    assert parser.get_cached(raw) is None
    first = parser.parse(raw)
    assert parser.get_cached(raw) is first
    assert parser.get_cached(raw.replace(b"here", b"HERE")) is None


TRACE = {"traceparent": "00-" + "1" * 32 + "-" + "2" * 16 + "-01", "tracestate": "a=1"}


def test_cache_key_excludes_trace_headers(parser: HeaderParser) -> None:
    plain = parser.parse(head("X: 1"))
    assert plain is not None and plain.identifiers is None
    for number in range(3):
        trace = TRACE | {"tracestate": f"a={number}"}
        traced = parser.parse(
            head(f"TraceParent: {trace['traceparent']}", "X: 1", f"tracestate:{trace['tracestate']} ")
        )
        assert traced == replace(plain, identifiers=trace)
    assert len(parser._cache) == 1


def test_repeated_trace_headers_are_joined(parser: HeaderParser) -> None:
    found = parser.parse(head("tracestate: a=1", "tracestate: b=2"))
    assert found is not None and found.identifiers == {"tracestate": "a=1,b=2"}


@given(
    st.lists(st.sampled_from([*(f"{k}: {v}" for k, v in TRACE.items()), "X: 1", " folded", "\t", "X\x00", "a\nb: 1"]))
)
def test_trace_headers_never_make_invalid_headers_valid(fields: list[str]) -> None:
    parser = HeaderParser(TARGETS, 1000)
    traced = parser.parse(head("Y: 1", *fields))
    others = [field for field in fields if not field.startswith("trace")]
    assert traced is None or parser.parse(head("Y: 1", *others)) == replace(traced, identifiers=None)


@pytest.mark.parametrize(
    "raw",
    [
        head("traceparent: 00-1", " folded: 2"),
        head("traceparent: a\x00b"),
        head("traceparent: 1", "Transfer-Encoding: chunked"),
        head(line=f"GET {TARGETS[0]} HTTP/1.1"),
        head(line=f"POST {TARGETS[0]} HTTP/1.0"),
        head(line=f"POST {TARGETS[0]}?a=1 HTTP/1.1"),
        head(line="POST /v2/models/other/infer HTTP/1.1"),
        head(line="POST /v2/models/digits/versions/4/infer HTTP/1.1"),
        head(line=f"POST http://here{TARGETS[0]} HTTP/1.1"),
        head(length=None),
        head(length="0"),
        head(length="1001"),
        head(length="-1"),
        head(length="+1"),
        head(length="1_0"),
        head(length="10, 10"),
        head(length="99999999999999999999"),
        head("Content-Length: 10"),
        head("Content-Length: 11"),
        head("Transfer-Encoding: chunked"),
        head("Transfer-Encoding: chunked", length=None),
        head("Content-Encoding: gzip"),
        head("Content-Encoding: identity"),
        head("Expect: 100-continue"),
        head("Upgrade: h2c", "Connection: upgrade"),
        head("X: 1\n\nPOST / HTTP/1.1"),
        head("X : 1"),
        head("X: a\x00b"),
        head("X: 1\r\n folded: 2"),
        head("X: " + "a" * MAX_HEADER_BYTES),
        b"\x00" * 40 + b"\r\n\r\n",
    ],
)
def test_other_requests_fall_back_to_aiohttp(parser: HeaderParser, raw: bytes) -> None:
    assert parser.parse(raw) is None
    assert parser.get_cached(raw) is None


MUTATION_BYTES = b"\x00\t\n\r :,-0x\xff"


def mutate(raw: bytes) -> Iterator[bytes]:
    """Yield each variant of a header block in which one byte is deleted, replaced or inserted."""
    for position in range(len(raw.rstrip())):
        before = raw[:position]
        yield before + raw[position + 1 :]
        for byte in MUTATION_BYTES:
            yield before + bytes([byte]) + raw[position + 1 :]
            yield before + bytes([byte]) + raw[position:]


def test_mutated_headers_fall_back_or_agree_with_another_parser(parser: HeaderParser) -> None:
    """The reference is h11, because aiohttp and the fast lane are both built on llhttp."""
    # Without its first letter, each of these headers is a reason to fall back.
    valid = head("XTransfer-Encoding: chunked", "XContent-Length: 7", "XHost: b", "XExpect: a", length="200")
    accepted = {}
    for mutant in mutate(valid):
        raw = mutant[: mutant.index(b"\r\n\r\n") + 4]  # the fast lane parses up to the first empty line
        parsed = parser.parse(raw)
        if parsed is not None:
            accepted[raw] = parsed

    assert {parsed.length for parsed in accepted.values()} >= {20, 200}
    for raw, parsed in accepted.items():
        reference = h11.Connection(h11.SERVER)
        # Unlike h11, llhttp skips leading empty lines and repeated spaces. RFC 9112 allows both (2.2 and 3).
        reference.receive_data(re.sub(rb" +", b" ", raw.lstrip(b"\r\n")))
        request = reference.next_event()  # raises if the headers are invalid
        fields = dict(request.headers)
        assert (request.method, request.target.decode(), request.http_version) == (b"POST", TARGETS[0], b"1.1"), raw
        assert int(fields[b"content-length"]) == parsed.length <= 1000, raw
        assert fields.keys().isdisjoint({b"transfer-encoding", b"expect"}), raw
        assert reference.trailing_data[0] == b"", raw


@pytest.mark.parametrize(
    ("text", "value"), [("0", 0), ("12", 12), ("-1", -1), ("", -1), ("1.5", -1), ("٣", -1), ("9" * 30, -1)]
)
def test_malformed_length_parses_to_minus_one(text: str, value: int) -> None:
    assert parse_length(text) == value


@pytest.mark.parametrize(
    ("accepted", "coding"),
    [
        ("", None),
        ("identity", None),
        ("br, zstd", None),
        ("gzip", "gzip"),
        ("deflate", "deflate"),
        ("gzip, deflate, br", "gzip"),
        ("gzip;q=0.5, deflate", "deflate"),
        ("GZIP ; Q=0.5", "gzip"),
        ("gzip;q=0", None),
        ("gzip;q=a lot", None),
    ],
)
def test_encoding_follows_client_preference(accepted: str, coding: str | None) -> None:
    assert negotiate_encoding(accepted) == coding


@given(st.lists(st.binary(max_size=12), max_size=60))
def test_parse_cache_is_bounded_and_consistent(keys: list[bytes]) -> None:
    cache = ParseCache[bytes](max_entries=5, max_key_bytes=8)
    for key in keys:
        cache.put(key, key)
        assert len(cache) <= 5
        assert cache.get(key) == (key if len(key) <= 8 else None)
    assert all(cache.get(key) in (None, key) for key in keys)
