"""Gateway capacity: the number of gateway processes needed to feed a plan's devices."""

from __future__ import annotations

import math

from ensemble_runtime.config.serving import MAX_GATEWAYS

GATEWAY_REQUESTS = 30_000
"""Small requests per second of one gateway, measured by `benchmarks/serving/gateway_floor.py`."""
GATEWAY_BYTES = 3.9e9
"""Bytes per second of large request bodies that one gateway reads, from the same benchmark."""


def estimate_gateway_rate(row_bytes: int, request_rows: int) -> float:
    """Return the rows per second that one gateway sustains with `request_rows` rows per request."""
    return min(GATEWAY_REQUESTS * request_rows, GATEWAY_BYTES / row_bytes)


def count_gateways(rate: float, row_bytes: int, request_rows: int) -> int:
    """Return the number of gateways that sustain `rate`, capped at the supported maximum."""
    needed = math.ceil(rate / estimate_gateway_rate(row_bytes, request_rows))
    return max(1, min(MAX_GATEWAYS, needed))
