"""The real operator, with only the chart's permissions, packs ensembles onto GPUs through shared ResourceClaims."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemble_operator.manifests.labels import DEVICES
from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, device_class, node, resource_slice
from support.testbed.operating import Operator, Space
from support.testbed.permissions import allow
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)

NVIDIA = "gpu.nvidia.com"
COSTS = {"memory_mib": 1024, "seconds": 0.01}
SHARING = {
    "devices": {"kinds": ["GPU"], "sharing": "Namespace"},
    "objective": {"goal": "FewestDevices", "rate": 5, "p99Ms": 250},
    "placement": {"nodeSelector": {"pool": "sharing"}},
}


@pytest.fixture(scope="module")
def nodes(kwok: Kwok) -> Iterator[list[str]]:
    """One node with two GPUs of 40 GiB."""
    names = kwok.add(node("sharing", labels={"pool": "sharing"}))
    kwok.plane.admin.apply(device_class(NVIDIA, NVIDIA, "gpu"))
    kwok.plane.admin.create(resource_slice(names[0], count=2))
    yield names
    kwok.remove(names)


@pytest.fixture(scope="module")
def operator(kwok: Kwok, nodes: list[str]) -> Iterator[Operator]:
    with Operator(kwok.plane, token=allow(kwok, kwok.plane.namespace(), cluster=True)) as running:
        yield running


def claims(space: Space) -> list[Manifest]:
    return space.items("resourceclaims", group="/apis/resource.k8s.io/v1")


def uids(objects: list[Manifest]) -> set[str]:
    return {one["metadata"]["uid"] for one in objects}


def test_twenty_ensembles_run_on_two_gpus(space: Space, operator: Operator) -> None:
    names = [f"small-{i}" for i in range(20)]
    for name in names:
        space.apply(name, {"a": 1.0}, **SHARING)
    for name in names:
        space.wait(name)
    operator.idle()
    pods, shared = space.pods(), claims(space)
    assert len(pods) == 20 and len(shared) == 2
    for claim in shared:
        (result,) = claim["status"]["allocation"]["devices"]["results"]
        own = [pod for pod in pods if f'"name":"{result["device"]}"' in pod["metadata"]["annotations"][DEVICES]]
        users, owners = claim["status"]["reservedFor"], claim["metadata"]["ownerReferences"]
        assert len(own) > 1 and {user["uid"] for user in users} == {owner["uid"] for owner in owners} == uids(own)

    environment = os.environ | {"KUBECONFIG": str(space.plane.kubeconfig(None)), "COLUMNS": "160"}
    command = [str(Path(sys.executable).with_name("ensemblectl")), "inventory"]
    shown = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    print(shown)
    assert "sharing/gpu-0 is shared" in shown and all(f"{space.namespace}/{name} " in shown for name in names)

    operator.restart()
    operator.idle()
    assert uids(space.pods()) == uids(pods) and uids(claims(space)) == uids(shared)

    operator.program.kill()
    try:
        space.clear()
        wait_for(lambda: not claims(space), "the claims deleted without the operator")
    finally:
        operator.start()


@pytest.mark.slow
def test_claim_outlives_its_first_pod_and_quota_errors_are_reported(space: Space, operator: Operator) -> None:
    hard = {f"{NVIDIA}.deviceclass.resource.k8s.io/devices": "1"}
    metadata = {"name": "gpus", "namespace": space.namespace}
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": {"hard": hard}}
    space.plane.admin.create(quota)
    for name in ("first", "second"):
        space.apply(name, {"a": 1.0}, **SHARING)
        space.wait(name)
    before = uids(claims(space))
    space.delete("first")
    space.apply("second", {"a": 2.0}, **SHARING)
    space.wait("second", "UpToDate")
    assert uids(claims(space)) == before and len(before) == 1

    space.apply("busy", {"a": 1.0}, **SHARING | {"objective": {"goal": "FewestDevices", "rate": 70}})
    wait_for(lambda: "quotas leave" in space.condition("busy", "Planned")[2], "the quota in the status")
    space.plane.admin.delete(space.plane.admin.path(quota))
    space.wait("busy")
    space.wait("busy", "Planned")
