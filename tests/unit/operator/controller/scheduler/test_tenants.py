"""Scheduling on a shared cluster: ranks across namespaces, quotas, other workloads, host memory and consolidation."""

from __future__ import annotations

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.request import ALL_VICTIMS
from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.inventory.slices import parse_slice
from ensemble_operator.inventory.usage import ClaimUsage, PriorityClass
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.replica import build_replica_objects
from support.sample_objects import IMAGES, cluster_state, ensemble, make_object, node, profile
from support.testbed.kwok import resource_slice

GPU = "nvidia.com/gpu"
ONE = {"kinds": ["GPU"], "max": 1}
CLASSES = {("", "high"): PriorityClass(1000), ("", "polite"): PriorityClass(1000, preempts=False)}
HIGH = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"


def within(namespace, body):
    body["metadata"] |= {"namespace": namespace}
    return body


class Cluster:
    """A scheduler, the objects that it sees, and pods that start as soon as `run` creates them."""

    def __init__(self, *bodies, memory_mib=1024):
        self.scheduler = Scheduler(600 * 2**20, {})
        self.bodies = [*bodies, *(within(namespace, profile(memory_mib=memory_mib)) for namespace in "nm")]
        self.pods = {}

    def add(self, name, namespace="n", members="a", **spec):
        body = within(namespace, ensemble(name, members, **{"devices": ONE} | spec))
        body["metadata"]["creationTimestamp"] = f"2026-01-01T00:00:{len(self.bodies):02}Z"
        self.bodies.append(body)

    def remove(self, name):
        self.bodies = [body for body in self.bodies if body["metadata"]["name"] != name]

    def decide(self, **fields):
        state = cluster_state(*self.bodies, *self.pods.values(), priority_classes=CLASSES, **fields)
        return {name: found for (_, name), found in self.scheduler(state, math.inf).ensembles.items()}

    def run(self):
        """Replace the pods with those of the next decisions, and return the nodes of each ensemble."""
        decisions, before, self.pods = self.decide(), self.pods, {}
        for body in (body for body in self.bodies if body["kind"] == "InferenceEnsemble"):
            decision, uid = decisions[body["metadata"]["name"]], body["metadata"]["uid"]
            parsed = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
            for index, plan in decision.placement.plans.items():
                for pod in build_replica_objects(parsed, uid, index, plan, decision.rollout.digests, IMAGES):
                    if pod["kind"] == "Pod":
                        name = pod["metadata"]["name"]
                        self.pods[name] = before.get(name) or started(pod)
        return {
            name: [d.node for plan in found.placement.plans.values() for d in plan.devices]
            for name, found in decisions.items()
        }


def started(pod):
    pod["metadata"] = make_object("Pod", pod["metadata"]["name"])["metadata"] | pod["metadata"]
    pod["spec"]["nodeName"] = labels.parse_devices(pod["metadata"]["annotations"])[0].node
    return pod | {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}


def gpu_pod(name, home, priority):
    containers = [{"name": "main", "resources": {"requests": {GPU: "1"}}}]
    return make_object("Pod", name, spec={"nodeName": home, "priority": priority, "containers": containers})


def with_memory(body, gib):
    body["status"]["allocatable"]["memory"] = f"{gib}Gi"
    return body


def test_spec_priority_orders_only_the_ensembles_of_its_namespace():
    cluster = Cluster(node("x", gpus=2))
    cluster.add("oldest")
    cluster.add("neighbour", "m")
    cluster.add("urgent", priority=10**9)
    assert cluster.run() == {"oldest": [], "neighbour": ["x"], "urgent": ["x"]}


@pytest.mark.parametrize(
    ("namespace", "spec", "evict"),
    [
        ("m", HIGH, True),
        ("n", {"priority": 1, "preemption": "LowerPriority"}, False),
        ("m", {"priority": 1, "preemption": "LowerPriority"}, None),
        ("m", HIGH | {"preemption": "Never"}, None),
        ("m", HIGH | {"placement": {"priorityClassName": "polite"}}, None),
        ("m", HIGH | {"placement": {"priorityClassName": "unknown"}}, None),
        ("n", HIGH | {"priority": -1}, None),
    ],
)
def test_who_may_preempt_and_how(namespace, spec, evict):
    cluster = Cluster(node("x"))
    cluster.add("victim")
    cluster.run()
    cluster.add("urgent", namespace, **spec)
    decisions = cluster.decide()
    nomination = decisions["urgent"].shortage.nomination
    assert (nomination and [victim.evict for victim in nomination.victims]) == (None if evict is None else [evict])
    assert decisions["victim"].placement.plans and not decisions["urgent"].placement.plans


def test_spec_priority_does_not_protect_against_the_priority_class_of_another_tenant():
    cluster = Cluster(node("x"))
    cluster.add("victim", priority=10**9)
    cluster.run()
    cluster.add("urgent", "m", **HIGH)

    nomination = cluster.decide()["urgent"].shortage.nomination

    assert nomination is not None
    assert [victim.ensemble for victim in nomination.victims] == ["n/victim"]


