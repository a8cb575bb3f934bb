"""Lone rows are combined by the cells that report them: waking the combiner would cost more than the work.

A cell that computes all members as one does so for whole batches of them, since nobody else has a part in the answers.
All this is for requests of one row with which nothing is wrong. All that is known of those is in the arena, so any
process may accumulate any member's row; the one that adds the last member tells its gateway.
"""

from __future__ import annotations

from ensemble_runtime.combine.combiner import Combiner
from ensemble_runtime.combine.lock import DEFERRED, CombinerLock
from ensemble_runtime.config import Rule
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.doorbells import Doorbells, ring


class InlineCombiner:
    """Combines what one cell has reported, in its own process."""

    def __init__(self, arena: Arena, doorbells: Doorbells, cell: int, combiner: Combiner) -> None:
        self._combiner = combiner
        self._lock = CombinerLock(arena, cell)
        self._words = arena.combining
        self._gateways = doorbells.gateways
        self._cell = cell
        self._whole = len(arena.geometry.computed[cell]) == len(arena.config.members)
        """Whether its reports are all that a request waits for."""

    @staticmethod
    def of(arena: Arena, doorbells: Doorbells, cell: int) -> InlineCombiner | None:
        """None where the rule needs all members at once, or there are shadows, which only the combiner tracks."""
        config = arena.config
        if config.combination.rule is Rule.STACKING or any(member.shadow for member in config.members):
            return None
        combiner = Combiner(arena, {})
        return InlineCombiner(arena, doorbells, cell, combiner) if combiner.streaming else None

    def combine(self, requests: int) -> bool:
        """Combine what the cell has just reported on so many; returns False if the combiner has to be woken."""
        if requests > 1 and not self._whole:
            return False
        if not self._lock.acquire_as_cell():
            return False
        combine = self._combiner.process_whole_rows if self._whole else self._combiner.process_lone_row
        processed = combine(self._cell)
        completed = self._combiner.publish() if processed else ()
        self._lock.release_as_cell()
        # Only now: who wakes may take this core at once. For a cell that dies before, the supervisor rings.
        for gateway in completed:
            ring(self._gateways[gateway])
        # Another member's report may be all that is missing, and wait for the combiner.
        return bool(completed) or (processed and not self._words[DEFERRED])
