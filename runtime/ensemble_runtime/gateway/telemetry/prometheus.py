"""The Prometheus metrics of `/metrics`, built at each scrape."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from itertools import accumulate
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ensemble_runtime.dispatch.port import CascadeStatus, CellStatus, Health, Pipeline
from ensemble_runtime.gateway.auth import ApiClient
from ensemble_runtime.gateway.telemetry.counters import LATENCY_BOUNDS_SECONDS, RequestCounters

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_CLOCK_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class EnsembleCollector(Collector):
    """Reads the counters and the pipeline's health at each scrape."""

    def __init__(self, pipeline: Pipeline[Any], counters: RequestCounters, clients: Collection[ApiClient] = ()) -> None:
        self._pipeline = pipeline
        self._counters = counters
        self._clients = clients
        self._model = {"model": pipeline.config.name, "version": pipeline.config.version}

    def collect(self) -> Iterator[Metric]:
        """Yield all metric families."""
        health = self._pipeline.health()
        yield from self._requests(health)
        yield from self._members(health)
        yield from self._agreements(health)
        yield from self._cascade(health.cascade)
        yield from self._cells(health)
        yield from self._remotes(health)
        yield from self._processes(health)
        yield from self._per_client()
        yield from self._prediction_log()
        yield CounterMetricFamily(
            "ensemble_lost_wakeups",
            "Timed waits that expired with work queued and no wake-up sent; should stay 0.",
            value=health.lost_wakeups,
        )

    def _requests(self, health: Health) -> Iterator[Metric]:
        counters = self._counters
        yield self._counter("request_success", "Successful inference requests.", counters.succeeded)
        yield self._counter("request_partial", "Successful requests that lacked some members.", counters.partial)
        failure = self._family("request_failure", "Failed inference requests.", "reason")
        for reason, count in counters.failed.items():
            failure.add_metric([*self._model.values(), reason.value], count)
        yield failure
        rejected = CounterMetricFamily(
            "ensemble_gateway_rejections",
            "Requests and connections that were rejected before inference.",
            labels=[*self._model, "protocol", "reason"],
        )
        for labels, count in counters.rejected.items():
            rejected.add_metric([*self._model.values(), *labels], count)
        yield rejected
        yield self._counter("count", "Rows of successful requests.", counters.rows)
        for name, text, value in (
            ("request", "Total time of successful requests, from headers to response.", counters.request_ns),
            ("compute_input", "Time spent receiving request bodies.", counters.receive_ns),
            ("compute_infer", "Time spent in queues, members and the combiner.", counters.pipeline_ns),
            ("compute_output", "Time spent encoding responses.", counters.encode_ns),
            ("failure", "Total time of failed requests.", counters.failed_ns),
        ):
            yield self._counter(f"{name}_duration_seconds", text, value / 1e9)
            yield self._counter(f"{name}_duration_us", f"{text} In microseconds, as in Triton.", value / 1e3)
        yield self._latency()
        for name in ("pending_requests", "pending_request_count"):  # the second name is Triton's
            pending = GaugeMetricFamily(f"ensemble_inference_{name}", "Requests in flight.", labels=list(self._model))
            pending.add_metric(list(self._model.values()), health.in_flight)
            yield pending

    def _latency(self) -> Metric:
        bounds = [*(repr(bound) for bound in LATENCY_BOUNDS_SECONDS), "+Inf"]
        histogram = HistogramMetricFamily(
            "ensemble_inference_request_seconds", "Latency of successful requests.", labels=list(self._model)
        )
        buckets = list(zip(bounds, accumulate(self._counters.buckets), strict=True))
        histogram.add_metric(list(self._model.values()), buckets, self._counters.request_ns / 1e9)
        return histogram

    def _members(self, health: Health) -> Iterator[Metric]:
        missing = self._family("member_missing", "Requests that a member was missing from.", "member")
        for member, count in self._counters.missing.items():
            missing.add_metric([*self._model.values(), member], count)
        yield missing
        waiting = GaugeMetricFamily("ensemble_member_queue_rows", "Rows queued for a member.", labels=["member"])
        for member, rows in health.queue_rows.items():
            waiting.add_metric([member], rows)
        yield waiting

    def _agreements(self, health: Health) -> Iterator[Metric]:
        for kind, subject, found in (("shadow", "a shadow", health.shadows), ("member", "a member", health.members)):
            for name, text, counts in (
                ("rows", f"Rows for which {subject} was compared with the ensemble.", {a.name: a.rows for a in found}),
                (
                    "agreeing_rows",
                    "Compared rows with the same class as the ensemble.",
                    {a.name: a.agreeing for a in found if a.agreeing is not None},
                ),
                (
                    "distance",
                    "Sum over compared rows of the mean distance from the ensemble's output.",
                    {a.name: a.distance_sum for a in found if a.distance_sum is not None},
                ),
            ):
                family = CounterMetricFamily(f"ensemble_{kind}_{name}", text, labels=[*self._model, "member"])
                for member, count in counts.items():
                    family.add_metric([*self._model.values(), member], count)
                if counts:
                    yield family

    def _cascade(self, cascade: CascadeStatus | None) -> Iterator[Metric]:
        if cascade is None:
            return
        labels = list(self._model.values())
        stages = CounterMetricFamily(
            "ensemble_cascade_stage_rows", "Rows that reached a stage.", labels=[*self._model, "stage"]
        )
        for stage, rows in enumerate(cascade.reached, start=1):
            stages.add_metric([*labels, str(stage)], rows)
        yield stages
        for name, text, value in (
            ("audited_rows", "Served rows that all members evaluated.", cascade.audited),
            ("agreeing_rows", "Audited rows with the same class as the full ensemble.", cascade.agreeing),
            ("relaxed_requests", "Requests with rows that exited early because of queueing.", cascade.relaxed),
        ):
            counter = CounterMetricFamily(f"ensemble_cascade_{name}", text, labels=list(self._model))
            counter.add_metric(labels, value)
            yield counter
        text = "How far drift has moved the thresholds toward the values at which every class is certain."
        widened = GaugeMetricFamily("ensemble_cascade_widened_ratio", text, labels=list(self._model))
        widened.add_metric(labels, cascade.widened)
        yield widened

    def _cells(self, health: Health) -> Iterator[Metric]:
        labels = ["member", "device"]

        def counter(name: str, text: str, values: dict[CellStatus, float]) -> Metric:
            family = CounterMetricFamily(name, text, labels=labels)
            for cell, value in values.items():
                family.add_metric([cell.member, cell.device], value)
            return family

        cells = health.cells
        yield counter("ensemble_inference_exec_count", "Batches computed.", {c: c.batches for c in cells})
        yield counter("ensemble_cell_rows", "Rows computed.", {c: c.rows for c in cells})
        yield counter("ensemble_cell_busy_seconds", "Seconds spent computing.", {c: c.busy_seconds for c in cells})
        yield counter("ensemble_cell_errors", "Batches that failed.", {c: c.errors for c in cells})
        yield counter("ensemble_cell_restarts", "Restarts of the cell's process.", {c: c.restarts for c in cells})
        for name, text, engines in (
            ("ensemble_cell_engine", "1 for each engine in use.", {c: c.engines for c in cells}),
            ("ensemble_cell_engine_demoted", "1 for each demoted engine.", {c: c.demoted_engines for c in cells}),
        ):
            family = GaugeMetricFamily(name, text, labels=[*labels, "engine"])
            for cell, engine in ((cell, engine) for cell, names in engines.items() for engine in names):
                family.add_metric([cell.member, cell.device, engine], 1)
            yield family
        ready = GaugeMetricFamily("ensemble_cell_ready", "Whether the cell is ready.", labels=labels)
        size = GaugeMetricFamily("ensemble_cell_batch_size", "Maximum batch size.", labels=labels)
        for cell in cells:
            ready.add_metric([cell.member, cell.device], float(cell.state == "Ready"))
            size.add_metric([cell.member, cell.device], cell.batch_size)
        yield ready
        yield size
        serving = GaugeMetricFamily("ensemble_ready", "Whether the ensemble is ready.", labels=list(self._model))
        serving.add_metric(list(self._model.values()), float(health.ready))
        yield serving

    def _remotes(self, health: Health) -> Iterator[Metric]:
        labels = ["remote"]
        up = GaugeMetricFamily("ensemble_remote_up", "Whether the shard can be reached.", labels=labels)
        counters = [
            CounterMetricFamily(f"ensemble_remote_{name}", text, labels=labels)
            for name, text in (
                ("requests", "Batches sent to the shard."),
                ("sent_bytes", "Bytes sent to the shard."),
                ("received_bytes", "Bytes received from the shard."),
                ("lost_connections", "Lost connections to the shard."),
            )
        ]
        for remote in health.remotes:
            up.add_metric([remote.name], float(remote.connections > 0))
            values = (remote.requests, remote.sent_bytes, remote.received_bytes, remote.lost)
            for family, value in zip(counters, values, strict=True):
                family.add_metric([remote.name], value)
        yield from (up, *counters) if health.remotes else ()

    def _processes(self, health: Health) -> Iterator[Metric]:
        labels = ["role", "pid"]
        memory = GaugeMetricFamily("ensemble_process_resident_bytes", "Resident memory.", labels=labels)
        cpu = CounterMetricFamily("ensemble_process_cpu_seconds", "User and system CPU time.", labels=labels)
        roles: dict[int, list[str]] = {}
        for role, pid in health.processes.items():
            roles.setdefault(pid, []).append(role)
        for cell in health.cells:
            roles.setdefault(cell.pid, []).append(f"{cell.member}@{cell.device}")
        for pid, names in roles.items():
            if usage := read_process_usage(pid):
                memory.add_metric([",".join(names), str(pid)], usage[0])
                cpu.add_metric([",".join(names), str(pid)], usage[1])
        yield memory
        yield cpu

    def _per_client(self) -> Iterator[Metric]:
        requests = CounterMetricFamily("ensemble_client_requests", "Requests per API client.", labels=["client"])
        pending = GaugeMetricFamily("ensemble_client_pending_requests", "Requests in flight.", labels=["client"])
        for client in self._clients:
            requests.add_metric([client.name], client.requests)
            pending.add_metric([client.name], client.in_flight)
        yield from (requests, pending) if self._clients else ()

    def _prediction_log(self) -> Iterator[Metric]:
        if self._pipeline.config.serving.prediction_log is None:
            return
        counts = self._counters.logged
        yield self._counter("logged_requests", "Requests written to the prediction log.", counts.pop("written"))
        dropped = self._family("log_dropped_requests", "Sampled requests that were not logged.", "reason")
        for reason, count in counts.items():
            dropped.add_metric([*self._model.values(), reason], count)
        yield dropped

    def _family(self, name: str, text: str, label: str) -> CounterMetricFamily:
        return CounterMetricFamily(f"ensemble_inference_{name}", text, labels=[*self._model, label])

    def _counter(self, name: str, text: str, value: float) -> Metric:
        family = CounterMetricFamily(f"ensemble_inference_{name}", text, labels=list(self._model))
        family.add_metric(list(self._model.values()), value)
        return family


def render_metrics(pipeline: Pipeline[Any], counters: RequestCounters, clients: Collection[ApiClient] = ()) -> bytes:
    """Render the metrics in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(EnsembleCollector(pipeline, counters, clients))
    return generate_latest(registry)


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
