"""A cell's notes of when it had rows of requests whose spans are wanted; nobody writes any for others."""

from __future__ import annotations

import time

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import FIRST_ROW, ROW_COUNT, SLOT, TIMED
from ensemble_runtime.shm.entries import WORDS
from ensemble_runtime.shm.traces import BEGAN, CELL_SHIFT, ENDED, TAKEN


class BatchTimeRecorder:
    """The notes of one cell."""

    def __init__(self, times: NDArray[np.uint64], flags: memoryview, cell: int) -> None:
        """Times of the cell's member, and the flags of all requests."""
        self._times = times
        self._flags = flags
        self._cell = cell << CELL_SHIFT

    @staticmethod
    def of(arena: Arena, cell: int) -> BatchTimeRecorder | None:
        """None where no spans are wanted."""
        if not len(arena.traces.times):
            return None
        return BatchTimeRecorder(arena.traces.times[arena.geometry.member_of[cell]], arena.requests.flags.data, cell)

    def taken(self, words: list[int]) -> None:
        """The cell has taken these entries; see `QueueConsumer.words`."""
        if rows := self._followed(words):
            self._times[rows] = (time.monotonic_ns(), 0, 0, self._cell | sum(words[ROW_COUNT::WORDS]))

    def done(self, words: list[int], spent: int) -> None:
        """Their batch is done, for which the device took so many nanoseconds. To be noted before it is reported."""
        if rows := self._followed(words):
            now, taken = time.monotonic_ns(), int(self._times[rows[0], TAKEN])
            self._times[rows, BEGAN : ENDED + 1] = (max(taken, now - spent), now)

    def _followed(self, words: list[int]) -> list[int]:
        """The first rows of those entries."""
        flags, entries = self._flags, zip(words[SLOT::WORDS], words[FIRST_ROW::WORDS], strict=True)
        return [first for slot, first in entries if flags[slot] & TIMED]
