"""Sends requests to the members' queues, which all gateways share, and wakes the prediction processes.

A gateway records its intent before it sends. If it dies midway, another process finishes from that record; otherwise
only some members would get the request, and its rows would never be freed.
"""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
    ACTIVE,
    ARRIVED,
    BATCHES,
    BUSY_NANOSECONDS,
    FIRST_SENT,
    HIGH,
    LAST_SENT,
    NORMAL,
    ROWS,
    SENDER,
    SENT_TO,
    SKIPPED,
    TAILS,
)
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.request_table import GENERATION_HALF_RANGE
from ensemble_runtime.server.shm.rings import ENTRY_BYTES, pack_entries

_Ranges = tuple[tuple[int, int], ...]
_SubsetNames = tuple[tuple[str, ...], tuple[str, ...], tuple[int, ...]]
"""The members to send a request to, those that have computed it already, and the indices of the shadows to add."""
_Batch = tuple[int, Sequence[int], list[RowLease], list[bytes]]
"""The queue, the members that get entries, the requests, and each member's entries."""
_MAX_CACHED_SUBSETS = 256
"""Size of the subset cache; a head pod may request any subset from a shard."""
_SLOW_ROW_NS = 1e6
"""Cells are compared if a row takes this long. For faster members that would cost more than it saves."""
_ESTIMATE_LIFETIME_NS = 100_000_000


class QueueSender:
    """Queues requests without locking, for a runtime with one gateway."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._requests = arena.requests.words()
        self._intent = arena.sending

    def send(self, queue: int, leases: Sequence[RowLease], blobs: Sequence[bytes]) -> None:
        """Queue each member's entries. The requests must already be in the request table."""
        arena, intent = self._arena, self._intent
        generation = intent[LAST_SENT]
        # Write the intent first: if the gateway dies, another process finishes the send from it.
        intent[FIRST_SENT], intent[SENT_TO] = (generation + 1) & 0xFFFFFFFF, queue
        for member, blob in enumerate(blobs):
            intent[TAILS + member] = arena.queues[member][queue].tail + len(blob) // ENTRY_BYTES
        intent[LAST_SENT] = (generation + len(leases)) & 0xFFFFFFFF
        generations, flags = self._requests.generation, self._requests.flags
        for lease in leases:
            generation = (generation + 1) & 0xFFFFFFFF
            lease.generation = generations[lease.slot] = generation
            if arena.prepared:
                arena.sent[lease.base : lease.base + lease.rows] = generation
            # Last: a new combiner relies on all columns of an active request.
            flags[lease.slot] |= ACTIVE
        for member, blob in enumerate(blobs):
            if blob:
                arena.queues[member][queue].push(blob)


class LockingQueueSender(QueueSender):
    """Queues requests under a lock shared by all gateways, so that every queue has them in the same order."""

    def __init__(self, arena: Arena, gateway: int) -> None:
        super().__init__(arena)
        self._lock = SendLock(arena, gateway)

    def send(self, queue: int, leases: Sequence[RowLease], blobs: Sequence[bytes]) -> None:
        """See `QueueSender.send`."""
        with self._lock:
            super().send(queue, leases, blobs)


class SendLock:
    """A POSIX record lock on the arena's file, which the kernel releases when its holder dies.

    The next holder finishes the dead gateway's send.
    """

    def __init__(self, arena: Arena, gateway: int | None = None) -> None:
        """`gateway` is None for the supervisor, which sends nothing itself."""
        self._arena = arena
        # After the locks of the queues, the devices and the combiner.
        self._offset = arena.geometry.members + len(arena.config.devices) + 1
        self._name = 0 if gateway is None else gateway + 1

    def __enter__(self) -> None:
        fcntl.lockf(self._arena.fd, fcntl.LOCK_EX, 1, self._offset)
        intent = self._arena.sending
        if dead := intent[SENDER]:
            finish_sending(self._arena, dead - 1)
        intent[SENDER] = self._name

    def __exit__(self, *_: object) -> None:
        self._arena.sending[SENDER] = 0
        fcntl.lockf(self._arena.fd, fcntl.LOCK_UN, 1, self._offset)


def finish_sending(arena: Arena, gateway: int) -> None:
    """Queue the entries that a dead gateway had recorded but not queued. This is idempotent."""
    intent, active = arena.sending, arena.active_slots(gateway)
    being_sent = active[arena.requests.generation[active] - np.uint32(intent[FIRST_SENT]) < GENERATION_HALF_RANGE]
    for member, size in enumerate(arena.geometry.segments):
        queue = arena.queues[member][intent[SENT_TO]]
        if queue.tail != intent[TAILS + member]:
            unreported = [span for slot in being_sent.tolist() for span in _unreported_ranges(arena, member, slot)]
            blob = pack_entries(unreported, size)
            intent[TAILS + member] = queue.tail + len(blob) // ENTRY_BYTES
            queue.push(blob)


