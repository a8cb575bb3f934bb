"""Ensembles share GPUs: the scheduler and the rollout strategy together, on a cluster whose pods start at once."""

from __future__ import annotations

import copy
import json
import math
from collections import defaultdict
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.autoscaling import Scale
from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS
from ensemble_operator.controller.rollout.diff import ObservedObjects
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.inventory.slices import parse_slice
from ensemble_operator.inventory.usage import ClaimUsage, PriorityClass
from ensemble_operator.manifests import labels
from ensemblectl.cli.commands.inspection import show_inventory
from ensemblectl.cli.output import OutputFormat
from support.preflight import compute_changes_after_preflight
from support.sample_objects import A100, IMAGES, cluster_state, ensemble, make_object, node, profile
from support.testbed.kwok import resource_slice

MIB = 2**20
SHARING, OWN = {"kinds": ["GPU"], "sharing": "Namespace"}, {"kinds": ["GPU"]}
HIGH = {"preemption": "LowerPriority", "placement": {"priorityClassName": "high"}}


def rated(rate, p99_ms=None):
    return {"goal": "FewestDevices", "rate": rate} | ({"p99Ms": p99_ms} if p99_ms else {})


class Cluster:
    """One node. A new pod is ready one step later, and a deleted pod terminates for one step."""

    def __init__(self, gpus=2, machine=None, type_=A100, **costs):
        self.node = machine or node("x", gpus=0)
        self.node["status"]["allocatable"] |= {"cpu": "64", "memory": "512Gi"}
        self.slices = [] if machine else [resource_slice("x", count=gpus)]
        self.profiles = [profile(type_) for _ in "nm"]
        for body, namespace in zip(self.profiles, "nm", strict=True):
            body["metadata"]["namespace"] = namespace
            body["spec"]["points"] = [point | costs for point in body["spec"]["points"]]
        self.ensembles, self.pods, self.rates, self.claims, self.configs, self.others = {}, {}, {}, {}, {}, []
        self.log, self.targets = [], {}
        self.restart()

    def restart(self):
        self.scheduler, self.rates = Scheduler(600 * MIB, {}), {}

    def apply(self, name, namespace="n", members="a", **spec):
        body = ensemble(name, members, **{"devices": SHARING} | spec)
        created = f"2026-01-01T00:00:{list(self.ensembles | {name: None}).index(name):02}Z"
        body["metadata"] |= {"namespace": namespace, "creationTimestamp": created}
        self.ensembles[name] = body

    def delete(self, name):
        del self.ensembles[name]
        self.pods = {key: pod for key, pod in self.pods.items() if pod["metadata"]["labels"][labels.ENSEMBLE] != name}

    def decide(self):
        state = cluster_state(
            self.node,
            *self.profiles,
            *self.ensembles.values(),
            *self.pods.values(),
            *self.others,
            slices={("", body["metadata"]["name"]): parse_slice(body) for body in self.slices},
            claims=self.claims,
            scale_targets=self.targets,
            priority_classes={("", "high"): PriorityClass(1000)},
            traffic={f"uid-{name}": rate for name, rate in self.rates.items()},
        )
        return {name: found for (_, name), found in self.scheduler(state, math.inf).ensembles.items()}

    def step(self):
        self.decisions, before, events = self.decide(), copy.deepcopy(self.pods), len(self.log)
        records = {name: parse_record(PODS, pod).own for name, pod in before.items()}
        self.pods = {name: pod for name, pod in self.pods.items() if not records[name].deleting}
        for pod in self.pods.values():
            pod["status"] = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        for name, body in self.ensembles.items():
            record, decision = parse_record(ENSEMBLES, body), self.decisions[name]
            own = ObservedObjects({key: pod for key, pod in records.items() if pod.owner == record.uid}, {})
            parsed = InferenceEnsemble.model_validate(record.manifest())
            changes = compute_changes_after_preflight(
                record, parsed, decision, own, IMAGES, datetime(2026, 1, 1, tzinfo=UTC)
            )
            for made in changes.apply:
                if made["kind"] == "Pod":
                    self.create(made)
                elif made["kind"] == "ConfigMap":
                    self.configs[name] = json.loads(made["data"]["config.json"])
            victims = (
                [victim.pod for victim in decision.shortage.nomination.victims] if decision.shortage.nomination else []
            )
            for pod in (*(removal.pod.name for removal in changes.remove), *victims):
                self.pods[pod]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
                self.log.append(("delete", self.pods[pod]["metadata"]["labels"][labels.ENSEMBLE]))
        return self.pods != before or len(self.log) > events

    def create(self, pod):
        pod["metadata"] = make_object("Pod", pod["metadata"]["name"])["metadata"] | pod["metadata"]
        pod["metadata"]["uid"] += f"-{len(self.log)}"
        pod["spec"]["nodeName"] = "x"
        self.pods[pod["metadata"]["name"]] = pod
        self.log.append(("create", pod["metadata"]["labels"][labels.ENSEMBLE]))

    def settle(self, check=lambda: None):
        """Run until nothing changes, and return the pod events."""
        start = len(self.log)
        for _ in range(30):
            if not self.step():
                return self.log[start:]
            check()
        pytest.fail(f"no steady state: {self.log[start:]}")

    def devices(self):
        """Return the ensemble and the device of each pod, by GPU."""
        found = defaultdict(list)
        for pod in self.pods.values():
            for device in labels.parse_devices(pod["metadata"]["annotations"]):
                found[device.whole.name].append((pod["metadata"]["labels"][labels.ENSEMBLE], device))
        return found

    def groups(self):
        return sorted("".join(sorted(name for name, _ in own)) for own in self.devices().values())


