"""Evictions: when the webhook and the budget hold them, and when they must not."""

import pytest

from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.manifests.labels import build_common_labels
from support.fleet.hardware import A100, Model
from support.fleet.managed import SPOT, ManagedCluster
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


def count_fewest_endpoints(fleet, seconds):
    counts = []
    for _ in range(seconds // 10):
        fleet.run(10, round_seconds=10)
        counts.append(len(fleet.list_endpoints("model")))
    return min(counts)


def test_budget_waits_for_a_pending_replica_beyond_the_deadline(fleet):
    cluster, _ = serve(fleet, nodes=1, kind="CPU", replicas=3, rollout={"progressTimeoutSeconds": 200})

    cluster.drain("home-0")
    assert count_fewest_endpoints(fleet, 400) == 2

    fleet.add_node("spare", labels=fleet.nodes.machines["home-0"].labels)
    fleet.run(300, round_seconds=10)
    assert cluster.is_at_rest and fleet.list_serving_nodes("model") == ["spare"] * 3


@pytest.mark.parametrize("disturbance", [None, "restart", "invalid spec", "no valid spec"])
def test_drains_of_a_full_cluster_take_one_replica_at_a_time(fleet, disturbance):
    cluster, _ = serve(fleet, replicas=2)
    cluster.drain("home-0", maintenance_seconds=240)
    fleet.run(30)
    if disturbance in ("invalid spec", "no valid spec"):
        fleet.edit("model", combination={"rule": "NoSuchPlugin"})
    if disturbance == "no valid spec":
        for revision in fleet.api.list_objects("ControllerRevision"):
            fleet.api.remove(("ControllerRevision", "model", revision["metadata"]["name"]))
    if disturbance is not None:
        fleet.restart_operator()

    cluster.drain("home-1", maintenance_seconds=240)

    assert count_fewest_endpoints(fleet, 700) == 1
    if disturbance != "no valid spec":  # no pod can be created for it
        assert cluster.is_at_rest and fleet.list_serving_nodes("model") == ["home-0", "home-1"]


def test_budget_does_not_protect_an_ensemble_from_preemption(fleet):
    cluster, _ = serve(fleet, nodes=3, replicas=3)
    evict = fleet.api.evict

    async def evict_within_budget(namespace, name, uid, **options):
        if not cluster.has_budget(fleet.api.objects["Pod", namespace, name]):
            raise KubeError("the budget allows no eviction", 429)
        await evict(namespace, name, uid, **options)

    fleet.api.evict = evict_within_budget
    cluster.download_seconds = 0
    fleet.add_ensemble("urgent", replicas=2, preemption="LowerPriority", placement={"priorityClassName": "high"})
    fleet.run(120)

    assert len(fleet.list_endpoints("urgent")) == 2
    (survivor,) = fleet.list_endpoints("model")
    assert not cluster.has_budget(survivor), "a drain may not take the last replica"


@pytest.mark.parametrize("has_standby", [False, True])
@pytest.mark.parametrize("source", ["label", "pool"])
def test_pod_on_a_spot_node_leaves_at_once_if_a_sibling_serves(fleet, source, has_standby):
    if has_standby:
        fleet.add_standby()
    cluster, _ = serve(fleet, nodes=3, replicas=2)
    if source == "pool":
        fleet.set_pools(POOL | {"spot": True})
    else:
        fleet.api.update(fleet.api.objects["Node", "", "home-0"], {"metadata": {"labels": SPOT}})
    fleet.run(10)

    cluster.reclaim("home-0")
    assert fleet.list_serving_nodes("model") == ["home-1"]

    fleet.run(130)
    assert fleet.list_serving_nodes("model") == ["home-1", "home-2"]


def test_only_replica_on_a_spot_node_serves_until_its_replacement_does(fleet):
    cluster, _ = serve(fleet)
    fleet.api.update(fleet.api.objects["Node", "", "home-0"], {"metadata": {"labels": SPOT}})
    fleet.run(10)

    cluster.reclaim("home-0")

    assert is_served_throughout(fleet, 150)


def test_replacement_stays_in_the_zone_of_its_predecessor(fleet):
    cluster = ManagedCluster(fleet, 1, None)
    cluster.zones = 2
    for _ in range(4):
        cluster.add_node()
    model = Model("fold", 100)
    fleet.add_profile("model", model, "cpu-1", 50)
    fleet.add_ensemble("model", model, devices={"kinds": ["CPU"]}, replicas=2)
    fleet.run(30)

    cluster.drain("node-1")
    fleet.run(60)

    assert fleet.list_serving_nodes("model") == ["node-0", "node-3"]


@pytest.mark.parametrize("has_standby", [False, True])
@pytest.mark.parametrize(("settings", "seconds"), [({}, 720), ({"max_eviction_hold_seconds": 200}, 200)])
def test_hold_ends_at_the_administrators_limit_across_restarts(fleet, settings, seconds, has_standby):
    if has_standby:
        fleet.add_standby()
    fleet.restart_operator(**settings)
    cluster, _ = serve(fleet, rollout={"progressTimeoutSeconds": 86_400})
    cluster.download_seconds = 5000

    cluster.drain("home-0")
    fleet.run(100, round_seconds=10)
    fleet.restart_operator(**settings)
    assert is_served_throughout(fleet, seconds - 110)

    fleet.run(30, round_seconds=10)
    assert not fleet.list_endpoints("model")


def test_leader_stays_while_it_holds_an_eviction_on_another_node(fleet):
    cluster, _ = serve(fleet)
    assert fleet.admits_operator_eviction()

    cluster.drain("home-0")
    fleet.run(60)
    assert not fleet.admits_operator_eviction()

    fleet.run(40)
    assert fleet.list_serving_nodes("model") == ["home-1"] and fleet.admits_operator_eviction()


def test_leader_leaves_at_the_limit_although_evictions_keep_arriving(fleet):
    fleet.restart_operator(max_eviction_hold_seconds=30)
    serve(fleet, nodes=4, replicas=2)
    first, second = fleet.list_endpoints("model")
    assert not fleet.admits_eviction(first) and not fleet.admits_operator_eviction()

    fleet.api.seconds += 30

    assert not fleet.admits_eviction(second) and fleet.admits_operator_eviction()


@pytest.mark.parametrize("replicas", [1, 2])
def test_hold_outlasts_a_leader_that_crashes_beside_a_standby(fleet, replicas):
    fleet.add_standby()
    cluster, _ = serve(fleet, nodes=3, replicas=replicas)
    cluster.drain("home-0")
    fleet.run(10)

    fleet.has_leader = False
    assert count_fewest_endpoints(fleet, 20) == replicas
    fleet.restart_operator()
    assert count_fewest_endpoints(fleet, 100) == replicas

    assert cluster.is_at_rest and all(map(cluster.has_budget, fleet.list_endpoints("model")))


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
