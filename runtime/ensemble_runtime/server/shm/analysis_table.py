"""The shared state of a live analysis: each gateway's mirrored requests, their compute times, and the sums so far."""

from __future__ import annotations

import mmap
from collections.abc import Sequence

from ensemble_runtime.config.rollouts.analysis import AnalysisSums, pool
from ensemble_runtime.server.shm.rings import BumpAllocator, SharedText

MAX_MIRRORED_REQUESTS = 8
"""The requests that one gateway can mirror at once."""
_BYTES_PER_MEMBER = 160
_BASE_BYTES = 2**20
"""Enough for all differences with the longest keys. Only the pages that are written take memory."""


class AnalysisTable:
    """Anonymous memory that forked processes share. Each mirrored request has a timer, which its gateway owns."""

    def __init__(self, members: int, gateways: int) -> None:
        size = _BASE_BYTES + members * _BYTES_PER_MEMBER
        allocator = BumpAllocator(mmap.mmap(-1, (3 * gateways + 1) * size))
        timers = gateways * MAX_MIRRORED_REQUESTS
        self.slots = allocator.words(timers)
        """For each timer, the slot of its mirrored request plus one, or 0. Cells run such a request alone."""
        self.nanoseconds = [allocator.words(members) for _ in range(timers)]
        """For each timer, the time that each member has computed on that request."""
        self._writes = allocator.words(gateways)
        self._sums = [[SharedText(allocator.bytes(size)) for _ in range(2)] for _ in range(gateways)]

    def list_timers(self, gateway: int) -> range:
        """Return a gateway's indices of `slots` and `nanoseconds`."""
        first = gateway * MAX_MIRRORED_REQUESTS
        return range(first, first + MAX_MIRRORED_REQUESTS)

    def stop_timers(self, gateway: int) -> None:
        """Record that a gateway mirrors no request."""
        for timer in self.list_timers(gateway):
            self.slots[timer] = 0

    def count_batch(self, slots: Sequence[int]) -> int:
        """Return how many leading entries can form a batch in which no mirrored request has company."""
        mirrored = self.slots.tolist()
        return next((max(1, i) for i, slot in enumerate(slots) if slot + 1 in mirrored), len(slots))

    def record_time(self, slot: int, members: Sequence[int], nanoseconds: int) -> None:
        """Record the compute time of each of these members, if the request is a mirrored one."""
        for timer, mirrored in enumerate(self.slots):
            if mirrored == slot + 1:
                for member in members:
                    self.nanoseconds[timer][member] = nanoseconds

    def add(self, gateway: int, key: str, sums: AnalysisSums) -> None:
        """Add to a gateway's sums of the analysis `key`. Two buffers alternate, so that no reader sees half a write."""
        text = f"{key} {pool([self._read(gateway, key), sums]).model_dump_json(exclude_defaults=True)}"
        self._sums[gateway][(self._writes[gateway] + 1) % 2].set(text)
        self._writes[gateway] += 1

    def read(self, key: str) -> AnalysisSums:
        """Return the sums of all gateways."""
        return pool(self._read(gateway, key) for gateway in range(len(self._writes)))

    def _read(self, gateway: int, key: str) -> AnalysisSums:
        while True:
            writes = self._writes[gateway]
            found, _, text = self._sums[gateway][writes % 2].get().partition(" ")
            if writes == self._writes[gateway]:
                return AnalysisSums.model_validate_json(text) if found == key else AnalysisSums()
