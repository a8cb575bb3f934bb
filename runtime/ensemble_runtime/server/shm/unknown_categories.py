"""The rows of open requests in which a member met an unknown category, and the totals of finished requests."""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.shm.rings import BumpAllocator

OTHER_COLUMNS = "(other)"
"""Stands for the columns that the manifest does not name, so that the manifest bounds the metric's series."""

_ALIGNMENT_BYTES = 4096

UnknownRows = Mapping[str, Mapping[str, list[int]]]
"""The positions of a request's rows that have an unknown category, by member and column."""


class UnknownCategoryTable:
    """One bit for each row, member and column, in anonymous memory that forked processes share.

    Cells set the bits before they report a batch, so a batch that is computed twice counts once. The gateway that owns
    the rows reads them for the response, and clears them before it reuses the rows. Untouched pages use no memory.
    """

    def __init__(self, config: RuntimeConfig, rows: int, gateways: int) -> None:
        names = (name for spec in config.inputs for name in spec.columns or (spec.name,))
        self._columns = list(dict.fromkeys((*names, OTHER_COLUMNS)))
        self._column_indices = {name: index for index, name in enumerate(self._columns)}
        self._members = [member.name for member in config.members]
        mask_bytes = -(-len(self._columns) // 8)
        size = len(self._members) * (rows * mask_bytes + gateways * len(self._columns) * 8)
        allocator = BumpAllocator(mmap.mmap(-1, size + _ALIGNMENT_BYTES))
        self.is_used = allocator.words(1)
        """Whether any member has categories. Until then, gateways skip the table."""
        self._bits = allocator.array((rows, len(self._members), mask_bytes), "u1")
        self._bytes = self._bits.reshape(-1).data
        self._clear_row = bytes(len(self._members) * mask_bytes)
        self._totals = allocator.array((gateways, len(self._members), len(self._columns)), "u8")

    def mark(self, member: str, column: str, rows: NDArray[Any]) -> None:
        """Record an unknown category in these rows of the arena."""
        byte, bit = divmod(self._column_indices.get(column, len(self._columns) - 1), 8)
        self.is_used[0] = 1
        self._bits[rows, self._members.index(member), byte] |= 1 << bit

    def read(self, first: int, count: int) -> UnknownRows:
        """Return what the members have recorded for a request's rows."""
        found: dict[str, dict[str, list[int]]] = {}
        if self._is_clear(first, count):
            return found
        for member, name in enumerate(self._members):
            masks = self._unpack(first, count, member)
            for column in np.flatnonzero(masks.any(axis=0)).tolist():
                found.setdefault(name, {})[self._columns[column]] = np.flatnonzero(masks[:, column]).tolist()
        return found

    def clear(self, first: int, count: int, gateway: int | None = None) -> None:
        """Clear rows that no cell holds any more. With `gateway`, add them to its totals first."""
        if self._is_clear(first, count):
            return
        if gateway is not None:
            for member in range(len(self._members)):
                self._totals[gateway, member] += self._unpack(first, count, member).sum(axis=0, dtype=np.uint64)
        self._bits[first : first + count] = 0

    def count(self, member: str, column: str, gateway: int) -> None:
        """Add a row that a transform worker has computed itself to a gateway's totals."""
        self.is_used[0] = 1
        index = self._column_indices.get(column, len(self._columns) - 1)
        self._totals[gateway, self._members.index(member), index] += 1

    def read_totals(self) -> dict[tuple[str, str], int]:
        """Return the rows of all gateways by member and column, without the pairs that have none."""
        if not self.is_used[0]:
            return {}
        totals = self._totals.sum(axis=0)
        pairs = np.argwhere(totals).tolist()
        return {(self._members[member], self._columns[column]): int(totals[member, column]) for member, column in pairs}

    def _is_clear(self, first: int, count: int) -> bool:
        """Return whether no bit of these rows is set. This runs twice for each request, so it avoids NumPy."""
        size = len(self._clear_row)
        return self._bytes[first * size : (first + count) * size].tobytes() == self._clear_row * count

    def _unpack(self, first: int, count: int, member: int) -> NDArray[np.uint8]:
        """Return a member's bits with shape (rows, columns)."""
        bits = self._bits[first : first + count, member]
        return np.unpackbits(bits, axis=1, count=len(self._columns), bitorder="little")
