"""The fast lane accepts only simple header blocks, and parses them as aiohttp would."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.gateway.http.headers import (
    MAX_HEADER_BYTES,
    HeaderParser,
    RequestHeaders,
    negotiate_encoding,
    parse_length,
)
from ensemble_runtime.gateway.protocol.parser import ParseCache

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
    assert plain is not None and plain.trace is None
    for number in range(3):
        trace = TRACE | {"tracestate": f"a={number}"}
        traced = parser.parse(
            head(f"TraceParent: {trace['traceparent']}", "X: 1", f"tracestate:{trace['tracestate']} ")
        )
        assert traced == replace(plain, trace=trace)
    assert len(parser._cache) == 1


def test_repeated_trace_headers_are_joined(parser: HeaderParser) -> None:
    found = parser.parse(head("tracestate: a=1", "tracestate: b=2"))
    assert found is not None and found.trace == {"tracestate": "a=1,b=2"}


@given(
    st.lists(st.sampled_from([*(f"{k}: {v}" for k, v in TRACE.items()), "X: 1", " folded", "\t", "X\x00", "a\nb: 1"]))
)
def test_trace_headers_never_make_invalid_headers_valid(fields: list[str]) -> None:
    parser = HeaderParser(TARGETS, 1000)
    traced = parser.parse(head("Y: 1", *fields))
    others = [field for field in fields if not field.startswith("trace")]
    assert traced is None or parser.parse(head("Y: 1", *others)) == replace(traced, trace=None)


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


@given(st.binary(max_size=200))
def test_random_bytes_fall_back_to_aiohttp(noise: bytes) -> None:
    assert HeaderParser(TARGETS, 1000).parse(noise + b"\r\n\r\n") is None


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
