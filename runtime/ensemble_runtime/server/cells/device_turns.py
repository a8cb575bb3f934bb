"""Scheduling of a device that several processes share and that runs one batch at a time.

A response needs every member, so the device serves the member with the largest backlog. Round robin would give each
member the same time, whatever the plan says, and fill the device with the small batches of members that keep up.

The device is guarded by a record lock on the arena's file, which the kernel releases when its holder dies. A process
that releases the lock wakes only the process with the largest backlog: needless wake-ups evict the running batch's
CPU caches.

No wake-up is lost because some process is always responsible for the waiters:

- A process sleeps on the device only if another one holds the lock, or if it has just woken another one.
- A process that releases the lock wakes another one, unless it has the largest backlog itself.
- A process that runs out of work wakes the one with the largest backlog, or all waiters if there is no backlog.
"""

from __future__ import annotations

import fcntl
import time

from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import READY
from ensemble_runtime.server.shm.doorbells import Doorbells, ring, wait_for_ring_timeout
from ensemble_runtime.server.shm.member_queue import QueueConsumer

_TIMEOUT = 0.1
"""Seconds after which a waiter retries the lock by itself: the process that should wake it may be dead or stopped."""


def is_device_shared(arena: Arena, cell: int) -> bool:
    """Return whether other processes have cells on this cell's device."""
    cells, own = arena.config.cells, arena.geometry.processes[arena.geometry.hosts[cell]]
    return any(other.device == cells[cell].device for i, other in enumerate(cells) if i not in own)


class DeviceLock:
    """One cell's handle on a shared device; a context manager that is held for one batch."""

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
        self._peers = sorted({process for _, process, _ in self._others})
        self._offset = len(config.members) + device  # the locks of the members' queues come first

    def __enter__(self) -> None:
        arena, process = self._arena, self._process
        doorbell = self._doorbells.turns[process]
        arena.waits_for_device[process] = 1  # before the lock is tried: its holder reads this after releasing it
        arena.notified[process] = 0
        doorbell.clear()  # a stale ring would let this process skip the comparison of backlogs
        may_yield = True
        while not self._try_acquire(may_yield=may_yield):
            arena.idle[process] = 0  # the device is busy, so the member's other cells can take this one's share
            arena.asleep_since[process] = time.monotonic_ns()
            woken = wait_for_ring_timeout(_TIMEOUT, doorbell)
            arena.asleep_since[process] = 0
            if not woken and self._is_wakeup_lost():
                arena.record_lost_wakeup(process, "device")
            arena.notified[process] = 0
            may_yield = False  # the process that rang has compared the backlogs
        arena.waits_for_device[process] = 0
        arena.idle[process] = 1

    def __exit__(self, *_: object) -> None:
        self._unlock()
        self.wake_next()

    def has_waiters(self) -> bool:
        """Return whether another process is waiting for the device."""
        waits = self._arena.waits_for_device
        return any(waits[process] for process in self._peers)

    def wake_next(self) -> bool:
        """Wake the process with the largest backlog if that exceeds this cell's; return whether there is one."""
        return self._hand_over(self._own.backlog())

    def park(self) -> None:
        """Hand the device over before this process sleeps for lack of work; call `unpark` when it wakes.

        Its own backlog does not count: rows that have just arrived may have woken another cell of the member instead.
        """
        self._arena.notified[self._process] = 0
        self._hand_over(0)
        self._arena.asleep_since[self._process] = time.monotonic_ns()

    def unpark(self) -> None:
        """Record that this process is awake again."""
        self._arena.asleep_since[self._process] = 0

    def _hand_over(self, own_backlog: int) -> bool:
        successor = self._find_successor(own_backlog)
        if successor is not None:
            self._wake(successor)
        elif not own_backlog:
            # Other cells have taken the waiters' rows. New requests ring their other doorbell, so send them back to it.
            for process in self._peers:
                if self._arena.waits_for_device[process]:
                    self._wake(process)
        return successor is not None

    def _try_acquire(self, *, may_yield: bool) -> bool:
        try:
            fcntl.lockf(self._arena.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._offset)
        except OSError:  # another process holds it
            return False
        if may_yield and (successor := self._find_successor(self._own.backlog())) is not None:
            self._unlock()  # first: a process that is woken while the device is locked sleeps again
            self._wake(successor)
            return False
        return True

    def _unlock(self) -> None:
        fcntl.lockf(self._arena.fd, fcntl.LOCK_UN, 1, self._offset)

    def _find_successor(self, own_backlog: int) -> int | None:
        """Return the process with the largest backlog above `own_backlog`, if there is one."""
        largest, successor = own_backlog, None
        for cell, process, consumer in self._others:
            backlog = consumer.backlog()
            if backlog > largest and self._arena.state[cell] == READY and not self._arena.backing_off[cell]:
                largest, successor = backlog, process
        return successor

    def _wake(self, process: int) -> None:
        self._arena.notified[process] = 1
        ring(self._doorbells.turns[process])
        if not self._arena.waits_for_device[process]:  # it may be asleep for lack of work
            ring(self._doorbells.processes[process])

    def _is_wakeup_lost(self) -> bool:
        """Return whether, after a timeout, no process is going to wake this one.

        That is so if all other processes of the device are asleep and no wake-up is in transit. A process that is
        merely slow is awake or notified, however long the scheduler delays it. Reading the timestamps twice proves that
        none woke up while the flags were read.
        """
        asleep_since, notified = self._arena.asleep_since, self._arena.notified
        before = [asleep_since[process] for process in self._peers]
        if not all(before) or any(notified[process] for process in (*self._peers, self._process)):
            return False
        return before == [asleep_since[process] for process in self._peers]
