"""CPU replicas in a cluster with a node autoscaler, quotas, a queue and admission policies."""

import pytest

from ensemble_operator.controller.kube.client import KubeError
from support.fleet.hardware import Model
from support.fleet.managed import ManagedCluster
from support.fleet.mistakes import set_mistake
from support.fleet.nodes import HANGING_IMAGE, get_amount
from support.simulated_cluster import get_image, is_preflight_pod
from support.testbed.scale_down import CLUSTER_AUTOSCALER

NEW_IMAGE = "runtime:2"
STOP_FIRST = {"maxSurge": 0, "maxUnavailable": 1}
LARGE = {"resources": {"requests": {"memory": "20Gi"}}}
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"


def serve(fleet, cores=1, rules=None, members=1, **spec):
    """Start an ensemble on the only node of a cluster, and return that cluster."""
    cluster = ManagedCluster(fleet, cores, rules, node_seconds=120)
    cluster.add_node()
    models = [Model(f"fold-{index}", 100) for index in range(members)]
    for model in models:
        fleet.add_profile("model", model, "cpu-1", 50)
    fleet.add_ensemble("model", *models, profiled=(), devices={"kinds": ["CPU"]}, **spec)
    fleet.run(30)
    assert fleet.list_endpoints("model")
    return cluster


