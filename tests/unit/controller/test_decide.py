import json
import time

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.profiles import profiling_pod_name
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import RolloutFailure, build_controller_revision, hash_desired_spec
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import Partition, PartitionObjective
from support.sample_objects import cluster_state

A100 = "NVIDIA-A100-SXM4-40GB"
DIGEST = "a" * 64
MEMORY = Partition(objective=PartitionObjective.MEMORY, latency_ms=50)
MODEL = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": DIGEST}
IMAGES = PodSettings("runtime:onnx", "runtime:full")


def stamped(kind, name, uid=None, **rest):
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
    return stamped("InferenceEnsemble", name, spec=whole | spec)


def profile(uri=None, digest=DIGEST, kind=A100):
    points = [{"batchSize": size, "seconds": 0.01, "memoryMib": 1024} for size in (1, 8)]
    body = stamped("ModelProfile", "a", spec={"model": {"sha256": digest}, "deviceType": kind, "points": points})
    body["apiVersion"] = "ensembles.dev/v1alpha1"
    if uri:
        body["metadata"]["annotations"] = {"ensembles.dev/uri": uri}
    return body


def small(name):
    """A node with two cores."""
    body = node(name, gpus=0)
    body["metadata"]["labels"] |= {"at": name}
    body["status"]["allocatable"] |= {"cpu": "2"}
    return body


def node(name="node", gpus=2):
    labels = {"nvidia.com/gpu.product": A100, "nvidia.com/gpu.memory": "40960", "nvidia.com/gpu.count": str(gpus)}
    body = stamped("Node", name)
    body["metadata"] |= {"labels": labels}
    allocatable = {"cpu": "32", "memory": "128Gi", "nvidia.com/gpu": str(gpus)}
    return body | {"status": {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]}}


def cluster(*bodies, given_up=None, refused=None, reached=()):
    ratios = {"uid-digits": reached} if reached else {}
    return cluster_state(*bodies, profiling_failures=given_up or {}, rejections=refused or {}, reached=ratios)


def decided(decider, *bodies, name="digits", **rest):
    return decider(cluster(*bodies, **rest), time.monotonic() + 20).ensembles["n", name]


@pytest.fixture
def decider():
    return Scheduler(600 * 2**20, {})


def pods_of(decider, decision, body):
    """The pods that come of a decision, as the API server would have them."""
    document = parse_record(ENSEMBLES, body).manifest()
    made = []
    for replica, plan in decision.plans.items():
        for one in build_replica_objects(
            InferenceEnsemble.model_validate(document), body["metadata"]["uid"], replica, plan, decision.digests, IMAGES
        ):
            if one["kind"] == "Pod":
                one["metadata"] |= stamped("Pod", one["metadata"]["name"])["metadata"] | {
                    "uid": one["metadata"]["name"]
                }
                one["spec"] |= {"nodeName": plan.cells[0][0].node}
                made.append(one | {"status": {"phase": "Running"}})
    return made


def test_what_is_known_is_planned(decider):
    decision = decided(decider, ensemble(), profile(), node())

    assert decision.plans[0].cells and not decision.missing and decision.waiting is None


def test_who_waits_is_told_what_there_is(decider):
    decision = decided(decider, ensemble(member={"batchSizes": [1]}, replicas=3), profile(), node())

    assert decision.waiting is not None
    assert decision.supply.devices == 2 and decision.supply.sources == ("Labels",)


def test_a_new_ensemble_changes_no_decision_about_those_that_serve(decider):
    there = [profile(), node(gpus=4)]
    digits = ensemble()
    decision = decided(decider, digits, *there)
    there += pods_of(decider, decision, digits)
    before = decided(decider, digits, *there)

    more = ensemble("more")
    there += pods_of(decider, decided(decider, digits, more, *there, name="more"), more)

    assert decided(decider, digits, more, *there) == before
    assert {d.name for d in before.plans[0].devices}.isdisjoint(
        d.name for d in decided(decider, digits, more, *there, name="more").plans[0].devices
    )


def test_a_faulty_spec_freezes_what_runs(decider):
    decision = decided(decider, ensemble(member={"weight": -1}), profile(), node())

    assert decision.frozen and "spec.members[0].weight" in decision.spec_error


def test_without_a_profile_a_free_device_is_named_to_measure_on(decider):
    decision = decided(decider, ensemble(), node())

    (missing,) = decision.missing
    assert missing.key == (DIGEST, A100, "FP32", None) and missing.device.node == "node"
    assert decision.frozen and not decision.plans


def test_cores_to_measure_on_are_those_of_a_node_that_has_some_left(decider):
    own = {"devices": {"kinds": ["CPU"], "max": 1}, "placement": {"nodeSelector": {"at": "first"}}}
    taken = ensemble("taken", replicas=2, **own)
    body = ensemble(member={"model": {**MODEL, "sha256": "b" * 64}}, devices={"kinds": ["CPU"], "max": 1})
    first, second = small("first"), small("second")
    known = profile(kind="cpu-1")
    pods = pods_of(decider, decided(decider, taken, known, first, second, name="taken"), taken)

    (missing,) = decided(decider, taken, body, known, first, second, *pods).missing
    assert missing.device.node == "second"
    (must_stop,) = decided(decider, taken, body, known, first, *pods).missing
    assert must_stop.device.node == "first"  # the scheduler has the last word


