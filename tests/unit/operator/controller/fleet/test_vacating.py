"""A small model holds the only large GPU, beside free small ones."""

import pytest

from support.fleet.hardware import A100, LARGE, T4

pytestmark = pytest.mark.lengthy
AUTOSCALED = {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 1}}
FEWEST_DEVICES = {"objective": {"goal": "FewestDevices", "rate": 5, "p99Ms": 400}}


def start_small_model(fleet, rate=5, large_gpus=1, **spec):
    fleet.add_node("a100", A100, large_gpus)
    fleet.add_ensemble("small", **spec)
    fleet.loads["small"] = rate
    fleet.run(130, round_seconds=10)
    fleet.add_node("t4", T4, 4)
    fleet.run(10)
    assert set(fleet.list_serving_nodes("small")) == {"a100"}


@pytest.mark.parametrize("profiled", [(A100,), ()], ids=["profiled", "new"])
@pytest.mark.parametrize(
    "spec", [AUTOSCALED, FEWEST_DEVICES, {"objective": {"p99Ms": 400}}], ids=["autoscaled", "stated rate", "fixed"]
)
def test_small_model_moves_without_a_gap(fleet, spec, profiled):
    start_small_model(fleet, **spec)
    dropped = []
    fleet.after_round = lambda: dropped.append(fleet.dropped["small"])

    fleet.add_ensemble("large", LARGE, profiled=profiled)
    fleet.run(120)

    assert fleet.list_serving_nodes("large") == ["a100"] and fleet.list_serving_nodes("small") == ["t4"]
    assert not any(dropped)
    assert not profiled or not fleet.list_events("large", "DoesNotFit")


def test_only_one_replica_moves(fleet):
    start_small_model(fleet, large_gpus=2, **FEWEST_DEVICES)
    fleet.remove_node("t4")
    fleet.add_ensemble("other", **FEWEST_DEVICES)
    fleet.run(30)
    fleet.add_node("t4", T4, 4)

    fleet.add_ensemble("large", LARGE)
    fleet.run(120)

    assert sorted(fleet.list_serving_nodes("small") + fleet.list_serving_nodes("other")) == ["a100", "t4"]
    assert fleet.list_serving_nodes("large") == ["a100"]


@pytest.mark.parametrize(
    ("spec", "rate"),
    [
        pytest.param(AUTOSCALED, 300, id="too busy"),
        pytest.param({"objective": {"goal": "FewestDevices", "rate": 300}}, 5, id="stated rate too high"),
        pytest.param({}, 5, id="maximum throughput"),
        pytest.param(FEWEST_DEVICES | {"rollout": {"replan": "Never"}}, 5, id="no replanning"),
        pytest.param(FEWEST_DEVICES | {"rollout": {"maxSurge": 0, "maxUnavailable": 1}}, 5, id="no surge"),
        pytest.param(FEWEST_DEVICES | {"placement": {"priorityClassName": "high"}}, 5, id="higher priority"),
    ],
)
def test_other_replicas_stay(fleet, spec, rate):
    start_small_model(fleet, rate, **spec)
    pods = fleet.list_pods("small")

    fleet.add_ensemble("large", LARGE)
    fleet.run(60)

    assert fleet.list_pods("small") == pods and fleet.get_condition("large", "Planned")["reason"] == "DoesNotFit"


def test_move_to_a_bad_node_is_cancelled(fleet):
    start_small_model(fleet, **FEWEST_DEVICES)
    pods = fleet.list_pods("small")
    fleet.nodes.machines["t4"].is_broken = True

    fleet.add_ensemble("large", LARGE)
    fleet.run(90)

    assert fleet.list_pods("small") == pods and fleet.get_condition("large", "Planned")["reason"] == "DoesNotFit"
