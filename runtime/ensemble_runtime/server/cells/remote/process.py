"""The head pod's process for one remote: sends queued rows to the shard and stores its outputs in the arena.

To the rest of the pipeline it is a prediction process. Each connection has a cell for every member, so several batches
can be in flight, each in its own cells' in-flight logs. Members that run only on this shard are sent together, so their
inputs travel once; so are the members of a fused group.

A batch whose connection is lost is retried once on a new one. If that fails, the shard's members fail immediately until
it is back, so that no request waits for a node that may never return. A shard that responds to the new connection
with status 503 is not lost: it is overloaded or restarts a process, so the batch is retried until the request timeout.
"""

from __future__ import annotations

import logging
import os
import select
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from ensemble_runtime.errors import ManifestError
from ensemble_runtime.server.cells.remote.client import (
    ConnectionLostError,
    RowAccess,
    ShardConnection,
    ShardJob,
    ShardRequestBuilder,
)
from ensemble_runtime.server.cells.remote.wire import (
    SHARD_INFER_PATH,
    InvalidResponseError,
    ShardResponse,
    read_authorization,
    reason_to_code,
)
from ensemble_runtime.server.cells.runner import BatchTimeRecorder
from ensemble_runtime.server.cells.unknown_categories import list_rows
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import (
    ARRIVED,
    BAD_SHAPE,
    BATCHES,
    BUSY_NANOSECONDS,
    CANCELLED,
    CODE,
    ERRORS,
    FAILED,
    FIRST_ROW,
    HIGH,
    LOADING,
    LOST_CONNECTIONS,
    MEMBER_SHIFT,
    READY,
    RECEIVED_BYTES,
    REPORTED,
    REQUESTS,
    ROW_COUNT,
    ROWS,
    SENT_BYTES,
    SKIPPED,
    SLOT,
    UNREACHABLE,
)
from ensemble_runtime.server.shm.doorbells import Doorbells, ring
from ensemble_runtime.server.shm.member_queue import MemberLock, QueueConsumer, clear_journal
from ensemble_runtime.server.shm.rings import Entries, Ring, entry_rows, peek_by_priority

logger = logging.getLogger(__name__)
_MIN_BACKOFF, _MAX_BACKOFF = 0.05, 1.0
_OVERLOAD_RETRY_SECONDS = 0.02
"""Seconds before a request to an overloaded shard is retried."""
_UNAVAILABLE = 503
_WARM_UP_SECONDS = 5.0
_ABSENT_SECONDS = 10.0
"""Seconds after which a shard that neither serves nor reports that it is starting counts as failed."""


class ConnectionConsumer(QueueConsumer):
    """A queue consumer for one connection, which takes the same entries for all members that are sent together."""

    @property
    def ring(self) -> Ring:
        """The connection's report ring."""
        return self._reports

    def begin_report(self) -> None:
        """Record in the journal where the report will go; the ring's tail then shows whether it was pushed."""
        self._journal.words[REPORTED] = self._reports.tail + 1

    def clear(self) -> None:
        """Mark the journal as empty."""
        clear_journal(self._journal)

    def take_exactly(self, wanted: Entries) -> bool:
        """Take exactly these entries if they are next in the queue; return whether they were."""
        priorities = self._arena.requests.priority
        with self._lock:
            for index, queue in enumerate(self._rings):
                if waiting := len(queue):
                    urgent = index == HIGH
                    first = peek_by_priority(queue, priorities, len(wanted)) if urgent else queue.peek(waiting)
                    if not np.array_equal(first[: len(wanted)], wanted):
                        return False
                    if urgent:
                        self._claim_priority(queue, wanted)
                    else:
                        self._claim(index, queue, len(wanted))
                    return True
        return False


