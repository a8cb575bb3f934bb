"""What the arena holds of requests that belong to a trace: their context for shards, and when cells had their rows."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sizes import CONTEXT_BYTES, TIMED_WORDS
from ensemble_runtime.shm.codes import PROPAGATES_TRACE
from ensemble_runtime.shm.request_table import RequestTable
from ensemble_runtime.shm.rings import BumpAllocator, SharedText
from ensemble_runtime.trace_context import (
    BATCH_TRACES_HEADER,
    MAX_TRACES_PER_BATCH,
    TRACEPARENT_HEADER,
    TRACESTATE_HEADER,
)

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
