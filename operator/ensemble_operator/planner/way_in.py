"""How many gateways a plan needs: what its devices compute has to be read first."""

from __future__ import annotations

import math

from ensemble_runtime.config.serving import MAX_GATEWAYS

GATEWAY_REQUESTS = 30_000
"""Small requests that a gateway reads and answers a second, by `benchmarks/gateway_floor.py`; see docs/manifest.md."""
GATEWAY_BYTES = 3.9e9
"""Bytes of large bodies that it reads a second, by the same."""


def carried(row_bytes: int, request_rows: int) -> float:
    """Rows a second that one gateway carries, so many of which come in each request."""
    return min(GATEWAY_REQUESTS * request_rows, GATEWAY_BYTES / row_bytes)


def gateways_needed(rate: float, row_bytes: int, request_rows: int) -> int:
    """So many that they are not what limits the rate, as far as there may be as many."""
    return max(1, min(MAX_GATEWAYS, math.ceil(rate / carried(row_bytes, request_rows))))
