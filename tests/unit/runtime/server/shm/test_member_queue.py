"""A member's queue never loses an entry and never delivers one twice."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import product
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import IN_FLIGHT
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import ARRIVED, DIED, HIGH, NORMAL, READY, RETRY
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.member_queue import QueueConsumer, recover_in_flight
from ensemble_runtime.server.shm.rings import ENTRY_BYTES
from ensemble_runtime.server.supervise import recovery
from support.stepped_pipeline import DiedError, MortalCell, arena_of, make_config, push

WRITES_OF_A_TAKE = 5
"""Ring, first index, mark of a report and count in the journal; then the queue's head."""


@pytest.fixture
def placed() -> Iterator[tuple[Arena, Doorbells]]:
    """Member a has the cells 0 and 1, of batch sizes 2 and 3."""
    with arena_of(make_config(serving={"queueRows": 16})) as placed:
        for cell in range(4):
            placed[0].state[cell] = READY
        yield placed


def drain(arena: Arena, cells: list[Any]) -> list[int]:
    """Drain the queue; return the first row of each entry, in order."""
    found: list[int] = []
    progress = True
    while progress:
        progress = False
        for cell in cells:
            entries = cell.take()
            if entries is not None:
                found += entries[:, 1].tolist()
                cell.report(entries)
                progress = True
    return found


@pytest.mark.parametrize(
    ("died_before", "heir"), list(product([None, *range(WRITES_OF_A_TAKE)], ["sibling", "supervisor"]))
)
def test_cell_may_die_anywhere_in_a_take(placed: tuple[Arena, Doorbells], died_before: int | None, heir: str) -> None:
    arena, doorbells = placed
    push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(5)])
    poor, sibling = MortalCell(arena, 0), MortalCell(arena, 1)
    taken_before = sibling.take()  # leave stale data in its journal
    sibling.report(taken_before)
    if died_before is None:
        poor.take()
    else:
        with pytest.raises(DiedError):
            poor.take(died_before)
    done = taken_before[:, 1].tolist()
    if heir == "sibling":
        done += drain(arena, [sibling])
    recovery.requeue_in_flight(arena, doorbells, 0)
    done += drain(arena, [sibling, MortalCell(arena, 0)])
    assert Counter(done) == Counter(range(5))


@pytest.mark.parametrize("died_before", [None, *range(WRITES_OF_A_TAKE)])
def test_cell_without_siblings_may_die_anywhere_in_a_take(
    placed: tuple[Arena, Doorbells], died_before: int | None
) -> None:
    arena, doorbells = placed
    push(arena.queues[1][NORMAL], [(0, row, 1, 0) for row in range(5)])
    if died_before is None:
        MortalCell(arena, 2).take()
    else:
        with pytest.raises(DiedError):
            MortalCell(arena, 2).take(died_before)
    recovery.requeue_in_flight(arena, doorbells, 2)
    assert Counter(drain(arena, [MortalCell(arena, 2)])) == Counter(range(5))


@pytest.mark.parametrize(("died_before", "done_by_the_dead"), [(0, False), (1, False), (2, True)])
def test_cell_may_die_anywhere_in_a_report(
    placed: tuple[Arena, Doorbells], died_before: int, done_by_the_dead: bool
) -> None:
    arena, doorbells = placed
    push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(2)])
    poor = MortalCell(arena, 0)
    entries = poor.take()
    with pytest.raises(DiedError):
        poor.report(entries, died_before)
    recovery.requeue_in_flight(arena, doorbells, 0)
    again = drain(arena, [MortalCell(arena, 0), MortalCell(arena, 1)])
    assert again == ([] if done_by_the_dead else [0, 1])
    assert len(arena.reports[0]) + len(arena.reports[1]) == 2


