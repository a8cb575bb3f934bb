"""Member spans built from batch records."""

from __future__ import annotations

from ensemble_runtime.server.dispatch.port import MemberBatch
from ensemble_runtime.server.gateway.telemetry.tracing import RequestTrace, build_member_spans
from ensemble_runtime.util.trace_context import TraceContext

MS = 1_000_000


def batch(member: str, taken: int, began: int, ended: int, device: str = "gpu-0", rows: int = 8) -> MemberBatch:
    return MemberBatch(member, device, 8, rows, taken * MS, began * MS, ended * MS)


def trace(*batches: MemberBatch, **missing: str) -> RequestTrace:
    """Return a trace dispatched to all members at 1 ms and ended at 100 ms."""
    found = RequestTrace(TraceContext("1" * 32, "2" * 16, sampled=True), (), None)
    found.dispatches, found.batches, found.missing, found.ended = [(MS, None)], batches, missing, 100 * MS
    return found


def test_span_splits_queue_batch_and_device_time() -> None:
    (found,) = build_member_spans(trace(batch("a", 4, 6, 11)))
    assert (found.name, found.began, found.ended, found.error) == ("a", MS, 11 * MS, None)
    parts = [found.attributes[f"ensemble.{part}_ms"] for part in ("queue", "batch", "device")]
    assert parts == [3, 2, 5]


def test_several_batches_add_up() -> None:
    (found,) = build_member_spans(trace(batch("a", 9, 10, 12, "gpu-1", 3), batch("a", 4, 6, 11)))
    assert found.ended == 12 * MS
    assert found.attributes == {
        "ensemble.cell": "a@gpu-1, a@gpu-0",
        "ensemble.device": "gpu-1, gpu-0",
        "ensemble.batch.rows": 8,
        "ensemble.batch.size": 8,
        "ensemble.batches": 2,
        "ensemble.queue_ms": 3,
        "ensemble.batch_ms": 3,
        "ensemble.device_ms": 7,
    }


def test_late_member_span_ends_on_completion() -> None:
    late, absent = build_member_spans(
        trace(batch("b", 2, 2, 250), a="did not answer in time", b="did not answer in time")
    )[::-1]
    assert (late.name, late.ended, late.error) == ("b", 250 * MS, "did not answer in time")
    assert (absent.name, absent.ended, absent.attributes) == ("a", 100 * MS, {})  # never batched


def test_later_stage_span_begins_at_its_dispatch() -> None:
    found = trace(batch("a", 2, 2, 3), batch("b", 6, 6, 7))
    found.dispatches = [(MS, ("a",)), (5 * MS, ("b",))]
    assert [(times.name, times.began) for times in build_member_spans(found)] == [("a", MS), ("b", 5 * MS)]


def test_missing_member_of_an_unreached_stage_has_no_span() -> None:
    found = trace(batch("a", 2, 2, 3), b="did not answer in time")
    found.dispatches = [(MS, ("a",))]
    assert [span.name for span in build_member_spans(found)] == ["a"]


def test_undispatched_request_has_no_member_spans() -> None:
    found = trace()
    found.dispatches = []
    assert build_member_spans(found) == []
