"""An ensemble keeps its runtime image until a rollout moves it."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator

import pytest

from ensemble_operator.api.runtime_releases import CURRENT_RELEASE, UNRECORDED_RELEASE
from ensemble_operator.controller.rollout.progress import NODES_TO_BLAME
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import RUNTIME_ANNOTATION
from support.sample_objects import Body
from support.simulated_cluster import (
    BROKEN_TAG,
    CRASHING,
    OTHER,
    UNPROFILED,
    SimulatedCluster,
    get_image,
    get_key,
    get_model,
    is_available,
)

pytestmark = pytest.mark.lengthy
WEB = "web"
OLD, NEW = "runtime:1-full", "runtime:2-full"


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    cluster = SimulatedCluster(8)
    with cluster.simulate_time():
        cluster.add_ensemble(WEB, replicas=2)
        cluster.run_until_quiet()
        yield cluster


def upgrade(cluster: SimulatedCluster, tag: str, **settings: object) -> None:
    cluster.upgrade_operator(tag, **settings)
    cluster.run_until_quiet()


def edit(cluster: SimulatedCluster, **spec: object) -> None:
    """Edit the ensemble, and let its rollout succeed or fail."""
    cluster.edit(WEB, **spec)
    pass_deadline(cluster)


def pass_deadline(cluster: SimulatedCluster) -> None:
    """Let the deadline pass on each node that a new revision may try."""
    cluster.run_until_quiet()
    for _ in range(NODES_TO_BLAME):
        cluster.api.seconds += 901
        cluster.run_until_quiet()


def lose_pods(cluster: SimulatedCluster) -> None:
    for pod in cluster.list_pods(WEB):
        cluster.remove_pod(get_key(pod))
    cluster.restart_operator()
    cluster.run_until_quiet()


def list_images(cluster: SimulatedCluster) -> list[str]:
    return [get_image(pod) for pod in cluster.list_pods(WEB) if is_available(pod)]


def list_uids(cluster: SimulatedCluster) -> set[str]:
    return {pod["metadata"]["uid"] for pod in cluster.list_pods(WEB)}


def get_status(cluster: SimulatedCluster, name: str = WEB) -> Body:
    return cluster.get_ensemble(name)["status"]["runtime"]


def get_pod_runtime(cluster: SimulatedCluster) -> Body:
    return json.loads(cluster.list_pods(WEB)[0]["metadata"]["annotations"][RUNTIME_ANNOTATION])


def set_training_version(cluster: SimulatedCluster, pin: str) -> None:
    members = copy.deepcopy(cluster.get_ensemble(WEB)["spec"]["members"])
    members[0]["model"]["trainedWith"] = [pin]
    edit(cluster, members=members)


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize(
    "change",
    [{}, {"model": OTHER}, {"model": CRASHING}, {"model": UNPROFILED, "rollout": {"inPlace": False}}, {"weight": -1.0}],
    ids=["steady", "updated-in-place", "rolled-back", "waiting", "invalid"],
)
def test_lost_pods_return_with_their_image(cluster: SimulatedCluster, change: Body, is_recorded: bool) -> None:
    edit(cluster, **change)
    before = list_uids(cluster)
    if not is_recorded:
        cluster.forget_runtimes()

    upgrade(cluster, BROKEN_TAG)
    assert list_uids(cluster) == before
    lose_pods(cluster)

    assert list_images(cluster) == [OLD, OLD]
    assert get_status(cluster)["state"] == "Outdated"
    release = CURRENT_RELEASE if is_recorded else UNRECORDED_RELEASE
    assert get_pod_runtime(cluster) == {"release": release, "images": {"onnx": "runtime:1-onnx", "full": OLD}}


def test_adoption_prefers_the_image_of_a_ready_pod(cluster: SimulatedCluster) -> None:
    cluster.forget_runtimes()
    pod = cluster.list_pods(WEB)[0]
    container = pod["spec"]["containers"][0] | {"image": BROKEN_TAG}
    cluster.api.update(pod, {"spec": {"containers": [container]}, "status": {"conditions": []}})

    upgrade(cluster, "2")
    lose_pods(cluster)

    assert list_images(cluster) == [OLD, OLD]


def test_runtime_of_the_first_release_is_not_used_for_new_pods(cluster: SimulatedCluster) -> None:
    cluster.forget_runtimes()
    for pod in cluster.list_pods(WEB):
        container = pod["spec"]["containers"][0] | {"ports": [{"name": "http", "containerPort": 8000}]}
        cluster.api.update(
            pod, {"metadata": {"annotations": {labels.UPDATE: None}}, "spec": {"containers": [container]}}
        )

    cluster.upgrade_operator("2")
    cluster.run_until_quiet(start_pods=False)
    assert get_status(cluster) == {"state": "Outdated", "images": [OLD]}
    lose_pods(cluster)

    assert list_images(cluster) == [NEW, NEW]


def test_profiling_pod_reports_a_runtime_that_is_too_old(cluster: SimulatedCluster) -> None:
    edit(cluster, model=UNPROFILED, rollout={"inPlace": False})
    (pod,) = (pod for pod in cluster.api.list_objects("Pod") if pod not in cluster.list_pods(WEB))
    message = "/etc/ensemble/request.json: 1 fault(s) members[0].model.trainedWith: Extra inputs are not permitted"
    container = {"name": "runtime", "state": {"terminated": {"exitCode": 65, "message": message}}}

    cluster.api.update(pod, {"status": {"phase": "Failed", "containerStatuses": [container]}})
    cluster.run_until_quiet()

    profiled = cluster.get_condition(WEB, "Profiled")
    assert profiled["reason"] == "RuntimeTooOld"
    assert "spec.placement.image" in profiled["message"]


def test_lost_record_is_restored_from_the_pods(cluster: SimulatedCluster) -> None:
    (record,) = cluster.api.list_objects("ControllerRevision")
    cluster.api.remove(get_key(record))

    upgrade(cluster, BROKEN_TAG)
    lose_pods(cluster)

    assert list_images(cluster) == [OLD, OLD]


def test_edits_profiling_and_suspension_keep_the_image(cluster: SimulatedCluster) -> None:
    upgrade(cluster, BROKEN_TAG)

    edit(cluster, model=UNPROFILED, rollout={"inPlace": False})
    pods = cluster.api.list_objects("Pod")
    assert [get_image(pod) for pod in pods if pod["metadata"]["labels"][labels.COMPONENT] == labels.PROFILER] == [OLD]

    edit(cluster, model=OTHER)
    edit(cluster, suspend=True)
    assert get_status(cluster) == {"state": "Outdated", "blockedBy": "no replica is ready"}
    edit(cluster, suspend=False, replicas=3)
    assert list_images(cluster) == [OLD] * 3
    assert {get_model(pod) for pod in cluster.list_pods(WEB)} == {OTHER}


def test_failed_upgrade_is_rolled_back_and_blocks_no_later_change(cluster: SimulatedCluster) -> None:
    before = list_uids(cluster)
    upgrade(cluster, BROKEN_TAG)

    edit(cluster, restartedAt="1")
    assert get_status(cluster) == {"state": "RolledBack", "images": [OLD]}
    assert list_uids(cluster) == before

    edit(cluster, model=OTHER, rollout={"strategy": "Recreate"})
    assert cluster.get_condition(WEB, "UpToDate")["status"] == "True"
    assert list_images(cluster) == [OLD, OLD]

    upgrade(cluster, "2")
    edit(cluster, restartedAt="2")
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}


def test_restart_without_a_rollback_keeps_the_image(cluster: SimulatedCluster) -> None:
    edit(cluster, model=CRASHING)
    before = list_uids(cluster)
    upgrade(cluster, BROKEN_TAG, upgrade_runtimes=True)
    assert "rolled back" in get_status(cluster)["blockedBy"]
    assert list_uids(cluster) == before

    edit(cluster, restartedAt="1")

    assert list_uids(cluster).isdisjoint(before)
    assert list_images(cluster) == [OLD, OLD]


@pytest.mark.parametrize("is_recorded", [True, False])
def test_new_training_versions_get_the_default_image(cluster: SimulatedCluster, is_recorded: bool) -> None:
    if not is_recorded:
        cluster.forget_runtimes()
    upgrade(cluster, "2")

    set_training_version(cluster, "scikit-learn==1.9.1")

    assert list_images(cluster) == [NEW, NEW]
    assert get_pod_runtime(cluster)["release"] == CURRENT_RELEASE


def test_newer_field_gets_the_default_image(cluster: SimulatedCluster) -> None:
    table = {
        "name": "x",
        "datatype": "BYTES",
        "shape": [1],
        "maxBytes": 8,
        "columns": ["c"],
        "columnTypes": ["String"],
    }
    cluster.add_ensemble("table", inputs=[table])
    cluster.run_until_quiet()
    cluster.forget_runtimes()
    upgrade(cluster, "2")

    cluster.edit("table", inputs=[table | {"literalValues": {"c": ["None"]}}])
    cluster.run_until_quiet()

    assert get_status(cluster, "table") == {"state": "Current", "images": [NEW]}


def test_newer_field_is_rejected_until_a_pinned_image_is_rebuilt(cluster: SimulatedCluster) -> None:
    upgrade(cluster, "1", allow_custom_code=True)
    edit(cluster, placement={"image": "own:1"})
    cluster.forget_runtimes()
    upgrade(cluster, "2", allow_custom_code=True, upgrade_runtimes=True)
    edit(cluster, restartedAt="1")
    assert get_pod_runtime(cluster)["release"] == UNRECORDED_RELEASE

    set_training_version(cluster, "scikit-learn==1.9.1")
    lose_pods(cluster)
    accepted = cluster.get_condition(WEB, "Accepted")
    assert (accepted["status"], accepted["reason"]) == ("False", "RuntimeTooOld")
    assert "trainedWith" in accepted["message"]
    assert get_status(cluster) == {"state": "Pinned", "images": ["own:1"]}
    assert "trainedWith" not in json.dumps(cluster.api.list_objects("ConfigMap"))

    edit(cluster, placement={"image": "own:2"})
    assert list_images(cluster) == ["own:2", "own:2"]
    edit(cluster, placement=None)
    assert list_images(cluster) == [NEW, NEW]


def test_automatic_upgrade_is_paced_across_restarts_of_the_operator(cluster: SimulatedCluster) -> None:
    names = ("a", "b", WEB)
    cluster.add_ensemble("a")
    cluster.add_ensemble("b")
    cluster.add_ensemble("manual", rollout={"strategy": "OnDelete"})
    cluster.run_until_quiet()

    cluster.upgrade_operator("2", upgrade_runtimes=True)
    for _ in range(2):
        cluster.run_until_quiet(start_pods=False)
        assert [get_status(cluster, name)["state"] for name in names] == ["Upgrading", "Upgrading", "Outdated"]
        cluster.restart_operator()
    cluster.run_until_quiet()

    assert [get_status(cluster, name) for name in names] == [{"state": "Current", "images": [NEW]}] * 3
    assert "OnDelete" in get_status(cluster, "manual")["blockedBy"]


def test_automatic_upgrade_tries_each_image_once(cluster: SimulatedCluster) -> None:
    upgrade(cluster, BROKEN_TAG, upgrade_runtimes=True)
    pass_deadline(cluster)
    assert get_status(cluster) == {"state": "RolledBack", "images": [OLD]}

    edit(cluster, restartedAt=None)  # as a GitOps tool may do
    assert "restartedAt" not in cluster.get_ensemble(WEB)["spec"]

    upgrade(cluster, f"{BROKEN_TAG}-too", upgrade_runtimes=True)
    pass_deadline(cluster)
    upgrade(cluster, "2", upgrade_runtimes=True)
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}
