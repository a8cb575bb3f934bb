"""The pipeline's parts in one thread, with a manual clock and cells that can die between any two writes."""

from __future__ import annotations

import os
import select
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbell, Doorbells, Semaphore
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from ensemble_runtime.server.shm.rings import Entries, Ring


def make_config(**changes: Any) -> RuntimeConfig:
    """Three members a, b, c on simulated devices; a has two cells of different batch sizes."""
    members = changes.pop("members", ["a", "b", "c"])
    cells = changes.pop("cells", [("s0", "a", 2), ("s1", "a", 3), ("s1", "b", 4), ("s2", "c", 2)])
    model = {"uri": "file:///none", "format": "ONNX"}
    return RuntimeConfig.model_validate(
        {
            "name": "sim",
            "members": [{"name": m, "model": model} if isinstance(m, str) else {"model": model, **m} for m in members],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [3]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [{"name": f"s{i}", "kind": "Simulated", "type": "sim", "memoryBytes": 1} for i in range(3)],
            "cells": [{"device": d, "member": m, "batchSize": b} for d, m, b in cells],
            **changes,
        }
    )


class SteppedLoop:
    """The event loop methods that the batcher needs, stepped manually."""

    def __init__(self) -> None:
        self.now = 100.0
        self._soon: list[Callable[[], object]] = []
        self._timers: list[_Timer] = []
        self._readers: dict[int, Callable[[], object]] = {}
        self.threads: list[tuple[Callable[[], object], Future[object]]] = []

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], object]) -> None:
        self._soon.append(callback)

    def call_later(self, delay: float, callback: Callable[[], object]) -> _Timer:
        timer = _Timer(self.now + delay, callback)
        self._timers.append(timer)
        return timer

    def run_in_executor(self, executor: None, function: Callable[[], object]) -> Future[object]:
        future: Future[object] = Future()
        self.threads.append((function, future))
        return future

    def finish_thread(self) -> None:
        """Run the oldest function of `run_in_executor`, and its callbacks."""
        if self.threads:
            function, future = self.threads.pop(0)
            future.set_result(function())

    def add_reader(self, fd: int, callback: Callable[[], object]) -> None:
        self._readers[fd] = callback

    def close(self) -> None:
        """Drop all callbacks, and with them the arena: the mapping ends with its last reference."""
        self._soon.clear()
        self._timers.clear()
        self._readers.clear()
        self.threads.clear()

    def run_soon(self) -> bool:
        """Run the callbacks scheduled with `call_soon`."""
        soon, self._soon = self._soon, []
        for callback in soon:
            callback()
        return bool(soon)

    def read(self) -> bool:
        """Run the readers whose descriptors are readable."""
        ready = [reader for fd, reader in self._readers.items() if rung(fd)]
        for reader in ready:
            reader()
        return bool(ready)

    def advance(self, seconds: float) -> None:
        """Run the pending callbacks, then advance the clock and run the timers that fall due."""
        until = self.now + seconds
        self.run_soon()
        while due := [timer for timer in self._timers if not timer.cancelled and timer.at <= until]:
            first = min(due, key=lambda timer: timer.at)
            self._timers.remove(first)
            self.now = max(self.now, first.at)
            first.callback()
        self.now = until


@dataclass(eq=False)
class _Timer:
    at: float
    callback: Callable[[], object]
    cancelled: bool = False

    def cancel(self) -> None:
        self.cancelled = True


def rung(doorbell: Doorbell) -> bool:
    """Whether a process that sleeps on this doorbell would wake."""
    if isinstance(doorbell, Semaphore):
        if was_rung := doorbell.wait_timeout(0):
            doorbell.ring()
        return was_rung
    poll = select.poll()
    poll.register(doorbell, select.POLLIN)
    return bool(poll.poll(0))


class DiedError(Exception):
    """Simulates the death of a process between two instructions."""


