"""A mixed, full and partly broken fleet on a real control plane. The simulated fleet has more situations."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.util.termination_message import pack
from support.testbed.client import Manifest
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Space, digest, is_ready
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
T4 = "Tesla-T4"
NODES = (
    gpu_node("fleet-a100", count=1),
    gpu_node("fleet-t4-1", T4, count=1, memory_mib=15360, labels={"type": "t4"}),
    gpu_node("fleet-t4-2", T4, count=1, memory_mib=15360, labels={"type": "t4"}),
)
ON_T4 = {"nodeSelector": {"type": "t4"}}
WRONG_PULL_SECRET = {"imagePullSecrets": ["wrong"]}
"""The simulated kubelets fail to pull the image of such a pod."""


def list_serving_nodes(space: Space, name: str) -> list[str]:
    pods = (pod for pod in space.pods(name) if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "shard")
    return sorted(pod["spec"]["nodeName"] for pod in pods if is_ready(pod))


def finish_profiling(space: Space, kwok: Kwok, name: str, member: str, device_type: str) -> None:
    def list_scheduled() -> list[Manifest]:
        return [pod for pod in space.pods(name) if pod["spec"].get("nodeName")]

    wait_for(lambda: len(list_scheduled()) == 1, "a profiling pod on a node")
    point = {"digest": digest(member), "deviceType": device_type, "precision": "FP32", "memoryBytes": 2**30}
    kwok.finish(list_scheduled()[0], message=pack([point | {"batchSize": size, "seconds": 0.01} for size in (1, 8)]))


def test_new_model_starts_although_another_type_is_busy(space: Space, kwok: Kwok) -> None:
    space.profiles("a", device_type=T4)
    space.apply("holder", {"a": 1.0}, replicas=2, placement=ON_T4)
    space.wait("holder", "UpToDate")

    space.apply("new", {"unknown": 1.0})
    finish_profiling(space, kwok, "new", "unknown", A100)

    space.wait("new", "UpToDate")
    assert list_serving_nodes(space, "new") == ["fleet-a100"]


def test_urgent_new_model_preempts_a_surplus_replica_to_profile(space: Space, kwok: Kwok) -> None:
    space.profiles("a", device_type=T4)
    space.apply("several", {"a": 1.0}, replicas=2, placement=ON_T4)
    space.wait("several", "UpToDate")
    space.apply("single", {"a": 1.0})
    space.wait("single", "UpToDate")
    (single,) = space.pods("single")

    space.apply("urgent", {"unknown": 1.0}, priority=5, preemption="LowerPriority", placement=ON_T4)
    finish_profiling(space, kwok, "urgent", "unknown", T4)

    space.wait("urgent", "UpToDate")
    assert len(list_serving_nodes(space, "several")) == 1
    assert [pod["metadata"]["uid"] for pod in space.pods("single")] == [single["metadata"]["uid"]]


def test_pod_leaves_a_node_whose_gpu_fails_and_the_node_is_named(space: Space, kwok: Kwok) -> None:
    space.profiles("a", device_type=T4)
    space.apply("digits", {"a": 1.0}, placement=ON_T4)
    space.wait("digits", "UpToDate")
    (pod,) = space.pods("digits")
    assert pod["spec"]["nodeName"] == "fleet-t4-1"

    kwok.crash(pod, DeviceUnavailableError.exit_code, "CUDA cannot be initialized")

    wait_for(lambda: list_serving_nodes(space, "digits") == ["fleet-t4-2"], "a ready pod on the other node")
    space.wait("digits", "NodesAvoided")
    _, reason, message = space.condition("digits", "NodesAvoided")
    assert reason == "DeviceFailure" and "fleet-t4-1" in message

    def has_event() -> bool:
        return any(event["reason"] == reason and "fleet-t4-1" in event["message"] for event in space.events())

    wait_for(has_event, "an Event that names the node")
    command = [sys.executable, "-m", "ensemblectl.cli.main", "inventory", "-o", "json"]
    environment = {**os.environ, "KUBECONFIG": str(space.plane.kubeconfig())}
    nodes = json.loads(subprocess.check_output(command, env=environment, timeout=100))
    noted = [node["name"] for node in nodes if any(f"{space.namespace}/digits" in note for note in node["notes"])]
    assert noted == ["fleet-t4-1"]


def test_small_model_leaves_the_only_large_gpu(space: Space) -> None:
    space.profiles("a", device_type=T4, seconds=0.008)
    for device_type in (A100, T4):
        space.profiles("large", device_type=device_type, memory_mib=30_000)
    space.apply("small", {"a": 1.0}, objective={"goal": "FewestDevices", "rate": 5})
    space.wait("small", "UpToDate")
    assert list_serving_nodes(space, "small") == ["fleet-a100"]

    space.apply("large", {"large": 1.0})

    space.wait("large", "UpToDate")
    assert list_serving_nodes(space, "large") == ["fleet-a100"] and list_serving_nodes(space, "small") == ["fleet-t4-1"]
    assert not [event for event in space.events() if event["reason"] == "DoesNotFit"]


def test_pod_leaves_a_node_that_cannot_start_its_container(space: Space, kwok: Kwok) -> None:
    space.profiles("a", device_type=T4)
    space.apply("digits", {"a": 1.0}, placement=ON_T4)
    space.wait("digits", "UpToDate")
    (pod,) = space.pods("digits")

    kwok.crash(pod, 128, "nvidia-container-cli: driver/library version mismatch")

    wait_for(lambda: list_serving_nodes(space, "digits") == ["fleet-t4-2"], "a ready pod on the other node")
    space.wait("digits", "NodesAvoided")
    _, reason, message = space.condition("digits", "NodesAvoided")
    assert reason == "StartError" and "version mismatch" in message


def test_missed_deadline_costs_the_next_rollout_no_surge(space: Space, kwok: Kwok) -> None:
    space.profiles("a", device_type=T4)
    settings = {"placement": ON_T4, "rollout": {"progressTimeoutSeconds": 3}}
    space.apply("digits", {"a": 1.0}, replicas=2, placement=ON_T4)  # a slow start must not miss the short deadline
    space.wait("digits", "UpToDate")
    kept, failing = sorted(space.pods("digits"), key=lambda pod: pod["metadata"]["labels"]["ensembles.dev/copy"])
    space.apply("digits", {"a": 1.0}, replicas=2, **settings)
    kwok.crash(failing, 1)
    wait_for(lambda: failing["metadata"]["uid"] not in space.list_pod_uids("digits"), "the end of its deadline")
    space.apply("digits", {"a": 1.0}, **settings)
    wait_for(lambda: space.list_pod_uids("digits") == {kept["metadata"]["uid"]}, "one replica")

    space.apply("digits", {"a": 1.0}, **settings | {"placement": ON_T4 | WRONG_PULL_SECRET})

    space.wait_for_events("RolledBack")
    assert kept["metadata"]["uid"] in space.list_pod_uids("digits")


def test_replicas_that_cannot_pull_give_way_to_an_ensemble_without_one(space: Space) -> None:
    space.profiles("a", device_type=T4)
    space.apply("pull-fails", {"a": 1.0}, replicas=2, placement=ON_T4)
    space.wait("pull-fails", "Degraded")

    space.apply("digits", {"a": 1.0}, placement=ON_T4)

    space.wait("digits", "UpToDate")
    (event,) = space.wait_for_events("SurplusReclaimed")
    assert event["involvedObject"]["name"] == "pull-fails"


def test_ensemble_wakes_with_its_last_good_revision(space: Space) -> None:
    space.profiles("a", device_type=T4)
    space.apply("digits", {"a": 1.0}, placement=ON_T4)
    space.wait("digits", "UpToDate")
    space.apply("digits", {"a": 1.0}, replicas=0, placement=ON_T4)
    wait_for(lambda: not space.pods("digits"), "no pods")
    space.apply("digits", {"a": 1.0}, replicas=0, placement=ON_T4 | WRONG_PULL_SECRET)
    space.wait("digits", "UpToDate")
    assert space.condition("digits", "UpToDate")[1] == "RolloutDeferred"

    space.apply("digits", {"a": 1.0}, placement=ON_T4 | WRONG_PULL_SECRET)

    space.wait("digits", "Degraded")
    assert len(list_serving_nodes(space, "digits")) == 1
