"""The request table: what the gateway, the combiner and the cells know of each request, a line a slot."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import MAX_DIMENSIONS, RuntimeConfig
from ensemble_runtime.config.sizes import CONTEXT_BYTES, TIMED_WORDS
from ensemble_runtime.shm.codes import FIRST_ROW, PROPAGATES_TRACE, ROW_COUNT, SLOT
from ensemble_runtime.shm.rings import WORDS, BumpAllocator, Entries, SharedText
from ensemble_runtime.util.trace_context import (
    BATCH_TRACES_HEADER,
    MAX_TRACES_PER_BATCH,
    TRACEPARENT_HEADER,
    TRACESTATE_HEADER,
)

GENERATION_HALF_RANGE = 2**31
"""Generations go around: of two that are less than this apart, it is clear which is the later one."""


def generation_delta(first: int, generation: int) -> int:
    """How much later than the first a generation is."""
    return (generation - first + GENERATION_HALF_RANGE) % (2 * GENERATION_HALF_RANGE) - GENERATION_HALF_RANGE


@dataclass(slots=True)
class RequestWords:
    """The columns that are written for every request: word by word a memoryview is twice as fast as a numpy array."""

    generation: memoryview
    base: memoryview
    row_count: memoryview
    flags: memoryview
    min_members: memoryview
    phase: memoryview
    remaining: memoryview
    shadow_remaining: memoryview
    priority: memoryview


class RequestTable:
    """The columns, each with a value for every slot.

    The gateway writes all of it (the supervisor, once that has died) but `used`, the two counters, which the combiner
    counts down, and `output_shapes`, which it clears and cells write.
    """

    def __init__(self, cut: BumpAllocator, slots: int, members: int, inputs: int, outputs: int) -> None:
        self.generation = cut.array((slots,), "u4")
        """Counts the requests that were sent to the members."""
        self.base = cut.array((slots,), "u4")
        """The request's first row in the arena."""
        self.row_count = cut.array((slots,), "u4")
        self.flags = cut.array((slots,), "u4")
        self.min_members = cut.array((slots,), "u4")
        self.phase = cut.array((slots,), "u4")
        self.remaining = cut.array((slots,), "i4")
        """Rows times combined members that are not accounted for yet."""
        self.shadow_remaining = cut.array((slots,), "i4")
        """The same of the shadow members."""
        self.priority = cut.array((slots,), "u4")
        """Of requests that have one: 1 goes before 2."""
        self.used = cut.array((slots, members), "u1")
        """Whether a member is part of the answer."""
        self.input_shapes = cut.array((slots, inputs, MAX_DIMENSIONS), "i4")
        self.output_shapes = cut.array((slots, members, outputs, MAX_DIMENSIONS), "i4")

    def words(self) -> RequestWords:
        """The columns that are written for every request."""
        columns = self.generation, self.base, self.row_count, self.flags, self.min_members, self.phase
        return RequestWords(
            *(column.data for column in (*columns, self.remaining, self.shadow_remaining, self.priority))
        )

    def extent(self, slot: int) -> tuple[int, int]:
        """First and number of a request's rows in the arena."""
        return int(self.base[slot]), int(self.row_count[slot])

    def rows(self, slot: int) -> slice:
        """A request's rows in the arena."""
        base, count = self.extent(slot)
        return slice(base, base + count)

    def numbers(self, words: list[int]) -> NDArray[np.uint32]:
        """For each row of `entries.rows_of_words` the number of its request, which no other request has meanwhile."""
        entries = sorted(zip(words[FIRST_ROW::WORDS], words[ROW_COUNT::WORDS], words[SLOT::WORDS], strict=True))
        return self.generation[[slot for *_, slot in entries]].repeat([count for _, count, _ in entries])

    def spans(self, batch: Entries) -> list[tuple[int, int, int]]:
        """(first row of the request, first row of the entry, rows) of each entry."""
        bases: NDArray[np.uint32] = self.base[batch[:, SLOT]]
        return list(zip(bases.tolist(), batch[:, FIRST_ROW].tolist(), batch[:, ROW_COUNT].tolist(), strict=True))


# What the arena holds of requests that belong to a trace: their context for shards, and when cells had their rows.


# Words of a member's entry, at its first row: when its cell took it, when the device began the batch and had it done
# (CLOCK_MONOTONIC nanoseconds, 0: not yet), and the cell's index, with the batch's rows in the lower half.
TAKEN, BEGAN, ENDED, CELL = range(TIMED_WORDS)
CELL_SHIFT, ROWS_MASK = 32, 0xFFFFFFFF


class TraceTable:
    """Nothing, unless the manifest wants spans or the ensemble spans nodes."""

    def __init__(self, cut: BumpAllocator, config: RuntimeConfig, slots: int, rows: int) -> None:
        self._contexts = cut.bytes(CONTEXT_BYTES * slots if config.remotes else 0)
        """Of each request, for shards; written by the gateway."""
        members = len(config.members) if config.serving.tracing else 0
        self.times: NDArray[np.uint64] = cut.array((members, rows, TIMED_WORDS), "u8")
        """Written by cells, for entries of requests that are followed alone; what is older than a request is none."""
        self._tells = config.serving.tracing is not None

    @property
    def carries(self) -> bool:
        """Whether contexts go on to shards."""
        return len(self._contexts) > 0

    def put_context(self, slot: int, parent: str, state: str) -> None:
        """Leave a request's context to whoever asks shards."""
        self._context(slot).set(f"{parent}\n{state}")

    def headers(self, requests: RequestTable, slots: Iterable[int]) -> bytes:
        """Headers for a batch of these requests, each with a line break before it.

        One speaks for all to whatever is in between: a sampled one, if there is any. A shard hears of each.
        """
        flags = requests.flags
        found = [self._context(slot).get().partition("\n")[::2] for slot in slots if flags[slot] & PROPAGATES_TRACE]
        if not found:
            return b""
        parent, state = max(found, key=lambda context: context[0].endswith("1"))
        lines = [f"{TRACEPARENT_HEADER}: {parent}", f"{TRACESTATE_HEADER}: {state}" if state else ""]
        if self._tells:
            sampled = [parent for parent, _ in found if parent.endswith("1")]
            lines.append(f"{BATCH_TRACES_HEADER}: {','.join(sampled[:MAX_TRACES_PER_BATCH])}" if sampled else "")
        return "".join(f"\r\n{line}" for line in lines if line).encode("ascii")

    def _context(self, slot: int) -> SharedText:
        return SharedText(self._contexts[slot * CONTEXT_BYTES : (slot + 1) * CONTEXT_BYTES])
