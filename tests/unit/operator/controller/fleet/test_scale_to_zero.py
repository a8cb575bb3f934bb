"""KEDA sets `spec.replicas` to 0 or 1, and the built-in autoscaler chooses every other size."""

import pytest

from support.fleet.hardware import A100, T4
from support.fleet.nodes import MISTYPED_IMAGE, is_serving_pod
from support.simulated_cluster import get_image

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


def change_at_zero(fleet, image, gpus=2, **spec):
    fleet.add_node("node", A100, gpus)
    fleet.add_ensemble("e", rollout={"progressTimeoutSeconds": 60}, placement={"image": "runtime:good"}, **spec)
    fleet.run(30)
    scale(fleet, 0)
    fleet.roll_out("e", image)
    fleet.run(30)
    fleet.api.created_pods.clear()


def list_images(pods):
    return [get_image(pod) for pod in pods]


@EITHER_KIND
@pytest.mark.parametrize("restarts", [False, True], ids=["same operator", "restarted operator"])
def test_change_at_zero_rolls_out_after_the_last_good_revision_has_woken(fleet, spec, restarts):
    change_at_zero(fleet, "runtime:next", **spec)
    assert_healthy_at_zero(fleet)
    rollout = fleet.get_status("e")["rollout"]
    condition = fleet.get_condition("e", "UpToDate")
    assert condition["reason"] == "RolloutDeferred" and rollout["version"] in condition["message"]
    assert rollout["candidate"] != rollout["version"]
    if restarts:
        fleet.restart_operator()

    fleet.edit("e", replicas=1)
    fleet.run(10)
    assert fleet.get_condition("e", "UpToDate")["status"] == "False"
    fleet.run(50)

    assert list_images(fleet.api.created_pods) == ["runtime:good", "runtime:next"]
    assert list_images(fleet.list_endpoints("e")) == ["runtime:next"]
    assert fleet.get_condition("e", "UpToDate")["reason"] == "AsAskedFor"


@EITHER_KIND
def test_bad_change_at_zero_causes_no_outage(fleet, spec):
    change_at_zero(fleet, MISTYPED_IMAGE, **spec)
    scale(fleet, 1)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_endpoints("e")))

    fleet.run(90)

    assert min(counts) == 1 and fleet.get_status("e")["rollout"]["phase"] == "RolledBack"


def test_change_that_arrives_with_the_wake_is_deferred_too(fleet):
    change_at_zero(fleet, "runtime:good")

    fleet.edit("e", replicas=1, placement={"image": MISTYPED_IMAGE})
    fleet.run(20)

    assert list_images(fleet.list_endpoints("e")) == ["runtime:good"]


def test_change_starts_if_the_last_good_revision_fails(fleet):
    change_at_zero(fleet, "runtime:next")
    fleet.nodes.is_registry_down = True
    fleet.edit("e", replicas=1)
    fleet.run(15)

    fleet.nodes.is_registry_down = False
    fleet.run(30)

    assert list_images(fleet.api.created_pods) == ["runtime:good", "runtime:next"]


@pytest.mark.parametrize("is_removed", [False, True], ids=["old pool is full", "old pool is gone"])
def test_change_starts_if_only_it_has_devices(fleet, is_removed):
    fleet.add_node("old", A100, labels={"pool": "old"})
    fleet.add_ensemble("e", placement={"nodeSelector": {"pool": "old"}}, **AUTOSCALED)
    fleet.run(30)
    scale(fleet, 0)
    fleet.add_foreign_pod("old")
    if is_removed:
        fleet.remove_node("old")
    fleet.add_node("new", A100, labels={"pool": "new"})
    fleet.edit("e", placement={"nodeSelector": {"pool": "new"}})

    scale(fleet, 1)

    assert fleet.list_serving_nodes("e") == ["new"]


def test_change_after_a_wake_does_not_wait_for_the_last_good_revision(fleet):
    change_at_zero(fleet, "runtime:good")
    scale(fleet, 1)
    fleet.api.created_pods.clear()

    fleet.api.terminate(*fleet.list_pods("e"))
    fleet.roll_out("e", "runtime:next")
    fleet.run(30)

    assert list_images(fleet.api.created_pods) == ["runtime:next"]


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
