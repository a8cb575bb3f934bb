"""Gateway capacity: the number of gateway processes needed to feed a plan's devices."""

from __future__ import annotations

import math

from ensemble_runtime.config.serving import MAX_GATEWAYS

GATEWAY_REQUESTS = 30_000
"""Small requests per second of one gateway, measured by `benchmarks/serving/gateway_floor.py`."""
GATEWAY_BYTES = 3.9e9
"""Bytes per second of large request bodies that one gateway reads, from the same benchmark."""
GRPC_SECONDS = 800e-6
"""A gateway's CPU time for a small gRPC call, measured by `benchmarks/serving/grpc_beside_empty.py`."""
JSON_SECONDS = 70e-6
JSON_VALUE_SECONDS = 0.5e-6
"""A gateway's CPU time for a JSON request and for each of its values, on `benchmarks/workloads/records.py`."""


def estimate_json_seconds(columns: int, request_rows: int) -> float:
    """Return a gateway's CPU time for a request of JSON records."""
    return JSON_SECONDS + JSON_VALUE_SECONDS * columns * request_rows


def estimate_gateway_rate(row_bytes: int, request_rows: int, request_seconds: float | None = None) -> float:
    """Return the rows per second that one gateway sustains with `request_rows` rows per request.

    `request_seconds` is the CPU time of a request. The default is that of binary tensors over HTTP.
    """
    requests = GATEWAY_REQUESTS if request_seconds is None else 1 / request_seconds
    return min(requests * request_rows, GATEWAY_BYTES / row_bytes)


def count_gateways(rate: float, row_bytes: int, request_rows: int, request_seconds: float | None = None) -> int:
    """Return the number of gateways that sustain `rate`, capped at the supported maximum."""
    needed = math.ceil(rate / estimate_gateway_rate(row_bytes, request_rows, request_seconds))
    return max(1, min(MAX_GATEWAYS, needed))
