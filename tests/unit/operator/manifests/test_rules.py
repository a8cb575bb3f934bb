"""The constraints of LimitRanges and ResourceQuotas on containers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.resource_limits import ResourceLimits, merge_limits, parse_limit_range, parse_quota
from support.sample_plans import SETTINGS, UID, cpu, gpu, make_ensemble

MIB = 2**20


def limit_range(**item: Any) -> ResourceLimits:
    return parse_limit_range({"spec": {"limits": [{"type": "Container", **item}]}})


def quota(hard: dict[str, str], used: dict[str, str] | None = None, **spec: Any) -> ResourceLimits:
    return parse_quota({"spec": {"hard": hard, **spec}, "status": {"hard": hard, "used": used or {}}})


def measuring(device: Device, *rules: ResourceLimits) -> dict[str, dict[str, str]]:
    """Return the resources of a profiling pod on a device."""
    ensemble = make_ensemble()
    settings = replace(SETTINGS, rules=merge_limits(rules))
    (pod,) = (
        o
        for o in build_profiling_objects(ensemble, UID, ensemble.spec.members[0], device, settings)
        if o["kind"] == "Pod"
    )
    (container,) = pod["spec"]["containers"]
    found: dict[str, dict[str, str]] = container["resources"]
    return found


def test_no_limits_are_added_without_constraints() -> None:
    assert measuring(gpu("gpu0"))["limits"] == {"nvidia.com/gpu": "1"}


@pytest.mark.parametrize(
    ("rules", "cpu_limit"),
    [
        pytest.param(quota({"limits.cpu": "64", "limits.memory": "1Ti"}), "2", id="a quota wants to be told"),
        pytest.param(limit_range(default={"cpu": "250m", "memory": "256Mi"}), "2", id="a default below the request"),
        pytest.param(limit_range(max={"cpu": "1", "memory": "2Gi"}), "1", id="a maximum"),
        pytest.param(
            limit_range(max={"cpu": "8", "memory": "8Gi"}, maxLimitRequestRatio={"cpu": "2"}), "1", id="a ratio"
        ),
        pytest.param(quota({"limits.cpu": "2", "limits.memory": "4Gi"}, {"limits.cpu": "1"}), "1", id="what is left"),
        pytest.param(
            quota({"limits.cpu": "1", "limits.memory": "1Ti"}, scopes=["Terminating"]), "2", id="of some pods"
        ),
    ],
)
def test_limit_is_set_if_namespace_requires_one(rules: ResourceLimits, cpu_limit: str) -> None:
    found = measuring(gpu("gpu0"), rules)
    assert found["requests"]["cpu"] == "500m" and found["limits"]["cpu"] == cpu_limit
    assert "memory" in found["limits"]


def test_profiling_memory_respects_quota() -> None:
    assert measuring(cpu("cpu0")) == {"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"cpu": "2"}}
    small = [limit_range(max={"memory": "2Gi"}), quota({"requests.memory": "6Gi"}, {"requests.memory": "5376Mi"})]
    assert measuring(cpu("cpu0"), small[0])["limits"]["memory"] == "2Gi"
    assert measuring(cpu("cpu0"), *small)["requests"] == {"cpu": "2", "memory": "768Mi"}
