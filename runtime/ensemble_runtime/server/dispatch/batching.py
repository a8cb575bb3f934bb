"""Dynamic batching in a gateway process: leases rows, queues requests for the members, and reads completions.

Requests that arrive in one iteration of the event loop are queued together, with one wake-up per process.
"""

from __future__ import annotations

import asyncio
import logging
import os
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from math import inf

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sharding import shard_summed_members
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.server.dispatch.collector import CollectionLimits, HeldRequests, MemberLimits
from ensemble_runtime.server.dispatch.leases import (
    ENDED,
    UNSENT,
    WAITING,
    RowAllocator,
    RowLease,
    TensorViews,
    read_outcome,
)
from ensemble_runtime.server.dispatch.monitoring import (
    AgreementTracker,
    HealthReader,
    begin_trace,
    queued_rows,
    read_batches,
    required_members,
)
from ensemble_runtime.server.dispatch.overtaking import LARGE_REQUEST_ROWS, Overtaking
from ensemble_runtime.server.dispatch.port import (
    COMPLETE,
    Health,
    InferenceOutcome,
    OverloadedError,
    RequestOptions,
    RequestTooLargeError,
)
from ensemble_runtime.server.dispatch.sending import LockingQueueSender, ProcessNotifier, QueueSender, SubsetRequests
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
    CANCEL,
    CANCELLED,
    DISAGREE,
    DONE,
    DONE_PARTIAL,
    EXPIRE,
    HAS_DEADLINE,
    HIGH,
    INDIVIDUAL,
    NO_VERDICT,
    NORMAL,
    OPEN,
    RESPONDED,
    SKIPPED,
    TIMED_OUT,
)
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.rings import ENTRY, pack_entries
from ensemble_runtime.server.shm.versions import LiveVersion

logger = logging.getLogger(__name__)

_RETRY_AFTER = 1.0
_SWEEPS_PER_DEADLINE = 50
_SAMPLE_SECONDS = 0.25
"""Interval at which a request is sampled to measure each member's agreement with the ensemble."""
_SAMPLE_BYTES_PER_SECOND = 2**24
"""A sample of summed members also copies their own outputs, so its interval grows with their size."""
_SHADOW_SHARE = 4
"""A shadow member whose queue holds a quarter of the pipeline is skipped by new requests."""
_DEAD_COMBINER_GRACE = 1.0
"""Seconds after which an expired deadline is sent again, in case the combiner died before reading it."""
_QUORUM_GRACE = 0.05
"""Seconds that the combiner gets to produce a quorum response when the timeout and the deadline coincide."""


class VersionedPipeline:
    """A `port.Pipeline` whose requests run under one version of the configuration; see `Batcher.at`."""

    def __init__(self, batcher: Batcher, arena: Arena, version: LiveVersion, gateway: int) -> None:
        self.arena = arena = arena.at(version)
        self.version = version
        self.config = config = version.config
        self.max_rows = batcher.max_rows
        self.lease, self.cancel, self.release = batcher.lease, batcher.cancel, batcher.release
        self.submit = partial(batcher.submit_to, self)
        self.shadows = tuple(i for i, member in enumerate(config.members) if member.shadow)
        self.combined = len(config.members) - len(self.shadows)
        self.flags = INDIVIDUAL if any(set(self.shadows) & set(group) for group in summed_groups(config)) else 0
        """The flags of every request. A fused group with a shadow must write each member's output."""
        self.needed = required_members(config)
        self.timeout = config.serving.timeout_ms / 1000
        self.quorum_deadline = config.serving.quorum.deadline_ms / 1000 if config.serving.quorum else inf
        self.shadow_agreement = AgreementTracker(arena, gateway, shadows=True)
        self.member_agreement = AgreementTracker(arena, gateway, shadows=False)
        self._health = HealthReader(arena, self.needed)
        self._held = arena.gateway_tables.held[gateway]

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self._held[0]

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        return replace(self._health.read(), shadows=self.shadow_agreement.read(), members=self.member_agreement.read())


