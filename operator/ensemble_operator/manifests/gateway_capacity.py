"""Checks whether an ensemble's gateways can sustain the throughput of its plan."""

from __future__ import annotations

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner.model.gateways import count_gateways, estimate_gateway_rate
from ensemble_runtime.config.sizes import row_stride


def count_required_gateways(spec: EnsembleSpec, rate: float) -> int:
    """Return the number of gateways needed for a rate in rows/s, at the objective's request size."""
    return count_gateways(rate, *_get_request_size(spec))


def compute_gateway_rate(spec: EnsembleSpec) -> float:
    """Return the rows per second that the gateways of one replica can read in a cluster."""
    return spec.serving.gateway_count * estimate_gateway_rate(*_get_request_size(spec))


def describe_gateway_bottleneck(spec: EnsembleSpec, rate: float, gateways: int | None = None) -> str | None:
    """Describe the bottleneck if the gateways cannot sustain a rate, or return None.

    Args:
        rate: Rows per second of one replica.
        gateways: The number of gateways per replica. The default is the number used in a cluster.
    """
    gateways, each = gateways or spec.serving.gateway_count, estimate_gateway_rate(*_get_request_size(spec))
    if gateways * each >= rate:
        return None
    needed, rows = count_required_gateways(spec, rate), spec.objective.request_rows
    remedy = (
        f"set serving.gateways to {needed}, each with its own core"
        if needed * each >= rate
        else "use larger requests, or more replicas with fewer devices each"
    )
    return (
        f"the bottleneck for requests of {rows} row{'s' if rows > 1 else ''}: {gateways} "
        f"gateway{'s' if gateways > 1 else ''} can read about {gateways * each:,.0f} rows/s; {remedy}"
    )


def _get_request_size(spec: EnsembleSpec) -> tuple[int, int]:
    """Return the bytes per row and the rows per request."""
    return sum(map(row_stride, spec.inputs)), spec.objective.request_rows
