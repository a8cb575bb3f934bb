"""Namespaces with a ResourceQuota, a LimitRange and admission policies for pod labels."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ensemble_runtime.util.termination_message import pack
from support.testbed.client import ApiError, Manifest
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Operator, Space, digest, ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
NODES = (gpu_node("ruled", count=4, cores=16, memory_gib=128),)


@pytest.fixture
def strict(space: Space) -> Space:
    """A quota that counts limits, and a LimitRange whose defaults are too small and whose maximum is modest."""
    container = {"default": {"cpu": "250m", "memory": "256Mi"}, "max": {"cpu": "8", "memory": "3Gi"}}
    for kind, spec in (
        ("LimitRange", {"limits": [{"type": "Container", "defaultRequest": {"cpu": "100m"}, **container}]}),
        ("ResourceQuota", {"hard": {"limits.cpu": "16", "limits.memory": "24Gi", "requests.memory": "24Gi"}}),
    ):
        metadata = {"name": "team", "namespace": space.namespace}
        space.plane.admin.create({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})
    quota = f"/api/v1/namespaces/{space.namespace}/resourcequotas/team"
    wait_for(lambda: "used" in space.plane.admin.get(quota).get("status", {}), "the quota counts")
    return space


@pytest.mark.parametrize("kind", ["GPU", "CPU"])
def test_limited_namespace_can_profile_and_serve(strict: Space, operator: Operator, kwok: Kwok, kind: str) -> None:
    wanted = ensemble("modest", strict.namespace, {"new": 1.0}, devices={"kinds": [kind]})
    wanted["spec"]["members"][0]["deviceKinds"] = [kind]
    strict.plane.admin.apply(wanted)
    wait_for(lambda: any(p["spec"].get("nodeName") for p in strict.pods("modest")), "a profiling pod on its node")
    (pod,) = strict.pods("modest")
    type_ = A100 if kind == "GPU" else "cpu-1"
    point = {"digest": digest("new"), "deviceType": type_, "precision": "FP32", "seconds": 0.01}
    kwok.finish(pod, message=pack([point | {"batchSize": 8, "memoryBytes": 2**28}]))
    strict.wait("modest")


@pytest.fixture
def labelled(space: Space) -> Iterator[Space]:
    """A policy that lets no pod in without a cost centre."""
    group, name = "admissionregistration.k8s.io/v1", f"labels-{space.namespace}"
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    check = {"expression": "'cost-centre' in object.metadata.labels", "message": "pods need the label cost-centre"}
    policy = {"matchConstraints": {"resourceRules": [pods]}, "validations": [check]}
    where = {"matchResources": {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": space.namespace}}}}
    made: list[Manifest] = [
        {"apiVersion": group, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name}, "spec": policy},
        {
            "apiVersion": group,
            "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": {"name": name},
            "spec": {"policyName": name, "validationActions": ["Deny"], **where},
        },
    ]
    for one in made:
        space.plane.admin.create(one)

    def counts() -> bool:
        trial = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial", "namespace": space.namespace}}
        trial |= {"spec": {"containers": [{"name": "trial", "image": "trial"}]}}
        try:
            space.plane.admin.create({**trial, "metadata": {**trial["metadata"], "labels": {"a": "b"}}}, dryRun="All")
        except ApiError:
            return True
        return False

    wait_for(counts, "the policy counts")
    yield space
    for one in reversed(made):
        space.plane.admin.delete(space.plane.admin.path(one))


@pytest.fixture
def queued(space: Space) -> Iterator[Space]:
    """A queue like Kueue, which gates the scheduling of each pod until it is admitted."""
    group, name = space.plane.features.mutating, f"queue-{space.namespace}"
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    gate = 'Object{spec: Object.spec{schedulingGates: [Object.spec.schedulingGates{name: "kueue.x-k8s.io/admission"}]}}'
    patch = {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": gate}}
    spec = {"reinvocationPolicy": "Never", "matchConstraints": {"resourceRules": [pods]}, "mutations": [patch]}
    where = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": space.namespace}}}
    made: list[Manifest] = [
        {"apiVersion": group, "kind": kind, "metadata": {"name": name}, "spec": said}
        for kind, said in (
            ("MutatingAdmissionPolicy", spec),
            ("MutatingAdmissionPolicyBinding", {"policyName": name, "matchResources": where}),
        )
    ]
    for one in made:
        space.plane.admin.create(one)
    trial = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial", "namespace": space.namespace}}
    trial |= {"spec": {"containers": [{"name": "trial", "image": "trial"}]}}
    wait_for(lambda: "schedulingGates" in space.plane.admin.create(trial, dryRun="All")["spec"], "the queue is there")
    yield space
    for one in reversed(made):
        space.plane.admin.delete(space.plane.admin.path(one))


def test_queueing_time_does_not_count_against_deadline(queued: Space, operator: Operator) -> None:
    queued.apply("waits", {"a": 1.0}, rollout={"progressTimeoutSeconds": 1})
    wait_for(lambda: queued.condition("waits", "Progressing")[1] == "SchedulingGated", "the status says so")
    operator.idle(2.0)
    assert queued.condition("waits", "Progressing")[1] == "SchedulingGated"
    assert {kind for kind, _ in list_events(queued, "waits")} <= {"Normal"}
    (pod,) = queued.pods("waits")
    path = f"/api/v1/namespaces/{queued.namespace}/pods/{pod['metadata']['name']}"
    queued.plane.admin.merge(path, {"spec": {"schedulingGates": None}})
    queued.wait("waits", "UpToDate")


def test_gated_pod_yields_its_gpu_to_an_ensemble_without_a_queue(queued: Space, kwok: Kwok) -> None:
    one = {"kinds": ["GPU"], "max": 1}
    queued.apply("waits", {"a": 1.0}, devices=one, replicas=4)
    wait_for(lambda: len(queued.pods("waits")) == 4, "a gated pod for each GPU")
    other = Space(kwok.plane, kwok.plane.namespace())
    try:
        other.profiles("a")
        other.apply("runs", {"a": 1.0}, devices=one)
        other.wait("runs", seconds=60)
        assert len(queued.pods("waits")) == 3
    finally:
        other.clear()


def list_events(space: Space, name: str) -> set[tuple[str, str]]:
    """Return the types and reasons of an ensemble's Events, excluding those of its Service of the same name."""
    about = {"kind": "InferenceEnsemble", "name": name}
    return {(e["type"], e["reason"]) for e in space.events() if about.items() <= e["involvedObject"].items()}


