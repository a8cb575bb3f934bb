"""Scheduling of a device that runs one batch at a time.

An answer needs every member, so a device serves the member that is furthest behind: round robin would spend the same
time on each member of a device, whatever the plan wants, and fill up with the small batches of those that keep up.

The device is a robust lock, a record lock on the arena's file. A process that releases it wakes the one process that
is furthest behind, and no other: on cores that others compute on, each needless wake-up costs them their caches.
"""

from __future__ import annotations

import fcntl

from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import READY
from ensemble_runtime.shm.doorbells import Doorbells, ring, wait_for_ring_timeout
from ensemble_runtime.shm.member_queue import QueueConsumer

_PATIENCE = 0.1
"""Seconds after which a waiting process tries the lock by itself: the one that was to wake it may be dead."""


def is_device_shared(arena: Arena, cell: int) -> bool:
    """Whether other processes have cells on this cell's device."""
    cells, own = arena.config.cells, arena.geometry.processes[arena.geometry.hosts[cell]]
    return any(other.device == cells[cell].device for i, other in enumerate(cells) if i not in own)


class DeviceLock:
    """A cell's turns on its device."""

    def __init__(self, arena: Arena, doorbells: Doorbells, device: int, cell: int) -> None:
        config = arena.config
        name = config.devices[device].name
        self._arena = arena
        self._doorbells = doorbells
        self._process = arena.geometry.hosts[cell]
        self._own = QueueConsumer(arena, cell)
        self._others = [
            (other, arena.geometry.hosts[other], QueueConsumer(arena, other))
            for other, found in enumerate(config.cells)
            if found.device == name
            and other not in arena.geometry.processes[self._process]
            and arena.geometry.computed[other]
        ]
        self._position = len(config.members) + device  # the locks of the members' queues come first
        self._yielded = False

    def __enter__(self) -> None:
        idle, process = self._arena.idle, self._process
        self._arena.awaits_turn[process] = 1  # before the lock is tried: who holds it looks after letting it go
        waiting, yields = self._yielded, True
        while waiting or not self._take(yields):
            idle[process] = 0  # its device is in use: other cells of the member can take its share
            wait_for_ring_timeout(_PATIENCE, self._doorbells.turns[process])
            waiting = yields = False  # the process that rang has compared the queues
        self._arena.awaits_turn[process] = 0
        idle[process] = 1

    def __exit__(self, *_: object) -> None:
        self._unlock()
        self._yielded = self.wake_next()

    def wake_next(self) -> bool:
        """Wake the process that is furthest behind on the device, if it is further behind than this one.

        Call it also before this process sleeps for lack of work: others may have yielded to it.
        """
        other = self._longest_queue()
        if other is not None:
            self._wake(other)
        elif not self._own.waiting():
            self._dismiss()
        return other is not None

    def _dismiss(self) -> None:
        """Nobody has work here: wake those whose rows other cells took, so that they can be woken for new ones."""
        awaits = self._arena.awaits_turn
        for process in {process for _, process, _ in self._others if awaits[process]}:
            ring(self._doorbells.turns[process])

    def _take(self, yields: bool) -> bool:
        try:
            fcntl.lockf(self._arena.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._position)
        except OSError:  # another process computes on it
            return False
        if yields and (other := self._longest_queue()) is not None:
            self._unlock()  # first: a process that is woken while the device is locked sleeps again
            self._wake(other)
            return False
        return True

    def _unlock(self) -> None:
        fcntl.lockf(self._arena.fd, fcntl.LOCK_UN, 1, self._position)

    def _longest_queue(self) -> int | None:
        most, furthest = self._own.behind(), None
        for other, process, consumer in self._others:
            behind = consumer.behind()
            if behind > most and self._arena.state[other] == READY and not self._arena.resting[other]:
                most, furthest = behind, process
        return furthest

    def _wake(self, process: int) -> None:
        ring(self._doorbells.turns[process])
        if self._arena.idle[process]:  # it sleeps for lack of work: other cells of its member were woken for this
            ring(self._doorbells.workers[process])
