"""Prediction processes that share devices lose no wake-up, in seeded interleavings of their real main loops.

Threads stand in for processes. Only one runs at a time, and a seeded scheduler picks the next one at every doorbell and
lock operation, so each seed reproduces one interleaving.
"""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from ensemble_runtime.server.cells import device_turns, prediction_process, runner
from ensemble_runtime.server.dispatch.sending import ProcessNotifier
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import NORMAL
from ensemble_runtime.server.shm.doorbells import Doorbells
from support.stepped_pipeline import arena_of, make_config, push

LAYOUTS = {
    "one device": [("s0", member, 2) for member in "abc"],
    "two devices": [(device, member, 2) for device in ("s0", "s1") for member in "abc"],
}
ROUNDS = 6


class StopError(BaseException):
    """Ends a thread."""


class Task:
    """A thread that runs only while the scheduler waits for it."""

    def __init__(self, scheduler: Scheduler, main: Callable[[], None]) -> None:
        self.resume = threading.Semaphore(0)
        self.blocked_on: FakeDoorbell | None = None
        self.has_timeout = False
        self.error: Exception | None = None
        self.thread = threading.Thread(target=self._run, args=(scheduler, main), daemon=True)
        self.thread.start()

    def _run(self, scheduler: Scheduler, main: Callable[[], None]) -> None:
        self.resume.acquire()
        try:
            with suppress(StopError):
                main()
        except Exception as error:
            self.error = error
        scheduler.paused.release()


class Scheduler:
    """Runs tasks one step at a time, and implements record locks between them."""

    def __init__(self, seed: int, *, early_timeouts: bool) -> None:
        self.random = Random(seed)
        self.early_timeouts = early_timeouts
        self.tasks: list[Task] = []
        self.paused = threading.Semaphore(0)
        self.current: Task | None = None
        self._locked: set[int] = set()
        self._stopping = False

    def switch(self) -> None:
        """Let the scheduler pick the next task."""
        if (task := self.current) is not None and not self._stopping:
            self.paused.release()
            task.resume.acquire()
        if self._stopping:
            raise StopError

    def step(self) -> bool:
        """Run one task up to its next switch; return False if all are blocked."""
        runnable = [task for task in self.tasks if task.blocked_on is None or task.blocked_on.is_rung]
        if not runnable:
            return False
        if self.early_timeouts and self.random.random() < 0.2:  # as on a loaded machine
            runnable += [task for task in self.tasks if task.has_timeout]
        self.resume(self.random.choice(runnable))
        return True

    def resume(self, task: Task) -> None:
        self.current = task
        task.resume.release()
        self.paused.acquire()
        self.current = None
        if task.error is not None:
            raise task.error

    def stop(self) -> None:
        self._stopping = True
        for task in self.tasks:
            task.resume.release()
            task.thread.join()

    def lockf(self, _fd: int, operation: int, _length: int, offset: int) -> None:
        self.switch()
        if operation == fcntl.LOCK_UN:
            self._locked.remove(offset)
        elif offset in self._locked:
            raise BlockingIOError
        else:
            self._locked.add(offset)
        self.switch()


class FakeDoorbell:
    """A semaphore whose waits block in the scheduler."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.is_rung = False

    def ring(self) -> None:
        self._scheduler.switch()
        self.is_rung = True
        self._scheduler.switch()

    def clear(self) -> None:
        self.is_rung = False

    def wait(self) -> None:
        self._block(has_timeout=False)

    def wait_timeout(self, _seconds: float) -> bool:
        return self._block(has_timeout=True)

    def _block(self, *, has_timeout: bool) -> bool:
        task = self._scheduler.current
        assert task is not None
        task.blocked_on, task.has_timeout = self, has_timeout
        self._scheduler.switch()
        task.blocked_on, task.has_timeout = None, False
        was_rung, self.is_rung = self.is_rung, False
        self._scheduler.switch()  # a wake-up may race the timeout
        return was_rung


def start_workers(arena: Arena, doorbells: Doorbells, scheduler: Scheduler) -> ProcessNotifier:
    """Start a task for each prediction process; return the gateway's notifier."""
    processes = range(len(arena.geometry.processes))
    rings, turns = (tuple(FakeDoorbell(scheduler) for _ in processes) for _ in range(2))
    doorbells = replace(doorbells, processes=rings, turns=turns, spins=False)
    instance = SimpleNamespace(compute_function=lambda _: lambda *_, **__: scheduler.switch(), model=lambda _: None)
    for process, (cell,) in enumerate(arena.geometry.processes):
        cells = [runner.CellRunner(arena, cell, doorbells, instance)]
        cells[0].mark_ready()

        def main(process: int = process, cells: Any = cells) -> None:
            prediction_process._serve_sequentially(arena, process, rings[process], cells, spins=False)

        scheduler.tasks.append(Task(scheduler, main))
    return ProcessNotifier(arena, doorbells)


def simulate(monkeypatch: pytest.MonkeyPatch, layout: str, scheduler: Scheduler) -> int:
    """Send bursts of requests, each of which must finish without a timeout; return the count of lost wake-ups."""
    locks = {name: getattr(fcntl, name) for name in ("LOCK_EX", "LOCK_NB", "LOCK_UN")}
    monkeypatch.setattr(device_turns, "fcntl", SimpleNamespace(lockf=scheduler.lockf, **locks))
    cpus = [{"name": f"s{i}", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1, "cores": [i]} for i in range(2)]
    random, row = scheduler.random, 0
    with arena_of(make_config(cells=LAYOUTS[layout], devices=cpus, serving={"queueRows": 64})) as (arena, doorbells):
        try:
            notifier = start_workers(arena, doorbells, scheduler)
            for _ in range(ROUNDS):
                for _ in range(random.randint(1, 3)):
                    for queues in arena.queues:
                        push(queues[NORMAL], [(row, row, 1, 0)])
                    row += 1
                    notifier.ring(1)
                    for _ in range(random.randrange(30)):
                        scheduler.step()
                while scheduler.step():
                    pass
                assert not any(task.has_timeout for task in scheduler.tasks), "a process waits for a free device"
                assert not any(len(queues[NORMAL]) for queues in arena.queues), "all sleep while rows are queued"
        finally:
            scheduler.stop()
        return sum(arena.lost_wakeups)


SLOW_SEEDS = [pytest.param(range(first, first + 25), marks=pytest.mark.slow) for first in range(25, 300, 25)]


@pytest.mark.lengthy
@pytest.mark.parametrize("seeds", [range(25), *SLOW_SEEDS], ids=str)
@pytest.mark.parametrize("early_timeouts", [False, True], ids=["no timeouts", "timeouts race wake-ups"])
@pytest.mark.parametrize("short_batch_seconds", [0.0, 1e3], ids=["long batches", "short batches"])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.rotate(16)
def test_no_wakeup_is_lost_or_counted(
    monkeypatch: pytest.MonkeyPatch, layout: str, short_batch_seconds: float, early_timeouts: bool, seeds: range
) -> None:
    monkeypatch.setattr(runner, "_SHORT_BATCH_SECONDS", short_batch_seconds)
    for seed in seeds:
        assert simulate(monkeypatch, layout, Scheduler(seed, early_timeouts=early_timeouts)) == 0, f"seed {seed}"
