"""A Service spreads requests evenly, so its slowest replica limits all."""

import pytest

from support.fleet.hardware import A100, L4, T4
from support.sample_objects import pool

pytestmark = pytest.mark.lengthy
AUTOSCALED = {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 8}}
URGENT = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}


def test_slower_type_is_not_added(fleet):
    fleet.add_node("a100", A100, 2)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("model", **AUTOSCALED)
    fleet.loads["model"] = 1650

    fleet.run(120)

    assert fleet.list_serving_nodes("model") == ["a100", "a100"] and fleet.dropped["model"] == 50
    assert fleet.get_status("model")["rate"] == 1600
    assert T4.name in fleet.get_condition("model", "CapacityLimited")["message"]


def test_declined_device_stays_free_for_others(fleet):
    fleet.add_node("a100", A100, 2)
    fleet.add_node("t4", T4, 2)
    fleet.add_ensemble("model", **AUTOSCALED, placement={"priorityClassName": "high"})
    fleet.loads["model"] = 1650
    fleet.run(60)
    fleet.add_ensemble("other")
    fleet.run(30)

    fleet.edit("other", replicas=2)
    fleet.run(30)

    assert fleet.list_serving_nodes("other") == ["t4", "t4"]


def test_slower_type_is_added_if_enough_of_it_raises_the_capacity(fleet):
    fleet.add_node("a100", A100)
    fleet.add_node("l4", L4, 4)
    fleet.add_ensemble("model", **AUTOSCALED)
    fleet.loads["model"] = 1000

    fleet.run(120)

    assert fleet.dropped["model"] == 0 and "l4" in fleet.list_serving_nodes("model")


def test_pool_of_the_fast_type_is_preferred_to_a_free_slow_device(fleet):
    fleet.set_pools(pool("a100", A100.name))
    fleet.add_node("a100", A100, 2)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("model", **AUTOSCALED)
    fleet.loads["model"] = 1650

    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["a100", "a100"]
    assert fleet.get_condition("model", "Progressing")["reason"] == "AwaitingNodes"


def test_growth_preempts_only_for_a_device_that_helps(fleet):
    fleet.add_node("t4", T4, labels={"type": "t4"})
    fleet.add_ensemble("low", placement={"nodeSelector": {"type": "t4"}})
    fleet.add_node("a100", A100, 2)
    fleet.add_ensemble("model", **AUTOSCALED, **URGENT)
    fleet.loads["model"] = 1650

    fleet.run(120)

    assert fleet.list_serving_nodes("low") == ["t4"]


def test_fixed_replicas_are_all_placed_and_the_rate_shows_the_slowest(fleet):
    fleet.add_node("a100", A100, 2)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("model", replicas=3)
    fleet.loads["model"] = 550

    fleet.run(400, round_seconds=20)

    assert fleet.list_serving_nodes("model") == ["a100", "a100", "t4"] and fleet.get_status("model")["rate"] == 600
    assert fleet.get_condition("model", "Degraded")["status"] == "False", "a slower type is no fault"


@pytest.mark.parametrize(("strategy", "node"), [("RollingUpdate", "a100"), ("Recreate", "t4")])
def test_replica_moves_to_a_faster_type_only_without_a_gap(fleet, strategy, node):
    fleet.add_node("t4", T4)
    fleet.add_ensemble("model", rollout={"strategy": strategy})
    fleet.run(30)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_endpoints("model")))

    fleet.add_node("a100", A100)
    fleet.run(40)

    assert fleet.list_serving_nodes("model") == [node] and min(counts) == 1


def start_two_replicas(fleet, **spec):
    """Return the machine of the first replica. There is no spare device."""
    first = fleet.add_node("first", A100)
    fleet.add_node("second", A100)
    fleet.add_ensemble("model", **spec)
    fleet.loads["model"] = 1000
    fleet.run(60)
    assert fleet.list_serving_nodes("model") == ["first", "second"]
    return first


@pytest.mark.parametrize(
    ("spec", "seconds"),
    [
        pytest.param(AUTOSCALED, 100, id="autoscaled"),
        pytest.param({"replicas": 2}, 240, id="fixed"),
        pytest.param({"replicas": 2, "rollout": {"strategy": "Recreate"}}, 240, id="Recreate"),
        pytest.param({"replicas": 2, "rollout": {"strategy": "OnDelete"}}, 240, id="OnDelete"),
    ],
)
def test_slow_replica_is_named_and_replaced_new_pod_first(fleet, spec, seconds):
    first = start_two_replicas(fleet, **spec)
    fleet.add_node("spare", A100, 6)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_endpoints("model")))

    first.slowdowns[0] = 8
    fleet.run(seconds)

    assert fleet.list_serving_nodes("model") == ["second", "spare"] and fleet.dropped["model"] == 0
    assert (min(counts), max(counts)) == (2, 3)
    events = fleet.list_events("model", "SlowReplica")
    assert events and all(event["type"] == "Warning" and "first" in event["message"] for event in events)
    assert fleet.get_status("model")["avoidedNodes"] == [{"node": "first", "reason": "SlowReplica"}]


def test_slow_replica_serves_on_without_a_spare_device_until_it_recovers(fleet):
    first = start_two_replicas(fleet, **AUTOSCALED)
    pods = fleet.list_pods("model")

    first.slowdowns[0] = 8
    fleet.run(100)
    degraded = fleet.get_condition("model", "Degraded")
    assert (degraded["status"], degraded["reason"]) == ("True", "SlowReplica")
    assert pods[0]["metadata"]["name"] in degraded["message"]

    first.slowdowns.clear()
    fleet.run(15)
    assert fleet.list_pods("model") == pods and "reason" not in fleet.get_status("model")


def test_slow_replica_moves_to_another_gpu_of_the_only_node(fleet):
    only = fleet.add_node("only", A100, 3)
    fleet.add_ensemble("model", **AUTOSCALED)
    fleet.loads["model"] = 1000
    fleet.run(60)

    only.slowdowns[0] = 8
    fleet.run(100)

    assert fleet.compute_capacities("model") == [800, 800]


def test_brief_slowness_replaces_nothing(fleet):
    first = start_two_replicas(fleet, **AUTOSCALED)
    fleet.add_node("spare", A100)
    pods = fleet.list_pods("model")

    for _ in range(3):
        first.slowdowns[0] = 8
        fleet.run(40)
        first.slowdowns.clear()
        fleet.run(10)

    assert fleet.list_pods("model") == pods


def test_second_replacement_waits_for_the_backoff(fleet):
    first = start_two_replicas(fleet, **AUTOSCALED)
    fleet.add_node("spare-1", A100, slowdowns={0: 8})
    fleet.add_node("spare-2", A100)

    first.slowdowns[0] = 8
    fleet.run(600, round_seconds=10)
    assert fleet.list_serving_nodes("model") == ["second", "spare-1"]
    fleet.run(120, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["second", "spare-2"]
