"""An optional move makes nobody worse off."""

import pytest

from support.fleet.hardware import A100, LARGE, T4

pytestmark = pytest.mark.lengthy
GOODPUT = {"objective": {"p99Ms": 400}}
FEWEST_DEVICES = {"objective": {"goal": "FewestDevices", "rate": 5}}


def start_on_a100(fleet, rate, **spec):
    fleet.add_node("a100", A100)
    fleet.add_ensemble("quiet", **spec)
    fleet.loads["quiet"] = rate
    fleet.run(130, round_seconds=10)
    fleet.add_node("t4", T4)


@pytest.mark.parametrize("spec", [GOODPUT, FEWEST_DEVICES], ids=["latency target", "stated rate"])
def test_no_replica_moves_to_a_slower_device_for_a_second_replica(fleet, spec):
    start_on_a100(fleet, 5, **spec)
    fleet.add_node("other-a100", A100)

    fleet.add_ensemble("large", LARGE, replicas=2)
    fleet.run(60)

    assert fleet.list_serving_nodes("quiet") == ["a100"] and len(fleet.list_endpoints("large")) == 1


@pytest.mark.parametrize("restarts", [False, True], ids=["long lull", "restarted operator"])
def test_lull_is_no_evidence_that_a_slower_device_will_do(fleet, restarts):
    start_on_a100(fleet, 600, **GOODPUT)
    fleet.loads["quiet"] = 5
    if restarts:
        fleet.restart_operator()
    fleet.run(200 if restarts else 3000, round_seconds=100)

    fleet.add_ensemble("large", LARGE)
    fleet.run(60)
    fleet.loads["quiet"] = 600
    fleet.run(5)

    assert fleet.dropped["quiet"] == 0


def test_event_gives_the_reason_of_a_move(fleet):
    start_on_a100(fleet, 5, **FEWEST_DEVICES)

    fleet.add_ensemble("large", LARGE)
    fleet.run(60)

    (event,) = fleet.list_events("quiet", "MovingReplica")
    assert all(words in event["message"] for words in (T4.name, "large/large has no replica"))


def test_no_replica_moves_onto_the_gpu_that_a_slow_one_has_left(fleet):
    throttled = fleet.add_node("first", A100)
    fleet.add_node("second", A100)
    fleet.add_ensemble("pair", replicas=2)
    fleet.loads["pair"] = 1000
    fleet.run(30)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("healthy")
    fleet.loads["healthy"] = 180
    throttled.slowdowns[0] = 8
    fleet.run(240, round_seconds=10)

    fleet.add_node("spare", A100)
    fleet.run(60)
    assert fleet.list_serving_nodes("pair") == ["second", "spare"]
    fleet.run(3600, round_seconds=200)

    assert fleet.list_serving_nodes("healthy") == ["t4"] and fleet.dropped["healthy"] == 0


def test_move_is_cancelled_if_its_target_begins_to_drain(fleet):
    fleet.add_node("home", T4)
    fleet.add_ensemble("model")
    fleet.run(30)
    fleet.add_node("other", T4)
    fleet.add_node("faster", A100)
    fleet.run(5)
    assert len(fleet.list_pods("model")) == 2

    fleet.cordon("faster")
    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["home"] and len(fleet.api.created_pods) == 2


def test_no_further_move_begins_while_a_pod_cannot_pull(fleet):
    fleet.add_node("home", T4)
    fleet.nodes.is_registry_down = True
    fleet.add_ensemble("model")
    fleet.run(30)

    fleet.add_node("faster", A100)
    fleet.run(30)

    assert len(fleet.list_pods("model")) == 1
