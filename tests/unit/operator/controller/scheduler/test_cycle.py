import itertools
import json
import math

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.runtime_releases import CURRENT_RELEASE
from ensemble_operator.controller.decision import (
    NodeFault,
    Outcome,
)
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.inventory.unpinned import ANY_NODE
from ensemble_operator.manifests.objects import Owner, make_profiling_name
from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import RolloutFailure, Runtime, build_controller_revision, hash_desired_spec
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import Partition, PartitionObjective
from support.sample_objects import cluster_state

A100 = "NVIDIA-A100-SXM4-40GB"
DIGEST = "a" * 64
MEMORY = Partition(objective=PartitionObjective.MEMORY, latency_ms=50)
MODEL = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": DIGEST}
IMAGES = PodSettings("runtime:onnx", "runtime:full")


def make_object(kind, name, uid=None, **rest):
    metadata = {"name": name, "namespace": "n", "uid": uid or f"uid-{name}", "resourceVersion": "1", "generation": 1}
    return {"kind": kind, "metadata": metadata | {"creationTimestamp": "2026-01-01T00:00:00Z"}, **rest}


def ensemble(name="digits", member=None, **spec):
    one = {"name": "a", "model": MODEL, "batchSizes": [1, 8]}
    tensor = {"datatype": "FP32", "shape": [4]}
    whole = {
        "members": [one | (member or {})],
        "inputs": [{"name": "x", **tensor}],
        "outputs": [{"name": "y", **tensor}],
        "devices": {"kinds": ["GPU"]},
    }
    return make_object("InferenceEnsemble", name, spec=whole | spec)


def profile(uri=None, digest=DIGEST, kind=A100):
    points = [{"batchSize": size, "seconds": 0.01, "memoryMib": 1024} for size in (1, 8)]
    body = make_object("ModelProfile", "a", spec={"model": {"sha256": digest}, "deviceType": kind, "points": points})
    body["apiVersion"] = "ensembles.dev/v1alpha1"
    if uri:
        body["metadata"]["annotations"] = {"ensembles.dev/uri": uri}
    return body


def small(name):
    """Return a node with two cores."""
    body = node(name, gpus=0)
    body["metadata"]["labels"] |= {"at": name}
    body["status"]["allocatable"] |= {"cpu": "2"}
    return body


def node(name="node", gpus=2):
    labels = {"nvidia.com/gpu.product": A100, "nvidia.com/gpu.memory": "40960", "nvidia.com/gpu.count": str(gpus)}
    body = make_object("Node", name)
    body["metadata"] |= {"labels": labels}
    allocatable = {"cpu": "32", "memory": "128Gi", "nvidia.com/gpu": str(gpus)}
    return body | {"status": {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]}}


def cluster(*bodies, failures=None, rejections=None, reached=(), **fields):
    ratios = {"uid-digits": reached} if reached else {}
    faults = {key: NodeFault(None, message, is_rejection=True) for key, message in (rejections or {}).items()}
    state = {"profiling_failures": failures or {}, "node_faults": faults, "reached": ratios}
    return cluster_state(*bodies, **state | fields)


def decide_on(scheduler, *bodies, name="digits", **rest):
    return scheduler(cluster(*bodies, **rest), math.inf).ensembles["n", name]


@pytest.fixture
def scheduler():
    return Scheduler(600 * 2**20, {})


def pods_of(scheduler, decision, body):
    """Return the pods of a decision, as the API server would store them."""
    document = parse_record(ENSEMBLES, body).manifest()
    made = []
    for replica, plan in decision.placement.plans.items():
        for one in build_replica_objects(
            InferenceEnsemble.model_validate(document),
            body["metadata"]["uid"],
            replica,
            plan,
            decision.rollout.digests,
            IMAGES,
        ):
            if one["kind"] == "Pod":
                one["metadata"] |= make_object("Pod", one["metadata"]["name"])["metadata"] | {
                    "uid": one["metadata"]["name"]
                }
                one["spec"] |= {"nodeName": plan.cells[0][0].node}
                made.append(one | {"status": {"phase": "Running"}})
    return made


def test_profiled_ensemble_is_planned(scheduler):
    decision = decide_on(scheduler, ensemble(), profile(), node())

    assert decision.placement.plans[0].cells and not decision.profiling.missing and decision.shortage.message is None


def test_waiting_ensemble_reports_device_supply(scheduler):
    decision = decide_on(scheduler, ensemble(member={"batchSizes": [1]}, replicas=3), profile(), node())

    assert decision.shortage.message is not None
    assert decision.shortage.supply.devices == 2 and decision.shortage.supply.sources == ("Labels",)


def test_new_ensemble_does_not_change_other_decisions(scheduler):
    objects = [profile(), node(gpus=4)]
    digits = ensemble()
    decision = decide_on(scheduler, digits, *objects)
    objects += pods_of(scheduler, decision, digits)
    before = decide_on(scheduler, digits, *objects)

    more = ensemble("more")
    objects += pods_of(scheduler, decide_on(scheduler, digits, more, *objects, name="more"), more)

    assert decide_on(scheduler, digits, more, *objects) == before
    assert {d.name for d in before.placement.plans[0].devices}.isdisjoint(
        d.name for d in decide_on(scheduler, digits, more, *objects, name="more").placement.plans[0].devices
    )


def test_invalid_spec_freezes_the_ensemble(scheduler):
    decision = decide_on(scheduler, ensemble(member={"weight": -1}), profile(), node())

    assert decision.outcome is Outcome.FREEZE and "spec.members[0].weight" in decision.blocker.message


def test_missing_profile_gets_a_free_device(scheduler):
    decision = decide_on(scheduler, ensemble(), node())

    (missing,) = decision.profiling.missing
    assert missing.key == (DIGEST, A100, "FP32", None) and missing.device.node == "node"
    assert decision.outcome is Outcome.FREEZE and not decision.placement.plans


def test_cpu_profiling_prefers_a_node_with_free_cores(scheduler):
    own = {"devices": {"kinds": ["CPU"], "max": 1}, "placement": {"nodeSelector": {"at": "first"}}}
    taken = ensemble("taken", replicas=2, **own)
    body = ensemble(member={"model": {**MODEL, "sha256": "b" * 64}}, devices={"kinds": ["CPU"], "max": 1})
    first, second = small("first"), small("second")
    known = profile(kind="cpu-1")
    pods = pods_of(scheduler, decide_on(scheduler, taken, known, first, second, name="taken"), taken)

    (missing,) = decide_on(scheduler, taken, body, known, first, second, *pods).profiling.missing
    assert missing.device.node == "second"
    (crowded,) = decide_on(scheduler, taken, body, known, first, *pods).profiling.missing
    assert crowded.device.node == ANY_NODE


