"""A new model must be profiled before it serves, so its profiling pods need the recovery that serving pods have."""

import pytest

from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_operator.manifests import labels
from support.fleet.hardware import A100, GPU, L4, SMALL, T4, Model
from support.fleet.nodes import is_profiler
from support.sample_objects import pool

URGENT = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}
GPU_OR_CPU = {"kinds": ["GPU", "CPU"], "max": 1}


def list_profiled_types(fleet, name="new"):
    return sorted(profile["spec"]["deviceType"] for profile in fleet.api.list_objects("ModelProfile", name))


def list_profiler_nodes(fleet):
    pods = filter(is_profiler, fleet.api.created_pods)
    return [labels.parse_devices(pod["metadata"]["annotations"])[0].node for pod in pods]


def test_busy_type_is_profiled_after_the_ensemble_has_started(fleet):
    fleet.add_node("t4", T4)
    fleet.add_ensemble("holder", profiled=(T4,), rollout={"replan": "Never"})
    fleet.run(20)
    fleet.add_node("a100", A100, 8)
    fleet.add_ensemble("new", profiled=())

    fleet.run(60)
    (pod,) = fleet.list_endpoints("new")
    assert fleet.get_condition("new", "Profiled")["status"] == "True" and "reason" not in fleet.get_status("new")

    fleet.delete_ensemble("holder")
    fleet.run(40)
    assert list_profiled_types(fleet) == [A100.name, T4.name] and fleet.list_endpoints("new") == [pod]


@pytest.mark.parametrize(("reports_fusion_costs", "most_pods"), [(True, 3), (False, 3 + 3 * 6)])
def test_fusion_costs_are_not_requested_in_a_tight_loop(fleet, reports_fusion_costs, most_pods):
    fleet.nodes.reports_fusion_costs = reports_fusion_costs
    fleet.add_node("node", A100, 4)
    fleet.add_ensemble("new", *(Model(name, 100) for name in "abc"), profiled=(), devices={"kinds": ["GPU"], "max": 1})

    fleet.run(600, 5)

    assert fleet.list_endpoints("new")
    assert sum(map(is_profiler, fleet.api.created_pods)) <= most_pods


def test_ensemble_does_not_start_on_cpu_while_its_gpu_is_being_profiled(fleet):
    fleet.add_node("node", A100)
    fleet.add_profile("new", SMALL, "cpu-1", 50)
    fleet.add_ensemble("new", profiled=(), devices=GPU_OR_CPU)

    fleet.run(60)

    assert [is_profiler(pod) for pod in fleet.api.created_pods] == [True, False]
    assert fleet.compute_capacities("new") == [A100.rate]


@pytest.mark.parametrize(("replan", "first_node"), [("WhenFree", "t4"), ("Never", "a100")])
def test_ensemble_waits_for_a_running_profile_only_if_it_could_not_move_later(fleet, replan, first_node):
    fleet.add_node("a100", A100)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("new", profiled=(T4,), rollout={"replan": replan})

    fleet.run(60)

    first = next(pod for pod in fleet.api.created_pods if not is_profiler(pod))
    assert labels.parse_devices(first["metadata"]["annotations"])[0].node == first_node
    assert fleet.list_serving_nodes("new") == ["a100"]


def test_ensemble_starts_on_cpu_if_no_gpu_is_free_to_profile(fleet):
    fleet.add_node("node", A100)
    fleet.add_ensemble("holder")
    fleet.add_ensemble("new", profiled=(), devices=GPU_OR_CPU)

    fleet.run(60)

    assert list_profiled_types(fleet) == ["cpu-1"] and fleet.list_endpoints("new")


@pytest.mark.parametrize("devices", [{"kinds": ["GPU"]}, {"kinds": ["CPU"]}], ids=["GPU", "CPU"])
def test_pod_skips_a_node_without_free_cores(fleet, devices):
    fleet.add_node("full", A100)
    fleet.add_foreign_pod("full", gpus=0, cores=16)
    fleet.add_ensemble("new", profiled=(), devices=devices)
    fleet.run(20)
    assert list_profiler_nodes(fleet) == ([ANY_NODE] if "CPU" in devices["kinds"] else [])

    fleet.add_node("spare", A100)
    fleet.run(60)

    assert list_profiler_nodes(fleet)[-1] == "spare" and fleet.list_serving_nodes("new") == ["spare"]


