"""The runtime of a plan on this machine, with a way in that is as wide as the plan needs."""

from __future__ import annotations

from ensemble_operator.cli.planning_input import PlanningInput
from ensemble_operator.inventory.local import discover_local_devices
from ensemble_operator.manifests.gateway_capacity import count_required_gateways, describe_gateway_bottleneck
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import DeviceKind, Listen, RuntimeConfig, core_count
from ensemble_runtime.config.sizes import shared_memory_bound

_MAX_SHARED_MEMORY_BYTES = 2**30
"""Of shared memory, that several gateways may take unasked."""


def local_runtime_config(prepared: PlanningInput, plan: Plan, listen: Listen) -> RuntimeConfig:
    """What `ensemblectl` serves; where the manifest does not say how many gateways, the plan does."""
    config = build_local_config(prepared.ensemble, prepared.digests, plan, listen)
    needed = count_required_gateways(prepared.ensemble.spec, plan.rate)
    if needed == 1 or config.serving.gateways is not None:
        return config
    gateways = min(needed, _spare_cores(plan), _MAX_SHARED_MEMORY_BYTES // shared_memory_bound(config))
    if gateways <= 1:
        return config
    return config.model_copy(update={"serving": config.serving.model_copy(update={"gateways": gateways})})


def describe_gateway_limit(prepared: PlanningInput, plan: Plan) -> str | None:
    """What to tell of a plan that computes more than those gateways read; None: they do not limit it."""
    gateways = local_runtime_config(prepared, plan, Listen()).serving.gateway_count
    return describe_gateway_bottleneck(prepared.ensemble.spec, plan.rate, gateways)


def _spare_cores(plan: Plan) -> int:
    """Cores of this machine beside those of the plan's workers and of the combiner."""
    cores = sum(device.kind is DeviceKind.CPU for device in discover_local_devices(1))
    return cores - sum(core_count(d.type) if d.kind is DeviceKind.CPU else 1 for d in plan.devices) - 1
