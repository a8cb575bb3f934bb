"""Whatever made a pod fail, its next attempt prefers another node. The bad nodes' names sort first."""

import pytest

from support.fleet.hardware import A100, LARGE, T4, Failure
from support.fleet.nodes import CRASHING_IMAGE, HANGING_IMAGE, MISTYPED_IMAGE, is_profiler
from support.sample_objects import pool

DEADLINE = 90
ROLLOUT = {"rollout": {"progressTimeoutSeconds": DEADLINE}}
EVERY_FAILURE = pytest.mark.parametrize("failure", Failure)
START_ERRORS = (Failure.HOOK, Failure.CREATE)


def add_nodes(fleet, failure):
    fleet.add_node("bad", A100, is_broken=True, failure=failure)
    fleet.add_node("good-1", A100)
    fleet.add_node("good-2", A100)


def list_avoided(fleet):
    return fleet.get_status("model").get("avoidedNodes", [])


@EVERY_FAILURE
def test_first_replica_leaves_a_bad_node(fleet, failure):
    add_nodes(fleet, failure)
    fleet.add_ensemble("model", **ROLLOUT)

    fleet.run(DEADLINE + 70, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["good-1"] and len(fleet.list_pods("model")) == 1


@pytest.mark.parametrize("failure", START_ERRORS)
def test_start_error_shortens_the_wait_and_names_the_node(fleet, failure):
    add_nodes(fleet, failure)
    fleet.add_ensemble("model")

    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["good-1"]
    assert list_avoided(fleet) == [{"node": "bad", "reason": "StartError"}]
    (event,) = [event for event in fleet.list_events("model", "StartError") if "avoid" in event["message"]]
    assert failure is Failure.CREATE or "version mismatch" in event["message"]


@EVERY_FAILURE
def test_replacement_of_an_only_replica_leaves_a_bad_node(fleet, failure):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(30)
    add_nodes(fleet, failure)

    fleet.remove_node("home")
    fleet.run(DEADLINE + 70, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["good-1"]
    assert [avoided["node"] for avoided in list_avoided(fleet)] == ["bad"]


@EVERY_FAILURE
def test_profiling_pod_leaves_a_bad_node(fleet, failure):
    add_nodes(fleet, failure)
    fleet.add_ensemble("model", profiled=())

    fleet.run(100)

    assert sum(map(is_profiler, fleet.api.created_pods)) == 2
    assert fleet.list_serving_nodes("model") == ["good-1"]


@EVERY_FAILURE
def test_good_rollout_survives_a_bad_node(fleet, failure):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(30)
    add_nodes(fleet, failure)
    endpoints = []
    fleet.after_round = lambda: endpoints.append(len(fleet.list_endpoints("model")))

    fleet.roll_out("model", "runtime:2")
    fleet.run(DEADLINE + 90, round_seconds=10)

    assert fleet.get_status("model")["rollout"]["phase"] == "Complete" and min(endpoints) == 1


@pytest.mark.parametrize(
    ("image", "strategy", "deadlines"),
    [
        pytest.param(MISTYPED_IMAGE, "RollingUpdate", 1, id="three nodes share one deadline"),
        pytest.param(HANGING_IMAGE, "RollingUpdate", 2, id="a slow start gets a second node"),
        pytest.param(HANGING_IMAGE, "Recreate", 1, id="an outage ends after the first"),
    ],
)
def test_bad_revision_is_rolled_back_and_blames_no_node(fleet, image, strategy, deadlines):
    for index in range(6):
        fleet.add_node(f"node-{index}", A100)
    fleet.add_ensemble("model", rollout={"progressTimeoutSeconds": DEADLINE, "strategy": strategy})
    fleet.run(30)

    fleet.roll_out("model", image)
    fleet.run(deadlines * DEADLINE - 10, round_seconds=10)
    assert fleet.get_status("model")["rollout"]["phase"] == "Replacing"
    fleet.run(120, round_seconds=10)

    assert fleet.get_status("model")["rollout"]["phase"] == "RolledBack" and fleet.list_endpoints("model")
    assert not [event for event in fleet.api.events if "avoid" in event["message"]]


def test_rollback_names_the_cause_on_each_node(fleet):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(30)
    fleet.add_node("first", A100, is_broken=True, failure=Failure.HOOK)
    fleet.add_node("second", A100, is_broken=True, failure=Failure.HANG)

    fleet.roll_out("model", "runtime:2")
    fleet.run(DEADLINE + 120, round_seconds=10)

    message = fleet.get_condition("model", "Degraded")["message"]
    assert f"was not ready within {DEADLINE} s" in message and "version mismatch" in message


def test_rolled_back_revision_takes_its_blame_with_it(fleet):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(30)
    for index in range(3):
        fleet.add_node(f"spare-{index}", A100)
    fleet.roll_out("model", CRASHING_IMAGE)
    fleet.run(130)
    assert fleet.get_status("model")["rollout"]["phase"] == "RolledBack"

    assert not list_avoided(fleet)
    fleet.cordon("home")
    fleet.run(30)
    assert fleet.list_serving_nodes("model") == ["spare-0"]


def test_drain_uses_an_avoided_node_if_there_is_no_other(fleet):
    repaired = fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(60)
    repaired.is_broken = False
    assert list_avoided(fleet) and fleet.list_serving_nodes("model") == ["home"]

    fleet.cordon("home")
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["bad"]


def test_replacement_that_keeps_failing_releases_the_drain(fleet):
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(60)

    (pod,) = fleet.list_endpoints("model")

    fleet.cordon("home")
    assert not fleet.admits_eviction(pod)
    fleet.run(30)
    assert not fleet.admits_eviction(pod)
    fleet.run(DEADLINE)

    assert fleet.admits_eviction(pod)


def test_error_that_profiling_reports_keeps_no_replica_from_the_node(fleet):
    machine = fleet.add_node("a100", A100)
    machine.gpu = T4  # another process has taken most of its memory
    fleet.add_ensemble("model", LARGE, profiled=())
    fleet.run(25)
    assert fleet.get_condition("model", "Profiled")["reason"] == "ProfilingFailed"
    machine.gpu = A100
    fleet.set_pools(pool("more", A100.name))

    fleet.add_profile("model", LARGE, A100.name, A100.rate)
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["a100"]


def test_registry_outage_names_no_node(fleet):
    add_nodes(fleet, Failure.CUDA)
    fleet.remove_node("bad")
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(30)

    fleet.nodes.is_registry_down = True
    fleet.edit("model", replicas=2)
    fleet.run(2 * DEADLINE, round_seconds=10)

    assert not list_avoided(fleet)


def test_revision_that_serves_its_minimum_is_not_rolled_back_for_a_surplus(fleet):
    fleet.add_node("good", A100, 2)
    fleet.add_ensemble("model", objective={"p99Ms": 400}, autoscaling={"maxDevices": 3}, **ROLLOUT)
    fleet.run(30)
    fleet.roll_out("model", "runtime:2")
    fleet.loads["model"] = 2000
    fleet.run(5)

    fleet.add_node("bad", A100, is_broken=True, failure=Failure.HANG)
    fleet.run(4 * DEADLINE)

    assert fleet.get_status("model")["rollout"]["phase"] == "Complete"
    assert fleet.list_serving_nodes("model") == ["good", "good"] and len(fleet.list_pods("model")) == 3


@pytest.mark.parametrize("failure", [Failure.CREATE, Failure.CRASH])
def test_replica_leaves_a_bad_node_for_one_that_only_had_a_registry_outage(fleet, failure):
    fleet.add_node("good", A100)
    fleet.add_ensemble("model", **ROLLOUT)
    fleet.run(30)
    fleet.add_node("bad", A100, is_broken=True, failure=failure)
    fleet.nodes.is_registry_down = True
    fleet.api.terminate(fleet.list_pods("model")[0])
    fleet.run(120, round_seconds=10)
    assert [pod["spec"]["nodeName"] for pod in fleet.list_pods("model")] == ["bad"]

    fleet.nodes.is_registry_down = False
    fleet.run(200, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["good"]