def started(names, gpus=2, **spec):
    cluster = Cluster(gpus)
    for name in names:
        cluster.apply(name, **spec)
    cluster.settle()
    return cluster


def test_twenty_small_ensembles_run_on_two_gpus_and_survive_a_restart():
    cluster = started("abcdefghijklmnopqrst", gpus=4, objective=rated(5, 500))
    assert len(cluster.pods) == 20 and len(cluster.groups()) == 2
    assert len({pod["spec"]["resourceClaims"][0]["resourceClaimName"] for pod in cluster.pods.values()}) == 2
    cluster.restart()
    assert cluster.settle() == []


@pytest.mark.parametrize(
    ("costs", "spec", "limit", "share"),
    [
        ({"contextMib": 424}, {}, 750, 2 * 750 + 424),
        ({}, {}, 1280, 2 * 1280 + 512),
        ({"contextMib": 424}, {"serving": {"hosting": "Isolated"}}, 1280, 2 * 1280 + 2 * 512),
    ],
)
def test_share_holds_the_limits_of_its_cells_and_each_context(costs, spec, limit, share):
    cluster = Cluster(**costs)
    cluster.apply("a", members="ab", **spec)
    cluster.settle()
    assert [cell["limitBytes"] for cell in cluster.configs["a"]["cells"]] == [limit * MIB] * 2
    assert [device["memoryBytes"] for device in cluster.configs["a"]["devices"]] == [share * MIB]


def test_gpu_is_shared_only_by_ensembles_of_one_namespace_that_opt_in():
    cluster = Cluster(3)
    for name, namespace, devices in (("a", "n", SHARING), ("b", "m", SHARING), ("c", "n", OWN), ("d", "n", SHARING)):
        cluster.apply(name, namespace, devices=devices)
    cluster.apply("e", devices=OWN)
    cluster.settle()
    assert cluster.groups() == ["ad", "b", "c"] and "taken" in cluster.decisions["e"].shortage.message


def test_replicas_of_one_ensemble_use_different_gpus():
    assert started("ab", replicas=2).groups() == ["ab", "ab"]


def test_latency_target_keeps_a_busy_neighbour_away():
    cluster = started("a", objective=rated(1, 40))
    cluster.apply("b", objective=rated(50))
    cluster.settle()
    assert cluster.groups() == ["a", "b"]


def test_rate_that_still_fits_restarts_nothing():
    cluster = started("ab")
    cluster.rates = {"a": 60}
    assert cluster.settle() == []
    assert cluster.decisions["a"].placement.plans[0].devices[0].share.rate == 60


