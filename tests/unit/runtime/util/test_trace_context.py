"""Parsing of W3C Trace Context headers. Malformed headers count as absent."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.util.trace_context import (
    BATCH_TRACES_HEADER,
    MAX_TRACES_PER_BATCH,
    MAX_TRACESTATE_BYTES,
    TraceContext,
    extract_batch_contexts,
    member_span_id,
    new_span_id,
    new_trace_id,
    parse_trace_context,
)

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"

ids = st.tuples(st.integers(1, 2**128 - 1), st.integers(1, 2**64 - 1), st.booleans())


@given(ids, st.text("abc=,@1 ", max_size=MAX_TRACESTATE_BYTES))
def test_context_round_trips(found: tuple[int, int, bool], state: str) -> None:
    context = TraceContext(f"{found[0]:032x}", f"{found[1]:016x}", found[2], state.strip())
    assert parse_trace_context(str(context), state) == context


@pytest.mark.parametrize(
    "parent",
    [
        "",
        f"00-{TRACE}-{SPAN}",
        f"00-{TRACE}-{SPAN}-01-more",
        f"00-{TRACE.upper()}-{SPAN}-01",
        f"ff-{TRACE}-{SPAN}-01",
        f"00-{'0' * 32}-{SPAN}-01",
        f"00-{TRACE}-{'0' * 16}-01",
        f"00-{TRACE}-{SPAN}-01,00-{TRACE}-{SPAN}-01",
        f"00-{TRACE}-{SPAN}-01\nx: 1",
    ],
)
def test_malformed_traceparent_counts_as_absent(parent: str) -> None:
    assert parse_trace_context(parent) is None


def test_future_version_may_have_extra_fields() -> None:
    assert parse_trace_context(f"01-{TRACE}-{SPAN}-03-more") == TraceContext(TRACE, SPAN, sampled=True)
    assert parse_trace_context(f" 00-{TRACE}-{SPAN}-02 ") == TraceContext(TRACE, SPAN, sampled=False)


@pytest.mark.parametrize("state", ["a" * (MAX_TRACESTATE_BYTES + 1), "a=1\r\nx: 1", "a=é"])
def test_invalid_tracestate_is_dropped(state: str) -> None:
    assert parse_trace_context(f"00-{TRACE}-{SPAN}-01", state) == TraceContext(TRACE, SPAN, sampled=True)


@given(st.text(max_size=200))
def test_arbitrary_text_parses_or_returns_none(text: str) -> None:
    found = parse_trace_context(text, text)
    assert found is None or parse_trace_context(str(found)) is not None


def test_batch_contexts_are_limited() -> None:
    contexts = [TraceContext(new_trace_id(), new_span_id(), sampled=True) for _ in range(MAX_TRACES_PER_BATCH + 5)]
    text = ",".join(["nonsense", *map(str, contexts)])
    assert extract_batch_contexts({BATCH_TRACES_HEADER: text}) == tuple(contexts[: MAX_TRACES_PER_BATCH - 1])
    assert extract_batch_contexts({}) == ()


def test_member_span_ids_are_distinct() -> None:
    spans = {member_span_id(request, member) for request in (SPAN, SPAN[::-1]) for member in ("a", "b", "ab")}
    assert len(spans) == 6 and all(parse_trace_context(f"00-{TRACE}-{span}-01") for span in spans)


def test_long_tracestate_loses_whole_entries() -> None:
    entries = [f"v{i}={'x' * 97}" for i in range(9)]
    context = parse_trace_context(f"00-{'1' * 32}-{'1' * 16}-01", ",".join(entries))
    assert context is not None and context.state == ",".join(entries[:5])
