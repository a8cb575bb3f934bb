"""A shared-memory cache of preprocessed rows, for members that use the same `prepare` graph.

Entries are keyed by request and arena row, and the oldest are evicted first. The first member that needs a row
computes it under a record lock while the others wait. If it dies, the kernel releases the lock and the next member
computes the row.
"""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array, Model, Rows, dtype_of

CACHE_LOCKS = 2**12
"""Lock offsets per region: one for the index and one per slot."""
_MIN_ROW_BYTES = 4096
"""Smaller rows are cheaper to recompute than to look up."""
_ALIGNMENT = 64

Compute = Callable[[Sequence[Array]], list[Array]]
RowKeys = NDArray[np.uint64]
"""Unique row keys: the request's sequence number and the arena row."""


@dataclass(frozen=True, slots=True)
class CacheRegion:
    """Zero-initialized shared memory for the cached rows of one graph."""

    memory: memoryview
    fd: int
    """The file that carries the record locks."""
    locks: int
    """The region's first lock offset in that file."""
    turn: Any = field(default_factory=threading.Lock)
    """Record locks are per process, so the threads of a GPU process also need a mutex."""


class PreprocessCache:
    """One cell's view of a `CacheRegion`."""

    def __init__(self, area: CacheRegion, sent: NDArray[np.uint32]) -> None:
        """`sent` holds, for each arena row, the sequence number of the request that occupies it."""
        self._area = area
        self._fd, self._locks, self._turn = area.fd, area.locks, area.turn
        self._memory = area.memory
        self._sent = sent
        self._rows = np.arange(len(sent), dtype=np.uint64)
        self._batch_keys: RowKeys | None = None
        self._tables: list[Array] = []

    def clone(self) -> PreprocessCache:
        """Return another view of the region, for a model that runs in another thread."""
        return PreprocessCache(self._area, self._sent)

    def predict(self, model: Model, rows: Rows, inputs: Sequence[Array]) -> list[Array]:
        """Run a model on arena rows, with their keys available to `get_or_compute` during the call."""
        self._batch_keys = self._sent[rows].astype(np.uint64) << np.uint64(32) | self._rows[rows]
        try:
            return model.predict(inputs)
        finally:
            self._batch_keys = None

    def allocate(self, specs: Sequence[TensorSpec]) -> bool:
        """Lay out the region for rows of these tensors. Return False if caching them would not pay off."""
        row_bytes = sum(spec.row_bytes for spec in specs)
        if not all(spec.fixed for spec in specs) or not _MIN_ROW_BYTES <= row_bytes <= len(self._memory) // 4:
            return False
        slots = min(CACHE_LOCKS - 1, (len(self._memory) - _ALIGNMENT * (len(specs) + 3)) // (row_bytes + 9))
        begin = 0

        def carve(dtype: Any, *shape: int) -> NDArray[Any]:
            nonlocal begin
            found = np.frombuffer(self._memory, dtype, prod(shape), begin).reshape(shape)
            begin += -(-found.nbytes // _ALIGNMENT) * _ALIGNMENT
            return found

        self._next, self._ready, self._keys = carve("u8", 1), carve("u1", slots), carve("u8", slots)
        self._tables = [carve(dtype_of(spec), slots, *spec.shape) for spec in specs]
        return True

    def get_or_compute(self, inputs: Sequence[Array], compute: Compute) -> list[Array]:
        """Return the preprocessed rows, computing only those that are not cached."""
        keys = self._batch_keys
        if keys is None:  # synthetic inputs
            return compute(inputs)
        with self._turn:
            # Compute claimed rows first: waiting while holding their locks could deadlock.
            with self._claim_slots(keys) as (claimed, cached_slots):
                results = self._compute_rows(np.flatnonzero(cached_slots < 0), inputs, compute, None)
                for row, slot in claimed.items():
                    for table, values in zip(self._tables, results, strict=True):
                        table[slot] = values[row]
                    self._ready[slot] = 1
            found = np.flatnonzero(cached_slots >= 0)
            missing = [
                row for row in found.tolist() if not self._copy_row(keys[row], int(cached_slots[row]), row, results)
            ]
            # These rows were evicted, or the process that claimed them died.
            return self._compute_rows(missing, inputs, compute, results)

    def _compute_rows(
        self,
        rows: Sequence[int] | NDArray[np.intp],
        inputs: Sequence[Array],
        compute: Compute,
        into: list[Array] | None,
    ) -> list[Array]:
        """Compute the given rows and return the outputs of the whole batch."""
        count = len(inputs[0])
        if len(rows) == count:
            return compute(inputs)
        results = into or [np.empty((count, *table.shape[1:]), table.dtype) for table in self._tables]
        if len(rows):
            for result, values in zip(results, compute([values[rows] for values in inputs]), strict=True):
                result[rows] = values
        return results

    @contextmanager
    def _claim_slots(self, keys: RowKeys) -> Iterator[tuple[dict[int, int], NDArray[np.intp]]]:
        """Claim and lock slots for uncached rows. Also yield each row's existing slot, or -1."""
        claimed: dict[int, int] = {}
        cached_slots = np.full(len(keys), -1, np.intp)
        try:
            with self._locked(0, fcntl.LOCK_EX):
                for row, key in enumerate(keys):
                    match = np.flatnonzero(self._keys == key)
                    if len(match):
                        cached_slots[row] = match[0]
                    elif (slot := self._take_slot(claimed.values())) is not None:
                        claimed[row] = slot
                        self._ready[slot] = 0
                        self._keys[slot] = key
            yield claimed, cached_slots
        finally:
            for slot in claimed.values():
                if not self._ready[slot]:  # computation failed; let the next member try
                    self._keys[slot] = 0
                fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._locks + 1 + slot)

    def _take_slot(self, claimed: Collection[int]) -> int | None:
        """Lock and return the oldest slot that is not in use."""
        for _ in range(len(self._ready)):
            slot = int(self._next[0])
            self._next[0] = (slot + 1) % len(self._ready)
            if slot in claimed:
                return None  # wrapped around
            try:
                fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._locks + 1 + slot)
            except OSError:
                continue
            return slot
        return None

    def _copy_row(self, key: np.uint64, slot: int, row: int, results: Sequence[Array]) -> bool:
        """Copy a cached row, waiting if it is being computed. Return False if it is missing."""
        with self._locked(1 + slot, fcntl.LOCK_SH):
            match = bool(self._ready[slot]) and self._keys[slot] == key
            if match:
                for result, table in zip(results, self._tables, strict=True):
                    result[row] = table[slot]
            return match

    @contextmanager
    def _locked(self, slot: int, mode: int) -> Iterator[None]:
        fcntl.lockf(self._fd, mode, 1, self._locks + slot)
        try:
            yield
        finally:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._locks + slot)
