"""What became of a traced request at each member, from the notes of its cells."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from ensemble_runtime.dispatch.port import MemberBatch
from ensemble_runtime.gateway.tracing import RequestTrace

Attributes: TypeAlias = Mapping[str, str | int | float | Sequence[str]]


@dataclass(frozen=True, slots=True)
class MemberSpan:
    """A member's part of a request; times are CLOCK_MONOTONIC nanoseconds."""

    member: str
    began: int
    """When the request was sent to it."""
    ended: int
    """When its last rows were there, or the request was over without them."""
    attributes: Attributes
    error: str | None
    """Why it is missing from the answer."""


def build_member_spans(trace: RequestTrace) -> list[MemberSpan]:
    """Of each member that was asked, in the order in which they were done."""
    by_member: dict[str, list[MemberBatch]] = {member: [] for member in trace.missing}
    for batch in trace.batches:
        by_member.setdefault(batch.member, []).append(batch)
    found = [_build_member_span(trace, member, batches) for member, batches in by_member.items() if trace.sendings]
    return sorted(found, key=lambda times: times.ended)


def _build_member_span(trace: RequestTrace, member: str, batches: list[MemberBatch]) -> MemberSpan:
    sent = next(at for at, members in reversed(trace.sendings) if members is None or member in members)
    ended = max((batch.ended or trace.ended for batch in batches), default=trace.ended)
    return MemberSpan(member, sent, max(sent, ended), _batch_attributes(sent, batches), trace.missing.get(member))


def _batch_attributes(sent: int, batches: list[MemberBatch]) -> Attributes:
    """Where the time went: in the queue, with the batch on its way to the device, and on the device.

    Of a request that needs several batches the first one waits in the queue, and the others' times add up.
    """
    if not batches:
        return {}
    first = min(batches, key=lambda batch: batch.taken)
    done = [batch for batch in batches if batch.ended]
    return {
        "ensemble.cell": _join_unique(f"{batch.member}@{batch.device}" for batch in batches),
        "ensemble.device": _join_unique(batch.device for batch in batches),
        "ensemble.batch.rows": max(batch.rows for batch in batches),
        "ensemble.batch.size": max(batch.batch_size for batch in batches),
        "ensemble.batches": len(batches),
        "ensemble.queue_ms": _to_ms(first.taken - sent),
        "ensemble.batch_ms": _to_ms(sum(batch.began - batch.taken for batch in done)),
        "ensemble.device_ms": _to_ms(sum(batch.ended - batch.began for batch in done)),
    }


def _join_unique(names: Iterable[str]) -> str:
    return ", ".join(dict.fromkeys(names))


def _to_ms(nanoseconds: int) -> float:
    return round(max(0, nanoseconds) / 1e6, 3)