@pytest.mark.parametrize("quota", [1, 2])
def test_pod_that_loses_its_node_to_another_workload_moves(fleet, quota):
    hard = {f"requests.{GPU}": str(quota)}
    fleet.api.store({"kind": "ResourceQuota", "metadata": {"namespace": "new", "name": "q"}, "spec": {"hard": hard}})
    fleet.add_node("contested", A100)
    fleet.add_ensemble("new", profiled=())
    fleet.reconcile()
    fleet.add_foreign_pod("contested", gpus=0, cores=16)
    fleet.run(30)
    assert fleet.get_condition("new", "Profiled")["reason"] == "Unschedulable"

    fleet.add_node("spare", A100)
    fleet.run(60)

    assert list_profiler_nodes(fleet) == ["contested", "spare"] and fleet.list_serving_nodes("new") == ["spare"]


def test_pod_is_retried_on_another_node_after_a_device_failure(fleet):
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("good", A100)
    fleet.add_ensemble("new", profiled=())

    fleet.run(90)

    assert list_profiler_nodes(fleet) == ["bad", "good"] and fleet.list_serving_nodes("new") == ["good"]
    assert "bad" in fleet.get_condition("new", "NodesAvoided")["message"]


def test_urgent_new_model_preempts_one_replica_for_all_its_profiles(fleet):
    fleet.add_node("a100", A100, 2)
    fleet.add_node("t4", T4)
    fleet.add_ensemble("low", replicas=3)
    fleet.run(30)
    evicted = []
    fleet.api.on_removal = lambda verb, pod: evicted.append(pod) if verb == "evict" else None

    fleet.add_ensemble("new", SMALL, Model("second"), profiled=(), devices={"kinds": ["GPU"], "max": 1}, **URGENT)
    fleet.run(120)

    assert fleet.list_endpoints("new") and len(evicted) == 1 and len(fleet.list_endpoints("low")) == 2
    assert fleet.get_status("low")["preemptedBy"] == "new/new"


def test_rejected_profiling_pod_preempts_nothing(fleet):
    fleet.add_node("node", A100)
    fleet.add_ensemble("low")
    fleet.run(30)
    before = fleet.list_endpoints("low")
    fleet.api.rejected_kinds.add("ConfigMap")

    fleet.add_ensemble("new", profiled=(), **URGENT)
    fleet.run(60)

    assert fleet.list_endpoints("low") == before


@pytest.mark.parametrize("spec", [{}, URGENT | {"mode": "PlanOnly"}], ids=["no preemption", "PlanOnly"])
def test_other_new_models_wait_for_a_device(fleet, spec):
    fleet.add_node("node", A100)
    fleet.add_ensemble("low")
    fleet.run(30)

    fleet.add_ensemble("new", profiled=(), **spec)
    fleet.run(60)

    assert fleet.list_endpoints("low") and fleet.get_condition("new", "Profiled")["reason"] == "NoDeviceToMeasureOn"


def test_optional_profile_preempts_nothing(fleet):
    fleet.add_node("t4", T4)
    fleet.add_ensemble("low", profiled=(T4,), rollout={"replan": "Never"})
    fleet.run(30)
    fleet.add_node("a100", A100)

    fleet.add_ensemble("new", profiled=(A100,), **URGENT)
    fleet.run(60)

    assert fleet.list_serving_nodes("low") == ["t4"] and fleet.list_serving_nodes("new") == ["a100"]


@pytest.mark.parametrize("gpu", [A100, L4], ids=["same type", "other type"])
def test_pod_falls_back_from_a_pool_that_adds_no_node(fleet, gpu):
    fleet.set_pools(pool("cheap", A100.name, price=1.0), pool("on-demand", gpu.name, price=4.0))
    fleet.add_ensemble("new", profiled=())

    def find_awaited_pool():
        (pod,) = fleet.list_pods("new")
        return pod["spec"]["nodeSelector"]["pool"]

    fleet.run(100)
    assert find_awaited_pool() == "cheap"
    fleet.run(60)
    assert find_awaited_pool() == "on-demand"

    fleet.add_node("added", gpu, labels={"pool": "on-demand"})
    fleet.run(60)
    assert fleet.list_serving_nodes("new") == ["added"]


def test_exhausted_quota_is_named(fleet):
    hard = {f"requests.{GPU}": "0"}
    fleet.api.store({"kind": "ResourceQuota", "metadata": {"namespace": "new", "name": "q"}, "spec": {"hard": hard}})
    fleet.add_node("node", A100)
    fleet.add_ensemble("new", profiled=())

    fleet.run(10)

    assert "quota" in fleet.get_condition("new", "Profiled")["message"] and not fleet.api.created_pods
