"""How a connection to a remote takes work: like a cell, but the same entries for all members that are sent together."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ensemble_runtime.shm.codes import CODE, HIGH, MEMBER_SHIFT, REPORTED
from ensemble_runtime.shm.entries import Entries
from ensemble_runtime.shm.member_queue import QueueConsumer, clear_journal
from ensemble_runtime.shm.rings import Ring
from ensemble_runtime.shm.urgent_ring import peek_by_priority


class ConnectionConsumer(QueueConsumer):
    """One cell's side of its member's queues."""

    @property
    def ring(self) -> Ring:
        """Where the connection reports."""
        return self._reports

    def begin_report(self) -> None:
        """Mark the ring's next entries as the report on what is in flight; its tail tells whether they were pushed."""
        self._journal.words[REPORTED] = self._reports.tail + 1

    def clear(self) -> None:
        """Nothing is in flight any more."""
        clear_journal(self._journal)

    def take_these(self, wanted: Entries) -> bool:
        """Take exactly these entries, if they are what comes first; returns whether they were."""
        priorities = self._arena.requests.priority
        with self._lock:
            for index, ring in enumerate(self._rings):
                if waiting := len(ring):
                    urgent = index == HIGH
                    first = peek_by_priority(ring, priorities, len(wanted)) if urgent else ring.peek(waiting)
                    if not np.array_equal(first[: len(wanted)], wanted):
                        return False
                    if urgent:
                        self._claim_urgent(ring, wanted)
                    else:
                        self._claim(index, ring, len(wanted))
                    return True
        return False


def report_together(taken: Mapping[ConnectionConsumer, Entries]) -> None:
    """Report on all entries in flight of one connection's cells atomically."""
    named = []
    for consumer, entries in taken.items():
        entries[:, CODE] |= np.uint32(consumer.member << MEMBER_SHIFT)
        named.append(entries)
    ring = next(iter(taken)).ring
    for consumer in taken:
        consumer.begin_report()
    ring.push(np.concatenate(named).tobytes())
    for consumer in taken:
        consumer.clear()
