"""Decides how many rows an item may have in the members' queues.

Alone, a bulk item gets enough rows to keep every cell busy. A batch cannot be preempted, so while small items arrive,
it gets only one row for each cell of a member. A small item then waits for about one row.
"""

from __future__ import annotations

import math
from collections import Counter

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sizes import count_window_rows
from ensemble_runtime.server.dispatch.transforms.tasks import BULK_ROWS, Chunk, Task

_CHUNKS_PER_WINDOW = 4
_MAX_CHUNK_BYTES = 2**24
"""A worker holds one chunk for each item in its own memory."""
_SMALL_RATIO = 8
"""A bulk item gives way to items with at most an eighth of its rows."""
_GIVE_WAY_SECONDS = 1.0


class RowWindow:
    """Counts the rows in flight of one gateway's items."""

    def __init__(self, config: RuntimeConfig, max_rows: int) -> None:
        batch_rows = Counter[str]()
        for cell in config.cells:
            batch_rows[cell.member] += cell.batch_size
        self.size = count_window_rows(max(batch_rows.values()), max_rows)
        row_bytes = sum(spec.row_bytes for spec in config.inputs)
        self.group_rows = max(1, min(self.size, _MAX_CHUNK_BYTES // row_bytes))
        """The most rows of saved record functions in one lease. Smaller leases would break a shared call up."""
        self.chunk_rows = max(1, min(self.size // _CHUNKS_PER_WINDOW, self.group_rows))
        """The most rows of an item in one lease."""
        self._cells_per_member = max(Counter(cell.member for cell in config.cells).values())
        self._rows = 0
        self._bulk_chunks: set[Chunk] = set()
        self._overtaking: Chunk | None = None
        self._last_seen = [-math.inf] * (BULK_ROWS + 1)
        """By number of rows: when an item with that many was last active."""

    def record_activity(self, task: Task, now: float) -> None:
        """Note that an item needs the members, so that much larger ones give way."""
        if not task.is_bulk:
            self._last_seen[task.expected_rows] = now

    def get_lease_rows(self, task: Task) -> int:
        """Return the most rows of a task in one lease."""
        return self.chunk_rows if task.source is None else self.group_rows

    def count_allowed_rows(self, task: Task, now: float) -> int:
        """Return how many more rows an item may lease now. An item without rows in flight always gets some."""
        own_rows = task.rows_in_flight
        allowed = self.size - self._rows if own_rows else self.get_lease_rows(task)
        if not task.is_bulk:
            return max(0, allowed)
        last_small_item = max(self._last_seen[: task.expected_rows // _SMALL_RATIO + 1])
        if now - last_small_item < _GIVE_WAY_SECONDS:
            allowed = min(allowed, self._cells_per_member - own_rows)
        return max(0, allowed)

    def try_overtake(self, chunk: Chunk) -> bool:
        """Return whether a chunk goes before the queued rows of bulk items. One at a time does, so none starves."""
        if chunk.task.is_bulk or not self._bulk_chunks or self._overtaking is not None:
            return False
        self._overtaking = chunk
        return True

    def add(self, chunk: Chunk) -> None:
        """Count a new chunk."""
        self._rows += chunk.lease.rows
        if chunk.task.is_bulk:
            self._bulk_chunks.add(chunk)

    def remove(self, chunk: Chunk) -> None:
        """Count a chunk whose lease is released."""
        self._rows -= chunk.lease.rows
        self._bulk_chunks.discard(chunk)
        if chunk is self._overtaking:
            self._overtaking = None
