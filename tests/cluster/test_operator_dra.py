"""Quotas, preemption, sharing and scoring on a cluster that offers its GPUs only through DRA.

The operator has only the chart's permissions, and the API server enforces OpenShift's rule for owner references.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, device_class, node, resource_slice
from support.testbed.operating import Operator, Space, ensemble
from support.testbed.permissions import allow
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NVIDIA = "gpu.nvidia.com"
DRA = "/apis/resource.k8s.io/v1"
COSTS = {"memory_mib": 1024, "seconds": 0.01}
ONE = {"kinds": ["GPU"], "max": 1}
SHARING = {
    "devices": {"kinds": ["GPU"], "sharing": "Namespace"},
    "objective": {"goal": "FewestDevices", "rate": 5, "p99Ms": 250},
    "rollout": {"replan": "Never"},
}
PREEMPTS = {"preemption": "LowerPriority", "placement": {"priorityClassName": "dra-important"}}


@pytest.fixture(scope="module")
def nodes(kwok: Kwok) -> Iterator[list[str]]:
    """One node with four GPUs, and a PriorityClass."""
    names = kwok.add(node("dra"))
    important = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "dra-important"}}
    kwok.plane.admin.apply(important | {"value": 1000})
    kwok.plane.admin.apply(device_class(NVIDIA, NVIDIA, "gpu"))
    kwok.plane.admin.create(resource_slice("dra", count=4))
    yield names
    kwok.remove(names)
    kwok.plane.admin.delete(kwok.plane.admin.path(important))


@pytest.fixture(scope="module")
def operator(kwok: Kwok, nodes: list[str]) -> Iterator[Operator]:
    with Operator(kwok.plane, token=allow(kwok, kwok.plane.namespace(), cluster=True)) as running:
        yield running


@pytest.fixture
def other(kwok: Kwok, operator: Operator) -> Iterator[Space]:
    """A second tenant."""
    tenant = Space(kwok.plane, kwok.plane.namespace())
    tenant.profiles("a", "b", **COSTS)
    yield tenant
    tenant.clear()
    kwok.plane.admin.delete(f"/api/v1/namespaces/{tenant.namespace}")


def serve(space: Space, name: str, **spec: Any) -> set[str]:
    space.apply(name, **spec)
    space.wait(name, "UpToDate")
    return space.list_pod_uids(name)


def create_quota(space: Space, resource: str = f"{NVIDIA}.deviceclass.resource.k8s.io/devices") -> None:
    path = space.create("v1", "ResourceQuota", "team", {"hard": {resource: "1"}})
    wait_for(lambda: resource in space.plane.admin.get(path).get("status", {}).get("used", {}), "the quota's status")


def delete_pod(space: Space, name: str) -> Manifest:
    """Delete an ensemble's only pod, and return its ready successor."""
    (old,) = space.pods(name)
    space.plane.kubectl("delete", "pod", old["metadata"]["name"], "--wait=false", namespace=space.namespace)
    wait_for(lambda: space.list_pod_uids(name) - {old["metadata"]["uid"]}, "a new pod", 30)
    wait_for(lambda: space.list_selected_revisions(name), "an endpoint", 30)
    (new,) = space.pods(name)
    return new


def test_tenant_holds_no_more_gpus_than_its_quota(space: Space, other: Space, operator: Operator) -> None:
    create_quota(space)
    space.apply("greedy", devices=ONE, replicas=4)
    space.wait("greedy")
    operator.idle(0.5)
    assert len(space.pods()) == 1
    assert "quota" in space.condition("greedy", "Planned")[2]
    assert len(serve(other, "modest", devices=ONE, replicas=3)) == 3


@pytest.mark.parametrize(
    "resource",
    [f"{NVIDIA}.deviceclass.resource.k8s.io/devices", "count/resourceclaims.resource.k8s.io"],
    ids=["devices", "claims"],
)
def test_quota_of_one_gpu_costs_others_one_pod(space: Space, other: Space, operator: Operator, resource: str) -> None:
    """The scheduler does not interpret a quota of claims, so only the dry run can enforce it."""
    before = serve(other, "victim", devices=ONE, replicas=4)
    create_quota(space, resource)
    space.apply("urgent", devices=ONE, replicas=4, **PREEMPTS)
    space.wait("urgent")
    wait_for(lambda: "quota" in space.condition("urgent", "Planned")[2], "the quota in the status", 30)
    operator.idle(0.5)
    assert len(space.pods()) == 1
    assert len(other.list_pod_uids("victim") & before) == 3


def test_deleted_claim_template_is_restored(space: Space) -> None:
    pods = serve(space, "e", devices=ONE)
    (template,) = space.items("resourceclaimtemplates", "e", DRA)
    path = f"{DRA}/namespaces/{space.namespace}/resourceclaimtemplates/{template['metadata']['name']}"
    space.plane.admin.delete(path)
    wait_for(lambda: space.plane.admin.exists(path), "the template")
    assert space.list_pod_uids("e") == pods


def test_every_sharer_owns_the_claim(space: Space, operator: Operator) -> None:
    first = serve(space, "first", **SHARING)
    second = serve(space, "second", **SHARING)
    operator.idle(0.5)
    (claim,) = space.items("resourceclaims", group=DRA)
    assert {owner["uid"] for owner in claim["metadata"]["ownerReferences"]} == first | second

    space.delete("first")
    wait_for(lambda: not space.items("pods", "first"), "the end of the first sharer")
    delete_pod(space, "second")


def test_sharer_that_waits_for_a_profile_gets_its_lost_pod_back(space: Space, other: Space) -> None:
    serve(other, "whole", devices=ONE, replicas=3)
    serve(space, "neighbor", **SHARING)
    serve(space, "e", **SHARING)
    revisions = space.list_selected_revisions("e")
    space.apply("e", {"unprofiled": 1.0}, **SHARING)
    wait_for(lambda: space.condition("e", "Profiled")[1] == "NoDeviceToMeasureOn", "the wait for a GPU", 30)

    delete_pod(space, "e")

    assert space.list_selected_revisions("e") == revisions


def test_scoring_job_claims_its_gpus(space: Space, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_running_pods() -> list[Manifest]:
        path = f"/api/v1/namespaces/{space.namespace}/pods"
        return space.plane.admin.items(path, fieldSelector="status.phase=Running")

    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(yaml.safe_dump(ensemble("offline", space.namespace)))
    monkeypatch.setenv("KUBECONFIG", str(space.plane.kubeconfig()))
    command = [sys.executable, "-m", "ensemblectl", "score", manifest, "--cluster", "--image=runtime"]
    command += ["--data=s3://bucket/rows", "--out=s3://bucket/scores", "--gpus=2"]
    with subprocess.Popen(command) as process:
        try:
            wait_for(list_running_pods, "a running pod", 60)
            (claim,) = space.plane.admin.items(f"{DRA}/namespaces/{space.namespace}/resourceclaims")
            assert len(claim["status"]["allocation"]["devices"]["results"]) == 2
        finally:
            process.kill()
            space.plane.kubectl("delete", "jobs,pods", "--all", "--wait=false", namespace=space.namespace)
