"""A mistake does not stop the last replica, and gets its cause and a remedy that works."""

import pytest

from ensemble_operator.controller.kube.client import KubeError
from support.fleet.hardware import A100, GPU, LARGE, SMALL, Failure, Model
from support.fleet.mistakes import MISTAKES, UNFORESEEABLE, set_mistake

ADVICE = {
    "wrong URI": ("404", "URI"),
    "wrong key": ("403", "credentials"),
    "missing storage Secret": ('secret "missing" not found', "create the missing"),
    "wrong image": ("ImagePullBackOff", "image name"),
    "missing Secret for API keys": ('secret "missing" not found', "create the missing Secret"),
    "too much memory": ("921,600 MiB", "request less memory"),
    "too little memory": ("OOMKilled", "request more memory"),
}
TAINT = {"spec": {"taints": [{"key": "sku", "value": "gpu", "effect": "NoSchedule"}]}}
NO_LABELS = {"metadata": {"labels": {f"{GPU}.product": None, f"{GPU}.memory": None}}}


def assert_advice(fleet, cause, remedy):
    status = fleet.get_status("model")
    problem = status["problems"][0]
    assert cause in problem["message"] and remedy in problem["remedy"], problem
    assert status["reason"] == problem["reason"] and "avoidedNodes" not in status


def assert_recovery(fleet):
    fleet.run(120, round_seconds=10)
    assert fleet.list_endpoints("model") and "problems" not in fleet.get_status("model")


def serve_on_the_only_gpu(fleet, **spec):
    fleet.add_node("node", A100)
    fleet.add_ensemble("model", **spec)
    fleet.run(30)
    return fleet.list_endpoints("model")


@pytest.mark.parametrize("mistake", [mistake for mistake in MISTAKES if mistake != UNFORESEEABLE])
def test_only_replica_outlasts_a_mistake(fleet, mistake):
    serving = serve_on_the_only_gpu(fleet, rollout={"progressTimeoutSeconds": 90})

    set_mistake(fleet, "model", mistake)
    for _ in ("before the deadline", "after it"):
        fleet.run(70, round_seconds=10)
        assert_advice(fleet, *ADVICE[mistake])

    assert fleet.list_pods("model") == serving
    set_mistake(fleet, "model", None)
    assert_recovery(fleet)


def test_failure_after_the_gap_is_rolled_back_at_the_first_back_off(fleet):
    serve_on_the_only_gpu(fleet)

    set_mistake(fleet, "model", UNFORESEEABLE)
    fleet.run(90)

    assert fleet.list_endpoints("model")
    assert_advice(fleet, *ADVICE[UNFORESEEABLE])


def test_edit_beyond_the_quota_waits_until_that_is_raised(fleet):
    serving = serve_on_the_only_gpu(fleet)
    fleet.set_host_quota("model", memory=16 * 2**30)

    fleet.edit("model", placement={"resources": {"requests": {"memory": "20Gi"}}})
    fleet.run(60)

    assert fleet.list_pods("model") == serving
    assert_advice(fleet, "20Gi of requests.memory", "ResourceQuota")
    fleet.set_host_quota("model", memory=20 * 2**30)
    assert_recovery(fleet)


def test_valid_edit_rolls_out_with_a_warning_if_the_quota_admits_no_preflight_pod(fleet):
    def admit_one(pod):
        if fleet.api.list_objects("Pod"):
            raise KubeError("exceeded quota: pods", 403)

    serve_on_the_only_gpu(fleet)
    fleet.api.admit_pod = admit_one

    fleet.roll_out("model", "runtime:2")

    assert_recovery(fleet)
    assert fleet.list_events("model", "PreflightSkipped")


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_in_a_new_ensemble_gets_its_cause(fleet, mistake):
    for name in "ab":
        fleet.add_node(name)
    fleet.add_ensemble("model", profiled=(), devices={"kinds": ["CPU"]})
    set_mistake(fleet, "model", mistake)

    fleet.run(160, round_seconds=10)

    assert_advice(fleet, *ADVICE[mistake])
    set_mistake(fleet, "model", None)
    assert_recovery(fleet)


