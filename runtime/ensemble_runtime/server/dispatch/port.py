"""The interface between the gateway and the pipeline: row leases, outcomes, health and counters.

A request's lifecycle: `lease` rows -> fill the inputs -> `submit` -> one outcome -> read the outputs -> `release`.
All calls are made from the gateway's event loop, and none of them blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.shm.unknown_categories import UnknownRows
from ensemble_runtime.util.trace_context import TraceContext


class OutcomeKind(Enum):
    """The kind of a request's outcome."""

    COMPLETE = "complete"
    PARTIAL = "partial"
    MEMBER_FAILED = "member failed"
    TIMED_OUT = "timed out"
    INTERRUPTED = "interrupted"
    """No combiner was running, or the transform workers were killed. Neither a member nor the request is blamed."""
    BAD_ITEM = "bad item"
    """A transform rejected an item, or the item crashed two transform workers."""
    ITEM_TOO_LARGE = "item too large"
    TRANSFORM_FAILED = "transform failed"


@dataclass(frozen=True, slots=True)
class InferenceOutcome:
    """The result of a request. `missing` maps each member that is not in the response to the reason."""

    verdict: OutcomeKind
    missing: dict[str, str]
    used: tuple[str, ...] | None = None
    """For a cascade: the members that processed at least one row."""
    agreement: float | None = None
    """For a cascade under load: the expected fraction of such responses that have the full ensemble's class."""
    unknown_categories: UnknownRows | None = None
    """Added by the gateway, if the request has any."""
    message: str = ""
    """For the verdicts about items and transforms: the cause."""
    item: int | None = None
    """For those verdicts: the index of the item in its request, if it is known."""
    status: int | None = None
    """For a bad item: the HTTP status that a saved function has chosen."""

    @property
    def answered(self) -> bool:
        """Whether the outputs hold a prediction."""
        return self is COMPLETE or self.verdict in (OutcomeKind.COMPLETE, OutcomeKind.PARTIAL)


COMPLETE = InferenceOutcome(OutcomeKind.COMPLETE, {})


@dataclass(frozen=True, slots=True)
class MemberBatch:
    """One batch in which a member processed rows of a request; times are CLOCK_MONOTONIC nanoseconds."""

    member: str
    device: str
    """Name of the device or remote."""
    batch_size: int
    """The cell's maximum batch size."""
    rows: int
    """Rows in the batch, including those of other requests."""
    taken: int
    """Time at which the cell dequeued the batch."""
    began: int
    """Time at which the device started the batch; 0 if it has not finished."""
    ended: int
    """Time at which the batch finished or failed; 0 if it has not."""


class TraceHooks(Protocol):
    """The tracing hooks of one request."""

    context: TraceContext
    """The trace context that is propagated to shards."""

    @property
    def records_batches(self) -> bool:
        """Whether cells record the timing of this request's batches."""

    @property
    def since(self) -> int:
        """Time of the first submission to the members, in CLOCK_MONOTONIC nanoseconds."""

    def sent(self, members: Sequence[str] | None) -> None:
        """Record that the request is being sent to these members; None: all."""

    def settled(self, batches: Sequence[MemberBatch]) -> None:
        """Receive the batch timings. Called once, when no member holds rows, if `records_batches` is set."""


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """Per-request options. Times are seconds from the arrival of the headers; None selects the configured value."""

    priority: int = 0
    """1 goes before 2, and 0, the default, last."""
    timeout: float | None = None
    min_members: int | None = None
    """Quorum: minimum members in a partial response; requires a deadline. 0 accepts any number, even none."""
    deadline: float | None = None
    disagreement: bool = False
    individually: bool = False
    """Whether per-member outputs will be read."""
    age: float = 0.0
    """Seconds between the request's arrival and `submit`, such as the time to receive the body."""
    only: tuple[str, ...] | None = None
    """Send the request to these members only; the combined output is then undefined."""
    row_ranges: tuple[tuple[int, int], ...] | None = None
    """With `only`: the (first, count) ranges of rows to process; None: all."""
    cascade: bool = True
    """Whether early exit is allowed, if the ensemble is a cascade."""
    trace: TraceHooks | None = None
    outputs: tuple[int, ...] | None = None
    """With transforms: the indices of the request signature's outputs that will be read; None: the default ones."""
    computed: tuple[str, ...] = ()
    """With `only`, for a stack: the other members, whose outputs the lease holds. All are combined, and shadows run."""
    request_id: str | None = None
    """With transforms: the client's ID of the request, for warnings about its items."""
    is_background: bool = False
    """Whether the rows are the server's own. Shadow members, statistics and analyses leave them out."""


class OverloadedError(Exception):
    """The bounded queue is full; `retry_after` is in seconds."""

    def __init__(self, message: str, retry_after: float) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class RequestTooLargeError(Exception):
    """The request has more rows than the arena can ever hold."""


class Lease(Protocol):
    """The rows of one request in the arena."""

    rows: int
    settled: bool
    """Whether no cell can write the rows any more. After an outcome, only a settled lease may be submitted again."""

    def input(self, index: int) -> memoryview:
        """Return the writable bytes of an input: all rows, row-major, tightly packed, in the leased shape."""

    def output(self, index: int) -> NDArray[np.generic]:
        """Return a combined output of shape (rows, *shape). The view is valid until `release`."""

    def member_output(self, member: str, index: int) -> NDArray[np.generic]:
        """Return one member's output, in the same shape. The member must not be in `InferenceOutcome.missing`."""

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """Return variance, predictive_entropy, mutual_information and vote_margin per row, if they were requested."""

    def read_unknown_categories(self, *, is_counted: bool) -> UnknownRows:
        """Return the rows with unknown categories. With `is_counted`, `release` adds them to the metric."""


