"""Request counters, and their Prometheus and Triton representations."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.port import Agreement, CellStatus, Health
from ensemble_runtime.server.gateway.errors import FailureReason
from ensemble_runtime.server.gateway.protocol import metadata as documents
from ensemble_runtime.server.gateway.telemetry.counters import LATENCY_BOUNDS_SECONDS, RequestCounters
from ensemble_runtime.server.gateway.telemetry.prometheus import (
    read_gateway_seconds,
    read_process_usage,
    render_metrics,
)

CELL = CellStatus("gpu-0", "a", 4, "Ready", os.getpid(), 1, 10, 30, 0.5, 2, "GPU-1 at 0000:01:00.0")
HEALTH = Health(True, "", (CELL,), {"gateway": os.getpid()}, {"a": 3})


@given(st.lists(st.tuples(st.integers(1, 100), st.lists(st.integers(0, 10**10), min_size=2, max_size=2)), max_size=20))
def test_durations_and_buckets_add_up(requests: list[tuple[int, list[int]]]) -> None:
    counters = RequestCounters(["a"])
    for rows, times in requests:
        submitted, finished = sorted(times)
        counters.record_success(rows, 0, submitted, finished)
    assert counters.succeeded == len(requests) == sum(counters.buckets)
    assert counters.rows == sum(rows for rows, _ in requests)
    assert counters.request_ns == counters.receive_ns + counters.pipeline_ns + counters.encode_ns
    assert len(counters.buckets) == len(LATENCY_BOUNDS_SECONDS) + 1


def test_failures_are_counted_by_reason() -> None:
    counters = RequestCounters(["a", "b"])
    assert counters.last_inference_ms() == 0
    counters.record_failure(FailureReason.REJECTED, 0)
    counters.record_missing({"b": "slow"})
    assert counters.failed == dict.fromkeys(FailureReason, 0) | {FailureReason.REJECTED: 1}
    assert counters.missing == {"a": 0, "b": 1}
    assert counters.failed_ns > 0 and counters.last_inference_ms() > 0


def test_shadow_metrics_include_only_available_measures(configure: Callable[..., RuntimeConfig]) -> None:
    shadows = (Agreement("new", 40, 38.5, None), Agreement("newer", 7, None, 0.25))

    class Pipeline:
        config = configure()
        in_flight = 0

        def health(self) -> Health:
            return replace(HEALTH, shadows=shadows)

    lines = render_metrics(Pipeline(), RequestCounters(["a"])).decode().splitlines()
    reported = [line.replace(',model="digits",version="3"', "") for line in lines if line.startswith("ensemble_shadow")]
    assert reported == [
        'ensemble_shadow_rows_total{member="new"} 40.0',
        'ensemble_shadow_rows_total{member="newer"} 7.0',
        'ensemble_shadow_agreeing_rows_total{member="new"} 38.5',
        'ensemble_shadow_distance_total{member="newer"} 0.25',
    ]


def test_metadata_describes_the_ensemble(configure: Callable[..., RuntimeConfig]) -> None:
    config = configure([{"name": "x", "datatype": "INT8", "shape": [-1, 2]}])
    metadata = documents.model_metadata(config)
    assert metadata["inputs"] == [{"name": "x", "datatype": "INT8", "shape": [-1, -1, 2]}]
    assert (metadata["name"], metadata["versions"], metadata["platform"]) == ("digits", ["3"], "ensemble")
    words = documents.model_config(config, 64)
    assert words["input"] == [{"name": "x", "data_type": "TYPE_INT8", "dims": [-1, 2]}]
    assert words["max_batch_size"] == 64
    assert words["instance_group"][0] == {"name": "a@gpu-0", "kind": "KIND_GPU", "count": 1}


def test_repository_index_filters_unready_model(configure: Callable[..., RuntimeConfig]) -> None:
    broken = Health(False, "no worker for a", (), {}, {})
    assert documents.repository_index(configure(), broken, only_ready=True) == []
    (entry,) = documents.repository_index(configure(), broken, only_ready=False)
    assert (entry["state"], entry["reason"]) == ("UNAVAILABLE", "no worker for a")


def test_statistics_include_cell_counters(configure: Callable[..., RuntimeConfig]) -> None:
    (stats,) = documents.model_statistics(configure(), RequestCounters(["a"]), HEALTH)["model_stats"]
    (cell,) = stats["cells"]
    assert (cell["name"], cell["execution_count"], cell["inference_count"]) == ("a@gpu-0", 10, 30)
    assert cell["compute_infer"] == {"count": 10, "ns": 500_000_000}


def test_gateway_seconds_are_the_mean_of_the_running_gateways() -> None:
    processes = {"gateway": os.getpid(), "gateway-2": os.getpid(), "gateway-3": 2**30, "combiner": os.getppid()}
    before = read_gateway_seconds(HEALTH)
    assert 0 < before <= read_gateway_seconds(replace(HEALTH, processes=processes)) <= read_gateway_seconds(HEALTH)


def test_process_usage_is_read_or_none_after_exit() -> None:
    usage = read_process_usage(os.getpid())
    assert usage is not None
    resident, seconds = usage
    assert 1 << 20 < resident < 1 << 40
    assert seconds == pytest.approx(sum(os.times()[:2]), abs=1.0)
    assert read_process_usage(2**30) is None