def test_cpu_profiling_waits_for_the_cores_of_other_profiling_pods(scheduler):
    members = [{"name": name, "model": {**MODEL, "sha256": name * 64}} for name in "bcd"]
    body = ensemble(members=members, devices={"kinds": ["CPU"], "max": 1})

    missing = decide_on(scheduler, body, small("first")).profiling.missing
    assert [one.device is not None for one in missing] == [True, True, False]


def test_cpu_profiling_waits_for_the_cores_of_exiting_profiling_pods(scheduler):
    members = [{"name": name, "model": {**MODEL, "sha256": name * 64}} for name in "bcd"]
    body = ensemble(members=members, devices={"kinds": ["CPU"], "max": 1})
    first_two = decide_on(scheduler, body, small("first")).profiling.missing[:2]
    profilers = [build_exiting_profiler(body, missing) for missing in first_two]
    objects = [body, small("first"), *profilers]
    for name in "bc":
        measured = profile(digest=name * 64, kind="cpu-1")
        measured["metadata"]["name"] = name
        objects.append(measured)

    (waiting,) = decide_on(scheduler, *objects).profiling.missing
    assert waiting.device is None

    profilers[0]["status"]["phase"] = "Succeeded"
    (assigned,) = decide_on(scheduler, *objects).profiling.missing
    assert assigned.device == first_two[0].device


def build_exiting_profiler(body, missing):
    """Return a pod that has delivered a missing profile, and whose end the kubelet has not reported yet."""
    document = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    (member,) = [member for member in document.spec.members if member.name == missing.member]
    pod = build_profiling_objects(document, "uid-digits", member, missing.device, IMAGES, digest=missing.key[0])[-1]
    pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"]
    pod["spec"]["nodeName"] = missing.device.node
    exited = {"name": "runtime", "state": {"terminated": {"exitCode": 0}}}
    pod["status"] = {"phase": "Running", "containerStatuses": [exited]}
    return pod


def test_fusion_costs_are_profiled_in_the_background_one_at_a_time(scheduler):
    """The profiles come from an operator version without fusion."""
    digests = {name: letter * 64 for name, letter in (("a", "a"), ("b", "b"))}
    members = [{"name": n, "model": {**MODEL, "sha256": d}, "batchSizes": [1, 8]} for n, d in digests.items()]
    body = ensemble(members=members, devices={"kinds": ["CPU"]})

    def old(name, **spec):
        found = profile(digest=digests[name], kind="cpu-1")
        found["metadata"] |= {"name": name, "labels": {"app.kubernetes.io/managed-by": "ensemble-operator"}}
        found["spec"] |= {"points": [{"batchSize": 1, "seconds": 1e-4, "memoryMib": 9}], **spec}
        return found

    objects = [body, old("a"), old("b"), node()]
    decision = decide_on(scheduler, *objects)
    assert decision.placement.plans and not decision.profiling.missing and decision.shortage.message is None
    first, second = decision.profiling.background
    assert first.device.type == "cpu-1" and second.device is None
    assert [point.batch_size for point in first.known] == [1]
    assert decision.profiling.background[0].device not in decision.placement.plans[0].devices

    rests = decide_on(scheduler, *objects, failures={("n", first.pod): "ImagePullBackOff"}).profiling.background
    assert [one.device is not None for one in rests] == [False, True]
    complete = {"architecture": "1" * 16, "layers": []}
    partly = decide_on(scheduler, body, old("a", **complete), old("b", architecture="1" * 16), node())
    assert [(one.member, one.needs_layers) for one in partly.profiling.background] == [("b", True)]
    known = decide_on(scheduler, body, old("a", **complete), old("b", **complete), node())
    assert known.profiling.background == ()
    written = old("a")
    del written["metadata"]["labels"]
    assert [one.member for one in decide_on(scheduler, body, written, old("b"), node()).profiling.background] == ["b"]


def test_failed_profile_does_not_block_planning(scheduler):
    (missing,) = decide_on(scheduler, ensemble(), node()).profiling.missing
    fields = {("n", missing.pod): "no such file"}
    decision = decide_on(scheduler, ensemble(), node(), failures=fields)

    assert (
        decision.profiling.missing[0].last_error == "no such file"
        and decision.blocker.message == "waiting for profiles"
    )


def test_unpinned_member_resolves_its_digest_by_uri(scheduler):
    model = {"uri": "https://m/a.onnx", "format": "ONNX"}
    unknown = decide_on(scheduler, ensemble(member={"model": model}), profile(), node())
    known = decide_on(scheduler, ensemble(member={"model": model}), profile("https://m/a.onnx"), node())

    assert unknown.profiling.missing[0].key[0] == "https://m/a.onnx" and "is not known yet" in unknown.blocker.message
    assert known.rollout.digests == {"a": DIGEST} and known.placement.plans


def test_restarted_scheduler_recovers_plans_from_pods(scheduler):
    body = ensemble(replicas=2)
    first = decide_on(scheduler, body, profile(), node("x"), node("y"))
    pods = pods_of(scheduler, first, body)
    again = decide_on(Scheduler(600 * 2**20, {}), body, profile(), node("x"), node("y"), node("w", 8), *pods)

    assert {i: p.digest for i, p in again.placement.plans.items()} == {
        i: p.digest for i, p in first.placement.plans.items()
    }


def test_new_revision_surges_or_else_replaces_in_place(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decide_on(scheduler, body, profile(), node(gpus=1))
    pods = pods_of(scheduler, first, body)
    changed = ensemble(devices={"kinds": ["GPU"], "max": 1}, combination={"rule": "Median"})

    def slots(decision):
        return {(d.node, d.name) for d, _, _ in decision.placement.plans[0].cells}

    beside = decide_on(Scheduler(600 * 2**20, {}), changed, profile(), node(gpus=2), *pods)
    instead = decide_on(Scheduler(600 * 2**20, {}), changed, profile(), node(gpus=1), *pods)

    assert not slots(beside) & slots(first)
    assert slots(instead) == slots(first)


@pytest.fixture
def profiled_rollout(scheduler):
    """Return the objects of a rollout whose last profile has just arrived, and the pod that has measured it."""
    devices = {"kinds": ["GPU"], "max": 1}
    body = ensemble(devices=devices)
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node("used", 1)), body)
    digest = "b" * 64
    retrained = ensemble(devices=devices, member={"model": {**MODEL, "sha256": digest}})
    objects = [retrained, node("used", 1), *pods]

    (missing,) = decide_on(scheduler, *objects, node("spare", 1)).profiling.missing
    return [*objects, profile(digest=digest)], build_exiting_profiler(retrained, missing)


