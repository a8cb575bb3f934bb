"""The Prometheus metrics of `/metrics`, built at each scrape."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ensemble_runtime.config.call_outcomes import ACCELERATED, Calls
from ensemble_runtime.server.dispatch.port import (
    CascadeStatus,
    CellStatus,
    Health,
    Lease,
    Pipeline,
    RemoteStatus,
    TransformWorkerStatus,
)
from ensemble_runtime.server.gateway.auth import ApiClient
from ensemble_runtime.server.gateway.telemetry.counters import LATENCY_BOUNDS_SECONDS, RequestCounters
from ensemble_runtime.server.shm.route_table import RouteCounters, Series

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_CLOCK_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def _build_family(
    kind: type[CounterMetricFamily | GaugeMetricFamily],
    common: Mapping[str, str],
    name: str,
    text: str,
    values: float | Mapping[Any, float],
    *labels: str,
) -> Metric:
    """Build a metric family.

    Args:
        kind: Counter or gauge.
        common: The labels that all samples share.
        name: The metric's name.
        text: Its help text.
        values: The only sample, or the samples by the values of `labels`: a tuple if there are several.
        labels: The names of the labels in which samples differ.
    """
    family = kind(name, text, labels=[*common, *labels])
    for key, value in (values if isinstance(values, Mapping) else {(): values}).items():
        family.add_metric([*common.values(), *map(str, key if isinstance(key, tuple) else (key,))], value)
    return family


_counter = partial(_build_family, CounterMetricFamily, {})
_gauge = partial(_build_family, GaugeMetricFamily, {})


class EnsembleCollector(Collector):
    """Reads the counters and the pipeline's health at each scrape."""

    def __init__(
        self,
        pipeline: Pipeline[Lease],
        counters: RequestCounters,
        clients: Collection[ApiClient] = (),
        routes: RouteCounters | None = None,
    ) -> None:
        self._pipeline = pipeline
        self._counters = counters
        self._clients = clients
        self._routes = routes
        self._model = {"model": pipeline.config.name, "version": pipeline.config.version}
        self._model_counter = partial(_build_family, CounterMetricFamily, self._model)
        self._model_gauge = partial(_build_family, GaugeMetricFamily, self._model)

    def collect(self) -> Iterator[Metric]:
        """Yield all metric families."""
        health = self._pipeline.health()
        yield from self._requests(health)
        yield from self._members(health)
        if health.cascade is not None:
            yield from self._cascade(health.cascade)
        yield from _collect_cells({(cell.member, cell.device): cell for cell in health.cells})
        yield self._model_gauge("ensemble_ready", "Whether the ensemble is ready.", float(health.ready))
        if health.remotes:
            yield from _collect_remotes(health.remotes)
        if health.transform_workers:
            yield from _collect_transform_workers(health.transform_workers)
            yield _collect_calls(health.calls)
        yield from _collect_processes(health)
        if self._clients:
            yield from _collect_clients(self._clients)
        if self._routes is not None:
            yield from self._collect_routes(self._routes)
        if self._pipeline.config.serving.prediction_log is not None:
            yield from self._prediction_log()
        if self._pipeline.config.explanation is not None:
            yield self._model_counter("ensemble_explanations", "Explained records.", self._counters.explained)
        text = "Timed waits that expired with work queued and no wake-up sent; should stay 0."
        yield _counter("ensemble_lost_wakeups", text, health.lost_wakeups)

    def _requests(self, health: Health) -> Iterator[Metric]:
        counters, counter = self._counters, self._model_counter
        yield counter("ensemble_inference_request_success", "Successful inference requests.", counters.succeeded)
        text = "Successful requests that lacked some members."
        yield counter("ensemble_inference_request_partial", text, counters.partial)
        yield counter("ensemble_inference_request_failure", "Failed inference requests.", counters.failed, "reason")
        text = "Requests and connections that were rejected before inference."
        yield counter("ensemble_gateway_rejections", text, counters.rejected, "protocol", "reason")
        yield counter("ensemble_inference_count", "Rows of successful requests.", counters.rows)
        for name, text, value in (
            ("request", "Total time of successful requests, from headers to response.", counters.request_ns),
            ("compute_input", "Time spent receiving request bodies.", counters.receive_ns),
            ("compute_infer", "Time spent in queues, members and the combiner.", counters.pipeline_ns),
            ("compute_output", "Time spent encoding responses.", counters.encode_ns),
            ("failure", "Total time of failed requests.", counters.failed_ns),
        ):
            yield counter(f"ensemble_inference_{name}_duration_seconds", text, value / 1e9)
            yield counter(
                f"ensemble_inference_{name}_duration_us", f"{text} In microseconds, as in Triton.", value / 1e3
            )
        histogram = HistogramMetricFamily(
            "ensemble_inference_request_seconds", "Latency of successful requests.", labels=list(self._model)
        )
        buckets = list(zip([*map(repr, LATENCY_BOUNDS_SECONDS), "+Inf"], accumulate(counters.buckets), strict=True))
        histogram.add_metric(list(self._model.values()), buckets, counters.request_ns / 1e9)
        yield histogram
        for name in ("pending_requests", "pending_request_count"):  # the second name is Triton's
            yield self._model_gauge(f"ensemble_inference_{name}", "Requests in flight.", health.in_flight)

    def _collect_routes(self, routes: RouteCounters) -> Iterator[Metric]:
        requests, seconds = routes.read_totals()
        yield self._model_counter("ensemble_app_requests", "Requests to a web app.", requests, *Series._fields)
        text = "Total time of those requests, from headers to response."
        yield self._model_counter("ensemble_app_request_duration_seconds", text, seconds, *Series._fields)

    def _members(self, health: Health) -> Iterator[Metric]:
        text = "Requests that a member was missing from."
        yield self._model_counter("ensemble_inference_member_missing", text, self._counters.missing, "member")
        yield _gauge("ensemble_member_queue_rows", "Rows queued for a member.", health.queue_rows, "member")
        text = "Rows in which a column had a category that the member was not trained on."
        yield self._model_counter("ensemble_unknown_categories", text, health.unknown_categories, "member", "column")
        for kind, found in (("shadow", health.shadows), ("member", health.members)):
            agreeing = {a.name: a.agreeing for a in found if a.agreeing is not None}
            distances = {a.name: a.distance_sum for a in found if a.distance_sum is not None}
            for name, text, counts in (
                ("rows", f"Rows for which a {kind} was compared with the ensemble.", {a.name: a.rows for a in found}),
                ("agreeing_rows", "Compared rows with the same class as the ensemble.", agreeing),
                ("distance", "Sum over compared rows of the mean distance from the ensemble's output.", distances),
            ):
                if counts:
                    yield self._model_counter(f"ensemble_{kind}_{name}", text, counts, "member")

    def _cascade(self, cascade: CascadeStatus) -> Iterator[Metric]:
        reached = dict(enumerate(cascade.reached, start=1))
        yield self._model_counter("ensemble_cascade_stage_rows", "Rows that reached a stage.", reached, "stage")
        for name, text, value in (
            ("audited_rows", "Served rows that all members evaluated.", cascade.audited),
            ("agreeing_rows", "Audited rows with the same class as the full ensemble.", cascade.agreeing),
            ("relaxed_requests", "Requests with rows that exited early because of queueing.", cascade.relaxed),
        ):
            yield self._model_counter(f"ensemble_cascade_{name}", text, value)
        text = "How far drift has moved the thresholds toward the values at which every class is certain."
        yield self._model_gauge("ensemble_cascade_widened_ratio", text, cascade.widened)

    def _prediction_log(self) -> Iterator[Metric]:
        dropped, counter = self._counters.logged, self._model_counter
        written = dropped.pop("written")
        yield counter("ensemble_inference_logged_requests", "Requests written to the prediction log.", written)
        text = "Sampled requests that were not logged."
        yield counter("ensemble_inference_log_dropped_requests", text, dropped, "reason")


