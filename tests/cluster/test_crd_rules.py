"""CEL rules on a real API server: each rejects with its field and message, and the models agree."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import yaml

from ensemble_operator.api.crd import crds
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.api.validations import VALIDATIONS
from ensemble_runtime.errors import ManifestError
from support.testbed.client import ApiError, Manifest
from support.testbed.controlplane import ControlPlane

pytestmark = pytest.mark.timeout(300)  # the first test starts the control plane
SHA = "0123456789abcdef" * 4
TOP = {"uri": "https://models.example/top.onnx", "format": "ONNX"}
STACKING = {"rule": "Stacking", "model": TOP}
PYTHON = {"format": "Python", "className": "A", "allowCode": True, "sha256": SHA}


def ensemble(**spec: Any) -> Manifest:
    """Members a, b and the shadow c."""
    members = [
        {"name": m, "model": {"uri": f"https://models.example/{m}.onnx", "format": "ONNX"}, "shadow": m == "c"}
        for m in "abc"
    ]
    return {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": "rules", "namespace": "default"},
        "spec": {
            "members": members,
            "inputs": [
                {"name": "x", "datatype": "FP32", "shape": [64]},
                {"name": "z", "datatype": "FP32", "shape": [1]},
            ],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [10]}],
            **spec,
        },
    }


def members(**changes: Any) -> list[dict[str, Any]]:
    """Return the members with these changes applied to each."""
    found: list[dict[str, Any]] = [{**member, **changes} for member in ensemble()["spec"]["members"]]
    return found


def model(**changes: Any) -> list[dict[str, Any]]:
    """Return the members with these changes applied to each model source."""
    return [{**m, "model": {**m["model"], **changes}} for m in ensemble()["spec"]["members"]]


def prepared(**changes: Any) -> list[dict[str, Any]]:
    """Return members with a preprocessing model that has these changes. None removes a field."""
    source = {**TOP, "sha256": SHA, **changes}
    graph = {name: value for name, value in source.items() if value is not None}
    return [{**member, "prepare": graph} for member in model(sha256=SHA, secretName="s")]


def outputs(*shapes: list[int]) -> list[dict[str, Any]]:
    return [{"name": f"y{i}", "datatype": "FP32", "shape": shape} for i, shape in enumerate(shapes)]


# The spec, the field that the error names, and part of the message.
CONTRADICTIONS: list[tuple[Mapping[str, Any], str, str]] = [
    ({"members": members(shadow=True)}, "spec.members", "every member is a shadow"),
    ({"members": members(weight=0), "combination": {"rule": "SoftVote"}}, "spec.members", "all weights are 0"),
    (
        {"serving": {"quorum": {"minMembers": 3, "deadlineMs": 5}}},
        "spec.serving.quorum.minMembers",
        "at most the number",
    ),
    (
        {"serving": {"quorum": {"minMembers": 2, "deadlineMs": 30_000}}},
        "spec.serving.quorum.deadlineMs",
        "less than timeoutMs",
    ),
    (
        {"serving": {"quorum": {"minMembers": 1, "deadlineMs": 5}}, "combination": STACKING},
        "spec.serving.quorum",
        "needs the values of every member",
    ),
    ({"members": members(deviceKinds=["Simulated"])}, "spec.members", "no kind in common"),
    ({"devices": {"kinds": ["CPU"]}, "members": members(deviceKinds=["GPU"])}, "spec.members", "no kind in common"),
    ({"devices": {"kinds": ["Simulated"]}}, "spec.devices.kinds", "only if `simulated` lists"),
    (
        {"devices": {"kinds": ["GPU"], "simulated": [{"type": "t", "memoryMib": 1}]}},
        "spec.devices.kinds",
        "only if `simulated` lists",
    ),
    ({"combination": {"rule": "Stacking"}}, "spec.combination.model", "rule Stacking needs it"),
    ({"combination": {"model": TOP}}, "spec.combination.model", "only rule Stacking takes a model"),
    (
        {"combination": {"rule": "Stacking", "model": {**TOP, "secretName": "s"}}},
        "spec.combination.model.sha256",
        "fetched with a Secret",
    ),
    ({"combination": STACKING, "outputs": outputs([10], [2])}, "spec.combination.rule", "gives one output"),
    ({"combination": STACKING, "outputs": outputs([10, -1])}, "spec.outputs", "a fixed size"),
    ({"combination": {"rule": "Median"}, "outputs": outputs([10], [])}, "spec.outputs", "works along the classes"),
    ({"combination": {"rule": "HardVote"}, "outputs": outputs([3, 1])}, "spec.outputs", "works along the classes"),
    ({"combination": {"predictions": "Logits"}, "outputs": outputs([1])}, "spec.outputs", "works along the classes"),
    ({"objective": {"goal": "Latency"}}, "spec.objective.rate", "goal Latency needs it"),
    ({"objective": {"goal": "FewestDevices", "p99Ms": 5}}, "spec.objective.rate", "goal FewestDevices needs it"),
    ({"objective": {"goal": "LowestCost"}}, "spec.objective.rate", "goal LowestCost needs it"),
    ({"objective": {"goal": "Goodput"}}, "spec.objective.p99Ms", "goal Goodput needs it"),
    ({"autoscaling": {"maxDevices": 4}}, "spec.objective", "needs a latency target"),
    (
        {"objective": {"p99Ms": 5}, "autoscaling": {"minReplicas": 3, "maxDevices": 2}},
        "spec.autoscaling.maxDevices",
        "at least minReplicas",
    ),
    ({"objective": {"rate": 5}}, "spec.objective.rate", "does not use it"),
    ({"objective": {"goal": "Latency", "rate": 5, "p99Ms": 5}}, "spec.objective.p99Ms", "does not use it"),
    ({"outputs": [{"name": "y", "datatype": "FP32", "shape": [0]}]}, "spec.outputs[0].shape", "a dimension is 0"),
    ({"members": members(partition={"objective": "Memory"})}, "spec.members[0].partition.latencyMs", "Memory needs it"),
    (
        {
            "members": members(partition={"objective": "Latency"}),
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1]}],
        },
        "spec.members",
        "with variable input dimensions",
    ),
    (
        {"members": [{**m, "partition": {"objective": "Latency"}} for m in model(format="TorchExport")]},
        "spec.members[0].partition",
        "only ONNX",
    ),
    ({"members": members(precision="INT8")}, "spec.members[0].calibration", "required by precision INT8"),
    ({"members": model(format="Tokenizer")}, "spec.members[0].model.format", "move it to `prepare`"),
    ({"members": prepared(format="TorchExport")}, "spec.members[0].prepare.format", "expected ONNX, Python or"),
    ({"members": model(**PYTHON | {"allowCode": False})}, "spec.members[0].model.allowCode", "runs the file's code"),
    ({"members": model(truncation={"side": "Left"})}, "spec.members[0].model.truncation", "for format Tokenizer"),
    ({"members": prepared(sha256=None)}, "spec.members[0].prepare", "needs the digests of both files"),
    (
        {"members": [{**m, "partition": {"objective": "Latency"}} for m in prepared()]},
        "spec.members[0].partition",
        "cannot be combined with `prepare`",
    ),
    ({"members": prepared(secretName="t")}, "spec.members[0].prepare.secretName", "`model.secretName`"),
    ({"placement": {"tolerations": [{"value": "v"}]}}, "spec.placement.tolerations[0].key", "Equal needs it"),
    (
        {"placement": {"tolerations": [{"operator": "Exists", "value": "v"}]}},
        "spec.placement.tolerations[0].value",
        "takes no value",
    ),
]
# Invalid only in a cluster.
CLUSTER_ONLY: list[tuple[Mapping[str, Any], str, str]] = [
    ({"members": model(uri="file://./a.onnx")}, "spec.members[0].model.uri", "relative to a manifest on a disk"),
    ({"members": model(format="Python", className="A", allowCode=True)}, "spec.members[0].model.format", "`sha256`"),
    ({"serving": {"predictionLog": {"uri": "file:///log"}}}, "spec.serving.predictionLog.uri", "lost with it"),
    ({"members": model(uri="pvc://Claim")}, "spec.members[0].model.uri", "expected pvc://CLAIM/path"),
    (
        {"members": model(uri="pvc://claim/m", secretName="s")},
        "spec.members[0].model.secretName",
        "only files that are fetched",
    ),
]
VALID: list[Mapping[str, Any]] = [
    {},
    {"members": prepared()},
    {"serving": {"predictionLog": {"uri": "s3://logs/a", "secretName": "s"}}},
    {"members": model(**PYTHON)},
    {"members": prepared(**PYTHON), "placement": {"image": "registry.example:5000/team/runtime:1"}},
    {"combination": {"rule": "Stacking", "model": {**TOP, "secretName": "s", "sha256": SHA}}},
    {"combination": {"rule": "TrimmedMean", "trim": 0}},
    {"combination": STACKING, "outputs": outputs([-1, 10])},
    {"combination": STACKING, "outputs": outputs([])},
    {"combination": {"rule": "SoftVote"}, "outputs": outputs([1], [], [-1])},
    {"combination": {"rule": "HardVote", "predictions": "Values"}, "outputs": outputs([1], [])},
    {"combination": {"rule": "GeometricMean", "predictions": "Logits"}, "outputs": outputs([-1])},
    {"objective": {"goal": "Latency", "rate": 5}},
    {"objective": {"goal": "FewestDevices", "rate": 5, "p99Ms": 5}},
    {"serving": {"quorum": {"minMembers": 2, "deadlineMs": 5}}},
    {"serving": {"quorum": {"minMembers": 2, "deadlineMs": 30_000}, "timeoutMs": 30_001}},
    {"devices": {"simulated": [{"type": "t", "memoryMib": 1}]}},
    {"members": model(uri="pvc://shared-models/folder/m.onnx")},
    {"members": model(uri="s3://bucket/m.onnx", secretName="store")},
    {"members": members(partition={"objective": "Memory", "latencyMs": 5})},
    {"placement": {"tolerations": [{"operator": "Exists"}, {"key": "k", "value": "v", "effect": "NoSchedule"}]}},
]


@pytest.mark.parametrize(("spec", "field", "message"), [*CONTRADICTIONS, *CLUSTER_ONLY])
def test_api_server_rejects_contradiction_and_names_field(
    control_plane: ControlPlane, spec: Mapping[str, Any], field: str, message: str
) -> None:
    with pytest.raises(ApiError) as error:
        control_plane.admin.create(ensemble(**spec), dryRun="All")
    assert error.value.code == 422
    assert f"{field}: " in error.value.message
    assert message in error.value.message


@pytest.mark.parametrize(("spec", "field", "message"), CONTRADICTIONS)
def test_models_reject_contradiction(spec: Mapping[str, Any], field: str, message: str) -> None:
    with pytest.raises(ManifestError):
        load_manifest(yaml.safe_dump(ensemble(**spec)), folder="/")


@pytest.mark.parametrize("spec", VALID)
def test_valid_spec_passes_api_server_and_models(control_plane: ControlPlane, spec: Mapping[str, Any]) -> None:
    created = control_plane.admin.create(ensemble(**spec), dryRun="All")
    # The API server's defaults equal the models' defaults.
    assert load_manifest(yaml.safe_dump(created), folder="/") == load_manifest(
        yaml.safe_dump(ensemble(**spec)), folder="/"
    )


def test_every_rule_is_in_the_crds() -> None:
    text = yaml.safe_dump(crds(), width=10_000)
    for rules in VALIDATIONS.values():
        for rule in rules:
            assert yaml.safe_dump(rule.message, width=10_000).strip().removesuffix("...").strip() in text


def test_tensor_signatures_are_immutable(control_plane: ControlPlane, namespace: str) -> None:
    admin = control_plane.admin
    created = ensemble()
    created["metadata"]["namespace"] = namespace
    path = admin.path(admin.create(created))
    inputs = created["spec"]["inputs"]
    for change in (
        {"inputs": inputs[:1]},
        {"inputs": inputs[::-1]},
        {"inputs": [{**inputs[0], "shape": [65]}, inputs[1]]},
        {"outputs": [{"name": "y", "datatype": "FP16", "shape": [10]}]},
        {"outputs": [{"name": "w", "datatype": "FP32", "shape": [10]}]},
    ):
        with pytest.raises(ApiError) as error:
            admin.merge(path, {"spec": change})
        assert f"spec.{next(iter(change))}: " in error.value.message
        assert "cannot change" in error.value.message
    longer = [{**tensor, "maxLength": 2048} for tensor in inputs]
    changed = admin.merge(path, {"spec": {"inputs": longer, "combination": {"rule": "Median"}, "replicas": 0}})
    assert changed["spec"]["inputs"][0]["maxLength"] == 2048
    for width in (10, 20):  # clients do not send a stacked input
        stacked = {"name": "level1", "datatype": "FP32", "shape": [width], "stack": {"groups": [["a"]]}}
        admin.merge(path, {"spec": {"inputs": [*inputs, stacked]}})
    admin.merge(path, {"spec": {"inputs": inputs}})


def test_profile_identity_is_immutable(control_plane: ControlPlane, namespace: str) -> None:
    admin = control_plane.admin
    points = [{"batchSize": 8, "seconds": 0.01, "memoryMib": 900}]
    created = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "ModelProfile",
        "metadata": {"name": "p", "namespace": namespace},
        "spec": {"model": {"sha256": SHA}, "deviceType": "cpu-1", "points": points},
    }
    path = admin.path(admin.create(created))
    split = {"partition": {"objective": "Latency"}}
    for change in ({"model": {"sha256": "f" * 64}}, {"deviceType": "cpu-2"}, {"precision": "FP16"}, split):
        with pytest.raises(ApiError, match="cannot change"):
            admin.merge(path, {"spec": change})
    corrected = {**points[0], "seconds": 0.02}
    (found,) = admin.merge(path, {"spec": {"points": [corrected]}})["spec"]["points"]
    assert corrected.items() <= found.items()


@pytest.mark.parametrize(
    "spec",
    [
        {"combination": {"rule": "Custom"}, "outputs": outputs([1])},
        {"combination": {"rule": "Custom", "model": TOP}},
        {"members": model(format="Custom")},
    ],
)
def test_plugin_names_are_checked_by_operator_not_api_server(
    control_plane: ControlPlane, spec: Mapping[str, Any]
) -> None:
    control_plane.admin.create(ensemble(**spec), dryRun="All")
    with pytest.raises(ManifestError, match="got 'Custom', expected one of "):
        load_manifest(yaml.safe_dump(ensemble(**spec)), folder="/")
