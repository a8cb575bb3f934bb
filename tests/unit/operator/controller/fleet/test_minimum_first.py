"""Within a priority, minimums come before growth, and surplus replicas are preempted first."""

import pytest

from support.fleet.hardware import A100

pytestmark = pytest.mark.lengthy
AUTOSCALED = {"objective": {"p99Ms": 200}, "autoscaling": {"maxDevices": 3}}
URGENT = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}


@pytest.mark.parametrize(
    "older",
    [AUTOSCALED | {"autoscaling": {"minReplicas": 2, "maxDevices": 3}}, {"replicas": 3}],
    ids=["autoscaled", "fixed"],
)
def test_replaced_node_goes_to_the_ensemble_that_is_down(fleet, older):
    fleet.add_node("spot", A100)
    fleet.add_node("stable", A100, 2)
    fleet.add_ensemble("older", **older, suspend=True)
    fleet.add_ensemble("younger")
    fleet.run(30)
    fleet.edit("older", suspend=False)
    fleet.loads["older"] = 2000
    fleet.run(90)
    assert fleet.list_serving_nodes("younger") == ["spot"] and len(fleet.list_endpoints("older")) == 2

    fleet.remove_node("spot")
    fleet.run(15)
    fleet.add_node("spot-2", A100)
    fleet.run(30)

    assert fleet.list_serving_nodes("younger") == ["spot-2"]


def test_min_replicas_come_before_the_growth_of_an_older_ensemble(fleet):
    fleet.add_node("first", A100, 3)
    fleet.add_ensemble("older", **AUTOSCALED)
    fleet.loads["older"] = 1000
    fleet.run(60)
    fleet.add_ensemble("younger", objective={"p99Ms": 200}, autoscaling={"minReplicas": 2, "maxDevices": 3})
    fleet.loads["older"] = 2000
    fleet.run(60)

    fleet.add_node("second", A100)
    fleet.run(30)

    assert [len(fleet.list_endpoints(name)) for name in ("older", "younger")] == [2, 2]


def test_growth_of_a_higher_priority_comes_before_a_minimum(fleet):
    fleet.add_ensemble("low")
    fleet.add_ensemble("high", replicas=2, placement={"priorityClassName": "high"})
    fleet.add_node("node", A100, 2)
    fleet.run(30)

    assert [len(fleet.list_endpoints(name)) for name in ("low", "high")] == [0, 2]


@pytest.mark.parametrize("older", [AUTOSCALED, {"replicas": 3}], ids=["autoscaled", "fixed"])
def test_preemption_spares_an_only_replica(fleet, older):
    fleet.add_node("node", A100, 4)
    fleet.add_ensemble("older", **older)
    fleet.add_ensemble("younger")
    fleet.loads["older"] = 2000
    fleet.run(90)
    (only,) = fleet.list_endpoints("younger")
    assert len(fleet.list_endpoints("older")) == 3

    fleet.add_ensemble("urgent", **URGENT)
    fleet.run(60)

    assert fleet.list_endpoints("younger") == [only]
    assert [len(fleet.list_endpoints(name)) for name in ("older", "urgent")] == [2, 1]


def test_preemption_takes_the_lowest_priority_before_a_surplus(fleet):
    fleet.api.store({"kind": "PriorityClass", "metadata": {"name": "medium"}, "value": 500})
    fleet.add_node("node", A100, 3)
    fleet.add_ensemble("low")
    fleet.add_ensemble("medium", replicas=2, placement={"priorityClassName": "medium"})
    fleet.run(30)

    fleet.add_ensemble("urgent", **URGENT)
    fleet.run(60)

    assert [len(fleet.list_endpoints(name)) for name in ("low", "medium", "urgent")] == [0, 2, 1]
