"""KEDA sets `spec.replicas` to 0 or 1, and the built-in autoscaler chooses every other size."""

import pytest

from support.fleet.hardware import A100, T4
from support.fleet.nodes import is_serving_pod

pytestmark = pytest.mark.lengthy
AUTOSCALED = {"objective": {"p99Ms": 200}, "autoscaling": {"maxDevices": 3, "scaleToZero": True}}
EITHER_KIND = pytest.mark.parametrize("spec", [AUTOSCALED, {}], ids=["autoscaled", "fixed"])


def scale(fleet, replicas):
    fleet.edit("e", replicas=replicas)
    fleet.run(30)


def assert_healthy_at_zero(fleet):
    """Check what Argo CD's health check and the alerts read."""
    assert not fleet.list_pods("e")
    conditions = {one["type"] for one in fleet.get_status("e")["conditions"] if one["status"] == "True"}
    assert conditions == {"Accepted", "Profiled", "Planned", "UpToDate"}
    for metric in ("desired_replicas", "waiting"):
        name = f"ensembles_operator_ensemble_{metric}"
        assert fleet.metrics.registry.get_sample_value(name, {"namespace": "e", "ensemble": "e"}) == 0
    assert ("Service", "e", "e") in fleet.api.objects
    assert not [event for event in fleet.api.events if event["type"] == "Warning"]


@pytest.mark.parametrize("opt_in", [{}, {"scaleToZero": False}])
def test_zero_replicas_are_ignored_without_the_opt_in(fleet, opt_in):
    fleet.add_node("node", A100)
    fleet.add_ensemble("e", replicas=0, objective={"p99Ms": 200}, autoscaling={"maxDevices": 3, **opt_in})
    fleet.run(30)

    assert fleet.list_serving_nodes("e") == ["node"]


def test_opting_in_restarts_no_pod(fleet):
    fleet.add_node("node", A100, 2)
    fleet.add_ensemble("e", objective={"p99Ms": 200}, autoscaling={"maxDevices": 3})
    fleet.run(30)

    fleet.edit("e", **AUTOSCALED)
    fleet.run(30)

    assert len(fleet.api.created_pods) == 1 and fleet.list_endpoints("e")


def test_autoscaler_stops_at_zero_and_resumes_from_its_minimum(fleet):
    fleet.add_node("node", A100, 3)
    fleet.add_ensemble("e", **AUTOSCALED)
    fleet.loads["e"] = 1200
    fleet.run(90)
    assert fleet.get_status("e")["devices"] > 1

    fleet.loads["e"] = 0
    fleet.api.events.clear()
    scale(fleet, 0)
    assert_healthy_at_zero(fleet)
    assert "autoscaling" not in fleet.get_status("e")

    scale(fleet, 1)
    assert fleet.get_status("e")["devices"] == 1
    fleet.loads["e"] = 1200
    fleet.run(90)
    assert fleet.get_status("e")["devices"] > 1 and fleet.dropped["e"] == 0


@EITHER_KIND
def test_ensemble_at_zero_stays_healthy_when_its_nodes_are_removed(fleet, spec):
    fleet.add_node("cores")
    fleet.add_node("gpu", A100)
    fleet.add_ensemble("e", **spec)
    fleet.run(30)
    scale(fleet, 0)

    fleet.remove_node("gpu")
    fleet.run(30)
    assert_healthy_at_zero(fleet)

    scale(fleet, 1)
    assert fleet.get_condition("e", "UpToDate")["status"] == "False"
    fleet.add_node("gpu-2", A100)
    fleet.run(30)
    assert fleet.list_serving_nodes("e") == ["gpu-2"]


@EITHER_KIND
@pytest.mark.parametrize("restarts", [False, True], ids=["same operator", "restarted operator"])
def test_ensemble_wakes_on_its_last_node_without_profiling(fleet, spec, restarts):
    fleet.add_node("warm", A100, 2)
    fleet.add_ensemble("e", profiled=(), **spec)
    fleet.run(90)
    assert not all(map(is_serving_pod, fleet.api.created_pods))
    scale(fleet, 0)
    fleet.add_node("cold", A100)  # it comes first by name, and would be packed better
    if restarts:
        fleet.restart_operator()
    fleet.run(30)
    fleet.api.created_pods.clear()

    scale(fleet, 1)

    assert fleet.list_serving_nodes("e") == ["warm"]
    assert list(map(is_serving_pod, fleet.api.created_pods)) == [True]


def test_ensemble_wakes_elsewhere_if_its_last_node_is_taken(fleet):
    fleet.add_node("warm", A100)
    fleet.add_ensemble("e", **AUTOSCALED)
    fleet.run(30)
    scale(fleet, 0)
    fleet.add_ensemble("other")
    fleet.run(30)
    fleet.add_node("cold", T4)

    scale(fleet, 1)

    assert (fleet.list_serving_nodes("e"), fleet.list_serving_nodes("other")) == (["cold"], ["warm"])


def test_ensemble_that_is_created_at_zero_is_profiled_before_it_wakes(fleet):
    fleet.add_node("node", A100)
    fleet.add_ensemble("e", profiled=(), replicas=0, **AUTOSCALED)
    fleet.run(90)
    assert_healthy_at_zero(fleet)
    fleet.api.created_pods.clear()

    scale(fleet, 1)

    assert list(map(is_serving_pod, fleet.api.created_pods)) == [True]


def test_change_at_zero_applies_when_the_ensemble_wakes(fleet):
    fleet.add_node("node", A100)
    fleet.add_ensemble("e", **AUTOSCALED)
    fleet.run(30)
    scale(fleet, 0)

    fleet.roll_out("e", "runtime:next")
    fleet.run(30)
    assert_healthy_at_zero(fleet)

    scale(fleet, 1)
    assert [pod["spec"]["containers"][0]["image"] for pod in fleet.list_endpoints("e")] == ["runtime:next"]


def test_last_good_spec_stops_and_wakes_while_the_desired_one_is_invalid(fleet):
    fleet.add_node("node", A100)
    fleet.add_ensemble("e", **AUTOSCALED)
    fleet.run(30)
    fleet.edit("e", combination={"rule": "NoSuchRule"})
    fleet.run(15)
    assert fleet.get_condition("e", "Accepted")["status"] == "False"

    scale(fleet, 0)
    assert not fleet.list_pods("e")
    scale(fleet, 1)
    assert fleet.list_serving_nodes("e") == ["node"]
