"""Batching in a gateway's process: leases rows, sends requests to the members' queues, and reads completions.

Requests that arrive in one turn of the event loop are pushed together, with one doorbell a process.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.fusion import summed_groups
from ensemble_runtime.config.sharding import shard_summed_members
from ensemble_runtime.dispatch.leases import ENDED, UNSENT, WAITING, OutcomeReader, RowAllocator, RowLease, TensorViews
from ensemble_runtime.dispatch.monitoring import (
    AgreementTracker,
    HealthReader,
    RequestTracer,
    queued_rows,
    required_members,
)
from ensemble_runtime.dispatch.port import (
    COMPLETE,
    Health,
    Outcome,
    OverloadedError,
    RequestOptions,
    RequestTooLargeError,
)
from ensemble_runtime.dispatch.sending import QueueSender, SubsetRequests, WorkerNotifier
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import (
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
from ensemble_runtime.shm.doorbells import Doorbells, ring
from ensemble_runtime.shm.rings import ENTRY, pack_entries

log = logging.getLogger(__name__)

_RETRY_AFTER = 1.0
_SWEEPS_PER_DEADLINE = 50
_SAMPLE_SECONDS = 0.25
"""One request in this time is looked at for how far each member agrees with the answer."""
_SHADOW_SHARE = 4
"""A shadow member whose queue holds a quarter of the pipeline is skipped by new requests."""
_DEAD_COMBINER_GRACE = 1.0
"""Seconds after which an expired deadline is sent again: the combiner may have died before it read it."""
_QUORUM_GRACE = 0.05
"""Seconds in which the combiner may still answer for a quorum, where a request's time is over with its deadline."""