def test_rollout_waits_for_the_device_of_its_last_profiling_pod(scheduler, profiled_rollout):
    objects, profiler = profiled_rollout

    waiting = decide_on(scheduler, *objects, node("spare", 1), profiler)
    assert waiting.outcome is Outcome.FREEZE and not waiting.placement.plans

    profiler["status"]["phase"] = "Succeeded"
    surging = decide_on(scheduler, *objects, node("spare", 1), profiler)
    assert [device.node for device in surging.placement.plans[0].devices] == ["spare"]


def test_rollout_does_not_wait_for_a_profiling_pod_on_a_lost_node(scheduler, profiled_rollout):
    objects, profiler = profiled_rollout

    decision = decide_on(scheduler, *objects, profiler)

    assert [device.node for device in decision.placement.plans[0].devices] == ["used"]


@pytest.fixture(params=["rolling", "recreated"])
def cordoned(request, scheduler):
    """Return spec fields, the pods on a cordoned node, and that node plus a schedulable one."""
    strategy = {"rolling": "RollingUpdate", "recreated": "Recreate"}[request.param]
    rest = {"devices": {"kinds": ["GPU"], "max": 1}, "rollout": {"strategy": strategy}}
    body = ensemble(**rest)
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node("shut", 1)), body)
    nodes = [node("shut", 1) | {"spec": {"unschedulable": True}}, node("open", 1)]
    return rest, pods, nodes


def planned_nodes(decision):
    return {d.node for d, _, _ in decision.placement.plans[0].cells}


def test_running_replica_stays_on_a_cordoned_node_until_another_is_free(scheduler, cordoned):
    rest, pods, nodes = cordoned
    assert planned_nodes(decide_on(scheduler, ensemble(**rest), profile(), nodes[0], *pods)) == {"shut"}
    assert planned_nodes(decide_on(scheduler, ensemble(**rest), profile(), *nodes, *pods)) == {"open"}


def test_new_revision_avoids_a_cordoned_node(scheduler, cordoned):
    rest, pods, nodes = cordoned
    changed = ensemble(**rest, combination={"rule": "Median"})
    assert planned_nodes(decide_on(scheduler, changed, profile(), *nodes, *pods)) == {"open"}
    alone = decide_on(Scheduler(600 * 2**20, {}), changed, profile(), nodes[0], *pods)
    assert alone.outcome is Outcome.FREEZE and not alone.placement.plans


@pytest.mark.parametrize("state", ["evicted", "unscheduled"])
def test_replica_without_a_scheduled_pod_leaves_a_cordoned_node(scheduler, cordoned, state):
    rest, pods, nodes = cordoned
    for pod in pods:
        pod["spec"].pop("nodeName")
    left = pods if state == "unscheduled" else []
    assert planned_nodes(decide_on(scheduler, ensemble(**rest), profile(), *nodes, *left)) == {"open"}


def test_infeasible_revision_freezes_the_ensemble(scheduler):
    body = ensemble()
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node()), body)
    large = profile(digest="b" * 64)
    large["metadata"]["name"] = "b"
    large["spec"]["points"] = [{"batchSize": 1, "seconds": 0.01, "memoryMib": 90_000}]
    other = {"model": {"uri": "https://m/b.onnx", "format": "ONNX", "sha256": "b" * 64}, "batchSizes": [1]}
    decision = decide_on(scheduler, ensemble(member=other), profile(), large, node(), *pods)

    assert decision.outcome is Outcome.FREEZE and not decision.placement.plans and decision.blocker.message


def spec_of(body):
    return InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest()).spec


def stored_revision(body, decision, ordinal, served=True, failure=None):
    """Return the ControllerRevision of an ensemble's spec."""
    owner = Owner("digits", "n", "uid-digits")
    fields = {"served": served, "failure": failure, "accelerated": decision.placement.gpu_members}
    fields["runtime"] = Runtime(release=CURRENT_RELEASE, images={})
    made = build_controller_revision(owner, spec_of(body), decision.rollout.digests, ordinal, **fields)
    made["metadata"] |= make_object("ControllerRevision", made["metadata"]["name"])["metadata"]
    return made


def test_failed_revision_is_rolled_back(scheduler):
    before, after = ensemble(devices={"kinds": ["GPU"], "max": 1}), ensemble(member={"weight": 2.0}, replicas=2)
    first = decide_on(scheduler, before, profile(), node())
    failed = RolloutFailure(hash_desired_spec(spec_of(after)), "pod x was not ready")
    history = [stored_revision(before, first, 1), stored_revision(after, first, 2, served=False, failure=failed)]
    pods = pods_of(scheduler, first, before)

    for later in (scheduler, Scheduler(600 * 2**20, {})):
        back = decide_on(later, after, profile(), node(), *history, *pods)
        assert (
            back.rollout.rollback.failure.message == "pod x was not ready"
            and back.rollout.pod_revision == first.rollout.pod_revision
        )
        assert back.placement.plans[0].digest == first.placement.plans[0].digest
        assert set(back.placement.plans) == {0, 1}, "copies follow what is asked for now"

    tried = decide_on(scheduler, ensemble(member={"weight": 3.0}), profile(), node(), *history, *pods)
    assert tried.rollout.rollback is None and tried.rollout.pod_revision not in (
        first.rollout.pod_revision,
        back.rollout.pod_revision,
    )


