"""Per-request state that the gateway, the cells and the combiner share, including trace contexts and batch timings."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import MAX_DIMENSIONS, RuntimeConfig
from ensemble_runtime.config.capacity.sizes import CONTEXT_BYTES, TIMED_WORDS
from ensemble_runtime.server.shm.codes import FIRST_ROW, PROPAGATES_TRACE, ROW_COUNT, SLOT
from ensemble_runtime.server.shm.rings import WORDS, BumpAllocator, Entries, SharedText
from ensemble_runtime.util.trace_context import (
    BATCH_TRACES_HEADER,
    MAX_TRACES_PER_BATCH,
    TRACEPARENT_HEADER,
    TRACESTATE_HEADER,
)

GENERATION_HALF_RANGE = 2**31
"""Generations wrap around at 2**32; two that are less than this apart can be ordered."""

# Words of a timing record, stored at the entry's first row: the times at which the batch was dequeued, started and
# finished (CLOCK_MONOTONIC nanoseconds, 0: not yet), and the cell's index with the batch's rows in the lower half.
TAKEN, BEGAN, ENDED, CELL = range(TIMED_WORDS)
CELL_SHIFT, ROWS_MASK = 32, 0xFFFFFFFF


def generation_delta(first: int, generation: int) -> int:
    """Return the signed distance from generation `first` to `generation`."""
    return (generation - first + GENERATION_HALF_RANGE) % (2 * GENERATION_HALF_RANGE) - GENERATION_HALF_RANGE


@dataclass(slots=True)
class RequestWords:
    """The columns written for every request, as memoryviews: single words are twice as fast as with numpy."""

    generation: memoryview
    base: memoryview
    row_count: memoryview
    flags: memoryview
    min_members: memoryview
    phase: memoryview
    remaining: memoryview
    shadow_remaining: memoryview
    priority: memoryview
    version: memoryview


class RequestTable:
    """Per-request state, stored as columns with one value per slot.

    The gateway writes it, or the supervisor after the gateway's death. The exceptions are `used` and the two counters,
    which the combiner updates, and `output_shapes`, which cells write.
    """

    def __init__(self, allocator: BumpAllocator, slots: int, members: int, inputs: int, outputs: int) -> None:
        self.generation = allocator.array((slots,), "u4")
        """Sequence number of the request among all that were sent to the members."""
        self.base = allocator.array((slots,), "u4")
        """The request's first row in the arena."""
        self.row_count = allocator.array((slots,), "u4")
        self.flags = allocator.array((slots,), "u4")
        self.min_members = allocator.array((slots,), "u4")
        self.phase = allocator.array((slots,), "u4")
        self.remaining = allocator.array((slots,), "i4")
        """Rows times combined members that are not accounted for yet."""
        self.shadow_remaining = allocator.array((slots,), "i4")
        """Like `remaining`, for the shadow members."""
        self.priority = allocator.array((slots,), "u4")
        """Set only for requests with a priority: 1 goes before 2."""
        self.version = allocator.array((slots,), "u4")
        """The number of the version whose settings and models apply; see `versions`."""
        self.used = allocator.array((slots, members), "u1")
        """Whether a member is part of the response."""
        self.input_shapes = allocator.array((slots, inputs, MAX_DIMENSIONS), "i4")
        self.output_shapes = allocator.array((slots, members, outputs, MAX_DIMENSIONS), "i4")

    def words(self) -> RequestWords:
        """Return the columns that are written for every request."""
        columns = self.generation, self.base, self.row_count, self.flags, self.min_members, self.phase
        return RequestWords(
            *(column.data for column in (*columns, self.remaining, self.shadow_remaining, self.priority, self.version))
        )

    def extent(self, slot: int) -> tuple[int, int]:
        """Return the first row and the row count of a request."""
        return int(self.base[slot]), int(self.row_count[slot])

    def rows(self, slot: int) -> slice:
        """Return a request's rows in the arena."""
        base, count = self.extent(slot)
        return slice(base, base + count)

    def row_generations(self, words: list[int]) -> NDArray[np.uint32]:
        """Return the generation of the request of each row in `entry_rows_from_words(words)`."""
        entries = sorted(zip(words[FIRST_ROW::WORDS], words[ROW_COUNT::WORDS], words[SLOT::WORDS], strict=True))
        return self.generation[[slot for *_, slot in entries]].repeat([count for _, count, _ in entries])

    def spans(self, batch: Entries) -> list[tuple[int, int, int]]:
        """Return (first row of the request, first row of the entry, rows) for each entry."""
        bases: NDArray[np.uint32] = self.base[batch[:, SLOT]]
        return list(zip(bases.tolist(), batch[:, FIRST_ROW].tolist(), batch[:, ROW_COUNT].tolist(), strict=True))


class TraceTable:
    """Trace contexts and batch timings. Empty unless tracing is enabled or the ensemble has shards."""

    def __init__(self, allocator: BumpAllocator, config: RuntimeConfig, slots: int, rows: int) -> None:
        self._contexts = allocator.bytes(CONTEXT_BYTES * slots if config.remotes else 0)
        """Each request's trace context, for shards; written by the gateway."""
        members = len(config.members) if config.serving.tracing else 0
        self.times: NDArray[np.uint64] = allocator.array((members, rows, TIMED_WORDS), "u8")
        """Written by cells for TIMED requests only. Records older than a request are stale."""
        self._tracing = config.serving.tracing is not None

    @property
    def propagates(self) -> bool:
        """Whether trace contexts are propagated to shards."""
        return len(self._contexts) > 0

    def put_context(self, slot: int, parent: str, state: str) -> None:
        """Store a request's trace context for the processes that call shards."""
        self._context(slot).set(f"{parent}\n{state}")

    def headers(self, requests: RequestTable, slots: Iterable[int]) -> bytes:
        """Return the trace headers for a batch of these requests, each preceded by CRLF.

        The standard headers carry one request's context, a sampled one if possible. The batch header lists the sampled
        contexts for the shard.
        """
        flags = requests.flags
        contexts = [self._context(slot).get().partition("\n")[::2] for slot in slots if flags[slot] & PROPAGATES_TRACE]
        if not contexts:
            return b""
        parent, state = max(contexts, key=lambda context: context[0].endswith("1"))
        lines = [f"{TRACEPARENT_HEADER}: {parent}", f"{TRACESTATE_HEADER}: {state}" if state else ""]
        if self._tracing:
            sampled = [parent for parent, _ in contexts if parent.endswith("1")]
            lines.append(f"{BATCH_TRACES_HEADER}: {','.join(sampled[:MAX_TRACES_PER_BATCH])}" if sampled else "")
        return "".join(f"\r\n{line}" for line in lines if line).encode("ascii")

    def _context(self, slot: int) -> SharedText:
        return SharedText(self._contexts[slot * CONTEXT_BYTES : (slot + 1) * CONTEXT_BYTES])