def test_pods_have_labels_that_policy_requires(labelled: Space, operator: Operator) -> None:
    labelled.apply("anonymous", {"a": 1.0})
    wait_for(lambda: labelled.condition("anonymous", "Degraded")[0] == "True", "a condition")
    assert "pods need the label cost-centre" in labelled.condition("anonymous", "Degraded")[2]
    wait_for(lambda: ("Warning", "ApiError") in list_events(labelled, "anonymous"), "an Event")
    head, row = labelled.plane.kubectl("get", "ie", namespace=labelled.namespace).splitlines()
    assert head.split() == ["NAME", "READY", "REASON", "MEMBERS", "DEVICES", "RATE", "AGE"]
    assert row.split()[:3] == ["anonymous", "False", "ApiError"]

    given = {"labels": {"cost-centre": "42"}, "annotations": {"sidecar.istio.io/inject": "false"}}
    more = {"resources": {"limits": {"cpu": "3"}}, "schedulerName": "default-scheduler"}
    labelled.apply("named", {"a": 1.0}, placement=given | more)
    labelled.wait("named")
    (pod,) = labelled.pods("named")
    assert {kind for kind, _ in list_events(labelled, "named")} == {"Normal"}, "a healthy start"
    assert pod["metadata"]["labels"]["cost-centre"] == "42"
    assert pod["metadata"]["annotations"]["sidecar.istio.io/inject"] == "false"
    assert pod["spec"]["containers"][0]["resources"]["limits"]["cpu"] == "3"
