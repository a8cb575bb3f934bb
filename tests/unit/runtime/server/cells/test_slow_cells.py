"""A cell on a slow device leaves the queue to faster cells, unless they would need longer for it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ensemble_runtime.server.cells.runner import CellRunner
from ensemble_runtime.server.shm.codes import BATCHES, BUSY_NANOSECONDS, LOADING, NORMAL, READY, ROWS
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import arena_of, make_config, push, rung

FAST, SLOW = range(2)
SLOW_SECONDS = 1.0
"""The fast cell computes 100 rows in this time."""


class Scene:
    """The worker of the slow cell, on a manual clock. Each of its batches takes `SLOW_SECONDS`."""

    def __init__(self, arena, doorbells, monkeypatch) -> None:
        self.arena = arena
        self.doorbells = doorbells
        self.now = 1000.0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        monkeypatch.setattr(time, "monotonic_ns", lambda: round(self.now * 1e9))
        self.runner = CellRunner(arena, SLOW, doorbells, self)
        arena.state[FAST] = arena.state[SLOW] = READY
        self.record_fast_rows(1)

    def model(self, cell) -> None:
        """The worker calls only `compute_function`."""

    def compute_function(self, cell):
        return lambda rows, individually: self.advance(SLOW_SECONDS)

    def advance(self, seconds: float) -> None:
        self.now += seconds

    def record_fast_rows(self, rows: int, seconds_per_row: float = 0.01) -> None:
        counters = self.arena.counters[FAST]
        counters[BATCHES] += rows
        counters[ROWS] += rows
        counters[BUSY_NANOSECONDS] += round(rows * seconds_per_row * 1e9)

    def queue(self, rows: int) -> None:
        push(self.arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(rows)])

    def run_batch_leaving(self, rows: int) -> None:
        self.queue(rows + 1)
        self.runner.process_batch()


@contextmanager
def open_scene(monkeypatch, slow_type: str = "slow") -> Iterator[Scene]:
    types = {"s0": "fast", "s1": slow_type}
    devices = [{"name": name, "kind": "Simulated", "type": type_, "memoryBytes": 1} for name, type_ in types.items()]
    config = make_config(members=["a"], cells=[("s0", "a", 1), ("s1", "a", 1)], devices=devices)
    with arena_of(config) as (arena, doorbells):
        yield Scene(arena, doorbells, monkeypatch)


@pytest.fixture
def scene(monkeypatch) -> Iterator[Scene]:
    with open_scene(monkeypatch) as opened:
        yield opened


def test_slow_cell_leaves_a_short_queue_and_wakes_the_fast_cell(scene):
    scene.run_batch_leaving(50)

    assert scene.runner.waiting() == 0 and scene.runner.backoff_remaining() > 0
    scene.runner.park()
    assert rung(scene.doorbells.processes[FAST])


def test_slow_cell_goes_on_with_a_long_queue(scene):
    scene.run_batch_leaving(150)
    assert scene.runner.waiting() == 150


def test_slow_cell_resumes_when_the_queue_grows(scene):
    scene.run_batch_leaving(50)
    scene.queue(100)
    assert scene.runner.waiting() == 150 and not scene.arena.backing_off[SLOW]


@pytest.mark.parametrize(("fast_rows", "waiting"), [(100, 0), (20, 50), (0, 50)], ids=["full speed", "shared", "hung"])
def test_measured_progress_of_the_fast_cell_decides(scene, fast_rows, waiting):
    scene.run_batch_leaving(50)

    scene.advance(SLOW_SECONDS)
    scene.record_fast_rows(fast_rows)

    assert scene.runner.waiting() == waiting


def test_slow_cell_takes_nothing_if_the_queue_shrank_while_it_waited_for_its_device(scene):
    scene.run_batch_leaving(150)
    fast = QueueConsumer(scene.arena, FAST)
    for _ in range(100):
        fast.take()

    scene.runner.process_batch()

    assert fast.waiting() == 50


def test_idle_time_is_not_mistaken_for_a_slow_rival(scene):
    scene.run_batch_leaving(0)

    scene.advance(60)
    scene.queue(50)

    assert scene.runner.waiting() == 0


def test_slow_cell_takes_over_from_a_cell_that_restarts_or_fails(scene):
    scene.run_batch_leaving(2)
    scene.arena.state[FAST] = LOADING
    assert scene.runner.waiting() == 2

    scene.arena.state[FAST] = READY
    scene.arena.backing_off[FAST] = 1
    scene.runner.process_batch()
    assert scene.runner.waiting() == 1


def test_cells_of_similar_speed_share_the_queue(scene):
    scene.record_fast_rows(1000, seconds_per_row=0.6)
    scene.run_batch_leaving(1)
    assert scene.runner.waiting() == 1


def test_cells_of_one_device_type_share_the_queue(monkeypatch):
    with open_scene(monkeypatch, slow_type="fast") as scene:
        scene.run_batch_leaving(1)
        assert scene.runner.waiting() == 1
