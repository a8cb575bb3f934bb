"""The operator's Prometheus metrics, and its /metrics and /healthz endpoints."""

from __future__ import annotations

import time
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from aiohttp import web
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from ensemble_operator.api.status import ConditionType

_PREFIX = "ensembles_operator"
_DURATION_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


@dataclass(frozen=True, slots=True)
class EnsembleState:
    """The part of an ensemble's status that is exported as metrics."""

    namespace: str
    name: str
    desired: int
    """Desired replicas; 0 if the ensemble is suspended or only planned."""
    ready: int
    conditions: Mapping[str, str]
    """Status by condition type."""


_ENSEMBLE_GAUGES: Mapping[str, tuple[str, Callable[[EnsembleState], float]]] = {
    "ensembles_operator_ensemble_ready": ("1 if at least one replica is ready.", lambda one: one.ready > 0),
    "ensembles_operator_ensemble_ready_replicas": ("Replicas that are ready.", lambda one: one.ready),
    "ensembles_operator_ensemble_desired_replicas": ("Desired replicas; 0 if suspended.", lambda one: one.desired),
    "ensembles_operator_ensemble_waiting": (
        "1 if a desired replica is waiting for devices.",
        lambda one: one.desired > 0 and one.conditions.get(ConditionType.PLANNED) == "False",
    ),
}


class _EnsembleCollector(Collector):
    """Builds the series of each ensemble at scrape time, so that they cost a reconcile cycle nothing."""

    def __init__(self) -> None:
        self.states: tuple[EnsembleState, ...] = ()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        for name, (text, read) in _ENSEMBLE_GAUGES.items():
            family = GaugeMetricFamily(name, text, labels=["namespace", "ensemble"])
            for state in self.states:
                family.add_metric([state.namespace, state.name], float(read(state)))
            yield family


@dataclass(slots=True)
class DeviceUsage:
    """An ensemble's usage of one device type. None stands for an unknown value, which gets no series."""

    type: str
    kind: str
    devices: float = 0.0
    price: float | None = 0.0
    capacity: float | None = None
    rate: float | None = None


FleetUsage = Mapping[tuple[str, str], Iterable[DeviceUsage]]
"""By namespace and name of the ensemble."""

_USAGE_GAUGES: Mapping[str, tuple[str, Callable[[DeviceUsage], float | None]]] = {
    "ensembles_operator_ensemble_devices": ("Devices that the serving pods hold.", lambda usage: usage.devices),
    "ensembles_operator_ensemble_hourly_price": ("Hourly price of those devices.", lambda usage: usage.price),
    "ensembles_operator_ensemble_capacity": (
        "Planned rows per second of ready replicas.",
        lambda usage: usage.capacity,
    ),
    "ensembles_operator_ensemble_observed_rate": ("Rows per second that they serve.", lambda usage: usage.rate),
}


class _UsageCollector(Collector):
    """Computes the usage at scrape time, because the load changes between reconcile cycles."""

    def __init__(self) -> None:
        self.compute_usage: Callable[[], FleetUsage] = dict

    def collect(self) -> Iterator[GaugeMetricFamily]:
        fleet = self.compute_usage()
        for name, (text, read) in _USAGE_GAUGES.items():
            family = GaugeMetricFamily(name, text, labels=["namespace", "ensemble", "type", "kind"])
            for (namespace, ensemble), usages in fleet.items():
                for usage in usages:
                    if (value := read(usage)) is not None:
                        family.add_metric([namespace, ensemble, usage.type, usage.kind], value)
            yield family


