"""Priority requests leave a member's queue in priority order, and none is lost or delivered twice."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import FIRST_ROW, HIGH, NORMAL, READY
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from ensemble_runtime.server.supervise import recovery
from support.stepped_pipeline import DiedError, MortalCell, arena_of, make_config, push

ROWS = 16


def ask(arena: Arena, row: int, priority: int) -> None:
    """A request of one row, in the slot of the same number."""
    if priority:
        arena.requests.priority[row] = priority
    push(arena.queues[0][HIGH if priority else NORMAL], [(row, row, 1, 0)])


def taken(cell: MortalCell | QueueConsumer) -> list[int]:
    """Take and report the next batch; return its rows."""
    consumer = cell.consumer if isinstance(cell, MortalCell) else cell
    entries = consumer.entries(consumer.take())
    consumer.report(entries)
    rows: list[int] = entries[:, FIRST_ROW].tolist()
    return rows


def test_priority_1_precedes_100_and_0_is_last() -> None:
    with arena_of(make_config(serving={"queueRows": ROWS})) as (arena, _):
        for row, priority in enumerate([0, 100, 1, 0, 7, 1]):
            ask(arena, row, priority)
        cell = QueueConsumer(arena, 0)
        assert [taken(cell) for _ in range(4)] == [[2, 5], [4, 1], [0, 3], []]


@pytest.mark.parametrize(("died_before", "heir"), list(product(range(6), ["sibling", "supervisor"])))
def test_cell_may_die_anywhere_while_it_takes(died_before: int, heir: str) -> None:
    with arena_of(make_config(serving={"queueRows": ROWS})) as (arena, doorbells):
        for cell in range(4):
            arena.state[cell] = READY
        for row, priority in enumerate([9, 1, 9, 1]):
            ask(arena, row, priority)
        poor, sibling = MortalCell(arena, 0), QueueConsumer(arena, 1)
        try:
            poor.take(died_before)
        except DiedError:
            assert died_before < 5
        done = taken(sibling) if heir == "sibling" else []
        recovery.requeue_in_flight(arena, doorbells, 0)
        while rows := taken(sibling):
            done += rows
        assert sorted(done) == [0, 1, 2, 3]


@pytest.mark.lengthy
@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.integers(0, 3), max_size=60))
def test_priority_order_holds_for_every_cell(machine: str, steps: list[int]) -> None:
    """A step is a request of that priority, or for 0 a batch of one of two cells."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("platform.machine", lambda: machine)
        play(steps)


def play(steps: list[int]) -> None:
    with arena_of(make_config(serving={"queueRows": 64})) as (arena, _):
        cells = [QueueConsumer(arena, 0), QueueConsumer(arena, 1)]
        free, waiting = list(range(16)), []
        for number, priority in enumerate(steps):
            if priority and free:
                ask(arena, row := free.pop(0), priority)
                waiting.append((priority, number, row))
            elif not priority:
                rows = taken(cells[number % 2])
                assert rows == [row for *_, row in sorted(waiting)[: len(rows)]]
                assert rows or not waiting
                waiting = sorted(waiting)[len(rows) :]
                free += rows
                assert cells[0].waiting_rows() == len(waiting)


def test_low_priority_request_is_eventually_served() -> None:
    """Cells take two rows at a time while higher priorities keep arriving, which would overflow the ring."""
    with arena_of(make_config(serving={"queueRows": ROWS})) as (arena, _):
        ask(arena, 0, 100)
        ask(arena, 1, 1)
        ask(arena, 2, 1)
        cell, seen = QueueConsumer(arena, 0), []
        while 0 not in seen and len(seen) < 8 * ROWS:
            rows = taken(cell)
            seen += rows
            for row in rows:
                if row:
                    ask(arena, row, 1)
        assert ROWS // 2 < len(seen) < 2 * ROWS
