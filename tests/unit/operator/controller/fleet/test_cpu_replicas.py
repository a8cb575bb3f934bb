"""A CPU replica is an ordinary pod of a modest size."""

import pytest

from support.fleet.hardware import Model
from support.fleet.nodes import get_amount, is_pinned

SMALL_NODE = {"cores": 1, "memory_mib": 3300}
WAIT_FOR_A_NODE = 300


def add_folds(fleet, name="model", members=2, memory_mib=100, **spec):
    models = [Model(f"fold-{index}", memory_mib) for index in range(members)]
    for model in models:
        fleet.add_profile(name, model, "cpu-1", 50)
    fleet.add_ensemble(name, *models, profiled=(), **{"devices": {}} | spec)
    fleet.run(30)


def count_cores(fleet):
    return [get_amount(pod, "cpu") // 1000 for pod in fleet.list_endpoints("model")]


@pytest.mark.parametrize(
    ("node", "memory_mib"), [(SMALL_NODE, 100), (SMALL_NODE, 2400), ({"memory_mib": 28_000}, 9000)]
)
def test_model_is_profiled_and_served_where_its_pod_fits(fleet, node, memory_mib):
    fleet.add_node("node", **node)
    fleet.add_ensemble("model", Model("model", memory_mib), profiled=(), devices={})

    fleet.run(60)

    (pod,) = fleet.list_endpoints("model")
    assert not is_pinned(pod)


def test_plan_follows_the_pod_to_the_node_that_kube_scheduler_chooses(fleet):
    for name in "ba":  # the operator expects the first by name
        fleet.add_node(name, **SMALL_NODE)
    add_folds(fleet)

    fleet.restart_operator()
    fleet.run(20)

    assert [row["node"] for row in fleet.get_status("model")["matrix"]] == ["b"] == fleet.list_serving_nodes("model")
    assert len(fleet.api.created_pods) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_replicas_without_a_node_stay_pending_until_one_is_added(fleet, restarts):
    fleet.add_node("full", **SMALL_NODE)
    add_folds(fleet, replicas=3)
    if restarts:
        fleet.restart_operator()
    fleet.run(2000, round_seconds=500)
    assert len(fleet.list_pods("model")) == 3 and fleet.get_condition("model", "UpToDate")["status"] == "True"

    fleet.add_node("added", cores=2)
    fleet.run(30)

    assert len(fleet.list_endpoints("model")) == len(fleet.api.created_pods) == 3


def test_edit_that_needs_a_larger_node_gets_a_pending_pod(fleet):
    fleet.add_node("small", **SMALL_NODE)
    add_folds(fleet)
    fleet.edit("model", placement={"resources": {"requests": {"memory": "8Gi"}}})
    fleet.run(30)
    assert len(fleet.list_pods("model")) == 2 and fleet.list_serving_nodes("model") == ["small"]

    fleet.add_node("large", cores=1)
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["large"] and len(fleet.api.created_pods) == 2


def test_smaller_successor_does_not_count_on_the_cores_of_the_pod_that_it_replaces(fleet):
    fleet.add_node("node", cores=3)
    add_folds(fleet, members=3, devices={"max": 3})

    fleet.edit("model", members=fleet.get_ensemble("model")["spec"]["members"][:2], devices={"max": 2})
    fleet.run(60)

    assert count_cores(fleet) == [2]
    serving_pods = [pod for pod in fleet.api.created_pods if "preflight" not in pod["metadata"]["name"]]
    assert [get_amount(pod, "cpu") for pod in serving_pods] == [3000, 2000], "no Pending pod came between them"


def test_pending_pod_does_not_take_the_core_of_an_update(fleet):
    fleet.add_node("node", **SMALL_NODE)
    add_folds(fleet)
    add_folds(fleet, "another")

    fleet.roll_out("model", "runtime:2")
    fleet.run(WAIT_FOR_A_NODE + 80)

    assert "reason" not in fleet.get_status("model") and len(fleet.list_pods("another")) == 1


@pytest.mark.parametrize("cores", [1, 8], ids=["for its core", "for its memory"])
def test_higher_priority_preempts_a_cpu_replica_once(fleet, cores):
    fleet.add_node("node", cores=cores, memory_mib=3300)
    add_folds(fleet, members=1, memory_mib=2000)

    add_folds(fleet, "urgent", 1, 2000, preemption="LowerPriority", placement={"priorityClassName": "high"})
    fleet.run(30)

    assert fleet.list_endpoints("urgent") and fleet.get_status("model")["reason"] == "Preempted"
    assert len(fleet.api.created_pods) == 3, "the victim has a Pending pod"


def test_new_ensemble_takes_two_devices_and_says_how_to_get_more(fleet):
    fleet.add_node("node")
    add_folds(fleet, members=4)
    fleet.restart_operator()
    fleet.roll_out("model", "runtime:2")
    fleet.run(60)
    assert count_cores(fleet) == [2] and "spec.devices.max" in fleet.get_condition("model", "Planned")["message"]

    fleet.edit("model", devices={"max": 4})
    fleet.run(60)

    assert count_cores(fleet) == [4]


def test_members_that_need_more_devices_get_them(fleet):
    for name in "abc":
        fleet.add_node(name, cores=2, memory_mib=7000)

    add_folds(fleet, members=3, memory_mib=4000)

    assert fleet.list_endpoints("model") and fleet.get_status("model")["nodes"] == 3


def test_ensemble_from_before_the_limit_keeps_its_size(fleet):
    fleet.add_node("node")
    fleet.scheduler.scheduler.default_cpu_devices = 0
    add_folds(fleet, members=4)

    for edit in ({"restartedAt": "1"}, {"replicas": 0}, {"replicas": 1}):
        fleet.restart_operator()
        fleet.edit("model", **edit)
        fleet.run(40)

    assert count_cores(fleet) == [4]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "serving", [{}, {"quorum": {"minMembers": 1, "deadlineMs": 100}}], ids=["all members", "quorum"]
)
def test_replica_across_nodes_gets_its_lost_shard_back(fleet, serving, restarts):
    for name in "ab":
        fleet.add_node(name, **SMALL_NODE)
    add_folds(fleet, memory_mib=2000, serving=serving, devices={"max": 2})
    (head,) = fleet.list_endpoints("model")
    (lost,) = {"a", "b"} - {head["spec"]["nodeName"]}

    fleet.remove_node(lost)
    if restarts:
        fleet.restart_operator()
    fleet.run(30)
    assert [pod["metadata"]["uid"] for pod in fleet.list_pods("model")] == [head["metadata"]["uid"]]

    fleet.add_node(lost, **SMALL_NODE)
    fleet.run(60)

    assert sorted(pod["spec"].get("nodeName", "") for pod in fleet.list_pods("model")) == ["a", "b"]
    assert len(fleet.list_endpoints("model")) == 1
