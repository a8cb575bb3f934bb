"""The collection of small requests for members and transforms whose calls are expensive."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.server.dispatch.collector import (
    MAX_WAIT_SECONDS,
    REFILL_SECONDS,
    CollectionLimits,
    RequestCollector,
    derive_limits,
)
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.dispatch.transforms.batching import RequestBatcher
from ensemble_runtime.server.dispatch.transforms.tasks import Job
from support.stepped_pipeline import SteppedLoop, make_config

LARGE_BATCH_ROWS = 64
LIMITS = CollectionLimits(LARGE_BATCH_ROWS)
PIPELINE = CallCost(fixed_seconds=0.015, row_seconds=2e-5)


def create_collector(limits: CollectionLimits = LIMITS) -> tuple[RequestCollector, SteppedLoop, list[float]]:
    """Return a collector, its event loop, and the times at which it has called its owner."""
    loop = SteppedLoop()
    wake_ups = []
    return RequestCollector(loop, limits, lambda: wake_ups.append(loop.now)), loop, wake_ups


def test_a_single_client_never_waits() -> None:
    collector, loop, _ = create_collector()
    for request in range(3):
        assert collector.count_due(1, 1, loop.now) == 1
        collector.record_start([request], 1)
        loop.advance(1)
        collector.record_end(request, 0)


def test_concurrent_clients_come_to_share_one_batch() -> None:
    collector, loop, wake_ups = create_collector()
    arrival = loop.now
    collector.record_start(["first"], 1)
    assert collector.count_due(2, 2, arrival) == 0

    loop.advance(0.02)
    collector.record_end("first", 2)
    loop.advance(0)
    assert wake_ups == [arrival + 0.02]
    assert collector.count_due(2, 2, arrival) == 0
    assert collector.count_due(3, 3, arrival) == 3
    loop.advance(1)
    assert len(wake_ups) == 1


def test_client_that_has_left_delays_the_others_only_briefly() -> None:
    collector, loop, wake_ups = create_collector()
    arrival = loop.now
    collector.record_start(["first"], 1)
    collector.record_end("first", 2)
    assert collector.count_due(2, 2, arrival) == 0

    loop.advance(2 * REFILL_SECONDS)

    assert wake_ups == [pytest.approx(arrival + REFILL_SECONDS)]
    assert collector.count_due(2, 2, arrival) == 2


def test_large_batch_does_not_wait() -> None:
    collector, loop, _ = create_collector()
    collector.record_start(["first"], 1)
    assert collector.count_due(2, LARGE_BATCH_ROWS, loop.now) == 2


def test_a_large_request_holds_no_other_back() -> None:
    collector, loop, _ = create_collector()
    collector.record_start(["large"], LARGE_BATCH_ROWS)
    assert collector.count_due(1, 1, loop.now) == 1


def test_requests_are_divided_among_the_batches_that_may_be_in_flight() -> None:
    collector, loop, wake_ups = create_collector(CollectionLimits(LARGE_BATCH_ROWS, batches=2))
    arrival = loop.now
    assert collector.count_due(40, 40, arrival) == 20
    collector.record_start(range(20), 20)
    assert collector.count_due(20, 20, arrival) == 20
    collector.record_start(range(20, 40), 20)
    assert collector.count_due(1, 1, arrival) == 0
    loop.advance(1)
    assert wake_ups == [pytest.approx(arrival + MAX_WAIT_SECONDS)]


@pytest.mark.parametrize("seed", range(5))
def test_no_request_waits_longer_than_the_limit(seed: int) -> None:
    generator = random.Random(seed)
    loop = SteppedLoop()
    queued: dict[float, int] = {}
    running: list[float] = []

    def start_due_requests() -> None:
        while queued and (count := collector.count_due(len(queued), sum(queued.values()), min(queued))):
            started = list(queued)[:count]
            collector.record_start(started, sum(queued.pop(arrival) for arrival in started))
            running.extend(started)

    limits = CollectionLimits(LARGE_BATCH_ROWS, batches=generator.randint(1, 3))
    collector = RequestCollector(loop, limits, start_due_requests)
    for _ in range(500):
        loop.advance(generator.expovariate(200))
        assert all(loop.now - arrival <= MAX_WAIT_SECONDS for arrival in queued)
        if running and generator.random() < 0.5:
            ended = running.pop(generator.randrange(len(running)))
            collector.record_end(ended, len(queued) + len(running))
        else:
            queued[loop.now] = generator.choice([1, 1, 5, 100])
            start_due_requests()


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
    return Job(lease, None, RequestOptions(priority=priority), print, SteppedLoop().now, frozenset(), print)


def create_batcher(*, is_expensive: bool = True) -> RequestBatcher:
    options = SimpleNamespace(has_expensive_calls=is_expensive, collected_rows=16, is_batched=True)
    transform = SimpleNamespace(type="Python", parse_options=lambda: options)
    config = make_config()
    serving = config.serving.model_copy(update={"transform_workers": 2})
    config = config.model_copy(update={"transforms": (transform,), "serving": serving})
    return RequestBatcher(SimpleNamespace(config=config), SteppedLoop(), print, print)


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
    batcher = create_batcher(is_expensive=is_expensive)
    queued = [make_job(rows=count) for count in rows]

    assert batcher.choose_batch(queued, idle_workers, max_rows=1500) == queued[:expected]


def test_job_with_a_priority_starts_the_queued_ones() -> None:
    batcher = create_batcher()
    batcher.record_start([make_job()])
    queued = [make_job(), make_job(priority=1)]

    assert batcher.choose_batch(queued[:1], 1, max_rows=1500) == []
    assert batcher.choose_batch(queued, 1, max_rows=1500) == queued