class Batcher:
    """The pipeline as the gateway sees it; see `port.Pipeline`."""

    def __init__(self, arena: Arena, doorbells: Doorbells, loop: asyncio.AbstractEventLoop, gateway: int = 0) -> None:
        """For one of the gateways, which hands out rows and slots of its own."""
        self.config: RuntimeConfig = arena.config
        own_rows, own_slots = arena.geometry.own_rows(gateway), arena.geometry.own_slots(gateway)
        self.max_rows = len(own_rows)
        self._arena = arena
        self._doorbell, self._combiners_doorbell = doorbells.gateways[gateway], doorbells.combiner
        self._controls, self._completions = arena.controls[gateway], arena.completions[gateway]
        self._loop = loop
        geometry, config = arena.geometry, arena.config
        self._tensors = TensorViews(arena)
        self._outcomes = OutcomeReader(arena)
        self._traced = RequestTracer(arena)
        self._of_shadows = AgreementTracker(arena, self._tensors, gateway, of_shadows=True)
        self._of_members = AgreementTracker(arena, self._tensors, gateway, of_shadows=False)
        self._compares = len(self._of_shadows) > 0
        """Whether each answer is compared with those of shadow members."""
        self._next_sample = 0.0 if len(self._of_members) > 1 else math.inf
        self._members_here = not config.remotes  # of those on other nodes only a sum is, by default
        self._leases: list[RowLease | None] = [None] * geometry.slots
        orphans = self._adopt(gateway)
        others = [(0, own_rows.start), (own_rows.stop, geometry.rows - own_rows.stop)]
        self._rows = RowAllocator(geometry.rows, [*others, *((lease.base, lease.rows) for lease in orphans)])
        self._slots = [slot for slot in own_slots if self._leases[slot] is None]
        self._held = arena.gateway_tables.held[gateway]
        self._held[0] = len(orphans)
        self._sender = QueueSender.of(arena, gateway)
        self._names = [member.name for member in config.members]
        self._combined = [i for i, member in enumerate(config.members) if not member.shadow]
        self._led = [member for member, leader in enumerate(geometry.leaders) if leader != member]
        """Members whose work another one's cells do, from its queue."""
        self._shadows = frozenset(range(len(self._names))).difference(self._combined)
        self._fixed_inputs = all(spec.fixed for spec in config.inputs)
        self._all_outputs_fixed = all(spec.fixed for spec in config.outputs)
        self._requests = arena.requests.words()
        self._sums = bool(summed_groups(config) or shard_summed_members(config))
        """Whether folds or shards add up members, whose own outputs are then there only where they are wanted."""
        self._segment = min(geometry.segments)
        self._wake = WorkerNotifier(arena, doorbells).ring
        self._pending: list[RowLease] = []
        self._urgent: list[RowLease] = []
        self._partial = SubsetRequests(arena)
        self._timeout = config.serving.timeout_ms / 1000
        quorum = config.serving.quorum
        self._needed = required_members(config)
        self._health = HealthReader(arena, self._needed)
        self._patience = quorum.deadline_ms / 1000 if quorum else math.inf
        # Not numpy's: they are written a word at a time; see `Arena`.
        self._timeouts, self._deadlines = (array("d", [math.inf] * geometry.slots) for _ in range(2))
        self._sweep: asyncio.TimerHandle | None = None
        self._shortest = min(self._timeout, self._patience)
        loop.add_reader(self._doorbell, self._read_completions)

    def _adopt(self, gateway: int) -> list[RowLease]:
        """Leases for the requests of a gateway that died: cells may still write their rows."""
        arena = self._arena
        orphans = []
        for slot in arena.active_slots(gateway).tolist():
            lease = RowLease(self._tensors, slot, *arena.requests.extent(slot), ())
            lease.generation = int(arena.requests.generation[slot])
            lease.state, lease.settled, lease.released = ENDED, False, True
            self._leases[slot] = lease
            orphans.append(lease)
        return orphans

    @property
    def in_flight(self) -> int:
        """See `port.Pipeline.in_flight`."""
        return self._held[0]

    # -- a request's life ---------------------------------------------------------------------------------------------

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> RowLease:
        """See `port.Pipeline.lease`."""
        if rows > self.max_rows:
            raise RequestTooLargeError(f"{rows} rows are more than a request may have, {self.max_rows}")
        if not self._slots:
            raise OverloadedError(f"{self.in_flight} requests are in the pipeline; try again later", _RETRY_AFTER)
        base = self._rows.take(rows)
        if base is None:
            raise OverloadedError(f"no room for {rows} rows: {self._rows.free} are free; try again later", _RETRY_AFTER)
        lease = RowLease(self._tensors, self._slots.pop(), base, rows, shapes)
        self._leases[lease.slot] = lease
        self._held[0] += 1
        return lease

    def submit(self, lease: RowLease, options: RequestOptions, done: Callable[[Outcome], None]) -> None:
        """See `port.Pipeline.submit`."""
        slot, rows = lease.slot, lease.rows
        lease.state = WAITING
        lease.settled = False
        lease.done = done
        requests = self._requests
        if lease.generation != UNSENT:
            # A cascade's next stage. That the last one has settled may still be unread, and is not true of this one;
            # nor must a new combiner resume it while its columns change.
            lease.generation, requests.flags[slot] = UNSENT, 0
        # Before the others: a control about the slot's last request may be on its way, and must not meet this one.
        requests.generation[slot] = 0
        requests.base[slot] = lease.base
        requests.row_count[slot] = rows
        hurried = options.deadline or self._patience < math.inf
        now = self._loop.time()
        if now >= self._next_sample and options.only is None and (self._members_here or options.individually):
            lease.sampled, self._next_sample = True, now + _SAMPLE_SECONDS
        combined = len(self._combined)
        needed = self._needed if options.min_members is None else min(options.min_members, combined)
        requests.flags[slot] = (
            (DISAGREE if options.disagreement else 0)
            | (INDIVIDUAL if options.individually or (self._sums and self._comes_apart(lease, needed)) else 0)
            | (HAS_DEADLINE if hurried else 0)
            | (self._traced.begin(lease, options) if options.trace is not None else 0)
        )
        requests.min_members[slot] = needed
        requests.phase[slot] = OPEN
        requests.remaining[slot] = rows * combined
        requests.shadow_remaining[slot] = rows * len(self._shadows)
        if not self._fixed_inputs:
            for i, shape in enumerate(lease.shapes):
                self._arena.requests.input_shapes[slot, i, : len(shape)] = shape
        if not self._all_outputs_fixed:
            self._arena.requests.output_shapes[slot] = 0
        if options.priority:
            requests.priority[slot] = options.priority
        self._watch(slot, options, now)
        if not self._pending and not self._urgent and not self._partial.waiting:
            self._loop.call_soon(self._flush)
        if options.only is not None:
            self._partial.add(lease, options)
        else:
            (self._urgent if options.priority > 0 else self._pending).append(lease)

    def _comes_apart(self, lease: RowLease, needed: int) -> bool:
        """Whether sums of members are not enough: they are compared, or some may answer without another.

        Of one batch their own answers are there if one of them fails. Of several batches some would only have sums.
        """
        return lease.sampled or (needed < len(self._combined) and lease.rows > self._segment)

    def cancel(self, lease: RowLease) -> None:
        """See `port.Pipeline.cancel`."""
        if lease.state == WAITING:
            for queue in (self._pending, self._urgent):
                if lease in queue:
                    queue.remove(lease)
                    lease.settled = True
            if self._partial.waiting and self._partial.remove(lease):
                lease.settled = True
            self._end(lease)
            if not lease.settled:
                self._requests.flags[lease.slot] |= CANCELLED
                self._control(lease, CANCEL)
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
        return replace(self._health.read(), shadows=self._of_shadows.read(), members=self._of_members.read())

    def _free(self, lease: RowLease) -> None:
        slot = lease.slot
        if lease.answered:
            self._of_shadows.compare(lease)
            if lease.sampled:
                self._of_members.compare(lease)
        if lease.trace is not None:
            self._traced.end(lease)
        self._requests.flags[slot] = 0
        self._leases[slot] = None
        self._rows.give(lease.base, lease.rows)
        self._slots.append(slot)
        self._held[0] -= 1

    def _end(self, lease: RowLease) -> None:
        lease.state = ENDED
        lease.done = None
        self._requests.phase[lease.slot] = RESPONDED
        self._timeouts[lease.slot] = self._deadlines[lease.slot] = math.inf

    # -- out to the members -------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        if self._partial.waiting:
            for queue, asked, leases, blobs in self._partial.take():
                self._sender.send(queue, leases, blobs)
                self._wake(len(leases), asked)
        if not self._pending and not self._urgent:
            return
        for queue, leases in ((NORMAL, self._pending), (HIGH, self._urgent)):
            if leases:
                self._push(queue, leases)
        self._wake(len(self._pending) + len(self._urgent))
        self._pending, self._urgent = [], []

    def _push(self, queue: int, leases: list[RowLease]) -> None:
        arena = self._arena
        if all(lease.rows <= self._segment for lease in leases):
            blob = b"".join([ENTRY.pack(lease.slot, lease.base, lease.rows, 0) for lease in leases])
            blobs = [blob] * len(self._names)
        else:
            requests = [(lease.slot, lease.base, lease.rows) for lease in leases]
            by_size = {size: pack_entries(requests, size) for size in set(arena.geometry.segments)}
            blobs = [by_size[size] for size in arena.geometry.segments]
        for member in self._led:
            blobs[member] = b""
        for first, end in _contiguous_runs(leases):
            arena.status[:, first:end] = 0
        for member in self._shadows:
            if self._overloaded(member):
                self._skip_shadow(member, leases)
                blobs[member] = b""
        self._sender.send(queue, leases, blobs)

    def _overloaded(self, member: int) -> bool:
        """Whether the queue of a shadow member takes too much of the pipeline."""
        entries, rows = sum(map(len, self._arena.queues[member])), queued_rows(self._arena, member)
        return entries * _SHADOW_SHARE > len(self._leases) or rows * _SHADOW_SHARE > self._arena.geometry.rows

    def _skip_shadow(self, member: int, leases: list[RowLease]) -> None:
        """Leave a shadow member out of some requests."""
        for lease in leases:
            self._arena.status[member, lease.base : lease.base + lease.rows] = SKIPPED
            self._requests.shadow_remaining[lease.slot] -= lease.rows

    # -- back from the combiner ---------------------------------------------------------------------------------------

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
                self._answer(lease, verdict)
            elif settled and lease.released:
                self._free(lease)
        # Last: an empty ring tells a new combiner that the request table reflects every completion.
        completions.head += waiting

    def _answer(self, lease: RowLease, verdict: int) -> None:
        done = lease.done
        outcome = COMPLETE if verdict == DONE else self._outcomes.of(lease, verdict)
        self._end(lease)
        lease.answered = (lease.sampled or self._compares) and verdict in (DONE, DONE_PARTIAL)
        if verdict != DONE and not lease.settled:
            # Members that have not begun on it can skip it: the answer does not wait for them.
            self._requests.flags[lease.slot] |= CANCELLED
        try:
            if done is not None:
                done(outcome)
        except Exception:
            log.exception("an answer could not be delivered")
            self.release(lease)

    # -- time ---------------------------------------------------------------------------------------------------------

    def _watch(self, slot: int, options: RequestOptions, now: float) -> None:
        """Set a request's deadlines; one timer checks all of them."""
        arrival = now - options.age
        shortest = timeout = options.timeout or self._timeout
        self._timeouts[slot] = arrival + timeout
        patience = options.deadline or self._patience
        if patience < math.inf:
            shortest = min(patience, timeout)  # at its timeout a quorum still makes an answer
            self._deadlines[slot] = arrival + shortest
        if shortest < self._shortest:
            self._shortest = shortest
            if self._sweep is not None:
                self._sweep.cancel()
                self._sweep = None
        if self._sweep is None:
            self._sweep = self._loop.call_later(self._period(), self._check_deadlines)

    def _period(self) -> float:
        return min(0.05, max(0.001, self._shortest / _SWEEPS_PER_DEADLINE))

    def _check_deadlines(self) -> None:
        self._sweep = None
        self._flush()  # a request must be sent before a control about it
        now = self._loop.time()
        for slot in np.flatnonzero(np.less_equal(self._deadlines, now)).tolist():
            self._deadlines[slot] = now + _DEAD_COMBINER_GRACE
            self._control(self._leases[slot], EXPIRE)
            self._timeouts[slot] = max(self._timeouts[slot], now + _QUORUM_GRACE)
        for slot in np.flatnonzero(np.less_equal(self._timeouts, now)).tolist():
            if (lease := self._leases[slot]) is not None:
                # The gateway decides this itself: the combiner may be dead or busy.
                self._control(lease, CANCEL)
                self._answer(lease, TIMED_OUT)
        if not np.isfinite(self._timeouts).any():
            self._shortest = min(self._timeout, self._patience)
        elif self._sweep is None:
            self._sweep = self._loop.call_later(self._period(), self._check_deadlines)

    def _control(self, lease: RowLease | None, operation: int) -> None:
        controls = self._controls
        # Full only while no combiner runs; deadlines are sent again.
        if lease is not None and len(controls) < len(controls.table):
            controls.push(ENTRY.pack(lease.slot, lease.generation, operation, 0))
            ring(self._combiners_doorbell)


def _contiguous_runs(leases: Sequence[RowLease]) -> Iterator[tuple[int, int]]:
    """The rows of leases, in as few runs (first, end) as follow each other: those that come together mostly do."""
    first = end = leases[0].base
    for lease in leases:
        if lease.base != end:
            yield first, end
            first = lease.base
        end = lease.base + lease.rows
    yield first, end