def test_new_revision_that_needs_more_gpus_nominates_a_victim():
    cluster = Cluster(with_memory(node("x", gpus=2), 128), memory_mib=30_000)
    cluster.add("victim")
    cluster.add("urgent", "m", **HIGH)
    cluster.run()
    cluster.remove("urgent")
    cluster.add("urgent", "m", "ab", **HIGH, devices={"kinds": ["GPU"]})
    (victim,) = cluster.decide()["urgent"].shortage.nomination.victims
    del cluster.pods[victim.pod]
    assert cluster.run() == {"victim": [], "urgent": ["x", "x"]}


def test_denied_eviction_selects_another_victim_and_rejected_pod_none():
    cluster = Cluster(node("x", gpus=2))
    cluster.add("older")
    cluster.add("younger")
    cluster.run()
    cluster.add("urgent", "m", **HIGH)

    def decide(*spared):
        return cluster.decide(preemption_failures={("uid-urgent", key): "denied" for key in spared})["urgent"]

    assert [victim.ensemble for victim in decide().shortage.nomination.victims] == ["n/younger"]
    assert [victim.ensemble for victim in decide("n/younger").shortage.nomination.victims] == ["n/older"]
    assert decide(ALL_VICTIMS).shortage.nomination is None and "denied" in decide(ALL_VICTIMS).shortage.message


@pytest.mark.lengthy
@settings(max_examples=15, deadline=None)
@given(st.integers(0, 5), st.lists(st.tuples(st.integers(1, 3), st.integers(1, 2)), min_size=1, max_size=3))
def test_namespace_never_exceeds_its_gpu_quota(hard, ensembles):
    """The quota's status stays at zero here, as it does while its controller lags."""
    quota = make_object("ResourceQuota", "team", spec={"hard": {f"requests.{GPU}": str(hard)}})
    cluster = Cluster(*(node(f"x{i}") for i in range(8)), quota)
    for i, (replicas, most) in enumerate(ensembles):
        cluster.add(f"e{i}", replicas=replicas, devices={"kinds": ["GPU"], "max": most})
    for _ in range(3):
        used = sum(map(len, cluster.run().values()))
        assert min(hard, sum(replicas for replicas, _ in ensembles)) <= used <= hard


TENANTS = st.fixed_dictionaries(
    {
        "namespace": st.sampled_from("nm"),
        "members": st.sampled_from(["a", "ab"]),
        "replicas": st.integers(1, 2),
        "priority": st.integers(0, 1),
        "preemption": st.sampled_from(["LowerPriority", "Never"]),
        "placement": st.sampled_from([{}, HIGH["placement"]]),
    }
)


@pytest.mark.extended
@settings(max_examples=15, deadline=None)
@given(st.lists(st.integers(1, 2), min_size=1, max_size=3), st.lists(TENANTS, min_size=2, max_size=5))
def test_pod_of_another_ensemble_is_lost_only_after_its_nomination(gpus, tenants):
    cluster = Cluster(*(node(f"x{i}", gpus=count) for i, count in enumerate(gpus)), memory_mib=25_000)
    for i, spec in enumerate(tenants):
        cluster.add(f"e{i}", devices={"kinds": ["GPU"]}, rollout={"replan": "Never"}, **spec)
        for _ in range(12):
            before = set(cluster.pods)
            cluster.run()
            assert before <= cluster.pods.keys()
            victims = [
                v
                for found in cluster.decide().values()
                if found.shortage.nomination
                for v in found.shortage.nomination.victims
            ]
            for victim in victims:
                cluster.pods.pop(victim.pod, None)
            if not victims and before == cluster.pods.keys():
                break
        else:
            pytest.fail("preemption does not settle")
        held = [d for pod in cluster.pods.values() for d in labels.parse_devices(pod["metadata"]["annotations"])]
        assert len(held) == len(set(held))


@pytest.mark.parametrize("forgery", ["no owner", "other namespace", "no request", "other node"])
def test_device_annotation_of_a_foreign_pod_is_ignored(forgery):
    cluster = Cluster(node("x"), node("y", gpus=0))
    cluster.add("owner")
    cluster.run()
    (pod,) = cluster.pods.values()
    if forgery == "no owner":
        del pod["metadata"]["ownerReferences"], pod["spec"]["nodeName"]
    elif forgery == "other namespace":
        pod["metadata"]["namespace"] = "m"
        del pod["spec"]["nodeName"]
    elif forgery == "no request":
        pod["spec"]["containers"][0]["resources"] = {}
    else:
        pod["spec"]["nodeName"] = "y"
    cluster.bodies[-1]["spec"]["suspend"] = True
    cluster.add("next", "m")
    assert cluster.decide()["next"].placement.plans


@pytest.mark.parametrize("device", ['"kind": "CPU", "type": "many"', '"memoryBytes": "much"', '"memoryBytes": 1e999'])
def test_malformed_device_annotation_does_not_hide_a_pods_gpu(device):
    pod = gpu_pod("odd", "x", 0)
    pod["metadata"]["labels"] = labels.build_common_labels("odd")
    pod["metadata"]["annotations"] = {labels.DEVICES: f'[{{"node": "x", "name": "cpu0", {device}}}]'}
    cluster = Cluster(node("x"), pod)
    cluster.add("e")
    assert cluster.run() == {"e": []}