def report_together(taken: Mapping[ConnectionConsumer, Entries]) -> None:
    """Report on all entries in flight of one connection's cells atomically."""
    named = []
    for consumer, entries in taken.items():
        entries[:, CODE] |= np.uint32(consumer.member << MEMBER_SHIFT)
        named.append(entries)
    reports = next(iter(taken)).ring
    for consumer in taken:
        consumer.begin_report()
    reports.push(np.concatenate(named).tobytes())
    for consumer in taken:
        consumer.clear()


def run_remote(arena: Arena, doorbells: Doorbells, process: int) -> int:
    """Run one of the geometry's processes for its remote; does not return."""
    remote = RemoteProcess(arena, doorbells, process)
    while True:
        remote.step()


@dataclass(slots=True)
class _Connection:
    """One connection, and its jobs in flight."""

    cells: dict[int, int]
    """The connection's cell for each member."""
    consumers: dict[int, ConnectionConsumer]
    times: dict[int, BatchTimeRecorder]
    """The recorder of each member, if tracing is enabled."""
    link: ShardConnection | None = None
    taken: dict[int, Entries] = field(default_factory=dict)
    """Each member's in-flight entries; the last column receives the report code."""
    jobs: deque[ShardJob] = field(default_factory=deque)
    """Jobs of the batch; the first has been sent."""
    retried: bool = False
    """Whether the first job is being retried after a lost connection."""
    is_confirmed: bool = False
    """Whether the shard has sent anything but status 503 on this link."""
    since: float = 0.0
    """Time at which the batch was taken."""
    retry_at: float = 0.0
    """Time at which to retry an overloaded shard; 0 while a response is pending."""


