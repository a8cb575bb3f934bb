"""A cell with several batches in flight: when it starts batches, and when it counts as hung."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.models.engines.batch_adapter import Rows
from ensemble_runtime.server.cells.overlapping import OverlappingRunner, report_finished, select_next_runner
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import CANCELLED, NORMAL, RETRY
from ensemble_runtime.server.shm.doorbells import Doorbells

BATCH = 4


@dataclass
class Begun:
    """A batch that the test finishes explicitly."""

    rows: Rows
    requests: list[int]
    over: bool = False

    def done(self) -> bool:
        return self.over

    def result(self) -> None:
        assert self.over


@dataclass
class Device:
    """An instance that starts every batch it is given."""

    free: bool = True
    begun: dict[int, list[Begun]] = field(default_factory=lambda: {0: [], 1: []})

    def compute_function(self, cell: int) -> Callable[[Rows], None]:
        return lambda _: None

    def begin(self, cell: int, rows: Rows, requests: np.ndarray, *, individually: bool = True) -> Begun:
        self.begun[cell].append(Begun(rows, requests.tolist()))
        return self.begun[cell][-1]

    def model(self, cell: int) -> None:
        """It has no requests."""

    def idle(self, _: int) -> bool:
        return self.free


Scene = tuple[Arena, Doorbells, Device, list[OverlappingRunner]]


@pytest.fixture
def play() -> Iterator[Callable[..., Scene]]:
    """play(**serving) returns two members on a device that overlaps transfers and computation."""

    def begin(**serving: Any) -> Scene:
        model = {"uri": "file:///none", "format": "ONNX"}
        config = RuntimeConfig.model_validate(
            {
                "name": "e",
                "members": [{"name": name, "model": model} for name in "ab"],
                "inputs": [{"name": "x", "datatype": "FP32", "shape": [1]}],
                "outputs": [{"name": "y", "datatype": "FP32", "shape": [1]}],
                "devices": [
                    {"name": "s", "kind": "Simulated", "type": "s", "memoryBytes": 1, "uploadSeconds": {"a": {"1": 1}}}
                ],
                "cells": [{"device": "s", "member": name, "batchSize": BATCH} for name in "ab"],
                "combination": {"predictions": "Values"},
                "serving": {"queueRows": 64, **serving},
            }
        )
        arena, device = Arena.create(config), Device()
        doorbells = Doorbells.create(1)
        return arena, doorbells, device, [OverlappingRunner(arena, cell, doorbells, device) for cell in (0, 1)]

    return begin


def push(arena: Arena, member: int, *rows: int, queue: int = NORMAL) -> None:
    arena.queues[member][queue].push(np.array([(0, row, 1, 0) for row in rows], np.uint32).tobytes())


def test_partial_batch_waits_while_device_is_busy(play: Callable[..., Scene]) -> None:
    arena, _, device, (runner, _) = play()
    push(arena, 0, 0, 1)
    device.free = False
    assert not runner.can_begin()
    push(arena, 0, 2, 3)
    assert runner.can_begin(), "it is full"
    runner.begin()
    push(arena, 0, 4)
    assert not runner.can_begin()
    device.free = True
    assert runner.can_begin()


@pytest.mark.parametrize(("cancelled", "batches"), [([1], 1), ([0, 1], 0)])
def test_batch_stays_on_the_executor_unless_all_requests_are_cancelled(play, cancelled, batches) -> None:
    arena, _, device, (runner, _) = play()
    arena.queues[0][NORMAL].push(np.array([(slot, slot, 1, 0) for slot in (0, 1)], np.uint32).tobytes())
    arena.requests.flags[cancelled] = CANCELLED
    runner.begin()
    assert len(device.begun[0]) == batches


def test_partial_batch_waits_for_batch_delay(play: Callable[..., Scene]) -> None:
    arena, _, _, (runner, other) = play(batchDelayMs=10_000)
    push(arena, 0, 0)
    assert not runner.can_begin()
    assert 0 < runner.seconds_until_due() <= 10
    assert other.seconds_until_due() == math.inf
    push(arena, 0, 1, 2, 3)
    assert runner.can_begin()
    runner.begin()
    assert runner.seconds_until_due() == math.inf


def test_as_many_batches_are_in_flight_as_there_are_journals(play: Callable[..., Scene]) -> None:
    arena, _, device, (runner, _) = play()
    push(arena, 0, *range(16))
    while runner.can_begin():
        runner.begin()
    assert runner.in_flight() == arena.geometry.in_flight[0] == 3
    device.begun[0][0].over = True
    assert runner.report_done() and runner.can_begin()
    assert [entry[1] for entry in arena.reports[0].peek(4).tolist()] == [0, 1, 2, 3]


def test_instance_receives_generation_of_each_row(play: Callable[..., Scene]) -> None:
    """The generations are in row order, not arrival order."""
    arena, _, device, (runner, _) = play()
    arena.requests.generation[:3] = [70, 80, 90]
    arena.queues[0][NORMAL].push(np.array([(2, 9, 1, 0), (0, 4, 2, 0), (1, 7, 1, 0)], np.uint32).tobytes())
    runner.begin()
    (batch,) = device.begun[0]
    assert (np.asarray(batch.rows).tolist(), batch.requests) == ([4, 5, 7, 9], [70, 70, 80, 90])


@pytest.mark.parametrize("in_order", [True, False])
def test_other_members_progress_resets_hang_timer_only_if_in_order(play: Callable[..., Scene], in_order: bool) -> None:
    arena, _, device, runners = play()
    for member, runner in enumerate(runners):
        push(arena, member, 0)
        runner.begin()
    arena.batch_started[0] = 1  # long ago
    device.begun[1][0].over = True
    report_finished(runners, in_order=in_order)
    assert arena.batch_started[1] == 0
    assert (arena.batch_started[0] == 1) != in_order


def test_crash_suspect_runs_alone(play: Callable[..., Scene]) -> None:
    arena, _, device, (a, b) = play()
    push(arena, 1, 0)
    b.begin()
    push(arena, 0, 1, queue=RETRY)
    push(arena, 1, *range(2, 8))
    assert select_next_runner([a, b], 1, 3) is None
    device.begun[1][0].over = True
    report_finished([a, b], in_order=False)
    assert select_next_runner([a, b], 0, 3) is a
    a.begin()
    assert select_next_runner([a, b], 1, 3) is None
    device.begun[0][0].over = True
    report_finished([a, b], in_order=False)
    assert select_next_runner([a, b], 0, 3) is b