def test_only_the_ensemble_that_outgrew_its_share_moves_and_it_starts_first():
    cluster = started("abc", objective=rated(10))
    cluster.rates = {"a": 12, "b": 200, "c": 10}
    assert cluster.settle() == [("create", "b"), ("delete", "b")]
    assert cluster.groups() == ["ac", "b"]
    cluster.restart()
    assert cluster.settle() == []
    cluster.rates = {"b": 1}
    assert cluster.settle() == [("create", "b"), ("delete", "b")] and cluster.groups() == ["abc"]


def test_outgrown_ensemble_without_a_free_gpu_keeps_serving_and_admits_no_neighbour():
    cluster = started("ab", gpus=1)
    cluster.rates = {"b": 200}
    cluster.apply("c")
    assert cluster.settle() == []
    assert "outgrown" in cluster.decisions["b"].placement.sharing_note and cluster.decisions["c"].shortage.message


def test_ensemble_that_outgrows_one_gpu_gets_its_own_devices_and_returns():
    cluster = started("a", gpus=4, members="ab")
    cluster.rates = {"a": 500}
    assert cluster.settle() == [("create", "a"), ("delete", "a")] and cluster.groups() == ["a", "a"]
    assert "its own devices" in cluster.decisions["a"].placement.sharing_note
    cluster.rates = {"a": 1}
    assert cluster.settle() == [("create", "a"), ("delete", "a")] and cluster.groups() == ["a"]


def test_lowered_latency_target_moves_its_ensemble_only():
    cluster = started("abc", objective=rated(15))
    cluster.apply("b", objective=rated(15, 50))
    assert cluster.settle() == [("create", "b"), ("delete", "b")] and cluster.groups() == ["ac", "b"]


def test_new_pod_gets_a_share_that_fits_the_current_profile():
    cluster = started("a")
    for point in cluster.profiles[0]["spec"]["points"]:
        point["memoryMib"] = 1200
    assert cluster.settle() == []
    cluster.pods.clear()
    cluster.settle()
    assert cluster.configs["a"]["devices"][0]["memoryBytes"] == (1500 + 512) * MIB


@pytest.mark.lengthy
def test_autoscaled_replicas_are_shares():
    cluster = started("a", gpus=3)
    cluster.apply("b", objective={"p99Ms": 200}, autoscaling={"maxDevices": 4})
    for _ in range(20):  # sizing has a time limit per cycle
        if not cluster.decide()["b"].scaling.is_sizing:
            break
    cluster.settle()
    assert cluster.groups() == ["ab"]
    cluster.targets, cluster.rates = {"uid-b": Scale(2, 1)}, {"b": 60}
    assert cluster.settle() == [("create", "b")] and cluster.groups() == ["ab", "b"]
    cluster.targets, cluster.rates = {"uid-b": Scale(1, 1)}, {"b": 1}
    cluster.settle()
    assert cluster.groups() == ["ab"]


def test_rollout_surges_on_the_same_gpu():
    cluster = started("ab", gpus=1, objective=rated(30))
    cluster.apply("a", objective=rated(30), restartedAt="now")
    assert cluster.settle() == [("create", "a"), ("delete", "a")]


def test_rollout_without_memory_for_a_surge_stops_the_old_pod_first():
    cluster = Cluster(1, memoryMib=7000)
    for name in "abc":
        cluster.apply(name)
    cluster.settle()
    cluster.apply("a", members="ab")
    assert cluster.settle() == [("delete", "a"), ("create", "a")]


@pytest.mark.parametrize(("gpus", "events"), [(1, ["delete", "create"]), (2, ["create", "delete"])])
@pytest.mark.parametrize(("before", "after"), [(OWN, SHARING), (SHARING, OWN)], ids=["in", "out"])
def test_opting_in_or_out_replaces_the_pod(gpus, events, before, after):
    cluster = started("a", gpus, devices=before)
    cluster.apply("a", devices=after)
    assert [event for event, _ in cluster.settle()] == events
    (((_, device),),) = cluster.devices().values()
    assert (device.share is not None) == (after is SHARING)


