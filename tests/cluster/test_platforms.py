"""A cluster with zones, nodes of other platforms, and user IDs assigned by namespaces."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.testbed.client import ApiError, Manifest
from support.testbed.kwok import gpu_node
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
ZONE = "topology.kubernetes.io/zone"
NODES = (
    gpu_node("plat-arm", labels={"kubernetes.io/arch": "arm64", ZONE: "a"}),
    gpu_node("plat-windows", labels={"kubernetes.io/os": "windows", ZONE: "b"}),
    *(gpu_node(f"plat-{name}", count=1, labels={ZONE: name[0]}) for name in ("a1", "a2", "b1", "b2")),
)
OURS = {"plat-a1", "plat-a2", "plat-b1", "plat-b2"}
SETTINGS = {"user_ids": "Assigned"}


@pytest.fixture
def openshift(space: Space) -> Iterator[Space]:
    """As the SCC restricted-v2 has it: no pod names a user or a group that is not of the namespace's range."""
    group, name = "admissionregistration.k8s.io/v1", f"ids-{space.namespace}"
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    ids = [f"!has(object.spec.securityContext.{field})" for field in ("runAsUser", "runAsGroup", "fsGroup")]
    check = {"expression": " && ".join(ids), "message": "65532 is not an allowed group"}
    policy = {"matchConstraints": {"resourceRules": [pods]}, "validations": [check]}
    where = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": space.namespace}}}
    bound = {"policyName": name, "validationActions": ["Deny"], "matchResources": where}
    made: list[Manifest] = [
        {"apiVersion": group, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name}, "spec": policy},
        {"apiVersion": group, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name}, "spec": bound},
    ]
    for one in made:
        space.plane.admin.create(one)
    trial = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial", "namespace": space.namespace}}
    trial |= {"spec": {"securityContext": {"fsGroup": 65532}, "containers": [{"name": "c", "image": "i"}]}}

    def counts() -> bool:
        try:
            space.plane.admin.create(trial, dryRun="All")
        except ApiError:
            return True
        return False

    wait_for(counts, "the policy counts")
    yield space
    for one in reversed(made):
        space.plane.admin.delete(space.plane.admin.path(one))


def homes(space: Space, name: str) -> set[str]:
    return {pod["spec"]["nodeName"] for pod in space.pods(name)}


def test_replicas_use_image_platform_and_spread_over_zones(openshift: Space, operator: Operator) -> None:
    space = openshift
    space.apply("two", {"a": 1.0}, devices={"kinds": ["GPU"], "max": 1}, replicas=2)
    space.wait("two", "UpToDate")
    assert {home[:6] for home in homes(space, "two")} == {"plat-a", "plat-b"} and homes(space, "two") < OURS


def test_drain_evicts_one_pod_of_multi_node_replicas_at_a_time(space: Space, operator: Operator) -> None:
    space.profiles("a", "b", memory_mib=30 * 1024)
    space.apply("wide", replicas=2)
    space.wait("wide", "UpToDate")
    assert homes(space, "wide") == OURS
    path = f"/apis/policy/v1/namespaces/{space.namespace}/poddisruptionbudgets/wide"
    wait_for(lambda: space.plane.admin.get(path)["status"].get("currentHealthy") == 4, "all pods are counted")
    assert space.plane.admin.get(path)["status"]["disruptionsAllowed"] == 1
