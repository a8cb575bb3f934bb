"""A connection reports all its members atomically, wherever its process dies."""

from __future__ import annotations

import contextlib
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.server.cells.remote.process import ConnectionConsumer, report_together
from ensemble_runtime.server.shm.codes import NORMAL
from ensemble_runtime.server.shm.member_queue import recover_in_flight
from support.stepped_pipeline import DiedError, MortalCell, arena_of, make_config, push

WORK = [(0, 0, 1, 0), (1, 1, 2, 0)]


def head() -> Any:
    """Member a is local; b and c are remote, over two connections."""
    remote = {"name": "far", "url": "http://far:8000", "tokenFile": "/token"}
    cells = [("s0", "a", 4), ("far", "b", 4), ("far", "c", 4)]
    return expand_config(make_config(remotes=[remote], cells=cells))


def lane_of(arena: Any, cells: tuple[int, ...]) -> tuple[list[ConnectionConsumer], Any]:
    """A connection whose writes to the arena are counted, and its fuse."""
    mortals = [MortalCell(arena, cells[0])]
    mortals += [MortalCell(arena, cell, fuse=mortals[0].fuse) for cell in cells[1:]]
    connection = []
    for cell, mortal in zip(cells, mortals, strict=True):
        consumer = ConnectionConsumer(arena, cell)
        consumer._reports, consumer._journal = mortals[0].consumer._reports, mortal.consumer._journal
        connection.append(consumer)
    return connection, mortals[0].fuse


@pytest.mark.parametrize("writes", range(6))
def test_report_is_atomic_if_process_dies(writes: int) -> None:
    with arena_of(head()) as (arena, _):
        for member in (1, 2):
            push(arena.queues[member][NORMAL], WORK)
        (b, c), fuse = lane_of(arena, (1, 2))
        entries = b.entries(b.take())
        assert c.take_exactly(entries)
        fuse.writes_left = writes
        with contextlib.suppress(DiedError):
            report_together({b: entries.copy(), c: entries.copy()})
        reported = len(arena.reports[1])
        assert reported in (0, 4)
        lost = [recover_in_flight(arena, cell) for cell in (1, 2)]
        for part in lost:
            assert part.tolist() == ([] if reported else [list(entry) for entry in WORK])


def test_follower_takes_only_identical_entries() -> None:
    with arena_of(head()) as (arena, _):
        push(arena.queues[1][NORMAL], WORK)
        push(arena.queues[2][NORMAL], WORK[1:])
        b, c = (ConnectionConsumer(arena, cell) for cell in (1, 2))
        entries = b.entries(b.take())
        assert not c.take_exactly(entries)
        assert c.waiting() == 1
        assert c.take_exactly(np.array(WORK[1:], np.uint32))
        assert c.waiting() == 0


def test_each_connection_has_one_report_ring_for_its_members() -> None:
    with arena_of(head()) as (arena, _):
        assert arena.geometry.processes == ((0,), (1, 2, 3, 4))
        assert arena.geometry.reporters == (0, 1, 1, 3, 3)
        assert arena.reports[1] is arena.reports[2]
        assert arena.reports[3] is not arena.reports[1]
