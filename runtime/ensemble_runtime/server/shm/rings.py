"""Building blocks of the arena: queue entries, ring buffers, priority rings, journals and short strings."""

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

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.batch_adapter import Rows
from ensemble_runtime.server.shm.codes import FIRST_ROW, ROW_COUNT, SLOT

Entries = NDArray[np.uint32]
"""Queue entries or reports, shape (k, 4); `codes` names the columns."""
ENTRY = Struct("<IIII")
ENTRY_BYTES = ENTRY.size
WORDS = 4

_STRONGLY_ORDERED = frozenset({"x86_64", "AMD64", "i686"})
"""Architectures on which other cores observe stores in program order."""
CACHE_LINE = 64
"""Arrays are aligned to cache lines to avoid false sharing."""
PRIORITY_RING_FACTOR = 2
"""Capacity of a priority ring relative to the entries that can be queued.

Entries leave a priority ring out of order. A removed entry has a row count of 0 until the head passes it. Before
removed entries fill the spare capacity, the ring falls back to FIFO order, so it never overflows.
"""


def pack_entries(requests: Iterable[tuple[int, int, int]], size: int) -> bytes:
    """Split requests, given as (slot, first row, rows), into packed entries of at most `size` rows."""
    return b"".join(
        ENTRY.pack(slot, first, min(size, base + rows - first), 0)
        for slot, base, rows in requests
        for first in range(base, base + rows, size)
    )


def group_by_input_shape(input_shapes: NDArray[np.int32], entries: Entries, *, fixed: bool) -> Iterator[Entries]:
    """Group entries by their input shapes, because only equal shapes can be batched.

    Args:
        input_shapes: The request table's column of that name.
        entries: Entries of any requests.
        fixed: Whether all shapes are fixed.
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
    """Return the arena rows of the entries, in entry order; a slice if they are contiguous."""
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
    """Like `entry_rows` for a flat list of words, in ascending order. Only scattered multi-row entries need numpy."""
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
    """Return a view of rows `first` to `first + count` of a request whose rows are packed from row `base`."""
    elements = prod(shape)
    size = elements * np.dtype(dtype).itemsize
    offset = base * stride + (first - base) * size
    rows: Array = np.frombuffer(area, dtype, count * elements, offset).reshape(count, *shape)
    return rows


class BumpAllocator:
    """Allocates consecutive, aligned pieces of a mapping."""

    def __init__(self, mapping: mmap.mmap) -> None:
        self._view = memoryview(mapping)
        self.offset = 0

    def bytes(self, size: int) -> memoryview:
        """Allocate `size` bytes."""
        begin = self.offset
        self.offset = begin + (size + CACHE_LINE - 1) // CACHE_LINE * CACHE_LINE
        return self._view[begin : begin + size]

    def words(self, count: int) -> memoryview:
        """Allocate `count` 64-bit words."""
        return self.bytes(8 * count).cast("Q")

    def array(self, shape: tuple[int, ...], dtype: str) -> NDArray[Any]:
        """Allocate a numpy array."""
        return np.frombuffer(self.bytes(prod(shape) * np.dtype(dtype).itemsize), dtype).reshape(shape)


class SharedText:
    """A short message in the arena: a length, then UTF-8."""

    def __init__(self, area: memoryview) -> None:
        length_bytes = 2 if len(area) <= 2**16 else 4
        self._length = area[:length_bytes]
        self._text = area[length_bytes:]

    def set(self, message: str) -> None:
        """Write the message, truncated to fit."""
        data = message.encode("utf-8", "replace")[: len(self._text)]
        self._text[: len(data)] = data
        self._length[:] = len(data).to_bytes(len(self._length), "little")

    def get(self) -> str:
        """Read the message."""
        size = int.from_bytes(self._length, "little")
        return bytes(self._text[:size]).decode("utf-8", "replace")


@dataclass(frozen=True, slots=True)
class Journal:
    """One batch of a cell's in-flight log: entries that the cell has taken but not yet reported."""

    words: memoryview
    """COUNT, REPORTED, QUEUE and START; see `codes`."""
    entries: memoryview