class RemoteProcess:
    """Manages the connections to one remote."""

    def __init__(self, arena: Arena, doorbells: Doorbells, process: int) -> None:
        config, cells = arena.config, arena.geometry.processes[process]
        name = config.cells[cells[0]].device
        index = next(i for i, remote in enumerate(config.remotes) if remote.name == name)
        self._arena = arena
        self._process = process
        self._doorbell = doorbells.descriptor(process)
        self._combiner = doorbells.combiner
        self._remote = remote = config.remotes[index]
        self._counters = arena.remotes[index]
        self._names = [member.name for member in config.members]
        self._rows = RowAccess(arena)
        self._requests = ShardRequestBuilder(arena, self._rows)
        width = len(cells) // remote.connections
        self._connections = [self._connection(cells[i : i + width]) for i in range(0, len(cells), width)]
        self._members = tuple(self._connections[0].cells)
        self._sent_with: dict[int, list[int]] = {}
        """For each member with a queue, the members served from it: itself, or its whole fused group."""
        for member in self._members:
            self._sent_with.setdefault(arena.geometry.leaders[member], []).append(member)
        self._together = [m for m in self._sent_with if self._other_cells(m) == []]
        self._backoff = _MIN_BACKOFF
        self._connect_at = 0.0
        self._last_error = ""
        self._grace = min(_ABSENT_SECONDS, config.serving.startup_timeout_ms / 1000 / 2)  # within the startup timeout
        self._grace_ends = time.monotonic() + self._grace
        arena.observed[process].set(remote.url)
        for connection in self._connections:
            for cell in connection.cells.values():
                arena.state[cell] = LOADING

    @property
    def _timeout(self) -> float:
        return self._arena.versions.read().current.config.serving.timeout_ms / 1000

    def step(self) -> None:
        """Open missing connections, send queued rows, and sleep until something happens."""
        if time.monotonic() >= self._connect_at:
            self._connect_all()
        for connection in self._connections:
            if connection.link is not None and not connection.jobs:
                self._send_waiting(connection)
        if all(connection.link is None for connection in self._connections):
            self._fail_waiting()
        self._wait()

    def _connection(self, cells: Sequence[int]) -> _Connection:
        consumers = [ConnectionConsumer(self._arena, cell) for cell in cells]
        members = [consumer.member for consumer in consumers]
        times = [BatchTimeRecorder.of(self._arena, cell) for cell in cells]
        return _Connection(
            dict(zip(members, cells, strict=True)),
            dict(zip(members, consumers, strict=True)),
            {member: found for member, found in zip(members, times, strict=True) if found is not None},
        )

    def _other_cells(self, member: int) -> list[int]:
        """Return the member's cells that are not on this remote."""
        config = self._arena.config
        return [c for c in self._arena.geometry.cells_of[member] if config.cells[c].device != self._remote.name]

    # -- requests ------------------------------------------------------------------------------------------------------

    def _send_waiting(self, connection: _Connection) -> None:
        """Take and send a batch of the member with the largest backlog, together with the members that share it."""
        waiting = [m for m in self._sent_with if connection.consumers[m].waiting()]
        if not waiting:
            return
        leader = max(waiting, key=lambda m: connection.consumers[m].waiting_rows())
        count = connection.consumers[leader].take()
        if not count:
            return
        entries = connection.consumers[leader].entries(count)
        followers = [m for m in self._together if m != leader] if leader in self._together else []
        queues = (leader, *(m for m in followers if connection.consumers[m].take_exactly(entries)))
        members = tuple(member for m in queues for member in self._sent_with[m])
        connection.since = time.monotonic()
        cancelled = (self._arena.requests.flags[entries[:, SLOT]] & CANCELLED) != 0
        connection.jobs.extend(
            self._requests.job(members, batch) for batch in self._rows.group_by_shape(entries[~cancelled])
        )
        entries = entries.copy()
        entries[:, CODE] = np.where(cancelled, SKIPPED, ARRIVED)
        connection.taken = {member: entries.copy() for member in members}
        for member in connection.times.keys() & connection.taken:
            connection.times[member].taken(entries.ravel().tolist())
        self._send_next(connection)

    def _send_next(self, connection: _Connection) -> None:
        """Send the next job, or report when there is none."""
        connection.retried = False
        if connection.jobs:
            self._send(connection)
        else:
            self._report(connection)

    def _send(self, connection: _Connection) -> None:
        assert connection.link is not None
        job = connection.jobs[0]
        connection.retry_at = 0.0
        try:
            sent = connection.link.send(self._requests.encode_request(job), self._rows.gather(job.batch), job.headers)
        except ConnectionLostError as error:
            self._handle_disconnect(connection, str(error))
            return
        self._counters[REQUESTS] += 1
        self._counters[SENT_BYTES] += sent

    # -- responses -----------------------------------------------------------------------------------------------------

    def _receive(self, connection: _Connection) -> None:
        """Handle a readable connection: a response, or the peer's close."""
        assert connection.link is not None
        if not connection.jobs or connection.retry_at:
            self._handle_disconnect(connection, "the connection was closed")
            return
        try:
            reply = connection.link.receive()
        except ConnectionLostError as error:
            self._handle_disconnect(connection, str(error))
            return
        self._counters[RECEIVED_BYTES] += connection.link.received
        if reply.status == _UNAVAILABLE and time.monotonic() - connection.since < self._timeout:
            connection.retry_at = time.monotonic() + _OVERLOAD_RETRY_SECONDS
            return
        if reply.status == _UNAVAILABLE and not connection.is_confirmed:
            connection.retried = True
            self._handle_disconnect(connection, f"unavailable for {self._timeout:g} s")
            return
        connection.is_confirmed = True
        job = connection.jobs.popleft()
        try:
            self._store(connection, job, self._requests.decode_response(job, reply))
        except (InvalidResponseError, ConnectionLostError) as error:
            self._fail(connection, job, self._format_error(str(error)))
        self._send_next(connection)

    def _store(self, connection: _Connection, job: ShardJob, response: ShardResponse) -> None:
        failed = [m for m in job.members if self._names[m] in response.missing]
        for member in job.individual:
            if member not in failed:
                misfits = self._rows.put(member, job.batch, response.outputs[self._names[member]])
                if misfits.any():
                    self._mark(connection, member, job.batch[misfits], BAD_SHAPE, "rows of one request differ in shape")
        if response.partial:
            summed = [m for m in job.members if m in self._requests.shares and m not in failed]
            self._rows.put_partial(summed, job.batch, response.partial, self._requests.neutral)
        self._store_unknown_categories(job, response)
        if not failed:
            return
        if len(job.batch) > 1:
            # Retry each request alone, so that only the faulty ones fail.
            single = (job.batch[i : i + 1] for i in range(len(job.batch)))
            connection.jobs.extend(self._requests.job(tuple(failed), entry) for entry in single)
            return
        for member in failed:
            reason = response.missing[self._names[member]]
            self._mark(connection, member, job.batch, reason_to_code(reason), self._format_error(reason))

    def _store_unknown_categories(self, job: ShardJob, response: ShardResponse) -> None:
        table = self._arena.gateway_tables.unknown_categories
        for (member, column), positions in response.unknown_categories.items():
            if member in (self._names[m] for m in job.members):
                table.mark(member, column, list_rows(entry_rows(job.batch))[positions])

    def _fail(self, connection: _Connection, job: ShardJob, detail: str) -> None:
        for member in job.members:
            self._mark(connection, member, job.batch, UNREACHABLE, detail)

    def _mark(self, connection: _Connection, member: int, batch: Entries, code: int, detail: str) -> None:
        cell, entries = connection.cells[member], connection.taken[member]
        entries[np.isin(entries[:, FIRST_ROW], batch[:, FIRST_ROW]), CODE] = code
        self._arena.counters[cell][ERRORS] += len(batch)
        self._arena.errors[cell].set(detail)

    def _report(self, connection: _Connection) -> None:
        took = int((time.monotonic() - connection.since) * 1e9)
        for member, entries in connection.taken.items():
            if member in connection.times:
                connection.times[member].done(entries.ravel().tolist(), took)
            counters = self._arena.counters[connection.cells[member]]
            counters[BATCHES] += 1
            counters[ROWS] += entries[:, ROW_COUNT].sum()
            counters[BUSY_NANOSECONDS] += took
        report_together({connection.consumers[member]: entries for member, entries in connection.taken.items()})
        connection.taken = {}
        ring(self._combiner)
        connection.consumers[self._members[0]].mark_announced()

    # -- connections --------------------------------------------------------------------------------------------------

    def _connect_all(self) -> None:
        """Open all closed connections; after a failure, retry with exponential backoff."""
        self._connect_at = float("inf")
        for connection in self._connections:
            if connection.link is None and not self._connect(connection):
                self._connect_at = time.monotonic() + self._backoff
                self._backoff = min(_MAX_BACKOFF, 2 * self._backoff)
                return
        self._backoff = _MIN_BACKOFF

    def _connect(self, connection: _Connection, *, accepts_unavailable: bool = False) -> bool:
        """Open a connection and verify the shard with a warm-up request; return whether that succeeded."""
        link = None
        try:
            link = ShardConnection(
                self._remote.url, read_authorization(self._remote.token_file), SHARD_INFER_PATH, _WARM_UP_SECONDS
            )
            connection.is_confirmed = self._warm_up(link, accepts_unavailable=accepts_unavailable)
            link.set_timeout(self._timeout)
        except (ConnectionLostError, InvalidResponseError, ManifestError) as error:
            if link is not None:
                link.close()
            for closed in (other for other in self._connections if other.link is None):
                self._set_state(closed, self._format_error(str(error)))
            return False
        connection.link = link
        self._set_state(connection, "")
        return True

    def _warm_up(self, link: ShardConnection, *, accepts_unavailable: bool) -> bool:
        """Send one synthetic row to all members, and return whether the shard has computed it."""
        json, rows = self._requests.sample(self._members)
        link.send(json, rows)
        reply = link.receive()
        if reply.status == _UNAVAILABLE:  # overloaded, or still loading its models
            self._grace_ends = time.monotonic() + self._grace
            if accepts_unavailable:
                return False
        response = self._requests.read(self._members, None, 1, reply)
        if response.missing:
            raise ConnectionLostError("; ".join(f"{member} {reason}" for member, reason in response.missing.items()))
        return True

    def _set_state(self, connection: _Connection, error: str) -> None:
        """Write the state of a connection's cells."""
        arena = self._arena
        for member, cell in connection.cells.items():
            arena.errors[cell].set(error)
            with MemberLock(arena, member, cell):  # the supervisor drains the queues of members without a cell
                if not error:
                    arena.state[cell] = READY
                elif arena.state[cell] == READY or time.monotonic() > self._grace_ends:
                    arena.state[cell] = FAILED
                elif arena.starting[0]:
                    arena.state[cell] = LOADING
        if error != self._last_error:
            self._last_error = error
            fields = {"remote": self._remote.name, "url": self._remote.url}
            if error:
                logger.warning("shard unreachable", extra={**fields, "error": error})
            else:
                logger.info("shard connected", extra=fields)

    def _handle_disconnect(self, connection: _Connection, reason: str) -> None:
        """Handle a lost connection: reconnect, and retry the in-flight job once."""
        assert connection.link is not None
        connection.link.close()
        connection.link = None
        connected = self._connect(connection, accepts_unavailable=connection.is_confirmed)
        if connection.jobs or not connected:  # a shard closes idle connections, which is not a loss
            self._counters[LOST_CONNECTIONS] += 1
        if connected and not (connection.jobs and connection.retried):
            if connection.jobs:
                connection.retried = True
                self._send(connection)
            return
        self._connect_at = time.monotonic()
        if connection.jobs:
            for job in connection.jobs:
                self._fail(connection, job, self._last_error or self._format_error(reason))
            connection.jobs.clear()
            self._report(connection)

    def _fail_waiting(self) -> None:
        """Fail queued entries while there is no connection: the shard may never return."""
        connection = self._connections[0]
        arena = self._arena
        lost = [m for m in self._sent_with if not any(arena.state[cell] == READY for cell in self._other_cells(m))]
        while True:
            taken = {}
            for lost_member in lost:
                consumer = connection.consumers[lost_member]
                if count := consumer.take():
                    for member in self._sent_with[lost_member]:
                        taken[member] = consumer.entries(count)
            if not taken:
                return
            for member, entries in taken.items():
                entries[:, CODE] = UNREACHABLE
                arena.counters[connection.cells[member]][ERRORS] += len(entries)
            report_together({connection.consumers[member]: entries for member, entries in taken.items()})
            ring(self._combiner)

    def _format_error(self, error: str) -> str:
        return f"shard '{self._remote.name}' at {self._remote.url}: {error}"

    # -- sleep --------------------------------------------------------------------------------------------------------

    def _wait(self) -> None:
        """Wait for new work, a response or the next deadline, and handle responses and deadlines."""
        poll, now = select.poll(), time.monotonic()
        poll.register(self._doorbell, select.POLLIN)
        connections, due = {}, [self._connect_at]
        for connection in self._connections:
            if connection.link is not None:
                poll.register(connection.link.fileno(), select.POLLIN)
                connections[connection.link.fileno()] = connection
                if connection.jobs:
                    due.append(connection.retry_at or connection.since + self._timeout)
        free = any(not connection.jobs for connection in connections.values())
        self._arena.idle[self._process] = int(free)
        if free and any(consumer.waiting() for consumer in self._connections[0].consumers.values()):
            return
        rest = min(due) - now
        for fd, _ in poll.poll(None if rest == float("inf") else max(0.0, rest) * 1000):
            if fd == self._doorbell:
                os.read(fd, 8)
            else:
                self._receive(connections[fd])
        now = time.monotonic()
        for connection in connections.values():
            if connection.link is not None and connection.jobs:
                if connection.retry_at and now >= connection.retry_at:
                    self._send(connection)
                elif not connection.retry_at and now - connection.since > self._timeout:
                    connection.retried = True  # a retry would take just as long
                    self._handle_disconnect(connection, f"no response within {self._timeout:g} s")
