"""The state of the work in the dispatcher.

A request is a `Job`, which has `Task`s, whose rows travel in `Chunk`s. A `WorkerConnection` holds the started tasks.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import cast

from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, OutcomeKind, Pipeline, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease
from ensemble_runtime.server.shm.transform_channel import Command, FrameDecoder, RecordSource, Reply, encode_frame

BULK_ROWS = 16
"""An item with more rows is a bulk item, which gives way to small ones."""
_LARGE_INPUT_BYTES = 2**21
"""An item with more bytes probably takes long to decode."""
_MAX_UNREAD_BYTES = 2**16
"""A worker can write this much to its socket without blocking."""


@dataclass(slots=True, eq=False)
class Job:
    """One submitted request, or several that have been merged; see `batching`."""

    lease: ItemLease
    pipeline: Pipeline[RowLease]
    """The row pipeline of the version that was current at submission. All rows of the request use it."""
    options: RequestOptions
    done: Callable[[InferenceOutcome], None]
    arrival: float
    """The time of the request's headers, on the event loop's clock."""
    wanted: frozenset[str]
    before_submit: Callable[[RowLease], None]
    tasks: list[Task] = field(default_factory=list)
    """With batched transforms, it is empty until the job starts. Saved record functions have only unfinished ones."""
    unstarted: deque[Task] = field(default_factory=deque)
    """Without batched transforms: the tasks that wait for a worker."""
    outcome: InferenceOutcome = COMPLETE
    """The outcomes of its rows so far, merged."""
    result_bytes: int = 0
    has_sent_rows: bool = False
    requests: dict[Job, int] = field(default_factory=dict)
    """For a merged job: its requests that have no outcome yet, each with its first row."""
    merged_job: Job | None = None
    """For a request: the merged job that holds its rows now."""
    runs_alone: bool = False
    """Whether work that it shared with other requests has failed."""
    records: Sequence[bytes | Tensors] = ()
    """With saved record functions: its records, unless its body is unopened or is a single task."""
    table: Tensors | None = None
    """In place of `records`: their inputs with a batch axis, which cost far less to send than a mapping for each."""
    record_count: int = 0
    """The number of records in `records` or `table`."""
    next_item: int = 0
    """The first of `records` that has no task yet."""
    finished_items: int = 0

    def is_due(self, time: float) -> bool:
        """Return whether its timeout ends by some time."""
        timeout = self.options.timeout or self.pipeline.config.serving.timeout_ms / 1000
        return time >= self.arrival + timeout

    @property
    def next_rows(self) -> int:
        """With batched transforms: the rows of its first slice that has no result."""
        lease = self.lease
        return min(lease.task_items, lease.rows - len(lease.results) * lease.task_items)

    def record_outcome(self, outcome: InferenceOutcome) -> None:
        """Merge the outcome of some rows. A member that is missing from any row is missing from the response."""
        previous = self.outcome
        if outcome is previous:
            return
        missing = previous.missing | outcome.missing
        used = tuple(dict.fromkeys((*(previous.used or ()), *(outcome.used or ()))))
        agreements = [value for value in (previous.agreement, outcome.agreement) if value is not None]
        self.outcome = replace(
            previous,
            verdict=OutcomeKind.PARTIAL
            if OutcomeKind.PARTIAL in (previous.verdict, outcome.verdict)
            else OutcomeKind.COMPLETE,
            missing=missing,
            used=used or None,
            agreement=min(agreements, default=None),
        )


class JobQueue:
    """The jobs that wait for a worker. Those of equal priority take turns, task by task."""

    def __init__(self) -> None:
        self._jobs: dict[int, dict[Job, None]] = {}
        """By priority: an ordered set."""

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits for a worker."""
        return not self._jobs

    def add(self, job: Job) -> None:
        """Queue the unstarted tasks of a job."""
        self._jobs.setdefault(job.options.priority, {})[job] = None

    def add_first(self, job: Job) -> None:
        """Queue a job before all others of its priority."""
        priority = job.options.priority
        self._jobs[priority] = {job: None} | self._jobs.get(priority, {})

    def remove(self, job: Job) -> None:
        """Remove a job, if it is queued."""
        jobs = self._jobs.get(job.options.priority)
        if jobs is None:
            return
        jobs.pop(job, None)
        if not jobs:
            del self._jobs[job.options.priority]

    def __iter__(self) -> Iterator[Job]:
        """Yield the jobs that have unstarted tasks, in the order in which they are served."""
        for priority in self._list_priorities():
            yield from self._jobs[priority]

    def count_jobs(self) -> int:
        """Return the number of the queued jobs."""
        return sum(map(len, self._jobs.values()))

    def _list_priorities(self) -> list[int]:
        return sorted(self._jobs, key=lambda priority: (priority == 0, priority))


class TaskState(Enum):
    """The progress of a task."""

    QUEUED = auto()
    """It waits for a worker, or for memory."""
    SPLITTING = auto()
    """A worker has it, and has offered no row yet."""
    STREAMING = auto()
    """Its rows are on their way."""
    ENDED = auto()
    """It has a result or was abandoned. Its worker may not have confirmed that yet."""