def test_what_folds_cost_is_measured_beside_what_runs_one_at_a_time(decider):
    """Of profiles that an operator without folds has measured; nobody waits for it."""
    digests = {name: letter * 64 for name, letter in (("a", "a"), ("b", "b"))}
    members = [{"name": n, "model": {**MODEL, "sha256": d}, "batchSizes": [1, 8]} for n, d in digests.items()]
    body = ensemble(members=members, devices={"kinds": ["CPU"]})

    def old(name, **spec):
        found = profile(digest=digests[name], kind="cpu-1")
        found["metadata"] |= {"name": name, "labels": {"app.kubernetes.io/managed-by": "ensemble-operator"}}
        found["spec"] |= {"points": [{"batchSize": 1, "seconds": 1e-4, "memoryMib": 9}], **spec}
        return found

    there = [body, old("a"), old("b"), node()]
    decision = decided(decider, *there)
    assert decision.plans and not decision.missing and decision.waiting is None
    first, second = decision.background
    assert first.device.type == "cpu-1" and second.device is None
    assert [point.batch_size for point in first.known] == [1]
    assert decision.background[0].device not in decision.plans[0].devices

    rests = decided(decider, *there, given_up={("n", first.pod): "ImagePullBackOff"}).background
    assert [one.device is not None for one in rests] == [False, True]
    known = decided(decider, body, old("a", architecture="1" * 16), old("b", architecture="1" * 16), node())
    assert known.background == ()
    written = old("a")
    del written["metadata"]["labels"]
    assert [one.member for one in decided(decider, body, written, old("b"), node()).background] == ["b"]


def test_what_was_given_up_is_not_waited_for(decider):
    (missing,) = decided(decider, ensemble(), node()).missing
    told = {("n", missing.pod): "no such file"}
    decision = decided(decider, ensemble(), node(), given_up=told)

    assert decision.missing[0].last_error == "no such file" and "no profile of 'a'" in decision.waiting


def test_a_member_without_a_digest_has_that_of_what_was_measured_at_its_address(decider):
    model = {"uri": "https://m/a.onnx", "format": "ONNX"}
    unknown = decided(decider, ensemble(member={"model": model}), profile(), node())
    known = decided(decider, ensemble(member={"model": model}), profile("https://m/a.onnx"), node())

    assert unknown.missing[0].key[0] == "https://m/a.onnx" and "is not known yet" in unknown.waiting
    assert known.digests == {"a": DIGEST} and known.plans


def test_a_new_operator_decides_as_the_pods_are(decider):
    body = ensemble(replicas=2)
    first = decided(decider, body, profile(), node("x"), node("y"))
    pods = pods_of(decider, first, body)
    again = decided(Scheduler(600 * 2**20, {}), body, profile(), node("x"), node("y"), node("w", 8), *pods)

    assert {i: p.digest for i, p in again.plans.items()} == {i: p.digest for i, p in first.plans.items()}


def test_a_new_revision_is_planned_beside_the_old_where_there_is_room_and_on_its_devices_where_there_is_none(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decided(decider, body, profile(), node(gpus=1))
    pods = pods_of(decider, first, body)
    changed = ensemble(devices={"kinds": ["GPU"], "max": 1}, combination={"rule": "Median"})

    def slots(decision):
        return {(d.node, d.name) for d, _, _ in decision.plans[0].cells}

    beside = decided(Scheduler(600 * 2**20, {}), changed, profile(), node(gpus=2), *pods)
    instead = decided(Scheduler(600 * 2**20, {}), changed, profile(), node(gpus=1), *pods)

    assert not slots(beside) & slots(first)
    assert slots(instead) == slots(first)


@pytest.fixture(params=["rolling", "recreated"])
def cordoned(request, decider):
    """What an ensemble on a cordoned node is, its pods there, and the nodes: one of them open."""
    strategy = {"rolling": "RollingUpdate", "recreated": "Recreate"}[request.param]
    rest = {"devices": {"kinds": ["GPU"], "max": 1}, "rollout": {"strategy": strategy}}
    body = ensemble(**rest)
    pods = pods_of(decider, decided(decider, body, profile(), node("shut", 1)), body)
    nodes = [node("shut", 1) | {"spec": {"unschedulable": True}}, node("open", 1)]
    return rest, pods, nodes


def homes(decision):
    return {d.node for d, _, _ in decision.plans[0].cells}


def test_what_runs_on_a_cordoned_node_stays_there(decider, cordoned):
    rest, pods, nodes = cordoned
    assert homes(decided(decider, ensemble(**rest), profile(), *nodes, *pods)) == {"shut"}


def test_after_an_edit_nothing_starts_on_a_cordoned_node(decider, cordoned):
    rest, pods, nodes = cordoned
    changed = ensemble(**rest, combination={"rule": "Median"})
    assert homes(decided(decider, changed, profile(), *nodes, *pods)) == {"open"}
    alone = decided(Scheduler(600 * 2**20, {}), changed, profile(), nodes[0], *pods)
    assert alone.frozen and not alone.plans


@pytest.mark.parametrize("state", ["evicted", "unscheduled"])
def test_a_copy_without_its_pod_leaves_a_cordoned_node(decider, cordoned, state):
    rest, pods, nodes = cordoned
    for pod in pods:
        pod["spec"].pop("nodeName")
    left = pods if state == "unscheduled" else []
    assert homes(decided(decider, ensemble(**rest), profile(), *nodes, *left)) == {"open"}


def test_a_new_revision_that_fits_nowhere_leaves_what_runs(decider):
    body = ensemble()
    pods = pods_of(decider, decided(decider, body, profile(), node()), body)
    large = profile(digest="b" * 64)
    large["metadata"]["name"] = "b"
    large["spec"]["points"] = [{"batchSize": 1, "seconds": 0.01, "memoryMib": 90_000}]
    other = {"model": {"uri": "https://m/b.onnx", "format": "ONNX", "sha256": "b" * 64}, "batchSizes": [1]}
    decision = decided(decider, ensemble(member=other), profile(), large, node(), *pods)

    assert decision.frozen and not decision.plans and decision.waiting


def spec_of(body):
    return InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest()).spec


