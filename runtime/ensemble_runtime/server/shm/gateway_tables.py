"""State that the gateways of a runtime share: counters, recent errors, restarts, clients and shared-memory regions.

Each gateway writes its own areas and reports the totals of all, so the state survives a gateway's death. Data that
several gateways write is guarded by a lock.
"""

from __future__ import annotations

import fcntl
import mmap
from collections.abc import Sequence
from hashlib import sha256
from itertools import chain, cycle
from time import monotonic_ns, time_ns
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sizes import CLIENT_LINES, REGIONS_BYTES, queue_rows
from ensemble_runtime.server.shm.rings import BumpAllocator, SharedText
from ensemble_runtime.server.shm.route_table import RouteTable
from ensemble_runtime.server.shm.unknown_categories import UnknownCategoryTable

REQUEST_WORDS = 152
"""Words for a gateway's request counters, in addition to one per member."""
_MAX_RECENT_ERRORS = 10
_ERROR_BYTES = 512
_LABEL_BYTES = 256
_EVENT_BYTES = 2**14
"""The memory for a gateway's waiting requests and recent errors, or for the restarts."""


class SharedCounters:
    """An array of counters per gateway: each gateway increments `own` and can read the totals."""

    __slots__ = ("_areas", "own")

    def __init__(self, areas: Sequence[memoryview], gateway: int = 0) -> None:
        self._areas = areas
        self.own = areas[gateway]

    @staticmethod
    def alone(words: int) -> SharedCounters:
        """Return counters in private memory, for use without an arena."""
        return SharedCounters([memoryview(bytearray(8 * words)).cast("q")])

    def total(self, place: int) -> int:
        """Return the sum of one counter over all gateways."""
        return sum([area[place] for area in self._areas])

    def most(self, place: int) -> int:
        """Return the maximum of one counter over all gateways."""
        return max([area[place] for area in self._areas])


class RecordLock:
    """A POSIX record lock on the arena's file: the kernel releases it when its holder dies."""

    def __init__(self, fd: int, place: int) -> None:
        self._fd = fd
        self._offset = place

    def __enter__(self) -> None:
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, self._offset)

    def __exit__(self, *_: object) -> None:
        fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, self._offset)


class GatewayTables:
    """All tables that the gateways share."""

    def __init__(self, allocator: BumpAllocator, config: RuntimeConfig, lock: RecordLock | None = None) -> None:
        """`lock` guards data that several gateways write; None if there is only one gateway."""
        gateways, members = range(config.serving.gateway_count if lock else 1), len(config.members)
        self.requests = [allocator.bytes(8 * (REQUEST_WORDS + members)).cast("q") for _ in gateways]
        """See `gateway.telemetry.counters`."""
        self.cascade = [allocator.bytes(8 * (members + 4)).cast("q") for _ in gateways]
        """Rows that reached each stage, followed by the audit counters; see `dispatch.cascade`."""
        self.agreements: NDArray[np.float64] = allocator.array((len(gateways), members, 2), "f8")
        """Compared rows and their summed agreement, per gateway and member; see `dispatch.monitoring`."""
        self.held = [allocator.bytes(8).cast("q") for _ in gateways]
        """Requests that hold rows."""
        self.heartbeats = [allocator.bytes(8).cast("q") for _ in gateways]
        """Time at which each event loop last ran, in CLOCK_MONOTONIC nanoseconds; 0 until it serves."""
        self.was_ready = [allocator.bytes(8).cast("q") for _ in gateways]
        """Whether a gateway has found the ensemble ready. Its replacement then queues requests during a restart too."""
        # These are outside the arena, whose size the pods of earlier releases have fixed.
        events = BumpAllocator(mmap.mmap(-1, (len(gateways) + 1) * _EVENT_BYTES))
        self.waiting = [events.bytes(16).cast("q") for _ in gateways]
        """The count of each gateway's waiting requests, and the age of the oldest; see `gateway.telemetry.waiting`."""
        self.errors = [[_ErrorSlot(events) for _ in range(_MAX_RECENT_ERRORS)] for _ in gateways]
        self.restarts = Restarts(events)
        shared, serving = lock if len(gateways) > 1 else None, config.serving
        self.clients = ClientTable(allocator, len(gateways), shared) if shared and serving.api_keys else None
        self.regions = RegionRegistry(allocator, shared) if shared and serving.shared_memory else None
        self.unknown_categories = UnknownCategoryTable(config, queue_rows(config) * len(gateways), len(gateways))
        self.routes = RouteTable(len(gateways))

    @staticmethod
    def alone(config: RuntimeConfig) -> GatewayTables:
        """Return tables in private memory, for a gateway without an arena."""
        return GatewayTables(BumpAllocator(mmap.mmap(-1, 2**16 + 64 * len(config.members))), config)

    def forget(self, gateway: int) -> None:
        """Reset the gauges of a gateway that has died."""
        self.held[gateway][0] = self.heartbeats[gateway][0] = 0
        self.waiting[gateway][0] = self.waiting[gateway][1] = 0
        if self.clients is not None:
            np.frombuffer(self.clients.in_flight[gateway], np.int64)[:] = 0