def test_rollback_prefers_ready_pods_to_newer_ones(scheduler):
    """Both spec revisions have the same pod revision and differ only in their plans."""
    before = ensemble(devices={"kinds": ["GPU"], "max": 1})
    after = ensemble(devices={"kinds": ["GPU"], "max": 1}, objective={"goal": "FewestDevices", "rate": 1})
    first = decide_on(scheduler, before, profile(), node("x", 1))
    failed = RolloutFailure(hash_desired_spec(spec_of(after)), "late")
    history = [stored_revision(before, first, 1), stored_revision(after, first, 2, served=False, failure=failed)]
    (old,) = pods_of(scheduler, first, before)
    (new,) = pods_of(scheduler, decide_on(Scheduler(600 * 2**20, {}), before, profile(), node("y", 1)), before)
    old["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    new["metadata"]["creationTimestamp"] = "2026-01-01T01:00:00Z"

    back = decide_on(Scheduler(600 * 2**20, {}), after, profile(), node("x", 1), node("y", 1), *history, old, new)
    assert {d.node for d, _, _ in back.placement.plans[0].cells} == {"x"}


def test_suspended_ensemble_releases_its_devices(scheduler):
    mine = ensemble(devices={"kinds": ["GPU"], "max": 1})
    other = ensemble("other", devices={"kinds": ["GPU"], "max": 1})
    decide_on(scheduler, mine, profile(), node(gpus=1))
    asleep = ensemble(devices={"kinds": ["GPU"], "max": 1}, suspend=True)

    assert decide_on(scheduler, asleep, other, profile(), node(gpus=1)).outcome is Outcome.SUSPEND
    assert decide_on(scheduler, asleep, other, profile(), node(gpus=1), name="other").placement.plans


def test_only_the_replica_with_an_unhealthy_gpu_moves(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=2)
    first = decide_on(scheduler, body, profile(), node(gpus=2))
    pods = pods_of(scheduler, first, body)
    assert [d.name for plan in first.placement.plans.values() for d, _, _ in plan.cells] == ["gpu0", "gpu1"]
    health = {"name": "nvidia.com/gpu", "resources": [{"resourceID": "GPU-a", "health": "Unhealthy"}]}
    pods[0]["status"]["containerStatuses"] = [{"name": "runtime", "allocatedResourcesStatus": [health]}]
    for later in (scheduler, Scheduler(600 * 2**20, {})):
        again = decide_on(later, body, profile(), node(gpus=1), node("spare", gpus=1), *pods)
        assert [(d.node, d.name) for plan in again.placement.plans.values() for d, _, _ in plan.cells] == [
            ("spare", "gpu0"),
            ("node", "gpu1"),
        ]


def ready(pods):
    """Return the pods marked as ready."""
    conditions = [{"type": "Ready", "status": "True"}]
    return [pod | {"status": {"phase": "Running", "conditions": conditions}} for pod in pods]


def unlabelled_node(name="node"):
    """Return a node whose device plugin and feature discovery are restarting."""
    body = node(name, gpus=0)
    body["metadata"]["labels"] = {}
    return body


CHOICES = [{}, {"kinds": ["GPU"]}, {"kinds": ["GPU", "CPU"]}]


@pytest.mark.parametrize("choice", CHOICES, ids=["default", "gpus", "both"])
def test_briefly_missing_gpus_are_not_reassigned(scheduler, choice):
    selector = {"placement": {"nodeSelector": {"nvidia.com/gpu.product": A100}}}
    body = ensemble(devices=choice | {"max": 1}, **selector)
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    first = decide_on(scheduler, body, profile(), cheap, node(gpus=2))
    pods = ready(pods_of(scheduler, first, body))
    other = ensemble("other", devices={"kinds": ["GPU"], "max": 1})
    for later in (scheduler, Scheduler(600 * 2**20, {})):
        for objects in (unlabelled_node(), node(gpus=0), node(gpus=2)):
            state = cluster(body, other, profile(), cheap, objects, node("spare", gpus=1), *pods)
            found = later(state, math.inf)
            assert found.ensembles["n", "digits"].placement.plans[0].digest == first.placement.plans[0].digest
            assert (
                not found.ensembles["n", "digits"].shortage.stranded
                and found.ensembles["n", "digits"].outcome is Outcome.SERVE
            )
            assert ("node", "gpu0") not in {
                (d.node, d.name) for d in found.ensembles["n", "other"].placement.plans[0].devices
            }


def test_crashing_pod_does_not_keep_missing_gpus(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node(gpus=1)), body)
    crashed = {"name": "runtime", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    for pod in pods:
        pod["status"]["containerStatuses"] = [crashed]
    assert planned_nodes(decide_on(scheduler, body, profile(), node(gpus=0), node("spare", gpus=1), *pods)) == {"spare"}


def test_cpu_fallback_after_gpu_loss_requires_cpu_in_kinds(scheduler):
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    cheap["spec"]["points"] = [{"batchSize": 1, "seconds": 0.1, "memoryMib": 1024}]
    for choice in ({}, {"kinds": ["GPU", "CPU"]}):
        body, later = ensemble(devices=choice | {"max": 1}), Scheduler(600 * 2**20, {})
        known = (profile(), cheap)
        pods = ready(pods_of(later, decide_on(later, body, *known, node("x", gpus=1)), body))
        cores = node("y", gpus=0)
        for left in (terminating(pods), []):  # with and without its pods and node
            lost = decide_on(later, body, *known, *([not_ready(node("x", gpus=1))] if left else []), cores, *left)
            if choice:
                assert {d.type for d in lost.placement.plans[0].devices} == {"cpu-1"}
                break
            assert not lost.placement.plans and "includes CPU" in lost.shortage.message
        pods = ready(pods_of(later, lost, body)) if choice else []
        back = decide_on(later, body, *known, cores, node("z", gpus=1), *pods)
        assert {d.type for d in back.placement.plans[0].devices} == {A100}


@pytest.mark.parametrize("objects", [unlabelled_node(), node(gpus=0)], ids=["no labels", "no GPUs"])
def test_restarted_scheduler_recovers_gpu_members_from_history(scheduler, objects):
    """The device plugin and the operator restart while the pods are being recreated."""
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    body, known = ensemble(devices={"max": 1}), (profile(), cheap)
    first = decide_on(scheduler, body, *known, node())
    history = stored_revision(body, first, 1)
    edited = ensemble(devices={"max": 1}, combination={"rule": "Median"})
    bound = ensemble(member={"deviceKinds": ["CPU"]}, devices={"max": 1})
    for asked in (body, edited):
        later = Scheduler(600 * 2**20, {})
        lost = decide_on(later, asked, *known, objects, history)
        assert not lost.placement.plans and "includes CPU" in lost.shortage.message
        back = decide_on(later, asked, *known, node(), history)
        assert {d.type for d in back.placement.plans[0].devices} == {A100}
    free = decide_on(Scheduler(600 * 2**20, {}), bound, *known, objects, history)
    assert {d.type for d in free.placement.plans[0].devices} == {"cpu-1"}, "it was asked for"
    never = decide_on(Scheduler(600 * 2**20, {}), body, *known, objects)
    assert {d.type for d in never.placement.plans[0].devices} == {"cpu-1"}, "it never ran on one"


def cpu_ensemble(name="digits", **spec):
    return ensemble(name, devices={"kinds": ["CPU"], "max": 2}, **spec)


def with_sidecar(pods):
    """Return the pods with a service mesh sidecar that requests 100 millicores."""
    proxy = {"name": "proxy", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}
    return [pod | {"spec": pod["spec"] | {"containers": [*pod["spec"]["containers"], proxy]}} for pod in pods]


def cores_of(decision):
    return [d.node for plan in decision.placement.plans.values() for d in plan.devices]


def test_sidecar_requests_reduce_free_cores(scheduler):
    """Two of four cores are free, and the sidecar's 100 millicores leave only one whole core."""
    four = small("node")
    four["status"]["allocatable"]["cpu"] = "4"
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    meshed, other = cpu_ensemble("meshed", **spread), cpu_ensemble("other", **spread)
    first = decide_on(scheduler, meshed, profile(kind="cpu-1"), four, name="meshed")
    assert len(cores_of(first)) == 2
    pods = pods_of(scheduler, first, meshed)
    for found, left in ((pods, 2), (with_sidecar(pods), 1)):
        later = decide_on(Scheduler(600 * 2**20, {}), meshed, other, profile(kind="cpu-1"), four, *found, name="other")
        assert len(cores_of(later)) == left


def test_resource_overrides_reduce_free_cores(scheduler):
    eight = small("node")
    eight["status"]["allocatable"]["cpu"] = "8"
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    greedy, other = cpu_ensemble("greedy", **spread), cpu_ensemble("other", **spread)
    pods = pods_of(scheduler, decide_on(scheduler, greedy, profile(kind="cpu-1"), eight, name="greedy"), greedy)
    pods[0]["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "7"
    later = decide_on(Scheduler(600 * 2**20, {}), greedy, other, profile(kind="cpu-1"), eight, *pods, name="other")
    assert len(cores_of(later)) == 1


@pytest.mark.lengthy
def test_rejected_pod_is_replanned_elsewhere_or_smaller(scheduler):
    """Both cores of the node are free, but the pod also has a sidecar."""
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    body, known = cpu_ensemble(**spread), profile(kind="cpu-1")
    first = decide_on(scheduler, body, known, small("x"))
    assert cores_of(first) == ["x", "x"]
    pods = with_sidecar(pods_of(scheduler, first, body))
    for pod in pods:
        del pod["spec"]["nodeName"]
        pod["status"] = {"phase": "Pending"}
    rejections = {("uid-digits", "x"): "Unschedulable: Insufficient cpu"}
    less = decide_on(scheduler, body, known, small("x"), *pods, rejections=rejections)
    assert cores_of(less) == ["x"]
    assert cores_of(decide_on(scheduler, body, known, small("x"), rejections=rejections)) == ["x"], (
        "it is not forgotten at once"
    )
    wide = small("y")
    wide["status"]["allocatable"]["cpu"] = "8"
    assert cores_of(decide_on(scheduler, body, known, small("x"), wide, *pods, rejections=rejections)) == ["y", "y"]


def test_rejected_replica_stays_if_no_other_node_fits(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decide_on(scheduler, body, profile(), node("x", gpus=1))
    rejections = {("uid-digits", "x"): "TopologyAffinityError"}
    again = decide_on(scheduler, body, profile(), node("x", gpus=1), rejections=rejections)
    assert again.placement.plans[0].digest == first.placement.plans[0].digest
    moved = decide_on(scheduler, body, profile(), node("x", gpus=1), node("y", gpus=1), rejections=rejections)
    assert planned_nodes(moved) == {"y"}


def test_node_at_its_pod_limit_is_skipped(scheduler):
    body, full = ensemble(devices={"kinds": ["GPU"], "max": 1}), node("x", gpus=2)
    full["status"]["allocatable"]["pods"] = "1"
    spec = {"nodeName": "x", "containers": [{"name": "c"}]}
    theirs = make_object("Pod", "theirs", spec=spec, status={"phase": "Running"})
    assert planned_nodes(decide_on(scheduler, body, profile(), full)) == {"x"}
    crowded = decide_on(Scheduler(600 * 2**20, {}), body, profile(), full, theirs)
    assert not crowded.placement.plans
    assert planned_nodes(decide_on(Scheduler(600 * 2**20, {}), body, profile(), full, node("y"), theirs)) == {"y"}


def volume(zone, claim="models"):
    term = {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}
    affinity = {"required": {"nodeSelectorTerms": [term]}}
    spec = {"claimRef": {"namespace": "n", "name": claim}, "nodeAffinity": affinity}
    return make_object("PersistentVolume", "disk", spec=spec)


@pytest.mark.parametrize("claim", ["models", "cache"])
def test_placement_follows_volume_node_affinity(claim):
    """This applies to a model's volume and to the model cache."""
    nodes = [node(name) for name in ("x", "y")]
    for one in nodes:
        one["metadata"]["labels"] |= {"zone": one["metadata"]["name"]}
    model = {"uri": "pvc://models/a.onnx", "format": "ONNX", "sha256": DIGEST}
    body = ensemble(member={"model": model})
    for zone in ("x", "y"):
        later = Scheduler(600 * 2**20, {}, cache_claim="cache" if claim == "cache" else "")
        assert planned_nodes(decide_on(later, body, profile(), *nodes, volume(zone, claim))) == {zone}
    nowhere = decide_on(Scheduler(600 * 2**20, {}), body, profile(), *nodes, volume("z"))
    assert "2 VolumeElsewhere" in nowhere.shortage.message


def test_read_write_once_volume_pins_a_rollout_to_its_node(scheduler):
    model = {"uri": "pvc://models/a.onnx", "format": "ONNX", "sha256": DIGEST}
    claim = {"namespace": "n", "name": "models"}
    nodes = [node("x", gpus=1), node("y", gpus=1)]
    body = ensemble(member={"model": model})
    changed = ensemble(member={"model": model}, combination={"rule": "Median"})
    for modes, places in ((["ReadWriteMany"], {"x", "y"}), (["ReadWriteOnce"], {"x"})):
        disk = make_object("PersistentVolume", "disk", spec={"claimRef": claim, "accessModes": modes})
        later = Scheduler(600 * 2**20, {})
        served = ready(pods_of(later, decide_on(later, body, profile(), nodes[0], disk), body))
        assert planned_nodes(decide_on(later, changed, profile(), *nodes, disk, *served)) <= places
        assert places == {"x"} or planned_nodes(decide_on(later, changed, profile(), *nodes, disk, *served)) == {"y"}


def test_failed_surge_falls_back_to_the_serving_plan(scheduler):
    """The pods of a better plan miss the deadline or exceed a quota."""
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1, 8]} for n in "ab"]}
    body = ensemble(**spread)
    first = decide_on(scheduler, body, profile(), node("x", gpus=1))
    served = ready(pods_of(scheduler, first, body))
    better = decide_on(scheduler, body, profile(), node("x", gpus=1), node("y"), *served)
    assert planned_nodes(better) == {"y"}
    late = pods_of(scheduler, better, body)
    for pod in late:
        pod["metadata"]["creationTimestamp"] = "2026-01-01T01:00:00Z"
    nodes = [node("x", gpus=1), node("y")]
    assert planned_nodes(decide_on(scheduler, body, profile(), *nodes, *served, *late)) == {"y"}, "it has time"
    fault = NodeFault(None, "the pod missed its deadline", pods=frozenset(pod["metadata"]["uid"] for pod in late))
    causes = ({"node_faults": {("uid-digits", "y"): fault}}, {"rejected_surges": frozenset({"uid-digits"})})
    for cause, is_restarted in itertools.product(causes, (False, True)):
        later = Scheduler(600 * 2**20, {})
        if not is_restarted:
            assert planned_nodes(decide_on(later, body, profile(), *nodes, *served, *late)) == {"y"}
        for pods in ([*served, *late], served):
            again = decide_on(later, body, profile(), *nodes, *pods, **cause)
            assert again.placement.plans[0].digest == first.placement.plans[0].digest


