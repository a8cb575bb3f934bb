"""Parsing and formatting of W3C Trace Context headers."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b

TRACEPARENT_HEADER, TRACESTATE_HEADER = "traceparent", "tracestate"
BATCH_TRACES_HEADER = "ensemble-traces"
"""Sent from a head to a shard: the comma-separated `traceparent` values of a batch's sampled requests."""
TRACE_HEADERS = (TRACEPARENT_HEADER, TRACESTATE_HEADER, BATCH_TRACES_HEADER)
MAX_TRACESTATE_BYTES = 512
"""A longer `tracestate` loses whole entries from its end (W3C Trace Context, 3.3.1.5)."""
MAX_TRACES_PER_BATCH = 64
"""The number of requests per batch whose traces continue in a shard."""

_TRACEPARENT_PATTERN = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_TRACESTATE_PATTERN = re.compile(r"[ -~\t]*")
_SAMPLED_FLAG = 1


@dataclass(frozen=True, slots=True)
class TraceContext:
    """The identity of a span, with hexadecimal IDs."""

    trace_id: str
    span_id: str
    sampled: bool
    state: str = ""

    def __str__(self) -> str:
        """Return the `traceparent` value."""
        return f"00-{self.trace_id}-{self.span_id}-{'01' if self.sampled else '00'}"


def parse_trace_context(parent: str, state: str = "") -> TraceContext | None:
    """Parse `traceparent` and `tracestate`. Return None for a malformed `traceparent`, as if it were absent."""
    found = _TRACEPARENT_PATTERN.fullmatch(parent.strip())
    if found is None or (found[1] == "00" and found[5]):
        return None
    state = state.strip()
    if len(state) > MAX_TRACESTATE_BYTES:
        state = state[: MAX_TRACESTATE_BYTES + 1].rpartition(",")[0]
    known = state if _TRACESTATE_PATTERN.fullmatch(state) else ""
    return TraceContext(found[2], found[3], bool(int(found[4], 16) & _SAMPLED_FLAG), known)


def extract_request_context(headers: Mapping[str, str]) -> TraceContext | None:
    """Return the trace context in a request's lower-case headers, or None."""
    return parse_trace_context(headers.get(TRACEPARENT_HEADER, ""), headers.get(TRACESTATE_HEADER, ""))


def extract_batch_contexts(headers: Mapping[str, str]) -> tuple[TraceContext, ...]:
    """Return the trace contexts of a batch from the head."""
    found = (
        parse_trace_context(each)
        for each in headers.get(BATCH_TRACES_HEADER, "").split(",", MAX_TRACES_PER_BATCH)[:MAX_TRACES_PER_BATCH]
    )
    return tuple(context for context in found if context is not None)


def new_trace_id() -> str:
    """Return a random trace ID."""
    return secrets.token_hex(16)


def new_span_id() -> str:
    """Return a random span ID."""
    return secrets.token_hex(8)


def member_span_id(request: str, member: str) -> str:
    """Derive a member's span ID from the request's, so that head and shard agree without communicating."""
    return blake2b(member.encode(), key=request.encode(), digest_size=8).hexdigest()
