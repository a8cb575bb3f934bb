"""A cell leaves cheap rows to another cell of its fused group."""

from __future__ import annotations

import time

import pytest

from ensemble_runtime.server.cells.runner import BatchConsolidator
from ensemble_runtime.server.shm.codes import NORMAL
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from support.stepped_pipeline import arena_of, make_config, push

OWN, OTHER = range(2)
UNFUSED = {"members": ["a", "b"], "cells": [(device, member, 64) for member in "ab" for device in ("s0", "s1")]}
FUSED = {**UNFUSED, "folds": [["a", "b"]]}
SHARED_PROCESS = {
    **FUSED,
    "members": ["a", "b", "c"],
    "cells": [*FUSED["cells"], ("s0", "c", 64)],
    "serving": {"hosting": "PerDevice"},
}


def pauses(config=FUSED, queued=10, row_nanoseconds=20_000, other_running_seconds=0.0):
    """Return whether the cell pauses, and whether it still counts as idle."""
    with arena_of(make_config(**config)) as (arena, _):
        consolidator = BatchConsolidator(arena, OWN, QueueConsumer(arena, OWN))
        consolidator.row_nanoseconds = row_nanoseconds
        push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(queued)])
        arena.idle[OWN] = 1
        if other_running_seconds is not None:
            arena.batch_started[OTHER] = time.monotonic_ns() - int(other_running_seconds * 1e9)
        return consolidator.pause_if_redundant(), bool(arena.idle[OWN])


@pytest.fixture(autouse=True)
def _frozen_clock(monkeypatch):
    now = time.monotonic_ns()
    monkeypatch.setattr(time, "monotonic_ns", lambda: now)


def test_cell_pauses_while_another_computes_cheap_rows():
    assert pauses() == (True, False)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"other_running_seconds": None}, id="other cell sleeps"),
        pytest.param({"other_running_seconds": 1.0}, id="other cell is stuck"),
        pytest.param({"row_nanoseconds": 200_000}, id="expensive rows"),
        pytest.param({"queued": 300}, id="long queue"),
        pytest.param({"config": UNFUSED}, id="unfused members"),
        pytest.param({"config": SHARED_PROCESS}, id="process with other members"),
    ],
)
def test_cell_keeps_working(case):
    assert pauses(**case) == (False, True)
