"""The collection of small requests for a transform whose calls are expensive."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from ensemble_runtime.dispatch.port import RequestOptions
from ensemble_runtime.dispatch.stage.collector import (
    LARGE_BATCH_ROWS,
    MAX_WAIT_SECONDS,
    REFILL_SECONDS,
    RequestCollector,
)
from ensemble_runtime.dispatch.stage.tasks import Job


def make_job(arrival: float, rows: int = 1, priority: int = 0) -> Job:
    return Job(SimpleNamespace(rows=rows), None, RequestOptions(priority=priority), print, arrival, frozenset(), print)


def start(collector: RequestCollector, *jobs: Job) -> None:
    collector.record_start(jobs)


def test_a_single_client_never_waits() -> None:
    collector = RequestCollector()
    for now in range(3):
        job = make_job(now)
        assert collector.find_start_time([job]) <= now
        start(collector, job)
        collector.record_end(job, 0, now + 1)


def test_concurrent_clients_come_to_share_one_batch() -> None:
    collector = RequestCollector()
    first = make_job(0)
    start(collector, first)
    queued = [make_job(0.001), make_job(0.002)]
    assert collector.find_start_time(queued) == 0.001 + MAX_WAIT_SECONDS

    collector.record_end(first, len(queued), 0.02)
    assert collector.find_start_time(queued) == 0.02 + REFILL_SECONDS
    assert collector.find_start_time([*queued, make_job(0.021)]) <= 0.021


def test_priority_requests_and_large_batches_do_not_wait() -> None:
    collector = RequestCollector()
    start(collector, make_job(0))
    assert collector.find_start_time([make_job(1), make_job(1, priority=1)]) <= 1
    assert collector.find_start_time([make_job(1), make_job(1, LARGE_BATCH_ROWS - 1)]) <= 1


def test_a_large_request_holds_no_other_back() -> None:
    collector = RequestCollector()
    start(collector, make_job(0, LARGE_BATCH_ROWS))
    assert collector.find_start_time([make_job(1)]) <= 1


@pytest.mark.parametrize("seed", range(5))
def test_no_request_waits_longer_than_the_limit(seed: int) -> None:
    generator = random.Random(seed)
    collector = RequestCollector()
    queued: list[Job] = []
    running: list[Job] = []
    now = 0.0
    for _ in range(500):
        now += generator.expovariate(200)
        if running and generator.random() < 0.5:
            ended = running.pop(generator.randrange(len(running)))
            collector.record_end(ended, len(queued) + len(running), now)
        else:
            queued.append(make_job(now, generator.choice([1, 1, 5, 100])))
        start_time = collector.find_start_time(queued)
        assert all(start_time <= job.arrival + MAX_WAIT_SECONDS for job in queued)
        if start_time <= now:
            start(collector, *queued)
            running += queued
            queued = []
