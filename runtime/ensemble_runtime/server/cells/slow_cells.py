"""Keeps a cell on a slow device from taking rows that the member's faster cells would finish sooner.

Cells pull their work, so a slow one would otherwise take rows whenever it is idle. With few clients it would hold most
of their requests while the fast device idles, and at the end of a scan it would delay the response by a whole batch.
The plan cannot prevent this, because it does not know the load.

After each batch, a slow cell therefore closes its gate until more rows are queued than the faster cells compute during
one of its batches. No row is stranded:

- A cell yields only to cells that are ready, are not backing off, and are faster. The fastest of those never yields.
- A closed gate is polled. If the faster cells stop making progress, any queued row opens it.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import BATCHES, BUSY_NANOSECONDS, READY, ROWS
from ensemble_runtime.server.shm.member_queue import QueueConsumer

_MIN_SLOWDOWN = 2
"""A cell is slow if its batches and its rows both take this many times as long as those of another cell."""
_MIN_SAMPLE_SECONDS = 0.01
_POLLS_PER_BATCH = 4
_MAX_POLL_SECONDS = 0.25
_IDLE_SECONDS = 1.0
"""Once nothing has been queued for this long, the gate is polled at the longest interval."""


@dataclass(frozen=True, slots=True)
class _Sample:
    """The progress of a member's cells on other device types."""

    time: float
    computed_rows: int
    has_backlog: bool


class SlowCellGate:
    """Decides whether one cell leaves the queue to its member's faster cells. Only that cell's process uses it."""

    def __init__(self, arena: Arena, cell: int, consumer: QueueConsumer) -> None:
        self._arena = arena
        self._cell = cell
        self._consumer = consumer
        self._rivals = _list_cells_of_other_types(arena, cell)
        self._is_closed = False
        self._hold_seconds = 0.0
        """The time for which the cell would hold the rows that it takes."""
        self._rival_rate = 0.0
        """The rows per second that the faster cells compute when they have a backlog."""
        self._sample: _Sample | None = None
        self._last_backlog_time = 0.0

    def record_batch(self, seconds: float) -> None:
        """Record the duration of the cell's last batch."""
        self._hold_seconds = seconds * self._arena.geometry.in_flight[self._cell]

    def try_closing(self) -> bool:
        """Return whether the cell should now leave the queue to faster cells."""
        if not self._rivals:
            return False
        self._last_backlog_time = time.monotonic()
        self._is_closed = True
        return self.poll() > 0

    def poll(self) -> float:
        """Return the seconds after which to poll again, or 0 if the gate is open."""
        if not self._is_closed:
            return 0.0
        faster = self.list_faster_cells()
        if not faster:
            self._is_closed = False
            return 0.0
        waiting_rows = self._consumer.waiting_rows()
        self._update_rival_rate(faster, has_backlog=waiting_rows > 0)
        if waiting_rows > self._rival_rate * self._hold_seconds:
            self._is_closed = False
            return 0.0
        now = time.monotonic()
        if waiting_rows:
            self._last_backlog_time = now
        if now - self._last_backlog_time > _IDLE_SECONDS:
            return _MAX_POLL_SECONDS
        return min(max(self._hold_seconds / _POLLS_PER_BATCH, _MIN_SAMPLE_SECONDS), _MAX_POLL_SECONDS)

    def list_faster_cells(self) -> list[int]:
        """Return the member's much faster cells that take work."""
        arena = self._arena
        available = [other for other in self._rivals if arena.state[other] == READY and not arena.backing_off[other]]
        return [other for other in available if self._is_much_slower_than(other)]

    def _is_much_slower_than(self, other: int) -> bool:
        """Compare the mean times so far. A cell that has not run yet is neither slower nor faster."""
        own = self._arena.counters[self._cell].tolist()
        theirs = self._arena.counters[other].tolist()
        for unit in (BATCHES, ROWS):
            if not own[unit] or not theirs[unit]:
                return False
            if own[BUSY_NANOSECONDS] / own[unit] < _MIN_SLOWDOWN * theirs[BUSY_NANOSECONDS] / theirs[unit]:
                return False
        return True

    def _update_rival_rate(self, faster: list[int], *, has_backlog: bool) -> None:
        """Measure the rate, since the plan does not tell how much of their devices' time the faster cells get now."""
        counters = self._arena.counters
        sample = _Sample(time.monotonic(), int(counters[self._rivals, ROWS].sum()), has_backlog)
        previous = self._sample
        if previous is None:
            # Until it is measured, assume that the faster cells have their devices to themselves.
            self._rival_rate = sum(1e9 * int(counters[x, ROWS]) / int(counters[x, BUSY_NANOSECONDS]) for x in faster)
            self._sample = sample
            return
        seconds = sample.time - previous.time
        if seconds < max(self._hold_seconds, _MIN_SAMPLE_SECONDS):
            return
        rate = (sample.computed_rows - previous.computed_rows) / seconds
        # Without a backlog, the rate is that of the clients, and only a lower bound.
        was_saturated = previous.has_backlog and sample.has_backlog
        self._rival_rate = rate if was_saturated else max(rate, self._rival_rate)
        self._sample = sample


def _list_cells_of_other_types(arena: Arena, cell: int) -> list[int]:
    """Return the member's cells on this node whose device has another type than the cell's."""
    config = arena.config
    device_types = {device.name: device.type for device in config.devices}
    own_type = device_types[config.cells[cell].device]
    cells = arena.geometry.cells_of[arena.geometry.member_of[cell]]
    return [other for other in cells if device_types.get(config.cells[other].device, own_type) != own_type]
