"""The interface between gateway and pipeline: leases of rows, outcomes, health and counters.

A request's life: `lease` rows -> fill its inputs -> `submit` -> one outcome -> read its outputs -> `release`.
All calls are made from one thread, the gateway's event loop, and none of them blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.util.trace_context import TraceContext


class Verdict(Enum):
    """How a request ended."""

    COMPLETE = "complete"
    PARTIAL = "partial"
    MEMBER_FAILED = "member failed"
    TIMED_OUT = "timed out"
    INTERRUPTED = "interrupted"
    """The time was over while no combiner ran: no member is to blame."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a request ended. `missing` maps each member that is not in the answer to the reason."""

    verdict: Verdict
    missing: dict[str, str]
    used: tuple[str, ...] | None = None
    """Of a cascade: the members that were asked for one of the rows at least."""
    agreement: float | None = None
    """Of a cascade under load: the share of such answers that have the whole ensemble's class."""

    @property
    def answered(self) -> bool:
        """Whether the outputs hold an answer."""
        return self.verdict in (Verdict.COMPLETE, Verdict.PARTIAL)


COMPLETE = Outcome(Verdict.COMPLETE, {})


@dataclass(frozen=True, slots=True)
class MemberBatch:
    """A batch in which a member had rows of a request; times are CLOCK_MONOTONIC nanoseconds."""

    member: str
    device: str
    """Or the remote."""
    batch_size: int
    """The most rows that its cell takes."""
    rows: int
    """Of the batch, those of other requests included."""
    taken: int
    """When the cell took it out of the queue."""
    began: int
    """When the device was free for it; 0: it has not come back."""
    ended: int
    """When its rows were there, or had failed; 0 as well."""


class Trace(Protocol):
    """A request that belongs to a trace."""

    context: TraceContext
    """What shards are told."""
    records_batches: bool
    """Whether it is to be known when members had its rows."""

    @property
    def since(self) -> int:
        """When it was sent to members first, in CLOCK_MONOTONIC nanoseconds."""

    def sent(self, members: Sequence[str] | None) -> None:
        """It goes to these members now; None: to all."""

    def settled(self, batches: Sequence[MemberBatch]) -> None:
        """No member has rows of it any more; called once, where it is followed and was sent."""


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """What a request asks for. Times are in seconds from its arrival, its head's; None: as the configuration says."""

    priority: int = 0
    """1 goes before 2, and 0, the default, last."""
    timeout: float | None = None
    min_members: int | None = None
    """Quorum: fewest members of a partial answer; needs a deadline. 0: whoever is there then, and be it nobody."""
    deadline: float | None = None
    disagreement: bool = False
    individually: bool = False
    """Whether members' own outputs will be read."""
    age: float = 0.0
    """Seconds from the request's arrival to `submit`: what its body took, where that counts."""
    only: tuple[str, ...] | None = None
    """The members that are asked; the combined output then means nothing."""
    row_ranges: tuple[tuple[int, int], ...] | None = None
    """With `only`: first and number of the rows that are asked for; None: all."""
    cascade: bool = True
    """Whether members need not be asked that cannot change the answer, where the ensemble is a cascade."""
    trace: Trace | None = None


class OverloadedError(Exception):
    """The bounded queue has no room; `retry_after` is in seconds."""

    def __init__(self, message: str, retry_after: float) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class RequestTooLargeError(Exception):
    """The request has more rows than the arena can ever hold."""


class Lease(Protocol):
    """The rows of one request in the arena."""

    rows: int

    def input(self, index: int) -> memoryview:
        """Writable bytes of an input: all rows, row-major, tightly packed, of the shape that was leased."""

    def output(self, index: int) -> NDArray[np.generic]:
        """Combined output, shape (rows, *shape); a view that holds until `release`."""

    def member_output(self, member: str, index: int) -> NDArray[np.generic]:
        """One member's own output, the same shape; only members that are not in `Outcome.missing`."""

    def disagreement(self) -> dict[str, NDArray[np.float32]]:
        """Per row: variance, predictive_entropy, mutual_information, vote_margin; if the options asked for it."""


@dataclass(frozen=True, slots=True)
class CellStatus:
    """One worker as the supervisor sees it, with counters since the pipeline started."""

    device: str
    member: str
    batch_size: int
    state: str
    """Starting, Loading, Warming, Ready, Failed (given up until its back-off ends)."""
    pid: int
    restarts: int
    batches: int
    rows: int
    busy_seconds: float
    errors: int
    observed_device: str
    """The real device: GPU UUID and PCI bus id, or the cores it is pinned to."""


@dataclass(frozen=True, slots=True)
class RemoteStatus:
    """One shard on another node as its head sees it, with counters since the pipeline started."""

    name: str
    url: str
    connections: int
    """Open ones."""
    requests: int
    sent_bytes: int
    received_bytes: int
    lost: int
    """Lost connections."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """How one member's predictions compare with the answers, since the runtime started."""

    name: str
    rows: int
    """Answered rows that were compared."""
    agreeing: float | None
    """Rows with the same likeliest class as the answer, or the same text, if the first output holds such; for rows of
    several, a share."""
    distance_sum: float | None
    """If it holds plain numbers: each row's mean distance from the answer, added up."""


@dataclass(frozen=True, slots=True)
class CascadeStatus:
    """How far rows go in a cascade, and whether its answers are the whole ensemble's, since the runtime started."""

    stages: tuple[tuple[str, ...], ...]
    reached: tuple[int, ...]
    """Rows that came to each stage."""
    target_agreement: float | None
    """The share of answers that are to have the whole ensemble's class; None: all of them."""
    audited: int
    """Rows that all members have seen after the answer."""
    agreeing: int
    """Those whose answer had the class that all of them give."""
    widened: float
    """How far the thresholds have moved to where every class is certain, from 0 to 1."""
    relaxed: int
    """Requests with rows that stopped early because others waited for room."""


@dataclass(frozen=True, slots=True)
class Health:
    """The state of the pipeline."""

    ready: bool
    reason: str
    """Empty when ready; else which members have no worker."""
    cells: tuple[CellStatus, ...]
    processes: dict[str, int]
    """Role -> pid of the pipeline's processes: supervisor, gateway, combiner, fork server."""
    queue_rows: dict[str, int]
    """Rows that wait for each member."""
    remotes: tuple[RemoteStatus, ...] = ()
    shadows: tuple[Agreement, ...] = ()
    """Of the shadows, by every request."""
    members: tuple[Agreement, ...] = ()
    """Of the others, by a few requests."""
    cascade: CascadeStatus | None = None
    in_flight: int = 0
    """Requests that hold a lease, of all gateways."""


L = TypeVar("L", bound=Lease)


class Pipeline(Protocol[L]):
    """The pipeline as the gateway uses it."""

    config: RuntimeConfig
    max_rows: int
    """Most rows of one request."""

    @property
    def in_flight(self) -> int:
        """Requests that hold a lease."""

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> L:
        """Take rows for a request whose inputs have these shapes (without the batch axis).

        Raises:
            OverloadedError: no room now.
            RequestTooLargeError: no room ever.
        """

    def submit(self, lease: L, options: RequestOptions, done: Callable[[Outcome], None]) -> None:
        """Send a filled lease to the members; the event loop calls `done` once, unless the lease is cancelled first."""

    def cancel(self, lease: L) -> None:
        """Give a lease back at any time before its outcome; `done` will not be called."""

    def release(self, lease: L) -> None:
        """Give a lease back after its outcome; its outputs must not be read any more."""

    def health(self) -> Health:
        """The state of every process."""
