"""Nodes that offer GPUs on which CUDA fails. Their names sort first, so the scheduler prefers them."""

import pytest

from ensemble_operator.api.status import EnsembleStatus
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import to_canonical_json
from support.fleet.hardware import A100, GPU, T4
from support.fleet.nodes import CRASHING_IMAGE


def list_avoided(fleet, name="model"):
    EnsembleStatus.model_validate_json(to_canonical_json(fleet.get_status(name)))
    return [avoided["node"] for avoided in fleet.get_status(name).get("avoidedNodes", ())]


def require_an_endpoint(fleet, name="model"):
    def check():
        assert fleet.list_endpoints(name)

    fleet.after_round = check


def test_first_pod_leaves_a_bad_node_within_a_minute(fleet):
    fleet.add_node("bad", A100, 4, is_broken=True)
    fleet.add_node("good", A100, 4)
    fleet.add_ensemble("model")

    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["good"] and len(fleet.list_pods("model")) == 1
    condition = fleet.get_condition("model", "NodesAvoided")
    assert (condition["status"], condition["reason"]) == ("True", "DeviceFailure") and "bad" in condition["message"]
    (event,) = fleet.list_events("model", "DeviceFailure")
    assert event["type"] == "Warning" and "bad" in event["message"]
    assert list_avoided(fleet) == ["bad"]


@pytest.mark.parametrize("strategy", ["RollingUpdate", "Recreate", "OnDelete"])
def test_replica_whose_gpu_dies_moves_within_a_minute(fleet, strategy):
    dying = fleet.add_node("dying", A100)
    fleet.add_node("good", A100)
    fleet.add_ensemble("model", rollout={"strategy": strategy})
    fleet.run(30)
    assert fleet.list_serving_nodes("model") == ["dying"]

    dying.is_broken = True
    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["good"]


def test_single_failure_moves_no_pod(fleet):
    flaky = fleet.add_node("flaky", A100)
    fleet.add_node("good", A100)
    fleet.add_ensemble("model")
    fleet.run(30)

    flaky.is_broken = True
    fleet.run(5)
    flaky.is_broken = False
    assert not fleet.list_endpoints("model")
    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["flaky"] and not list_avoided(fleet)


def test_pod_moves_although_it_uses_the_whole_quota(fleet):
    def admit(pod):
        if fleet.api.list_objects("Pod", "model"):
            raise KubeError("exceeded quota", 403)

    fleet.api.admit_pod = admit
    hard = {f"requests.{GPU}": "1"}
    fleet.api.store({"kind": "ResourceQuota", "metadata": {"namespace": "model", "name": "q"}, "spec": {"hard": hard}})
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("good", A100)
    fleet.add_ensemble("model")

    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["good"] and not fleet.list_events("model", "ApiError")


@pytest.mark.parametrize("deadline", [12, 900], ids=["deadline before the second failure", "default deadline"])
def test_good_rollouts_survive_a_bad_node(fleet, deadline):
    fleet.add_node("good-1", A100)
    fleet.add_ensemble("model", rollout={"progressTimeoutSeconds": deadline})
    fleet.run(30)
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("good-2", A100)
    require_an_endpoint(fleet)

    for image, node in (("runtime:2", "good-2"), ("runtime:3", "good-1")):
        fleet.roll_out("model", image)
        fleet.run(70)
        assert fleet.list_serving_nodes("model") == [node]
        assert fleet.get_status("model")["rollout"]["phase"] == "Complete"


@pytest.mark.parametrize(("spare_nodes", "tried"), [(1, 1), (2, 2), (8, 3)])
def test_revision_that_fails_on_every_node_is_rolled_back(fleet, spare_nodes, tried):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", rollout={"progressTimeoutSeconds": 110})
    fleet.run(30)
    for index in range(spare_nodes):
        fleet.add_node(f"spare-{index}", A100)
    require_an_endpoint(fleet)

    fleet.roll_out("model", CRASHING_IMAGE)
    fleet.run(150)

    assert fleet.get_status("model")["rollout"]["phase"] == "RolledBack"
    assert fleet.list_serving_nodes("model") == ["home"] and not list_avoided(fleet)
    assert len(fleet.list_events("model", "DeviceFailure")) == tried


def test_move_to_a_faster_bad_node_is_cancelled(fleet):
    fleet.add_node("slower", T4)
    fleet.add_ensemble("model")
    fleet.run(30)
    before = fleet.list_pods("model")

    fleet.add_node("bad", A100, is_broken=True)
    fleet.run(60)

    assert list_avoided(fleet) == ["bad"] and fleet.list_pods("model") == before


@pytest.mark.parametrize("strategy", ["RollingUpdate", "Recreate", "OnDelete"])
def test_drain_passes_a_bad_node_without_a_gap(fleet, strategy):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", rollout={"strategy": strategy})
    fleet.run(30)
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("good", A100)
    require_an_endpoint(fleet)

    fleet.cordon("home")
    fleet.run(70)

    assert fleet.list_serving_nodes("model") == ["good"]


def test_crashing_tenant_takes_no_node_from_another(fleet):
    fleet.add_node("fast", A100, 2)
    fleet.add_node("slower", T4, 2)
    fleet.add_ensemble("crashing", placement={"image": CRASHING_IMAGE})
    fleet.run(60)
    assert "fast" in list_avoided(fleet, "crashing")

    fleet.add_ensemble("model")
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["fast"] and not list_avoided(fleet)


def test_pod_that_fails_everywhere_does_not_tour_the_cluster(fleet):
    for index in range(12):
        fleet.add_node(f"node-{index}", A100)
    fleet.add_ensemble("model", placement={"image": CRASHING_IMAGE})

    fleet.run(600)

    assert len(fleet.api.created_pods) == 5


def test_pod_gets_past_many_bad_nodes(fleet):
    for index in range(5):
        fleet.add_node(f"bad-{index}", A100, is_broken=True)
    fleet.add_node("good", A100)
    fleet.add_ensemble("model")

    fleet.run(900, round_seconds=10)

    assert fleet.list_serving_nodes("model") == ["good"]


def test_avoidance_expires(fleet):
    repaired = fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("slower", T4)
    fleet.add_ensemble("model")
    fleet.run(60)
    repaired.is_broken = False

    fleet.run(1500, round_seconds=60)
    assert fleet.list_serving_nodes("model") == ["slower"]
    fleet.run(600, round_seconds=60)

    assert fleet.list_serving_nodes("model") == ["bad"] and not fleet.get_condition("model", "NodesAvoided")


def test_only_node_is_named_until_its_pod_recovers(fleet):
    only = fleet.add_node("only", A100, 2, is_broken=True)
    fleet.add_ensemble("model")
    fleet.run(60)
    assert list_avoided(fleet) == ["only"]

    only.is_broken = False
    fleet.run(60)

    assert fleet.list_endpoints("model") and len(fleet.api.created_pods) == 1 and not list_avoided(fleet)


def test_pod_that_retries_its_bad_node_preempts_nobody(fleet):
    fleet.add_node("good", A100, 2)
    fleet.add_ensemble("other")
    fleet.run(30)
    before = fleet.list_endpoints("other")
    dying = fleet.add_node("dying", A100)
    urgent = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}
    fleet.add_ensemble("model", replicas=2, rollout={"progressTimeoutSeconds": 60}, **urgent)
    fleet.run(30)
    created = len(fleet.api.created_pods)

    dying.is_broken = True
    fleet.run(200, round_seconds=2)

    assert len(fleet.api.created_pods) > created
    assert fleet.list_endpoints("other") == before and not fleet.list_events("other", "Preempted")
