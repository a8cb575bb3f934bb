"""Quick rows are left to one cell of their fold, where processes outnumber cores.

A batch of small rows costs little more than one of them does. Two cells that share such rows compute two small batches
instead of a larger one, on cores that the gateway needs as well. So one of them stands by while the other is at work.
Members that are computed by themselves would lose by it what their cells do side by side.
"""

from __future__ import annotations

import math
import time

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells, wait_for_ring_timeout
from ensemble_runtime.shm.member_queue import QueueConsumer

_QUICK = 8e4
"""Nanoseconds; a row that takes less in its batch is quick: the gateway spends about as much on a request."""
_SHORT = 4e6
"""Nanoseconds of work that is worth no core of its own."""
_SOON = 1e7
"""Nanoseconds; a cell that has computed for longer may not be done soon."""
_PAUSE = 0.002


class QuickRows:
    """One cell's view of the member's others."""

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, consumer: QueueConsumer) -> None:
        self._arena = arena
        self._consumer = consumer
        self._process = arena.geometry.hosts[cell]
        own = arena.geometry.processes[self._process]
        others = [other for other in arena.geometry.cells_of[consumer.member] if other not in own]
        # While it stands by its process does nothing else.
        alone = sum(bool(arena.geometry.computed[hosted]) for hosted in own) == 1
        fold = len(arena.geometry.computed[cell]) > 1
        self._others = others if fold and alone and not doorbells.spins else []
        self._pause = doorbells.turns[self._process]  # on which new requests do not wake it
        self._each = math.inf
        """Nanoseconds that a row took in the last batch."""

    def note(self, rows: int, nanoseconds: int) -> None:
        """A batch is done."""
        self._each = nanoseconds / rows

    def left_to_others(self) -> bool:
        """Whether another cell is soon done with its batch, and takes what waits then; if so, after a pause."""
        if not self._others or self._each > _QUICK or not self._at_work():
            return False
        if self._consumer.waiting_rows() * self._each > _SHORT:
            return False
        self._arena.idle[self._process] = 0  # requests wake the other one
        wait_for_ring_timeout(_PAUSE, self._pause)
        return True

    def _at_work(self) -> bool:
        started, now = self._arena.batch_started, time.monotonic_ns()
        return any(now - started[other] < _SOON for other in self._others)
