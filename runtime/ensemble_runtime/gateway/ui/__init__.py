"""The web UI: a static page, and the status document that it polls every two seconds."""

from __future__ import annotations

import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files
from typing import Any

from ensemble_runtime.dispatch.port import CascadeStatus, Health
from ensemble_runtime.gateway.request import InferenceService
from ensemble_runtime.gateway.telemetry.counters import LATENCY_BOUNDS_SECONDS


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


def build_status(service: InferenceService, health: Health) -> dict[str, Any]:
    """Return a compact document with the counters, the state of each cell, and recent errors."""
    counters, config = service.counters, service.config
    bounds = [*LATENCY_BOUNDS_SECONDS, None]
    return {
        "model": config.name,
        "ready": health.ready,
        "reason": health.reason,
        "requests": counters.succeeded,
        "rows": counters.rows,
        "partial": counters.partial,
        "failed": {reason.value: count for reason, count in counters.failed.items() if count},
        "latency": [[bound, count] for bound, count in zip(bounds, counters.buckets, strict=True) if count],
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
        "queues": {member: rows for member, rows in health.queue_rows.items() if rows},
        "cells": [
            [c.device, c.member, c.batch_size, c.state, c.rows, round(c.busy_seconds, 3), c.errors, c.restarts]
            for c in health.cells
        ],
        "troubles": [
            {"at": round(record.at / 1e9), "status": record.status, "message": record.message}
            for record in service.recent_errors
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