@pytest.mark.parametrize("devices", [OWN, SHARING])
def test_shared_gpu_is_preempted_like_any_other(devices):
    cluster = started("abc", gpus=1)
    cluster.apply("z", "m", devices=devices, **HIGH)
    cluster.settle()
    assert cluster.groups() == ["z"] and cluster.decisions["a"].shortage.preempted_by == "m/z"


def test_zero_gpu_quota_allows_no_share():
    cluster = Cluster()
    cluster.others = [make_object("ResourceQuota", "q", spec={"hard": {"requests.nvidia.com/gpu": "0"}})]
    cluster.apply("a")
    assert cluster.settle() == []


def claim(namespace="n", **fields):
    devices = frozenset({("gpu.nvidia.com", "x", "gpu-0")})
    return {(namespace, "c"): ClaimUsage(namespace, "c", True, devices, shared=True, **fields)}


@pytest.mark.parametrize("tenant", ["m", "n"])
def test_forged_share_of_an_older_ensemble_displaces_nobody(tenant):
    cluster = Cluster(1)
    cluster.apply("z", "m", replicas=0)
    cluster.apply("a")
    cluster.settle()
    (pod,) = cluster.pods.values()
    forged = json.loads(json.dumps(pod).replace("n/a", f"{tenant}/z").replace("uid-a", "uid-z"))
    forged["metadata"] |= {"namespace": "m", "name": "forged"}
    cluster.others, cluster.claims = [forged], claim() if tenant == "m" else {}
    cluster.apply("z", "m")
    cluster.restart()
    decisions = cluster.decide()
    assert decisions["a"].placement.plans and not decisions["z"].placement.plans


def test_claim_that_a_foreign_pod_keeps_allocated_is_not_offered_to_others():
    cluster = Cluster(1)
    cluster.others, cluster.claims = [make_object("Pod", "p", spec={"nodeName": "x"})], claim(users=frozenset("p"))
    cluster.apply("z", "m")
    assert cluster.settle() == []


def test_gpu_whose_claim_is_being_deleted_keeps_its_pods_and_gets_no_more():
    cluster = started("a")
    cluster.claims = claim(deleting=True)
    cluster.apply("b")
    assert cluster.settle() == [("create", "b")] and cluster.groups() == ["a", "b"]


def divided(strategy, count=1, resource="nvidia.com/gpu"):
    marks = {"sharing-strategy": strategy, "replicas": "3", "count": str(count)}
    machine = node("x", f"{A100}-SHARED", 3 * count, **{f"nvidia.com/gpu.{key}": mark for key, mark in marks.items()})
    machine["status"]["allocatable"][resource] = machine["status"]["allocatable"].pop("nvidia.com/gpu")
    return machine


@pytest.mark.parametrize("resource", ["nvidia.com/gpu", "nvidia.com/gpu.shared"])
@pytest.mark.parametrize(("strategy", "type_"), [("time-slicing", A100), ("mps", f"{A100}-MPS-3")])
def test_only_gpu_of_a_node_is_shared_through_the_device_plugin(strategy, type_, resource):
    cluster = Cluster(machine=divided(strategy, resource=resource), type_=type_)
    cluster.apply("o", devices=OWN)
    for name, namespace in zip("azbcd", "nmnnn", strict=True):
        cluster.apply(name, namespace)
    cluster.settle()
    assert cluster.groups() == ["abc"] and "spec.devices.sharing" in cluster.decisions["o"].shortage.message
    assert all(pod["spec"]["containers"][0]["resources"]["limits"][resource] == "1" for pod in cluster.pods.values())
    cluster.restart()
    assert cluster.settle() == []


def test_time_sliced_gpus_of_a_node_with_several_are_not_used():
    cluster = Cluster(machine=divided("time-slicing", count=2))
    cluster.apply("a")
    assert cluster.settle() == [] and "free GPU memory is unknown" in cluster.decisions["a"].shortage.message