@dataclass
class Fuse:
    """Counts a process's writes to shared memory, and raises DiedError before a chosen one."""

    writes_left: int | None = None

    def write(self) -> None:
        if self.writes_left is not None:
            if self.writes_left == 0:
                raise DiedError
            self.writes_left -= 1


@dataclass
class MortalWords:
    """Arena words whose writes go through a fuse."""

    words: memoryview
    fuse: Fuse

    def __getitem__(self, index: int) -> int:
        return int(self.words[index])

    def __setitem__(self, index: int, value: int) -> None:
        self.fuse.write()
        self.words[index] = value


class MortalRing(Ring):
    """A ring whose head and tail are behind a fuse."""

    __slots__ = ()

    @staticmethod
    def around(ring: Ring, fuse: Fuse) -> MortalRing:
        return MortalRing(MortalWords(ring._ends, fuse), ring._entries, len(ring.table))


@dataclass
class MortalCell:
    """A cell's consumer, which can die between any two of its writes."""

    arena: Arena
    cell: int
    consumer: QueueConsumer = field(init=False)
    fuse: Fuse = field(default_factory=Fuse)
    batch: int = 0
    """Index of the journal that it uses."""

    def __post_init__(self) -> None:
        self.consumer = consumer = QueueConsumer(self.arena, self.cell, self.batch)
        journal = consumer._journal
        consumer._rings = [MortalRing.around(ring, self.fuse) for ring in consumer._rings]
        consumer._reports = MortalRing.around(consumer._reports, self.fuse)
        consumer._journal = type(journal)(MortalWords(journal.words, self.fuse), journal.entries)

    def take(self, die_before_write: int | None = None) -> Entries | None:
        """Take as the cell does; DiedError leaves everything as a killed process does, the lock's owner included."""
        self.fuse.writes_left = die_before_write
        try:
            count = self.consumer.take()
            return self.consumer.entries(count) if count else None
        except DiedError:
            shared = len(self.arena.config.cells_of(self.arena.config.cells[self.cell].member)) > 1
            if shared:
                self.arena.lock_owner[self.consumer.member] = self.cell + 1
            raise
        finally:
            self.fuse.writes_left = None

    def report(self, entries: Entries, die_before_write: int | None = None) -> None:
        """Report as the cell does."""
        self.fuse.writes_left = die_before_write
        try:
            self.consumer.report(entries)
        finally:
            self.fuse.writes_left = None


@contextmanager
def mortal(batcher: Batcher, die_before_write: int) -> Iterator[None]:
    """Make a gateway die before one of the writes with which it sends requests."""
    fuse, arena, sender = Fuse(die_before_write), batcher._arena, batcher._sender
    requests, sending, queues = batcher._requests, arena.sending, arena.queues
    columns = "generation", "base", "row_count", "flags", "min_members", "phase"
    behind_fuse = {name: MortalWords(getattr(requests, name), fuse) for name in columns}
    batcher._requests = sender._requests = replace(requests, **behind_fuse)
    arena.sending = sender._intent = MortalWords(sending, fuse)
    arena.queues = [[MortalRing.around(ring, fuse) for ring in rings] for rings in queues]
    try:
        yield
    finally:
        batcher._requests = sender._requests = requests
        arena.sending = sender._intent = sending
        arena.queues = queues


@contextmanager
def arena_of(config: RuntimeConfig) -> Iterator[tuple[Arena, Doorbells]]:
    """An arena with its doorbells, closed at the end."""
    arena = Arena.create(config)
    doorbells = Doorbells.create(len(arena.geometry.processes), arena.geometry.gateways)
    try:
        yield arena, doorbells
    finally:
        for fd in (arena.fd, doorbells.combiner, *doorbells.gateways):
            os.close(fd)


def push(ring: Ring, entries: list[tuple[int, int, int, int]]) -> None:
    """Append entries to a ring."""
    ring.push(np.array(entries, np.uint32).tobytes())