def test_rollout_replaces_in_place_after_a_quota_error(scheduler):
    one = {"kinds": ["GPU"], "max": 1}
    body, changed = ensemble(devices=one), ensemble(devices=one, combination={"rule": "Median"})
    first = decide_on(scheduler, body, profile(), node())
    pods = ready(pods_of(scheduler, first, body))

    def slots(decision):
        return {(d.node, d.name) for d, _, _ in decision.placement.plans[0].cells}

    assert slots(decide_on(Scheduler(600 * 2**20, {}), changed, profile(), node(), *pods)) != slots(first)
    full = frozenset({"uid-digits"})
    assert slots(
        decide_on(Scheduler(600 * 2**20, {}), changed, profile(), node(), *pods, rejected_surges=full)
    ) == slots(first)


def test_rollout_does_not_move_from_gpu_to_cpu_by_default(scheduler):
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    known = (profile(), cheap)
    for choice, kinds in (({}, {A100}), ({"kinds": ["GPU", "CPU"]}, {"cpu-1"})):
        body = ensemble(devices=choice | {"max": 1})
        pods = ready(pods_of(scheduler, decide_on(Scheduler(600 * 2**20, {}), body, *known, node(gpus=1)), body))
        changed = ensemble(devices=choice | {"max": 1}, combination={"rule": "Median"})
        after = decide_on(Scheduler(600 * 2**20, {}), changed, *known, node(gpus=1), *pods)
        assert {d.type for d in after.placement.plans[0].devices} == kinds


