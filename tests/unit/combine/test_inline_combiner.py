"""A lone row is combined by the cells that report it, while the combiner sleeps."""

from __future__ import annotations

import os
from collections.abc import Iterator

import numpy as np
import pytest

from ensemble_runtime.combine.combiner import Combiner, CombinerLock, InlineCombiner
from ensemble_runtime.dispatch.batching import Batcher
from ensemble_runtime.dispatch.port import RequestOptions, Verdict
from ensemble_runtime.shm.arena import SERVICES, Arena
from ensemble_runtime.shm.codes import READY
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.shm.member_queue import QueueConsumer
from ensemble_runtime.supervise.recovery import requeue_in_flight
from support.stepped_pipeline import SteppedLoop, arena_of, make_config, rung

MEMBERS = 3


class Scene:
    """Three members with a cell each, whose outputs are the member's number, and a combiner that sleeps."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self.arena, self.doorbells = arena, doorbells
        self.loop = SteppedLoop()
        self.batcher = Batcher(arena, doorbells, self.loop)
        self.lock = CombinerLock(arena)
        self.recover()
        self.consumers = [QueueConsumer(arena, cell) for cell in range(MEMBERS)]
        self.lone_rows = [InlineCombiner.of(arena, doorbells, cell) for cell in range(MEMBERS)]
        for cell in range(MEMBERS):
            arena.state[cell] = READY
        self.answers: list[tuple[Verdict, float]] = []

    def recover(self) -> None:
        self.lock.acquire()
        self.combiner = Combiner(self.arena, {})
        self.combiner.recover()
        self.combiner.publish()
        self.arena.service_pids[SERVICES.index("combiner")] = os.getpid()
        self.lock.release(open_to_cells=self.combiner.regular)

    def ask(self, *rows: int) -> None:
        for count in rows:
            lease = self.batcher.lease(count, [(3,)])
            self.batcher.submit(
                lease,
                RequestOptions(),
                lambda outcome, lease=lease: self.answers.append((outcome.verdict, float(lease.output(0)[0, 0]))),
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
        """As a cell does with a brief batch; returns whether it woke the combiner."""
        if self.lone_rows[cell].combine(len(self.compute(cell)) // 4):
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
def play() -> Iterator[Scene]:
    config = make_config(
        members=[{"name": name, "weight": 1.0} for name in "abc"],
        cells=[(f"s{i}", name, 4) for i, name in enumerate("abc")],
    )
    with arena_of(config) as (arena, doorbells):
        scene = Scene(arena, doorbells)
        yield scene
        scene.loop.close()


def test_the_last_to_report_notifies_the_gateway_without_waking_the_combiner(play: Scene) -> None:
    for _ in range(3):
        play.ask(1)
        assert not any(play.work(cell) for cell in (2, 0, 1))
        assert not rung(play.doorbells.combiner)
        play.loop.read()
    assert play.answers == [(Verdict.COMPLETE, 1.0)] * 3


@pytest.mark.parametrize("rows", [(2,), (1, 1)])
def test_more_is_left_to_the_combiner(play: Scene, rows: tuple[int, ...]) -> None:
    play.ask(*rows)
    assert all(play.work(cell) for cell in range(MEMBERS))
    play.wake_combiner()
    play.loop.read()
    assert play.answers == [(Verdict.COMPLETE, 1.0)] * len(rows)


@pytest.mark.parametrize("step", ["at once", "before it tells", "before it releases"])
def test_a_cell_that_dies_while_it_combines_leaves_its_request_to_the_combiner(play: Scene, step: str) -> None:
    play.ask(1)
    assert not any(play.work(cell) for cell in (0, 1))
    play.compute(2)
    dying = play.lone_rows[2]
    assert dying._lock.acquire_as_cell()
    if step != "at once":
        assert dying._combiner.process_inline(2)
    if step == "before it releases":
        assert dying._combiner.publish()
    assert not play.lone_rows[1]._lock.acquire_as_cell(), "what a dead cell left is for the combiner"
    requeue_in_flight(play.arena, play.doorbells, 2)
    play.wake_combiner()
    play.loop.read()
    assert play.answers == [(Verdict.COMPLETE, 1.0)]


def test_a_cell_that_dies_before_it_rings_leaves_that_to_the_supervisor(play: Scene) -> None:
    play.ask(1)
    assert not any(play.work(cell) for cell in (0, 1))
    play.compute(2)
    dying = play.lone_rows[2]
    assert dying._lock.acquire_as_cell()
    assert dying._combiner.process_inline(2)
    assert dying._combiner.publish()
    dying._lock.release_as_cell()
    assert not rung(play.doorbells.gateways[0])
    requeue_in_flight(play.arena, play.doorbells, 2)
    assert rung(play.doorbells.gateways[0])
    play.loop.read()
    assert play.answers == [(Verdict.COMPLETE, 1.0)]


def test_a_request_that_was_given_up_is_accounted_for_by_the_combiner(play: Scene) -> None:
    play.ask(1)
    play.loop.advance(1000)
    assert [verdict for verdict, _ in play.answers] == [Verdict.TIMED_OUT]
    assert play.work(0), "it has to hear of the gateway's control"
    play.wake_combiner()
    assert all(play.work(cell) for cell in (1, 2)), "it alone knows what is still outstanding"
    play.wake_combiner()
    play.loop.read()
    np.testing.assert_array_equal(play.arena.requests.remaining, 0)


@pytest.fixture
def fold() -> Iterator[Scene]:
    """The same members, computed as one."""
    config = make_config(
        members=[{"name": name, "weight": 1.0} for name in "abc"],
        cells=[("s0", name, 4) for name in "abc"],
        devices=[{"name": "s0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1, "cores": [0]}],
        folds=[["a", "b", "c"]],
    )
    with arena_of(config) as (arena, doorbells):
        scene = Scene(arena, doorbells)
        yield scene
        scene.loop.close()


@pytest.mark.parametrize("requests", [1, 2, 4])
def test_a_fold_of_all_members_answers_whole_batches_itself(fold: Scene, requests: int) -> None:
    for _ in range(3):
        fold.ask(*[1] * requests)
        assert not fold.work(0)
        assert not rung(fold.doorbells.combiner)
        fold.loop.read()
    assert fold.answers == [(Verdict.COMPLETE, 1.0)] * 3 * requests


def test_a_fold_has_nothing_to_do_where_the_combiner_was_faster(fold: Scene) -> None:
    fold.ask(1, 1)
    fold.compute(0)
    os.eventfd_write(fold.doorbells.combiner, 1)
    fold.wake_combiner()
    assert fold.lone_rows[0].combine(2)
    fold.loop.read()
    assert fold.answers == [(Verdict.COMPLETE, 1.0)] * 2


def test_a_fold_leaves_requests_of_several_rows_to_the_combiner(fold: Scene) -> None:
    fold.ask(1, 2, 1)
    assert fold.work(0)
    fold.wake_combiner()
    fold.loop.read()
    assert fold.answers == [(Verdict.COMPLETE, 1.0)] * 3


def test_a_fold_that_dies_while_it_combines_leaves_its_batch_to_the_combiner(fold: Scene) -> None:
    fold.ask(1, 1, 1)
    fold.compute(0)
    dying = fold.lone_rows[0]
    assert dying._lock.acquire_as_cell()
    assert dying._combiner.process_inline(0)
    requeue_in_flight(fold.arena, fold.doorbells, 0)
    os.eventfd_write(fold.doorbells.combiner, 1)
    fold.wake_combiner()
    fold.loop.read()
    assert fold.answers == [(Verdict.COMPLETE, 1.0)] * 3