def test_claim_with_our_label_but_without_our_pod_holds_its_gpu():
    cluster = Cluster(node("x", gpus=0))
    cluster.add("e")
    slices = {("", "x"): parse_slice(resource_slice("x", count=1))}
    claim = ClaimUsage("m", "copied", True, frozenset({("gpu.nvidia.com", "x", "gpu-0")}))
    assert not cluster.decide(slices=slices, claims={("m", "copied"): claim})["e"].placement.plans
    assert cluster.decide(slices=slices)["e"].placement.plans


def test_free_gpus_are_used_before_those_of_lower_priority_pods():
    cluster = Cluster(node("taken"), node("warm"), node("x"), gpu_pod("equal", "taken", 0), gpu_pod("low", "warm", -10))
    for name in ("first", "second", "third"):
        cluster.add(name)
    assert cluster.run() == {"first": ["x"], "second": ["warm"], "third": []}


def test_pending_pod_keeps_the_gpu_that_is_being_preempted_for_it():
    cluster = Cluster(node("x", gpus=2), gpu_pod("batch", "x", 500), gpu_pod("low", "x", -10))
    cluster.add("plain")
    cluster.run()
    (pod,) = cluster.pods.values()
    del pod["spec"]["nodeName"]
    pod["status"] = {"nominatedNodeName": "x"}
    cluster.add("polite", placement={"priorityClassName": "polite"})
    assert cluster.run() == {"plain": ["x"], "polite": []}
    cluster.add("urgent", placement={"priorityClassName": "high"})
    assert cluster.run() == {"plain": ["x"], "polite": [], "urgent": ["x"]}
    assert pod in cluster.pods.values()


def test_profiling_may_use_the_gpu_of_a_placeholder():
    cluster = Cluster(node("x"), gpu_pod("low", "x", -10))
    cluster.add("e", "unprofiled")
    assert cluster.decide()["e"].profiling.missing[0].device.node == "x"


def test_pods_fit_the_host_memory_of_their_nodes():
    sizes = {"a-small": 15, "b-large": 20, "c-large": 40}
    cluster = Cluster(*(with_memory(node(name, gpus=4), gib) for name, gib in sizes.items()), memory_mib=14_336)
    for i in range(4):
        cluster.add(f"e{i}")
    assert sorted(home for homes in cluster.run().values() for home in homes) == ["b-large", "c-large", "c-large"]
    assert "host memory" in cluster.decide()["e3"].shortage.message
    for name, gib in sizes.items():
        here = (pod["spec"]["containers"][0] for pod in cluster.pods.values() if pod["spec"]["nodeName"] == name)
        assert sum(parse_quantity(one["resources"]["requests"]["memory"]) for one in here) <= gib * 2**30


def test_replica_spans_nodes_if_one_lacks_host_memory():
    cluster = Cluster(*(with_memory(node(name, gpus=2), 40) for name in "xy"), memory_mib=30_000)
    cluster.add("e", members="ab", devices={"kinds": ["GPU"]})
    assert cluster.run() == {"e": ["x", "y"]}


def test_corrected_manifest_replaces_a_pod_that_is_too_large_for_its_node():
    cluster = Cluster(node("x"), memory_mib=14_336)
    cluster.add("e")
    cluster.run()
    (pod,) = cluster.pods.values()
    del pod["spec"]["nodeName"], pod["status"]
    with_memory(cluster.bodies[0], 15)
    assert "host memory" in cluster.decide()["e"].shortage.message
    cluster.bodies[-1]["spec"]["placement"] = {"resources": {"requests": {"memory": "12Gi"}}}
    assert cluster.decide()["e"].placement.plans


@pytest.mark.parametrize(
    ("case", "nodes"),
    [
        ("karpenter", 1),
        ("no autoscaler", 2),
        ("not safe to evict", 2),
        ("replan Never", 2),
    ],
)
def test_consolidation_moves_only_replicas_that_allow_it(case, nodes):
    marks = {} if case == "no autoscaler" else {"karpenter.sh/nodepool": "gpus"}
    spec = {
        "not safe to evict": {"placement": {"annotations": {SAFE_TO_EVICT: "false"}}},
        "replan Never": {"rollout": {"replan": "Never"}},
    }.get(case, {})
    cluster = Cluster(node("x", gpus=2, **marks), node("y", gpus=2, **marks))
    for name in "abcd":
        cluster.add(f"e-{name}", **spec)
    for name in {homes[0]: name for name, homes in cluster.run().items()}.values():
        cluster.remove(name)
    cluster.run()
    settled = cluster.run()
    assert len({homes[0] for homes in settled.values()}) == nodes and cluster.run() == settled


def test_consolidation_keeps_replicas_of_one_ensemble_apart():
    cluster = Cluster(node("x", gpus=2), node("y", gpus=2))
    cluster.add("e", replicas=2, placement={"annotations": {SAFE_TO_EVICT: "true"}})
    assert [cluster.run() for _ in range(2)] == [{"e": ["x", "y"]}] * 2