@pytest.mark.lengthy
@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, IN_FLIGHT - 1), st.integers(0, 40)), max_size=20))
def test_only_unreported_batches_are_recovered(steps: list[tuple[int, int]]) -> None:
    """Each step takes a batch or reports it; a death before one of its writes ends them."""
    copies = {"kind": "Simulated", "type": "sim", "memoryBytes": 1, "uploadSeconds": {"a": {"1": 0.1}}}
    config = make_config(members=["a"], cells=[("s0", "a", 2)], devices=[{"name": "s0", **copies}])
    with arena_of(config) as (arena, doorbells):
        push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(40)])
        hands = [MortalCell(arena, 0, batch=batch) for batch in range(arena.geometry.in_flight[0])]
        held: dict[int, Any] = {}
        for batch, die_before_write in steps:
            death = die_before_write if die_before_write < 6 else None
            try:
                if batch in held:
                    hands[batch].report(held[batch], death)
                    del held[batch]
                else:
                    held[batch] = hands[batch].take(death)
            except DiedError:
                break
        recovery.requeue_in_flight(arena, doorbells, 0)
        reported = arena.reports[0].peek(len(arena.reports[0]))[:, 1].tolist()
        left = drain(arena, [MortalCell(arena, 0)])
        assert sorted(reported + left) == list(range(40))


def test_arrived_entries_are_reported_unchanged(placed: tuple[Arena, Doorbells]) -> None:
    arena, _ = placed
    arena.queues[0][NORMAL].push(b"\0" * ENTRY_BYTES * 14)  # the next ones wrap around
    arena.queues[0][NORMAL].head += 14
    push(arena.queues[0][NORMAL], [(7, 8, 1, 0), (5, 2, 1, 0), (6, 9, 1, 0)])
    cell = QueueConsumer(arena, 1)
    assert cell.take() == 3
    assert cell.words(3) == [7, 8, 1, 0, 5, 2, 1, 0, 6, 9, 1, 0]
    cell.report_arrived(3)
    assert arena.reports[1].peek(3).tolist() == [[7, 8, 1, ARRIVED], [5, 2, 1, ARRIVED], [6, 9, 1, ARRIVED]]
    assert recover_in_flight(arena, 1).tolist() == []


@pytest.mark.parametrize(("rows", "taken"), [([1, 1, 1], 2), ([2, 1], 1), ([1, 2], 1), ([3, 1], 1)])
def test_batch_respects_cell_batch_size(placed: tuple[Arena, Doorbells], rows: list[int], taken: int) -> None:
    arena, _ = placed
    push(arena.queues[0][NORMAL], [(i, 4 * i, count, 0) for i, count in enumerate(rows)])
    arena.idle[1] = 0  # the member's other cell, with which it would share
    assert QueueConsumer(arena, 0).take() == taken


def test_retried_entries_run_first_alone_and_only_once(placed: tuple[Arena, Doorbells]) -> None:
    arena, doorbells = placed
    push(arena.queues[0][NORMAL], [(0, 0, 1, 0), (0, 1, 1, 0), (0, 2, 1, 0)])
    MortalCell(arena, 1).take()  # and dies with three entries in flight
    recovery.requeue_in_flight(arena, doorbells, 1)
    push(arena.queues[0][HIGH], [(0, 3, 1, 0)])
    cell = MortalCell(arena, 0)
    assert cell.take().tolist() == [[0, 0, 1, 1]]
    recovery.requeue_in_flight(arena, doorbells, 0)  # the second death of row 0
    supervisor = arena.reports[len(arena.config.cells)]
    assert supervisor.peek(len(supervisor)).tolist() == [[0, 0, 1, DIED | 0 << 16]]
    cell = MortalCell(arena, 0)
    assert [cell.take()[0, 1] for _ in range(3)] == [1, 2, 3]


def test_idle_siblings_get_their_share(placed: tuple[Arena, Doorbells]) -> None:
    arena, _ = placed
    push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(4)])
    arena.idle[0] = arena.idle[1] = 1
    assert QueueConsumer(arena, 1).take() == 2
    assert not arena.idle[1], "it has work in flight"
    assert QueueConsumer(arena, 0).take() == 2