def _collect_cells(cells: Mapping[tuple[str, str], CellStatus]) -> Iterator[Metric]:
    labels = "member", "device"
    for name, text, field in (
        ("ensemble_inference_exec_count", "Batches computed.", "batches"),
        ("ensemble_cell_rows", "Rows computed.", "rows"),
        ("ensemble_cell_busy_seconds", "Seconds spent computing.", "busy_seconds"),
        ("ensemble_cell_errors", "Batches that failed.", "errors"),
        ("ensemble_cell_restarts", "Restarts of the cell's process.", "restarts"),
    ):
        yield _counter(name, text, {key: getattr(cell, field) for key, cell in cells.items()}, *labels)
    engines = {(*key, engine): 1 for key, cell in cells.items() for engine in cell.engines}
    yield _gauge("ensemble_cell_engine", "1 for each engine in use.", engines, *labels, "engine")
    demoted = {(*key, engine): 1 for key, cell in cells.items() for engine in cell.demoted_engines}
    yield _gauge("ensemble_cell_engine_demoted", "1 for each demoted engine.", demoted, *labels, "engine")
    verified = {key: float(cell.verification == "Verified") for key, cell in cells.items() if cell.verification}
    yield _gauge("ensemble_cell_verified", "Whether the cell has reproduced the stored samples.", verified, *labels)
    ready = {key: float(cell.state == "Ready") for key, cell in cells.items()}
    yield _gauge("ensemble_cell_ready", "Whether the cell is ready.", ready, *labels)
    sizes = {key: cell.batch_size for key, cell in cells.items()}
    yield _gauge("ensemble_cell_batch_size", "Maximum batch size.", sizes, *labels)


