"""A member's queues: the gateway appends, and the member's cells take entries and report on them.

The gateway appends without a lock. Cells take under a robust lock: a POSIX record lock on the arena's file, which the
kernel releases when its owner dies; the next owner rolls back what the dead one had begun. Entries stay in the cell's
in-flight log until they are reported, so that the supervisor can queue them again if the process dies.
"""

from __future__ import annotations

import fcntl
from array import array
from bisect import bisect_right
from itertools import accumulate

import numpy as np

from ensemble_runtime.server.shm import rings
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
    ARRIVED,
    CODE,
    COUNT,
    FIRST_SENT,
    HIGH,
    QUEUE,
    REPORTED,
    RETRY,
    ROW_COUNT,
    SLOT,
    START,
)
from ensemble_runtime.server.shm.doorbells import Doorbell, wait_for_ring_timeout
from ensemble_runtime.server.shm.request_table import GENERATION_HALF_RANGE, generation_delta
from ensemble_runtime.server.shm.rings import ENTRY_BYTES, WORDS, Entries, Journal, Ring

_COMBINER_TIMEOUT = 0.25
"""Seconds after which the combiner checks for reports without a wake-up."""


class QueueConsumer:
    """One cell's side of its member's queues, for one of the batches that it may have in flight."""

    def __init__(self, arena: Arena, cell: int, batch: int = 0) -> None:
        config, geometry = arena.config, arena.geometry
        self.member = geometry.member_of[cell]
        self._arena = arena
        self._cell = cell
        self._rings = arena.queues[self.member]
        self._limit = config.cells[cell].batch_size
        self.undivided_rows = 1
        """The fewest rows that repay a call. The queue is not divided into smaller shares."""
        self._only_consumer = len(geometry.cells_of[self.member]) == 1
        self._process = geometry.hosts[cell]
        self._siblings = [p for p in geometry.processes_of[self.member] if p != self._process]
        self._journal = arena.journals[cell][batch]
        self._in_flight = self._journal.entries.cast("I")
        self._reports = arena.reports[cell]
        self._arrived = memoryview(array("I", [ARRIVED] * self._limit))
        self._lock = MemberLock(arena, self.member, cell)
        self._is_cascade = config.combination.cascade is not None
        self._generation, self._sending = arena.requests.generation.data, arena.sending

    def waiting(self) -> int:
        """Return the number of queued entries."""
        again, high, normal = self._rings
        return len(again) + len(high) + len(normal)

    def has_retry(self) -> bool:
        """Return whether an entry that was in flight during a crash is queued for a retry or in flight again."""
        words = self._journal.words
        return len(self._rings[RETRY]) > 0 or (words[COUNT] > 0 and words[QUEUE] == RETRY)

    def waiting_rows(self) -> int:
        """Return the number of queued rows."""
        rows = 0
        for ring in self._rings:
            if waiting := len(ring):
                rows += sum(ring.rows(waiting))
        return rows

    def backlog(self) -> int:
        """Return the cell's scheduling priority on its device; 0 if nothing is queued.

        A response needs all members, so this is normally the number of queued rows. In a cascade few rows reach the
        later stages, but each delays a request, so it is the age of the oldest entry, measured in requests sent since.
        Requests with a priority come before all others there.
        """
        if not self._is_cascade:
            return self.waiting_rows()
        if len(self._rings[HIGH]):
            return 2 * GENERATION_HALF_RANGE
        longest = 0
        for ring in self._rings:
            if len(ring):
                # With several gateways the difference can be negative.
                longest = max(
                    longest,
                    GENERATION_HALF_RANGE
                    + generation_delta(self._generation[ring.first_slot()], self._sending[FIRST_SENT]),
                )
        return longest

    def take(self) -> int:
        """Take a fair share of the queue, up to the batch size in rows; return the number of entries taken."""
        if not self.waiting():
            return 0
        if self._only_consumer:
            return self._take()
        with self._lock:
            return self._take()

    def words(self, count: int) -> list[int]:
        """Return `count` in-flight entries as a flat list of words, which is cheaper here than a numpy array."""
        return self._in_flight[: WORDS * count].tolist()

    def entries(self, count: int) -> Entries:
        """Return a copy of `count` in-flight entries."""
        return np.array(self._in_flight[: WORDS * count], np.uint32).reshape(-1, WORDS)

    def _take(self) -> int:
        for index, ring in enumerate(self._rings):
            if waiting := len(ring):
                if index == HIGH and waiting > 1:
                    return self._take_priority(ring)
                count = self._batch_entries(index, ring, waiting)
                self._claim(index, ring, count)
                return count
        return 0

    def _batch_entries(self, index: int, ring: Ring, waiting: int) -> int:
        # An entry that was in flight during a crash runs alone, so that it cannot crash other requests.
        if index == RETRY or waiting == 1:
            return 1
        count, analysis = _count_fitting(ring.rows(self._fair_share(waiting)), self._limit), self._arena.analysis
        return analysis.count_batch(ring.peek(count)[:, SLOT].tolist()) if any(analysis.slots) else count

    def _fair_share(self, waiting: int) -> int:
        """Return this cell's fair share of the entries, leaving some for the member's idle cells."""
        idle = self._arena.idle
        cells = 1 + sum([idle[process] for process in self._siblings])
        if cells > 1 and self.undivided_rows > 1:
            cells = max(1, min(cells, self.waiting_rows() // self.undivided_rows))
        return min(-(-waiting // cells), self._limit)

    def _take_priority(self, ring: Ring) -> int:
        entries = rings.peek_by_priority(ring, self._arena.requests.priority, self._limit)
        entries = entries[: self._fair_share(len(entries))]
        count = _count_fitting(entries[:, ROW_COUNT].tolist(), self._limit)
        if any(self._arena.analysis.slots):
            count = self._arena.analysis.count_batch(entries[:count, SLOT].tolist())
        self._claim_priority(ring, entries[:count])
        return count

    def _claim_priority(self, ring: Ring, entries: Entries) -> None:
        self._journal.entries[: len(entries) * ENTRY_BYTES] = entries.tobytes()
        self._write_journal(HIGH, ring.head, len(entries))
        rings.remove_priority_entries(ring, entries)

    def _claim(self, index: int, ring: Ring, count: int) -> None:
        start = ring.head
        ring.copy(count, self._journal.entries)
        self._write_journal(index, start, count)
        ring.head = start + count

    def _write_journal(self, index: int, start: int, count: int) -> None:
        """Record the origin and number of the entries that were copied into the journal."""
        words = self._journal.words
        words[QUEUE] = index
        words[START] = start
        words[REPORTED] = 0
        words[COUNT] = count
        # Before the entries leave the queue: a process that sees them taken must see this one busy.
        self._arena.idle[self._process] = 0

    def report(self, entries: Entries) -> None:
        """Report on all entries in flight; the last column holds a code for each."""
        self._journal.words[REPORTED] = self._reports.tail + 1
        self._reports.push(entries.view("u1").reshape(-1).data)
        self._journal.words[COUNT] = 0

    def report_arrived(self, count: int) -> None:
        """Report that all rows of all entries in flight have arrived."""
        report = bytearray(self._journal.entries[: count * ENTRY_BYTES])
        memoryview(report).cast("I")[CODE::WORDS] = self._arrived[:count]
        self._journal.words[REPORTED] = self._reports.tail + 1
        self._reports.push(report)
        self._journal.words[COUNT] = 0

    def mark_announced(self) -> None:
        """Record that the combiner has been woken for all reports so far, or does not need to be."""
        self._arena.announced[self._cell] = self._reports.tail


def wait_for_reports(arena: Arena, doorbell: Doorbell, timeout: float = _COMBINER_TIMEOUT) -> None:
    """Sleep on the combiner's doorbell, and count a lost wake-up if the timeout finds reports that had none.

    A cell marks its reports as announced only after ringing, and the doorbell is checked again after the marks are
    read. So a ring that races the timeout is never counted, however long the cell is delayed.
    """
    if wait_for_ring_timeout(timeout, doorbell):
        return
    unread = any(announced > arena.reports[cell].head for cell, announced in enumerate(arena.announced))
    if unread and not wait_for_ring_timeout(0, doorbell):
        arena.record_lost_wakeup(-1, "reports")


def _count_fitting(rows: list[int], limit: int) -> int:
    """Return how many leading entries fit into `limit` rows; at least one."""
    if sum(rows) <= limit:
        return len(rows)
    return max(1, bisect_right(list(accumulate(rows)), limit))


class MemberLock:
    """The robust lock of a member's queues: the next owner rolls back the unfinished claim of one that died."""

    def __init__(self, arena: Arena, member: int, cell: int) -> None:
        self._arena = arena
        self._member = member
        self._cell = cell

    def __enter__(self) -> None:
        fcntl.lockf(self._arena.fd, fcntl.LOCK_EX, 1, self._member)
        owner = self._arena.lock_owner
        if dead := owner[self._member]:
            _roll_back(self._arena, self._member, dead - 1)
        owner[self._member] = self._cell + 1

    def __exit__(self, *_: object) -> None:
        self._arena.lock_owner[self._member] = 0
        fcntl.lockf(self._arena.fd, fcntl.LOCK_UN, 1, self._member)


def recover_in_flight(arena: Arena, cell: int) -> Entries:
    """Clear a dead cell's in-flight log and return its entries. The caller holds the member's lock."""
    return np.concatenate([_drain_journal(arena, cell, journal) for journal in arena.journals[cell]])


def _drain_journal(arena: Arena, cell: int, journal: Journal) -> Entries:
    words = journal.words
    begun, member = words[REPORTED], arena.geometry.member_of[cell]
    reported = begun and arena.reports[cell].tail >= begun
    lost = 0 if reported or not _finish_claim(arena, member, journal) else words[COUNT]
    entries: Entries = _journal_entries(journal)[:lost].copy()
    words[COUNT] = 0
    return entries


def _journal_entries(journal: Journal) -> Entries:
    """Return the journal's whole buffer: the entries in flight, followed by stale ones."""
    return np.frombuffer(journal.entries, "u4").reshape(-1, WORDS)


def _finish_claim(arena: Arena, member: int, journal: Journal) -> bool:
    """Return whether an unreported batch has left the queue. A priority batch is removed from it now."""
    words = journal.words
    queue = arena.queues[member][words[QUEUE]]
    if words[QUEUE] == HIGH:
        rings.remove_priority_entries(queue, _journal_entries(journal)[: words[COUNT]])
        return True
    return bool(queue.head > words[START])


def clear_journal(journal: Journal) -> None:
    """Mark a journal as empty."""
    journal.words[COUNT] = 0


def _roll_back(arena: Arena, member: int, cell: int) -> None:
    """Discard the claim of a cell that died in the lock, if its entries are still in the queue."""
    if cell >= len(arena.journals):
        return
    for journal in arena.journals[cell]:
        if not _finish_claim(arena, member, journal):
            journal.words[COUNT] = 0
