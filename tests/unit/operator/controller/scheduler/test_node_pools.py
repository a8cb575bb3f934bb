"""Scheduling with autoscaled node pools, from the first plan to the added node."""

from __future__ import annotations

import json
import math
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import (
    Decision,
    NodeFault,
)
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS
from ensemble_operator.controller.rollout.diff import ObservedObjects
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemblectl.cluster.inspection.explanation import _read_replicas
from support.preflight import compute_changes_after_preflight
from support.sample_objects import IMAGES, L4, Body, cluster_state, ensemble, make_object, node, pool, profile


class Cluster:
    """An in-memory cluster in which the test schedules the pods."""

    def __init__(self, *bodies: Body, pools: tuple[Body, ...]) -> None:
        self.bodies = {(body["kind"], body["metadata"]["name"]): body for body in bodies}
        self.pools, self.scheduler = list(pools), Scheduler(600 * 2**20, {})
        self.pool_shapes, self.made = "", 0
        self.service: Body = {}
        self.node_faults: dict[tuple[str, str], NodeFault] = {}

    def add(self, *bodies: Body) -> None:
        self.bodies |= {(body["kind"], body["metadata"]["name"]): body for body in bodies}

    def fail_scale_up(self, pool_name: str) -> None:
        pending = frozenset(pod["metadata"]["uid"] for pod in self.pods() if not pod["spec"].get("nodeName"))
        fault = NodeFault(None, "no such machine is left", is_rejection=True, pods=pending)
        self.node_faults["uid-digits", f"{pool_name}/*"] = fault

    def decide(self, name: str = "digits") -> Decision:
        static = {("n", "pools"): {"pools.yaml": json.dumps(self.pools)}}
        state = cluster_state(
            *self.bodies.values(), static_inventory=static, pool_shapes=self.pool_shapes, node_faults=self.node_faults
        )
        decisions = self.scheduler(state, math.inf)
        self.pool_shapes, self.needs_cycle = decisions.overview.pool_shapes, decisions.overview.needs_cycle
        found: Decision = decisions.ensembles["n", name]
        return found

    def reconcile(self, name: str = "digits") -> list[str]:
        """Create and delete pods until nothing changes, and return the names of the created ones."""
        made: list[str] = []
        while True:
            record = parse_record(ENSEMBLES, self.bodies["InferenceEnsemble", name])
            manifest = InferenceEnsemble.model_validate(record.manifest())
            there = ObservedObjects(
                {pod["metadata"]["name"]: parse_record(PODS, pod).own for pod in self.pods(name)}, {}
            )
            now = compute_changes_after_preflight(record, manifest, self.decide(name), there, IMAGES, datetime.now(UTC))
            pods = [one for one in now.apply if one["kind"] == "Pod"]
            (self.service,) = (one for one in now.apply if (one["kind"], one["metadata"]["name"]) == ("Service", name))
            if not pods and not now.remove:
                return made
            for removal in now.remove:
                del self.bodies["Pod", removal.pod.name]
            for pod in pods:
                self.made += 1
                born = {"creationTimestamp": f"2026-01-01T01:00:{self.made:02}Z"}
                pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"] | born
                self.add(pod | {"status": {"phase": "Pending"}})
                made.append(pod["metadata"]["name"])

    def pods(self, name: str = "digits") -> list[Body]:
        own = [body for (kind, _), body in sorted(self.bodies.items()) if kind == "Pod"]
        return [pod for pod in own if pod["metadata"]["labels"]["ensembles.dev/ensemble"] == name]

    def bind(self, node: str, name: str = "digits", *, ready: bool = True) -> None:
        """Bind an ensemble's pending pods to a node and mark them as running."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
        for pod in [pod for pod in self.pods(name) if "nodeName" not in pod["spec"]]:
            self.add(pod | {"spec": pod["spec"] | {"nodeName": node}, "status": status})


def planned_nodes(decision: Decision) -> set[str]:
    return {device.node for plan in decision.placement.plans.values() for device in plan.devices}


def test_existing_nodes_are_preferred() -> None:
    cluster = Cluster(node("here"), ensemble(), profile(), pools=(pool(),))
    assert planned_nodes(cluster.decide()) == {"here"}
    cluster.add(ensemble("second"))
    assert cluster.reconcile()
    assert planned_nodes(cluster.decide("second")) == {"a100/1"}


@pytest.mark.parametrize("restarted", [False, True])
def test_pods_stay_on_the_node_added_for_them(restarted: bool) -> None:
    cluster = Cluster(ensemble(), profile(), pools=(pool(),))
    (pod,) = cluster.reconcile()
    assert cluster.bodies["Pod", pod]["spec"]["nodeSelector"] == {"pool": "a100"}
    assert cluster.reconcile() == []
    cluster.add(node("new", pool="a100"))
    assert cluster.reconcile() == []
    cluster.bind("new")
    if restarted:
        cluster.scheduler = Scheduler(600 * 2**20, {})
    assert cluster.reconcile() == []
    assert planned_nodes(cluster.decide()) == {"new"}


def test_new_node_is_reserved_until_its_pods_are_admitted() -> None:
    cluster = Cluster(ensemble(), profile(), pools=(pool(),))
    cluster.reconcile()
    cluster.add(node("new", pool="a100"), ensemble("second"))
    assert planned_nodes(cluster.decide("second")) == {"a100/2"}


def test_shards_planned_on_two_nodes_may_share_one() -> None:
    cluster = Cluster(ensemble(members="ab"), profile(memory_mib=30_000), pools=(pool(),))
    first = cluster.reconcile()
    assert len(first) == 2
    cluster.add(node("new", gpus=2, pool="a100"))
    cluster.bind("new")
    assert cluster.reconcile() == []
    assert [pod["metadata"]["name"] for pod in cluster.pods()] == first


def test_unexpected_gpu_type_causes_replanning() -> None:
    cluster = Cluster(ensemble(), profile(), profile(L4), pools=(pool(),))
    first = cluster.reconcile()
    cluster.add(node("new", L4, memory=23_000, pool="a100"))
    cluster.bind("new", ready=False)
    second = cluster.reconcile()
    assert second and second != first
    assert {device.type for plan in cluster.decide().placement.plans.values() for device in plan.devices} == {L4}


def test_no_scale_up_for_an_unneeded_profile() -> None:
    both = {"kinds": ["GPU", "CPU"]}
    cluster = Cluster(node("here"), ensemble(devices=both), profile(), profile("cpu-1"), pools=(pool("l4", L4),))
    assert cluster.decide().profiling.missing == ()
    alone = Cluster(node("cores", gpus=0), ensemble(), pools=(pool("l4", L4),))
    (missing,) = alone.decide().profiling.missing
    assert missing.key[1] == L4
    assert missing.device is not None and missing.device.node == "l4/1"


LARGE = pool("a100", count=8, price=30.0)
SMALL = pool("l4", L4, price=1.0, spot=True)
CHEAP = {"goal": "LowestCost", "rate": 10}


@pytest.mark.parametrize(
    ("there", "spec", "home"),
    [
        ((), {"objective": CHEAP}, "l4/2"),
        ((), {"objective": CHEAP, "placement": {"spot": "Never"}}, "a100/1"),
        ((), {"placement": {"spot": "Only"}}, "l4/2"),
        ((node("paid"),), {"objective": CHEAP}, "paid"),
        ((node("costly", gpus=8, pool="a100"),), {"objective": CHEAP}, "l4/2"),
        ((node("costly", gpus=8, pool="a100"),), {}, "costly"),
        ((node("taken-away", pool="l4"),), {"placement": {"spot": "Never"}}, "a100/1"),
    ],
)
def test_price_and_spot_select_the_pool(there: tuple[Body, ...], spec: Body, home: str) -> None:
    cluster = Cluster(*there, ensemble(**spec), profile(), profile(L4), pools=(LARGE, SMALL))
    assert planned_nodes(cluster.decide()) == {home}


@pytest.mark.lengthy
def test_smaller_node_than_expected_causes_replanning() -> None:
    cluster = Cluster(ensemble(members="ab"), profile(memory_mib=30_000), pools=(pool(count=2),))
    first = cluster.reconcile()
    assert len(first) == 1
    cluster.add(node("smaller", pool="a100"))
    second = cluster.reconcile()
    assert len(second) == 2
    assert planned_nodes(cluster.decide()) == {"smaller", "a100/1"}


def test_unlabelled_node_uses_its_pools_gpu_type() -> None:
    """Some clouds run the device plugin without GPU feature discovery."""
    bare = node("new", gpus=2, pool="a100")
    bare["metadata"]["labels"] = {"pool": "a100"}
    cluster = Cluster(ensemble(), ensemble("second"), profile(), pools=(pool(count=2),))
    cluster.reconcile()
    cluster.add(bare)
    cluster.bind("new", ready=False)
    assert cluster.reconcile() == []
    assert planned_nodes(cluster.decide("second")) == {"new"}
    strange = Cluster(ensemble(), profile(), bare, pools=())
    assert "GPU feature discovery" in (strange.decide().shortage.message or "")


@pytest.mark.parametrize("restarted", [False, True])
def test_pool_shape_is_learned_from_a_former_node(restarted: bool) -> None:
    known = {"name": "a100", "labels": {"pool": "a100"}, "maxNodes": 4}
    cluster = Cluster(ensemble(), profile(), pools=(known,))
    assert not cluster.decide().placement.plans
    cluster.add(node("first", pool="a100"))
    assert planned_nodes(cluster.decide()) == {"first"}
    del cluster.bodies["Node", "first"]
    if restarted:
        cluster.scheduler = Scheduler(600 * 2**20, {})
    assert planned_nodes(cluster.decide()) == {"a100/1"}


def test_device_plugin_restart_keeps_the_pool_shape() -> None:
    cluster = Cluster(ensemble(), profile(), node("first", pool="a100"), pools=(pool(),))
    cluster.decide()
    cluster.add(node("first", gpus=0, pool="a100"))
    assert planned_nodes(cluster.decide()) == {"a100/1"}


def test_edited_pool_discards_its_learned_shape() -> None:
    cluster = Cluster(ensemble(), profile(), profile(L4), node("first", pool="a100"), pools=(pool(),))
    cluster.decide()
    del cluster.bodies["Node", "first"]
    cluster.pools = [pool(type_=L4)]
    assert {device.type for plan in cluster.decide().placement.plans.values() for device in plan.devices} == {L4}


def test_pools_are_profiled_cheapest_first() -> None:
    cluster = Cluster(ensemble(), pools=(pool(price=4.0), pool("l4", L4, price=1.0)))
    assert [missing.key[1] for missing in cluster.decide().profiling.missing] == [L4]
    cluster.add(profile(L4))
    assert planned_nodes(cluster.decide()) == {"l4/2"}
    assert cluster.decide().profiling.missing == ()


def test_waiting_ensemble_is_profiled_on_a_planned_node() -> None:
    cluster = Cluster(node("full"), ensemble(), ensemble("second"), profile(), pools=(pool("l4", L4),))
    assert planned_nodes(cluster.decide()) == {"full"}
    waiting = cluster.decide("second")
    assert not waiting.placement.plans
    assert [(one.key[1], one.device.node) for one in waiting.profiling.missing if one.device] == [(L4, "l4/1")]
    cluster.add(node("free"))
    assert planned_nodes(cluster.decide("second")) == {"free"}
    assert cluster.decide("second").profiling.missing == ()


def test_ensemble_that_starts_to_wait_requests_the_cycle_that_profiles_it() -> None:
    cluster = Cluster(node("full"), ensemble(replicas=2), profile(), pools=(pool("l4", L4),))
    assert not cluster.decide().profiling.missing and cluster.needs_cycle
    assert cluster.decide().profiling.missing and not cluster.needs_cycle


def test_rollout_surges_onto_a_planned_node() -> None:
    cluster = Cluster(node("here"), ensemble(), profile(), pools=(pool(),))
    cluster.reconcile()
    cluster.bind("here")
    cluster.add(ensemble(serving={"maxBodyMib": 65}))
    assert planned_nodes(cluster.decide()) == {"a100/1"}


def test_failed_scale_up_tries_another_pool_then_waits() -> None:
    cluster = Cluster(ensemble(), profile(), profile(L4), pools=(pool(), pool("l4", L4)))
    cluster.reconcile()
    (first,) = {name.partition("/")[0] for name in planned_nodes(cluster.decide())}
    (other,) = {"a100", "l4"} - {first}
    cluster.fail_scale_up(first)
    assert len(cluster.reconcile()) == 1
    assert {name.partition("/")[0] for name in planned_nodes(cluster.decide())} == {other}
    cluster.fail_scale_up(other)
    assert cluster.reconcile() == []


@pytest.mark.lengthy
@settings(max_examples=25, deadline=None)
@given(st.lists(st.integers(0, 3), max_size=3), st.lists(st.sampled_from(["a", "ab", "abc"]), min_size=1, max_size=4))
def test_pools_do_not_move_ensembles_that_fit_existing_nodes(gpus: list[int], ensembles: list[str]) -> None:
    """An ensemble that fits without pools stays on existing nodes when pools are added."""
    nodes = [node(f"node-{i}", gpus=count) for i, count in enumerate(gpus)]
    asked = [ensemble(f"e{i}", members) for i, members in enumerate(ensembles)]
    plain = Cluster(*nodes, *asked, profile(memory_mib=15_000), pools=())
    pooled = Cluster(*nodes, *asked, profile(memory_mib=15_000), pools=(pool(count=3),))
    for body in asked:
        name = body["metadata"]["name"]
        if plain.decide(name).placement.plans:
            assert planned_nodes(pooled.decide(name)) <= {f"node-{i}" for i in range(len(gpus))}
        else:
            assert pooled.decide(name).placement.plans


def test_explain_names_the_actual_node() -> None:
    cluster = Cluster(ensemble(), profile(), pools=(pool(),))
    cluster.reconcile()
    cluster.add(node("new", pool="a100"))
    cluster.bind("new")
    ((devices, cells, _),) = _read_replicas(cluster.pods()).values()
    assert {device.node for device in devices} == {at for at, _, _ in cells} == {"new"}


def serving(cluster: Cluster) -> set[str]:
    """Return the nodes of the ready pods that the Service selects."""
    chosen = cluster.service["spec"]["selector"].items()
    there = [pod for pod in cluster.pods() if chosen <= pod["metadata"]["labels"].items()]
    found = [pod for pod in there if {"type": "Ready", "status": "True"} in pod["status"].get("conditions", ())]
    return {pod["spec"]["nodeName"] for pod in found}


@pytest.mark.parametrize("known", [True, False], ids=["measured", "unmeasured"])
@pytest.mark.parametrize("bound", [True, False], ids=["let in", "waiting"])
def test_old_pods_serve_while_an_unexpected_gpu_is_profiled(known: bool, bound: bool) -> None:
    cluster = Cluster(node("here"), ensemble(), profile(), *([profile(L4)] if known else []), pools=(pool(),))
    cluster.reconcile()
    cluster.bind("here")
    cluster.add(ensemble(serving={"maxBodyMib": 65}))
    assert cluster.reconcile()
    cluster.add(node("new", L4, memory=23_000, pool="a100"))
    if bound:
        cluster.bind("new", ready=False)
    cluster.reconcile()
    assert serving(cluster) == {"here"}
    if not known:
        assert len(cluster.pods()) == 1
        assert [(one.key[1], one.device and one.device.node) for one in cluster.decide().profiling.missing] == [
            (L4, "new")
        ]
        cluster.add(profile(L4))
        cluster.reconcile()
    assert serving(cluster) == {"here"}
    cluster.bind("new")
    cluster.reconcile()
    assert serving(cluster) == {"new"} and len(cluster.pods()) == 1


def test_rollout_replaces_in_place_if_scale_up_fails() -> None:
    cluster = Cluster(node("here"), ensemble(), profile(), pools=(pool(),))
    cluster.reconcile()
    cluster.bind("here")
    cluster.add(ensemble(serving={"maxBodyMib": 65}))
    (first,) = cluster.reconcile()
    cluster.fail_scale_up("a100")
    (second,) = cluster.reconcile()
    assert second != first and [pod["metadata"]["name"] for pod in cluster.pods()] == [second]
    assert planned_nodes(cluster.decide()) == {"here"}


def test_replica_planned_on_a_future_gpu_may_use_cpu() -> None:
    """A CPU node becomes schedulable while the scale-up fails."""
    cores = node("cores", gpus=0)
    shut = cores | {"spec": {"unschedulable": True}}
    cluster = Cluster(shut, ensemble(devices={"max": 1}), profile(), profile("cpu-1"), pools=(pool(),))
    cluster.reconcile()
    assert planned_nodes(cluster.decide()) == {"a100/1"}
    cluster.add(cores)
    cluster.fail_scale_up("a100")
    cluster.reconcile()
    assert planned_nodes(cluster.decide()) == {"cores"}
