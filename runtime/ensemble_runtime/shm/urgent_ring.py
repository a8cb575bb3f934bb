"""The queue of a member's requests with a priority: the most urgent leave it first, wherever in the ring they stand.

An entry that has left counts no rows, and the ring's head passes over it once it comes there. To take is to write the
entries into the in-flight log, and then to clear them here: a cell that dies between the two has taken them, and
`remove_priority_entries` finishes what it had begun.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.shm.codes import FIRST_ROW, ROW_COUNT, SLOT
from ensemble_runtime.shm.entries import Entries
from ensemble_runtime.shm.rings import Ring

PRIORITY_RING_FACTOR = 2
"""The ring has so many times the entries that can wait. Before those that have left fill more than the rest of it, the
oldest go first, so that it never overflows."""


def peek_by_priority(ring: Ring, priorities: NDArray[np.uint32], most: int) -> Entries:
    """The entries that wait, those first that are to be taken first.

    Args:
        ring: The queue.
        priorities: Of each slot's request; 1 goes before 2.
        most: How many may be taken now.
    """
    waiting = len(ring)
    entries = ring.peek(waiting)
    entries = entries[entries[:, ROW_COUNT] > 0]
    if (waiting - len(entries) + min(most, len(entries))) * PRIORITY_RING_FACTOR > len(ring.table):
        return entries
    ordered: Entries = entries[priorities[entries[:, SLOT]].argsort(kind="stable")]
    return ordered


def remove_priority_entries(ring: Ring, entries: Entries) -> None:
    """Take these entries out, as far as they are still there."""
    head, waiting = ring.head, ring.peek(len(ring))
    # The rows of what waits or is in flight are nobody else's.
    there = (waiting[:, ROW_COUNT] > 0) & np.isin(waiting[:, FIRST_ROW], entries[:, FIRST_ROW])
    ring.table[(head + np.flatnonzero(there)) % len(ring.table), ROW_COUNT] = 0
    left = np.flatnonzero((waiting[:, ROW_COUNT] > 0) & ~there)
    ring.head = head + (int(left[0]) if len(left) else len(waiting))
