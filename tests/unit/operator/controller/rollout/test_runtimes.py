"""An ensemble keeps its runtime image until a rollout moves it."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator

import pytest

from ensemble_operator.api.runtime_releases import CURRENT_RELEASE, NEWER_FIELDS, OLDEST_SUPPORTED_RELEASE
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
NEW_VERSIONS = '["python==3.14", "scikit-learn==1.10.0"]'
UNSUPPORTED_RELEASE = OLDEST_SUPPORTED_RELEASE - 1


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
    edit_model(cluster, {"trainedWith": [pin]})


def edit_model(cluster: SimulatedCluster, fields: Body) -> None:
    members = copy.deepcopy(cluster.get_ensemble(WEB)["spec"]["members"])
    members[0]["model"] |= fields
    edit(cluster, members=members)


@pytest.mark.parametrize(
    "change",
    [{}, {"model": OTHER}, {"model": CRASHING}, {"model": UNPROFILED, "rollout": {"inPlace": False}}, {"weight": -1.0}],
    ids=["steady", "updated-in-place", "rolled-back", "waiting", "invalid"],
)
def test_lost_pods_return_with_their_image(cluster: SimulatedCluster, change: Body) -> None:
    edit(cluster, **change)
    before = list_uids(cluster)

    upgrade(cluster, BROKEN_TAG)
    assert list_uids(cluster) == before
    lose_pods(cluster)

    assert list_images(cluster) == [OLD, OLD]
    assert get_status(cluster)["state"] == "Outdated"
    assert get_pod_runtime(cluster) == {"release": CURRENT_RELEASE, "images": {"onnx": "runtime:1-onnx", "full": OLD}}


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


@pytest.mark.parametrize(
    ("model", "pin"),
    [
        ({"trainedWith": ["cloudpickle==3.1.3", "python==3.11"]}, "python==3.11"),
        ({"trainedWith": ["scikit-learn==1.9.1"], "requireVersions": True}, "scikit-learn==1.9.1"),
    ],
)
def test_pickles_keep_the_image_that_loads_them(cluster: SimulatedCluster, model: Body, pin: str) -> None:
    edit_model(cluster, model)
    before = list_uids(cluster)

    upgrade(cluster, "2", upgrade_runtimes=True, runtime_versions=NEW_VERSIONS)
    assert get_status(cluster)["state"] == "Outdated"
    assert pin in get_status(cluster)["blockedBy"]
    assert list_uids(cluster) == before

    edit(cluster, restartedAt="1")
    assert list_uids(cluster).isdisjoint(before)
    edit_model(cluster, {"trainedWith": [*model["trainedWith"], "numpy==2.4.6"]})
    assert list_images(cluster) == [OLD, OLD]

    edit_model(cluster, {"trainedWith": ["cloudpickle==3.1.3", *json.loads(NEW_VERSIONS)]})
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}


@pytest.mark.parametrize("pins", [["python==3.11"], ["scikit-learn==1.9.1"]], ids=["recorded", "not-required"])
def test_versions_that_a_model_does_not_need_block_no_upgrade(cluster: SimulatedCluster, pins: list[str]) -> None:
    edit_model(cluster, {"trainedWith": pins})

    upgrade(cluster, "2", upgrade_runtimes=True, runtime_versions=NEW_VERSIONS)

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


def test_new_training_versions_get_the_default_image(cluster: SimulatedCluster) -> None:
    upgrade(cluster, "2")

    set_training_version(cluster, "scikit-learn==1.9.1")

    assert list_images(cluster) == [NEW, NEW]
    assert get_pod_runtime(cluster)["release"] == CURRENT_RELEASE


def test_newer_field_gets_the_default_image(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NEWER_FIELDS, "serving.modelName", CURRENT_RELEASE)
    cluster.set_runtime_release(OLDEST_SUPPORTED_RELEASE)
    upgrade(cluster, "2")

    edit(cluster, model=OTHER, rollout={"inPlace": False})
    assert get_pod_runtime(cluster)["release"] == OLDEST_SUPPORTED_RELEASE

    edit(cluster, serving={"modelName": "stable"})
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}


def test_newer_field_is_rejected_until_a_pinned_image_is_rebuilt(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(NEWER_FIELDS, "members.model.trainedWith", CURRENT_RELEASE)
    upgrade(cluster, "1", allow_custom_code=True)
    edit(cluster, placement={"image": "own:1"})
    cluster.set_runtime_release(OLDEST_SUPPORTED_RELEASE)
    upgrade(cluster, "2", allow_custom_code=True, upgrade_runtimes=True)
    edit(cluster, restartedAt="1")
    assert get_pod_runtime(cluster)["release"] == OLDEST_SUPPORTED_RELEASE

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


def assert_too_old(cluster: SimulatedCluster, step: str = "ensemblectl upgrade") -> None:
    accepted = cluster.get_condition(WEB, "Accepted")
    assert (accepted["status"], accepted["reason"]) == ("False", "RuntimeTooOld")
    assert step in accepted["message"]
    assert cluster.get_condition(WEB, "Ready")["status"] == "True"


@pytest.mark.parametrize("release", [UNSUPPORTED_RELEASE, None])
def test_unsupported_runtime_keeps_serving_until_it_is_upgraded(cluster: SimulatedCluster, release: int | None) -> None:
    cluster.set_runtime_release(release)
    before = [pod["metadata"] for pod in copy.deepcopy(cluster.list_pods(WEB))]

    upgrade(cluster, "2")
    assert_too_old(cluster)
    assert get_status(cluster) == {"state": "Outdated", "images": [OLD]}

    edit(cluster, model=OTHER)  # a supported runtime would switch in place
    assert_too_old(cluster)
    assert [pod["metadata"] for pod in cluster.list_pods(WEB)] == before

    edit(cluster, restartedAt="1")
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}
    assert cluster.get_condition(WEB, "UpToDate")["status"] == "True"
    assert {get_model(pod) for pod in cluster.list_pods(WEB)} == {OTHER}


def test_unsupported_runtime_keeps_pods_whose_plans_differ_from_todays(cluster: SimulatedCluster) -> None:
    cluster.set_runtime_release(UNSUPPORTED_RELEASE)
    for pod in cluster.list_pods(WEB):
        cells = pod["metadata"]["annotations"][labels.CELLS].replace('"a"', '"gone"')
        assert "gone" in cells
        cluster.api.update(pod, {"metadata": {"annotations": {labels.CELLS: cells}, "labels": {labels.PLAN: "old"}}})
    before = list_uids(cluster)

    upgrade(cluster, "2")
    pass_deadline(cluster)

    assert list_uids(cluster) == before


@pytest.mark.parametrize(("release", "image"), [(UNSUPPORTED_RELEASE, OLD), (None, NEW)])
def test_lost_pods_of_an_unsupported_runtime_return(cluster: SimulatedCluster, release: int | None, image: str) -> None:
    cluster.set_runtime_release(release)
    upgrade(cluster, "2")

    lose_pods(cluster)

    assert list_images(cluster) == [image, image]
    assert_too_old(cluster)


def test_edit_that_needs_new_pods_leaves_an_unsupported_runtime(cluster: SimulatedCluster) -> None:
    cluster.set_runtime_release(UNSUPPORTED_RELEASE)
    upgrade(cluster, "2")

    edit(cluster, serving={"modelName": "stable"})

    assert get_status(cluster) == {"state": "Current", "images": [NEW]}


def test_restart_leaves_an_unsupported_runtime_while_a_change_awaits_analysis(cluster: SimulatedCluster) -> None:
    cluster.set_runtime_release(UNSUPPORTED_RELEASE)
    upgrade(cluster, "2")
    edit(cluster, model=OTHER, rollout={"analysis": {}})
    assert_too_old(cluster)

    cluster.edit(WEB, restartedAt="1")
    cluster.run_until_quiet()

    assert list_images(cluster) == [NEW, NEW]


def test_failed_upgrade_of_an_unsupported_runtime_is_rolled_back_and_retried(cluster: SimulatedCluster) -> None:
    cluster.set_runtime_release(UNSUPPORTED_RELEASE)
    before = list_uids(cluster)

    upgrade(cluster, BROKEN_TAG, upgrade_runtimes=True)
    pass_deadline(cluster)
    assert get_status(cluster) == {"state": "RolledBack", "images": [OLD]}
    assert list_uids(cluster) == before
    assert_too_old(cluster)

    upgrade(cluster, "2", upgrade_runtimes=True)
    assert get_status(cluster) == {"state": "Current", "images": [NEW]}


def test_unsupported_pinned_image_keeps_serving_until_it_is_rebuilt(cluster: SimulatedCluster) -> None:
    upgrade(cluster, "1", allow_custom_code=True)
    edit(cluster, placement={"image": "own:1"})
    cluster.set_runtime_release(UNSUPPORTED_RELEASE)
    before = list_uids(cluster)

    upgrade(cluster, "2", allow_custom_code=True)
    edit(cluster, restartedAt="1")
    assert_too_old(cluster, "spec.placement.image")
    assert list_uids(cluster) == before

    edit(cluster, placement={"image": "own:2"})
    assert list_images(cluster) == ["own:2", "own:2"]
    assert cluster.get_condition(WEB, "UpToDate")["status"] == "True"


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