class Restarts:
    """The processes that the supervisor has restarted. Times are in CLOCK_MONOTONIC nanoseconds."""

    def __init__(self, allocator: BumpAllocator) -> None:
        self.runtime_started = monotonic_ns()
        self._words = allocator.words(2)
        self._cause = SharedText(allocator.bytes(_LABEL_BYTES))

    def record(self, cause: str) -> None:
        """Count a process that has just ended."""
        self._cause.set(cause)
        self._words[1] = monotonic_ns()
        self._words[0] += 1

    def read(self) -> tuple[int, int, str]:
        """Return the count, and the time and the cause of the latest restart."""
        return self._words[0], self._words[1], self._cause.get()


class RecentError(NamedTuple):
    """One request that failed on the server's side."""

    at: int
    """Nanoseconds since the epoch; 0 in an empty slot."""
    status: int
    message: str
    route: str
    request_id: str
    """Empty if neither the client nor the log has given the request an ID."""


class _ErrorSlot:
    """The shared memory of one `RecentError`."""

    def __init__(self, allocator: BumpAllocator) -> None:
        self._words = allocator.words(2)
        self._message = SharedText(allocator.bytes(_ERROR_BYTES))
        self._route = SharedText(allocator.bytes(_LABEL_BYTES))
        self._request_id = SharedText(allocator.bytes(_LABEL_BYTES))

    def set(self, status: int, message: str, route: str, request_id: str) -> None:
        self._words[0] = 0
        self._words[1] = status
        self._message.set(message)
        self._route.set(route)
        self._request_id.set(request_id)
        self._words[0] = time_ns()

    def get(self) -> RecentError:
        return RecentError(
            self._words[0], self._words[1], self._message.get(), self._route.get(), self._request_id.get()
        )


class RecentErrors:
    """The latest errors for the web UI, in a ring buffer per gateway."""

    def __init__(self, tables: GatewayTables, gateway: int) -> None:
        self._slots = list(chain(*tables.errors))
        self._next = cycle(sorted(tables.errors[gateway], key=lambda slot: slot.get().at))
        """This gateway's slots, oldest first, since a previous process may have filled some."""

    def record(self, status: int, message: str, route: str, request_id: str) -> None:
        """Record an error with the current time."""
        next(self._next).set(status, message, route, request_id)

    def latest(self) -> list[RecentError]:
        """Return the latest errors of all gateways, oldest first."""
        return sorted(error for slot in self._slots if (error := slot.get()).at)[-_MAX_RECENT_ERRORS:]


class ClientTable:
    """Counters for each authenticated client, at the same index in all gateways. Indices are never freed."""

    def __init__(self, allocator: BumpAllocator, gateways: int, lock: RecordLock) -> None:
        self._lock = lock
        self._owners: NDArray[np.uint64] = allocator.array((CLIENT_LINES,), "u8")
        self.requests = [allocator.bytes(8 * CLIENT_LINES).cast("q") for _ in range(gateways)]
        self.in_flight = [allocator.bytes(8 * CLIENT_LINES).cast("q") for _ in range(gateways)]

    def of(self, name: str) -> int | None:
        """Return a client's index, allocating one if necessary; None if the table is full."""
        digest = np.uint64(int.from_bytes(sha256(name.encode()).digest()[:8], "little") | 1)
        with self._lock:
            found = np.flatnonzero((self._owners == digest) | (self._owners == 0))
            if not len(found):
                return None
            self._owners[found[0]] = digest  # indices are allocated in order, so a known one precedes all free ones
            return int(found[0])


class RegionRegistry:
    """The shared-memory regions that clients have registered, as one document that any gateway may replace."""

    def __init__(self, allocator: BumpAllocator, lock: RecordLock) -> None:
        self.lock = lock
        """Hold this lock to read or write the document."""
        self._words = allocator.words(2)
        self._text = allocator.bytes(REGIONS_BYTES)

    @property
    def version(self) -> int:
        """A number that changes with every write."""
        return self._words[0]

    def read(self) -> bytes:
        """Return the document; empty if there is none."""
        return bytes(self._text[: self._words[1]])

    def write(self, document: bytes) -> None:
        """Replace the document. It must fit; see `can_store`."""
        self._words[1] = 0  # a gateway that dies here leaves an empty document
        self._text[: len(document)] = document
        self._words[1] = len(document)
        self._words[0] += 1

    def can_store(self, document: bytes) -> bool:
        """Return whether a document fits."""
        return len(document) <= len(self._text)
