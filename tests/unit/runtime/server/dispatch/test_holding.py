"""A gateway holds requests back while members with expensive calls compute a batch."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.collector import MAX_WAIT_SECONDS, REFILL_SECONDS
from ensemble_runtime.server.dispatch.port import OutcomeKind, RequestOptions
from ensemble_runtime.server.shm.arena import SERVICES
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

COST = CallCost(fixed_seconds=0.02, row_seconds=1e-5)
DEVICES = [{"name": f"cpu{index}", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1} for index in range(2)]
CELLS = [("cpu0", "a", 64), ("cpu1", "a", 64), ("cpu1", "b", 64)]


class Gateway:
    """A batcher whose first request is in the members' queues."""

    def __init__(self, arena, doorbells) -> None:
        for cache in arena.tuning_caches:
            COST.write(cache)
        self.arena = arena
        self.loop = SteppedLoop()
        self.batcher = Batcher(arena, doorbells, self.loop)
        self.consumer = QueueConsumer(arena, 0)
        self.verdicts: list[OutcomeKind] = []
        self.first = self.submit()

    def submit(self, **options):
        lease = self.batcher.lease(1, [(3,)])
        self.batcher.submit(lease, RequestOptions(**options), lambda outcome: self.verdicts.append(outcome.verdict))
        self.loop.run_soon()
        return lease


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with arena_of(make_config(members=["a", "b"], cells=CELLS, devices=DEVICES)) as (arena, doorbells):
        gateway = Gateway(arena, doorbells)
        yield gateway
        gateway.loop.close()


def test_requests_wait_for_the_running_batch_and_its_clients(gateway):
    gateway.submit()
    gateway.submit()
    assert gateway.consumer.waiting() == 1

    gateway.batcher.cancel(gateway.first)
    gateway.loop.advance(0)
    assert gateway.consumer.waiting() == 1
    gateway.loop.advance(REFILL_SECONDS)
    assert gateway.consumer.waiting() == 3


def test_stuck_batch_holds_requests_only_for_a_limited_time(gateway):
    gateway.submit()

    gateway.loop.advance(MAX_WAIT_SECONDS)

    assert gateway.consumer.waiting() == 2


@pytest.mark.parametrize("options", [{"priority": 1}, {"deadline": 0.05}])
def test_urgent_request_is_not_held(gateway, options):
    gateway.submit(**options)

    assert gateway.consumer.waiting() == 2


def test_cancelled_request_frees_its_rows_and_never_reaches_the_members(gateway):
    gateway.batcher.cancel(gateway.submit())
    gateway.loop.advance(MAX_WAIT_SECONDS)

    assert gateway.batcher.in_flight == 1
    assert gateway.consumer.waiting() == 1


def test_held_request_times_out_and_is_queued_so_that_the_combiner_settles_it(gateway):
    gateway.arena.service_pids[SERVICES.index("combiner")] = 1
    gateway.submit(timeout=0.01)

    gateway.loop.advance(0.02)

    assert gateway.verdicts == [OutcomeKind.TIMED_OUT]
    assert gateway.consumer.waiting() == 2


@pytest.mark.parametrize(("undivided_rows", "taken"), [(1, 5), (5, 5), (8, 10)])
def test_cell_shares_with_an_idle_one_only_the_rows_that_repay_a_call(gateway, undivided_rows, taken):
    for _ in range(9):
        gateway.submit()
    gateway.loop.advance(MAX_WAIT_SECONDS)
    gateway.arena.idle[gateway.arena.geometry.hosts[1]] = 1
    gateway.consumer.undivided_rows = undivided_rows

    assert gateway.consumer.take() == taken
