"""Hands requests over to the members' queues, in which those of all gateways stand together.

A gateway notes beforehand what it sends. If it dies meanwhile, another process finishes from that note: otherwise some
members would have a request and others not, and its rows would never be reported.
"""

from __future__ import annotations

import fcntl
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ACTIVE, FIRST_SENT, LAST_SENT, SENDER, SENT_TO, TAILS
from ensemble_runtime.shm.entries import ENTRY_BYTES, pack_entries
from ensemble_runtime.shm.request_table import GENERATION_HALF_RANGE


class QueueSender:
    """The way of the only gateway, which needs no lock."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._requests = arena.requests.words()
        self._note = arena.sending

    @staticmethod
    def of(arena: Arena, gateway: int) -> QueueSender:
        """That of one gateway."""
        return QueueSender(arena) if arena.geometry.gateways == 1 else LockingQueueSender(arena, gateway)

    def send(self, queue: int, leases: Sequence[RowLease], blobs: Sequence[bytes]) -> None:
        """Queue the members' entries of requests whose part of the request table is written."""
        arena, note = self._arena, self._note
        generation = note[LAST_SENT]
        # First: if the gateway dies meanwhile, another process finishes from here.
        note[FIRST_SENT], note[SENT_TO] = (generation + 1) & 0xFFFFFFFF, queue
        for member, blob in enumerate(blobs):
            note[TAILS + member] = arena.queues[member][queue].tail + len(blob) // ENTRY_BYTES
        note[LAST_SENT] = (generation + len(leases)) & 0xFFFFFFFF
        generations, flags = self._requests.generation, self._requests.flags
        for lease in leases:
            generation = (generation + 1) & 0xFFFFFFFF
            lease.generation = generations[lease.slot] = generation
            if arena.prepared:
                arena.sent[lease.base : lease.base + lease.rows] = generation
            # Last: a new combiner relies on all columns of an active request.
            flags[lease.slot] |= ACTIVE
        for member, blob in enumerate(blobs):
            if blob:
                arena.queues[member][queue].push(blob)


class LockingQueueSender(QueueSender):
    """The way of one gateway of several: they send in turns, so that requests stand in every queue in one order."""

    def __init__(self, arena: Arena, gateway: int) -> None:
        super().__init__(arena)
        self._turn = SendLock(arena, gateway)

    def send(self, queue: int, leases: Sequence[RowLease], blobs: Sequence[bytes]) -> None:
        """See `Sender.send`."""
        with self._turn:
            super().send(queue, leases, blobs)


class SendLock:
    """A POSIX record lock on the arena's file, which the kernel releases when its holder dies.

    Who gets it then finishes what the dead gateway was sending.
    """

    def __init__(self, arena: Arena, gateway: int | None = None) -> None:
        """For a gateway, or for the supervisor, which sends nothing of its own."""
        self._arena = arena
        # Behind the locks of queues, devices and the combiner.
        self._place = arena.geometry.members + len(arena.config.devices) + 1
        self._name = 0 if gateway is None else gateway + 1

    def __enter__(self) -> None:
        fcntl.lockf(self._arena.fd, fcntl.LOCK_EX, 1, self._place)
        note = self._arena.sending
        if dead := note[SENDER]:
            finish_sending(self._arena, dead - 1)
        note[SENDER] = self._name

    def __exit__(self, *_: object) -> None:
        self._arena.sending[SENDER] = 0
        fcntl.lockf(self._arena.fd, fcntl.LOCK_UN, 1, self._place)


def finish_sending(arena: Arena, gateway: int) -> None:
    """Queue what a gateway had noted and not yet queued when it died; may be done again by whoever dies in it."""
    note, active = arena.sending, arena.active_slots(gateway)
    being_sent = active[arena.requests.generation[active] - np.uint32(note[FIRST_SENT]) < GENERATION_HALF_RANGE]
    for member, size in enumerate(arena.geometry.segments):
        queue = arena.queues[member][note[SENT_TO]]
        if queue.tail != note[TAILS + member]:
            awaited = [span for slot in being_sent.tolist() for span in _unreported_ranges(arena, member, slot)]
            blob = pack_entries(awaited, size)
            note[TAILS + member] = queue.tail + len(blob) // ENTRY_BYTES
            queue.push(blob)


def _unreported_ranges(arena: Arena, member: int, slot: int) -> list[tuple[int, int, int]]:
    """The rows of a request that a member has to report, as (slot, first row, rows) of those that follow each other."""
    rows = arena.requests.rows(slot)
    awaited = np.concatenate(([False], arena.status[member, rows] == 0, [False]))
    edges = np.flatnonzero(awaited[1:] != awaited[:-1])
    return [(slot, rows.start + first, last - first) for first, last in edges.reshape(-1, 2).tolist()]
