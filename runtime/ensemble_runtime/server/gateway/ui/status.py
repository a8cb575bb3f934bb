"""The status document that the web UI polls."""

from __future__ import annotations

from dataclasses import asdict
from hashlib import sha256
from time import monotonic, monotonic_ns
from typing import Any

from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.server.dispatch.port import CascadeStatus, CellStatus, Health
from ensemble_runtime.server.gateway.service import InferenceService, serves_app
from ensemble_runtime.server.gateway.telemetry.counters import FINE_BOUNDS_SECONDS
from ensemble_runtime.server.shm.gateway_tables import RecentError, Restarts


def build_status(service: InferenceService, health: Health) -> dict[str, Any]:
    """Return a compact document with the counters, the waiting requests, the cells, the restarts and recent errors."""
    counters = service.counters
    config = service.config
    functions = find_functions_options(config)
    bounds = [*FINE_BOUNDS_SECONDS, None]
    waiting = service.waiting.measure()
    return {
        "model": config.model_name,
        "signature": sha256(repr((config.model_name, config.request_signature)).encode()).hexdigest()[:16],
        "ready": health.ready,
        "reason": health.reason,
        "requests": counters.succeeded,
        "rows": counters.rows,
        "partial": counters.partial,
        "failed": {reason.value: count for reason, count in counters.failed.items() if count},
        "latency": [[bound, count] for bound, count in zip(bounds, counters.fine_buckets, strict=True) if count],
        "latency_bounds": FINE_BOUNDS_SECONDS,
        "history": service.history.get_intervals(monotonic(), waiting),
        "waiting": waiting._asdict(),
        "blocked_seconds": service.waiting.measure_blocked_seconds(),
        **_describe_restarts(service.restarts),
        "members": _list_agreements(health),
        "cascade": _cascade_status(health.cascade),
        "missing": {member: count for member, count in counters.missing.items() if count},
        "unknown_categories": [[*labels, rows] for labels, rows in health.unknown_categories.items()],
        "queues": {member: rows for member, rows in health.queue_rows.items() if rows},
        "cells": list(map(_describe_cell, health.cells)),
        "calls": health.calls,
        "is_app": serves_app(config),
        "calls_in_process": bool(config.is_in_process and functions and functions.predict),
        "transform_workers": list(map(asdict, health.transform_workers)),
        "troubles": list(map(_describe_error, service.recent_errors.latest())),
    }


def _describe_restarts(restarts: Restarts) -> dict[str, Any]:
    """Ages are in seconds, because the browser's clock may differ. `run` changes when the whole server restarts."""
    count, latest, cause = restarts.read()
    now = monotonic_ns()
    return {
        "run": sha256(str(restarts.runtime_started).encode()).hexdigest()[:16],
        "uptime": round((now - restarts.runtime_started) / 1e9, 1),
        "restarts": count,
        "latest_restart": {"age": round((now - latest) / 1e9, 1), "cause": cause} if count else None,
    }


def _describe_error(error: RecentError) -> dict[str, Any]:
    return error._asdict() | {"at": round(error.at / 1e9)}


def _list_agreements(health: Health) -> dict[str, tuple[int, float | None, bool]]:
    """Return each member's compared rows, its agreeing rows or summed distance, and whether it is a classifier."""
    agreements = {}
    for member in health.members:
        total = member.agreeing if member.distance_sum is None else member.distance_sum
        if member.rows:
            agreements[member.name] = (member.rows, total, member.distance_sum is None)
    return agreements


def _describe_cell(cell: CellStatus) -> tuple[object, ...]:
    counters = (cell.rows, round(cell.busy_seconds, 3), cell.errors, cell.restarts)
    return (cell.device, cell.member, cell.batch_size, cell.state, *counters, cell.engines, cell.demoted_engines)


def _cascade_status(cascade: CascadeStatus | None) -> dict[str, Any] | None:
    if cascade is None:
        return None
    stages = zip(cascade.stages, cascade.reached, strict=True)
    return {
        "predictions": sum(len(stage) * rows for stage, rows in stages),
        "rows": cascade.reached[0],
        "members": sum(map(len, cascade.stages)),
        "asked": cascade.target_agreement,
        "audited": cascade.audited,
        "agreeing": cascade.agreeing,
        "widened": cascade.widened,
        "relaxed": cascade.relaxed,
    }