class Ring:
    """A ring buffer of entries with free-running 64-bit head and tail, and a power-of-two capacity.

    It cannot overflow: each entry has at least one row of its own, and the capacity covers all rows.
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
    def allocate(allocator: BumpAllocator, capacity: int) -> Ring:
        """Allocate a ring of `capacity` entries."""
        # Head and tail get separate cache lines, because different processes write them.
        kind = Ring if platform.machine() in _STRONGLY_ORDERED else FencedRing
        return kind(allocator.words(2 * CACHE_LINE // 8), allocator.bytes(capacity * ENTRY_BYTES), capacity)

    @property
    def head(self) -> int:
        """Index of the first entry; its consumer writes it."""
        return self._ends[0]

    @head.setter
    def head(self, value: int) -> None:
        self._ends[0] = value

    @property
    def tail(self) -> int:
        """Index after the last entry; its producer writes it."""
        return self._ends[8]

    def __len__(self) -> int:
        # Head first: another consumer may take between the two reads, and the tail is never behind an earlier head.
        head = self._ends[0]
        return int(self._ends[8] - head)

    def push(self, blob: bytes | bytearray | memoryview) -> None:
        """Append entries, then publish them with one store."""
        self._ends[8] = self._write(blob)

    def _write(self, blob: bytes | bytearray | memoryview) -> int:
        """Write entries after the last one; return the new tail."""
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
        """Return the request slot of the first entry."""
        return self._slots[self._ends[0] & self._mask]

    def rows(self, count: int) -> list[int]:
        """Return the row count of each of the first `count` entries."""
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
        """Return the first `count` entries, shape (count, 4): a view, or a copy if they wrap around."""
        begin = self._ends[0] & self._mask
        end = begin + count
        if end <= self._mask + 1:
            return self.table[begin:end]
        return np.concatenate((self.table[begin:], self.table[: end - self._mask - 1]))


class FencedRing(Ring):
    """A ring with memory barriers, for weakly ordered architectures such as ARM.

    Everything written before `push`, including rows, is visible to a process that has seen the entries.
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
    """Act as a memory barrier: no access is reordered across a release followed by an acquire.

    Only one thread per process uses rings, and therefore this lock.
    """
    _lock.release()
    _lock.acquire()


def peek_by_priority(ring: Ring, priorities: NDArray[np.uint32], limit: int) -> Entries:
    """Return the queued entries in the order in which they should be taken.

    Args:
        ring: A priority ring.
        priorities: Priority of each slot's request; 1 goes before 2.
        limit: Maximum number of entries that will be taken now.
    """
    waiting = len(ring)
    entries = ring.peek(waiting)
    entries = entries[entries[:, ROW_COUNT] > 0]
    if (waiting - len(entries) + min(limit, len(entries))) * PRIORITY_RING_FACTOR > len(ring.table):
        return entries
    ordered: Entries = entries[priorities[entries[:, SLOT]].argsort(kind="stable")]
    return ordered


def remove_priority_entries(ring: Ring, entries: Entries) -> None:
    """Remove these entries from a priority ring, if they are still in it.

    A cell copies entries to its in-flight log first. If it dies before removing them, recovery calls this again.
    """
    head, waiting = ring.head, ring.peek(len(ring))
    # First rows are unique among queued and in-flight entries.
    present = (waiting[:, ROW_COUNT] > 0) & np.isin(waiting[:, FIRST_ROW], entries[:, FIRST_ROW])
    ring.table[(head + np.flatnonzero(present)) % len(ring.table), ROW_COUNT] = 0
    remaining = np.flatnonzero((waiting[:, ROW_COUNT] > 0) & ~present)
    ring.head = head + (int(remaining[0]) if len(remaining) else len(waiting))
