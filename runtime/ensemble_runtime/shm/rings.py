"""What the arena is cut into beside arrays: rings of entries, batches in flight, short texts."""

from __future__ import annotations

import mmap
import platform
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import prod
from struct import Struct
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.engines.batch_adapter import Rows
from ensemble_runtime.shm.codes import FIRST_ROW, ROW_COUNT, SLOT

# Queue entries and reports: four 32-bit words each, whose columns `codes` names, and the rows that they stand for.


Entries = NDArray[np.uint32]
"""(k, 4)."""
ENTRY = Struct("<IIII")
ENTRY_BYTES = ENTRY.size
WORDS = 4


def pack_entries(requests: Iterable[tuple[int, int, int]], size: int) -> bytes:
    """Entries of at most `size` rows each for requests, given as (slot, first row, rows)."""
    return b"".join(
        ENTRY.pack(slot, first, min(size, base + rows - first), 0)
        for slot, base, rows in requests
        for first in range(base, base + rows, size)
    )


def group_by_input_shape(input_shapes: NDArray[np.int32], entries: Entries, *, fixed: bool) -> Iterator[Entries]:
    """Entries grouped by the shapes of their inputs, since only equal shapes fit into one batch.

    Args:
        input_shapes: As in the request table.
        entries: Of any requests.
        fixed: Whether no shape is variable.
    """
    if fixed:
        if len(entries):
            yield entries
        return
    groups: dict[bytes, list[int]] = {}
    for i, slot in enumerate(entries[:, SLOT].tolist()):
        groups.setdefault(input_shapes[slot].tobytes(), []).append(i)
    for places in groups.values():
        yield entries[places]


def entry_rows(batch: Entries) -> slice | NDArray[np.integer[Any]]:
    """The arena's rows that entries stand for, in their order: a slice where they are consecutive."""
    first, counts = batch[:, FIRST_ROW], batch[:, ROW_COUNT]
    if len(batch) == 1:
        begin = int(first[0])
        return slice(begin, begin + int(counts[0]))
    ends = first + counts
    if (ends[:-1] == first[1:]).all():
        return slice(int(first[0]), int(ends[-1]))
    if counts.max() == 1:
        return first.astype(np.intp)
    offsets = np.repeat(ends.astype(np.intp) - counts.cumsum(dtype=np.intp), counts)
    rows: NDArray[np.intp] = np.arange(len(offsets), dtype=np.intp) + offsets
    return rows


def entry_rows_from_words(words: list[int]) -> Rows:
    """The same for the words of entries, in ascending order; numpy is used only where long entries are scattered."""
    spans = sorted(zip(words[FIRST_ROW::WORDS], words[ROW_COUNT::WORDS], strict=True))
    begin = end = spans[0][0]
    for first, count in spans:
        if first != end:
            break
        end += count
    else:
        return slice(begin, end)
    if sum(words[ROW_COUNT::WORDS]) == len(spans):
        return [first for first, _ in spans]
    return entry_rows(np.array([(0, first, count, 0) for first, count in spans], np.uint32))


def view_packed_rows(
    area: memoryview, stride: int, dtype: str, shape: tuple[int, ...], base: int, first: int, count: int
) -> Array:
    """Rows `first` to `first + count` of a request at row `base` whose rows of this shape are packed, as a view."""
    elements = int(np.prod(shape))
    size = elements * np.dtype(dtype).itemsize
    offset = base * stride + (first - base) * size
    rows: Array = np.frombuffer(area, dtype, count * elements, offset).reshape(count, *shape)
    return rows


_STRONGLY_ORDERED = frozenset({"x86_64", "AMD64", "i686"})
"""Processors on which all others see one's writes in their order."""

CACHE_LINE = 64
"""Arrays start on cache lines of their own, so that writers do not disturb each other."""


class BumpAllocator:
    """Hands out consecutive, aligned pieces of a mapping."""

    def __init__(self, mapping: mmap.mmap) -> None:
        self._view = memoryview(mapping)
        self.offset = 0

    def bytes(self, size: int) -> memoryview:
        """So many bytes."""
        begin = self.offset
        self.offset = begin + (size + CACHE_LINE - 1) // CACHE_LINE * CACHE_LINE
        return self._view[begin : begin + size]

    def words(self, count: int) -> memoryview:
        """So many 64-bit words."""
        return self.bytes(8 * count).cast("Q")

    def array(self, shape: tuple[int, ...], dtype: str) -> NDArray[Any]:
        """An array."""
        return np.frombuffer(self.bytes(prod(shape) * np.dtype(dtype).itemsize), dtype).reshape(shape)


class SharedText:
    """A short message in the arena: a length, then UTF-8."""

    def __init__(self, area: memoryview) -> None:
        self._area = area

    def set(self, message: str) -> None:
        """Write the message, cut to what fits."""
        data = message.encode("utf-8", "replace")[: len(self._area) - 2]
        self._area[2 : 2 + len(data)] = data
        self._area[:2] = len(data).to_bytes(2, "little")

    def get(self) -> str:
        """Read the message."""
        size = int.from_bytes(self._area[:2], "little")
        return bytes(self._area[2 : 2 + size]).decode("utf-8", "replace")


