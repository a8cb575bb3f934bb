"""The operator is as safe as a Deployment: during contested updates, with a slow control plane, and after edits.

It runs with only the chart's permissions.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from support.testbed.client import ApiError, Manifest
from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space, is_ready
from support.testbed.permissions import allow
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = tuple(gpu_node(pool, count=4, labels={"pool": pool}) for pool in ("for-ensembles", "for-deployments"))
BUDGETS = "/apis/policy/v1"


@pytest.fixture(scope="module")
def operator(kwok: Kwok, nodes: list[str]) -> Iterator[Operator]:
    with Operator(kwok.plane, token=allow(kwok, kwok.plane.namespace(), cluster=True)) as running:
        yield running


def apply(space: Space, **spec: Any) -> None:
    placement = {"nodeSelector": {"pool": "for-ensembles"}}
    space.apply("e", devices={"kinds": ["GPU"], "max": 1}, placement=placement, **spec)


def serve(space: Space, **spec: Any) -> None:
    """Apply the ensemble `e`, and wait until exactly its current pods are endpoints."""
    apply(space, **spec)
    space.wait("e", "UpToDate")
    wait_for(lambda: get_ready_endpoints(space, "e") == space.list_pod_uids("e"), "all endpoints")


def get_path(space: Space, plural: str, name: str = "e", group: str = "/api/v1") -> str:
    return f"{group}/namespaces/{space.namespace}/{plural}/{name}"


def build_gpu_pod(pool: str, **fields: Any) -> Manifest:
    container = {"name": "main", "image": "main", "resources": {"limits": {"nvidia.com/gpu": "1"}}}
    return {"nodeSelector": {"pool": pool}, "containers": [container], **fields}


@pytest.fixture
def patient_class(kwok: Kwok) -> Iterator[str]:
    """A PriorityClass whose pods preempt nothing, but are first in line for a freed GPU."""
    body = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "patient"}}
    kwok.plane.admin.create(body | {"value": 10, "preemptionPolicy": "Never"})
    yield "patient"
    kwok.plane.admin.delete(kwok.plane.admin.path(body))


@pytest.mark.parametrize("rollout", [{}, pytest.param({"maxUnavailable": 1}, marks=pytest.mark.slow)], ids=str)
def test_contested_update_keeps_as_many_endpoints_as_a_deployment(
    space: Space, operator: Operator, patient_class: str, rollout: dict[str, Any]
) -> None:
    def has_running_rival(pool: str) -> bool:
        rivals = space.plane.admin.items(f"/api/v1/namespaces/{space.namespace}/pods", labelSelector=f"rival={pool}")
        return any("nodeName" in pod["spec"] for pod in rivals)

    pools = ("for-ensembles", "for-deployments")
    labels = {"app": "d"}
    deployment = {
        "replicas": 4,
        "strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}},
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": build_gpu_pod("for-deployments")},
    }
    space.create("apps/v1", "Deployment", "d", deployment)
    space.create("v1", "Service", "d", {"selector": labels, "ports": [{"port": 80}]})
    try:
        serve(space, replicas=4, rollout=rollout)
        wait_for(lambda: len(get_ready_endpoints(space, "d")) == 4, "the Deployment's endpoints")
        for pool in pools:
            for index in range(4):
                pod = build_gpu_pod(pool, priorityClassName=patient_class)
                space.create("v1", "Pod", f"{pool}-{index}", pod, labels={"rival": pool})
        recording = Recording(space, "endpointslices")

        apply(space, replicas=4, rollout=rollout, restartedAt="1")
        space.plane.kubectl("rollout", "restart", "deployment/d", namespace=space.namespace)

        # A rival that is in kube-scheduler's backoff misses its GPU, so an update may also complete.
        wait_for(lambda: has_running_rival("for-ensembles") or space.is_current("e", "UpToDate"), "a lost GPU")
        wait_for(lambda: count_fewest_endpoints(recording, "d") != [4], "the Deployment's update")
        operator.idle(1)
        ours, theirs = count_fewest_endpoints(recording, "e", "d")
        assert ours >= theirs == 3
    finally:
        space.plane.kubectl("delete", "deployment/d", namespace=space.namespace)
        space.plane.kubectl("delete", "pods", "--all", "--wait=false", namespace=space.namespace)


@pytest.mark.parametrize(
    ("replicas", "rollout"),
    [(1, {}), (2, {}), pytest.param(2, {"mixRevisions": True}, marks=pytest.mark.slow)],
    ids=["single", "blue-green", "mixed"],
)
def test_update_with_a_paused_controller_manager_keeps_all_endpoints(
    space: Space, replicas: int, rollout: dict[str, Any]
) -> None:
    serve(space, replicas=replicas, rollout=rollout)
    service = space.plane.admin.get(get_path(space, "services"))
    recording = Recording(space, "endpointslices")

    for update in range(3):
        with space.plane.held(space.plane.controllers):
            apply(space, replicas=replicas, rollout=rollout, restartedAt=str(update))
            space.wait("e", "UpToDate")
        wait_for(lambda: get_ready_endpoints(space, "e") == space.list_pod_uids("e"), "the new endpoints")

    assert count_fewest_endpoints(recording, "e") == [replicas]
    assert space.plane.admin.get(get_path(space, "services")) == service


def test_grpc_port_has_a_standard_app_protocol(space: Space) -> None:
    serve(space)
    ports = space.plane.admin.get(get_path(space, "services"))["spec"]["ports"]
    assert {port["name"]: port["appProtocol"] for port in ports} == {"http": "http", "grpc": "kubernetes.io/h2c"}


def replace_pod(space: Space) -> None:
    """Delete a pod, and wait until its successor is ready."""
    before = space.list_pod_uids("e")
    space.plane.admin.delete(get_path(space, "pods", space.pods("e")[0]["metadata"]["name"]))
    wait_for(lambda: len(space.list_pod_uids("e") - before) == 1, "a new pod", 30)
    # The status may still date from before the deletion, so the pods themselves are checked first.
    wait_for(lambda: all(map(is_ready, space.pods("e"))), "the new pod's readiness", 30)
    wait_for(lambda: space.status("e").get("readyReplicas") == len(before), "all replicas", 30)


def test_edits_that_contradict_an_apply_are_undone(space: Space) -> None:
    serve(space, replicas=2)
    admin = space.plane.admin
    service = get_path(space, "services")
    budget = get_path(space, "poddisruptionbudgets", group=BUDGETS)
    admin.merge(service, {"spec": {"sessionAffinity": "ClientIP"}})  # a field that the operator leaves to others
    http, grpc = admin.get(service)["spec"]["ports"]
    edits = [
        (budget, {"spec": {"minAvailable": None, "maxUnavailable": 2}}),
        (service, {"spec": {"ports": [http | {"port": 80}, grpc]}}),
        (service, {"spec": {"ports": [http, grpc, http | {"name": "more", "port": 80}]}}),
        (service, {"metadata": {"labels": None}}),  # the operator's watch sees a deletion
        (service, {"spec": {"selector": {"app": "other"}}}),
    ]

    def read(path: str) -> tuple[Any, ...]:
        body = admin.get(path)
        return body["spec"], body["metadata"].get("labels"), body["metadata"]["uid"]

    for path, patch in edits:
        before = read(path)
        admin.merge(path, patch)
        wait_for(lambda: read(path) == before, f"the repair of {patch}", 30)  # noqa: B023
    replace_pod(space)
    space.wait("e", "Degraded", "False", seconds=30)


def test_edited_annotations_of_the_service_are_restored_and_others_are_kept(space: Space) -> None:
    serve(space, service={"annotations": {"example.com/internal": "true"}})
    admin = space.plane.admin
    service = get_path(space, "services")

    def read() -> dict[str, str]:
        return admin.get(service)["metadata"]["annotations"]

    admin.merge(service, {"metadata": {"annotations": {"example.com/state": "ready"}}})
    before = read()
    assert {"example.com/internal", "example.com/state"} <= before.keys()
    for value in ("false", None):
        admin.merge(service, {"metadata": {"annotations": {"example.com/internal": value}}})
        wait_for(lambda: read() == before, f"the repair of the value {value}", 30)


@contextmanager
def reject_writes(space: Space, *resources: str) -> Iterator[None]:
    """Let an admission policy reject the writes of Services and of other resources in the namespace."""
    group = "admissionregistration.k8s.io/v1"
    metadata = {"name": space.namespace}
    rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE", "UPDATE"]}
    constraints = {
        "resourceRules": [rule | {"resources": ["services", *resources]}],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": space.namespace}},
    }
    specs = {
        "ValidatingAdmissionPolicy": {"matchConstraints": constraints, "validations": [{"expression": "false"}]},
        "ValidatingAdmissionPolicyBinding": {"policyName": space.namespace, "validationActions": ["Deny"]},
    }
    bodies = [{"apiVersion": group, "kind": kind, "metadata": metadata, "spec": spec} for kind, spec in specs.items()]

    def is_enforced() -> bool:
        probe = {"metadata": {"labels": {"probe": "true"}}}
        try:
            path = get_path(space, "services")
            space.plane.admin.request("PATCH", path, probe, media="application/merge-patch+json", dryRun="All")
        except ApiError:
            return True
        return False

    for body in bodies:
        space.plane.admin.create(body)
    try:
        wait_for(is_enforced, "the policy")
        yield
    finally:
        for body in bodies:
            space.plane.admin.delete(space.plane.admin.path(body))


def test_lost_pod_is_replaced_while_other_writes_are_rejected(space: Space) -> None:
    serve(space, replicas=2)
    with reject_writes(space, "poddisruptionbudgets", "configmaps", "controllerrevisions"):
        space.plane.admin.delete(get_path(space, "services"))
        space.plane.admin.delete(get_path(space, "poddisruptionbudgets", group=BUDGETS))
        wait_for(lambda: space.condition("e", "Degraded")[1] == "ApiError", "the error in the status", 30)
        replace_pod(space)
    space.wait("e", "Degraded", "False")
    assert space.made("e")["services"] == space.made("e")["poddisruptionbudgets"] == ["e"]


def test_mounted_config_map_is_restored_after_an_in_place_update(space: Space) -> None:
    serve(space)
    (pod,) = space.pods("e")
    name = next(volume["configMap"]["name"] for volume in pod["spec"]["volumes"] if "configMap" in volume)
    path = get_path(space, "configmaps", name)
    apply(space, serving={"timeoutMs": 1234})
    wait_for(lambda: "1234" in space.pods("e")[0]["metadata"]["annotations"]["ensembles.dev/update"], "the update")

    space.plane.admin.delete(path)

    wait_for(lambda: space.plane.admin.exists(path), "the ConfigMap")
    assert json.loads(space.plane.admin.get(path)["data"]["config.json"])["serving"]["timeoutMs"] == 1234
    assert space.list_pod_uids("e") == {pod["metadata"]["uid"]}
