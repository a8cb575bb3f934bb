"""Counters of both lanes and all gateways: plain words, read at each scrape."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from time import perf_counter_ns, time

from ensemble_runtime.gateway.errors import FailureReason
from ensemble_runtime.shm.gateway_tables import REQUEST_WORDS, SharedCounters

LATENCY_BOUNDS_SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""Upper bounds of the latency histogram's buckets, all but the last, which has none."""

_BOUNDS_NS = tuple(round(bound * 1e9) for bound in LATENCY_BOUNDS_SECONDS)

# Where things are counted: successful requests by their time, from `_BUCKETS` on, failures by their reason, and the
# requests that a member was missing from.
_ROWS, _PARTIAL, _RECEIVE, _PIPELINE, _ENCODE, _FAILED_NS, _LAST, _COMBINATION, _BUCKETS = range(9)
_FAILED = _BUCKETS + len(LATENCY_BOUNDS_SECONDS) + 1
_REASONS = {reason: _FAILED + index for index, reason in enumerate(FailureReason)}
_MISSING = REQUEST_WORDS
assert _FAILED + len(FailureReason) <= _MISSING


class RequestCounters:
    """Requests since the runtime started, at all of its gateways. Durations are in nanoseconds."""

    __slots__ = ("_member_indices", "_own", "_tally", "_total")

    def __init__(self, members: Iterable[str], tally: SharedCounters | None = None) -> None:
        """`tally`: that of all gateways; None: there is but this one."""
        # Where members have answered and their combination failed, that is what was missing.
        self._member_indices = {"combination": _COMBINATION} | {name: _MISSING + m for m, name in enumerate(members)}
        self._tally = tally or SharedCounters.alone(_MISSING + len(self._member_indices))
        self._own, self._total = self._tally.own, self._tally.total

    def record_success(self, rows: int, started: int, submitted: int, finished: int) -> None:
        """Count a request that is answered now; times are of `perf_counter_ns`."""
        now, own = perf_counter_ns(), self._own
        own[_ROWS] += rows
        own[_RECEIVE] += submitted - started
        own[_PIPELINE] += finished - submitted
        own[_ENCODE] += now - finished
        own[_BUCKETS + bisect_left(_BOUNDS_NS, now - started)] += 1
        own[_LAST] = now

    def record_partial(self) -> None:
        """One of those has an answer without all members."""
        self._own[_PARTIAL] += 1

    def record_failure(self, reason: FailureReason, started: int) -> None:
        """Count a request that ends now without a prediction."""
        now, own = perf_counter_ns(), self._own
        own[_REASONS[reason]] += 1
        own[_FAILED_NS] += now - started
        own[_LAST] = now

    def lacked(self, members: Iterable[str]) -> None:
        """Count the members that were missing from an answer or a failed request."""
        for member in members:
            self._own[self._member_indices[member]] += 1

    @property
    def succeeded(self) -> int:
        """Requests answered with a prediction."""
        return sum(self.buckets)

    @property
    def partial(self) -> int:
        """Those of them that were answered without all members."""
        return self._total(_PARTIAL)

    @property
    def rows(self) -> int:
        """Their rows."""
        return self._total(_ROWS)

    @property
    def buckets(self) -> list[int]:
        """Them by their time; bounds as in `LATENCY_BOUNDS_SECONDS`."""
        return [self._total(index) for index in range(_BUCKETS, _FAILED)]

    @property
    def receive_ns(self) -> int:
        """Time of their bodies' way into the arena."""
        return self._total(_RECEIVE)

    @property
    def pipeline_ns(self) -> int:
        """Then of their way through queues, members and combination."""
        return self._total(_PIPELINE)

    @property
    def encode_ns(self) -> int:
        """Then until the answer was written."""
        return self._total(_ENCODE)

    @property
    def request_ns(self) -> int:
        """All of these, from their head to their answer."""
        return self.receive_ns + self.pipeline_ns + self.encode_ns

    @property
    def failed(self) -> dict[FailureReason, int]:
        """Requests without a prediction, by reason."""
        return {reason: self._total(index) for reason, index in _REASONS.items()}

    @property
    def failed_ns(self) -> int:
        """Their time."""
        return self._total(_FAILED_NS)

    @property
    def missing(self) -> dict[str, int]:
        """By member, the requests that it was missing from."""
        counts = {name: self._total(index) for name, index in self._member_indices.items()}
        return {name: count for name, count in counts.items() if count or self._member_indices[name] != _COMBINATION}

    def last_inference_ms(self) -> int:
        """When the last request ended, in milliseconds since the epoch; 0 if there was none."""
        last = self._tally.most(_LAST)
        return round((time() - (perf_counter_ns() - last) / 1e9) * 1e3) if last else 0
