"""The manifest fields that `ensemblectl optimize` writes, and the hint of `up`."""

from __future__ import annotations

import base64
import json
import zlib
from pathlib import Path
from typing import Any

import pytest
import yaml
from pydantic import ValidationError

from ensemble_operator.evaluation.precisions import write_precisions
from ensemble_operator.manifest_file import read_manifest
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_operator.reports.optimization import suggest_optimization
from ensemble_runtime.config import Member, RuntimeConfig
from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.util import cpu_features

DIGEST = "a" * 64
MODEL = {"uri": "file://./a.onnx", "format": "ONNX"}
TENSORS = {key: [{"name": key, "datatype": "FP32", "shape": [4]}] for key in ("inputs", "outputs")}
MANIFEST = {
    "apiVersion": "ensembles.dev/v1alpha1",
    "kind": "InferenceEnsemble",
    "metadata": {"name": "test"},
    "spec": {"members": [{"name": "a", "model": MODEL}, {"model": dict(MODEL), "name": "b"}], **TENSORS},
}


def encode(high: float = 1.0) -> str:
    return Calibration(model=DIGEST, tensors={"x": TensorRange(low=0, high=high)}).encode()


@pytest.mark.parametrize(
    "text",
    [
        yaml.safe_dump(MANIFEST, sort_keys=False),
        yaml.safe_dump(MANIFEST, default_flow_style=None),
        json.dumps(MANIFEST),
    ],
)
def test_precisions_can_be_written_replaced_and_undone(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "m.yaml").write_text(text)
    revisions, digests = set(), set()
    for precision, calibration in [("INT8", encode()), ("INT8", encode(2)), ("BF16", None), ("FP32", None)]:
        members = [to_runtime_member(member, DIGEST) for member in read_manifest(file).ensemble.spec.members]
        report = {"members": [{"name": name, "precision": precision, "calibration": calibration} for name in "ab"]}
        write_precisions(file, report, members)
        spec = read_manifest(file).ensemble.spec
        written = [to_runtime_member(member, DIGEST) for member in spec.members]
        assert [(m.precision, m.calibration) for m in written] == [(precision, calibration)] * 2
        revisions.add(hash_pod_revision(spec, dict.fromkeys("ab", DIGEST)))
        digests.add(spec.members[0].digest)
    assert len(revisions) == 4 and len(digests) == 3


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"calibration": None}, "required by precision INT8"),
        ({"precision": "BF16"}, "required by precision INT8"),
        ({"model": MODEL | {"sha256": "b" * 64}}, "another `model.sha256`"),
        ({"model": MODEL | {"sha256": DIGEST, "format": "TorchExport"}}, "requires an ONNX model"),
        ({"calibration": encode()[:-8]}, "damaged"),
        ({"calibration": "not base64"}, "damaged"),
        ({"calibration": base64.b64encode(zlib.compress(b" " * 2**25)).decode()}, "damaged"),
    ],
)
def test_invalid_calibration_is_rejected(fields: dict[str, Any], reason: str) -> None:
    valid = {"name": "a", "model": MODEL | {"sha256": DIGEST}, "precision": "INT8", "calibration": encode()}
    assert not Member.model_validate(valid).can_fuse
    with pytest.raises(ValidationError, match=reason):
        Member.model_validate(valid | fields)


@pytest.mark.parametrize(
    ("flags", "precision", "rate", "hinted"),
    [
        ("avx512_vnni avx512_bf16", "FP32", 10, "INT8"),
        ("avx512_bf16", "FP32", 10, "BF16"),
        ("avx2 avx512f", "FP32", 10, None),
        ("avx512_vnni", "BF16", 10, None),
        ("avx512_vnni", "FP32", 1e5, None),
    ],
)
def test_hint_appears_only_if_a_gain_is_possible(
    monkeypatch: pytest.MonkeyPatch, flags: str, precision: str, rate: float, hinted: str | None
) -> None:
    monkeypatch.setattr(cpu_features, "read_cpu_flags", lambda: frozenset(flags.split()))
    config = {
        "name": "test",
        "members": [{"name": "a", "model": MODEL, "precision": precision}],
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": [{"device": "cpu", "member": "a", "batchSize": 8}],
        "predictedRowsPerSecond": rate,
    }
    hint = suggest_optimization(RuntimeConfig.model_validate(config | TENSORS))
    assert hint is None if hinted is None else hint is not None and hinted in hint and "\n" not in hint
