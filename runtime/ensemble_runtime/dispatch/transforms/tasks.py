"""The state of the work in the dispatcher: a request is a `Job`, which has `Task`s, whose rows travel in `Chunk`s."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import COMPLETE, Outcome, Pipeline, RequestOptions, Verdict
from ensemble_runtime.dispatch.transforms.leases import ItemLease
from ensemble_runtime.transforms.base import Tensors

BULK_ROWS = 16
"""An item with more rows is a bulk item, which gives way to small ones."""
_LARGE_INPUT_BYTES = 2**21
"""An item with more bytes probably takes long to decode."""


@dataclass(slots=True, eq=False)
class Job:
    """One submitted request, or several that have been merged; see `merging`."""

    lease: ItemLease
    pipeline: Pipeline[RowLease]
    """The row pipeline of the version that was current at submission. All rows of the request use it."""
    options: RequestOptions
    done: Callable[[Outcome], None]
    arrival: float
    """The time of the request's headers, on the event loop's clock."""
    wanted: frozenset[str]
    before_submit: Callable[[RowLease], None]
    tasks: list[Task] = field(default_factory=list)
    """With batched transforms, it is empty until the job starts by itself."""
    unstarted: deque[Task] = field(default_factory=deque)
    """Without batched transforms: the items that wait for a worker."""
    outcome: Outcome = COMPLETE
    """The outcomes of its rows so far, merged."""
    result_bytes: int = 0
    has_sent_rows: bool = False
    timer: asyncio.TimerHandle | None = None
    requests: dict[Job, int] = field(default_factory=dict)
    """For a merged job: its requests that have no outcome yet, each with its first row."""
    merged_job: Job | None = None
    """For a request: the merged job that holds its rows now."""
    runs_alone: bool = False
    """Whether its merged job has failed."""
    records: dict[int, Task] = field(default_factory=dict)
    """For a group: its records that have not ended, by position; see `groups`."""

    def is_due(self, time: float) -> bool:
        """Return whether its timeout ends by some time."""
        timeout = self.options.timeout or self.pipeline.config.serving.timeout_ms / 1000
        return time >= self.arrival + timeout

    @property
    def next_rows(self) -> int:
        """With batched transforms: the rows of its first slice that has no result."""
        lease = self.lease
        return min(lease.task_items, lease.rows - len(lease.results) * lease.task_items)

    def record_outcome(self, outcome: Outcome) -> None:
        """Merge the outcome of some rows. A member that is missing from any row is missing from the response."""
        previous = self.outcome
        if outcome is previous:
            return
        missing = previous.missing | outcome.missing
        used = tuple(dict.fromkeys((*(previous.used or ()), *(outcome.used or ()))))
        agreements = [value for value in (previous.agreement, outcome.agreement) if value is not None]
        self.outcome = replace(
            previous,
            verdict=Verdict.PARTIAL if Verdict.PARTIAL in (previous.verdict, outcome.verdict) else Verdict.COMPLETE,
            missing=missing,
            used=used or None,
            agreement=min(agreements, default=None),
        )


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
    """One item, or all items of a request if the transforms are batched, or a slice of a large table."""

    number: int
    job: Job
    first_item: int
    inputs: Tensors
    """Kept until the end, in case the worker dies."""
    state: TaskState = TaskState.QUEUED
    started_at: float = 0.0
    """The time at which its worker got it, on the event loop's clock."""
    has_crashed: bool = False
    """Whether a worker died while it had this task. The task is then retried alone."""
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
    group: Job | None = None
    """For a record: the group that holds it now."""
    is_group: bool = False
    runs_alone: bool = False
    """Whether it has been started again, and therefore joins no group."""
    uses_originals: bool = False
    """See `ON_ORIGINALS`."""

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
    owners: Sequence[int] = ()
    """See `Offer.owners`."""
    state: ChunkState = ChunkState.FILLING
    missing: Collection[str] = ()
    """The members that are not in its outcome."""
