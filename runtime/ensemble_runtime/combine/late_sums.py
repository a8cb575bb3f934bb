"""Adds up the members of a cascade's stage when the last of them is there.

Requests of a cascade become shorter from stage to stage: to add a few rows of each, member by member, takes many calls
of NumPy. What is complete at once is added with a few.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.accumulators import Rows
from ensemble_runtime.combine.output_accumulators import OutputAccumulators
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ARRIVED
from ensemble_runtime.shm.entries import entry_rows

_ARRIVED = bytes([ARRIVED])


class LateSums:
    """For requests of several rows; see `Combiner` for those of one."""

    def __init__(self, arena: Arena, accumulators: OutputAccumulators) -> None:
        self._rows = arena.geometry.rows
        self._columns = arena.status
        self._status = arena.status.reshape(-1).data
        self._remaining = arena.requests.remaining.data
        self._base, self._row_count = arena.requests.base.data, arena.requests.row_count.data
        self._accumulators = accumulators

    @staticmethod
    def of(arena: Arena, accumulators: OutputAccumulators) -> LateSums | None:
        """None without a cascade, and where other processes add up some members, or some are shadows."""
        config = arena.config
        apart = not (config.remotes or config.folds or config.shard or any(member.shadow for member in config.members))
        cascade = config.combination.cascade is not None
        return LateSums(arena, accumulators) if cascade and apart and accumulators.streaming else None

    def note(self, member: int, entries: Iterable[Sequence[int]]) -> list[int]:
        """Rows of a member have arrived; returns the requests that are complete with them."""
        status, remaining, offset, complete = self._status, self._remaining, member * self._rows, []
        for slot, row, count, _ in entries:
            first = offset + row
            status[first : first + count] = _ARRIVED * count
            remaining[slot] = left = remaining[slot] - count
            if not left:
                complete.append(slot)
        return complete

    def add_up(self, slots: Sequence[int]) -> Rows:
        """Add up the members that were asked for these requests; returns their rows."""
        by_members: dict[bytes, list[int]] = {}
        for slot in slots:
            by_members.setdefault(self._columns[:, self._base[slot]].tobytes(), []).append(slot)
        for codes, alike in by_members.items():
            members = [member for member, code in enumerate(codes) if code == ARRIVED]
            self._accumulators.add_together(rows := self._rows_of(alike), members)
        return rows if len(by_members) == 1 else self._rows_of(slots)

    def _rows_of(self, slots: Sequence[int]) -> slice | NDArray[np.integer]:
        return entry_rows(np.array([(slot, self._base[slot], self._row_count[slot], 0) for slot in slots], np.uint32))
