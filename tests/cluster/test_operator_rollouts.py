"""Rollouts and rollbacks, with the real operator and API server."""

from __future__ import annotations

import subprocess
from typing import Any

import pytest

from support.sample_objects import FAST_FAILOVER
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("roll-a", count=2), gpu_node("roll-b", count=2))

WRONG = {"imagePullSecrets": ["wrong"]}
"""A setting that makes every image pull fail."""
ONE = {"devices": {"kinds": ["GPU"], "max": 1}}
BRIEF = {"progressTimeoutSeconds": 3}
"""Only for rollouts that are meant to fail, and only once the test has checked their intermediate state."""


def uids(space: Space, name: str) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in space.pods(name)}


def served(space: Space, name: str) -> str:
    """Return the revision of the ready pods that the Service selects."""
    (revision,) = space.list_selected_revisions(name)
    return revision


def revisions(space: Space, name: str) -> set[str]:
    """Return the revisions of the pods."""
    return {pod["metadata"]["labels"]["ensembles.dev/revision"] for pod in space.pods(name)}


def settle(space: Space, name: str) -> dict[str, str]:
    """Wait for the desired state, and return the pods' UIDs by name."""
    space.wait(name)
    space.wait(name, "Progressing", "False")
    return uids(space, name)


def reason(space: Space, name: str, kind: str) -> str:
    return space.condition(name, kind)[1]


def rolled_back(space: Space, name: str) -> None:
    wait_for(lambda: reason(space, name, "Degraded") == "RolledBack", "the condition says so", 60)
    wait_for(lambda: reason(space, name, "Progressing") == "RolledBack", "it is as it was", 60)


def history(space: Space, name: str) -> list[dict[str, Any]]:
    return space.items("controllerrevisions", name, "/apis/apps/v1")


def test_failed_rollout_is_rolled_back_while_old_pods_serve(space: Space, operator: Operator) -> None:
    space.apply("digits", **ONE)
    before, revision = settle(space, "digits"), served(space, "digits")

    space.apply("digits", {"a": 1.0, "b": 2.0}, **ONE, placement=WRONG)
    wait_for(lambda: len(space.pods("digits")) == 2, "the new beside the old")
    assert before.items() < uids(space, "digits").items() and served(space, "digits") == revision
    wait_for(lambda: reason(space, "digits", "Degraded") == "ImagePullBackOff", "the new pod's failure")
    space.apply("digits", {"a": 1.0, "b": 2.0}, **ONE, rollout=BRIEF, placement=WRONG)
    rolled_back(space, "digits")

    assert uids(space, "digits") == before and served(space, "digits") == revision
    _, _, message = space.condition("digits", "Degraded")
    assert "not ready within 3 s" in message and "ImagePullBackOff" in message
    assert space.status("digits")["reason"] == "RolledBack" and space.condition("digits", "Ready")[0] == "True"
    (told,) = [event for event in space.wait_for_events("RolledBack") if event["type"] == "Warning"]
    assert told["involvedObject"]["name"] == "digits" and "ImagePullBackOff" in told["message"]

    operator.restart()
    operator.idle()
    assert uids(space, "digits") == before, "a new operator knows it as well"
    space.plane.kubectl("scale", "ie/digits", "--replicas=2", namespace=space.namespace)
    wait_for(lambda: space.status("digits").get("readyReplicas") == 2, "another copy of what served before")
    assert revisions(space, "digits") == {revision} and reason(space, "digits", "Degraded") == "RolledBack"

    space.apply("digits", {"a": 1.0, "b": 3.0}, **ONE)
    after = settle(space, "digits")
    assert not after.keys() & before.keys() and reason(space, "digits", "Degraded") == "AsPlanned"
    assert served(space, "digits") != revision
    wait_for(lambda: len(history(space, "digits")) == 2, "the failed revision leaves the history")