@dataclass(frozen=True, slots=True)
class CellStatus:
    """The state of one cell, with counters since the pipeline started."""

    device: str
    member: str
    batch_size: int
    state: str
    """Starting, Loading, Warming, Ready, or Failed (until the restart backoff ends)."""
    pid: int
    restarts: int
    batches: int
    rows: int
    busy_seconds: float
    errors: int
    observed_device: str
    """The real device: GPU UUID and PCI bus id, or the cores it is pinned to."""
    engines: tuple[str, ...] = ()
    """The engines in use, or only "reference"; none if the cell does not run a model in this pod."""
    demoted_engines: tuple[str, ...] = ()
    verification: str | None = None
    """Verified or Unverified; None without a samples file, or if the cell runs in another pod."""
    decisions: tuple[tuple[str, str], ...] = ()
    """The key and the engines of each result of autotuning that other pods may reuse."""
    speedup: float | None = None
    """In-process: the time of the model's own method over the member's, for the latest calls that have run on both."""


@dataclass(frozen=True, slots=True)
class RemoteStatus:
    """The head pod's view of one shard on another node, with counters since the pipeline started."""

    name: str
    url: str
    connections: int
    """Number of open connections."""
    requests: int
    sent_bytes: int
    received_bytes: int
    lost: int
    """Number of lost connections."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """Agreement between one member's predictions and the ensemble's, since the runtime started."""

    name: str
    rows: int
    """Number of rows compared."""
    agreeing: float | None
    """For class or text outputs: rows with the same argmax or text. Rows with several positions count fractionally."""
    distance_sum: float | None
    """For numeric outputs: the sum over rows of the mean absolute difference."""


@dataclass(frozen=True, slots=True)
class CascadeStatus:
    """Stage and audit counters of a cascade, since the runtime started."""

    stages: tuple[tuple[str, ...], ...]
    reached: tuple[int, ...]
    """Rows that reached each stage."""
    target_agreement: float | None
    """Target fraction of responses with the full ensemble's class; None: all of them."""
    audited: int
    """Rows that were run through all members after the response."""
    agreeing: int
    """Audited rows whose response had the full ensemble's class."""
    widened: float
    """Widening of the thresholds, from 0 (as configured) to 1 (only certain rows exit early)."""
    relaxed: int
    """Requests with rows that exited early because of load."""


@dataclass(frozen=True, slots=True)
class TransformWorkerStatus:
    """The state of one transform worker, with counters since the runtime started."""

    name: str
    """Its role, such as ``transform-1``."""
    ready: bool
    pid: int
    restarts: int
    items: int
    """Items that it has started."""
    rows: int
    """Rows that it has written into the arena."""
    busy_seconds: float
    """CPU time of its processes."""
    errors: int
    """Rejected items and exceptions."""
    merging_stopped: bool = False
    """Whether it runs each request alone, because an item has depended on the other items of its batch."""
    original_calls: int = 0
    """Calls of saved functions that did not fit their member, and ran on the original model."""
    own_calls: int = 0
    """Calls for which the model's own method was chosen, because no engine is faster or valid."""


@dataclass(frozen=True, slots=True)
class Health:
    """The state of the pipeline."""

    ready: bool
    reason: str
    """Empty when ready; otherwise names the members without a cell."""
    cells: tuple[CellStatus, ...]
    processes: dict[str, int]
    """Role -> pid of the pipeline's processes: supervisor, gateway, combiner, fork server."""
    queue_rows: dict[str, int]
    """Queued rows of each member."""
    remotes: tuple[RemoteStatus, ...] = ()
    shadows: tuple[Agreement, ...] = ()
    """Agreement of the shadow members, over all requests."""
    members: tuple[Agreement, ...] = ()
    """Agreement of the other members, over sampled requests."""
    cascade: CascadeStatus | None = None
    in_flight: int = 0
    """Requests that hold a lease, in all gateways."""
    lost_wakeups: int = 0
    """Timed waits that expired with work waiting and no wake-up sent; expected to stay 0."""
    live: bool = True
    """False if the pipeline is not ready and restarting its processes keeps failing."""
    unknown_categories: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """Rows of answered requests that had an unknown category, by member and column."""
    transform_workers: tuple[TransformWorkerStatus, ...] = ()
    calls: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """With `predict`: by member or class of estimators, and by the label of each `CallOutcome` that has occurred."""


L = TypeVar("L", bound=Lease)


class Pipeline(Protocol[L]):
    """The pipeline as the gateway uses it."""

    config: RuntimeConfig
    max_rows: int
    """Maximum rows in one request."""

    @property
    def in_flight(self) -> int:
        """Requests that hold a lease."""

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> L:
        """Allocate rows for a request whose inputs have these shapes (without the batch axis).

        Raises:
            OverloadedError: There is no capacity now.
            RequestTooLargeError: The request can never fit.
        """

    def submit(self, lease: L, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        """Send a filled lease to the members; the event loop calls `done` once, unless the lease is cancelled first."""

    def cancel(self, lease: L) -> None:
        """Release a lease at any time before its outcome; `done` will not be called."""

    def release(self, lease: L) -> None:
        """Release a lease after its outcome; its outputs must not be read any more."""

    def health(self) -> Health:
        """Return the state of every process."""
