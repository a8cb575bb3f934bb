"""Serving pods stop last: no timeout, earlier failure or scale-down permits a gap while a device is free."""

import pytest

from ensemble_operator.controller.kube.client import KubeError
from support.fleet.hardware import A100, T4
from support.fleet.nodes import MISTYPED_IMAGE

DEADLINE = 60


def count_endpoints(fleet):
    """Return a list that gets the number of endpoints after each round."""
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_endpoints("model")))
    return counts


def start_model(fleet, gpu=A100, count=1, **spec):
    fleet.add_node("home", gpu, count)
    fleet.add_ensemble("model", **{"rollout": {"progressTimeoutSeconds": DEADLINE}} | spec)
    fleet.run(30)


def test_missed_deadline_of_a_second_replica_costs_the_next_rollout_no_surge(fleet):
    start_model(fleet, count=8)
    counts = count_endpoints(fleet)
    fleet.nodes.is_registry_down = True
    fleet.edit("model", replicas=2)
    fleet.run(DEADLINE + 20)

    fleet.edit("model", replicas=1, placement={"image": "runtime:2"})
    fleet.run(DEADLINE + 40)

    assert min(counts) == 1


def test_timeout_of_a_move_costs_the_next_rollout_no_surge(fleet):
    start_model(fleet, T4, count=2)
    counts = count_endpoints(fleet)
    fleet.nodes.is_registry_down = True
    fleet.add_node("faster", A100)
    fleet.run(DEADLINE + 20)
    assert len(fleet.list_pods("model")) == 1, "the move was cancelled"

    fleet.nodes.is_registry_down = False
    fleet.roll_out("model", "runtime:2")
    fleet.run(40)

    assert min(counts) == 1 and fleet.get_status("model")["rollout"]["phase"] == "Complete"


def test_quota_error_of_an_earlier_change_costs_the_next_rollout_no_surge(fleet):
    def reject(pod):
        raise KubeError("exceeded quota: pods", 403)

    start_model(fleet, count=3)
    counts = count_endpoints(fleet)
    admit, fleet.api.admit_pod = fleet.api.admit_pod, reject
    fleet.edit("model", replicas=2)
    fleet.run(10)

    fleet.api.admit_pod = admit
    fleet.edit("model", replicas=1, placement={"image": "runtime:2"})
    fleet.run(40)

    assert min(counts) == 1 and fleet.get_status("model")["rollout"]["phase"] == "Complete"


@pytest.mark.parametrize("gpus", [3, 4])
@pytest.mark.parametrize("seconds", [0, 5, 10, 20, 30])
def test_scale_down_during_a_rollout_leaves_a_replica(fleet, gpus, seconds):
    start_model(fleet, count=gpus, replicas=3, rollout={"maxSurge": 1})
    counts = count_endpoints(fleet)

    fleet.roll_out("model", "runtime:2")
    fleet.run(seconds)
    fleet.edit("model", replicas=1)
    fleet.run(60)

    assert min(counts) == 1 and len(fleet.list_pods("model")) == 1
    assert fleet.get_condition("model", "UpToDate")["status"] == "True"


def test_scale_down_with_a_bad_image_leaves_a_replica(fleet):
    start_model(fleet, count=2, replicas=2)
    counts = count_endpoints(fleet)

    fleet.edit("model", replicas=1, placement={"image": MISTYPED_IMAGE})
    fleet.run(DEADLINE + 60)

    assert min(counts) == 1 and fleet.get_status("model")["rollout"]["phase"] == "RolledBack"


def test_surge_is_tried_again_after_a_quota_error(fleet):
    def reject(pod):
        raise KubeError("exceeded quota: pods", 403)

    start_model(fleet, count=2, rollout={"maxUnavailable": 0})
    admit, fleet.api.admit_pod = fleet.api.admit_pod, reject
    fleet.roll_out("model", "runtime:2")
    fleet.run(20)
    assert fleet.get_condition("model", "Progressing")["reason"] == "UpgradeBlocked"

    fleet.api.admit_pod = admit
    fleet.run(160)

    assert fleet.get_status("model")["rollout"]["phase"] == "Complete"


def test_drain_that_is_called_off_stops_no_replica_with_recreate(fleet):
    start_model(fleet, rollout={"strategy": "Recreate"})
    fleet.add_node("other", A100)
    counts = count_endpoints(fleet)
    fleet.cordon("home")
    fleet.run(5)

    fleet.cordon("home", is_cordoned=False)
    fleet.run(40)

    assert min(counts) == 1 and len(fleet.list_pods("model")) == 1


def test_only_replica_without_a_surge_still_changes_its_node(fleet):
    start_model(fleet, rollout={"maxSurge": 0, "maxUnavailable": 1})
    fleet.add_node("other", A100, labels={"pool": "other"})

    fleet.edit("model", placement={"nodeSelector": {"pool": "other"}})
    fleet.run(40)

    assert fleet.list_serving_nodes("model") == ["other"]


def test_only_replica_without_a_spare_device_is_still_replaced(fleet):
    start_model(fleet)

    fleet.roll_out("model", "runtime:2")
    fleet.run(60)

    assert fleet.get_status("model")["rollout"]["phase"] == "Complete"


def test_superseded_attempts_hold_no_devices(fleet):
    start_model(fleet, count=4)
    counts = count_endpoints(fleet)

    for attempt in range(3):
        fleet.roll_out("model", f"{MISTYPED_IMAGE}:{attempt}")
        fleet.run(20)

    assert min(counts) == 1 and len(fleet.list_pods("model")) == 2


def test_quota_that_a_superseded_revision_frees_is_used_for_the_surge(fleet):
    def admit_two(pod):
        if len(fleet.api.list_objects("Pod")) >= 2:
            raise KubeError("exceeded quota: pods", 403)

    start_model(fleet, count=3)
    counts = count_endpoints(fleet)
    fleet.api.admit_pod = admit_two
    fleet.roll_out("model", "runtime:2")
    fleet.run(15)
    assert len(fleet.list_ready_heads("model")) == 2

    fleet.roll_out("model", "runtime:3")
    fleet.run(60)

    assert min(counts) == 1 and fleet.get_status("model")["rollout"]["phase"] == "Complete"