def test_deleting_failed_revision_retries_rollout(space: Space, operator: Operator) -> None:
    space.apply("digits", **ONE)
    settle(space, "digits")
    space.apply("digits", **ONE, rollout=BRIEF, placement=WRONG)
    rolled_back(space, "digits")
    (failed,) = [e for e in history(space, "digits") if "ensembles.dev/failure" in e["metadata"]["annotations"]]

    space.plane.kubectl(
        "delete", "controllerrevision", failed["metadata"]["name"], "--wait=false", namespace=space.namespace
    )
    wait_for(lambda: len(revisions(space, "digits")) == 2, "another try")
    rolled_back(space, "digits")


def test_without_capacity_old_pods_stop_first_and_return_on_failure(space: Space, operator: Operator) -> None:
    space.profiles("a", "b", memory_mib=30 * 1024)
    whole = {"devices": {"kinds": ["GPU"], "max": 2}, "replicas": 2}
    space.apply("digits", **whole)
    before, revision = settle(space, "digits"), served(space, "digits")
    assert space.status("digits")["devices"] == 4

    space.apply("digits", **whole, placement=WRONG)
    wait_for(lambda: len(revisions(space, "digits")) == 2, "one copy is replaced")
    space.wait_for_events("UpgradeBlocked")
    assert before.items() & uids(space, "digits").items(), "the other copy serves"
    space.apply("digits", **whole, rollout=BRIEF, placement=WRONG)
    rolled_back(space, "digits")

    assert revisions(space, "digits") == {revision} == {served(space, "digits")}
    assert uids(space, "digits").keys() == before.keys()


@pytest.mark.slow
def test_recreate_and_on_delete_also_roll_back(space: Space, operator: Operator) -> None:
    space.apply("again", **ONE, rollout={"strategy": "Recreate", **BRIEF})
    space.apply("waits", **ONE, rollout={"strategy": "OnDelete", **BRIEF})
    before = {name: settle(space, name) for name in ("again", "waits")}
    revision = {name: served(space, name) for name in before}

    space.apply("again", **ONE, rollout={"strategy": "Recreate", **BRIEF}, placement=WRONG)
    space.apply("waits", **ONE, rollout={"strategy": "OnDelete", **BRIEF}, placement=WRONG)
    wait_for(lambda: reason(space, "waits", "Progressing") == "UpgradeBlocked", "it waits for a deletion")
    (pod,) = before["waits"]
    assert uids(space, "waits") == before["waits"] and pod in space.condition("waits", "Progressing")[2]
    space.plane.admin.delete(f"/api/v1/namespaces/{space.namespace}/pods/{pod}")
    for name in before:
        rolled_back(space, name)
        assert revisions(space, name) == {revision[name]} == {served(space, name)}


def test_on_delete_recreates_lost_replica_at_old_revision(space: Space, operator: Operator, kwok: Kwok) -> None:
    space.apply("digits", **ONE, rollout={"strategy": "OnDelete"}, placement=FAST_FAILOVER)
    before, revision = settle(space, "digits"), served(space, "digits")

    def move() -> None:
        """Silence the replica's node until it serves elsewhere."""
        (pod,) = space.pods("digits")
        home, path = pod["spec"]["nodeName"], f"/api/v1/namespaces/{space.namespace}/pods/{pod['metadata']['name']}"
        # An evicted pod stays Terminating while its kubelet is away, but KWOK would remove it at once.
        space.plane.admin.merge(path, {"metadata": {"finalizers": ["example.com/kubelet"]}})
        kwok.lose(home)
        try:
            wait_for(
                lambda: (
                    [p["spec"].get("nodeName") for p in space.pods("digits")] not in ([home], [None])
                    and len(space.pods("digits")) == 1
                ),
                "another node",
            )
            space.wait("digits")
        finally:
            space.plane.admin.merge(path, {"metadata": {"finalizers": None}})
            kwok.find(home)

    move()
    assert revisions(space, "digits") == {revision} and not before.items() & uids(space, "digits").items()
    space.apply("digits", {"a": 1.0, "b": 2.0}, **ONE, rollout={"strategy": "OnDelete"}, placement=FAST_FAILOVER)
    wait_for(lambda: reason(space, "digits", "Progressing") == "UpgradeBlocked", "it waits for a deletion")
    move()
    assert revisions(space, "digits") == {revision} == {served(space, "digits")}
    wait_for(lambda: reason(space, "digits", "Progressing") == "UpgradeBlocked", "it waits again")
    (pod,) = uids(space, "digits")
    assert pod in space.condition("digits", "Progressing")[2]

    space.plane.admin.delete(f"/api/v1/namespaces/{space.namespace}/pods/{pod}")
    wait_for(lambda: revisions(space, "digits") not in ({revision}, set()), "the change")
    settle(space, "digits")


