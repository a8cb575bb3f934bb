"""The combiner's lock: the combiner holds it while it is awake, a cell while it combines a lone row."""

from __future__ import annotations

import fcntl

from ensemble_runtime.shm.arena import Arena

# Words of `Arena.combining`: who holds the lock; whether cells may, while the combiner sleeps; whether a cell has left
# a report for later, without waking the combiner.
HOLDER, OPEN, DEFERRED = range(3)

_NOBODY, _COMBINER = 0, 1
"""Holders. Further ones are cells."""


class CombinerLock:
    """A POSIX record lock on the arena's file. When its holder dies the kernel releases it, and `HOLDER` stays set."""

    def __init__(self, arena: Arena, cell: int | None = None) -> None:
        """For a cell, or else for the combiner."""
        self._fd = arena.fd
        self._place = arena.geometry.members + len(arena.config.devices)  # behind the locks of queues and devices
        self._words = arena.combining
        self._name = _COMBINER if cell is None else _COMBINER + 1 + cell

    def acquire(self) -> bool:
        """Wait for the lock, as the combiner; returns whether its last holder released it."""
        self._words[DEFERRED] = 0  # before the system call, and so before any report is read
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._place)
        released = self._words[HOLDER] == _NOBODY
        self._words[HOLDER] = self._name
        return released

    def release(self, *, open_to_cells: bool) -> None:
        """Release it, as the combiner, and say whether cells may hold it until the combiner wakes."""
        self._words[OPEN] = open_to_cells
        self.release_as_cell()

    def acquire_as_cell(self) -> bool:
        """Take the lock if cells may hold it now; else the combiner is awake, or has to be woken."""
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._place)
        except OSError:
            if self._words[HOLDER] == _COMBINER:
                return False
            fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._place)  # another cell has it, for microseconds
        if self._words[HOLDER] != _NOBODY or not self._words[OPEN]:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._place)
            return False
        self._words[HOLDER] = self._name
        return True

    def release_as_cell(self) -> None:
        """Release it."""
        self._words[HOLDER] = _NOBODY
        fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._place)
