"""Checks whether an ensemble's gateways can sustain the throughput of its plan."""

from __future__ import annotations

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner import Plan
from ensemble_operator.planner.model.gateways import count_gateways, estimate_gateway_rate
from ensemble_runtime.config.sizes import row_stride


def count_required_gateways(spec: EnsembleSpec, plan: Plan) -> int:
    """Return the number of gateways needed for a plan's throughput, at the objective's request size."""
    return count_gateways(plan.throughput, *_get_request_size(spec, plan))


def compute_gateway_rate(spec: EnsembleSpec, plan: Plan) -> float:
    """Return the rate that the gateways of one replica can read in a cluster, in the plan's unit."""
    return spec.serving.gateway_count * estimate_gateway_rate(*_get_request_size(spec, plan))


def describe_gateway_bottleneck(spec: EnsembleSpec, plan: Plan, gateways: int | None = None) -> str | None:
    """Describe the bottleneck if the gateways cannot sustain a plan's throughput, or return None.

    Args:
        plan: The plan of one replica.
        gateways: The number of gateways per replica. The default is the number used in a cluster.
    """
    gateways = gateways or spec.serving.gateway_count
    each = estimate_gateway_rate(*_get_request_size(spec, plan))
    if gateways * each >= plan.throughput:
        return None
    needed = count_required_gateways(spec, plan)
    rows = spec.objective.request_rows
    remedy = (
        f"set serving.gateways to {needed}, each with its own core"
        if needed * each >= plan.throughput
        else "use larger requests, or more replicas with fewer devices each"
    )
    return (
        f"the bottleneck for requests of {rows} {plan.unit if rows > 1 else plan.unit.removesuffix('s')}: {gateways} "
        f"gateway{'s' if gateways > 1 else ''} can read about {gateways * each:,.0f} {plan.unit}/s; {remedy}"
    )


def _get_request_size(spec: EnsembleSpec, plan: Plan) -> tuple[int, int]:
    """Return the bytes per item and the items per request. Without transforms, an item is a row."""
    transform = plan.transform
    if transform is not None:
        return max(1, transform.stage.item_bytes), spec.objective.request_rows
    return sum(map(row_stride, spec.inputs)), spec.objective.request_rows