def _collect_transform_workers(workers: Collection[TransformWorkerStatus]) -> Iterator[Metric]:
    for field, text in (
        ("items", "Items started."),
        ("rows", "Rows sent to the members."),
        ("busy_seconds", "CPU time."),
        ("errors", "Rejected items and exceptions."),
        ("original_calls", "Calls that did not fit their member, and ran on the original model."),
        ("own_calls", "Calls that ran on the model's own method, because no engine is faster or valid."),
        ("restarts", "Restarts of the worker's process."),
    ):
        values = {worker.name: getattr(worker, field) for worker in workers}
        yield _counter(f"ensemble_transform_{field}", text, values, "worker")
    ready = {worker.name: float(worker.ready) for worker in workers}
    yield _gauge("ensemble_transform_ready", "Whether the transform worker is ready.", ready, "worker")
    stopped = {worker.name: float(worker.merging_stopped) for worker in workers}
    yield _gauge("ensemble_transform_merging_stopped", "Whether it must run each request alone.", stopped, "worker")


def _collect_calls(calls: Mapping[str, Calls]) -> Metric:
    counts = {}
    for member, outcomes in calls.items():
        for outcome, count in outcomes.items():
            path, reason = (outcome, "") if outcome in ACCELERATED else ("own_method", outcome)
            counts[member, path, reason] = count
    return _counter("ensemble_model_calls", "Calls of a model within `predict`.", counts, "member", "path", "reason")


def _collect_remotes(remotes: Collection[RemoteStatus]) -> Iterator[Metric]:
    up = {remote.name: float(remote.connections > 0) for remote in remotes}
    yield _gauge("ensemble_remote_up", "Whether the shard can be reached.", up, "remote")
    requests = {remote.name: remote.requests for remote in remotes}
    yield _counter("ensemble_remote_requests", "Batches sent to the shard.", requests, "remote")
    sent = {remote.name: remote.sent_bytes for remote in remotes}
    yield _counter("ensemble_remote_sent_bytes", "Bytes sent to the shard.", sent, "remote")
    received = {remote.name: remote.received_bytes for remote in remotes}
    yield _counter("ensemble_remote_received_bytes", "Bytes received from the shard.", received, "remote")
    lost = {remote.name: remote.lost for remote in remotes}
    yield _counter("ensemble_remote_lost_connections", "Lost connections to the shard.", lost, "remote")


def _collect_processes(health: Health) -> Iterator[Metric]:
    roles: dict[int, list[str]] = {}
    cells = [(f"{cell.member}@{cell.device}", cell.pid) for cell in health.cells]
    transform_workers = [(worker.name, worker.pid) for worker in health.transform_workers]
    for role, pid in (*health.processes.items(), *cells, *transform_workers):
        roles.setdefault(pid, []).append(role)
    memory, cpu = {}, {}
    for pid, names in roles.items():
        if usage := read_process_usage(pid):
            key = ",".join(names), pid
            memory[key], cpu[key] = usage
    yield _gauge("ensemble_process_resident_bytes", "Resident memory.", memory, "role", "pid")
    yield _counter("ensemble_process_cpu_seconds", "User and system CPU time.", cpu, "role", "pid")


def _collect_clients(clients: Collection[ApiClient]) -> Iterator[Metric]:
    requests, pending = {c.name: c.requests for c in clients}, {c.name: c.in_flight for c in clients}
    yield _counter("ensemble_client_requests", "Requests per API client.", requests, "client")
    yield _gauge("ensemble_client_pending_requests", "Requests in flight.", pending, "client")


def render_metrics(
    pipeline: Pipeline[Lease],
    counters: RequestCounters,
    clients: Collection[ApiClient] = (),
    routes: RouteCounters | None = None,
) -> bytes:
    """Render the metrics in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(EnsembleCollector(pipeline, counters, clients, routes))
    return generate_latest(registry)


def read_gateway_seconds(health: Health) -> float:
    """Return the mean CPU seconds of the running gateways, with all their threads."""
    usages = [read_process_usage(pid) for role, pid in health.processes.items() if role.startswith("gateway")]
    seconds = [usage[1] for usage in usages if usage is not None]
    return sum(seconds) / max(1, len(seconds))


def read_process_usage(pid: int) -> tuple[int, float] | None:
    """Return a process's resident bytes and CPU seconds from /proc, or None if it has exited."""
    folder = Path("/proc") / str(pid)
    try:
        resident = int((folder / "statm").read_text().split()[1]) * _PAGE_BYTES
        # The parenthesized command may contain any character. utime and stime are fields 12 and 13 after it.
        fields = (folder / "stat").read_text().rpartition(")")[2].split()
    except (OSError, IndexError, ValueError):
        return None
    return resident, (int(fields[11]) + int(fields[12])) / _CLOCK_TICKS
