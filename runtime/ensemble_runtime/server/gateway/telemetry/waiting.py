"""The requests whose clients wait for a response.

Counters and latencies cover only the requests that have ended, so they look healthy during a hang. A request therefore
stays in a set while it lives. Each gateway measures its set once a second, and publishes the result for the others.
"""

from __future__ import annotations

from time import monotonic_ns, perf_counter_ns
from typing import NamedTuple, Protocol

from ensemble_runtime.server.shm.gateway_tables import GatewayTables

_COUNT, _OLDEST_NS = range(2)


class OpenRequest(Protocol):
    """The interface that `WaitingRequests` needs from a request."""

    @property
    def waiting_since(self) -> int | None:
        """The `perf_counter_ns` of its arrival. It is None while the client uploads, or already gets its response."""


class Waiting(NamedTuple):
    """The waiting requests of all gateways."""

    requests: int
    oldest_seconds: float


class WaitingRequests:
    """One gateway's view of the waiting requests."""

    def __init__(self, tables: GatewayTables, gateway: int) -> None:
        self.open: set[OpenRequest] = set()
        """A request adds itself when it arrives, and removes itself when it ends."""
        self._areas = tables.waiting
        self._own = tables.waiting[gateway]
        self._heartbeats = tables.heartbeats

    def measure(self) -> Waiting:
        """Publish this gateway's waiting requests, and return those of all gateways."""
        arrivals = [request.waiting_since for request in self.open]
        waiting = [arrival for arrival in arrivals if arrival is not None]
        now = perf_counter_ns()
        self._own[_COUNT] = len(waiting)
        self._own[_OLDEST_NS] = now - min(waiting, default=now)
        count = sum(area[_COUNT] for area in self._areas)
        return Waiting(count, round(max(area[_OLDEST_NS] for area in self._areas) / 1e9, 3))

    def measure_blocked_seconds(self) -> float:
        """Return the age of the oldest heartbeat. A blocked gateway neither serves nor publishes its requests."""
        now = monotonic_ns()
        beats = [heartbeat[0] for heartbeat in self._heartbeats if heartbeat[0]]
        return round((now - min(beats, default=now)) / 1e9, 1)
