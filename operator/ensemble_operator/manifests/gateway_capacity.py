"""Checks whether an ensemble's gateways can sustain the throughput of its plan."""

from __future__ import annotations

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner import Plan
from ensemble_operator.planner.model.gateways import (
    GRPC_SECONDS,
    count_gateways,
    estimate_gateway_rate,
    estimate_json_seconds,
)
from ensemble_runtime.config.capacity.sizes import row_stride


def count_required_gateways(spec: EnsembleSpec, plan: Plan, *, is_binary: bool = False) -> int:
    """Return the number of gateways needed for a plan's throughput, at the objective's request size.

    `is_binary` means that all clients are known to send binary tensors over HTTP.
    """
    seconds = None if is_binary else _estimate_request_cost(spec)[0]
    return count_gateways(plan.throughput, *_get_request_size(spec, plan), seconds)


def compute_gateway_rate(spec: EnsembleSpec, plan: Plan) -> float:
    """Return the rate that the gateways of one replica can read in a cluster, in the plan's unit.

    This is the limit for binary tensors. The autoscaler measures what other requests cost, so no pod depends on a guess
    about the clients.
    """
    return spec.serving.gateway_count * estimate_gateway_rate(*_get_request_size(spec, plan))


def describe_gateway_bottleneck(spec: EnsembleSpec, plan: Plan, gateways: int | None = None) -> str | None:
    """Describe the bottleneck if the gateways cannot sustain a plan's throughput, or return None.

    Args:
        plan: The plan of one replica.
        gateways: The number of gateways per replica. The default is the number used in a cluster.
    """
    gateways = gateways or spec.serving.gateway_count
    seconds, form = _estimate_request_cost(spec)
    each = estimate_gateway_rate(*_get_request_size(spec, plan), seconds)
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
        f"gateway{'s' if gateways > 1 else ''} can read about {gateways * each:,.0f} {plan.unit}/s{form}; {remedy}"
    )


def _estimate_request_cost(spec: EnsembleSpec) -> tuple[float | None, str]:
    """Return the CPU time of the most expensive form of request that the spec suggests, and the phrase that names it.

    The time is None for binary tensors over HTTP.
    """
    costs = []
    if spec.serving.grpc_port is not None:
        costs.append((GRPC_SECONDS, " over gRPC"))
    inputs = spec.request_signature.inputs if spec.transforms else spec.inputs
    columns = sum(len(tensor.columns or ()) for tensor in inputs)
    if columns:
        costs.append((estimate_json_seconds(columns, spec.objective.request_rows), " as JSON records"))
    return max(costs) if costs else (None, "")


def _get_request_size(spec: EnsembleSpec, plan: Plan) -> tuple[int, int]:
    """Return the bytes per item and the items per request. Without transforms, an item is a row."""
    transform = plan.transform
    if transform is not None:
        return max(1, transform.stage.item_bytes), spec.objective.request_rows
    return sum(map(row_stride, spec.inputs)), spec.objective.request_rows
