"""Request counters in shared memory, summed over all gateways when read, and their recent history."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable
from itertools import pairwise, product
from operator import sub
from time import perf_counter_ns, time
from typing import Any, Literal, NamedTuple

from ensemble_runtime.server.gateway.errors import FailureReason, RequestError
from ensemble_runtime.server.gateway.telemetry.waiting import Waiting
from ensemble_runtime.server.shm.gateway_tables import REQUEST_WORDS, SharedCounters

LATENCY_BOUNDS_SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""Upper bounds of the latency histogram's buckets. A final bucket is unbounded."""
_STEPS = (1, 1.15, 1.31, 1.5, 1.7, 1.95, 2.2, 2.5, 2.75, 3, 3.4, 3.9, 4.4, 5, 5.74, 6.6, 7.58, 8.7)
FINE_BOUNDS_SECONDS = tuple(float(f"{step}e{exponent}") for exponent, step in product(range(-4, 2), _STEPS))
"""The bounds that are counted. They include the histogram's, and are close enough for a quantile within 15%."""
SAMPLE_SECONDS, HISTORY_SECONDS = 5, 300
"""The resolution and the length of the web UI's charts."""

_BOUNDS_NS = tuple(round(bound * 1e9) for bound in FINE_BOUNDS_SECONDS)
_HISTOGRAM_EDGES = (0, *(FINE_BOUNDS_SECONDS.index(bound) + 1 for bound in LATENCY_BOUNDS_SECONDS), None)
"""Each bucket of the histogram is the slice of the fine buckets between two of these."""

_REJECTION_REASONS = {
    401: "unauthenticated",
    403: "forbidden",
    408: "timed_out",
    **dict.fromkeys((413, 414, 431), "too_large"),
    **dict.fromkeys((400, 415, 417, 501, 505), "invalid"),
    **dict.fromkeys((429, 503), "unavailable"),
    499: "aborted",
}
"""The `reason` label of the rejection metric for each HTTP status."""

# Counter layout: scalars, latency buckets, failures by reason, rejections, log results, and missing counts by member.
_ROWS, _PARTIAL, _RECEIVE, _PIPELINE, _ENCODE, _FAILED_NS, _LAST, _COMBINATION, _BUCKETS = range(9)
_FAILED = _BUCKETS + len(FINE_BOUNDS_SECONDS) + 1
_REASONS = {reason: _FAILED + index for index, reason in enumerate(FailureReason)}
_REJECTIONS = {
    labels: _FAILED + len(_REASONS) + index
    for index, labels in enumerate(product(("http", "grpc"), dict.fromkeys(_REJECTION_REASONS.values())))
}
_LOG_RESULTS = ("buffered", "written", "storage_full", "write_failed", "gateway_died", "buffer_full")
"""The states of a sampled request. Each buffered request later reaches one of the next four."""
_LOGGED = {result: max(_REJECTIONS.values()) + 1 + index for index, result in enumerate(_LOG_RESULTS)}
_EXPLAINED = max(_LOGGED.values()) + 1
_MISSING = REQUEST_WORDS
assert _EXPLAINED < _MISSING


