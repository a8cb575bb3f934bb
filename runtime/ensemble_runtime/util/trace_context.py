"""Where a request stands in a trace, as the headers of W3C Trace Context tell it."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b

TRACEPARENT_HEADER, TRACESTATE_HEADER = "traceparent", "tracestate"
BATCH_TRACES_HEADER = "ensemble-traces"
"""From a head to a shard: `TRACEPARENT_HEADER` of each request of a batch whose spans are wanted, with commas between."""
TRACE_HEADERS = (TRACEPARENT_HEADER, TRACESTATE_HEADER, BATCH_TRACES_HEADER)
MAX_TRACESTATE_BYTES = 512
"""A longer `TRACESTATE_HEADER` need not be passed on (W3C Trace Context, 3.3.1.5)."""
MAX_TRACES_PER_BATCH = 64
"""Requests of one batch that are followed into a shard."""

_TRACEPARENT_PATTERN = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_TRACESTATE_PATTERN = re.compile(r"[ -~\t]*")
_SAMPLED_FLAG = 1


@dataclass(frozen=True, slots=True)
class TraceContext:
    """A span that others belong to; ids in hexadecimal digits."""

    trace_id: str
    span_id: str
    sampled: bool
    state: str = ""

    def __str__(self) -> str:
        """As `TRACEPARENT_HEADER` has it."""
        return f"00-{self.trace_id}-{self.span_id}-{'01' if self.sampled else '00'}"


def parse_trace_context(parent: str, state: str = "") -> TraceContext | None:
    """What the two headers say; None where `parent` is none, which counts as absent."""
    found = _TRACEPARENT_PATTERN.fullmatch(parent.strip())
    if found is None or (found[1] == "00" and found[5]):
        return None
    state = state.strip()
    known = state if len(state) <= MAX_TRACESTATE_BYTES and _TRACESTATE_PATTERN.fullmatch(state) else ""
    return TraceContext(found[2], found[3], bool(int(found[4], 16) & _SAMPLED_FLAG), known)


def extract_request_context(headers: Mapping[str, str]) -> TraceContext | None:
    """That of a request, by its headers in lower case."""
    return parse_trace_context(headers.get(TRACEPARENT_HEADER, ""), headers.get(TRACESTATE_HEADER, ""))


def extract_batch_contexts(headers: Mapping[str, str]) -> tuple[TraceContext, ...]:
    """Those of a batch from a head."""
    found = (
        parse_trace_context(each)
        for each in headers.get(BATCH_TRACES_HEADER, "").split(",", MAX_TRACES_PER_BATCH)[:MAX_TRACES_PER_BATCH]
    )
    return tuple(context for context in found if context is not None)


def new_trace_id() -> str:
    """Of a trace that begins here."""
    return secrets.token_hex(16)


def new_span_id() -> str:
    """Of any span."""
    return secrets.token_hex(8)


def member_span_id(request: str, member: str) -> str:
    """Of a member's span within a request's: head and shard both know it without telling each other."""
    return blake2b(member.encode(), key=request.encode(), digest_size=8).hexdigest()