def _unreported_ranges(arena: Arena, member: int, slot: int) -> list[tuple[int, int, int]]:
    """Return the rows of a request that a member has not reported, as contiguous (slot, first row, rows) ranges."""
    rows = arena.requests.rows(slot)
    unreported = np.concatenate(([False], arena.status[member, rows] == 0, [False]))
    edges = np.flatnonzero(unreported[1:] != unreported[:-1])
    return [(slot, rows.start + first, last - first) for first, last in edges.reshape(-1, 2).tolist()]


class FinishTimes:
    """Assigns new work to the devices that would finish it first, judged by the cells' mean times so far.

    An idle process may share its device with a busy one, or with another member that the same request needs.
    """

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        names = list(dict.fromkeys(cell.device for cell in arena.config.cells))
        self._devices = [names.index(cell.device) for cell in arena.config.cells]
        types = {device.name: device.type for device in arena.config.devices}
        keys = [(cell.member, types.get(cell.device, cell.device)) for cell in arena.config.cells]
        numbers = {key: number for number, key in enumerate(dict.fromkeys(keys))}
        self._kinds = [numbers[key] for key in keys]
        """By cell: a number for its member and device type. Sharing times keeps one slow batch from idling a cell."""
        self._expires, self._is_slow = 0, False
        self._row_ns: list[float] = []
        self._batch_ns: list[float] = []
        self._busy_ns = [0.0] * len(names)
        """By device: the time until it has finished its running batch and the work assigned since `start`."""
        self.ranks: list[tuple[bool, float]] = []
        """By member: the order of assignment. Members without a choice come first, then the slowest."""

    def start(self, *, has_slow_calls: bool = False) -> bool:
        """Read the state of the devices for a round of assignments, or return False if all members are fast."""
        now = time.monotonic_ns()
        if now >= self._expires:
            self._expires = now + _ESTIMATE_LIFETIME_NS
            self._estimate()
        is_slow = self._is_slow or has_slow_calls
        if is_slow:
            self._busy_ns = [0.0] * len(self._busy_ns)
            for cell, started in enumerate(self._arena.batch_started):
                if started:  # an overdue batch is assumed to run as long again as it is late
                    self._busy_ns[self._devices[cell]] += abs(started + self._batch_ns[cell] - now)
        return is_slow

    def assign(self, member: int, count: int) -> list[int]:
        """Return up to `count` idle processes of a member, and add a row's time to their devices."""
        geometry, idle, busy, devices = self._arena.geometry, self._arena.idle, self._busy_ns, self._devices
        cells = [cell for cell in geometry.cells_of[member] if idle[geometry.hosts[cell]]]
        cells.sort(key=lambda cell: busy[devices[cell]] + self._row_ns[cell])
        chosen: dict[int, int] = {}
        for cell in cells:  # a remote process hosts several cells of a member
            if len(chosen) < count and chosen.setdefault(geometry.hosts[cell], cell) == cell:
                busy[devices[cell]] += self._row_ns[cell]
        return list(chosen)

    def _estimate(self) -> None:
        """Update the times. Cells that have not run count as their member's fastest, so that they get a chance."""
        geometry, kinds = self._arena.geometry, self._kinds
        totals = np.zeros((max(kinds) + 1, self._arena.counters.shape[1]))
        np.add.at(totals, kinds, self._arena.counters)
        counters = totals[kinds].tolist()
        spent = [each[BUSY_NANOSECONDS] * len(cells) for each, cells in zip(counters, geometry.computed, strict=True)]
        known = {cell: spent[cell] / each[ROWS] for cell, each in enumerate(counters) if each[ROWS]}
        fastest = [min((known[c] for c in cells if c in known), default=_SLOW_ROW_NS) for cells in geometry.cells_of]
        self._row_ns = [known.get(cell, fastest[member]) for cell, member in enumerate(geometry.member_of)]
        self._batch_ns = [
            spent[cell] / each[BATCHES] if each[BATCHES] else self._row_ns[cell] for cell, each in enumerate(counters)
        ]
        self.ranks = [(len(hosts) > 1, -ns) for hosts, ns in zip(geometry.processes_of, fastest, strict=True)]
        self._is_slow = max(fastest) >= _SLOW_ROW_NS


class ProcessNotifier:
    """Wakes prediction processes for new requests."""

    def __init__(self, arena: Arena, doorbells: Doorbells) -> None:
        self._queues = arena.queues
        self._idle = arena.idle
        self._doorbells = doorbells.processes
        self._processes = arena.geometry.processes_of
        self._leaders = sorted(set(arena.geometry.leaders))
        self._has_replicas = any(len(processes) > 1 for processes in self._processes)
        self._next = [0] * len(self._processes)
        self._finish_times = FinishTimes(arena)

    def ring(self, requests: int, members: Sequence[int] | None = None, *, is_one_batch: bool = False) -> None:
        """Wake as many processes of each member as there is work for, and at least one.

        Idle processes come first, and among them those whose device would finish the work first.

        Args:
            requests: Number of requests that were queued.
            members: The members whose queues received them; None: all.
            is_one_batch: The members' calls are expensive, and one cell of each will take all the requests.
        """
        doorbells = self._doorbells
        if not self._has_replicas and members is None:
            for doorbell in doorbells:
                ring(doorbell)
            return
        idle = self._idle
        rung: set[int] = set()
        members, times = self._leaders if members is None else members, self._finish_times
        compares = self._has_replicas and times.start(has_slow_calls=is_one_batch)
        for member in sorted(members, key=times.ranks.__getitem__) if compares else members:
            processes = self._processes[member]
            waiting = max(1, sum(map(len, self._queues[member])) if requests < len(processes) else len(processes))
            if is_one_batch:
                waiting = 1
            wanted = times.assign(member, waiting) if compares else [p for p in processes if idle[p]][:waiting]
            if not wanted:
                self._next[member] = turn = (self._next[member] + 1) % len(processes)
                wanted = [processes[turn]]
            rung.update(wanted)
        for process in rung:
            ring(doorbells[process])


