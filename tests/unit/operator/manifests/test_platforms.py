"""Objects that meet the requirements of OpenShift, service meshes and node drains."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.settings import PodSettings
from support.sample_plans import DIGESTS, SETTINGS, UID, children, cpu, gpu, make_ensemble, make_plan, make_plan_on

Object = dict[str, Any]

IDS = {"runAsUser", "runAsGroup", "fsGroup"}


def of_kind(objects: list[Object], kind: str) -> list[Object]:
    return [o for o in objects if o["kind"] == kind]


def all_pods(settings: PodSettings = SETTINGS, **spec: Any) -> list[Object]:
    """Return a serving pod and a profiling pod, each on a GPU."""
    ensemble = make_ensemble(**spec)
    plan = make_plan([gpu("gpu0")], {("gpu0", m): 8 for m in DIGESTS})
    serving = children(ensemble, UID, [plan], DIGESTS, settings)
    return of_kind(
        [*serving, *build_profiling_objects(ensemble, UID, ensemble.spec.members[0], gpu("gpu1"), settings)], "Pod"
    )


def test_pods_name_no_user_where_the_namespace_gives_them_one() -> None:
    """OpenShift's restricted-v2 refuses ids outside the namespace's range, and fills in those that are missing."""
    for pod in all_pods(replace(SETTINGS, user=None)):
        contexts = [pod["spec"]["securityContext"], *(c["securityContext"] for c in pod["spec"]["containers"])]
        assert not any(IDS & set(context) for context in contexts)
        assert contexts[0]["runAsNonRoot"] is True
    assert all(set(pod["spec"]["securityContext"]) > IDS for pod in all_pods())


def spread(copies: int) -> list[Object]:
    """Return replicas of two pods each: a head, and a shard on another node."""
    plans = [
        make_plan_on(
            [gpu("gpu0", f"a{i}"), cpu("cpu0", f"b{i}")],
            [(f"a{i}", "gpu0", "one", 8), (f"a{i}", "gpu0", "two", 8), (f"b{i}", "cpu0", "three", 8)],
        )
        for i in range(copies)
    ]
    return children(make_ensemble(), UID, plans, DIGESTS, SETTINGS)


def selected(pods: list[Object], selector: dict[str, str]) -> list[Object]:
    return [pod for pod in pods if selector.items() <= pod["metadata"]["labels"].items()]


@pytest.mark.parametrize("copies", [2, 3])
def test_drain_evicts_one_pod_at_a_time(copies: int) -> None:
    objects = spread(copies)
    (budget,) = of_kind(objects, "PodDisruptionBudget")
    pods = of_kind(objects, "Pod")
    assert len(pods) == 2 * copies
    assert selected(pods, budget["spec"]["selector"]["matchLabels"]) == pods
    assert budget["spec"]["minAvailable"] == len(pods) - 1


def test_profiling_pods_are_not_in_disruption_budget() -> None:
    (budget,) = of_kind(spread(2), "PodDisruptionBudget")
    assert not selected(all_pods()[1:], budget["spec"]["selector"]["matchLabels"])


def test_heads_reach_shards_through_an_ambient_mesh() -> None:
    """ztunnel delivers all traffic for a pod to port 15008."""
    (policy,) = of_kind(spread(1), "NetworkPolicy")
    (rule,) = policy["spec"]["ingress"]
    assert {port["port"] for port in rule["ports"]} == {8000, 15008}


def test_a_service_and_its_pods_have_a_port_for_grpc_unless_it_is_switched_off() -> None:
    plan = make_plan([gpu("gpu0")], {("gpu0", m): 8 for m in DIGESTS})
    usual = {"http": 8000, "grpc": 8001}
    for serving, ports in (({}, usual), ({"grpcPort": 9}, usual | {"grpc": 9}), ({"grpcPort": 0}, {"http": 8000})):
        ensemble = make_ensemble(serving=serving)
        objects = children(ensemble, UID, [plan], DIGESTS, SETTINGS)
        (pod,), (one,) = of_kind(objects, "Pod"), of_kind(objects, "Service")
        assert {p["name"]: p["containerPort"] for p in pod["spec"]["containers"][0]["ports"]} == ports
        assert {p["targetPort"]: p["port"] for p in one["spec"]["ports"]} == ports