@pytest.mark.parametrize("mistake", ["wrong image", "too little memory"])
def test_profiling_that_keeps_failing_stays_stalled_during_its_retries(fleet, mistake):
    for name in "abc":
        fleet.add_node(name)
    fleet.add_ensemble("model", profiled=(), devices={"kinds": ["CPU"]})
    set_mistake(fleet, "model", mistake)
    fleet.run(160, round_seconds=10)
    pods = len(fleet.api.created_pods)

    for _ in range(25):
        fleet.run(10, round_seconds=10)
        assert ADVICE[mistake][0] in fleet.get_condition("model", "Stalled")["message"]

    assert len(fleet.api.created_pods) > pods


@pytest.mark.parametrize("kind", ["GPU", "CPU"])
def test_only_replica_outlasts_a_cpu_request_that_no_node_meets(fleet, kind):
    fleet.add_profile("model", SMALL, "cpu-1", 50)
    serving = serve_on_the_only_gpu(fleet, devices={"kinds": [kind]})

    fleet.edit("model", placement={"resources": {"requests": {"cpu": "500"}}})
    fleet.run(60)

    assert fleet.list_endpoints("model") == serving
    assert_advice(fleet, "500 cores", "request less CPU")
    fleet.edit("model", placement={"resources": {"requests": {"cpu": "16"}}})
    fleet.run(300 if kind == "CPU" else 0, round_seconds=10)  # a CPU pod first waits for another node
    assert_recovery(fleet)


def test_too_few_devices(fleet):
    fleet.add_node("node", A100, 2)
    fleet.add_ensemble("model", LARGE, Model("second", LARGE.memory_mib), devices={"kinds": ["GPU"], "max": 1})
    fleet.run(10)

    assert_advice(fleet, "permits 1 device", "raise spec.devices.max")
    fleet.edit("model", devices={"max": 2})
    assert_recovery(fleet)


@pytest.mark.parametrize("profiled", [(), (A100,)])
def test_exhausted_gpu_quota(fleet, profiled):
    fleet.set_quota("model", 0)
    serve_on_the_only_gpu(fleet, profiled=profiled)

    assert_advice(fleet, "0 GPUs", "ResourceQuota")
    fleet.set_quota("model", 1)
    assert_recovery(fleet)


@pytest.mark.parametrize("kind", ["GPU", "CPU"])
def test_taint(fleet, kind):
    fleet.api.update(fleet.add_node("node", A100).build_node(), TAINT)
    fleet.add_ensemble("model", devices={"kinds": [kind]})
    fleet.run(20)

    assert_advice(fleet, "sku=gpu", "tolerations")
    fleet.edit("model", placement={"tolerations": [{"key": "sku", "operator": "Exists"}]})
    assert_recovery(fleet)


@pytest.mark.parametrize(
    ("change", "advice"), [(TAINT, ("sku=gpu", "tolerations")), (NO_LABELS, ("labels", "discovery"))]
)
def test_skipped_gpus_are_reported(fleet, change, advice):
    fleet.add_node("cores")
    node = fleet.add_node("accelerated", A100).build_node()
    fleet.api.update(node, change)
    fleet.add_ensemble("model", devices={})
    fleet.run(60)

    assert_advice(fleet, *advice)
    fleet.api.store(node)
    assert_recovery(fleet)
    assert [row["type"] for row in fleet.get_status("model")["matrix"]] == [A100.name]


def test_pod_that_no_node_admits_is_rolled_back_at_one_deadline(fleet):
    serving = serve_on_the_only_gpu(fleet, rollout={"progressTimeoutSeconds": 60})
    for index in range(8):
        fleet.add_node(f"spare-{index}", A100)
    fleet.nodes.has_capacity = lambda *_: False  # as for a resource that only kube-scheduler counts

    fleet.roll_out("model", "runtime:2")
    fleet.run(90)

    assert fleet.get_status("model")["reason"] == "RolledBack" and fleet.list_pods("model") == serving


def test_failure_on_every_node_blames_none(fleet):
    serve_on_the_only_gpu(fleet, rollout={"progressTimeoutSeconds": 60})
    for name in "ab":
        fleet.add_node(name, A100, is_broken=True, failure=Failure.CRASH)  # as after a key has expired

    fleet.edit("model", replicas=2)
    fleet.run(150, round_seconds=10)

    assert len(fleet.api.created_pods) > 2 and not fleet.list_events("model", "PodNotReady")
