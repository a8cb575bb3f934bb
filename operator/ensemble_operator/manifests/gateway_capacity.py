"""Whether the gateways of an ensemble read as much as a plan computes. Pure."""

from __future__ import annotations

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner.way_in import carried, gateways_needed
from ensemble_runtime.config.sizes import row_stride


def count_required_gateways(spec: EnsembleSpec, rate: float) -> int:
    """How many a rate in rows a second takes, with requests as the objective has them."""
    return gateways_needed(rate, *_get_request_size(spec))


def describe_gateway_bottleneck(spec: EnsembleSpec, rate: float, gateways: int | None = None) -> str | None:
    """What to tell where the gateways read less than a rate; None: they do not limit it.

    Args:
        spec: The ensemble.
        rate: Rows a second of one copy.
        gateways: How many it has; by default as many as in a cluster.
    """
    gateways, each = gateways or spec.serving.gateway_count, carried(*_get_request_size(spec))
    if gateways * each >= rate:
        return None
    needed, rows = count_required_gateways(spec, rate), spec.objective.request_rows
    remedy = (
        f"{needed} would do, with cores of their own (serving.gateways)"
        if needed * each >= rate
        else "it takes larger requests, or more copies on fewer devices each"
    )
    return (
        f"the bottleneck for requests of {rows} row{'s' if rows > 1 else ''}: {gateways} "
        f"gateway{'s' if gateways > 1 else ''} can read about {gateways * each:,.0f} rows/s; {remedy}"
    )


def _get_request_size(spec: EnsembleSpec) -> tuple[int, int]:
    """Bytes of a row, and rows of a request."""
    return sum(map(row_stride, spec.inputs)), spec.objective.request_rows