@dataclass(slots=True, eq=False)
class Task:
    """One item, or all items of a request if the transforms are batched, or a slice of a request."""

    number: int
    job: Job
    first_item: int
    inputs: Tensors = field(default_factory=dict)
    """Kept until the end, in case the worker dies."""
    source: RecordSource = None
    count: int = 1
    """With saved record functions: its records in place of `inputs`, and their number."""
    worker: WorkerConnection | None = None
    """The worker that holds it."""
    state: TaskState = TaskState.QUEUED
    has_crashed: bool = False
    """Whether a worker died while it had this task. The task then gets a worker to itself."""
    was_killed: bool = False
    """Whether the worker of its first retry was killed from outside."""
    memory_bytes: int | None = None
    """With a memory budget: a worker's estimate of its peak memory, once there is one."""
    expected_rows: int = 1
    progress: float = 0.0
    chunks: deque[Chunk] = field(default_factory=deque)
    """Oldest first."""
    row_signals: list[Tensors] = field(default_factory=list)
    """With `postprocess`: the members' disagreement on each predicted chunk, if the request asks for it."""
    drop_timer: asyncio.TimerHandle | None = None
    """Runs from its abandonment until its worker confirms that."""
    deadline: float = math.inf
    """With a web app: the time by which the next piece of the response must arrive, once the task runs."""

    def send(self, command: Command) -> None:
        """Send a command to the worker that holds it."""
        assert self.worker is not None
        self.worker.send(command)

    @property
    def is_predicting(self) -> bool:
        """Whether the members have some of its rows."""
        return any(chunk.state is ChunkState.PREDICTING for chunk in self.chunks)

    @property
    def rows_in_flight(self) -> int:
        """The rows that it holds in the arena."""
        return sum(chunk.lease.rows for chunk in self.chunks)

    @property
    def has_large_inputs(self) -> bool:
        """Whether its split probably takes long."""
        return sum(values.nbytes for values in self.inputs.values()) > _LARGE_INPUT_BYTES

    @property
    def is_bulk(self) -> bool:
        """Whether it is known to have many rows."""
        return self.expected_rows > BULK_ROWS


class ChunkState(Enum):
    """The progress of a chunk."""

    FILLING = auto()
    """The worker may be writing its rows, so they must not be reused."""
    PREDICTING = auto()
    PREDICTED = auto()
    """It waits for the task's earlier chunks, because outputs are merged in a reproducible order."""
    MERGING = auto()


@dataclass(slots=True, eq=False)
class Chunk:
    """Consecutive rows of a task, in one lease of the row pipeline."""

    task: Task
    lease: RowLease
    member: str | None
    """The only member that predicts them; None for all."""
    needs_members: bool = False
    """See `Offer.needs_members`."""
    only: tuple[str, ...] | None = None
    """See `Offer.only`."""
    owners: Sequence[tuple[int, int]] = ()
    """See `Offer.owners`."""
    hands_over: bool = False
    """See `Offer.hands_over`."""
    state: ChunkState = ChunkState.FILLING
    missing: Collection[str] = ()
    """The members that are not in its outcome."""


class WorkerConnection(asyncio.Protocol):
    """The connection to one process of a transform worker."""

    _transport: asyncio.Transport

    def __init__(
        self,
        worker: int,
        pid: int,
        on_reply: Callable[[WorkerConnection, Reply], None],
        on_lost: Callable[[WorkerConnection], None],
    ) -> None:
        self.worker = worker
        self.pid = pid
        self.tasks: dict[int, Task] = {}
        """The tasks whose end the worker has not reported, by number."""
        self.is_lost = False
        self.watched_task = 0
        self.running_since = 0.0
        """With saved record functions: the task that it has begun last, and about when."""
        self.replied_at = -math.inf
        """With a web app: the time of its latest reply."""
        self.has_revoked_tasks = False
        """Whether it is stuck in such a task, so that it gets no others."""
        self.has_failed_call = False
        """Whether it has not confirmed a `CallFailed` yet."""
        self._on_reply = on_reply
        self._on_lost = on_lost
        self._decoder = FrameDecoder()
        self._outbox: list[Command] = []
        self._reply_bytes = 0
        """The mean size of the latest replies, or 0 if none has arrived since the last pause."""
        self._is_paused = False

    @property
    def is_busy(self) -> bool:
        """Whether it has tasks, or is known to be blocked without any."""
        return bool(self.tasks) or self.has_revoked_tasks

    @property
    def is_preprocessing(self) -> bool:
        """Whether it has a task that has offered no row yet, or an abandoned one that may still be running."""
        return any(task.state is not TaskState.STREAMING for task in self.tasks.values())

    @property
    def is_retrying(self) -> bool:
        """Whether it has a task during which another worker has died."""
        return any(task.has_crashed for task in self.tasks.values())

    def count_tasks(self) -> int:
        """Return the number of its tasks."""
        return len(self.tasks)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`."""
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        replies = self._decoder.feed(data)
        self._reply_bytes = len(data) // len(replies) if replies else 0
        for reply in replies:
            self._on_reply(self, cast(Reply, reply))

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        self.is_lost = True
        self._on_lost(self)

    def abort(self) -> None:
        """Close the connection of a process that has exited, unless its last replies may be unread."""
        if not self._is_paused:
            self._transport.abort()

    def try_pausing(self) -> bool:
        """Leave further replies in the socket until `resume`, if the latest ones show that they will fit."""
        if not 0 < self._reply_bytes * len(self.tasks) <= _MAX_UNREAD_BYTES:
            return False
        self._reply_bytes = 0
        self._is_paused = True
        self._transport.pause_reading()
        return True

    def resume(self) -> None:
        """Read replies again."""
        self._is_paused = False
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def send(self, command: Command) -> None:
        """Add a command to the next `flush`."""
        self._outbox.append(command)

    def flush(self) -> None:
        """Write the commands as one frame."""
        if self._outbox and not self._transport.is_closing():
            self._transport.writelines(encode_frame(self._outbox))
        self._outbox = []