class Metrics:
    """All operator metrics, in their own registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)

        counter = partial(Counter, namespace=_PREFIX, registry=self.registry)
        gauge = partial(Gauge, namespace=_PREFIX, registry=self.registry)
        histogram = partial(Histogram, namespace=_PREFIX, registry=self.registry, buckets=_DURATION_BUCKETS)
        self.cycles = histogram("reconcile_seconds", "Duration of a reconcile cycle.")
        self.errors = counter("reconcile_errors", "Reconcile errors by failed step.", ["what"])
        self.planning = histogram("planning_seconds", "Duration of scheduling and planning in a cycle.")
        self.requests = counter("api_requests", "Requests to the API server.", ["verb", "kind", "status"])
        self.events = counter("watch_events", "Watch events received.", ["kind"])
        self.last_event = gauge("watch_last_event_timestamp_seconds", "Time of the last watch event.", ["kind"])
        self.last_cycle = gauge("last_cycle_timestamp_seconds", "End time of the last reconcile cycle.")
        self.outdated = gauge("crd_missing_fields", "Fields that the installed CRDs lack.")
        self.leader = gauge("leader", "1 on the leader, 0 on a standby.")
        self.webhook_failing = gauge(
            "eviction_webhook_failing", "1 if the eviction webhook has this fault.", ["reason"]
        )
        self.orphans = gauge("orphaned_pods", "Pods whose ensemble does not exist.")
        self._collector = _EnsembleCollector()
        self.registry.register(self._collector)
        self._usage = _UsageCollector()
        self.registry.register(self._usage)
        self._devices = gauge("devices", "Devices available to ensembles, by type and state.", ["type", "state"])
        self._ensembles = gauge("ensembles", "Ensembles by condition.", ["condition", "status"])

    def request(self, verb: str, kind: str, status: int) -> None:
        """Count an API request. Status 0 means that there was no response."""
        self.requests.labels(verb, kind, status or "none").inc()

    def show_devices(self, counts: Mapping[tuple[str, str], int]) -> None:
        """Set the device counts, by type and by 'used' or 'free'."""
        kinds = {kind for kind, _ in counts}
        _set_gauge(
            self._devices, {(kind, use): counts.get((kind, use), 0) for kind in kinds for use in ("used", "free")}
        )

    def export_usage(self, compute_usage: Callable[[], FleetUsage]) -> None:
        """Export the result of a function, which each scrape calls."""
        self._usage.compute_usage = compute_usage

    def show_ensembles(self, states: Iterable[EnsembleState]) -> None:
        """Set the series of each ensemble, and the ensemble counts per condition."""
        self._collector.states = tuple(states)
        tally = Tally(item for one in self._collector.states for item in one.conditions.items())
        for kind in ConditionType:
            for status in ("True", "False", "Unknown"):
                tally.setdefault((kind.value, status), 0)
        _set_gauge(self._ensembles, tally)


def _set_gauge(gauge: Gauge, tally: Mapping[tuple[str, str], int]) -> None:
    gauge.clear()
    for labels, count in tally.items():
        gauge.labels(*labels).set(count)


class Heartbeat:
    """Liveness signal of the reconcile loop."""

    def __init__(self, timeout: float) -> None:
        """Consider the loop stuck after `timeout` seconds without a heartbeat."""
        self._timeout = timeout
        self._last = time.monotonic()

    def beat(self) -> None:
        """Record a heartbeat."""
        self._last = time.monotonic()

    def check(self) -> str | None:
        """Return the reason why the liveness probe fails, or None."""
        elapsed = time.monotonic() - self._last
        return f"the reconcile loop has made no progress for {elapsed:.0f} s" if elapsed > self._timeout else None


@asynccontextmanager
async def serve_health_and_metrics(
    *, liveness_port: int, metrics_port: int, check: Callable[[], str | None], registry: CollectorRegistry
) -> AsyncIterator[tuple[int, int]]:
    """Serve /healthz and /metrics while the context is open, and yield the two ports.

    The ports may be equal, and 0 picks a free one. `check` returns the reason why the operator is unhealthy, or None.
    """

    async def healthz(_: web.Request) -> web.Response:
        problem = check()
        return web.Response(text=problem or "ok", status=500 if problem else 200)

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST})

    same = liveness_port == metrics_port != 0
    live, exporter = web.Application(), web.Application()
    live.add_routes([web.get("/healthz", healthz), *([web.get("/metrics", metrics)] if same else [])])
    exporter.add_routes([web.get("/metrics", metrics)])
    runners = [web.AppRunner(app, access_log=None) for app in ((live,) if same else (live, exporter))]
    try:
        for runner, port in zip(runners, (liveness_port, metrics_port), strict=False):
            await runner.setup()
            # Bind IPv4 and IPv6. With port 0 each family would get a different port, so bind only one.
            await web.TCPSite(runner, None if port else "127.0.0.1", port).start()
        ports = [int(runner.addresses[0][1]) for runner in runners]
        yield ports[0], ports[-1]
    finally:
        for runner in runners:
            await runner.cleanup()
