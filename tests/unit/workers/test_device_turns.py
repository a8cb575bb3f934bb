"""Who is woken for a device that runs one batch at a time: the process that is furthest behind, and no other."""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Iterator
from multiprocessing import get_context
from typing import Any

import pytest

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import LOADING, NORMAL, READY
from ensemble_runtime.shm.doorbells import Doorbells, wait_for_ring
from ensemble_runtime.workers.device_turns import DeviceLock, is_device_shared
from support.stepped_pipeline import arena_of, make_config, push, rung

A, B, C = range(3)


@pytest.fixture
def placed() -> Iterator[tuple[Arena, Doorbells]]:
    """One cell of each of three members on one device, each in a process of its own."""
    cells = [("s0", "a", 4), ("s0", "b", 4), ("s0", "c", 4), ("s1", "c", 4)]
    with arena_of(make_config(cells=cells)) as (arena, doorbells):
        for cell in range(4):
            arena.state[cell] = READY
        yield arena, doorbells


@pytest.fixture
def wait(placed: tuple[Arena, Doorbells]) -> Any:
    """Lets so many rows wait for a member."""

    def queue(member: int, rows: int) -> None:
        push(placed[0].queues[member][NORMAL], [(0, row, 1, 0) for row in range(rows)])

    return queue


def woken(doorbells: Doorbells) -> set[int]:
    return {process for process, bell in enumerate(doorbells.turns) if rung(bell)}


def turn(placed: tuple[Arena, Doorbells], cell: int) -> DeviceLock:
    return DeviceLock(*placed, 0, cell)


def test_a_device_is_shared_only_by_cells_of_several_processes(placed: tuple[Arena, Doorbells]) -> None:
    assert [is_device_shared(placed[0], cell) for cell in range(4)] == [True, True, True, False]


def test_who_lets_go_wakes_the_one_furthest_behind(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    with turn(placed, A):
        wait(B, 1)
        wait(C, 3)
        assert woken(placed[1]) == set()
    assert woken(placed[1]) == {C}


def test_the_member_furthest_behind_wakes_no_other(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    with turn(placed, A):
        wait(A, 2)
        wait(B, 2)
    assert woken(placed[1]) == set()


def test_who_waits_for_a_device_while_others_took_its_rows_is_sent_back(
    placed: tuple[Arena, Doorbells], wait: Any
) -> None:
    """Else it would sleep through the next request: nobody wakes it there for work."""
    arena, doorbells = placed
    arena.awaits_turn[B] = 1
    wait(A, 1)
    assert not turn(placed, A).wake_next() and woken(doorbells) == set()  # there is work, after which it is seen to
    arena.queues[A][NORMAL].head += 1
    assert not turn(placed, A).wake_next() and woken(doorbells) == {B}


def test_a_cell_that_is_not_ready_is_not_waited_for(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    placed[0].state[B] = LOADING
    wait(B, 3)
    with turn(placed, A):
        pass
    assert woken(placed[1]) == set()


@pytest.mark.parametrize("asleep", [True, False])
def test_one_that_sleeps_for_lack_of_work_is_woken_there(
    placed: tuple[Arena, Doorbells], wait: Any, asleep: bool
) -> None:
    arena, doorbells = placed
    arena.idle[B] = asleep
    wait(B, 1)
    assert turn(placed, A).wake_next()
    assert rung(doorbells.workers[B]) == asleep


def test_who_is_less_behind_gives_way_and_is_woken_after(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    wait(A, 1)
    wait(B, 2)
    took: list[str] = []

    def less_behind() -> None:
        with turn(placed, A):
            took.append("a")

    thread = threading.Thread(target=less_behind)
    thread.start()
    wait_for_ring(placed[1].turns[B])  # sleeps until a gives way
    took.append("b")
    placed[0].queues[B][NORMAL].head += 2
    assert turn(placed, B).wake_next()
    thread.join(10)
    assert took == ["b", "a"]


def test_a_turn_that_is_not_taken_times_out(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    wait(A, 1)
    wait(B, 2)  # and b's process is stopped
    with turn(placed, A):
        assert placed[0].idle[A] == 1


def test_a_device_whose_holder_dies_is_free(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    arena, _ = placed
    told, tell = os.pipe()

    def hold() -> None:
        fcntl.lockf(arena.fd, fcntl.LOCK_EX, 1, len(arena.config.members))
        os.write(tell, b"x")
        os.kill(os.getpid(), 9)

    holder = get_context("fork").Process(target=hold)
    holder.start()
    assert os.read(told, 1) == b"x"
    wait(A, 1)
    with turn(placed, A):
        pass
    holder.join()
    for end in (told, tell):
        os.close(end)
