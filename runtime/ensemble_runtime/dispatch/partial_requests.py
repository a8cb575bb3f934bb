"""Requests, or some of their rows, that go to some of the members: stages of cascades, and what heads ask of shards."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import RequestOptions
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ARRIVED, HIGH, NORMAL, SKIPPED
from ensemble_runtime.shm.entries import pack_entries

_Ranges = tuple[tuple[int, int], ...]
_Batch = tuple[int, Sequence[int], list[RowLease], list[bytes]]
"""Queue, members that have entries there, requests, and the entries of each member."""

_MAX_CACHED_SUBSETS = 256
"""Of members that are remembered; heads may ask their shards for any."""


@dataclass(frozen=True, slots=True)
class _MemberSubset:
    """What is fixed of a set of members."""

    members: tuple[int, ...]
    leading: tuple[int, ...]
    """Those whose cells do the work of their folds, too."""
    sizes: tuple[int, ...]
    """Of segments: each that one of these takes."""
    within: NDArray[np.uint8]
    """The status of rows that go to them."""
    without: NDArray[np.uint8]
    """The same of rows that do not: as if they were there, so that only the others are waited for."""


class SubsetRequests:
    """Those of one turn of the event loop: what goes to the same members is sent together."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._requests = arena.requests.words()
        self._names = [member.name for member in arena.config.members]
        self._sizes = arena.geometry.segments
        self._nothing = [b""] * len(self._names)
        self._asked: dict[tuple[str, ...], _MemberSubset] = {}
        """By names."""
        self.waiting: dict[tuple[int, tuple[str, ...]], list[tuple[RowLease, _Ranges | None]]] = {}

    def add(self, lease: RowLease, options: RequestOptions) -> None:
        """Have a request sent with the next turn's."""
        assert options.only is not None
        queue = HIGH if options.priority > 0 else NORMAL
        self.waiting.setdefault((queue, options.only), []).append((lease, options.row_ranges))

    def remove(self, lease: RowLease) -> bool:
        """Forget a request; returns whether it was there."""
        for key, requests in self.waiting.items():
            kept = [request for request in requests if request[0] is not lease]
            if len(kept) < len(requests):
                self.waiting[key] = kept
                return True
        return False

    def take(self) -> Iterator[_Batch]:
        """All requests, ready to be queued."""
        taken, self.waiting = self.waiting, {}
        for (queue, names), requests in taken.items():
            if requests:
                asked = self._asked.get(names) or self._remember(names)
                spans = [span for lease, row_ranges in requests for span in self._prepare(lease, row_ranges, asked)]
                by_size = {size: pack_entries(spans, size) for size in asked.sizes}
                blobs = self._nothing.copy()
                for member in asked.leading:
                    blobs[member] = by_size[self._sizes[member]]
                yield queue, asked.leading, [lease for lease, _ in requests], blobs

    def _prepare(
        self, lease: RowLease, row_ranges: _Ranges | None, asked: _MemberSubset
    ) -> Sequence[tuple[int, int, int]]:
        """Note which rows are waited for; gives (slot, first row, rows) of each range."""
        lease.asked = asked.members
        status, slot, base, rows = self._arena.status, lease.slot, lease.base, lease.rows
        if row_ranges is None:
            status[:, base : base + rows] = asked.within
            self._requests.remaining[slot] = rows * len(asked.members)
            return ((slot, base, rows),)
        status[:, base : base + rows] = asked.without
        for first, count in row_ranges:
            status[:, base + first : base + first + count] = asked.within
        if len(row_ranges) == 1 and row_ranges[0][0] == 0:
            self._requests.row_count[slot] = row_ranges[0][1]  # to all others it is as good as a smaller request
        self._requests.remaining[slot] = sum([count for _, count in row_ranges]) * len(asked.members)
        return [(slot, base + first, count) for first, count in row_ranges]

    def _remember(self, names: tuple[str, ...]) -> _MemberSubset:
        if len(self._asked) == _MAX_CACHED_SUBSETS:
            self._asked.clear()
        members = tuple(self._names.index(name) for name in names)
        leaders = self._arena.geometry.leaders
        leading = tuple(m for m in members if leaders[m] == m)
        within = np.full((len(self._names), 1), SKIPPED, np.uint8)
        without = within.copy()
        within[list(members)], without[list(members)] = 0, ARRIVED
        asked = _MemberSubset(members, leading, tuple({self._sizes[m] for m in leading}), within, without)
        self._asked[names] = asked
        return asked
