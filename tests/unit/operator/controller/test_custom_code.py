"""The administrator's `allowCustomCode` governs Python members and per-ensemble images."""

import math

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.decision import (
    Outcome,
)
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import (
    RolloutFailure,
    build_controller_revision,
    hash_desired_spec,
    hash_pod_revision,
)
from ensemble_operator.manifests.settings import PodSettings
from support.sample_objects import cluster_state

ONNX = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": "a" * 64}
PYTHON = {"uri": "https://m/a.py", "format": "Python", "sha256": "b" * 64, "className": "A", "allowCode": True}
IMAGE = "registry.example.com/team/runtime:1"
DIGESTS = {"a": ONNX["sha256"]}
CUSTOM = {
    "spec.members[0].model": {"members": [{"name": "a", "model": PYTHON}]},
    "spec.members[0].prepare": {"members": [{"name": "a", "model": ONNX, "prepare": PYTHON}]},
    "spec.combination.model": {"combination": {"rule": "Stacking", "model": PYTHON}},
    "spec.placement.image": {"placement": {"image": IMAGE}},
}


def make_object(kind, name, **rest):
    metadata = {"name": name, "namespace": "n", "uid": f"uid-{name}", "resourceVersion": "1", "generation": 1}
    metadata["creationTimestamp"] = "2026-01-01T00:00:00Z"
    return {"apiVersion": "ensembles.dev/v1alpha1", "kind": kind, "metadata": metadata, **rest}


def ensemble(**spec):
    tensor = {"datatype": "FP32", "shape": [4]}
    plain = {"inputs": [{"name": "x", **tensor}], "outputs": [{"name": "y", **tensor}]}
    plain["members"] = [{"name": "a", "model": ONNX, "batchSizes": [1]}]
    return make_object("InferenceEnsemble", "e", spec=plain | spec)


READY = [{"type": "Ready", "status": "True"}]
NODE = make_object("Node", "node", status={"allocatable": {"cpu": "8", "memory": "32Gi"}, "conditions": READY})
POINTS = [{"batchSize": 1, "seconds": 0.01, "memoryMib": 100}]
PROFILE = make_object(
    "ModelProfile", "a", spec={"model": {"sha256": "a" * 64}, "deviceType": "cpu-1", "points": POINTS}
)


def decide(*bodies, **policy):
    return Scheduler(0, {}, **policy)(cluster_state(NODE, *bodies), math.inf).ensembles["n", "e"]


@pytest.mark.parametrize("field", CUSTOM)
def test_custom_code_gets_no_pods_by_default(field):
    body = ensemble(**CUSTOM[field])
    for known in ((), (PROFILE,)):
        denied = decide(body, *known)
        assert denied.blocker.reason == "CustomCodeNotAllowed" and denied.blocker.message.startswith(field)
        assert not (denied.placement.plans or denied.profiling.missing or denied.profiling.background)
    assert decide(body, policy=TenantPolicy(("*",))).profiling.missing[0].device is not None


def test_denied_ensemble_can_be_suspended():
    assert decide(ensemble(suspend=True, **CUSTOM["spec.placement.image"])).outcome is Outcome.SUSPEND


def test_rollback_does_not_restore_denied_revision():
    body, owner = ensemble(), Owner("e", "n", "uid-e")
    before, after = (InferenceEnsemble.model_validate(x).spec for x in (ensemble(placement={"image": IMAGE}), body))
    history = [
        build_controller_revision(owner, before, DIGESTS, 1, served=True),
        build_controller_revision(owner, after, DIGESTS, 2, failure=RolloutFailure(hash_desired_spec(after), "late")),
    ]
    for revision in history:
        revision["metadata"] |= make_object("", revision["metadata"]["name"])["metadata"]
    assert IMAGE in decide(body, PROFILE, *history, policy=TenantPolicy(("*",))).rollout.effective_spec
    assert decide(body, PROFILE, *history).rollout.effective_spec is None


def test_own_image_is_used_by_all_containers_and_starts_rollout():
    body, settings = ensemble(placement={"image": IMAGE}), PodSettings("onnx", "full")
    parsed, plan = (
        InferenceEnsemble.model_validate(body),
        decide(body, PROFILE, policy=TenantPolicy(("*",))).placement.plans[0],
    )
    objects = [
        *build_replica_objects(parsed, "uid-e", 0, plan, DIGESTS, settings),
        *build_profiling_objects(parsed, "uid-e", parsed.spec.members[0], plan.cells[0][0], settings),
    ]
    pods = [one["spec"] for one in objects if one["kind"] == "Pod"]
    assert len(pods) == 2
    assert {c["image"] for pod in pods for c in (*pod["containers"], *pod.get("initContainers", ()))} == {IMAGE}
    plain = InferenceEnsemble.model_validate(ensemble()).spec
    assert hash_pod_revision(parsed.spec, DIGESTS) != hash_pod_revision(plain, DIGESTS)