@dataclass(frozen=True, slots=True)
class Journal:
    """One batch of a cell's in-flight log: what the cell has taken and not reported yet."""

    words: memoryview
    """COUNT, REPORTED, QUEUE and START; see `codes`."""
    entries: memoryview


class Ring:
    """A ring of entries with free-running 64-bit head and tail; the capacity is a power of two that cannot overflow.

    It cannot: entries in flight are never more than rows in flight, each entry having a row of its own.
    """

    __slots__ = ("_ends", "_entries", "_mask", "_rows", "_slots", "table")

    def __init__(self, ends: memoryview, entries: memoryview, capacity: int) -> None:
        self._ends = ends
        self._entries = entries
        self._slots = entries.cast("I")[SLOT::WORDS]
        self._rows = entries.cast("I")[ROW_COUNT::WORDS]
        self.table: NDArray[np.uint32] = np.frombuffer(entries, "u4").reshape(capacity, 4)
        self._mask = capacity - 1

    @staticmethod
    def cut(cut: BumpAllocator, capacity: int) -> Ring:
        """Cut a ring of `capacity` entries."""
        # Head and tail on lines of their own: their writers are different processes.
        kind = Ring if platform.machine() in _STRONGLY_ORDERED else FencedRing
        return kind(cut.words(2 * CACHE_LINE // 8), cut.bytes(capacity * ENTRY_BYTES), capacity)

    @property
    def head(self) -> int:
        """Index of the first entry; its consumer writes it."""
        return self._ends[0]

    @head.setter
    def head(self, value: int) -> None:
        self._ends[0] = value

    @property
    def tail(self) -> int:
        """Index behind the last entry; its producer writes it."""
        return self._ends[8]

    def __len__(self) -> int:
        # Head first: another consumer may take between the two reads, and the tail is never behind an earlier head.
        head = self._ends[0]
        return int(self._ends[8] - head)

    def push(self, blob: bytes | bytearray | memoryview) -> None:
        """Append entries, then publish them with one store."""
        self._ends[8] = self._write(blob)

    def _write(self, blob: bytes | bytearray | memoryview) -> int:
        """Write entries behind the last one; returns the tail with them."""
        tail = self._ends[8]
        begin = (tail & self._mask) * ENTRY_BYTES
        end = begin + len(blob)
        if end <= len(self._entries):
            self._entries[begin:end] = blob
        else:
            first = len(self._entries) - begin
            self._entries[begin:] = blob[:first]
            self._entries[: end - len(self._entries)] = blob[first:]
        return int(tail + len(blob) // ENTRY_BYTES)

    def first_slot(self) -> int:
        """The request slot of the first entry."""
        return self._slots[self._ends[0] & self._mask]

    def rows(self, count: int) -> list[int]:
        """The rows of each of the first `count` entries."""
        begin = self._ends[0] & self._mask
        end = begin + count
        if end <= self._mask + 1:
            return self._rows[begin:end].tolist()
        return self._rows[begin:].tolist() + self._rows[: end - self._mask - 1].tolist()

    def copy(self, count: int, area: memoryview) -> None:
        """Copy the first `count` entries to the beginning of an area."""
        begin = (self._ends[0] & self._mask) * ENTRY_BYTES
        end = begin + count * ENTRY_BYTES
        whole = len(self._entries)
        if end <= whole:
            area[: end - begin] = self._entries[begin:end]
        else:
            area[: whole - begin] = self._entries[begin:]
            area[whole - begin : end - begin] = self._entries[: end - whole]

    def peek(self, count: int) -> NDArray[np.uint32]:
        """The first `count` entries, (count, 4), copied where they wrap around."""
        begin = self._ends[0] & self._mask
        end = begin + count
        if end <= self._mask + 1:
            return self.table[begin:end]
        return np.concatenate((self.table[begin:], self.table[: end - self._mask - 1]))


class FencedRing(Ring):
    """The same for processors such as ARM's, which may show a new head or tail before what was written earlier.

    What is written before `push`, rows included, is there for who has seen the entries.
    """

    __slots__ = ()

    @property
    def head(self) -> int:
        """See `Ring`."""
        return self._ends[0]

    @head.setter
    def head(self, value: int) -> None:
        _fence()
        self._ends[0] = value

    def __len__(self) -> int:
        waiting = super().__len__()
        _fence()
        return waiting

    def push(self, blob: bytes | bytearray | memoryview) -> None:
        """See `Ring`."""
        tail = self._write(blob)
        _fence()
        self._ends[8] = tail


_lock = threading.Lock()
_lock.acquire()


def _fence() -> None:
    """A memory barrier: nothing moves from before a release to behind the acquisition that follows it.

    Rings are used by one thread of a process, and so is the lock.
    """
    _lock.release()
    _lock.acquire()


# The queue of a member's requests with a priority: the most urgent leave it first, wherever in the ring they stand.
#
# An entry that has left counts no rows, and the ring's head passes over it once it comes there. To take is to write the
# entries into the in-flight log, and then to clear them here: a cell that dies between the two has taken them, and
# `remove_priority_entries` finishes what it had begun.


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
