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

from ensemble_runtime.shm import rings
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ARRIVED, CODE, COUNT, FIRST_SENT, HIGH, QUEUE, REPORTED, RETRY, ROW_COUNT, START
from ensemble_runtime.shm.request_table import GENERATION_HALF_RANGE, generation_delta
from ensemble_runtime.shm.rings import ENTRY_BYTES, WORDS, Entries, Journal, Ring


class QueueConsumer:
    """One cell's side of its member's queues, for one of the batches that it may have in flight."""

    def __init__(self, arena: Arena, cell: int, batch: int = 0) -> None:
        config, geometry = arena.config, arena.geometry
        self.member = geometry.member_of[cell]
        self._arena = arena
        self._cell = cell
        self._rings = arena.queues[self.member]
        self._limit = config.cells[cell].batch_size
        self._alone = len(geometry.cells_of[self.member]) == 1
        self._process = geometry.hosts[cell]
        self._siblings = [p for p in geometry.processes_of[self.member] if p != self._process]
        self._journal = arena.journals[cell][batch]
        self._in_flight = self._journal.entries.cast("I")
        self._reports = arena.reports[cell]
        self._arrived = memoryview(array("I", [ARRIVED] * self._limit))
        self._lock = MemberLock(arena, self.member, cell)
        self._staged = config.combination.cascade is not None
        self._generation, self._sending = arena.requests.generation.data, arena.sending

    def waiting(self) -> int:
        """Entries that no cell has taken yet."""
        again, high, normal = self._rings
        return len(again) + len(high) + len(normal)

    def suspect(self) -> bool:
        """Whether an entry that was in flight when a process died is queued again, or in flight now."""
        words = self._journal.words
        return len(self._rings[RETRY]) > 0 or (words[COUNT] > 0 and words[QUEUE] == RETRY)

    def waiting_rows(self) -> int:
        """Rows of the entries that no cell has taken yet."""
        rows = 0
        for ring in self._rings:
            if waiting := len(ring):
                rows += sum(ring.rows(waiting))
        return rows

    def behind(self) -> int:
        """How far the cell is behind others of its device; 0 if nothing waits.

        An answer needs all members, so it is their rows that count. In a cascade few come to the later stages, but each
        holds up a request: there it is how long the first has waited, in requests sent since. Those with a priority
        wait for no others.
        """
        if not self._staged:
            return self.waiting_rows()
        if len(self._rings[HIGH]):
            return 2 * GENERATION_HALF_RANGE
        longest = 0
        for ring in self._rings:
            if len(ring):
                # Of another gateway's requests the first may be the later one.
                longest = max(
                    longest,
                    GENERATION_HALF_RANGE
                    + generation_delta(self._generation[ring.first_slot()], self._sending[FIRST_SENT]),
                )
        return longest

    def take(self) -> int:
        """Take a fair share of the queue, up to the batch size in rows; returns how many entries are in flight now."""
        if not self.waiting():
            return 0
        if self._alone:
            return self._take()
        with self._lock:
            return self._take()

    def words(self, count: int) -> list[int]:
        """The words of so many entries in flight, `WORDS` each; a list is cheaper here than a numpy array."""
        return self._in_flight[: WORDS * count].tolist()

    def entries(self, count: int) -> Entries:
        """A copy of so many entries in flight."""
        return np.array(self._in_flight[: WORDS * count], np.uint32).reshape(-1, WORDS)

    def _take(self) -> int:
        for index, ring in enumerate(self._rings):
            if waiting := len(ring):
                if index == HIGH and waiting > 1:
                    return self._take_urgent(ring)
                count = self._share(index, ring, waiting)
                self._claim(index, ring, count)
                return count
        return 0

    def _share(self, index: int, ring: Ring, waiting: int) -> int:
        # What was in flight when a process died runs alone, so that it cannot crash others' requests.
        if index == RETRY or waiting == 1:
            return 1
        return _count_fitting(ring.rows(self._most(waiting)), self._limit)

    def _most(self, waiting: int) -> int:
        """Entries of a fair share: those of the member's cells that are idle get theirs."""
        idle = self._arena.idle
        workers = 1 + sum([idle[process] for process in self._siblings])
        return min(-(-waiting // workers), self._limit)

    def _take_urgent(self, ring: Ring) -> int:
        entries = rings.peek_by_priority(ring, self._arena.requests.priority, self._limit)
        entries = entries[: self._most(len(entries))]
        count = _count_fitting(entries[:, ROW_COUNT].tolist(), self._limit)
        self._claim_urgent(ring, entries[:count])
        return count

    def _claim_urgent(self, ring: Ring, entries: Entries) -> None:
        self._journal.entries[: len(entries) * ENTRY_BYTES] = entries.tobytes()
        self._note(HIGH, ring.head, len(entries))
        rings.remove_priority_entries(ring, entries)

    def _claim(self, index: int, ring: Ring, count: int) -> None:
        start = ring.head
        ring.copy(count, self._journal.entries)
        self._note(index, start, count)
        ring.head = start + count

    def _note(self, index: int, start: int, count: int) -> None:
        """Say in the in-flight log what the entries are that were copied there."""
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


def _count_fitting(rows: list[int], limit: int) -> int:
    """How many of these entries have at most `limit` rows together; at least one."""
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
    """The entries that a dead cell had in flight; its log is cleared. The caller holds the member's lock."""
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
    """The entries in flight, and what is left of earlier ones."""
    return np.frombuffer(journal.entries, "u4").reshape(-1, WORDS)


def _finish_claim(arena: Arena, member: int, journal: Journal) -> bool:
    """Whether the entries of an unreported batch have left the queue. Those with a priority leave it now."""
    words = journal.words
    queue = arena.queues[member][words[QUEUE]]
    if words[QUEUE] == HIGH:
        rings.remove_priority_entries(queue, _journal_entries(journal)[: words[COUNT]])
        return True
    return bool(queue.head > words[START])


def clear_journal(journal: Journal) -> None:
    """Empty a batch of the in-flight log."""
    journal.words[COUNT] = 0


def _roll_back(arena: Arena, member: int, cell: int) -> None:
    """Discard the claim of a cell that died in the lock, if its entries are still in the queue."""
    for journal in arena.journals[cell] if cell < len(arena.journals) else ():
        if not _finish_claim(arena, member, journal):
            journal.words[COUNT] = 0
