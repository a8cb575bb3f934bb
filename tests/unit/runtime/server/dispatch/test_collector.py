"""The collection of small requests for members and transforms whose calls are expensive."""

from __future__ import annotations

import math
import random
from types import SimpleNamespace

import pytest

from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.server.dispatch.collection_limits import derive_limits
from ensemble_runtime.server.dispatch.collector import (
    MAX_WAIT_SECONDS,
    REFILL_SECONDS,
    CollectionLimits,
    RequestCollector,
)
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.dispatch.transforms.batching import JobBatcher, JobCollector
from ensemble_runtime.server.dispatch.transforms.tasks import Job
from support.stepped_pipeline import make_config

LARGE_BATCH_ROWS = 64
LIMITS = CollectionLimits(LARGE_BATCH_ROWS)
PIPELINE = CallCost(fixed_seconds=0.015, row_seconds=2e-5)


def test_a_single_client_never_waits() -> None:
    collector = RequestCollector(LIMITS)
    for now in range(3):
        assert collector.find_start_time(1, 1, now) <= now
        collector.record_start([now], 1)
        collector.record_end(now, 0, now + 1)


def test_concurrent_clients_come_to_share_one_batch() -> None:
    collector = RequestCollector(LIMITS)
    collector.record_start(["first"], 1)
    assert collector.find_start_time(2, 2, 0.001) == 0.001 + MAX_WAIT_SECONDS

    collector.record_end("first", 2, 0.02)
    assert collector.find_start_time(2, 2, 0.001) == 0.02 + REFILL_SECONDS
    assert collector.find_start_time(3, 3, 0.001) <= 0.021
    assert collector.count_starting(3, 3) == 3


def test_large_batch_does_not_wait() -> None:
    collector = RequestCollector(LIMITS)
    collector.record_start(["first"], 1)
    assert collector.find_start_time(2, LARGE_BATCH_ROWS, 1) <= 1


def test_a_large_request_holds_no_other_back() -> None:
    collector = RequestCollector(LIMITS)
    collector.record_start(["large"], LARGE_BATCH_ROWS)
    assert collector.find_start_time(1, 1, 1) <= 1


def test_requests_are_divided_among_the_batches_that_may_be_in_flight() -> None:
    collector = RequestCollector(CollectionLimits(LARGE_BATCH_ROWS, batches=2))
    assert collector.count_starting(40, 40) == 20
    collector.record_start(range(20), 20)
    assert collector.find_start_time(20, 20, 1) <= 1
    assert collector.count_starting(20, 20) == 20
    collector.record_start(range(20, 40), 20)
    assert collector.find_start_time(1, 1, 1) == 1 + MAX_WAIT_SECONDS


@pytest.mark.parametrize("seed", range(5))
def test_no_request_waits_longer_than_the_limit(seed: int) -> None:
    generator = random.Random(seed)
    collector = RequestCollector(CollectionLimits(LARGE_BATCH_ROWS, batches=generator.randint(1, 3)))
    queued: dict[float, int] = {}
    running: list[float] = []
    now = 0.0
    for _ in range(500):
        now += generator.expovariate(200)
        if running and generator.random() < 0.5:
            ended = running.pop(generator.randrange(len(running)))
            collector.record_end(ended, len(queued) + len(running), now)
        else:
            queued[now] = generator.choice([1, 1, 5, 100])
        while queued:
            rows = sum(queued.values())
            start_time = collector.find_start_time(len(queued), rows, min(queued))
            assert start_time <= min(queued) + MAX_WAIT_SECONDS
            if start_time > now:
                break
            started = list(queued)[: collector.count_starting(len(queued), rows)]
            assert started
            collector.record_start(started, sum(queued.pop(arrival) for arrival in started))
            running += started


@pytest.mark.parametrize(
    ("costs", "devices", "batches"),
    [
        ([PIPELINE], 2, 2),
        ([PIPELINE, PIPELINE], 2, 1),
        ([PIPELINE, PIPELINE], 16, 8),
        ([PIPELINE, CallCost(0.001, 0)], 2, 2),
        ([PIPELINE] * 5, 2, 1),
    ],
)
def test_batches_in_flight_keep_the_devices_busy(costs: list[CallCost], devices: int, batches: int) -> None:
    assert derive_limits(costs, 128, devices, gateways=1).batches == batches


@pytest.mark.parametrize(
    ("cost", "batch_size"),
    [
        pytest.param(CallCost(), 128, id="not measured"),
        pytest.param(CallCost(1e-4, 1e-6), 128, id="a cheap call"),
        pytest.param(CallCost(0.02, 0.1), 128, id="slow rows"),
        pytest.param(PIPELINE, 1, id="single rows"),
    ],
)
def test_requests_wait_only_for_a_high_fixed_cost(cost: CallCost, batch_size: int) -> None:
    assert derive_limits([cost], batch_size, devices=2, gateways=1) is None


def test_call_cost_is_fitted_to_two_batch_sizes() -> None:
    cost = CallCost.fit({1: 0.0101, 101: 0.0201})

    assert cost == pytest.approx((0.01, 1e-4))
    assert cost.count_undivided_rows(64) == 64
    assert CallCost.fit({1: 0.1, 8: 0.8}).count_undivided_rows(8) == 1


def make_job(priority: int = 0, rows: int = 1) -> Job:
    lease = SimpleNamespace(rows=rows, task_items=1000, results={})
    return Job(lease, None, RequestOptions(priority=priority), print, 1.0, frozenset(), print)


def describe_stage(*, is_expensive: bool = True) -> SimpleNamespace:
    options = SimpleNamespace(has_expensive_calls=is_expensive, collected_rows=16, is_batched=True)
    transform = SimpleNamespace(parse_options=lambda: options)
    config = make_config()
    serving = config.serving.model_copy(update={"transform_workers": 2})
    return SimpleNamespace(config=config.model_copy(update={"transforms": (transform,), "serving": serving}))


@pytest.mark.parametrize(
    ("is_expensive", "rows", "idle_workers", "expected"),
    [
        (False, [1] * 8, 1, 8),
        (False, [1] * 8, 2, 4),
        (True, [1] * 8, 2, 8),  # halves would not spread the fixed costs
        (True, [10] * 8, 2, 4),
        (False, [600, 600, 600], 1, 2),
        (False, [5000, 1, 5000], 1, 2),  # a table counts with one slice
    ],
)
def test_batch_takes_its_share_of_the_queue(is_expensive, rows, idle_workers, expected) -> None:
    batcher = JobBatcher(describe_stage(is_expensive=is_expensive), max_rows=1500)
    queued = [make_job(rows=count) for count in rows]

    assert batcher.plan_batch(queued, idle_workers, 1.0) == (-math.inf, queued[:expected])


def test_job_with_a_priority_starts_the_queued_ones() -> None:
    collector = JobCollector(describe_stage())
    collector.record_start([make_job()], 1)

    assert collector.schedule([make_job()], 1.0) == (1 + MAX_WAIT_SECONDS, 1)
    assert collector.schedule([make_job(), make_job(priority=1)], 1.0) == (-math.inf, 2)