def test_plan_respects_namespace_quota(scheduler):
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    body = ensemble(**spread)
    for used, devices in ((0, 2), (1, 1), (2, 0)):
        hard = {"requests.nvidia.com/gpu": "2"}
        quota = make_object("ResourceQuota", "q", spec={"hard": hard}, status={"used": dict.fromkeys(hard, str(used))})
        found = decide_on(Scheduler(600 * 2**20, {}), body, profile(), node(gpus=4), quota)
        assert sum(len(plan.devices) for plan in found.placement.plans.values()) == devices
    assert "quotas leave its namespace 0 GPUs" in found.shortage.message


def not_ready(body):
    return body | {"status": body["status"] | {"conditions": [{"type": "Ready", "status": "Unknown"}]}}


def terminating(pods):
    return [pod | {"metadata": pod["metadata"] | {"deletionTimestamp": "2026-01-01T00:05:00Z"}} for pod in pods]


def test_replica_evicted_from_an_unready_node_is_stranded_until_it_returns(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decide_on(scheduler, body, profile(), node("x"))
    pods = pods_of(scheduler, first, body)
    stays = decide_on(scheduler, body, profile(), not_ready(node("x", gpus=0)), node("y"), *pods)
    assert stays.placement.plans[0].digest == first.placement.plans[0].digest
    pods = terminating(pods)
    for _ in range(2):
        lost = decide_on(scheduler, body, profile(), not_ready(node("x")), *pods)
        assert not lost.placement.plans and lost.shortage.stranded == {0} and "NotReady" in lost.shortage.message
    back = decide_on(scheduler, body, profile(), node("x"), node("y"), *pods)
    assert back.placement.plans[0].digest == first.placement.plans[0].digest and not back.shortage.stranded
    moved = decide_on(scheduler, body, profile(), not_ready(node("x")), node("y"), *pods)
    assert moved.placement.plans[0].cells[0][0].node == "y" and not moved.shortage.stranded


def test_preempted_replica_is_not_stranded(scheduler):
    mine = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(scheduler, decide_on(scheduler, mine, profile(), node(gpus=1)), mine)
    urgent = ensemble("urgent", devices={"kinds": ["GPU"], "max": 1}, priority=5, preemption="LowerPriority")
    assert decide_on(scheduler, mine, urgent, profile(), node(gpus=1), *pods).placement.plans, "it is only nominated"
    pods = terminating(pods)
    for _ in range(2):
        preempted = decide_on(scheduler, mine, urgent, profile(), node(gpus=1), *pods)
        assert (
            preempted.shortage.preempted_by == "n/urgent"
            and preempted.shortage.message
            and not preempted.shortage.stranded
        )
    pods += pods_of(
        scheduler, decide_on(scheduler, mine, urgent, profile(), node(gpus=1), *pods, name="urgent"), urgent
    )
    restarted = decide_on(Scheduler(600 * 2**20, {}), mine, urgent, profile(), node(gpus=1), *pods)
    assert not restarted.placement.plans and not restarted.shortage.stranded
    fields = mine | {"status": {"preemptedBy": "n/urgent"}}
    later = Scheduler(600 * 2**20, {})
    assert decide_on(later, fields, urgent, profile(), node(gpus=1), *pods).shortage.preempted_by == "n/urgent"
    again = decide_on(later, fields, urgent, profile(), node(gpus=2), *pods)
    assert again.placement.plans and again.shortage.preempted_by is None
    lost = decide_on(later, fields, urgent, profile(), not_ready(node(gpus=2)), *pods)
    assert lost.shortage.message and lost.shortage.preempted_by is None, "what was said long ago does not count"
    back = decide_on(scheduler, mine, profile(), node(gpus=1))
    assert back.placement.plans and back.shortage.preempted_by is None


def test_scale_down_keeps_ready_replicas(scheduler):
    """Scaling down while replica 0 is unready keeps replica 1."""
    body = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=2)
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node()), body)
    serves = [pod for pod in ready(pods) if pod["metadata"]["labels"]["ensembles.dev/copy"] == "1"]
    starts = [pod for pod in pods if pod["metadata"]["labels"]["ensembles.dev/copy"] == "0"]
    one = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=1)
    for later in (scheduler, Scheduler(600 * 2**20, {})):
        assert decide_on(later, one, profile(), node(), *starts, *serves).placement.plans.keys() == {1}
        assert decide_on(later, one, profile(), node(), *serves).placement.plans.keys() == {1}
        assert decide_on(later, body, profile(), node(), *serves).placement.plans.keys() == {0, 1}


