"""What the gateways of a runtime know together of their clients.

Each writes areas of its own, and tells what all of them hold; so it outlives a gateway that dies. What several have to
agree on is written under a lock.
"""

from __future__ import annotations

import fcntl
import mmap
from collections.abc import Sequence
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sizes import CLIENT_LINES, REGIONS_BYTES
from ensemble_runtime.shm.rings import BumpAllocator, SharedText

REQUEST_WORDS = 48
"""For what a gateway counts of its requests, beside a word for each member."""
MAX_RECENT_ERRORS = 10
_ERROR_BYTES = 512
CONNECTIONS, LOOKS = range(2)
"""Words of a gateway's load at a port: its open connections, and how often it has looked for new ones (0: it won't)."""


class SharedCounters:
    """Whole numbers of one kind: a gateway counts in `own`, and tells the totals."""

    __slots__ = ("_areas", "own")

    def __init__(self, areas: Sequence[memoryview], gateway: int = 0) -> None:
        self._areas = areas
        self.own = areas[gateway]

    @staticmethod
    def alone(words: int) -> SharedCounters:
        """That of somebody who shares it with nobody."""
        return SharedCounters([memoryview(bytearray(8 * words)).cast("q")])

    def total(self, place: int) -> int:
        """The sum of all gateways' numbers in one place."""
        return sum([area[place] for area in self._areas])

    def most(self, place: int) -> int:
        """The largest of them."""
        return max([area[place] for area in self._areas])


class RecordLock:
    """A POSIX record lock on the arena's file: the kernel releases it when its holder dies."""

    def __init__(self, fd: int, place: int) -> None:
        self._fd = fd
        self._place = place

    def __enter__(self) -> None:
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._place)

    def __exit__(self, *_: object) -> None:
        fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._place)


class GatewayTables:
    """All of them."""

    def __init__(self, cut: BumpAllocator, config: RuntimeConfig, lock: RecordLock | None = None) -> None:
        """`lock`: for what gateways agree on; None: there is but one."""
        gateways, members = range(config.serving.gateway_count if lock else 1), len(config.members)
        self.requests = [cut.bytes(8 * (REQUEST_WORDS + members)).cast("q") for _ in gateways]
        """See `gateway.metrics`."""
        self.cascade = [cut.bytes(8 * (members + 4)).cast("q") for _ in gateways]
        """Rows that came to each stage, and what follows them; see `dispatch.cascade`."""
        self.agreements: NDArray[np.float64] = cut.array((len(gateways), members, 2), "f8")
        """Rows by which each member was compared, and their sum; see `dispatch.agreements`."""
        self.held = [cut.bytes(8).cast("q") for _ in gateways]
        """Requests that hold rows."""
        self.heartbeats = [cut.bytes(8).cast("q") for _ in gateways]
        """When each event loop last ran, CLOCK_MONOTONIC nanoseconds; 0: it does not serve yet."""
        self.connections = {port: [cut.bytes(16).cast("q") for _ in gateways] for port in ("http", "grpc")}
        """Each gateway's load at the ports that take requests; see `gateway.accepting`."""
        self.troubles = [[ErrorRecord(cut) for _ in range(MAX_RECENT_ERRORS)] for _ in gateways]
        several = lock is not None and len(gateways) > 1
        self.clients = ClientTable(cut, len(gateways), lock) if several and lock and config.serving.api_keys else None
        self.regions = RegionRegistry(cut, lock) if several and lock and config.serving.shared_memory else None

    @staticmethod
    def alone(config: RuntimeConfig) -> GatewayTables:
        """Those of a gateway without an arena."""
        return GatewayTables(BumpAllocator(mmap.mmap(-1, 2**16 + 64 * len(config.members))), config)

    def forget(self, gateway: int) -> None:
        """A gateway has died: none of its clients waits any more."""
        self.held[gateway][0] = self.heartbeats[gateway][0] = 0
        for loads in self.connections.values():
            loads[gateway][LOOKS] = loads[gateway][CONNECTIONS] = 0
        if self.clients is not None:
            np.frombuffer(self.clients.in_flight[gateway], np.int64)[:] = 0


class ErrorRecord:
    """A request that failed through no fault of its client."""

    def __init__(self, cut: BumpAllocator) -> None:
        self._words = cut.bytes(16).cast("q")
        self._message = SharedText(cut.bytes(_ERROR_BYTES))

    def set(self, at: int, status: int, message: str) -> None:
        """Write down when, in nanoseconds since the epoch, with which HTTP status, and what was said."""
        self._words[0] = 0
        self._words[1] = status
        self._message.set(message)
        self._words[0] = at

    def get(self) -> tuple[int, int, str]:
        """The same; the time is 0 where there was none."""
        return self._words[0], self._words[1], self._message.get()


class ClientTable:
    """A line for each client that has a key, the same in all gateways. Lines are not given back."""

    def __init__(self, cut: BumpAllocator, gateways: int, lock: RecordLock) -> None:
        self._lock = lock
        self._owners: NDArray[np.uint64] = cut.array((CLIENT_LINES,), "u8")
        self.requests = [cut.bytes(8 * CLIENT_LINES).cast("q") for _ in range(gateways)]
        self.in_flight = [cut.bytes(8 * CLIENT_LINES).cast("q") for _ in range(gateways)]

    def of(self, name: str) -> int | None:
        """The line of a client; None where all are taken."""
        digest = np.uint64(int.from_bytes(sha256(name.encode()).digest()[:8], "little") | 1)
        with self._lock:
            found = np.flatnonzero((self._owners == digest) | (self._owners == 0))
            if not len(found):
                return None
            known = np.flatnonzero(self._owners == digest)
            line = int(known[0] if len(known) else found[0])
            self._owners[line] = digest
            return line


class RegionRegistry:
    """The regions of shared memory that clients have registered, as one document that any gateway may replace."""

    def __init__(self, cut: BumpAllocator, lock: RecordLock) -> None:
        self.lock = lock
        """To be held by who reads or writes the document."""
        self._words = cut.words(2)
        self._text = cut.bytes(REGIONS_BYTES)

    @property
    def version(self) -> int:
        """Another one after each change."""
        return self._words[0]

    def read(self) -> bytes:
        """The document; empty where there is none."""
        return bytes(self._text[: self._words[1]])

    def write(self, document: bytes) -> None:
        """Replace it, if there is room for it."""
        self._words[1] = 0  # a gateway that dies here leaves none
        self._text[: len(document)] = document
        self._words[1] = len(document)
        self._words[0] += 1

    def can_store(self, document: bytes) -> bool:
        """Whether a document fits."""
        return len(document) <= len(self._text)
