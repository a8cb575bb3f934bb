"""Spans of failed requests, and behaviour when the collector is unreachable."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.gateway.telemetry import otlp
from support.collector import Collector, collecting
from support.testbed.processes import free_ports

ROWS = np.ones((2, 4), "f4")
ROOT = "infer digits"


@pytest.fixture
def collector() -> Iterator[Collector]:
    with collecting() as found:
        yield found


def traced(url: str, share: float = 0) -> dict[str, Any]:
    return {"serving": {"timeoutMs": 2000, "tracing": {"endpoint": url, "share": share}}}


def infer(served: Any, lane: str, trace: str, rows: np.ndarray = ROWS) -> int:
    tensor = {"name": "x", "datatype": "FP32", "shape": list(rows.shape), "data": rows.ravel().tolist()}
    response = served.post_json({"inputs": [tensor]}, lane, traceparent=f"00-{trace}-{'2' * 16}-01")
    return int(response.status)


def test_only_server_errors_mark_the_span(start: Any, collector: Collector, lane: str) -> None:
    served = start(**traced(collector.url))
    assert infer(served, lane, "1" * 32, ROWS[:, :3]) == 400
    served.pipeline.failing["b"] = "raised an error"
    assert infer(served, lane, "2" * 32) == 500
    (wrong,), (failed,) = (collector.trace(digit * 32, 1).values() for digit in "12")
    assert wrong.name == failed.name == ROOT
    assert (wrong.attributes["ensemble.status"], wrong.error) == (400, None)
    assert (failed.attributes["ensemble.status"], failed.attributes["ensemble.missing"]) == (500, ["b"])
    assert failed.error == "members failed: b: raised an error"


def test_sampled_request_starts_a_trace(start: Any, collector: Collector, lane: str) -> None:
    served = start(**traced(f"{collector.url}/", share=1))
    assert served.post_json({"inputs": []}, lane).status == 400
    collector.until(lambda: len(collector.all()) == 1)
    assert collector.all()[0].parent_id == ""


def test_shutdown_flushes_queued_spans(start: Any, collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(otlp, "_EXPORT_INTERVAL_SECONDS", 1000.0)
    served = start(**traced(collector.url))
    infer(served, "fast", "3" * 32)
    served.stop()
    collector.trace("3" * 32, 1)


def test_unreachable_collector_is_logged_once(
    start: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(otlp, "_EXPORT_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(otlp, "_EXPORT_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(otlp, "MAX_QUEUED_TRACES", 1)
    unreachable = f"http://127.0.0.1:{free_ports(1)[0]}"
    served = start(**traced(unreachable, share=1))
    with caplog.at_level(logging.INFO):
        while not (reported := [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]):
            assert infer(served, "fast", "4" * 32) == 200
        for _ in range(200):
            assert infer(served, "fast", "4" * 32) == 200
    reported = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(reported) == 1 and unreachable in reported[0]