@dataclass(frozen=True, slots=True)
class _MemberSubset:
    """Precomputed data for one subset of the members."""

    members: tuple[int, ...]
    """The members that the outcome waits for."""
    leading: tuple[int, ...]
    """The members and shadows that have their own queue: unfused ones, and leaders of fused groups."""
    sizes: tuple[int, ...]
    """The distinct segment sizes of those members."""
    requested_status: NDArray[np.uint8]
    """Initial status of the requested rows."""
    other_status: NDArray[np.uint8]
    """Initial status of the other rows: marked as arrived, so that nothing waits for them."""


class SubsetRequests:
    """Collects requests for a subset of the members: cascade stages, and requests from a head pod to a shard.

    Requests of one event loop iteration that go to the same members are sent together.
    """

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._requests = arena.requests.words()
        self._names = [member.name for member in arena.config.members]
        self._sizes = arena.geometry.segments
        self._empty_blobs = [b""] * len(self._names)
        self._subsets: dict[_SubsetNames, _MemberSubset] = {}
        """Cache by member names."""
        self.waiting: dict[tuple[int, _SubsetNames], list[tuple[RowLease, _Ranges | None]]] = {}

    def add(self, lease: RowLease, options: RequestOptions) -> None:
        """Add a request to the next flush."""
        assert options.only is not None
        queue = HIGH if options.priority > 0 else NORMAL
        names = (options.only, options.computed, tuple(lease.shadows))
        self.waiting.setdefault((queue, names), []).append((lease, options.row_ranges))

    def remove(self, lease: RowLease) -> bool:
        """Remove a request; return whether it was pending."""
        for key, requests in self.waiting.items():
            kept = [request for request in requests if request[0] is not lease]
            if len(kept) < len(requests):
                self.waiting[key] = kept
                return True
        return False

    def take(self) -> Iterator[_Batch]:
        """Remove all pending requests and yield them in batches, ready to be queued."""
        taken, self.waiting = self.waiting, {}
        for (queue, names), requests in taken.items():
            if requests:
                subset = self._subsets.get(names) or self._create_subset(names)
                spans = [span for lease, row_ranges in requests for span in self._prepare(lease, row_ranges, subset)]
                by_size = {size: pack_entries(spans, size) for size in subset.sizes}
                blobs = self._empty_blobs.copy()
                for member in subset.leading:
                    blobs[member] = by_size[self._sizes[member]]
                yield queue, subset.leading, [lease for lease, _ in requests], blobs

    def _prepare(
        self, lease: RowLease, row_ranges: _Ranges | None, subset: _MemberSubset
    ) -> Sequence[tuple[int, int, int]]:
        """Mark the rows to wait for; return (slot, first row, rows) for each range."""
        lease.members = subset.members
        status, slot, base, rows = self._arena.status, lease.slot, lease.base, lease.rows
        if row_ranges is None:
            status[:, base : base + rows] = subset.requested_status
            self._requests.remaining[slot] = rows * len(subset.members)
            return ((slot, base, rows),)
        status[:, base : base + rows] = subset.other_status
        for first, count in row_ranges:
            status[:, base + first : base + first + count] = subset.requested_status
        if len(row_ranges) == 1 and row_ranges[0][0] == 0:
            self._requests.row_count[slot] = row_ranges[0][1]  # other processes see a smaller request
        self._requests.remaining[slot] = sum([count for _, count in row_ranges]) * len(subset.members)
        return [(slot, base + first, count) for first, count in row_ranges]

    def _create_subset(self, names: _SubsetNames) -> _MemberSubset:
        if len(self._subsets) == _MAX_CACHED_SUBSETS:
            self._subsets.clear()
        requested, computed, shadows = names
        members = tuple(self._names.index(name) for name in requested)
        leaders = self._arena.geometry.leaders
        leading = tuple(m for m in (*members, *shadows) if leaders[m] == m)
        requested_status = np.full((len(self._names), 1), SKIPPED, np.uint8)
        requested_status[[self._names.index(name) for name in computed]] = ARRIVED
        other_status = requested_status.copy()
        requested_status[[*members, *shadows]] = 0
        other_status[list(members)] = ARRIVED
        subset = _MemberSubset(
            members, leading, tuple({self._sizes[m] for m in leading}), requested_status, other_status
        )
        self._subsets[names] = subset
        return subset