def test_invalid_static_inventory_freezes_the_ensemble(scheduler):
    static = {("n", "inventory"): {"nodes.yaml": "- name: [broken"}}
    state = cluster_state(ensemble(), profile(), node(), static_inventory=static)
    decision = scheduler(state, math.inf).ensembles["n", "digits"]

    assert decision.outcome is Outcome.FREEZE and "inventory" in decision.blocker.message


def test_lost_pod_is_replanned_with_the_last_valid_static_inventory(scheduler):
    def decide(text, *bodies):
        static = {("n", "inventory"): {"nodes.yaml": text}}
        state = cluster_state(ensemble(), profile(), node(), *bodies, static_inventory=static)
        return scheduler(state, math.inf).ensembles["n", "digits"]

    first = decide("[]")
    decision = decide("- name: [broken", stored_revision(ensemble(), first, 1))

    assert decision.outcome is Outcome.FALL_BACK and "inventory" in decision.blocker.message
    assert decision.placement.plans[0].digest == first.placement.plans[0].digest


def test_changed_gpu_reserve_keeps_running_plans(scheduler):
    """The GPU memory in the pod's annotation then differs from the inventory's."""
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decide_on(scheduler, body, profile(), node())
    again = decide_on(Scheduler(900 * 2**20, {}), body, profile(), node(), *pods_of(scheduler, first, body))

    assert again.outcome is Outcome.SERVE and again.placement.plans[0].digest == first.placement.plans[0].digest


def test_simulated_devices_need_no_node(scheduler):
    simulated = {"simulated": [{"type": A100, "count": 2, "memoryMib": 8192}]}
    decision = decide_on(scheduler, ensemble(devices=simulated, replicas=2), profile())

    assert set(decision.placement.plans) == {0, 1} and not decision.profiling.missing


def test_unchanged_state_returns_identical_plans(scheduler):
    bodies = (ensemble(), profile(), node())
    cold, first, second = (scheduler(cluster(*bodies), math.inf) for _ in range(3))

    assert (
        cold.ensembles["n", "digits"].placement.plans[0].digest
        == first.ensembles["n", "digits"].placement.plans[0].digest
    )
    assert (
        first == second
        and first.ensembles["n", "digits"].placement.plans[0] is second.ensembles["n", "digits"].placement.plans[0]
    )
    assert first.overview.devices == {(A100, "free"): 2}


def test_overview_counts_devices_of_managed_pods_as_used(scheduler):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(scheduler, decide_on(scheduler, body, profile(), node()), body)

    overview = scheduler(cluster(body, profile(), node(), *pods), math.inf).overview
    assert overview.devices == {(A100, "used"): 1, (A100, "free"): 1}
    assert json.loads(pods[0]["metadata"]["annotations"]["ensembles.dev/devices"])[0]["type"] == A100


def partitioned(name="digits", **spec):
    """Return an ensemble and profiles whose member fits an A100 only when partitioned with a CPU device."""
    member = {"partition": {"objective": "Memory", "latencyMs": 50}, "batchSizes": [1]}
    body = ensemble(name, member, devices={"kinds": ["GPU", "CPU"]}, **spec)
    profiles = []
    for kind, mib, second in ((A100, 50_000, 0), ("cpu-1", 500_000, 0), (f"{A100}:cpu-1", 9_000, 2_000)):
        found = profile(kind=kind)
        point = {"batchSize": 1, "seconds": 0.01, "memoryMib": mib}
        found["spec"]["points"] = [point | ({"secondMemoryMib": second} if second else {})]
        found["metadata"] |= {"name": f"on-{kind.lower().replace(':', '-')}"}
        profiles.append(found)
    return body, *profiles


def test_partitioned_member_gets_a_gpu_and_a_cpu_device(scheduler):
    body, *profiles = partitioned()
    decision = decide_on(scheduler, body, *profiles, node())
    (pod,) = pods_of(scheduler, decision, body)

    devices = json.loads(pod["metadata"]["annotations"]["ensembles.dev/devices"])
    assert [(d["kind"], d["type"]) for d in devices] == [("CPU", "cpu-1"), ("GPU", A100)]
    (container,) = pod["spec"]["containers"]
    requests = container["resources"]["requests"]
    assert (requests["cpu"], requests["nvidia.com/gpu"]) == ("2", "1"), "a core beside the GPU, and the partition's"
    assert container["resources"]["limits"]["cpu"] == "2", "so that they are its own"


def test_pair_is_profiled_on_one_node(scheduler):
    body, gpu, cores, _ = partitioned()
    decision = decide_on(scheduler, body, gpu, cores, node("bare", gpus=0), node())

    (missing,) = decision.profiling.missing
    assert (
        missing.key == (DIGEST, f"{A100}:cpu-1", "FP32", MEMORY) and decision.blocker.message == "waiting for profiles"
    )
    assert (missing.device.type, missing.second.type) == (A100, "cpu-1")
    assert missing.device.node == missing.second.node == "node"


def test_other_partition_objective_needs_a_new_profile(scheduler):
    """A pair profiled for latency is profiled again, under another name, after the objective changes."""
    body, gpu, cores, pair = partitioned()
    pair["spec"]["partition"] = {"objective": "Latency"}
    (missing,) = decide_on(scheduler, body, gpu, cores, pair, node()).profiling.missing
    assert missing.key[-1] == MEMORY
    quick = Partition(objective=PartitionObjective.LATENCY)
    assert (
        make_profiling_name(missing.key)
        != make_profiling_name((*missing.key[:3], quick))
        != make_profiling_name((*missing.key[:3], None))
    )

    pair["spec"]["partition"] = {"objective": "Memory", "latencyMs": 50}
    assert not decide_on(scheduler, body, gpu, cores, pair, node()).profiling.missing