@pytest.mark.parametrize("dra", [False, True])
def test_other_workload_on_a_divided_gpu_stops_new_shares_and_evicts_none(dra):
    cluster = Cluster(1) if dra else Cluster(machine=divided("time-slicing"))
    for body in cluster.slices:
        body["spec"]["devices"][0]["allowMultipleAllocations"] = True
    cluster.apply("a")
    cluster.settle()
    if dra:
        cluster.claims = claim() | {("m", "c"): ClaimUsage("m", "c", False, claim()["n", "c"].devices)}
    else:
        containers = [{"name": "main", "resources": {"requests": {"nvidia.com/gpu": "1"}}}]
        cluster.others = [make_object("Pod", "p", spec={"nodeName": "x", "containers": containers})]
    cluster.apply("b")
    assert cluster.settle() == [] and cluster.groups() == ["a"]


def test_inventory_lists_the_shares_with_their_current_time(capsys):
    cluster = started("ab", objective=rated(5))
    (name,) = (device.name for owner, device in cluster.devices()["gpu-0"] if owner == "b")
    status = {"matrix": [{"node": "x", "device": name, "gpuTime": 0.4}]}
    api = SimpleNamespace(
        pods=lambda **_: list(cluster.pods.values()),
        nodes=lambda: [cluster.node],
        slices=lambda: cluster.slices,
        claims=list,
        all_ensembles=lambda: [cluster.ensembles["b"] | {"status": status}],
    )
    show_inventory(api, OutputFormat.JSON)
    shared, free = json.loads(capsys.readouterr().out)[0]["devices"]
    assert [(one["ensemble"], one["memoryMib"], one["gpuTime"]) for one in shared["shares"]] == [
        ("n/a", 1792, 0.05),
        ("n/b", 1792, 0.4),
    ]
    assert (shared["heldBy"], shared["memoryUsed"], shared["gpuTime"]) == ("n/*", 0.0888, 0.45) and "shares" not in free


EDITS = st.tuples(
    st.sampled_from("abcdef"),
    st.sampled_from(["apply", "apply", "apply", "own", "rate", "rate", "delete", "restart"]),
    st.integers(1, 3),
    st.sampled_from([1, 20, 50, 300]),
)


@pytest.mark.lengthy
@settings(max_examples=20, deadline=None)
@given(st.lists(EDITS, min_size=6, max_size=14))
def test_no_history_overcommits_memory_or_mixes_namespaces(edits):
    cluster = Cluster(3, memoryMib=6000)

    def check():
        for own in cluster.devices().values():
            assert len({device.tenant for _, device in own}) == 1
            assert sum(device.memory_bytes for _, device in own) <= own[0][1].whole.memory_bytes

    for name, action, members, rate in edits:
        if action in ("apply", "own"):
            devices = SHARING if action == "apply" else OWN | {"max": 1}
            cluster.apply(name, "m" if name == "f" else "n", "abc"[:members], devices=devices)
        elif action == "rate":
            cluster.rates[name] = rate
        elif action == "restart":
            cluster.restart()
        elif name in cluster.ensembles:
            cluster.delete(name)
        cluster.settle(check)


@pytest.mark.parametrize(("resource", "gpus"), [("gpu.nvidia.com", 1), ("mig.nvidia.com", 2)])
def test_shared_gpu_counts_once_against_the_quota_of_its_device_class(resource, gpus):
    cluster = Cluster(gpus=2)
    hard = {f"{resource}.deviceclass.resource.k8s.io/devices": "1"}
    cluster.others.append(make_object("ResourceQuota", "team", spec={"hard": hard}))
    for name in "ab":
        cluster.apply(name)
    cluster.apply("c", devices=OWN)
    cluster.settle()
    cluster.apply("d")
    cluster.settle()
    assert cluster.groups() == ["abd", "c"][:gpus]


@pytest.mark.parametrize("is_owner", [True, False])
def test_lingering_pod_of_a_deleted_sharer_does_not_move_the_others(is_owner):
    cluster = started("ab")
    ((gpu, _),) = cluster.devices().items()
    owners = frozenset(pod["metadata"]["uid"] for pod in cluster.pods.values() if is_owner)
    devices = frozenset({("gpu.nvidia.com", "x", gpu)})
    claim = ClaimUsage("n", "gpu", True, devices, shared=True, users=frozenset(cluster.pods), owners=owners)
    cluster.claims["n", "gpu"] = claim
    del cluster.ensembles["a"]
    assert (cluster.settle() == []) is is_owner
