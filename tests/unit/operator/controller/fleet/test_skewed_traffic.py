"""The autoscaler adds a GPU only if traffic will reach it."""

import pytest

from support.fleet.hardware import A100

pytestmark = pytest.mark.lengthy
AUTOSCALED = {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 8, "scaleDownSeconds": 60}}


def start_model(fleet, rate):
    fleet.add_node("node", A100, 8)
    fleet.add_ensemble("model", **AUTOSCALED)
    fleet.loads["model"] = rate
    fleet.single_connections.add("model")


def test_one_busy_connection_is_reported_instead_of_scaled_for(fleet):
    start_model(fleet, 1000)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_pods("model")))

    fleet.run(600)

    assert max(counts) == 2
    condition = fleet.get_condition("model", "ScalingActive")
    assert (condition["status"], condition["reason"]) == ("False", "UnevenTraffic")
    assert "more connections" in condition["message"] and not fleet.get_condition("model", "NodesAvoided")


def test_replicas_that_get_no_traffic_are_released_and_return_with_even_traffic(fleet):
    start_model(fleet, 3000)
    fleet.run(300)
    assert len(fleet.list_pods("model")) == 2

    fleet.single_connections.clear()
    fleet.run(60)

    assert fleet.dropped["model"] == 0 and fleet.get_condition("model", "ScalingActive")["status"] == "True"