def kept(body, decision, ordinal, served=True, failure=None):
    """The ControllerRevision that keeps what a body asks for."""
    owner = Owner("digits", "n", "uid-digits")
    told = {"served": served, "failure": failure, "accelerated": decision.accelerated}
    made = build_controller_revision(owner, spec_of(body), decision.digests, ordinal, **told)
    made["metadata"] |= stamped("ControllerRevision", made["metadata"]["name"])["metadata"]
    return made


def test_what_was_given_up_is_not_planned_but_what_served_before_as_it_runs(decider):
    before, after = ensemble(devices={"kinds": ["GPU"], "max": 1}), ensemble(member={"weight": 2.0}, replicas=2)
    first = decided(decider, before, profile(), node())
    failed = RolloutFailure(hash_desired_spec(spec_of(after)), "pod x was not ready")
    history = [kept(before, first, 1), kept(after, first, 2, served=False, failure=failed)]
    pods = pods_of(decider, first, before)

    for later in (decider, Scheduler(600 * 2**20, {})):
        back = decided(later, after, profile(), node(), *history, *pods)
        assert back.rollback.message == "pod x was not ready" and back.revision == first.revision
        assert back.plans[0].digest == first.plans[0].digest
        assert set(back.plans) == {0, 1}, "copies follow what is asked for now"

    tried = decided(decider, ensemble(member={"weight": 3.0}), profile(), node(), *history, *pods)
    assert tried.rollback is None and tried.revision not in (first.revision, back.revision)