def measure_gap(fleet, seconds):
    """Run, and return the seconds without an endpoint."""
    gap = 0
    for _ in range(seconds // 10):
        fleet.run(10, round_seconds=10)
        gap += 0 if fleet.list_endpoints("model") else 10
    return gap


def list_images(fleet):
    return [get_image(pod) for pod in fleet.list_endpoints("model")]


def list_created_serving_pods(fleet):
    return [pod for pod in fleet.api.created_pods if not is_preflight_pod(pod)]


@pytest.mark.parametrize("rollout", [{}, {"maxUnavailable": 0}])
def test_update_on_a_full_node_waits_for_another(fleet, rollout):
    serve(fleet, rules=CLUSTER_AUTOSCALER, rollout=rollout)

    fleet.roll_out("model", NEW_IMAGE)
    assert measure_gap(fleet, 60) == 0
    assert fleet.get_status("model")["reason"] == "AwaitingNodes"
    assert "add a node" in fleet.get_status("model")["problems"][0]["remedy"]
    fleet.restart_operator()

    assert measure_gap(fleet, 120) == 0
    assert list_images(fleet) == [NEW_IMAGE]
    assert len(fleet.api.created_pods) == 2


def test_old_pod_stops_after_five_minutes_without_a_node(fleet):
    serve(fleet)

    fleet.roll_out("model", NEW_IMAGE)
    assert measure_gap(fleet, 200) == 0
    fleet.restart_operator()
    assert measure_gap(fleet, 100) == 0

    assert measure_gap(fleet, 80) > 0
    assert list_images(fleet) == [NEW_IMAGE]
    assert len(list_created_serving_pods(fleet)) == 2


def test_old_pod_outlasts_a_successor_that_would_not_fit_in_its_place(fleet):
    serve(fleet, rollout={"maxUnavailable": 1, "progressTimeoutSeconds": 90})

    fleet.edit("model", placement=LARGE)

    assert measure_gap(fleet, 140) == 0
    assert fleet.get_status("model")["reason"] == "RolledBack"


def test_rollback_names_the_error_that_kept_the_old_pod(fleet):
    serve(fleet, rollout={"progressTimeoutSeconds": 120})

    set_mistake(fleet, "model", "wrong image")

    assert measure_gap(fleet, 170) == 0
    degraded = fleet.get_condition("model", "Degraded")
    assert degraded["reason"] == "RolledBack"
    assert "ImagePullBackOff" in degraded["message"]


@pytest.mark.parametrize("rollout", [{"strategy": "Recreate"}, STOP_FIRST])
def test_edit_that_stops_the_old_pod_first_gets_a_larger_node(fleet, rollout):
    serve(fleet, rules=CLUSTER_AUTOSCALER, rollout=rollout)

    fleet.edit("model", placement=LARGE)
    fleet.run(220, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["node-1"]
    assert len(list_created_serving_pods(fleet)) == 2


def break_the_only_pod(fleet):
    (pod,) = fleet.list_endpoints("model")
    fleet.nodes.containers[pod["metadata"]["uid"]].due = float("inf")
    killed = {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}
    container = {"name": "runtime", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": killed}
    unready = {"type": "Ready", "status": "False", "lastTransitionTime": fleet.api.now.isoformat()}
    fleet.api.update(pod, {"status": {"containerStatuses": [container], "conditions": [unready]}})


def test_edit_for_a_crashing_pod_gets_a_larger_node(fleet):
    serve(fleet, rules=CLUSTER_AUTOSCALER)
    break_the_only_pod(fleet)

    fleet.edit("model", placement=LARGE)
    fleet.run(180, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["node-1"]


def test_edit_for_a_crashing_pod_gets_its_place_in_a_full_queue(fleet):
    serve(fleet, cores=4).queue_millis = 1000
    break_the_only_pod(fleet)

    fleet.roll_out("model", NEW_IMAGE)
    fleet.run(60)

    assert list_images(fleet) == [NEW_IMAGE]


def test_update_in_a_full_queue_stops_the_old_pod_if_the_spec_allows_it(fleet):
    serve(fleet, cores=4, rollout={"maxUnavailable": 1}).queue_millis = 1000

    fleet.roll_out("model", NEW_IMAGE)
    fleet.run(380, round_seconds=10)

    assert list_images(fleet) == [NEW_IMAGE]


def test_update_in_a_full_queue_is_otherwise_rolled_back(fleet):
    serve(fleet, cores=4, rollout={"progressTimeoutSeconds": 90}).queue_millis = 1000

    fleet.roll_out("model", NEW_IMAGE)

    assert measure_gap(fleet, 140) == 0
    assert fleet.get_status("model")["reason"] == "RolledBack"


def test_pod_keeps_its_place_in_a_queue_while_a_sibling_is_overdue_on_the_only_node(fleet):
    cluster = serve(fleet, cores=4, rollout={"progressTimeoutSeconds": 90})
    cluster.queue_millis = 2000
    cluster.download_seconds = 400
    fleet.edit("model", replicas=3)
    fleet.run(30)
    (queued,) = [pod for pod in fleet.list_pods("model") if "nodeName" not in pod["spec"]]

    fleet.run(120, round_seconds=10)

    assert queued in fleet.list_pods("model")


def test_pod_that_leaves_a_queue_gets_the_whole_deadline(fleet):
    cluster = serve(fleet, cores=4, rollout={"progressTimeoutSeconds": 90})
    cluster.add_node()
    cluster.queue_millis = 1000
    cluster.download_seconds = 60
    fleet.edit("model", replicas=2)
    fleet.run(200, round_seconds=10)

    cluster.queue_millis = 2000
    fleet.run(90, round_seconds=10)

    assert len(fleet.list_endpoints("model")) == len(fleet.api.created_pods) == 2


def reject_pods(fleet, is_rejected, message="denied by a policy"):
    def admit(pod):
        if is_rejected(pod):
            raise KubeError(message, 403)

    fleet.api.admit_pod = admit


def test_deadline_survives_restarts_of_the_operator(fleet):
    serve(fleet, cores=4, rollout={"progressTimeoutSeconds": 120})
    reject_pods(fleet, lambda pod: get_image(pod) == NEW_IMAGE)

    fleet.roll_out("model", NEW_IMAGE)
    for _ in range(2):
        fleet.run(50)
        assert fleet.get_status("model")["reason"] == "ApiError"
        fleet.restart_operator()
    fleet.run(50)

    assert fleet.get_status("model")["reason"] == "RolledBack"


def test_deadline_does_not_run_at_zero_replicas(fleet):
    serve(fleet, cores=4, rollout={"progressTimeoutSeconds": 120})
    fleet.roll_out("model", HANGING_IMAGE)
    fleet.run(30)
    assert "waitingSince" in str(fleet.api.list_objects("ControllerRevision"))

    fleet.edit("model", replicas=0)
    fleet.run(20)

    assert "waitingSince" not in str(fleet.api.list_objects("ControllerRevision"))


def test_slow_download_after_a_lagging_quota_is_not_rolled_back(fleet):
    serve(fleet, rollout=STOP_FIRST).download_seconds = 90
    errors = [KubeError("exceeded quota: team", 403)]

    def admit(pod):
        if errors and not fleet.list_pods("model") and not is_preflight_pod(pod):
            raise errors.pop()

    fleet.api.admit_pod = admit
    fleet.roll_out("model", NEW_IMAGE)
    fleet.run(280, round_seconds=10)

    assert not errors
    assert list_images(fleet) == [NEW_IMAGE]


def test_preflight_outlasts_the_retries_of_a_rejected_surge(fleet):
    serve(fleet, cores=4).download_seconds = 200
    fleet.set_host_quota("model", cpu=1000)

    fleet.roll_out("model", NEW_IMAGE)
    fleet.run(500, round_seconds=10)

    assert list_images(fleet) == [NEW_IMAGE]
    assert sum(map(is_preflight_pod, fleet.api.created_pods)) == 1


def hold_preflight_pods(fleet, status, node=None):
    schedule = fleet.nodes.schedule

    def schedule_or_hold(pod):
        if is_preflight_pod(pod):
            fleet.api.update(pod, {"spec": {"nodeName": node}, "status": status})
        else:
            schedule(pod)

    fleet.nodes.schedule = schedule_or_hold


def describe_unscheduled(reason, message=""):
    condition = {"type": "PodScheduled", "status": "False", "reason": reason, "message": message}
    return {"phase": "Pending", "conditions": [condition]}


OOM_KILLED = {"name": "fetch-0", "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}
OBSTACLES = {
    "policy": lambda fleet: reject_pods(fleet, is_preflight_pod),
    "pod limit": lambda fleet: hold_preflight_pods(fleet, describe_unscheduled("Unschedulable", "Too many pods")),
    "queue": lambda fleet: hold_preflight_pods(fleet, describe_unscheduled("SchedulingGated")),
    "kubelet": lambda fleet: hold_preflight_pods(fleet, {"phase": "Failed", "reason": "OutOfpods"}, "node-0"),
    "memory": lambda fleet: hold_preflight_pods(fleet, {"initContainerStatuses": [OOM_KILLED]}, "node-0"),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_preflight_that_cannot_run_is_skipped(fleet, obstacle):
    serve(fleet, rollout=STOP_FIRST | {"progressTimeoutSeconds": 120})
    OBSTACLES[obstacle](fleet)

    fleet.roll_out("model", NEW_IMAGE)
    fleet.run(140, round_seconds=10)

    assert list_images(fleet) == [NEW_IMAGE]
    assert fleet.list_events("model", "PreflightSkipped")


@pytest.mark.parametrize("cause", ["persistentvolumeclaim", "policy"])
def test_evidence_keeps_the_old_pod_although_the_preflight_pod_cannot_run(fleet, cause):
    serve(fleet, rollout=STOP_FIRST | {"progressTimeoutSeconds": 90})
    if cause == "policy":
        reject_pods(fleet, lambda pod: get_image(pod) == NEW_IMAGE)
    else:
        hold_preflight_pods(fleet, describe_unscheduled("Unschedulable", 'persistentvolumeclaim "typo" not found'))

    fleet.roll_out("model", NEW_IMAGE)

    assert measure_gap(fleet, 150) == 0
    degraded = fleet.get_condition("model", "Degraded")
    assert degraded["reason"] == "RolledBack"
    assert cause in degraded["message"]
    assert not fleet.list_events("model", "PreflightSkipped")


def test_drain_evicts_no_second_replica_while_the_first_is_pending(fleet):
    cluster = serve(fleet, cores=4, members=2, replicas=2)

    cluster.drain("node-0")

    assert measure_gap(fleet, 60) == 0
    assert [get_amount(pod, "cpu") for pod in fleet.list_pods("model")] == [2000, 2000]
    assert fleet.list_serving_nodes("model") == ["node-0"]


@pytest.mark.parametrize(("annotations", "mark"), [({}, "true"), ({SAFE_TO_EVICT: "false"}, "false")])
def test_pod_is_safe_to_evict_unless_the_spec_objects(fleet, annotations, mark):
    serve(fleet, placement={"annotations": annotations})

    (pod,) = fleet.list_pods("model")
    assert pod["metadata"]["annotations"][SAFE_TO_EVICT] == mark


def test_members_column_counts_only_the_members_of_the_spec(fleet):
    serve(fleet, cores=4, members=4)
    fleet.nodes._has_ready_shards = lambda pod: True  # the old pod stays ready with the members that it has
    first, second, *_ = fleet.get_ensemble("model")["spec"]["members"]

    fleet.edit("model", members=[first, second | {"name": "renamed"}])
    fleet.run(5)
    assert fleet.get_status("model")["members"] == "1/2"

    fleet.run(30)
    assert fleet.get_status("model")["members"] == "2/2"
