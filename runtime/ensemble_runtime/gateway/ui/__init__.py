"""The web UI: a static page, the status document that it polls every two seconds, and its table reader."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import asdict
from functools import cache
from hashlib import sha256
from importlib.resources import files
from io import BytesIO
from time import monotonic
from typing import Any

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.dispatch.port import CascadeStatus, Health
from ensemble_runtime.errors import DataError
from ensemble_runtime.gateway.errors import bad_request
from ensemble_runtime.gateway.service import InferenceService
from ensemble_runtime.gateway.telemetry.counters import LATENCY_BOUNDS_SECONDS
from ensemble_runtime.tables.csv_tables import limit_request_columns, read_table
from ensemble_runtime.tables.decoding import decode_lines
from ensemble_runtime.tables.table_schema import TableSchema


@cache
def load_page() -> tuple[bytes, str]:
    """Return the page and a Content-Security-Policy that allows only its own inline script and style."""
    text = files(__name__).joinpath("page.html").read_text(encoding="utf-8")
    sources = {
        kind: " ".join(f"'sha256-{_csp_hash(part)}'" for part in re.findall(rf"<{tag}>(.*?)</{tag}>", text, re.DOTALL))
        for kind, tag in (("script-src", "script"), ("style-src", "style"))
    }
    rules = "; ".join(f"{kind} {allowed}" for kind, allowed in sources.items())
    policy = f"default-src 'none'; {rules}; connect-src 'self'; img-src blob: data:; frame-ancestors 'none'"
    return text.encode(), policy


def _csp_hash(text: str) -> str:
    return b64encode(sha256(text.encode()).digest()).decode()


def read_first_row(raw: bytes, inputs: Sequence[TensorSpec]) -> dict[str, Any]:
    """Read a table as `ensemblectl predict` does, and return its first row's values by input, and any warnings.

    Raises:
        RequestError: 400 if the table is malformed or does not match the inputs.
    """
    warnings: list[str] = []
    try:
        schema = TableSchema(inputs, warn=warnings.append)
        text = "".join(decode_lines(BytesIO(raw), "table"))
        table = read_table(
            text, "table", warn=warnings.append, schema=schema, max_columns=limit_request_columns(inputs)
        )
        arrays = schema.to_inputs(table)
    except DataError as error:
        raise bad_request(error.message) from None
    return {"inputs": {name: array[:1].ravel().tolist() for name, array in arrays.items()}, "warnings": warnings}


def build_status(service: InferenceService, health: Health) -> dict[str, Any]:
    """Return a compact document with the counters, the state of each cell, and recent errors."""
    counters, config = service.counters, service.config
    bounds = [*LATENCY_BOUNDS_SECONDS, None]
    return {
        "model": config.model_name,
        "ready": health.ready,
        "reason": health.reason,
        "requests": counters.succeeded,
        "rows": counters.rows,
        "partial": counters.partial,
        "failed": {reason.value: count for reason, count in counters.failed.items() if count},
        "latency": [[bound, count] for bound, count in zip(bounds, counters.buckets, strict=True) if count],
        "latency_bounds": LATENCY_BOUNDS_SECONDS,
        "history": service.history.get_intervals(monotonic()),
        "members": {
            member.name: [
                member.rows,
                member.agreeing if member.distance_sum is None else member.distance_sum,
                member.distance_sum is None,
            ]
            for member in health.members
            if member.rows
        },
        "cascade": _cascade_status(health.cascade),
        "missing": {member: count for member, count in counters.missing.items() if count},
        "unknown_categories": [[*labels, rows] for labels, rows in health.unknown_categories.items()],
        "queues": {member: rows for member, rows in health.queue_rows.items() if rows},
        "cells": [
            [
                c.device,
                c.member,
                c.batch_size,
                c.state,
                c.rows,
                round(c.busy_seconds, 3),
                c.errors,
                c.restarts,
                c.engines,
                c.demoted_engines,
            ]
            for c in health.cells
        ],
        "transform_workers": list(map(asdict, health.transform_workers)),
        "troubles": [
            {"at": round(record.at / 1e9), "status": record.status, "message": record.message}
            for record in service.recent_errors.latest()
        ],
    }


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
