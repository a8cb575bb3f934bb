"""Each entry of the table of exclusions is enforced, in a manifest and in a `RuntimeConfig`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml
from pydantic import ValidationError

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import RuntimeConfig, features
from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.config.features import EXCLUSIONS, EnsembleFeature, Exclusion
from ensemble_runtime.errors import DataError, ManifestError
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, evaluate_ensemble
from ensemblectl.checking.optimize.run import OptimizeOptions, optimize_ensemble
from ensemblectl.data.inputs import DataOptions
from support.sample_transforms import declare

MODEL = {"uri": "file:///model.onnx", "format": "ONNX", "sha256": "a" * 64}
X = {"name": "x", "datatype": "FP32", "shape": [4]}
Y = {"name": "y", "datatype": "FP32", "shape": [2], "kind": "Binary", "classes": ["no", "yes"]}
CALIBRATION = Calibration(model=MODEL["sha256"], tensors={"x": TensorRange(low=0, high=1)}).encode()
STACKING = {"rule": "Stacking", "model": MODEL}
COMBINED_BY_TRANSFORM = {
    "combination": {"rule": "Transform", "predictions": "Values"},
    "transforms": declare("CountingMerges", memberOutputs=True),
}
WEB_APP = {
    "type": "Functions",
    "allowCode": True,
    "files": {"functions": {"uri": "file:///functions.zip"}},
    "options": {"inputs": [X], "outputs": [Y], "predict": True, "app": {"path": "/predict"}},
}

CHANGES: dict[EnsembleFeature, dict[str, Any]] = {
    features.LEVELS: {"b": {"level": 2}, "inputs": X | {"name": "s", "shape": [2], "stack": {"groups": [["a"]]}}},
    features.SHADOWS: {"b": {"shadow": True}},
    features.CASCADE: {"combination": {"cascade": {"sameAnswer": "Always"}}},
    features.QUORUM: {"serving": {"quorum": {"minMembers": 1, "deadlineMs": 5}}},
    features.PARTITION: {"a": {"partition": {"objective": "Latency"}}},
    features.PER_ROW_RULE: {"combination": STACKING},
    features.ALL_MEMBERS_RULE: {"combination": STACKING},
    features.UNBOUNDED_RULE: {"combination": {"rule": "Median"}},
    features.TRANSFORM_RULE: COMBINED_BY_TRANSFORM,
    features.MEMBER_RETURNS: COMBINED_BY_TRANSFORM | {"a": {"returns": ["y"]}},
    features.UNSPLITTABLE_FORMAT: {"a": {"model": MODEL | {"format": "LightGBM"}}},
    features.PREPARE: {"a": {"prepare": MODEL}},
    features.MEMBER_COLUMNS: {"a": {"columns": ["x"]}},
    features.MEMBER_CLASSES: {"a": {"classes": ["yes", "no"]}},
    features.INT8: {"a": {"precision": "INT8", "calibration": CALIBRATION}},
    features.FP32_STRICT: {"a": {"precision": "FP32Strict"}},
    features.TEXT: {"inputs": {"name": "text", "datatype": "BYTES", "shape": [1]}},
    features.VARIABLE_INPUTS: {"inputs": X | {"name": "tokens", "shape": [-1]}},
    features.COMPUTED_OUTPUTS: {"outputs": {"name": "z", "datatype": "INT64", "shape": [], "kind": "Label", "of": "y"}},
    features.WEB_APP: COMBINED_BY_TRANSFORM | {"transforms": WEB_APP},
    features.GRPC: {"serving": {"grpcPort": 8001}},
    features.LATER_TRANSFORMS: {"transforms": [declare("Identity"), declare("Identity")]},
}
"""For each feature: fields of the members `a` and `b` or of a section, or a further tensor."""


def make_spec(*changes: dict[str, Any]) -> dict[str, Any]:
    members = {name: {"name": name, "model": MODEL} for name in "ab"}
    spec = {"members": list(members.values()), "inputs": [X], "outputs": [Y], "combination": {}, "serving": {}}
    for change in changes:
        for key, fields in change.items():
            if key in ("inputs", "outputs", "transforms"):
                spec.setdefault(key, []).extend(fields if isinstance(fields, list) else [fields])
            else:
                (members | spec)[key].update(fields)
    return spec


def dump_manifest(spec: dict[str, Any]) -> str:
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "pair"}}
    return yaml.safe_dump(document | {"spec": spec})


def make_config(spec: dict[str, Any]) -> RuntimeConfig:
    devices = [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}]
    cells = [{"device": "cpu", "member": name, "batchSize": 1} for name in "ab"]
    return RuntimeConfig.model_validate(spec | {"name": "pair", "devices": devices, "cells": cells})


@pytest.mark.parametrize(
    "exclusion",
    [exclusion for exclusion in EXCLUSIONS if exclusion.feature is not features.OPTIMIZE],
    ids=lambda exclusion: f"{exclusion.feature.title} with {exclusion.other.title}",
)
def test_features_are_valid_alone_and_rejected_together(exclusion: Exclusion) -> None:
    changes = [CHANGES[exclusion.feature], CHANGES[exclusion.other]]
    for change in changes:
        load_manifest(dump_manifest(make_spec(change)), folder="/")
        make_config(make_spec(change))

    with pytest.raises(ManifestError, match=exclusion.reason):
        load_manifest(dump_manifest(make_spec(*changes)), folder="/")
    with pytest.raises(ValidationError, match=exclusion.reason):
        make_config(make_spec(*changes))


def test_error_names_both_fields() -> None:
    spec = make_spec(CHANGES[features.CASCADE], CHANGES[features.SHADOWS])

    with pytest.raises(ManifestError, match=r"spec\.combination\.cascade: .*members\[1\]\.shadow"):
        load_manifest(dump_manifest(spec), folder="/")


def test_rule_of_one_output_counts_too() -> None:
    embedding = {"name": "e", "datatype": "FP32", "shape": [4], "kind": "Embedding", "rule": "Concatenate"}

    with pytest.raises(ValidationError, match=r"serving\.quorum: .*outputs\[1\]\.rule"):
        make_config(make_spec(CHANGES[features.QUORUM], {"outputs": embedding}))


def test_settings_of_different_members_do_not_conflict() -> None:
    config = make_config(make_spec(CHANGES[features.PARTITION], {"b": CHANGES[features.PREPARE]["a"]}))

    assert config.members[0].partition and config.members[1].prepare


def test_commands_reject_a_stack_before_they_read_data(tmp_path: Path) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(dump_manifest(make_spec(CHANGES[features.LEVELS])))
    absent = tmp_path / "absent.npz"

    with pytest.raises(DataError, match=r"optimize.* stack levels"):
        optimize_ensemble(file, OptimizeOptions(absent, None, None, DataOptions(), 0.99, 0.01, None))
    with pytest.raises(DataError, match=r"--agreement: .* stack levels"):
        evaluate_ensemble(file, EvaluateOptions(absent, agreement=0.99))
