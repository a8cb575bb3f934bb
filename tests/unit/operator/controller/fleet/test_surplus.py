"""An ensemble without a replica reclaims a surplus of its peers, also from occupied devices."""

import pytest

from support.fleet.hardware import A100, L4, LARGE, T4, Failure, Model
from support.fleet.nodes import CRASHING_IMAGE, MISTYPED_IMAGE
from support.sample_objects import pool

AUTOSCALED = {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 8, "scaleToZero": True}}
HIGH = {"placement": {"priorityClassName": "high"}}
FOLDS = tuple(Model(f"fold-{index}") for index in range(4))
ONE_GPU = {"devices": {"kinds": ["GPU"], "max": 1}}


def fill_fleet(fleet, gpus=3, **spec):
    """Let an ensemble take every GPU that is free."""
    for index in range(gpus):
        fleet.add_node(f"node-{index}", A100)
    fleet.add_ensemble("busy", **spec)
    fleet.loads["busy"] = 6000
    fleet.run(60)


def count_replicas(fleet, *names):
    return [len(fleet.list_endpoints(name)) for name in names]


@pytest.mark.parametrize("profiled", [(A100,), ()], ids=["profiled", "new"])
def test_ensemble_wakes_beside_a_surplus(fleet, profiled):
    fill_fleet(fleet, **AUTOSCALED)
    fleet.add_ensemble("quiet", profiled=profiled, replicas=0, **AUTOSCALED)
    fleet.run(20)
    assert count_replicas(fleet, "busy") == [3], "an ensemble at zero reclaims nothing"
    evicted = []
    fleet.api.on_removal = lambda verb, pod: evicted.append(pod) if verb == "evict" else None

    fleet.edit("quiet", replicas=1)
    fleet.run(70)

    assert count_replicas(fleet, "busy", "quiet") == [2, 1] and len(evicted) == 1
    (event,) = fleet.list_events("busy", "SurplusReclaimed")
    assert "quiet/quiet" in event["message"]
    assert fleet.get_condition("busy", "UpToDate")["status"] == "True"


@pytest.mark.parametrize("is_removed", [False, True], ids=["GPU fails", "node is lost"])
def test_only_replica_that_loses_its_gpu_reclaims_a_surplus(fleet, is_removed):
    home = fleet.add_node("home", A100)
    fleet.add_ensemble("single")
    fleet.run(30)
    fill_fleet(fleet, gpus=2, **AUTOSCALED)

    if is_removed:
        fleet.remove_node("home")
    home.is_broken = True
    fleet.run(70)

    assert count_replicas(fleet, "busy", "single") == [1, 1]


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param({"replicas": 3}, id="fixed replicas"),
        pytest.param(AUTOSCALED | {"autoscaling": {"minReplicas": 3, "maxDevices": 8}}, id="minimum"),
        pytest.param(AUTOSCALED | HIGH, id="higher priority"),
    ],
)
def test_other_replicas_are_no_surplus(fleet, spec):
    fill_fleet(fleet, **spec)

    fleet.add_ensemble("new")
    fleet.run(40)

    assert count_replicas(fleet, "busy", "new") == [3, 0]


def test_surplus_is_taken_on_the_device_that_the_ensemble_needs(fleet):
    fleet.add_node("a100", A100)
    fleet.add_node("l4", L4, 3)
    fleet.add_ensemble("busy", **AUTOSCALED)
    fleet.loads["busy"] = 1400
    fleet.run(90)
    assert fleet.list_serving_nodes("busy") == ["a100", "l4", "l4", "l4"]

    fleet.add_ensemble("large", LARGE)
    fleet.run(40)

    assert fleet.list_serving_nodes("large") == ["a100"] and fleet.list_serving_nodes("busy") == ["l4"] * 3


def test_preemptor_takes_victims_with_and_without_pods(fleet):
    fleet.add_node("node", A100, 2)
    fleet.add_ensemble("low", replicas=2)
    fleet.run(30)
    fleet.api.terminate(fleet.list_pods("low")[0])

    fleet.add_ensemble("urgent", LARGE, Model("second", LARGE.memory_mib), preemption="LowerPriority", **HIGH)
    fleet.run(50)

    assert count_replicas(fleet, "low", "urgent") == [0, 1]


def test_two_ensembles_reclaim_no_more_than_the_surplus(fleet):
    fill_fleet(fleet, **AUTOSCALED | {"autoscaling": {"minReplicas": 2, "maxDevices": 8}})

    fleet.add_ensemble("first")
    fleet.add_ensemble("second")
    fleet.run(40)

    assert count_replicas(fleet, "busy", "first", "second") == [2, 1, 0]


def test_large_replica_reclaims_no_part_of_a_minimum(fleet):
    fill_fleet(fleet, gpus=2, **AUTOSCALED)

    fleet.add_ensemble("large", LARGE, Model("second", LARGE.memory_mib))
    fleet.run(40)

    assert count_replicas(fleet, "busy", "large") == [2, 0]