class RequestCounters:
    """Request counts of all gateways since the runtime started. Durations are in nanoseconds."""

    __slots__ = ("_member_indices", "_own", "_tally", "_total")

    def __init__(self, members: Iterable[str], tally: SharedCounters | None = None) -> None:
        """`tally` holds the counters of all gateways. None creates private counters."""
        # A failure of the combiner is counted like a missing member named "combination".
        self._member_indices = {"combination": _COMBINATION} | {name: _MISSING + m for m, name in enumerate(members)}
        self._tally = tally or SharedCounters.alone(_MISSING + len(self._member_indices))
        self._own, self._total = self._tally.own, self._tally.total

    def record_success(self, rows: int, started: int, submitted: int, finished: int) -> None:
        """Count a successful request that ends now. Timestamps are from `perf_counter_ns`."""
        now, own = perf_counter_ns(), self._own
        own[_ROWS] += rows
        own[_RECEIVE] += submitted - started
        own[_PIPELINE] += finished - submitted
        own[_ENCODE] += now - finished
        own[_BUCKETS + bisect_left(_BOUNDS_NS, now - started)] += 1
        own[_LAST] = now

    def record_explained(self, records: int) -> None:
        """Count explained records. Their requests stay out of the latency histogram, which alerts and scaling read."""
        self._own[_EXPLAINED] += records

    def record_partial(self) -> None:
        """Count a successful response that lacks some members."""
        self._own[_PARTIAL] += 1

    def record_failure(self, reason: FailureReason, started: int) -> None:
        """Count a failed request that ends now."""
        now, own = perf_counter_ns(), self._own
        own[_REASONS[reason]] += 1
        own[_FAILED_NS] += now - started
        own[_LAST] = now

    def record_rejection(
        self, protocol: Literal["http", "grpc"], error: RequestError, *, is_inference: bool = False
    ) -> None:
        """Count a request or connection that was rejected before inference. An inference request also has failed."""
        if (reason := _REJECTION_REASONS.get(error.status)) is not None:
            self._own[_REJECTIONS[protocol, reason]] += 1
        if is_inference:
            self._own[_REASONS[error.reason]] += 1

    def record_missing(self, members: Iterable[str]) -> None:
        """Count the members that were missing from a request, whether or not it succeeded."""
        for member in members:
            self._own[self._member_indices[member]] += 1

    def record_logged(self, result: str, requests: int) -> None:
        """Count requests that were sampled for the prediction log."""
        self._own[_LOGGED[result]] += requests

    def record_lost_samples(self) -> None:
        """Count the requests that were in the prediction log's buffer when this gateway's predecessor died."""
        buffered, *ended = (self._own[_LOGGED[result]] for result in _LOG_RESULTS[:-1])
        self.record_logged("gateway_died", buffered - sum(ended))

    @property
    def logged(self) -> dict[str, int]:
        """The number of sampled requests that were written, and of those that were dropped, by reason."""
        return {result: self._total(_LOGGED[result]) for result in _LOG_RESULTS[1:]}

    @property
    def succeeded(self) -> int:
        """The number of successful requests."""
        return sum(self.fine_buckets)

    @property
    def explained(self) -> int:
        """The number of explained records."""
        return self._total(_EXPLAINED)

    @property
    def partial(self) -> int:
        """The number of successful requests that lacked some members."""
        return self._total(_PARTIAL)

    @property
    def rows(self) -> int:
        """The rows of successful requests."""
        return self._total(_ROWS)

    @property
    def buckets(self) -> list[int]:
        """Successful requests per latency bucket; see `LATENCY_BOUNDS_SECONDS`."""
        counts = self.fine_buckets
        return [sum(counts[start:end]) for start, end in pairwise(_HISTOGRAM_EDGES)]

    @property
    def fine_buckets(self) -> list[int]:
        """Like `buckets`, for `FINE_BOUNDS_SECONDS`."""
        return [self._total(index) for index in range(_BUCKETS, _FAILED)]

    @property
    def receive_ns(self) -> int:
        """The time that successful requests spent receiving their bodies."""
        return self._total(_RECEIVE)

    @property
    def pipeline_ns(self) -> int:
        """The time that successful requests spent in queues, members and the combiner."""
        return self._total(_PIPELINE)

    @property
    def encode_ns(self) -> int:
        """The time spent encoding successful responses."""
        return self._total(_ENCODE)

    @property
    def request_ns(self) -> int:
        """The total time of successful requests, from headers to response."""
        return self.receive_ns + self.pipeline_ns + self.encode_ns

    @property
    def failed(self) -> dict[FailureReason, int]:
        """The number of failed requests by reason."""
        return {reason: self._total(index) for reason, index in _REASONS.items()}

    @property
    def rejected(self) -> dict[tuple[str, str], int]:
        """The number of rejections by protocol and reason."""
        return {labels: self._total(index) for labels, index in _REJECTIONS.items()}

    @property
    def failed_ns(self) -> int:
        """The total time of failed requests."""
        return self._total(_FAILED_NS)

    @property
    def missing(self) -> dict[str, int]:
        """The number of requests that each member was missing from."""
        counts = {name: self._total(index) for name, index in self._member_indices.items()}
        return {name: count for name, count in counts.items() if count or self._member_indices[name] != _COMBINATION}

    def last_inference_ms(self) -> int:
        """Return when the last request ended, in milliseconds since the epoch, or 0 if there was none."""
        last = self._tally.most(_LAST)
        return round((time() - (perf_counter_ns() - last) / 1e9) * 1e3) if last else 0


class _Sample(NamedTuple):
    time: float
    rows: int
    failed: int
    invalid: int
    buckets: list[int]
    waiting: int


class RequestHistory:
    """Periodic samples of the counters. They cover all gateways, so each gateway reports the same traffic."""

    def __init__(self, counters: RequestCounters) -> None:
        self._counters = counters
        self._samples: deque[_Sample] = deque(maxlen=HISTORY_SECONDS // SAMPLE_SECONDS + 1)
        self._peak_waiting = 0

    def sample(self, now: float, waiting: Waiting) -> None:
        """Record the counters if a sample is due. `now` is a monotonic time in seconds."""
        self._peak_waiting = max(self._peak_waiting, waiting.requests)
        if not self._samples or round(now - self._samples[-1].time) >= SAMPLE_SECONDS:
            self._samples.append(self._read_sample(now, waiting))
            self._peak_waiting = 0

    def get_intervals(self, now: float, waiting: Waiting) -> list[dict[str, Any]]:
        """Return the traffic between the samples, oldest first. The last interval is incomplete, and ends now.

        `age` is that of an interval's end, and `waiting` is the peak of the waiting requests. `invalid` counts the
        failures that their clients have caused, and `latency` the successful requests by bucket.
        """
        intervals = []
        for start, end in pairwise([*self._samples, self._read_sample(now, waiting)]):
            counts = map(sub, end.buckets, start.buckets)
            interval = {
                "age": round(now - end.time, 1),
                "seconds": round(end.time - start.time, 2),
                "rows": end.rows - start.rows,
                "failed": end.failed - start.failed,
                "invalid": end.invalid - start.invalid,
                "waiting": end.waiting,
                "latency": [[bucket, count] for bucket, count in enumerate(counts) if count],
            }
            intervals.append(interval)
        return intervals

    def _read_sample(self, now: float, waiting: Waiting) -> _Sample:
        counters = self._counters
        failed = counters.failed
        invalid = failed[FailureReason.INVALID]
        peak_waiting = max(self._peak_waiting, waiting.requests)
        return _Sample(now, counters.rows, sum(failed.values()), invalid, counters.fine_buckets, peak_waiting)