class Batcher:
    """The `port.Pipeline` implementation over the shared-memory arena."""

    def __init__(self, arena: Arena, doorbells: Doorbells, loop: asyncio.AbstractEventLoop, gateway: int = 0) -> None:
        """Attach to the arena as gateway number `gateway`, which owns a range of rows and slots."""
        self.config: RuntimeConfig = arena.config
        own_rows, own_slots = arena.geometry.own_rows(gateway), arena.geometry.own_slots(gateway)
        self.max_rows = len(own_rows)
        self._arena = arena
        self._doorbell, self._combiners_doorbell = doorbells.gateways[gateway], doorbells.combiner
        self._controls, self._completions = arena.controls[gateway], arena.completions[gateway]
        self._loop = loop
        geometry, config = arena.geometry, arena.config
        self._tensors = TensorViews(arena)
        self._gateway = gateway
        self._unknown_categories = arena.gateway_tables.unknown_categories
        self._has_categories = self._unknown_categories.is_used
        if self._has_categories[0]:  # a gateway that died may have left some
            self._unknown_categories.clear(own_rows.start, len(own_rows))
        self._next_sample = 0.0
        self._all_local = not config.remotes  # remote members return only their sum by default
        self._leases: list[RowLease | None] = [None] * geometry.slots
        orphans = self._adopt_orphans(gateway)
        others = [(0, own_rows.start), (own_rows.stop, geometry.rows - own_rows.stop)]
        self._rows = RowAllocator(geometry.rows, [*others, *((lease.base, lease.rows) for lease in orphans)])
        self._slots = [slot for slot in own_slots if self._leases[slot] is None]
        self._held = arena.gateway_tables.held[gateway]
        self._held[0] = len(orphans)
        self._sender = QueueSender(arena) if geometry.gateways == 1 else LockingQueueSender(arena, gateway)
        self._names = [member.name for member in config.members]
        self._followers = [member for member, leader in enumerate(geometry.leaders) if leader != member]
        """Members of a fused group that are served from the queue of the group's leader."""
        self._fixed_inputs = all(spec.fixed for spec in config.inputs)
        self._all_outputs_fixed = all(spec.fixed for spec in config.outputs)
        self._has_variable_shapes = not (self._fixed_inputs and self._all_outputs_fixed)
        self._requests = arena.requests.words()
        self._sums = bool(summed_groups(config) or shard_summed_members(config))
        """Whether fused groups or shards sum their members, so that per-member outputs exist only on request."""
        self._sample_row_bytes = len(config.members) * sum(geometry.output_strides) if self._sums else 0
        self._segment = min(geometry.segments)
        self._wake = ProcessNotifier(arena, doorbells).ring
        self._pending: list[RowLease] = []
        self._priority: list[RowLease] = []
        self._background: dict[RowLease, int] = {}
        """The server's own requests, each with the queue that it goes to."""
        self._subsets = SubsetRequests(arena)
        self._overtaking = Overtaking()
        self._member_limits = MemberLimits(arena)
        self._held_requests: HeldRequests | None = None
        self._pipelines: dict[int, VersionedPipeline] = {}
        self.current = self.at(arena.versions.read().current)
        """The pipeline of the version that serves clients."""
        # Not numpy arrays, because they are written one word at a time; see `Arena`.
        self._timeouts, self._deadlines = (array("d", [inf] * geometry.slots) for _ in range(2))
        self._sweep: asyncio.TimerHandle | None = None
        self._shortest = inf
        loop.add_reader(self._doorbell, self._read_completions)

    def _adopt_orphans(self, gateway: int) -> list[RowLease]:
        """Create leases for the requests of a gateway that died, because cells may still write their rows."""
        arena = self._arena
        orphans = []
        for slot in arena.active_slots(gateway).tolist():
            lease = RowLease(self._tensors, slot, *arena.requests.extent(slot), ())
            lease.generation = int(arena.requests.generation[slot])
            lease.version = arena.versions.read().live.get(int(arena.requests.version[slot]))
            lease.state, lease.settled, lease.released = ENDED, False, True
            self._leases[slot] = lease
            orphans.append(lease)
        return orphans

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self._held[0]

    def at(self, version: LiveVersion) -> VersionedPipeline:
        """Return the pipeline of a published version. Nothing may be submitted to it once the version is retired."""
        if version.number not in self._pipelines:
            self._pipelines[version.number] = VersionedPipeline(self, self._arena, version, self._gateway)
        return self._pipelines[version.number]

    def drop_versions(self, numbers: Collection[int]) -> bool:
        """Forget these versions if no request of theirs holds a lease, and return whether that is so."""
        if any(lease and lease.version and lease.version.number in numbers for lease in self._leases):
            return False
        self._pipelines = {number: each for number, each in self._pipelines.items() if number not in numbers}
        return True

    # -- request lifecycle ---------------------------------------------------------------------------------------------

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> RowLease:
        """See `port.Pipeline.lease`."""
        if rows > self.max_rows:
            raise RequestTooLargeError(f"{rows} rows exceed the limit per request of {self.max_rows}")
        if not self._slots:
            raise OverloadedError(f"{self.in_flight} requests are in the pipeline; try again later", _RETRY_AFTER)
        base = self._rows.take(rows)
        if base is None:
            raise OverloadedError(
                f"the queue is full: {rows} rows are needed, {self._rows.free} are free; try again later", _RETRY_AFTER
            )
        lease = RowLease(self._tensors, self._slots.pop(), base, rows, shapes)
        self._leases[lease.slot] = lease
        self._held[0] += 1
        return lease

    def submit(self, lease: RowLease, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        self.submit_to(self.current, lease, options, done)

    def submit_to(
        self,
        pipeline: VersionedPipeline,
        lease: RowLease,
        options: RequestOptions,
        done: Callable[[InferenceOutcome], None],
    ) -> None:
        """Submit a request under the version of `pipeline`."""
        slot, rows = lease.slot, lease.rows
        lease.version, lease.shadows = pipeline.version, pipeline.shadows
        lease.state = WAITING
        lease.settled = False
        lease.done = done
        requests = self._requests
        if lease.generation != UNSENT:
            # This is the next stage of a cascade. An unread completion of the previous stage must not match it, and a
            # restarted combiner must not resume the request while its columns change.
            lease.generation, requests.flags[slot] = UNSENT, 0
        # Reset first: a control message for the slot's previous request may be in transit.
        requests.generation[slot] = 0
        requests.version[slot] = pipeline.version.number
        requests.base[slot] = lease.base
        requests.row_count[slot] = rows
        has_deadline = options.deadline or pipeline.quorum_deadline < inf
        now = self._loop.time()
        if now >= self._next_sample and self._can_sample(options):
            lease.sampled = len(pipeline.member_agreement) > 1
            self._next_sample = now + max(_SAMPLE_SECONDS, rows * self._sample_row_bytes / _SAMPLE_BYTES_PER_SECOND)
        combined = pipeline.combined
        needed = pipeline.needed if options.min_members is None else min(options.min_members, combined)
        flags = pipeline.flags
        if options.disagreement:
            flags |= DISAGREE
        if options.individually or (self._sums and self._needs_member_outputs(lease, combined - needed)):
            flags |= INDIVIDUAL
        if has_deadline:
            flags |= HAS_DEADLINE
        if options.trace is not None:
            flags |= begin_trace(self._arena, lease, options)
        requests.flags[slot] = flags
        requests.min_members[slot] = needed
        requests.phase[slot] = OPEN
        requests.remaining[slot] = rows * combined
        requests.shadow_remaining[slot] = rows * len(lease.shadows)
        if self._has_variable_shapes:
            self._write_shapes(lease)
        if rows >= LARGE_REQUEST_ROWS or self._overtaking.allowances:
            options = self._overtaking.assign_priority(lease, options)
        if options.priority:
            requests.priority[slot] = options.priority
        self._set_deadlines(pipeline, slot, options, now)
        self._add_request(lease, options)

    def _add_request(self, lease: RowLease, options: RequestOptions) -> None:
        """Add a request to those that the next flush queues."""
        if not self._pending and not self._priority and not self._subsets.waiting:
            self._loop.call_soon(self._flush)
        if options.is_background:
            self._add_background_request(lease, options)
        elif options.only is not None:
            self._add_subset_request(lease, options)
        else:
            (self._priority if options.priority > 0 else self._pending).append(lease)

    def _add_background_request(self, lease: RowLease, options: RequestOptions) -> None:
        """Add rows that no member is compared on. They are queued after the other requests of this iteration."""
        lease.is_background = True
        if options.only is None:
            self._background[lease] = HIGH if options.priority else NORMAL
        else:
            self._add_subset_request(lease, options)

    def _add_subset_request(self, lease: RowLease, options: RequestOptions) -> None:
        """Add a request for some members. Shadows join it only if it has a combined output to compare them with."""
        if lease.shadows:
            joining = lease.shadows if options.computed and not options.is_background else ()
            lease.shadows = [member for member in joining if not self._is_overloaded(member)]
            self._requests.shadow_remaining[lease.slot] = lease.rows * len(lease.shadows)
        self._subsets.add(lease, options)

    def _can_sample(self, options: RequestOptions) -> bool:
        """Return whether the output of every member of a request will be in the arena, for the agreement metrics."""
        has_all_members = options.only is None or bool(options.computed)
        return has_all_members and (self._all_local or options.individually) and not options.is_background

    def _write_shapes(self, lease: RowLease) -> None:
        """Publish the shapes of a request's inputs, and clear those of the slot's previous outputs."""
        requests = self._arena.requests
        if not self._fixed_inputs:
            for i, shape in enumerate(lease.shapes):
                requests.input_shapes[lease.slot, i, : len(shape)] = shape
        if not self._all_outputs_fixed:
            requests.output_shapes[lease.slot] = 0

    def _needs_member_outputs(self, lease: RowLease, optional: int) -> bool:
        """Return whether per-member outputs are needed: the request is sampled, or a quorum may exclude a member.

        A batch writes per-member outputs when a member fails, but a request's other batches would hold only sums.
        """
        return lease.sampled or (optional > 0 and lease.rows > self._segment)

    def cancel(self, lease: RowLease) -> None:
        """See `port.Pipeline.cancel`."""
        if lease.state == WAITING:
            for queue in (self._pending, self._priority):
                if lease in queue:
                    queue.remove(lease)
                    lease.settled = True
            if self._background.pop(lease, None) is not None:
                lease.settled = True
            if self._subsets.waiting and self._subsets.remove(lease):
                lease.settled = True
            if self._held_requests is not None and lease in self._held_requests:
                lease.settled = True
            self._end(lease)
            if not lease.settled:
                self._requests.flags[lease.slot] |= CANCELLED
                self._send_control(lease, CANCEL)
        self.release(lease)

    def release(self, lease: RowLease) -> None:
        """See `port.Pipeline.release`."""
        if lease.released:
            return
        lease.released = True
        if lease.settled:
            self._free(lease)

    def health(self) -> Health:
        """See `port.Pipeline.health`."""
        return self.current.health()

    def _free(self, lease: RowLease) -> None:
        slot = lease.slot
        if lease.answered and lease.version is not None:
            pipeline = self.at(lease.version)
            pipeline.shadow_agreement.compare(lease)
            if lease.sampled:
                pipeline.member_agreement.compare(lease)
        if lease.on_free is not None:
            lease.on_free(lease)
        if lease.trace is not None and lease.trace.records_batches:
            lease.trace.settled(read_batches(self._arena, lease, lease.trace.since))
        if self._has_categories[0]:  # counted only now, when the shadow members have finished too
            gateway = self._gateway if lease.counts_unknown_categories else None
            self._unknown_categories.clear(lease.base, lease.rows, gateway)
        self._requests.flags[slot] = 0
        self._leases[slot] = None
        self._rows.give(lease.base, lease.rows)
        self._slots.append(slot)
        self._held[0] -= 1

    def _end(self, lease: RowLease) -> None:
        lease.state = ENDED
        lease.done = None
        self._requests.phase[lease.slot] = RESPONDED
        self._timeouts[lease.slot] = self._deadlines[lease.slot] = inf
        if self._held_requests is not None:
            self._held_requests.record_end(lease)

    # -- sending to the members ----------------------------------------------------------------------------------------

    def _flush(self) -> None:
        if self._subsets.waiting:
            for queue, members, leases, blobs in self._subsets.take():
                self._sender.send(queue, leases, blobs)
                self._wake(len(leases), members)
        limits = self._member_limits.read(self._loop.time())
        if limits is not None and self._pending:
            self._collect_pending(limits)
        if self._pending or self._priority:
            for queue, leases in ((NORMAL, self._pending), (HIGH, self._priority)):
                if leases:
                    self._push(queue, leases)
            self._wake(len(self._pending) + len(self._priority))
            self._pending, self._priority = [], []
        while self._background:
            lease = next(iter(self._background))
            self._push(self._background.pop(lease), [lease])  # one at a time, because their versions may differ
            self._wake(1)

    def _collect_pending(self, limits: CollectionLimits) -> None:
        """Send the pending requests in few batches, because the members' calls are expensive."""
        leases, self._pending = self._pending, []
        has_deadline = any(self._deadlines[lease.slot] < inf for lease in leases)
        if self._member_limits.apply_before_transforms or has_deadline:
            self._send_batch(leases)
            return
        if self._held_requests is None:
            self._held_requests = HeldRequests(self._loop, limits, self._send_batch)
        self._held_requests.collector.limits = limits
        self._held_requests.add(leases)

    def _send_batch(self, leases: list[RowLease]) -> None:
        for _, same_version in groupby(leases, key=lambda lease: id(lease.version)):  # their shadows may differ
            self._push(NORMAL, list(same_version))
        limits = self._member_limits.read(self._loop.time())
        is_small = limits is not None and sum(lease.rows for lease in leases) < limits.large_batch_rows
        self._wake(len(leases), is_one_batch=is_small)

    def _push(self, queue: int, leases: list[RowLease]) -> None:
        arena = self._arena
        if all(lease.rows <= self._segment for lease in leases):
            blob = b"".join([ENTRY.pack(lease.slot, lease.base, lease.rows, 0) for lease in leases])
            blobs = [blob] * len(self._names)
        else:
            requests = [(lease.slot, lease.base, lease.rows) for lease in leases]
            by_size = {size: pack_entries(requests, size) for size in set(arena.geometry.segments)}
            blobs = [by_size[size] for size in arena.geometry.segments]
        for member in self._followers:
            blobs[member] = b""
        for first, end in _contiguous_runs(leases):
            arena.status[:, first:end] = 0
        for member in leases[0].shadows:
            is_alone = arena.geometry.leaders.count(member) == 1  # a leader's queue serves its whole group
            is_skipped = leases[0].is_background or self._is_overloaded(member)
            if is_alone and is_skipped and all(member in lease.shadows for lease in leases):
                self._skip_shadow(member, leases)
                blobs[member] = b""
        self._sender.send(queue, leases, blobs)

    def _is_overloaded(self, member: int) -> bool:
        """Return whether a shadow member's queue holds too much of the pipeline's capacity."""
        entries, rows = sum(map(len, self._arena.queues[member])), queued_rows(self._arena, member)
        return entries * _SHADOW_SHARE > len(self._leases) or rows * _SHADOW_SHARE > self._arena.geometry.rows

    def _skip_shadow(self, member: int, leases: list[RowLease]) -> None:
        """Leave a shadow member out of some requests."""
        for lease in leases:
            self._arena.status[member, lease.base : lease.base + lease.rows] = SKIPPED
            self._requests.shadow_remaining[lease.slot] -= lease.rows

    # -- completions from the combiner ---------------------------------------------------------------------------------

    def _read_completions(self) -> None:
        try:
            os.read(self._doorbell, 8)
        except BlockingIOError:
            return
        completions = self._completions
        waiting = len(completions)
        for slot, generation, verdict, settled in completions.peek(waiting).tolist():
            lease = self._leases[slot]
            if lease is None or lease.generation != generation:
                continue
            if settled:
                lease.settled = True
            if verdict != NO_VERDICT and lease.state == WAITING:
                self._complete(lease, verdict)
            elif settled and lease.released:
                self._free(lease)
        # Last: an empty ring shows a new combiner that the request table reflects every completion.
        completions.head += waiting

    def _complete(self, lease: RowLease, verdict: int) -> None:
        done = lease.done
        assert lease.version is not None
        outcome = COMPLETE if verdict == DONE else read_outcome(self.at(lease.version).arena, lease, verdict)
        self._end(lease)
        if lease.sampled or lease.shadows:
            lease.answered = verdict in (DONE, DONE_PARTIAL) and not lease.is_background
        if verdict != DONE and not lease.settled:
            # Members that have not started the request can skip it: the response does not wait for them.
            self._requests.flags[lease.slot] |= CANCELLED
        try:
            if done is not None:
                done(outcome)
        except Exception:
            logger.exception("a response could not be delivered")
            self.release(lease)

    # -- deadlines -----------------------------------------------------------------------------------------------------

    def _set_deadlines(self, pipeline: VersionedPipeline, slot: int, options: RequestOptions, now: float) -> None:
        """Set a request's deadlines; one timer checks all of them."""
        arrival = now - options.age
        shortest = timeout = options.timeout or pipeline.timeout
        self._timeouts[slot] = arrival + timeout
        deadline = options.deadline or pipeline.quorum_deadline
        if deadline < inf:
            shortest = min(deadline, timeout)  # a quorum can still respond at the timeout
            self._deadlines[slot] = arrival + shortest
        if shortest < self._shortest:
            self._shortest = shortest
            if self._sweep is not None:
                self._sweep.cancel()
                self._sweep = None
        if self._sweep is None:
            self._sweep = self._loop.call_later(self._sweep_period(), self._check_deadlines)

    def _sweep_period(self) -> float:
        return min(0.05, max(0.001, self._shortest / _SWEEPS_PER_DEADLINE))

    def _check_deadlines(self) -> None:
        self._sweep = None
        self._flush()  # a request must be queued before any control message about it
        now = self._loop.time()
        for slot in np.flatnonzero(np.less_equal(self._deadlines, now)).tolist():
            self._deadlines[slot] = now + _DEAD_COMBINER_GRACE
            self._send_control(self._leases[slot], EXPIRE)
            self._timeouts[slot] = max(self._timeouts[slot], now + _QUORUM_GRACE)
        for slot in np.flatnonzero(np.less_equal(self._timeouts, now)).tolist():
            if (lease := self._leases[slot]) is not None:
                # The gateway enforces the timeout itself, because the combiner may be dead or busy.
                self._send_control(lease, CANCEL)
                self._complete(lease, TIMED_OUT)
        if not np.isfinite(self._timeouts).any():
            self._shortest = min(self.current.timeout, self.current.quorum_deadline)
        elif self._sweep is None:
            self._sweep = self._loop.call_later(self._sweep_period(), self._check_deadlines)

    def _send_control(self, lease: RowLease | None, operation: int) -> None:
        if lease is not None and self._held_requests is not None and lease in self._held_requests:
            self._held_requests.send_all()  # a request must be queued before any control message about it
        controls = self._controls
        # The ring fills only while no combiner runs; expired deadlines are sent again.
        if lease is not None and len(controls) < len(controls.table):
            controls.push(ENTRY.pack(lease.slot, lease.generation, operation, 0))
            ring(self._combiners_doorbell)


def _contiguous_runs(leases: Sequence[RowLease]) -> Iterator[tuple[int, int]]:
    """Yield the rows of the leases as contiguous (first, end) ranges."""
    first = end = leases[0].base
    for lease in leases:
        if lease.base != end:
            yield first, end
            first = lease.base
        end = lease.base + lease.rows
    yield first, end
