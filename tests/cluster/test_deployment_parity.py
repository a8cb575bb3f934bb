"""An ensemble and a Deployment of the same pod get the same mistakes, on small nodes without a spare core."""

from __future__ import annotations

import copy
from typing import Any, NamedTuple

import pytest

from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, node
from support.testbed.operating import Space, ensemble, is_ready
from support.testbed.processes import wait_for


def build_small_node(name: str, pool: str) -> Manifest:
    body = node(name, cores=2, memory_gib=4, labels={"pool": pool})
    body["status"]["allocatable"] = body["status"]["allocatable"] | {"cpu": "1930m", "memory": "3300Mi"}
    return body


pytestmark = pytest.mark.timeout(300)
NODES = (build_small_node("parity-ensemble", "ours"), build_small_node("parity-deployment", "theirs"))
COSTS = {"device_type": "cpu-1", "memory_mib": 100}
SETTINGS = {"allow_custom_code": "true"}


class Mistake(NamedTuple):
    cause: str
    placement: Manifest
    pod: Manifest
    container: Manifest
    quota: Manifest | None = None


def request_memory(cause: str, amount: str, quota: Manifest | None = None) -> Mistake:
    resources = {"resources": {"requests": {"cpu": "1", "memory": amount}}}
    return Mistake(cause, resources, {}, resources, quota)


WRONG_PULL_SECRET = Mistake(
    "ImagePullBackOff", {"imagePullSecrets": ["wrong"]}, {"imagePullSecrets": [{"name": "wrong"}]}, {}
)
MISTAKES = {
    "pull Secret": WRONG_PULL_SECRET,
    "pull Secret under a full quota": WRONG_PULL_SECRET._replace(quota={"requests.cpu": "2"}),
    "service account": Mistake("serviceaccount", {"serviceAccountName": "typo"}, {"serviceAccountName": "typo"}, {}),
    "memory beyond the nodes": request_memory("Insufficient", "20Gi"),
    "memory beyond the quota": request_memory("ExceededQuota", "3Gi", {"requests.memory": "3Gi"}),
}


def apply_ensemble(space: Space, placement: Manifest, **spec: Any) -> None:
    placement = {"nodeSelector": {"pool": "ours"}} | placement
    body = ensemble("e", space.namespace, devices={"kinds": ["CPU"]}, placement=placement, **spec)
    for member in body["spec"]["members"]:
        del member["deviceKinds"]
    space.plane.admin.apply(body)


def apply_deployment(space: Space, pod: Manifest, mistake: Mistake | None = None) -> None:
    pod_spec = copy.deepcopy(pod["spec"]) | {"nodeSelector": {"pool": "theirs"}}
    del pod_spec["nodeName"], pod_spec["serviceAccount"]
    if mistake is not None:
        pod_spec |= mistake.pod
        pod_spec["containers"][0] |= mistake.container
    labels = {"app": "twin"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod_spec}}
    metadata = {"name": "twin", "namespace": space.namespace}
    space.plane.admin.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec})


def list_serving_uids(space: Space) -> set[str]:
    pods = space.plane.admin.items(f"/api/v1/namespaces/{space.namespace}/pods")
    live = (pod for pod in pods if "deletionTimestamp" not in pod["metadata"])
    return {pod["metadata"]["uid"] for pod in live if is_ready(pod)}


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
def test_ensemble_serves_whenever_the_deployment_does(space: Space, mistake: Mistake) -> None:
    admin = space.plane.admin
    apply_ensemble(space, {})
    space.wait("e", "UpToDate")
    (pod,) = space.pods("e")
    apply_deployment(space, pod)
    wait_for(lambda: len(list_serving_uids(space)) == 2, "the Deployment's pod")
    serving = list_serving_uids(space)
    if mistake.quota is not None:
        quota = space.create("v1", "ResourceQuota", "team", {"hard": mistake.quota})
        wait_for(lambda: "used" in admin.get(quota).get("status", {}), "the quota's usage")

    apply_deployment(space, pod, mistake)
    # The preflight begins when the surge pod has waited a third of the deadline for a node.
    apply_ensemble(space, mistake.placement, rollout={"progressTimeoutSeconds": 30})
    wait_for(lambda: mistake.cause in space.condition("e", "Degraded")[2], "the cause")
    apply_ensemble(space, mistake.placement, rollout={"progressTimeoutSeconds": 1})
    wait_for(lambda: space.status("e").get("reason") == "RolledBack", "the rollback")

    assert list_serving_uids(space) == serving
    assert mistake.cause in space.status("e")["problems"][0]["message"]
    space.plane.kubectl("delete", "deployment", "twin", "--wait=false", namespace=space.namespace)


def test_pending_pod_runs_on_the_node_that_an_autoscaler_adds(space: Space, kwok: Kwok) -> None:
    apply_ensemble(space, {}, replicas=2)
    space.wait("e", "CapacityLimited")
    wait_for(lambda: len(space.pods("e")) == 2, "a Pending pod")
    pods = space.list_pod_uids("e")

    added = kwok.add(build_small_node("parity-added", "ours"))
    try:
        wait_for(lambda: space.status("e")["readyReplicas"] == 2, "the second replica")
        assert space.list_pod_uids("e") == pods
    finally:
        space.clear()
        kwok.remove(added)


@pytest.mark.slow  # the first poll of Events comes after 20 seconds
def test_last_warning_of_a_stuck_pod_is_reported(space: Space) -> None:
    apply_ensemble(space, {"image": "runtime:broken"})  # KWOK leaves such a pod Pending
    wait_for(lambda: bool(space.pods("e")), "the pod")
    (pod,) = space.pods("e")
    subject = {"kind": "Pod", **{key: pod["metadata"][key] for key in ("name", "namespace", "uid")}}
    space.wait_for_events("Scheduled")
    warning = {"type": "Warning", "reason": "FailedMount", "message": 'secret "keys" not found'}
    metadata = {"name": "mount", "namespace": space.namespace}

    space.plane.admin.create(
        {"apiVersion": "v1", "kind": "Event", "metadata": metadata, "involvedObject": subject} | warning
    )

    wait_for(lambda: space.status("e").get("reason") == "FailedMount", "the warning")
