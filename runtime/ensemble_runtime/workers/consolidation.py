"""Leaves the cheap rows of a fused group to one of its cells when processes outnumber CPUs.

A batch of cheap rows costs little more than one row. Two cells that share such rows compute two small batches in place
of a larger one, on CPUs that the gateway needs too. So a cell pauses while another cell of its group is computing.
"""

from __future__ import annotations

import math
import time

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.member_queue import QueueConsumer

_CHEAP_ROW_NS = 8e4
"""A row is cheap below this time, which is about what the gateway spends on a request."""
_MAX_BACKLOG_NS = 4e6
"""Above this much queued work, a second cell is worth its CPU."""
_MAX_RUNNING_NS = 1e7
"""A cell that has computed for longer may be stuck."""
_PAUSE_SECONDS = 0.002


class BatchConsolidator:
    """Decides for one cell whether to leave the queue to the other cells of its fused group."""

    def __init__(self, arena: Arena, cell: int, consumer: QueueConsumer) -> None:
        geometry = arena.geometry
        self._arena = arena
        self._consumer = consumer
        self._process = geometry.hosts[cell]
        hosted = geometry.processes[self._process]
        # A pause would delay the other members of the process.
        applies = len(geometry.computed[cell]) > 1 and sum(bool(geometry.computed[each]) for each in hosted) == 1
        self._others = [other for other in geometry.cells_of[consumer.member] if applies and other not in hosted]
        self.row_nanoseconds = math.inf
        """The time per row of the cell's last batch."""

    def pause_if_redundant(self) -> bool:
        """Pause briefly if another cell is about to take the queued rows, and return whether that is so."""
        if self.row_nanoseconds > _CHEAP_ROW_NS:
            return False
        started, now = self._arena.batch_started, time.monotonic_ns()
        if not any(now - started[other] < _MAX_RUNNING_NS for other in self._others):
            return False
        if self._consumer.waiting_rows() * self.row_nanoseconds > _MAX_BACKLOG_NS:
            return False
        self._arena.idle[self._process] = 0  # so that new requests wake the other cell
        time.sleep(_PAUSE_SECONDS)
        return True