def test_ensemble_reclaims_a_surplus_once_its_pool_has_failed_to_add_a_node(fleet):
    fill_fleet(fleet, **AUTOSCALED | {"autoscaling": {"maxDevices": 3}})
    fleet.set_pools(pool("sold-out", A100.name))
    fleet.add_ensemble("new")
    fleet.run(100, round_seconds=10)
    assert count_replicas(fleet, "busy", "new") == [3, 0]

    fleet.run(70)

    assert count_replicas(fleet, "busy", "new") == [2, 1]


def test_only_the_first_replica_reclaims(fleet):
    fill_fleet(fleet, **AUTOSCALED)

    fleet.add_ensemble("new", replicas=2)
    fleet.run(60)

    assert count_replicas(fleet, "busy", "new") == [2, 1]


def test_ensemble_that_fails_everywhere_stops_reclaiming(fleet):
    fill_fleet(fleet, gpus=6, **AUTOSCALED)
    evicted = []
    fleet.api.on_removal = lambda verb, pod: evicted.append(pod) if verb == "evict" else None

    fleet.add_ensemble("crashing", placement={"image": CRASHING_IMAGE})
    fleet.run(400, round_seconds=10)

    assert len(evicted) == 3 and count_replicas(fleet, "busy") == [5]


def test_model_that_is_too_large_for_many_nodes_still_reclaims(fleet):
    for index in range(4):
        fleet.add_node(f"t4-{index}", T4)
    fleet.add_node("home", A100)
    fleet.add_ensemble("large", LARGE, profiled=(A100,))
    fill_fleet(fleet, gpus=2, **AUTOSCALED | {"autoscaling": {"maxDevices": 2}})
    fleet.run(400, round_seconds=10)
    assert len(fleet.scheduler.decisions.ensembles["large", "large"].placement.node_faults) >= 3

    fleet.remove_node("home")
    fleet.run(40)

    assert fleet.list_endpoints("large")


def test_profiling_pods_that_cannot_pull_hold_one_device(fleet):
    fleet.add_node("node-1", A100, 2)
    fleet.add_node("node-2", A100, 2)
    fleet.add_ensemble("typo", *FOLDS, profiled=(), placement={"image": MISTYPED_IMAGE}, **ONE_GPU)
    fleet.run(30)
    counts = []
    fleet.after_round = lambda: counts.append(len(fleet.list_pods("typo")))

    fleet.run(300, round_seconds=10)

    assert max(counts) == 1 and fleet.get_condition("typo", "Profiled")["reason"] == "ImagePullBackOff"

    fleet.roll_out("typo", "runtime:corrected")
    fleet.run(120)
    assert fleet.list_endpoints("typo")


@pytest.mark.parametrize(
    ("spec", "seconds"),
    [pytest.param(HIGH | {"preemption": "LowerPriority"}, 30, id="preemptor"), pytest.param({}, 160, id="peer")],
)
def test_profiling_pod_that_cannot_pull_gives_up_the_only_device(fleet, spec, seconds):
    fleet.add_node("node", A100)
    fleet.add_ensemble("typo", profiled=(), placement={"image": MISTYPED_IMAGE})
    fleet.run(20)

    fleet.add_ensemble("other", **spec)
    fleet.run(seconds)

    assert fleet.list_endpoints("other")


def test_profiling_pods_beyond_the_first_are_a_surplus(fleet):
    fleet.add_node("node", A100, 4)
    fleet.add_ensemble("folds", *FOLDS, profiled=(), **ONE_GPU)
    fleet.run(5)
    assert len(fleet.list_pods("folds")) == 4

    fleet.add_ensemble("other")
    fleet.reconcile()

    assert len(fleet.list_pods("folds")) == 3
    fleet.run(60)
    assert count_replicas(fleet, "folds", "other") == [1, 1]


def test_first_replica_comes_before_the_second_profiling_pod_of_an_older_ensemble(fleet):
    fleet.add_ensemble("folds", *FOLDS, profiled=(), **ONE_GPU)
    fleet.add_ensemble("other")
    fleet.add_node("node", A100, 2)

    fleet.reconcile()

    assert [len(fleet.list_pods(name)) for name in ("folds", "other")] == [1, 1]


def test_replicas_that_cannot_pull_do_not_hold_the_fleet(fleet):
    fill_fleet(fleet, replicas=3, placement={"image": MISTYPED_IMAGE})

    fleet.add_ensemble("other")
    fleet.run(40)

    assert fleet.list_endpoints("other")


@pytest.mark.parametrize("models", [FOLDS[:1], FOLDS[:2]], ids=["one member", "two members"])
@pytest.mark.parametrize("failure", [Failure.CUDA, Failure.CREATE, None], ids=["exit", "no start", "sold-out pool"])
def test_first_profiling_pod_reclaims_a_surplus_if_the_free_devices_do_not_work(fleet, failure, models):
    fill_fleet(fleet, **AUTOSCALED | {"autoscaling": {"maxDevices": 3}})
    if failure is None:
        fleet.set_pools(pool("sold-out", A100.name))
    else:
        fleet.add_node("bad", A100, is_broken=True, failure=failure)
    replicas = []
    fleet.after_round = lambda: replicas.extend(count_replicas(fleet, "busy"))

    fleet.add_ensemble("new", *models, profiled=(), **ONE_GPU)
    fleet.run(300, round_seconds=10)

    assert count_replicas(fleet, "busy", "new") == [2, 1] and min(replicas) == 2
