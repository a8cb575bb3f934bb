"""Workers combine single-row requests inline while the combiner sleeps."""

from __future__ import annotations

import os
from collections.abc import Iterator

import numpy as np
import pytest

from ensemble_runtime.server.combiner import Combiner, CombinerLock, InlineCombiner
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import OutcomeKind, RequestOptions
from ensemble_runtime.server.shm.arena import SERVICES, Arena
from ensemble_runtime.server.shm.codes import READY
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from ensemble_runtime.server.supervise.recovery import requeue_in_flight
from support.stepped_pipeline import SteppedLoop, arena_of, make_config, rung

MEMBERS = 3


class Harness:
    """Three members, each with one cell that returns the member's index, and a sleeping combiner."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self.arena, self.doorbells = arena, doorbells
        self.loop = SteppedLoop()
        self.batcher = Batcher(arena, doorbells, self.loop)
        self.lock = CombinerLock(arena)
        self.recover()
        self.consumers = [QueueConsumer(arena, cell) for cell in range(MEMBERS)]
        self.inline = [InlineCombiner.of(arena, doorbells, cell) for cell in range(MEMBERS)]
        for cell in range(MEMBERS):
            arena.state[cell] = READY
        self.responses: list[tuple[OutcomeKind, float]] = []

    def recover(self) -> None:
        self.lock.acquire()
        self.combiner = Combiner(self.arena, {})
        self.combiner.recover()
        self.combiner.publish()
        self.arena.service_pids[SERVICES.index("combiner")] = os.getpid()
        self.lock.release(open_to_cells=self.combiner.regular)

    def submit(self, *rows: int) -> None:
        for count in rows:
            lease = self.batcher.lease(count, [(3,)])
            self.batcher.submit(
                lease,
                RequestOptions(),
                lambda outcome, lease=lease: self.responses.append((outcome.verdict, float(lease.output(0)[0, 0]))),
            )
        self.loop.run_soon()

    def compute(self, cell: int) -> list[int]:
        """Take a batch, compute and report it; returns its words."""
        consumer = self.consumers[cell]
        count = consumer.take()
        words = consumer.words(count)
        for first, rows in zip(words[1::4], words[2::4], strict=True):
            members = self.arena.geometry.computed[cell]  # in the order of the cells
            for member in members:
                self.arena.member_rows(member, 0)[first : first + rows] = member
            if len(members) > 1:
                self.arena.output_rows(0)[first : first + rows] = np.mean(members)
        consumer.report_arrived(count)
        return words

    def work(self, cell: int) -> bool:
        """Process a short batch as a worker does, and return whether it woke the combiner."""
        if self.inline[cell].combine(len(self.compute(cell)) // 4):
            return False
        os.eventfd_write(self.doorbells.combiner, 1)
        return True

    def wake_combiner(self) -> None:
        assert rung(self.doorbells.combiner)
        os.eventfd_read(self.doorbells.combiner)
        if not self.lock.acquire():
            self.recover()
        self.combiner.turn()
        os.eventfd_write(self.doorbells.gateways[0], 1)
        self.lock.release(open_to_cells=self.combiner.regular)


@pytest.fixture
def unfused() -> Iterator[Harness]:
    config = make_config(
        members=[{"name": name, "weight": 1.0} for name in "abc"],
        cells=[(f"s{i}", name, 4) for i, name in enumerate("abc")],
    )
    with arena_of(config) as (arena, doorbells):
        harness = Harness(arena, doorbells)
        yield harness
        harness.loop.close()


def test_last_member_notifies_gateway_without_waking_combiner(unfused: Harness) -> None:
    for _ in range(3):
        unfused.submit(1)
        assert not any(unfused.work(cell) for cell in (2, 0, 1))
        assert not rung(unfused.doorbells.combiner)
        unfused.loop.read()
    assert unfused.responses == [(OutcomeKind.COMPLETE, 1.0)] * 3


@pytest.mark.parametrize("rows", [(2,), (1, 1)])
def test_larger_batches_are_left_to_combiner(unfused: Harness, rows: tuple[int, ...]) -> None:
    unfused.submit(*rows)
    assert all(unfused.work(cell) for cell in range(MEMBERS))
    unfused.wake_combiner()
    unfused.loop.read()
    assert unfused.responses == [(OutcomeKind.COMPLETE, 1.0)] * len(rows)


@pytest.mark.parametrize("step", ["at once", "before it publishes", "before it releases"])
def test_combiner_recovers_when_cell_dies_holding_lock(unfused: Harness, step: str) -> None:
    unfused.submit(1)
    assert not any(unfused.work(cell) for cell in (0, 1))
    unfused.compute(2)
    dying = unfused.inline[2]
    assert dying._lock.acquire_as_cell()
    if step != "at once":
        assert dying._combiner.process_inline(2)
    if step == "before it releases":
        assert dying._combiner.publish()
    assert not unfused.inline[1]._lock.acquire_as_cell(), "only the combiner may recover the lock"
    requeue_in_flight(unfused.arena, unfused.doorbells, 2)
    unfused.wake_combiner()
    unfused.loop.read()
    assert unfused.responses == [(OutcomeKind.COMPLETE, 1.0)]


def test_supervisor_rings_gateway_when_cell_dies_before_ringing(unfused: Harness) -> None:
    unfused.submit(1)
    assert not any(unfused.work(cell) for cell in (0, 1))
    unfused.compute(2)
    dying = unfused.inline[2]
    assert dying._lock.acquire_as_cell()
    assert dying._combiner.process_inline(2)
    assert dying._combiner.publish()
    dying._lock.release_as_cell()
    assert not rung(unfused.doorbells.gateways[0])
    requeue_in_flight(unfused.arena, unfused.doorbells, 2)
    assert rung(unfused.doorbells.gateways[0])
    unfused.loop.read()
    assert unfused.responses == [(OutcomeKind.COMPLETE, 1.0)]


def test_timed_out_request_is_settled_by_combiner(unfused: Harness) -> None:
    unfused.submit(1)
    unfused.loop.advance(1000)
    assert [verdict for verdict, _ in unfused.responses] == [OutcomeKind.TIMED_OUT]
    assert unfused.work(0), "the combiner must process the control message"
    unfused.wake_combiner()
    assert all(unfused.work(cell) for cell in (1, 2)), "only the combiner tracks closed requests"
    unfused.wake_combiner()
    unfused.loop.read()
    np.testing.assert_array_equal(unfused.arena.requests.remaining, 0)


@pytest.fixture
def fused() -> Iterator[Harness]:
    """The same members as one fused group."""
    config = make_config(
        members=[{"name": name, "weight": 1.0} for name in "abc"],
        cells=[("s0", name, 4) for name in "abc"],
        devices=[{"name": "s0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1, "cores": [0]}],
        folds=[["a", "b", "c"]],
    )
    with arena_of(config) as (arena, doorbells):
        harness = Harness(arena, doorbells)
        yield harness
        harness.loop.close()


@pytest.mark.parametrize("requests", [1, 2, 4])
def test_fused_group_completes_batches_inline(fused: Harness, requests: int) -> None:
    for _ in range(3):
        fused.submit(*[1] * requests)
        assert not fused.work(0)
        assert not rung(fused.doorbells.combiner)
        fused.loop.read()
    assert fused.responses == [(OutcomeKind.COMPLETE, 1.0)] * 3 * requests


def test_fused_group_skips_reports_already_combined(fused: Harness) -> None:
    fused.submit(1, 1)
    fused.compute(0)
    os.eventfd_write(fused.doorbells.combiner, 1)
    fused.wake_combiner()
    assert fused.inline[0].combine(2)
    fused.loop.read()
    assert fused.responses == [(OutcomeKind.COMPLETE, 1.0)] * 2


def test_fused_group_leaves_multi_row_requests_to_combiner(fused: Harness) -> None:
    fused.submit(1, 2, 1)
    assert fused.work(0)
    fused.wake_combiner()
    fused.loop.read()
    assert fused.responses == [(OutcomeKind.COMPLETE, 1.0)] * 3


def test_combiner_recovers_when_fused_cell_dies(fused: Harness) -> None:
    fused.submit(1, 1, 1)
    fused.compute(0)
    dying = fused.inline[0]
    assert dying._lock.acquire_as_cell()
    assert dying._combiner.process_inline(0)
    requeue_in_flight(fused.arena, fused.doorbells, 0)
    os.eventfd_write(fused.doorbells.combiner, 1)
    fused.wake_combiner()
    fused.loop.read()
    assert fused.responses == [(OutcomeKind.COMPLETE, 1.0)] * 3