def test_first_revision_is_retried_without_rollback(space: Space, operator: Operator) -> None:
    def list_nodes() -> list[str | None]:
        return [pod["spec"].get("nodeName") for pod in space.pods("digits")]

    space.apply("digits", **ONE, placement=WRONG)
    wait_for(lambda: reason(space, "digits", "Degraded") == "ImagePullBackOff", "the first pod's failure")
    (other_node,) = {"roll-a", "roll-b"}.difference(list_nodes())

    space.apply("digits", **ONE, rollout=BRIEF, placement=WRONG)
    wait_for(lambda: list_nodes() == [other_node], "a retry on the other node", 60)
    wait_for(lambda: reason(space, "digits", "Progressing") == "ProgressDeadlineExceeded", "time is over", 60)

    wait_for(lambda: space.condition("digits", "Degraded")[:2] == ("True", "ImagePullBackOff"), "the pod's failure")
    (pod,) = uids(space, "digits")
    operator.idle()
    assert list(uids(space, "digits")) == [pod], "no node is left to try, so the kubelet retries"
    assert not any("ensembles.dev/failure" in e["metadata"].get("annotations", {}) for e in history(space, "digits"))
    space.apply("digits", **ONE)
    settle(space, "digits")


def test_replicas_spread_over_nodes_and_have_budget(space: Space, operator: Operator) -> None:
    space.apply("digits", **ONE)
    settle(space, "digits")
    space.plane.kubectl("scale", "ie/digits", "--replicas=2", namespace=space.namespace)
    wait_for(lambda: space.status("digits").get("readyReplicas") == 2, "two copies")

    assert {pod["spec"]["nodeName"] for pod in space.pods("digits")} == {"roll-a", "roll-b"}
    (budget,) = space.items("poddisruptionbudgets", "digits", "/apis/policy/v1")
    assert budget["spec"]["minAvailable"] == 1
    scale = space.plane.admin.get(
        f"/apis/ensembles.dev/v1alpha1/namespaces/{space.namespace}/inferenceensembles/digits/scale"
    )
    assert (scale["spec"]["replicas"], scale["status"]["replicas"]) == (2, 2)
    selected = space.plane.admin.items(
        f"/api/v1/namespaces/{space.namespace}/pods", labelSelector=scale["status"]["selector"]
    )
    assert {pod["metadata"]["name"] for pod in selected} == uids(space, "digits").keys()


def test_kubectl_wait_waits_for_edited_revision(space: Space, operator: Operator) -> None:
    def waited(condition: str, seconds: int) -> bool:
        try:
            space.plane.kubectl(
                "wait", "ie/digits", f"--for=condition={condition}", f"--timeout={seconds}s", namespace=space.namespace
            )
        except subprocess.CalledProcessError:
            return False
        return True

    space.apply("digits", **ONE)
    assert waited("Ready", 50) and waited("UpToDate", 50)
    before = served(space, "digits")

    space.apply("digits", **ONE, placement=WRONG)
    wait_for(lambda: len(space.pods("digits")) == 2, "the new beside the old")
    assert space.condition("digits", "Ready")[0] == "True" and served(space, "digits") == before
    assert not waited("Ready", 2) and not waited("UpToDate", 1) and waited("Reconciling", 50)

    space.apply("digits", **ONE, rollout=BRIEF, placement=WRONG)
    rolled_back(space, "digits")
    assert waited("Stalled", 50) and not waited("Ready", 1)

    space.apply("digits", {"a": 1.0, "b": 2.0}, **ONE)
    assert waited("Ready", 50) and served(space, "digits") != before
    assert waited("UpToDate", 50) and len(space.pods("digits")) == 1
