"""On a shared device, only the process with the largest backlog is woken."""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Iterator
from multiprocessing import get_context
from typing import Any

import pytest

from ensemble_runtime.server.cells import device_turns
from ensemble_runtime.server.cells.device_turns import DeviceLock, is_device_shared
from ensemble_runtime.server.dispatch.monitoring import HealthReader
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import LOADING, NORMAL, READY
from ensemble_runtime.server.shm.doorbells import Doorbells, wait_for_ring, wait_for_ring_timeout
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
    """Return a function that queues rows for a member."""

    def queue(member: int, rows: int) -> None:
        push(placed[0].queues[member][NORMAL], [(0, row, 1, 0) for row in range(rows)])

    return queue


def woken(doorbells: Doorbells) -> set[int]:
    return {process for process, bell in enumerate(doorbells.turns) if rung(bell)}


def turn(placed: tuple[Arena, Doorbells], cell: int) -> DeviceLock:
    return DeviceLock(*placed, 0, cell)


def test_device_is_shared_only_by_cells_of_several_processes(placed: tuple[Arena, Doorbells]) -> None:
    assert [is_device_shared(placed[0], cell) for cell in range(4)] == [True, True, True, False]


def test_release_wakes_process_with_largest_backlog(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    with turn(placed, A):
        wait(B, 1)
        wait(C, 3)
        assert woken(placed[1]) == set()
    assert woken(placed[1]) == {C}


def test_holder_with_largest_backlog_wakes_no_other(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    with turn(placed, A):
        wait(A, 2)
        wait(B, 2)
    assert woken(placed[1]) == set()


def test_waiter_whose_rows_were_taken_is_woken(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    """Otherwise it would sleep through the next request, which rings its other doorbell."""
    arena, doorbells = placed
    arena.waits_for_device[B] = 1
    wait(A, 1)
    assert not turn(placed, A).wake_next() and woken(doorbells) == set()  # it is woken after this work
    arena.queues[A][NORMAL].head += 1
    assert not turn(placed, A).wake_next() and woken(doorbells) == {B}


def test_cell_that_is_not_ready_is_not_waited_for(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    placed[0].state[B] = LOADING
    wait(B, 3)
    with turn(placed, A):
        pass
    assert woken(placed[1]) == set()


@pytest.mark.parametrize("asleep", [True, False])
def test_process_asleep_without_work_is_woken_on_work_doorbell(
    placed: tuple[Arena, Doorbells], wait: Any, asleep: bool
) -> None:
    arena, doorbells = placed
    arena.waits_for_device[B] = not asleep
    wait(B, 1)
    assert turn(placed, A).wake_next()
    assert rung(doorbells.processes[B]) == asleep


def test_smaller_backlog_yields_and_is_woken_later(
    placed: tuple[Arena, Doorbells], wait: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After its usual timeout, a would take the device from a test thread that is merely slow.
    monkeypatch.setattr(device_turns, "wait_for_ring_timeout", lambda _, doorbell: wait_for_ring_timeout(60, doorbell))
    wait(A, 1)
    wait(B, 2)
    took: list[str] = []

    def less_behind() -> None:
        with turn(placed, A):
            took.append("a")

    thread = threading.Thread(target=less_behind)
    thread.start()
    wait_for_ring(placed[1].turns[B])  # sleeps until a yields
    took.append("b")
    placed[0].queues[B][NORMAL].head += 2
    assert turn(placed, B).wake_next()
    thread.join(10)
    assert took == ["b", "a"]


def test_waiter_takes_device_after_timeout_if_successor_is_stopped(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    wait(A, 1)
    wait(B, 2)  # and b's process is stopped
    with turn(placed, A):
        assert placed[0].idle[A] == 1


def test_device_whose_holder_dies_is_free(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    arena, _ = placed
    reader, writer = os.pipe()

    def hold() -> None:
        fcntl.lockf(arena.fd, fcntl.LOCK_EX, 1, len(arena.config.members))
        os.write(writer, b"x")
        os.kill(os.getpid(), 9)

    holder = get_context("fork").Process(target=hold)
    holder.start()
    assert os.read(reader, 1) == b"x"
    wait(A, 1)
    with turn(placed, A):
        pass
    holder.join()
    for end in (reader, writer):
        os.close(end)


def test_earlier_handover_does_not_delay_next_batch(
    placed: tuple[Arena, Doorbells], wait: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = turn(placed, A)
    with lock:
        wait(B, 1)
    placed[0].queues[B][NORMAL].head += 1  # b runs its batch and goes to sleep
    wait(A, 1)
    monkeypatch.setattr(device_turns, "wait_for_ring_timeout", lambda *_: pytest.fail("waited for a free device"))
    with lock:
        pass


def test_parking_process_wakes_waiter_despite_own_backlog(placed: tuple[Arena, Doorbells], wait: Any) -> None:
    """Its new rows may have woken another cell of the member, so it may not run again soon."""
    placed[0].waits_for_device[B] = 1
    wait(A, 2)
    wait(B, 1)
    turn(placed, A).park()
    assert woken(placed[1]) == {B}


@pytest.mark.parametrize(("successor", "lost"), [("parks without handover", 1), ("is awake", 0), ("is notified", 0)])
def test_timeout_counts_as_lost_wakeup_only_if_no_process_will_wake_waiter(
    placed: tuple[Arena, Doorbells], wait: Any, monkeypatch: pytest.MonkeyPatch, successor: str, lost: int
) -> None:
    arena, _ = placed
    turn(placed, C).park()
    wait(A, 1)
    wait(B, 2)

    def time_out(*_: object) -> bool:
        arena.asleep_since[B] = successor != "is awake"
        arena.notified[B] = successor == "is notified"
        return False

    monkeypatch.setattr(device_turns, "wait_for_ring_timeout", time_out)
    with turn(placed, A):
        pass
    assert HealthReader(arena, 3).read().lost_wakeups == lost
