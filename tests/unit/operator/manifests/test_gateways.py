"""Additional gateways increase the requests of head pods only."""

from __future__ import annotations

import json
from typing import Any

from support.sample_plans import DIGESTS, SETTINGS, UID, children, gpu, make_ensemble, make_plan_on

CELLS = [("a", "gpu0", "one", 8), ("a", "gpu0", "two", 8), ("b", "gpu1", "three", 8)]
PLAN = make_plan_on([gpu("gpu0", "a"), gpu("gpu1", "b")], CELLS)


def get_requests(**serving: Any) -> list[tuple[str, int, int | None]]:
    """Return the cores, MiB and gateway count of the head and of a shard."""
    made = children(make_ensemble(serving=serving), UID, [PLAN], DIGESTS, SETTINGS)
    pods = [one["spec"]["containers"][0]["resources"]["requests"] for one in made if one["kind"] == "Pod"]
    configs = [json.loads(one["data"]["config.json"]) for one in made if one["kind"] == "ConfigMap"]
    return [
        (pod["cpu"], _mib(pod["memory"]), config.get("serving", {}).get("gateways"))
        for pod, config in zip(pods, configs, strict=True)
    ]


def _mib(quantity: str) -> int:
    return int(quantity[:-2]) * (1024 if quantity.endswith("Gi") else 1)


def test_head_requests_core_and_memory_per_gateway() -> None:
    (cpu, memory, none), shard = get_requests()
    (more_cpu, more_memory, gateways), same = get_requests(gateways=3)
    assert (cpu, none) == ("500m", None) and (more_cpu, gateways) == ("2500m", 3)
    assert more_memory >= memory + 2 * 2 * 64, "bodies that wait outside the arena"
    assert same == shard
