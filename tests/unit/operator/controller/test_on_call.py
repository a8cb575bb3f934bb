"""What an on-call engineer expects of the operator, on a simulated cluster."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.api.status import COMMAND_ANNOTATION
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.rollout import diff
from ensemble_operator.controller.status.conditions import ScalingReport
from ensemble_operator.manifests.revision import FAILURE_ANNOTATION
from ensemble_runtime.errors import EnsembleError
from support.simulated_cluster import (
    GOOD,
    OTHER,
    TOO_LARGE,
    UNPROFILED,
    SimulatedCluster,
    get_key,
    get_model,
    is_available,
    is_preflight_pod,
)

WEB = "web"
ANALYSIS = {"analysis": {"minRows": 1000}}
REPLACE_PODS = {"inPlace": False}
AUTOSCALED = {"objective": {"goal": "Goodput", "p99Ms": 200}, "autoscaling": {"maxDevices": 6}}


@pytest.fixture
def deploy():
    """Return a function that starts a cluster in which an ensemble serves."""
    with ExitStack() as stack:

        def start(gpus: int, *, dra: bool = False, **spec) -> SimulatedCluster:
            cluster = SimulatedCluster(gpus, dra=dra)
            stack.enter_context(cluster.simulate_time())
            cluster.add_ensemble(WEB, **spec)
            cluster.run_until_quiet()
            return cluster

        yield start


def count_available(cluster: SimulatedCluster, namespace: str = WEB) -> int:
    return sum(map(is_available, cluster.list_pods(namespace)))


def list_models(cluster: SimulatedCluster) -> list[str]:
    return sorted(get_model(pod) for pod in cluster.list_pods(WEB) if is_available(pod))


def get_uids(cluster: SimulatedCluster) -> set[str]:
    return {pod["metadata"]["uid"] for pod in cluster.list_pods(WEB)}


def apply(cluster: SimulatedCluster, **change) -> None:
    cluster.edit(WEB, **change)
    cluster.run_until_quiet()


def decide(cluster: SimulatedCluster, command: str) -> None:
    """Do what `ensemblectl promote` or `ensemblectl abort` does."""
    body = cluster.get_ensemble(WEB)
    annotations = {COMMAND_ANNOTATION: f"{command}:{body['status']['rollout']['id']}"}
    cluster.api.update(body, {"metadata": {"annotations": annotations}})
    cluster.run_until_quiet()


def lose_pod(cluster: SimulatedCluster) -> None:
    cluster.remove_pod(get_key(cluster.list_pods(WEB)[0]))
    cluster.run_until_quiet()


def scale_to(cluster: SimulatedCluster, replicas: int) -> None:
    """Do what the autoscaler does."""
    uid = cluster.get_ensemble(WEB)["metadata"]["uid"]
    cluster.operator.update_scaling({uid: ScalingReport(Scale(replicas, 1))})
    cluster.run_until_quiet()


def reject_model(cluster: SimulatedCluster) -> None:
    cluster.agreement = 0.1
    apply(cluster, model=OTHER)
    assert get_state(cluster, "Degraded") == ("True", "RolledBack")


def get_state(cluster: SimulatedCluster, kind: str) -> tuple[str | None, str | None]:
    condition = cluster.get_condition(WEB, kind)
    return condition.get("status"), condition.get("reason")


@pytest.mark.parametrize("dra", [False, True])
@pytest.mark.parametrize("rollout", [{}, {"maxUnavailable": 1}])
def test_contested_update_stops_at_max_unavailable_and_resumes(deploy, dra, rollout):
    cluster = deploy(4, dra=dra, replicas=4, rollout=rollout)
    for _ in range(4):
        cluster.add_competitor()
    cluster.edit(WEB, restartedAt="1")
    for _ in range(2):
        cluster.run_until_quiet()
        assert count_available(cluster) == 3
        assert get_state(cluster, "UpToDate")[0] == "False"
        assert get_state(cluster, "Progressing") == ("False", "UpgradeBlocked")
        cluster.restart_operator()

    for pod in cluster.api.list_objects("Pod", "batch"):
        cluster.api.terminate(pod)
    cluster.run_until_quiet()
    assert count_available(cluster) == 4
    assert get_state(cluster, "UpToDate")[0] == "True"


@pytest.mark.parametrize("dra", [False, True])
def test_status_names_nodes_whose_gpus_other_workloads_hold(deploy, dra):
    cluster = deploy(2, dra=dra, replicas=0)
    for _ in range(2):
        cluster.add_competitor()
    cluster.run_until_quiet()
    cluster.edit(WEB, replicas=1)
    cluster.run_until_quiet()
    assert "2 GpusInUse" in cluster.get_condition(WEB, "Planned")["message"]


@pytest.mark.parametrize("dra", [False, True])
@pytest.mark.parametrize("running", [0, 4])
def test_quota_limits_planning_and_preemption(deploy, dra, running):
    cluster = deploy(4, dra=dra, replicas=running)
    cluster.set_quota("rival", 1)
    cluster.add_ensemble("rival", replicas=4, preemption="LowerPriority", placement={"priorityClassName": "high"})
    cluster.run_until_quiet()
    cluster.edit(WEB, replicas=4)
    cluster.run_until_quiet()
    assert len(cluster.list_pods("rival")) == 1
    assert count_available(cluster, "rival") == 1
    assert count_available(cluster) == 3
    assert "quotas leave its namespace 0 GPUs" in cluster.get_condition("rival", "Planned")["message"]


def test_pending_pods_beyond_a_dra_quota_release_their_gpus(deploy):
    """An earlier release created such pods."""
    cluster = deploy(4, dra=True, replicas=1)
    cluster.quotas[WEB] = 1  # enforced, but the operator does not see it yet
    cluster.edit(WEB, replicas=4)
    cluster.run_round()
    assert len(cluster.list_pods(WEB)) == 4
    cluster.run_until_quiet()
    assert len(cluster.list_pods(WEB)) == 1
    assert count_available(cluster) == 1


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize(
    ("change", "kind", "reason"),
    [
        ({"model": UNPROFILED}, "Profiled", "NoDeviceToMeasureOn"),
        ({"model": TOO_LARGE}, "Planned", "UpgradeBlocked"),
        ({"placement": {"nodeSelector": {"pool": "typo"}}}, "Planned", "UpgradeBlocked"),
        ({"weight": -1.0}, "Accepted", "Invalid"),
        ({"rollout": {"maxSurge": 0, "maxUnavailable": 0}}, "Accepted", "Invalid"),
        ({"placement": {"image": "custom"}}, "Accepted", "CustomCodeNotAllowed"),
    ],
)
def test_lost_pod_gets_the_last_good_version_while_the_spec_is_blocked(deploy, replicas, change, kind, reason):
    cluster = deploy(replicas, replicas=replicas, rollout=REPLACE_PODS)
    apply(cluster, model=OTHER)
    before = get_uids(cluster)
    apply(cluster, **change)
    assert get_uids(cluster) == before
    cluster.restart_operator()
    lose_pod(cluster)
    assert list_models(cluster) == [OTHER] * replicas
    assert get_state(cluster, kind) == ("False", reason)
    assert get_state(cluster, "UpToDate")[0] == "False"


def test_blocked_model_is_profiled_on_a_free_gpu_and_then_rolled_out(deploy):
    cluster = deploy(2, rollout=REPLACE_PODS)
    apply(cluster, model=UNPROFILED)
    assert any(UNPROFILED in json.dumps(body) for body in cluster.api.list_objects("ConfigMap"))
    cluster.add_profile(WEB, UNPROFILED)
    cluster.run_until_quiet()
    assert list_models(cluster) == [UNPROFILED]


def test_resumed_ensemble_profiles_its_new_model_on_its_only_gpu(deploy):
    cluster = deploy(1)
    apply(cluster, suspend=True)
    apply(cluster, suspend=False, model=UNPROFILED)
    assert not cluster.list_pods(WEB)
    assert get_state(cluster, "Profiled") == ("False", "Profiling")


def test_autoscaled_ensemble_keeps_its_scale_while_its_spec_is_invalid(deploy):
    cluster = deploy(3, **AUTOSCALED)
    scale_to(cluster, 3)
    apply(cluster, autoscaling={"minReplicas": 9})
    assert get_state(cluster, "Accepted") == ("False", "Invalid")
    lose_pod(cluster)
    assert count_available(cluster) == 3


def test_fallback_keeps_the_new_pods_of_a_half_done_rollout_in_service(deploy):
    cluster = deploy(3, replicas=3, rollout=REPLACE_PODS)
    cluster.edit(WEB, model=OTHER)
    cluster.run_until_quiet(start_pods=False)
    cluster.start_pods()
    apply(cluster, weight=-1.0)
    lose_pod(cluster)
    assert list_models(cluster) == [GOOD, GOOD, OTHER]
    (service,) = cluster.api.list_objects("Service")
    selector = service["spec"]["selector"].items()
    assert all(selector <= pod["metadata"]["labels"].items() for pod in cluster.list_pods(WEB))


def test_rollout_that_has_run_out_of_capacity_can_be_aborted(deploy):
    cluster = deploy(2, replicas=2, rollout=REPLACE_PODS)
    cluster.edit(WEB, model=OTHER)
    cluster.run_until_quiet(start_pods=False)
    cluster.start_pods()
    cluster.api.update(cluster.api.list_objects("Node")[1], {"spec": {"unschedulable": True}})
    cluster.run_until_quiet()
    assert list_models(cluster) == [GOOD, OTHER]
    assert get_state(cluster, "Planned") == ("False", "UpgradeBlocked")
    decide(cluster, "abort")
    assert list_models(cluster) == [GOOD, GOOD]


def test_change_whose_pods_are_not_admitted_is_rolled_back_at_the_deadline(deploy):
    def admit(pod):
        if not is_preflight_pod(pod) and get_model(pod) == OTHER:
            raise KubeError("denied by a policy", 403)

    cluster = deploy(1, rollout=REPLACE_PODS)
    cluster.api.admit_pod = admit
    apply(cluster, model=OTHER)
    assert list_models(cluster) == [GOOD], "the dry run has kept the only pod"
    assert get_state(cluster, "Degraded") == ("True", "ApiError")
    cluster.api.seconds += 901
    cluster.run_until_quiet()
    assert list_models(cluster) == [GOOD]
    assert "denied by a policy" in cluster.get_condition(WEB, "Stalled")["message"]


def test_change_that_cannot_be_rendered_is_rolled_back(deploy, monkeypatch):
    def build(ensemble, *arguments, build=diff.build_replica_objects):
        if ensemble.spec.members[0].digest == OTHER:
            raise EnsembleError("no image can run it")
        return build(ensemble, *arguments)

    cluster = deploy(2, rollout=REPLACE_PODS)
    monkeypatch.setattr(diff, "build_replica_objects", build)
    apply(cluster, model=OTHER)
    lose_pod(cluster)
    assert list_models(cluster) == [GOOD]
    assert "no image can run it" in cluster.get_condition(WEB, "Stalled")["message"]


@pytest.mark.parametrize("rollout", [ANALYSIS, ANALYSIS | REPLACE_PODS])
@pytest.mark.parametrize("other_edit", [{}, {"restartedAt": "1"}])
def test_revert_to_a_version_that_has_served_needs_no_analysis(deploy, rollout, other_edit):
    cluster = deploy(2, rollout=rollout)
    cluster.agreement = 0.1
    apply(cluster, model=OTHER)
    decide(cluster, "promote")
    assert list_models(cluster) == [OTHER]
    cluster.api.seconds += 5000  # the progress deadline must not count from the first rollout
    cluster.edit(WEB, model=GOOD, **other_edit)
    for _ in range(3):
        cluster.run_round()
        cluster.restart_operator()
    cluster.run_until_quiet()
    assert list_models(cluster) == [GOOD]
    assert get_state(cluster, "UpToDate")[0] == "True"


@pytest.mark.lengthy
@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_capacity_does_not_resume_an_aborted_change(deploy, is_from_earlier_release):
    cluster = deploy(2, rollout=REPLACE_PODS, **AUTOSCALED)
    cluster.edit(WEB, model=OTHER)
    cluster.run_until_quiet(start_pods=False)
    decide(cluster, "abort")
    if is_from_earlier_release:
        failed = cluster.api.list_objects("ControllerRevision")[-1]
        failure = json.loads(failed["metadata"]["annotations"][FAILURE_ANNOTATION])
        del failure["change"]
        cluster.api.update(failed, {"metadata": {"annotations": {FAILURE_ANNOTATION: json.dumps(failure)}}})
        cluster.restart_operator()
        cluster.run_until_quiet()
    apply(cluster, replicas=3, autoscaling={"maxDevices": 8, "minReplicas": 2})
    scale_to(cluster, 2)
    assert list_models(cluster) == [GOOD, GOOD]
    assert get_state(cluster, "Degraded") == ("True", "RolledBack")


def test_restart_after_a_rejection_restarts_the_serving_version(deploy):
    cluster = deploy(2, rollout=ANALYSIS)
    reject_model(cluster)
    for time in "12":
        before = get_uids(cluster)
        apply(cluster, restartedAt=time)
        assert get_uids(cluster).isdisjoint(before)
        assert list_models(cluster) == [GOOD]
        assert get_state(cluster, "Stalled") == ("True", "RolledBack")
        assert "the analysis failed" in cluster.get_condition(WEB, "Degraded")["message"]
        cluster.restart_operator()


@pytest.mark.parametrize("model", [GOOD, OTHER])
def test_rejection_can_be_reverted_or_overruled_after_a_restart_without_another(deploy, model):
    cluster = deploy(2, rollout=ANALYSIS)
    reject_model(cluster)
    apply(cluster, restartedAt="1")
    before = get_uids(cluster)
    if model == GOOD:
        apply(cluster, model=GOOD)
    else:
        decide(cluster, "promote")
    assert (list_models(cluster), get_uids(cluster)) == ([model], before)
    assert get_state(cluster, "UpToDate")[0] == "True"


def test_restart_does_not_wait_for_a_promotion(deploy):
    cluster = deploy(2, rollout=ANALYSIS | REPLACE_PODS)
    apply(cluster, model=OTHER)
    before = get_uids(cluster)
    apply(cluster, restartedAt="1")
    assert get_uids(cluster).isdisjoint(before)
    assert list_models(cluster) == [GOOD]
    assert get_state(cluster, "Reconciling") == ("True", "AwaitingPromotion")


def test_aborted_restart_can_be_repeated(deploy):
    cluster = deploy(2)
    before = get_uids(cluster)
    cluster.edit(WEB, restartedAt="1")
    cluster.run_until_quiet(start_pods=False)
    decide(cluster, "abort")
    assert get_uids(cluster) == before
    apply(cluster, restartedAt="2")
    assert get_uids(cluster).isdisjoint(before)
    assert get_state(cluster, "UpToDate")[0] == "True"


@pytest.mark.parametrize("change", [{"restartedAt": "1"}, {"weight": 2.0}])
def test_rollout_is_done_although_the_autoscaler_wants_more_gpus(deploy, change):
    cluster = deploy(2, **AUTOSCALED)
    scale_to(cluster, 4)
    version = cluster.get_ensemble(WEB)["status"]["rollout"]["version"]
    apply(cluster, **change)
    assert cluster.get_ensemble(WEB)["status"]["rollout"]["version"] != version
    assert count_available(cluster) == 2
    assert get_state(cluster, "UpToDate")[0] == "True"
    assert get_state(cluster, "Reconciling") == (None, None)
    assert get_state(cluster, "CapacityLimited") == ("True", "DoesNotFit")


@pytest.mark.lengthy
@pytest.mark.parametrize(("rollout", "left"), [({}, 2), ({"maxUnavailable": 1}, 3)])
def test_contested_update_of_an_autoscaled_ensemble_stops(deploy, rollout, left):
    cluster = deploy(3, rollout=rollout, **AUTOSCALED)
    scale_to(cluster, 5)
    for _ in range(3):
        cluster.add_competitor()
    for time in "12":
        apply(cluster, restartedAt=time)
        assert count_available(cluster) == left
        assert get_state(cluster, "UpToDate")[0] == "False"


def test_ensemble_without_any_device_is_not_up_to_date(deploy):
    cluster = deploy(0)
    assert get_state(cluster, "UpToDate") == ("False", "DoesNotFit")
    assert get_state(cluster, "CapacityLimited") == (None, None)


@pytest.mark.parametrize("kind", ["Service", "PodDisruptionBudget", "ConfigMap"])
def test_child_that_is_deleted_again_right_after_its_repair_is_recreated(deploy, kind):
    cluster = deploy(2, replicas=2)
    key = get_key(cluster.api.list_objects(kind, WEB)[0])
    for _ in range(4):
        cluster.api.remove(key)
        cluster.run_round()
        assert key in cluster.api.objects


def test_service_is_recreated_repeatedly_while_another_write_is_in_backoff(deploy):
    cluster = deploy(2, replicas=2)
    cluster.api.rejected_kinds.add("PodDisruptionBudget")
    cluster.api.remove(get_key(cluster.api.list_objects("PodDisruptionBudget", WEB)[0]))
    service = get_key(cluster.api.list_objects("Service", WEB)[0])
    for _ in range(12):
        cluster.api.remove(service)
        cluster.run_round()
        assert service in cluster.api.objects
