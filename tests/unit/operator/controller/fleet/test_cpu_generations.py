"""CPU nodes with different instruction sets, which Node Feature Discovery has labelled."""

import json

import pytest

from ensemble_operator.manifests import labels
from support.fleet.hardware import SMALL, Model
from support.fleet.nodes import is_profiler

AVX2 = {"feature.node.kubernetes.io/cpu-cpuid.AVX2": "true"}
AMX = AVX2 | {"feature.node.kubernetes.io/cpu-cpuid.AMXBF16": "true"}
ON_CPU = {"devices": {"kinds": ["CPU"], "max": 1}, "profiled": ()}


def set_labels(fleet, name, node_labels):
    machine = fleet.nodes.machines[name]
    machine.labels = node_labels
    fleet.api.store(machine.build_node())


def test_each_instruction_set_has_its_own_profile(fleet):
    fleet.add_node("a-old", cores=2, labels=AVX2, core_rate=50)
    fleet.add_node("b-new", labels=AMX, core_rate=100)
    fleet.add_ensemble("model", **ON_CPU)

    fleet.run(60)
    types = [profile["spec"]["deviceType"] for profile in fleet.api.list_objects("ModelProfile")]
    assert sorted(types) == ["cpu-1-amx", "cpu-1-avx2"]
    assert fleet.list_serving_nodes("model") == ["b-new"] and fleet.get_status("model")["rate"] == 100

    fleet.remove_node("b-new")
    fleet.run(30)
    assert fleet.list_serving_nodes("model") == ["a-old"] and fleet.get_status("model")["rate"] == 50


def test_runtimes_and_older_operators_see_only_the_generic_type(fleet):
    fleet.add_node("node", labels=AMX)
    fleet.add_ensemble("model", **ON_CPU)

    fleet.run(60)

    (pod,) = fleet.list_endpoints("model")
    assert [device["type"] for device in json.loads(pod["metadata"]["annotations"][labels.DEVICES])] == ["cpu-1"]
    assert "amx" not in json.dumps(fleet.api.list_objects("ConfigMap", "model"))


@pytest.mark.parametrize("restarts", [False, True], ids=["labels appear", "operator is upgraded"])
def test_generic_profile_stays_usable_and_no_pod_restarts(fleet, restarts):
    fleet.add_node("a-old")
    fleet.add_node("b-new")
    fleet.add_profile("model", SMALL, "cpu-1", 50)
    fleet.add_ensemble("model", **ON_CPU)
    fleet.run(30)

    set_labels(fleet, "a-old", AVX2)
    set_labels(fleet, "b-new", AMX)
    if restarts:
        fleet.restart_operator()
    fleet.run(60)

    assert len(fleet.api.created_pods) == 1 and "reason" not in fleet.get_status("model")


def test_pod_keeps_running_while_its_node_lacks_the_labels(fleet):
    fleet.add_node("node", labels=AMX)
    fleet.add_ensemble("model", **ON_CPU)
    fleet.run(60)
    pods = fleet.list_endpoints("model")

    set_labels(fleet, "node", {})
    fleet.restart_operator()
    fleet.run(5)
    assert fleet.get_condition("model", "Planned")["status"] == "True"
    fleet.run(60)

    assert fleet.list_endpoints("model") == pods


def test_next_model_of_a_generic_pod_is_profiled_for_its_node(fleet):
    retrained = Model("retrained")
    fleet.nodes.models[retrained.digest] = retrained
    fleet.add_node("node")
    fleet.add_profile("model", SMALL, "cpu-1", 50)
    fleet.add_ensemble("model", **ON_CPU)
    fleet.run(30)
    set_labels(fleet, "node", AMX)
    fleet.restart_operator()

    (member,) = fleet.get_ensemble("model")["spec"]["members"]
    fleet.edit("model", members=[member | {"model": member["model"] | {"sha256": retrained.digest}}])
    fleet.run(60)

    (decision,) = fleet.scheduler.decisions.ensembles.values()
    assert not decision.profiling.missing and not decision.profiling.background
    assert sum(map(is_profiler, fleet.api.created_pods)) == 1


def test_pod_from_a_pool_is_not_restarted_on_its_labelled_node(fleet):
    cores = {"name": "cores", "labels": {"pool": "cores"}, "cores": 16, "memoryMib": 65536, "maxNodes": 1}
    fleet.set_pools(cores)
    fleet.add_profile("model", SMALL, "cpu-1", 50)
    fleet.add_ensemble("model", **ON_CPU)
    fleet.run(10)
    fleet.add_node("added", labels=AMX | cores["labels"])
    fleet.run(30)

    fleet.restart_operator()
    fleet.run(30)

    assert fleet.list_serving_nodes("model") == ["added"] and len(fleet.api.created_pods) == 1
