"""No pod stops for a successor that could not get its GPU."""

import pytest

from support.fleet.hardware import A100, GPU, LARGE
from support.sample_objects import Body


def offer_gpus(fleet, node: str, count: int) -> None:
    """Change what the kubelet reports and hands out. Running pods keep their GPUs."""
    fleet.nodes.machines[node].count = count
    fleet.api.update(fleet.api.objects["Node", "", node], {"status": {"allocatable": {GPU: str(count)}}})


def list_uids(pods: list[Body]) -> set[str]:
    return {pod["metadata"]["uid"] for pod in pods}


def list_images(fleet) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in fleet.list_endpoints("model")]


@pytest.mark.parametrize(("replicas", "offered"), [(1, 0), (2, 0), (2, 1)])
@pytest.mark.parametrize("restarts", [False, True])
def test_update_waits_while_stopping_a_pod_would_free_no_gpu(fleet, replicas, offered, restarts):
    fleet.add_node("home", A100, 2)
    fleet.add_ensemble("model", replicas=replicas, rollout={"progressTimeoutSeconds": 60})
    fleet.run(30)
    before = list_uids(fleet.list_endpoints("model"))

    offer_gpus(fleet, "home", offered)
    fleet.roll_out("model", "runtime:2")
    if restarts:
        fleet.restart_operator()
    fleet.run(150)

    assert list_uids(fleet.list_pods("model")) == before and len(before) == replicas
    problem = fleet.get_status("model")["problems"][0]
    assert problem["reason"] == "UpgradeBlocked"
    assert "home" in problem["message"] and "device plugin" in problem["remedy"]

    offer_gpus(fleet, "home", 2)
    fleet.run(120)
    assert list_images(fleet) == ["runtime:2"] * replicas


def test_update_moves_to_a_node_whose_gpus_are_offered(fleet):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(30)
    fleet.add_node("other", A100)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_endpoints("model")))

    offer_gpus(fleet, "home", 0)
    fleet.roll_out("model", "runtime:2")
    fleet.run(60)

    assert min(counts) == 1 and fleet.list_serving_nodes("model") == ["other"]


def test_gpu_that_is_held_through_an_outage_hides_no_free_gpu_in_the_status(fleet):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(30)
    offer_gpus(fleet, "home", 0)
    fleet.add_node("other", A100)

    fleet.add_ensemble("wide", LARGE, LARGE)  # it needs two GPUs
    fleet.run(30)

    inventory = fleet.get_status("wide")["inventory"]
    assert (inventory["devices"], inventory["free"]) == (1, 1)


def close_node(fleet, node: str, cause: str) -> Body:
    """Keep new pods off a node without draining it, and return the placement of an update."""
    if cause == "device plugin":
        offer_gpus(fleet, node, 0)
    elif cause == "taint":
        taint = {"key": "reserved", "effect": "NoSchedule"}
        fleet.api.update(fleet.api.objects["Node", "", node], {"spec": {"taints": [taint]}})
    else:
        return {"image": "runtime:2", "nodeSelector": {"open": "yes"}}
    return {"image": "runtime:2"}


@pytest.mark.parametrize("cause", ["device plugin", "taint", "selector"])
@pytest.mark.parametrize(("replicas", "max_surge"), [(2, 1), (2, None), (3, 1), (3, 2)])
@pytest.mark.parametrize("restarts", [False, True])
def test_replica_that_frees_no_usable_gpu_moves_last(fleet, cause, replicas, max_surge, restarts):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model", rollout={"maxSurge": max_surge, "maxUnavailable": 0})
    fleet.run(30)
    fleet.add_node("other", A100, replicas, labels={"open": "yes"})  # one GPU is spare
    fleet.edit("model", replicas=replicas)
    fleet.run(30)

    fleet.edit("model", placement=close_node(fleet, "home", cause))
    for _ in range(30):
        if restarts:
            fleet.restart_operator()
        fleet.run(10)
        assert len(fleet.list_endpoints("model")) >= replicas
        conditions = {problem["condition"] for problem in fleet.get_status("model").get("problems", ())}
        assert conditions <= {"Progressing"}
        is_up_to_date = fleet.get_condition("model", "UpToDate")["status"] == "True"
        assert not is_up_to_date or set(list_images(fleet)) == {"runtime:2"}

    assert list_images(fleet) == ["runtime:2"] * replicas
    assert fleet.list_serving_nodes("model") == ["other"] * replicas


def test_no_pod_is_preempted_for_a_gpu_that_is_not_offered(fleet):
    fleet.add_node("home", A100)
    fleet.add_ensemble("model")
    fleet.run(30)
    before = list_uids(fleet.list_endpoints("model"))

    offer_gpus(fleet, "home", 0)
    fleet.add_ensemble("urgent", placement={"priorityClassName": "high"}, preemption="LowerPriority")
    fleet.run(60)
    assert list_uids(fleet.list_endpoints("model")) == before

    offer_gpus(fleet, "home", 1)
    fleet.run(60)
    assert fleet.list_endpoints("urgent")


def test_static_inventory_does_not_hide_a_stopped_device_plugin(fleet):
    fleet.add_node("home", A100)
    gpus = f"{{type: {A100.name}, count: 1, memoryMib: {A100.memory_mib}}}"
    nodes = f"[{{name: home, cores: 16, memoryMib: 65536, gpus: {gpus}}}]"
    fleet.api.update(fleet.api.objects["ConfigMap", "operator", "pools"], {"data": {"nodes.yaml": nodes}})
    fleet.add_ensemble("model")
    fleet.run(30)
    before = list_uids(fleet.list_endpoints("model"))

    offer_gpus(fleet, "home", 0)
    fleet.roll_out("model", "runtime:2")
    fleet.run(60)

    assert before and list_uids(fleet.list_endpoints("model")) == before
