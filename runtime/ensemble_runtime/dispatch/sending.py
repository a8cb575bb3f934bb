"""Hands requests over to the members' queues, in which those of all gateways stand together.

A gateway notes beforehand what it sends. If it dies meanwhile, another process finishes from that note: otherwise some
members would have a request and others not, and its rows would never be reported.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import RequestOptions
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import (
    ACTIVE,
    ARRIVED,
    FIRST_SENT,
    HIGH,
    LAST_SENT,
    NORMAL,
    SENDER,
    SENT_TO,
    SKIPPED,
    TAILS,
)
from ensemble_runtime.shm.doorbells import Doorbells, ring
from ensemble_runtime.shm.request_table import GENERATION_HALF_RANGE
from ensemble_runtime.shm.rings import ENTRY_BYTES, pack_entries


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


# Which processes are woken for new requests.


class WorkerNotifier:
    """The doorbells of the prediction processes, by member."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self._queues = arena.queues
        self._idle = arena.idle
        self._workers = doorbells.workers
        self._processes = arena.geometry.processes_of
        self._leaders = sorted(set(arena.geometry.leaders))
        self._scattered = any(len(processes) > 1 for processes in self._processes)
        self._next = [0] * len(self._processes)

    def ring(self, requests: int, asked: Sequence[int] | None = None) -> None:
        """Wake as many processes of each member as there is work for, idle ones first, but at least one.

        Args:
            requests: That were sent.
            asked: The members whose queues they went to; None: all.
        """
        workers = self._workers
        if not self._scattered and asked is None:
            for doorbell in workers:
                ring(doorbell)
            return
        idle = self._idle
        rung: set[int] = set()
        for member in self._leaders if asked is None else asked:
            processes = self._processes[member]
            waiting = sum(map(len, self._queues[member])) if requests < len(processes) else len(processes)
            wanted = [p for p in processes if idle[p]][: max(waiting, 1)]
            if not wanted:
                self._next[member] = turn = (self._next[member] + 1) % len(processes)
                wanted = [processes[turn]]
            rung.update(wanted)
        for process in rung:
            ring(workers[process])


# Requests, or some of their rows, that go to some of the members: stages of cascades, and what heads ask of shards.


_Ranges = tuple[tuple[int, int], ...]
_Batch = tuple[int, Sequence[int], list[RowLease], list[bytes]]
"""Queue, members that have entries there, requests, and the entries of each member."""

_MAX_CACHED_SUBSETS = 256
"""Of members that are remembered; heads may ask their shards for any."""


@dataclass(frozen=True, slots=True)
class _MemberSubset:
    """What is fixed of a set of members."""

    members: tuple[int, ...]
    leading: tuple[int, ...]
    """Those whose cells do the work of their folds, too."""
    sizes: tuple[int, ...]
    """Of segments: each that one of these takes."""
    within: NDArray[np.uint8]
    """The status of rows that go to them."""
    without: NDArray[np.uint8]
    """The same of rows that do not: as if they were there, so that only the others are waited for."""


class SubsetRequests:
    """Those of one turn of the event loop: what goes to the same members is sent together."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._requests = arena.requests.words()
        self._names = [member.name for member in arena.config.members]
        self._sizes = arena.geometry.segments
        self._nothing = [b""] * len(self._names)
        self._asked: dict[tuple[str, ...], _MemberSubset] = {}
        """By names."""
        self.waiting: dict[tuple[int, tuple[str, ...]], list[tuple[RowLease, _Ranges | None]]] = {}

    def add(self, lease: RowLease, options: RequestOptions) -> None:
        """Have a request sent with the next turn's."""
        assert options.only is not None
        queue = HIGH if options.priority > 0 else NORMAL
        self.waiting.setdefault((queue, options.only), []).append((lease, options.row_ranges))

    def remove(self, lease: RowLease) -> bool:
        """Forget a request; returns whether it was there."""
        for key, requests in self.waiting.items():
            kept = [request for request in requests if request[0] is not lease]
            if len(kept) < len(requests):
                self.waiting[key] = kept
                return True
        return False

    def take(self) -> Iterator[_Batch]:
        """All requests, ready to be queued."""
        taken, self.waiting = self.waiting, {}
        for (queue, names), requests in taken.items():
            if requests:
                asked = self._asked.get(names) or self._remember(names)
                spans = [span for lease, row_ranges in requests for span in self._prepare(lease, row_ranges, asked)]
                by_size = {size: pack_entries(spans, size) for size in asked.sizes}
                blobs = self._nothing.copy()
                for member in asked.leading:
                    blobs[member] = by_size[self._sizes[member]]
                yield queue, asked.leading, [lease for lease, _ in requests], blobs

    def _prepare(
        self, lease: RowLease, row_ranges: _Ranges | None, asked: _MemberSubset
    ) -> Sequence[tuple[int, int, int]]:
        """Note which rows are waited for; gives (slot, first row, rows) of each range."""
        lease.asked = asked.members
        status, slot, base, rows = self._arena.status, lease.slot, lease.base, lease.rows
        if row_ranges is None:
            status[:, base : base + rows] = asked.within
            self._requests.remaining[slot] = rows * len(asked.members)
            return ((slot, base, rows),)
        status[:, base : base + rows] = asked.without
        for first, count in row_ranges:
            status[:, base + first : base + first + count] = asked.within
        if len(row_ranges) == 1 and row_ranges[0][0] == 0:
            self._requests.row_count[slot] = row_ranges[0][1]  # to all others it is as good as a smaller request
        self._requests.remaining[slot] = sum([count for _, count in row_ranges]) * len(asked.members)
        return [(slot, base + first, count) for first, count in row_ranges]

    def _remember(self, names: tuple[str, ...]) -> _MemberSubset:
        if len(self._asked) == _MAX_CACHED_SUBSETS:
            self._asked.clear()
        members = tuple(self._names.index(name) for name in names)
        leaders = self._arena.geometry.leaders
        leading = tuple(m for m in members if leaders[m] == m)
        within = np.full((len(self._names), 1), SKIPPED, np.uint8)
        without = within.copy()
        within[list(members)], without[list(members)] = 0, ARRIVED
        asked = _MemberSubset(members, leading, tuple({self._sizes[m] for m in leading}), within, without)
        self._asked[names] = asked
        return asked