def test_measured_pair_without_objective_is_profiled_again(scheduler):
    """A hand-written pair profile applies to any objective."""
    body, gpu, cores, pair = partitioned()
    assert not decide_on(scheduler, body, gpu, cores, pair, node()).profiling.missing
    pair["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "ensemble-operator"}
    (missing,) = decide_on(scheduler, body, gpu, cores, pair, node()).profiling.missing
    assert missing.key[-1] == MEMORY


def test_unavailable_pair_does_not_block_planning(scheduler):
    """No pair is needed without a spare core, without a free GPU, or for an unpartitioned member."""
    body, gpu, cores, _ = partitioned()
    full = node()
    full["status"]["allocatable"]["cpu"] = "1"
    assert not decide_on(scheduler, body, gpu, cores, full, node("bare", gpus=0)).profiling.missing
    whole = ensemble("digits", {"batchSizes": [1]}, devices={"kinds": ["GPU", "CPU"]})
    assert not decide_on(scheduler, whole, gpu, cores, node()).profiling.missing
    other = ensemble("other")
    taken = pods_of(scheduler, decide_on(scheduler, other, profile(), node(gpus=1), name="other"), other)
    assert not decide_on(scheduler, body, other, profile(), gpu, cores, node(gpus=1), *taken).profiling.missing


def test_pair_being_profiled_blocks_planning(scheduler):
    body, gpu, cores, _ = partitioned()
    first = decide_on(scheduler, body, gpu, cores, node(gpus=1))
    document = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    (missing,) = first.profiling.missing
    made = build_profiling_objects(
        document, body["metadata"]["uid"], document.spec.members[0], missing.device, IMAGES, second=missing.second,
        digest=DIGEST,
    )  # fmt: skip
    pod = made[-1]
    pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"]
    pod |= {"spec": pod["spec"] | {"nodeName": "node"}, "status": {"phase": "Running"}}
    again = decide_on(scheduler, body, gpu, cores, node(gpus=1), pod)
    assert (
        again.blocker.message == "waiting for profiles"
        and again.profiling.missing[0].measuring
        and not again.placement.plans
    )


def test_two_cpu_devices_form_a_pair_without_gpus(scheduler):
    body = ensemble("digits", {"partition": {"objective": "Latency"}, "batchSizes": [1]}, devices={"kinds": ["CPU"]})
    (missing,) = decide_on(scheduler, body, profile(kind="cpu-1"), node("bare", gpus=0)).profiling.missing
    assert missing.key[1] == "cpu-1:cpu-1" and missing.device.name != missing.second.name


def test_runtime_config_names_the_second_device(scheduler):
    from ensemble_operator.api.ensemble import InferenceEnsemble
    from ensemble_runtime.config import RuntimeConfig

    body, *profiles = partitioned()
    decision = decide_on(scheduler, body, *profiles, node())
    document = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    config_map, *_ = build_replica_objects(
        document, "uid", 0, decision.placement.plans[0], decision.rollout.digests, IMAGES
    )
    config = RuntimeConfig.model_validate_json(config_map["data"]["config.json"])

    (cell,) = config.cells
    slots = {slot.name: slot for slot in config.devices}
    assert (slots[cell.device].type, slots[cell.second_device].type) == (A100, "cpu-1")
    assert slots[cell.second_device].memory_bytes == 2_000 * 2**20


def test_partitioned_ensemble_keeps_its_cpu_device_after_restart(scheduler):
    body, *profiles = partitioned()
    objects = node() | {"status": node()["status"]}
    objects["status"]["allocatable"]["cpu"] = "3"
    first = decide_on(scheduler, body, *profiles, objects)
    pods = pods_of(scheduler, first, body)
    other = ensemble("other", {"model": MODEL | {"sha256": "b" * 64}}, devices={"kinds": ["CPU"]}, replicas=3)
    cheap = profile(kind="cpu-1", digest="b" * 64)
    fresh = Scheduler(600 * 2**20, {})
    decisions = fresh(cluster(body, other, *profiles, cheap, objects, *pods), math.inf)

    assert decisions.ensembles["n", "digits"].placement.plans[0].digest == first.placement.plans[0].digest
    held = {d.name for d in first.placement.plans[0].devices}
    others = [{d.name for d in plan.devices} for plan in decisions.ensembles["n", "other"].placement.plans.values()]
    assert others and not any(held & names for names in others)


def test_partition_does_not_span_nodes(scheduler):
    body, *profiles = partitioned()
    full = node("gpus")
    full["status"]["allocatable"]["cpu"] = "0"
    decision = decide_on(scheduler, body, *profiles, full, node("cores", gpus=0))

    assert not decision.placement.plans
    assert decision.shortage.message


def cascade_ensemble(**cascade):
    """Return a cascade of four equal members, the last in its own stage, and their profiles."""
    digests = [letter * 64 for letter in "abcd"]
    members = [
        {"name": f"m{i}", "model": MODEL | {"sha256": digest}, "batchSizes": [8]} for i, digest in enumerate(digests)
    ]
    rule = {"cascade": {"sameAnswer": "Always", "stages": [["m0", "m1", "m2"], ["m3"]]} | cascade}
    known = [profile(digest=digest) for digest in digests]
    for i, one in enumerate(known):
        one["metadata"]["name"] = f"p{i}"
    return ensemble(members=members, combination=rule), known


def test_cascade_is_replanned_when_stage_ratios_drift(scheduler):
    body, known = cascade_ensemble()
    objects = [*known, node(gpus=8)]
    first = decide_on(scheduler, body, *objects)
    objects += pods_of(scheduler, first, body)
    before = {d.name for d in first.placement.plans[0].devices}
    assert (
        len(before) == 4
        and decide_on(scheduler, body, *objects).placement.plans[0].digest == first.placement.plans[0].digest
    )

    assert {
        d.name for d in decide_on(scheduler, body, *objects, reached=(1.0, 0.9)).placement.plans[0].devices
    } == before
    fresh = decide_on(scheduler, body, *objects, reached=(1.0, 0.05))
    assert {d.name for d in fresh.placement.plans[0].devices}.isdisjoint(before), "beside what serves"
    assert fresh.placement.plans[0].rate > 1.2 * first.placement.plans[0].rate

    # A restarted operator reads the planned ratios from the pods.
    objects = [*known, node(gpus=8), *pods_of(scheduler, fresh, body)]
    for operator in (scheduler, Scheduler(600 * 2**20, {})):
        for seen in ((), (1.0, 0.055)):
            settled = decide_on(operator, body, *objects, reached=seen)
            assert settled.placement.plans[0].digest == fresh.placement.plans[0].digest


def test_ratios_of_other_stages_are_ignored(scheduler):
    body, known = cascade_ensemble(reached=[1, 0.05])
    stated = decide_on(scheduler, body, *known, node(gpus=4))
    assert (
        decide_on(Scheduler(600 * 2**20, {}), body, *known, node(gpus=4), reached=(1, 0.9, 0.8)).placement.plans
        == stated.placement.plans
    )