@pytest.mark.lengthy
@given(st.integers(0, 2**32 - 1), st.integers(0, 3), st.integers(1, 30))
def test_cascade_backlog_is_age_of_oldest_entry(sent: int, late: int, rows: int) -> None:
    """This holds for any number of rows, and when generations wrap around."""
    cascade = {"rule": "SoftVote", "cascade": {"sameAnswer": "Always", "stages": [["a"], ["b"]]}}
    cells = [("s0", "a", 4), ("s0", "b", 4), ("s0", "c", 4)]
    with arena_of(make_config(cells=cells, combination=cascade, serving={"queueRows": 64})) as (arena, _):
        for slot in range(4):
            arena.requests.generation[slot] = (sent + slot) % 2**32
        arena.sending[0] = (sent + late) % 2**32
        a, b, c = (QueueConsumer(arena, cell) for cell in range(3))
        push(arena.queues[0][NORMAL], [(2, 0, rows, 0), (3, rows, 1, 0)])
        push(arena.queues[1][NORMAL], [(1, 40, 1, 0)])
        assert b.backlog() > a.backlog() > c.backlog() == 0
        push(arena.queues[2][HIGH], [(3, 50, 1, 0)])
        assert c.backlog() > b.backlog(), "it has a priority"
        assert b.take() == c.take() == 1 and b.backlog() == c.backlog() == 0


def test_busy_sibling_gets_nothing(placed: tuple[Arena, Doorbells]) -> None:
    arena, _ = placed
    push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(4)])
    assert QueueConsumer(arena, 1).take() == 3, "a full batch"


@pytest.mark.lengthy
@given(
    st.lists(st.tuples(st.sampled_from([RETRY, HIGH, NORMAL]), st.integers(1, 2)), max_size=12),
    st.lists(st.integers(0, 1), max_size=30),
)
def test_entries_are_taken_once_in_order_and_within_the_batch_size(
    pushed: list[tuple[int, int]], takers: list[int]
) -> None:
    with arena_of(make_config(serving={"queueRows": 32})) as (arena, _):
        waiting: dict[int, list[tuple[int, int]]] = {RETRY: [], HIGH: [], NORMAL: []}
        for number, (ring, rows) in enumerate(pushed):
            push(arena.queues[0][ring], [(7, 2 * number, rows, 0)])
            waiting[ring].append((2 * number, rows))
        cells = [QueueConsumer(arena, 0), QueueConsumer(arena, 1)]
        for turn in [*takers, *[0] * 12]:
            assert cells[turn].waiting() == sum(map(len, waiting.values()))
            assert cells[turn].waiting_rows() == sum(rows for ring in waiting.values() for _, rows in ring)
            count = cells[turn].take()
            first = next((ring for ring in (RETRY, HIGH, NORMAL) if waiting[ring]), None)
            if first is None:
                assert count == 0
                continue
            entries = cells[turn].entries(count)
            expected, waiting[first] = waiting[first][: len(entries)], waiting[first][len(entries) :]
            assert entries[:, 1:3].tolist() == [list(entry) for entry in expected]
            assert 0 < entries[:, 2].sum() <= arena.config.cells[turn].batch_size
            assert first != RETRY or len(entries) == 1
            entries[:, 3] = ARRIVED
            cells[turn].report(entries)
        assert not any(waiting.values())


@pytest.mark.lengthy
@given(st.lists(st.one_of(st.integers(1, 8), st.integers(-8, -1)), max_size=60))
def test_ring_preserves_entries_across_wraparound(steps: list[int]) -> None:
    with arena_of(make_config(serving={"queueRows": 8})) as (arena, _):
        ring = arena.queues[0][NORMAL]
        assert len(ring.table) == 8
        expected: list[list[int]] = []
        for number, step in enumerate(steps):
            if step > 0:
                blob = [[number, i, 1, 0] for i in range(min(step, 8 - len(expected)))]
                ring.push(np.array(blob, np.uint32).reshape(-1, 4).tobytes())
                expected += blob
            else:
                count = min(-step, len(expected))
                ring.head += count
                del expected[:count]
            assert len(ring) == len(expected)
            assert ring.peek(len(ring)).tolist() == expected
            assert ring.rows(len(ring)) == [rows for _, _, rows, _ in expected]
