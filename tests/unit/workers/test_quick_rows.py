"""When a cell leaves quick rows to another cell of its fold."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import NORMAL
from ensemble_runtime.shm.doorbells import Doorbells
from ensemble_runtime.shm.member_queue import QueueConsumer
from ensemble_runtime.workers.quick_rows import QuickRows
from support.stepped_pipeline import arena_of, make_config, push

OWN, OTHER = range(2)
QUICK, SLOW = 20_000, 200_000
FOLD = {"members": ["a", "b"], "cells": [(device, member, 64) for member in "ab" for device in ("s0", "s1")]}


@pytest.fixture
def placed() -> Iterator[tuple[Arena, Doorbells]]:
    """A fold with a cell on each of two devices, and fewer cores than processes."""
    with arena_of(make_config(**FOLD, folds=[["a", "b"]])) as (arena, doorbells):
        yield arena, replace(doorbells, spins=False)


def left_to_others(
    placed: tuple[Arena, Doorbells], *, waiting: int = 10, nanoseconds: int = QUICK, since: float | None = 0.0
) -> bool:
    """Whether a cell leaves so many rows alone, if the other one has been at work for so many seconds."""
    arena, doorbells = placed
    quick_rows = QuickRows(arena, doorbells, OWN, QueueConsumer(arena, OWN))
    quick_rows.note(8, 8 * nanoseconds)
    push(arena.queues[0][NORMAL], [(0, row, 1, 0) for row in range(waiting)])
    arena.idle[OWN] = 1
    arena.batch_started[OTHER] = 0 if since is None else time.monotonic_ns() - int(since * 1e9)
    return quick_rows.left_to_others()


def test_quick_rows_are_left_to_the_cell_that_is_at_work(placed: tuple[Arena, Doorbells]) -> None:
    assert left_to_others(placed)
    assert placed[0].idle[OWN] == 0, "new requests have to wake the other one"


def test_others_are_not_waited_for_in_vain(placed: tuple[Arena, Doorbells]) -> None:
    assert not left_to_others(placed, since=None), "it sleeps"
    assert not left_to_others(placed, since=1.0), "it hangs, or is stopped"


def test_work_for_a_core_of_its_own_is_taken(placed: tuple[Arena, Doorbells]) -> None:
    assert not left_to_others(placed, nanoseconds=SLOW)
    assert not left_to_others(placed, waiting=300)


def test_a_cell_with_a_core_of_its_own_stands_by_for_nobody(placed: tuple[Arena, Doorbells]) -> None:
    arena, doorbells = placed
    assert not left_to_others((arena, replace(doorbells, spins=True)))


def test_a_process_with_other_members_goes_on() -> None:
    more = {"members": ["a", "b", "c"], "cells": [*FOLD["cells"], ("s0", "c", 64)]}
    config = make_config(**more, folds=[["a", "b"]], serving={"hosting": "PerDevice"})
    with arena_of(config) as (arena, doorbells):
        assert not left_to_others((arena, replace(doorbells, spins=False)))


def test_members_by_themselves_are_computed_side_by_side() -> None:
    with arena_of(make_config(**FOLD)) as (arena, doorbells):
        assert not left_to_others((arena, replace(doorbells, spins=False)))