def test_what_is_ready_counts_for_more_than_what_is_new_when_it_goes_back(decider):
    """The same revision with another plan: only its devices tell the editions apart."""
    before = ensemble(devices={"kinds": ["GPU"], "max": 1})
    after = ensemble(devices={"kinds": ["GPU"], "max": 1}, objective={"goal": "FewestDevices", "rate": 1})
    first = decided(decider, before, profile(), node("x", 1))
    failed = RolloutFailure(hash_desired_spec(spec_of(after)), "late")
    history = [kept(before, first, 1), kept(after, first, 2, served=False, failure=failed)]
    (old,) = pods_of(decider, first, before)
    (new,) = pods_of(decider, decided(Scheduler(600 * 2**20, {}), before, profile(), node("y", 1)), before)
    old["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    new["metadata"]["creationTimestamp"] = "2026-01-01T01:00:00Z"

    back = decided(Scheduler(600 * 2**20, {}), after, profile(), node("x", 1), node("y", 1), *history, old, new)
    assert {d.node for d, _, _ in back.plans[0].cells} == {"x"}


def test_suspended_it_holds_nothing_and_another_gets_its_devices(decider):
    mine = ensemble(devices={"kinds": ["GPU"], "max": 1})
    other = ensemble("other", devices={"kinds": ["GPU"], "max": 1})
    decided(decider, mine, profile(), node(gpus=1))
    asleep = ensemble(devices={"kinds": ["GPU"], "max": 1}, suspend=True)

    assert decided(decider, asleep, other, profile(), node(gpus=1)).suspended
    assert decided(decider, asleep, other, profile(), node(gpus=1), name="other").plans


def test_the_copy_whose_gpu_broke_moves_and_the_other_stays(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=2)
    first = decided(decider, body, profile(), node(gpus=2))
    pods = pods_of(decider, first, body)
    assert [d.name for plan in first.plans.values() for d, _, _ in plan.cells] == ["gpu0", "gpu1"]
    health = {"name": "nvidia.com/gpu", "resources": [{"resourceID": "GPU-a", "health": "Unhealthy"}]}
    pods[0]["status"]["containerStatuses"] = [{"name": "runtime", "allocatedResourcesStatus": [health]}]
    for later in (decider, Scheduler(600 * 2**20, {})):
        again = decided(later, body, profile(), node(gpus=1), node("spare", gpus=1), *pods)
        assert [(d.node, d.name) for plan in again.plans.values() for d, _, _ in plan.cells] == [
            ("spare", "gpu0"),
            ("node", "gpu1"),
        ]


def ready(pods):
    """The pods, each ready."""
    conditions = [{"type": "Ready", "status": "True"}]
    return [pod | {"status": {"phase": "Running", "conditions": conditions}} for pod in pods]


def bare(name="node"):
    """A node while its device plugin and feature discovery start anew."""
    body = node(name, gpus=0)
    body["metadata"]["labels"] = {}
    return body


CHOICES = [{}, {"kinds": ["GPU"]}, {"kinds": ["GPU", "CPU"]}]


@pytest.mark.parametrize("choice", CHOICES, ids=["default", "gpus", "both"])
def test_devices_that_vanish_for_a_moment_move_nothing_and_are_not_reassigned(decider, choice):
    selector = {"placement": {"nodeSelector": {"nvidia.com/gpu.product": A100}}}
    body = ensemble(devices=choice | {"max": 1}, **selector)
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    first = decided(decider, body, profile(), cheap, node(gpus=2))
    pods = ready(pods_of(decider, first, body))
    other = ensemble("other", devices={"kinds": ["GPU"], "max": 1})
    for later in (decider, Scheduler(600 * 2**20, {})):
        for there in (bare(), node(gpus=0), node(gpus=2)):
            state = cluster(body, other, profile(), cheap, there, node("spare", gpus=1), *pods)
            found = later(state, time.monotonic() + 20)
            assert found.ensembles["n", "digits"].plans[0].digest == first.plans[0].digest
            assert not found.ensembles["n", "digits"].stranded and not found.ensembles["n", "digits"].frozen
            assert ("node", "gpu0") not in {(d.node, d.name) for d in found.ensembles["n", "other"].plans[0].devices}


def test_a_pod_that_fails_while_its_gpus_are_away_is_not_taken_at_its_word(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(decider, decided(decider, body, profile(), node(gpus=1)), body)
    crashed = {"name": "runtime", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    for pod in pods:
        pod["status"]["containerStatuses"] = [crashed]
    assert homes(decided(decider, body, profile(), node(gpus=0), node("spare", gpus=1), *pods)) == {"spare"}


def test_what_lost_its_gpus_waits_for_gpus_and_goes_to_cores_only_where_they_were_asked_for(decider):
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    cheap["spec"]["points"] = [{"batchSize": 1, "seconds": 0.1, "memoryMib": 1024}]
    for choice in ({}, {"kinds": ["GPU", "CPU"]}):
        body, later = ensemble(devices=choice | {"max": 1}), Scheduler(600 * 2**20, {})
        known = (profile(), cheap)
        pods = ready(pods_of(later, decided(later, body, *known, node("x", gpus=1)), body))
        cores = node("y", gpus=0)
        for left in ([*pods], []):  # whether or not its pods are still there, and the node
            lost = decided(later, body, *known, *([away(node("x", gpus=1))] if left else []), cores, *left)
            if choice:
                assert {d.type for d in lost.plans[0].devices} == {"cpu-1"}
                break
            assert not lost.plans and "names CPU" in lost.waiting
        pods = ready(pods_of(later, lost, body)) if choice else []
        back = decided(later, body, *known, cores, node("z", gpus=1), *pods)
        assert {d.type for d in back.plans[0].devices} == {A100}


@pytest.mark.parametrize("there", [bare(), node(gpus=0)], ids=["no labels", "no GPUs"])
def test_a_new_operator_that_finds_neither_gpus_nor_pods_waits_for_gpus(decider, there):
    """The device plugin starts anew while the pods are being made anew, and so does the operator."""
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    body, known = ensemble(devices={"max": 1}), (profile(), cheap)
    first = decided(decider, body, *known, node())
    history = kept(body, first, 1)
    edited = ensemble(devices={"max": 1}, combination={"rule": "Median"})
    bound = ensemble(member={"deviceKinds": ["CPU"]}, devices={"max": 1})
    for asked in (body, edited):
        later = Scheduler(600 * 2**20, {})
        lost = decided(later, asked, *known, there, history)
        assert not lost.plans and "names CPU" in lost.waiting
        back = decided(later, asked, *known, node(), history)
        assert {d.type for d in back.plans[0].devices} == {A100}
    free = decided(Scheduler(600 * 2**20, {}), bound, *known, there, history)
    assert {d.type for d in free.plans[0].devices} == {"cpu-1"}, "it was asked for"
    never = decided(Scheduler(600 * 2**20, {}), body, *known, there)
    assert {d.type for d in never.plans[0].devices} == {"cpu-1"}, "it never ran on one"


def on_cores(name="digits", **spec):
    return ensemble(name, devices={"kinds": ["CPU"], "max": 2}, **spec)


def with_proxy(pods):
    """The pods as a mesh has them: with a container more that wants a tenth of a core."""
    proxy = {"name": "proxy", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}
    return [pod | {"spec": pod["spec"] | {"containers": [*pod["spec"]["containers"], proxy]}} for pod in pods]


def cores_of(decision):
    return [d.node for plan in decision.plans.values() for d in plan.devices]


def test_a_proxy_in_one_pod_counts_for_what_others_are_planned_on(decider):
    """Two cores are left for others on a node of four, less the proxy's tenth: that is one."""
    four = small("node")
    four["status"]["allocatable"]["cpu"] = "4"
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    meshed, other = on_cores("meshed", **spread), on_cores("other", **spread)
    first = decided(decider, meshed, profile(kind="cpu-1"), four, name="meshed")
    assert len(cores_of(first)) == 2
    pods = pods_of(decider, first, meshed)
    for found, left in ((pods, 2), (with_proxy(pods), 1)):
        later = decided(Scheduler(600 * 2**20, {}), meshed, other, profile(kind="cpu-1"), four, *found, name="other")
        assert len(cores_of(later)) == left


def test_cores_that_a_manifest_asks_for_besides_its_devices_are_no_others(decider):
    eight = small("node")
    eight["status"]["allocatable"]["cpu"] = "8"
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    greedy, other = on_cores("greedy", **spread), on_cores("other", **spread)
    pods = pods_of(decider, decided(decider, greedy, profile(kind="cpu-1"), eight, name="greedy"), greedy)
    pods[0]["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "7"
    later = decided(Scheduler(600 * 2**20, {}), greedy, other, profile(kind="cpu-1"), eight, *pods, name="other")
    assert len(cores_of(later)) == 1


def test_a_pod_that_its_node_does_not_take_is_planned_elsewhere_or_with_less_of_it(decider):
    """Both cores of a node are free, but the pod has a proxy besides."""
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    body, known = on_cores(**spread), profile(kind="cpu-1")
    first = decided(decider, body, known, small("x"))
    assert cores_of(first) == ["x", "x"]
    pods = with_proxy(pods_of(decider, first, body))
    for pod in pods:
        del pod["spec"]["nodeName"]
        pod["status"] = {"phase": "Pending"}
    refused = {("uid-digits", "x"): "Unschedulable: Insufficient cpu"}
    less = decided(decider, body, known, small("x"), *pods, refused=refused)
    assert cores_of(less) == ["x"]
    assert cores_of(decided(decider, body, known, small("x"), refused=refused)) == ["x"], "it is not forgotten at once"
    wide = small("y")
    wide["status"]["allocatable"]["cpu"] = "8"
    assert cores_of(decided(decider, body, known, small("x"), wide, *pods, refused=refused)) == ["y", "y"]


def test_a_copy_that_no_other_node_has_room_for_waits_where_it_is(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decided(decider, body, profile(), node("x", gpus=1))
    refused = {("uid-digits", "x"): "TopologyAffinityError"}
    again = decided(decider, body, profile(), node("x", gpus=1), refused=refused)
    assert again.plans[0].digest == first.plans[0].digest
    moved = decided(decider, body, profile(), node("x", gpus=1), node("y", gpus=1), refused=refused)
    assert homes(moved) == {"y"}


def test_a_node_that_takes_no_more_pods_gets_none(decider):
    body, full = ensemble(devices={"kinds": ["GPU"], "max": 1}), node("x", gpus=2)
    full["status"]["allocatable"]["pods"] = "1"
    spec = {"nodeName": "x", "containers": [{"name": "c"}]}
    theirs = stamped("Pod", "theirs", spec=spec, status={"phase": "Running"})
    assert homes(decided(decider, body, profile(), full)) == {"x"}
    must_stop = decided(Scheduler(600 * 2**20, {}), body, profile(), full, theirs)
    assert not must_stop.plans
    assert homes(decided(Scheduler(600 * 2**20, {}), body, profile(), full, node("y"), theirs)) == {"y"}


def volume(zone, claim="models"):
    term = {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}
    affinity = {"required": {"nodeSelectorTerms": [term]}}
    spec = {"claimRef": {"namespace": "n", "name": claim}, "nodeAffinity": affinity}
    return stamped("PersistentVolume", "disk", spec=spec)


@pytest.mark.parametrize("claim", ["models", "cache"])
def test_a_pod_goes_where_its_volume_is(claim):
    """Be it that of a model, or the model cache."""
    nodes = [node(name) for name in ("x", "y")]
    for one in nodes:
        one["metadata"]["labels"] |= {"zone": one["metadata"]["name"]}
    model = {"uri": "pvc://models/a.onnx", "format": "ONNX", "sha256": DIGEST}
    body = ensemble(member={"model": model})
    for zone in ("x", "y"):
        later = Scheduler(600 * 2**20, {}, cache_claim="cache" if claim == "cache" else "")
        assert homes(decided(later, body, profile(), *nodes, volume(zone, claim))) == {zone}
    nowhere = decided(Scheduler(600 * 2**20, {}), body, profile(), *nodes, volume("z"))
    assert "2 VolumeElsewhere" in nowhere.waiting


def test_a_disk_that_one_node_has_at_a_time_keeps_an_edit_where_the_disk_is(decider):
    model = {"uri": "pvc://models/a.onnx", "format": "ONNX", "sha256": DIGEST}
    claim = {"namespace": "n", "name": "models"}
    nodes = [node("x", gpus=1), node("y", gpus=1)]
    body = ensemble(member={"model": model})
    changed = ensemble(member={"model": model}, combination={"rule": "Median"})
    for modes, places in ((["ReadWriteMany"], {"x", "y"}), (["ReadWriteOnce"], {"x"})):
        disk = stamped("PersistentVolume", "disk", spec={"claimRef": claim, "accessModes": modes})
        later = Scheduler(600 * 2**20, {})
        served = ready(pods_of(later, decided(later, body, profile(), nodes[0], disk), body))
        assert homes(decided(later, changed, profile(), *nodes, disk, *served)) <= places
        assert places == {"x"} or homes(decided(later, changed, profile(), *nodes, disk, *served)) == {"y"}


def test_what_does_not_come_up_beside_what_serves_is_let_go_of(decider):
    """A better plan, as long as its pods are not ready in time, or a quota does not permit them."""
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1, 8]} for n in "ab"]}
    body = ensemble(**spread)
    first = decided(decider, body, profile(), node("x", gpus=1))
    served = ready(pods_of(decider, first, body))
    better = decided(decider, body, profile(), node("x", gpus=1), node("y"), *served)
    assert homes(better) == {"y"}
    late = pods_of(decider, better, body)
    for pod in late:
        pod["metadata"]["creationTimestamp"] = "2026-01-01T01:00:00Z"
    nodes = [node("x", gpus=1), node("y")]
    assert homes(decided(decider, body, profile(), *nodes, *served, *late)) == {"y"}, "it has time"
    failed = {("uid-digits", ""): "pod y was not ready within 900 s"}
    for later in (decider, Scheduler(600 * 2**20, {})):
        for pods in ([*served, *late], served):
            again = decided(later, body, profile(), *nodes, *pods, refused=failed)
            assert again.plans[0].digest == first.plans[0].digest


def test_an_edit_that_a_quota_permits_no_pods_for_takes_the_place_of_what_runs(decider):
    one = {"kinds": ["GPU"], "max": 1}
    body, changed = ensemble(devices=one), ensemble(devices=one, combination={"rule": "Median"})
    first = decided(decider, body, profile(), node())
    pods = ready(pods_of(decider, first, body))

    def slots(decision):
        return {(d.node, d.name) for d, _, _ in decision.plans[0].cells}

    assert slots(decided(Scheduler(600 * 2**20, {}), changed, profile(), node(), *pods)) != slots(first)
    full = {("uid-digits", ""): "exceeded quota"}
    assert slots(decided(Scheduler(600 * 2**20, {}), changed, profile(), node(), *pods, refused=full)) == slots(first)


def test_an_edit_does_not_take_an_ensemble_from_its_gpu_to_free_cores(decider):
    cheap = profile(kind="cpu-1")
    cheap["metadata"]["name"] = "cheap"
    known = (profile(), cheap)
    for choice, kinds in (({}, {A100}), ({"kinds": ["GPU", "CPU"]}, {"cpu-1"})):
        body = ensemble(devices=choice | {"max": 1})
        pods = ready(pods_of(decider, decided(Scheduler(600 * 2**20, {}), body, *known, node(gpus=1)), body))
        changed = ensemble(devices=choice | {"max": 1}, combination={"rule": "Median"})
        after = decided(Scheduler(600 * 2**20, {}), changed, *known, node(gpus=1), *pods)
        assert {d.type for d in after.plans[0].devices} == kinds


def test_no_more_is_planned_than_the_quotas_of_a_namespace_leave(decider):
    spread = {"members": [{"name": n, "model": MODEL, "batchSizes": [1]} for n in "ab"]}
    body = ensemble(**spread)
    for used, devices in ((0, 2), (1, 1), (2, 0)):
        hard = {"requests.nvidia.com/gpu": "2"}
        quota = stamped("ResourceQuota", "q", spec={"hard": hard}, status={"used": dict.fromkeys(hard, str(used))})
        found = decided(Scheduler(600 * 2**20, {}), body, profile(), node(gpus=4), quota)
        assert sum(len(plan.devices) for plan in found.plans.values()) == devices
    assert "quotas leave its namespace 0 GPUs" in found.waiting


def away(body):
    return body | {"status": body["status"] | {"conditions": [{"type": "Ready", "status": "Unknown"}]}}


def test_a_copy_whose_node_is_away_is_left_alone_where_no_other_has_room_and_goes_on_when_it_is_back(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decided(decider, body, profile(), node("x"))
    pods = pods_of(decider, first, body)
    for _ in range(2):
        lost = decided(decider, body, profile(), away(node("x")), *pods)
        assert not lost.plans and lost.stranded == {0} and "NotReady" in lost.waiting
    back = decided(decider, body, profile(), node("x"), node("y"), *pods)
    assert back.plans[0].digest == first.plans[0].digest and not back.stranded
    moved = decided(decider, body, profile(), away(node("x")), node("y"), *pods)
    assert moved.plans[0].cells[0][0].node == "y" and not moved.stranded


def test_a_copy_that_gave_way_to_another_is_not_stranded(decider):
    mine = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(decider, decided(decider, mine, profile(), node(gpus=1)), mine)
    urgent = ensemble("urgent", devices={"kinds": ["GPU"], "max": 1}, priority=5, preemption="LowerPriority")
    for _ in range(2):
        robbed = decided(decider, mine, urgent, profile(), node(gpus=1), *pods)
        assert robbed.preempted_by == "n/urgent" and robbed.waiting and not robbed.stranded
    pods += pods_of(decider, decided(decider, mine, urgent, profile(), node(gpus=1), *pods, name="urgent"), urgent)
    restarted = decided(Scheduler(600 * 2**20, {}), mine, urgent, profile(), node(gpus=1), *pods)
    assert not restarted.plans and not restarted.stranded
    told = mine | {"status": {"preemptedBy": "n/urgent"}}
    later = Scheduler(600 * 2**20, {})
    assert decided(later, told, urgent, profile(), node(gpus=1), *pods).preempted_by == "n/urgent"
    again = decided(later, told, urgent, profile(), node(gpus=2), *pods)
    assert again.plans and again.preempted_by is None
    lost = decided(later, told, urgent, profile(), away(node(gpus=2)), *pods)
    assert lost.waiting and lost.preempted_by is None, "what was said long ago does not count"
    back = decided(decider, mine, profile(), node(gpus=1))
    assert back.plans and back.preempted_by is None


def test_of_too_many_copies_those_that_serve_stay(decider):
    """Whoever scales down while the first copy is not ready means to keep the second."""
    body = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=2)
    pods = pods_of(decider, decided(decider, body, profile(), node()), body)
    serves = [pod for pod in ready(pods) if pod["metadata"]["labels"]["ensembles.dev/copy"] == "1"]
    starts = [pod for pod in pods if pod["metadata"]["labels"]["ensembles.dev/copy"] == "0"]
    one = ensemble(devices={"kinds": ["GPU"], "max": 1}, replicas=1)
    for later in (decider, Scheduler(600 * 2**20, {})):
        assert decided(later, one, profile(), node(), *starts, *serves).plans.keys() == {1}
        assert decided(later, one, profile(), node(), *serves).plans.keys() == {1}
        assert decided(later, body, profile(), node(), *serves).plans.keys() == {0, 1}


def test_a_slip_in_the_stated_inventory_takes_no_devices_away(decider):
    static = {("n", "inventory"): {"nodes.yaml": "- name: [broken"}}
    state = cluster_state(ensemble(), profile(), node(), static_inventory=static)
    decision = decider(state, time.monotonic() + 20).ensembles["n", "digits"]

    assert decision.frozen and "inventory" in decision.waiting


def test_another_reserve_of_memory_leaves_what_runs(decider):
    """What a pod says of its GPU is then not what the inventory says of it."""
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    first = decided(decider, body, profile(), node())
    again = decided(Scheduler(900 * 2**20, {}), body, profile(), node(), *pods_of(decider, first, body))

    assert not again.frozen and again.plans[0].digest == first.plans[0].digest


def test_simulated_devices_need_no_node(decider):
    simulated = {"simulated": [{"type": A100, "count": 2, "memoryMib": 8192}]}
    decision = decided(decider, ensemble(devices=simulated, replicas=2), profile())

    assert set(decision.plans) == {0, 1} and not decision.missing


def test_the_same_world_gives_the_very_same_decisions(decider):
    bodies = (ensemble(), profile(), node())
    cold, first, second = (decider(cluster(*bodies), time.monotonic() + 20) for _ in range(3))

    assert cold.ensembles["n", "digits"].plans[0].digest == first.ensembles["n", "digits"].plans[0].digest
    assert first == second and first.ensembles["n", "digits"].plans[0] is second.ensembles["n", "digits"].plans[0]
    assert first.overview.devices == {(A100, "free"): 2}


def test_what_a_pod_of_ours_holds_is_in_use(decider):
    body = ensemble(devices={"kinds": ["GPU"], "max": 1})
    pods = pods_of(decider, decided(decider, body, profile(), node()), body)

    overview = decider(cluster(body, profile(), node(), *pods), time.monotonic() + 20).overview
    assert overview.devices == {(A100, "used"): 1, (A100, "free"): 1}
    assert json.loads(pods[0]["metadata"]["annotations"]["ensembles.dev/devices"])[0]["type"] == A100


def partitioned(name="digits", **spec):
    """Its member fits no A100 whole, but does with a share of its operators on a core."""
    member = {"partition": {"objective": "Memory", "latencyMs": 50}, "batchSizes": [1]}
    body = ensemble(name, member, devices={"kinds": ["GPU", "CPU"]}, **spec)
    profiles = []
    for kind, mib, second in ((A100, 50_000, 0), ("cpu-1", 50_000, 0), (f"{A100}:cpu-1", 9_000, 2_000)):
        found = profile(kind=kind)
        point = {"batchSize": 1, "seconds": 0.01, "memoryMib": mib}
        found["spec"]["points"] = [point | ({"secondMemoryMib": second} if second else {})]
        found["metadata"] |= {"name": f"on-{kind.lower().replace(':', '-')}"}
        profiles.append(found)
    return body, *profiles


def test_a_partitioned_member_gets_a_gpu_and_a_core_beside_it(decider):
    body, *profiles = partitioned()
    decision = decided(decider, body, *profiles, node())
    (pod,) = pods_of(decider, decision, body)

    devices = json.loads(pod["metadata"]["annotations"]["ensembles.dev/devices"])
    assert [(d["kind"], d["type"]) for d in devices] == [("CPU", "cpu-1"), ("GPU", A100)]
    (container,) = pod["spec"]["containers"]
    requests = container["resources"]["requests"]
    assert (requests["cpu"], requests["nvidia.com/gpu"]) == ("2", "1"), "a core beside the GPU, and the partition's"
    assert container["resources"]["limits"]["cpu"] == "2", "so that they are its own"


def test_a_pair_is_measured_on_a_gpu_and_a_core_of_one_node(decider):
    body, gpu, cores, _ = partitioned()
    decision = decided(decider, body, gpu, cores, node("bare", gpus=0), node())

    (missing,) = decision.missing
    assert missing.key == (DIGEST, f"{A100}:cpu-1", "FP32", MEMORY) and decision.waiting == "waits for profiles"
    assert (missing.device.type, missing.second.type) == (A100, "cpu-1")
    assert missing.device.node == missing.second.node == "node"


def test_a_split_for_something_else_is_another_measurement(decider):
    """Measured for the least time, then edited: what holds then is measured anew, by a pod and a profile of its own."""
    body, gpu, cores, pair = partitioned()
    pair["spec"]["partition"] = {"objective": "Latency"}
    (missing,) = decided(decider, body, gpu, cores, pair, node()).missing
    assert missing.key[-1] == MEMORY
    quick = Partition(objective=PartitionObjective.LATENCY)
    assert (
        profiling_pod_name(missing.key)
        != profiling_pod_name((*missing.key[:3], quick))
        != profiling_pod_name((*missing.key[:3], None))
    )

    pair["spec"]["partition"] = {"objective": "Memory", "latencyMs": 50}
    assert not decided(decider, body, gpu, cores, pair, node()).missing


def test_a_pair_that_was_measured_when_profiles_did_not_say_for_what_is_measured_anew(decider):
    """One written by hand means any split."""
    body, gpu, cores, pair = partitioned()
    assert not decided(decider, body, gpu, cores, pair, node()).missing
    pair["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "ensemble-operator"}
    (missing,) = decided(decider, body, gpu, cores, pair, node()).missing
    assert missing.key[-1] == MEMORY


def test_a_pair_that_does_not_exist_is_not_waited_for(decider):
    """A GPU whose node has no core to spare makes none; nor does one that others hold, or a member that stays whole."""
    body, gpu, cores, _ = partitioned()
    full = node()
    full["status"]["allocatable"]["cpu"] = "1"
    assert not decided(decider, body, gpu, cores, full, node("bare", gpus=0)).missing
    whole = ensemble("digits", {"batchSizes": [1]}, devices={"kinds": ["GPU", "CPU"]})
    assert not decided(decider, whole, gpu, cores, node()).missing
    other = ensemble("other")
    taken = pods_of(decider, decided(decider, other, profile(), node(gpus=1), name="other"), other)
    assert not decided(decider, body, gpu, cores, node(gpus=1), *taken).missing


def test_a_pair_that_is_being_measured_is_waited_for(decider):
    body, gpu, cores, _ = partitioned()
    first = decided(decider, body, gpu, cores, node(gpus=1))
    document = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    (missing,) = first.missing
    made = build_profiling_objects(
        document, body["metadata"]["uid"], document.spec.members[0], missing.device, IMAGES, second=missing.second,
        digest=DIGEST,
    )  # fmt: skip
    pod = made[-1]
    pod["metadata"] |= stamped("Pod", pod["metadata"]["name"])["metadata"]
    pod |= {"spec": pod["spec"] | {"nodeName": "node"}, "status": {"phase": "Running"}}
    again = decided(decider, body, gpu, cores, node(gpus=1), pod)
    assert again.waiting == "waits for profiles" and again.missing[0].measuring and not again.plans


def test_two_sets_of_cores_make_a_pair_where_there_is_no_gpu(decider):
    body = ensemble("digits", {"partition": {"objective": "Latency"}, "batchSizes": [1]}, devices={"kinds": ["CPU"]})
    (missing,) = decided(decider, body, profile(kind="cpu-1"), node("bare", gpus=0)).missing
    assert missing.key[1] == "cpu-1:cpu-1" and missing.device.name != missing.second.name


def test_the_runtime_is_told_of_the_second_device(decider):
    from ensemble_operator.api.ensemble import InferenceEnsemble
    from ensemble_runtime.config import RuntimeConfig

    body, *profiles = partitioned()
    decision = decided(decider, body, *profiles, node())
    document = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    config_map, *_ = build_replica_objects(document, "uid", 0, decision.plans[0], decision.digests, IMAGES)
    config = RuntimeConfig.model_validate_json(config_map["data"]["config.json"])

    (cell,) = config.cells
    slots = {slot.name: slot for slot in config.devices}
    assert (slots[cell.device].type, slots[cell.second_device].type) == (A100, "cpu-1")
    assert slots[cell.second_device].memory_bytes == 2_000 * 2**20


def test_a_partitioned_ensemble_stays_where_it_is_and_keeps_its_core(decider):
    body, *profiles = partitioned()
    there = node() | {"status": node()["status"]}
    there["status"]["allocatable"]["cpu"] = "3"
    first = decided(decider, body, *profiles, there)
    pods = pods_of(decider, first, body)
    other = ensemble("other", {"model": MODEL | {"sha256": "b" * 64}}, devices={"kinds": ["CPU"]}, replicas=3)
    cheap = profile(kind="cpu-1", digest="b" * 64)
    anew = Scheduler(600 * 2**20, {})
    decisions = anew(cluster(body, other, *profiles, cheap, there, *pods), time.monotonic() + 20)

    assert decisions.ensembles["n", "digits"].plans[0].digest == first.plans[0].digest
    held = {d.name for d in first.plans[0].devices}
    others = [{d.name for d in plan.devices} for plan in decisions.ensembles["n", "other"].plans.values()]
    assert others and not any(held & names for names in others)


def test_members_are_partitioned_over_cores_of_the_same_node_only(decider):
    body, *profiles = partitioned()
    full = node("gpus")
    full["status"]["allocatable"]["cpu"] = "0"
    decision = decided(decider, body, *profiles, full, node("cores", gpus=0))

    assert not decision.plans
    assert decision.waiting


def staged(**cascade):
    """Four members of equal cost, the last of them in a stage of its own."""
    digests = [letter * 64 for letter in "abcd"]
    members = [
        {"name": f"m{i}", "model": MODEL | {"sha256": digest}, "batchSizes": [8]} for i, digest in enumerate(digests)
    ]
    rule = {"cascade": {"sameAnswer": "Always", "stages": [["m0", "m1", "m2"], ["m3"]]} | cascade}
    known = [profile(digest=digest) for digest in digests]
    for i, one in enumerate(known):
        one["metadata"]["name"] = f"p{i}"
    return ensemble(members=members, combination=rule), known


def test_a_cascade_is_planned_anew_when_other_rows_come_to_its_stages(decider):
    body, known = staged()
    there = [*known, node(gpus=8)]
    first = decided(decider, body, *there)
    there += pods_of(decider, first, body)
    before = {d.name for d in first.plans[0].devices}
    assert len(before) == 4 and decided(decider, body, *there).plans[0].digest == first.plans[0].digest

    assert {d.name for d in decided(decider, body, *there, reached=(1.0, 0.9)).plans[0].devices} == before
    anew = decided(decider, body, *there, reached=(1.0, 0.05))
    assert {d.name for d in anew.plans[0].devices}.isdisjoint(before), "beside what serves"
    assert anew.plans[0].rate > 1.2 * first.plans[0].rate

    # Its pods say what they were planned by, to an operator that has not counted anything yet, too.
    there = [*known, node(gpus=8), *pods_of(decider, anew, body)]
    for operator in (decider, Scheduler(600 * 2**20, {})):
        for seen in ((), (1.0, 0.055)):
            settled = decided(operator, body, *there, reached=seen)
            assert settled.plans[0].digest == anew.plans[0].digest


def test_shares_of_other_stages_are_passed_over(decider):
    body, known = staged(reached=[1, 0.05])
    stated = decided(decider, body, *known, node(gpus=4))
    assert decided(Scheduler(600 * 2**20, {}), body, *known, node(gpus=4), reached=(1, 0.9, 0.8)).plans == stated.plans
