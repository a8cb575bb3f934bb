"""`spec.transforms`: validation, opt-ins, the request signature, hashes and updates."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.revision import hash_version
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import check_in_place
from ensemble_runtime.errors import ManifestError

SPEC = {
    "members": [{"name": "a", "model": {"uri": "file:///a.onnx", "format": "ONNX"}}],
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
    "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
}
FILE_INPUT = {"name": "scan", "datatype": "BYTES", "shape": [], "mediaTypes": ["application/gzip"]}


def declare(**changes: Any) -> dict[str, Any]:
    files = {"code": {"uri": "file://./steps.py"}}
    return {"type": "Python", "allowCode": True, "files": files, "options": {"className": "Step"}} | changes


def load_spec(**fields: Any) -> EnsembleSpec:
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    return load_manifest(json.dumps(document | {"spec": SPEC | fields}), folder="/models").ensemble.spec


def test_the_request_signature_is_derived_from_the_members_outwards() -> None:
    outer = declare(options={"className": "Read", "inputs": [FILE_INPUT]})
    inner = declare(options={"className": "Count", "outputs": [{"name": "n", "datatype": "INT64", "shape": []}]})
    spec = load_spec(transforms=[outer, inner])
    signature = spec.request_signature
    assert [(tensor.name, tensor.is_file) for tensor in signature.inputs] == [("scan", True)]
    assert signature.default_outputs == {"n"}
    assert spec.transforms[0].files["code"].uri == "file:///models/steps.py"
    assert spec.custom_code_fields == ("spec.transforms[0]", "spec.transforms[1]")


@pytest.mark.parametrize(
    ("transform", "field"),
    [
        (declare(type="Pyton"), "transforms[0].type"),
        (declare(allowCode=False), "transforms[0].allowCode"),
        (declare(files={"weights": {"uri": "file:///w"}}), "transforms[0].files.code"),
        (declare(files={"weights": {"uri": "file:///w"}}), "transforms[0].files.weights"),
        (declare(options={}), "transforms[0].options.className"),
        (declare(options={"className": "Step", "batch": True}), "transforms[0].options.batch"),
        (declare(options={"className": "Step", "batched": True, "inputs": [FILE_INPUT]}), "transforms[0]: Python"),
    ],
)
def test_an_invalid_transform_is_rejected_with_its_field(transform: dict[str, Any], field: str) -> None:
    with pytest.raises(ManifestError) as caught:
        load_spec(transforms=[transform])
    assert f"spec.{field}" in str(caught.value)


def test_every_change_of_a_transform_is_a_new_version_and_only_files_change_in_place() -> None:
    variants = [
        [declare()],
        [declare(options={"className": "Other"})],
        [declare(files={"code": {"uri": "file://./steps.py", "sha256": "0" * 64}})],
        [declare(), declare()],
        None,
    ]
    specs = [load_spec(**({"transforms": transforms} if transforms else {})) for transforms in variants]
    assert len({hash_version(spec, {"a": "0" * 64}) for spec in specs}) == len(specs)
    device = {"name": "d", "kind": "Simulated", "type": "s", "memoryBytes": 1}
    layout = {"name": "e", "devices": [device], "cells": [{"device": "d", "member": "a", "batchSize": 1}]}
    running, *others = (RuntimeConfig(**SPEC, **layout, transforms=spec.transforms) for spec in specs)
    with_new_file = others.pop(1)
    assert check_in_place(running, with_new_file).loads_transforms
    for desired in others:
        assert check_in_place(running, desired).reason.startswith("transforms")
    slower = running.model_copy(update={"serving": running.serving.model_copy(update={"timeout_ms": 1})})
    assert not check_in_place(running, slower).reason
    assert "transform" not in others[-1].model_dump_json()


@pytest.mark.parametrize("is_batched", [False, True])
def test_shadow_changes_in_place_unless_a_transform_knows_the_members(is_batched: bool) -> None:
    def configure(*, shadow: bool) -> RuntimeConfig:
        (first,) = SPEC["members"]
        return RuntimeConfig(
            **SPEC | {"members": [first | {"shadow": shadow}, first | {"name": "b"}]},
            name="e",
            devices=[{"name": "d", "kind": "Simulated", "type": "s", "memoryBytes": 1}],
            cells=[{"device": "d", "member": name, "batchSize": 1} for name in "ab"],
            transforms=load_spec(transforms=[declare(options={"className": "Step", "batched": is_batched})]).transforms,
        )

    reason = check_in_place(configure(shadow=False), configure(shadow=True)).reason
    assert not reason if is_batched else "transform" in reason


@pytest.mark.lengthy
def test_a_server_imports_the_stage_only_if_it_has_transforms() -> None:
    script = (
        "import sys, ensemble_runtime.server.gateway.server\n"
        "import ensemble_runtime.server.supervise.supervisor\n"
        "print(*sys.modules)"
    )
    modules = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    prefixes = (
        "ensemble_runtime.server.dispatch.transforms",
        "ensemble_runtime.server.workers",
        "ensemble_runtime.programs.transforms",
    )
    assert [module for module in modules if module.startswith(prefixes)] == []
