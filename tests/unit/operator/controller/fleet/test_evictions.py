"""Evictions that arrive before the operator has seen a cordon or a taint."""

import pytest

from ensemble_operator.manifests.labels import build_common_labels
from support.fleet.hardware import A100, Model
from support.fleet.managed import ManagedCluster
from support.testbed.scale_down import CLUSTER_AUTOSCALER

POOL = {"name": "general", "labels": {"kubernetes.io/os": "linux"}, "cores": 16, "memoryMib": 16384, "maxNodes": 2}


def serve(fleet, nodes=2, kind="GPU", **spec):
    """Start one replica on the first node. Its successors need a minute more."""
    cluster = ManagedCluster(fleet, 16, None)
    for index in range(nodes):
        labels = POOL["labels"] | {"kubernetes.io/arch": "amd64"}
        fleet.add_node(f"home-{index}", A100 if kind == "GPU" else None, labels=labels)
    model = Model("fold", 100)
    fleet.add_profile("model", model, "cpu-1", 50)
    fleet.add_ensemble("model", model, devices={"kinds": [kind], "max": 1}, **spec)
    fleet.run(30)
    cluster.download_seconds = 60
    return cluster, fleet.list_endpoints("model")[0]


def is_served_throughout(fleet, seconds):
    for _ in range(seconds // 10):
        if not fleet.list_endpoints("model"):
            return False
        fleet.run(10, round_seconds=10)
    return True


@pytest.mark.parametrize("kind", ["CPU", "GPU"])
@pytest.mark.parametrize("action", ["drain", "expire"])
def test_only_replica_in_a_declared_pool_leaves_its_node_without_a_gap(fleet, kind, action):
    cluster, pod = serve(fleet, kind=kind)
    fleet.set_pools(POOL)
    fleet.run(10)
    assert cluster.has_budget(pod), "Karpenter would not consolidate the node"

    getattr(cluster, action)("home-0")

    assert is_served_throughout(fleet, 120)
    assert fleet.list_serving_nodes("model") == ["home-1"]


@pytest.mark.parametrize("strategy", ["RollingUpdate", "Recreate", "OnDelete"])
def test_one_request_without_a_cordon_moves_the_replica(fleet, strategy):
    _, pod = serve(fleet, rollout={"strategy": strategy})

    assert not fleet.admits_eviction(pod)

    assert is_served_throughout(fleet, 120)
    assert fleet.list_serving_nodes("model") == ["home-1"]
    assert len(fleet.api.created_pods) == 2


def test_move_outlasts_the_retries_of_cluster_autoscaler(fleet):
    cluster, _ = serve(fleet, kind="CPU")
    cluster.download_seconds = 400

    cluster._taint_and_drain("home-0", CLUSTER_AUTOSCALER.taint, 5, CLUSTER_AUTOSCALER.eviction_seconds)

    assert is_served_throughout(fleet, 480)
    assert fleet.list_serving_nodes("model") == ["home-1"]


@pytest.mark.parametrize("strategy", ["RollingUpdate", "Recreate", "OnDelete"])
def test_drain_that_is_called_off_stops_no_replica_before_its_successor_serves(fleet, strategy):
    cluster, _ = serve(fleet, nodes=1, kind="CPU", replicas=3, rollout={"strategy": strategy})
    fleet.add_node("spare", labels=fleet.nodes.machines["home-0"].labels)
    cluster.download_seconds = 100
    fleet.cordon("home-0")
    fleet.run(20)

    fleet.cordon("home-0", is_cordoned=False)

    for _ in range(15):
        fleet.run(10, round_seconds=10)
        assert len(fleet.list_endpoints("model")) >= 3
    assert fleet.list_serving_nodes("model") == ["spare"] * 3


@pytest.mark.parametrize("obstacle", ["no node", "maxSurge", "quota"])
def test_eviction_proceeds_if_no_replacement_can_start(fleet, obstacle):
    rollout = {"maxSurge": 0, "maxUnavailable": 1} if obstacle == "maxSurge" else {}
    _, pod = serve(fleet, nodes=1 if obstacle == "no node" else 2, rollout=rollout)
    if obstacle == "quota":
        fleet.set_quota("model", 1)

    fleet.admits_eviction(pod)
    fleet.run(10)

    assert fleet.admits_eviction(pod)


def test_eviction_waits_five_minutes_for_a_replacement_in_a_queue(fleet):
    cluster, _ = serve(fleet, kind="CPU")
    cluster.queue_millis = fleet.sum_requests("model", "cpu")

    cluster.drain("home-0")
    assert is_served_throughout(fleet, 280)

    fleet.run(140, round_seconds=10)
    assert cluster.is_at_rest
    assert fleet.list_serving_nodes("model") == ["home-1"]


def test_budget_waits_for_a_pending_replica_only_until_the_deadline(fleet):
    cluster, _ = serve(fleet, nodes=1, kind="CPU", replicas=3, rollout={"progressTimeoutSeconds": 200})

    cluster.drain("home-0")
    fleet.run(180, round_seconds=10)
    assert len(fleet.list_endpoints("model")) == 2

    fleet.run(120, round_seconds=10)
    assert cluster.is_at_rest and not cluster.has_timed_out


def test_eviction_proceeds_if_no_cycle_runs(fleet):
    _, pod = serve(fleet)
    assert not fleet.admits_eviction(pod)

    fleet.api.seconds += 60

    assert fleet.admits_eviction(pod)


def test_abandoned_eviction_moves_no_replica_later(fleet):
    _, pod = serve(fleet, nodes=1)
    fleet.admits_eviction(pod)
    fleet.run(400, round_seconds=100)

    fleet.add_node("spare", A100)
    fleet.run(20)

    assert fleet.list_pods("model") == [pod]


@pytest.mark.parametrize("is_valid", [True, False])
def test_budget_that_an_earlier_release_has_held_is_deleted(fleet, is_valid):
    _, pod = serve(fleet)
    marks = build_common_labels("model") | {"ensembles.dev/awaits-replacement": "true"}
    owners = pod["metadata"]["ownerReferences"]
    metadata = {"namespace": "model", "name": "model", "labels": marks, "ownerReferences": owners}
    fleet.api.store({"kind": "PodDisruptionBudget", "metadata": metadata, "spec": {"minAvailable": 1}})
    if not is_valid:
        fleet.edit("model", combination={"rule": "NoSuchPlugin"})
        for revision in fleet.api.list_objects("ControllerRevision"):
            fleet.api.remove(("ControllerRevision", "model", revision["metadata"]["name"]))

    fleet.restart_operator()
    fleet.run(10)

    assert not fleet.api.list_objects("PodDisruptionBudget")
    assert fleet.list_pods("model") == [pod]
