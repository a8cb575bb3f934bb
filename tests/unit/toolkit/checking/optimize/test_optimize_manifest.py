"""The manifest fields that `ensemblectl optimize` writes, and the hint of `up`."""

from __future__ import annotations

import base64
import json
import zlib
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml
from pydantic import ValidationError

from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.config import Member, RuntimeConfig
from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.util import cpu_features
from ensemblectl.checking.optimize.hint import suggest_optimization
from ensemblectl.checking.optimize.optimized_manifest import write_optimization
from ensemblectl.checking.tuning.search_scope import find_scope
from ensemblectl.util.choices import SearchPart
from ensemblectl.util.manifests.files import read_manifest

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
        choice = {"variant": precision, "precision": precision, "calibration": calibration}
        write_optimization(file, {"members": [{"name": name} | choice for name in "ab"]}, members)
        spec = read_manifest(file).ensemble.spec
        written = [to_runtime_member(member, DIGEST) for member in spec.members]
        assert [(m.precision, m.calibration) for m in written] == [(precision, calibration)] * 2
        revisions.add(hash_pod_revision(spec, dict.fromkeys("ab", DIGEST)))
        digests.add(spec.members[0].digest)
    assert len(revisions) == 4 and len(digests) == 3


def make_manifest(**spec: Any) -> dict[str, Any]:
    members = [{"name": name, "model": dict(MODEL)} for name in "abc"]
    return MANIFEST | {"spec": {"members": members, **TENSORS, **spec}}


def write_search(file: Path, kept: str, stages: list[list[str]] | None = None) -> Any:
    members = [to_runtime_member(member, DIGEST) for member in read_manifest(file).ensemble.spec.members]
    choice = {"precision": "BF16", "calibration": None}
    report = {
        "members": [{"name": m.name, "variant": "BF16" if m.name in kept else None} | choice for m in members],
        "searched": ["precisions", "members", "cascade"],
        "targetAgreement": 0.98,
        "rows": {"test": 400},
    }
    if stages:
        report["cascade"] = {"stages": stages, "thresholds": [1e-5], "reached": [1, 0.2]}
    write_optimization(file, report, members)
    return read_manifest(file).ensemble.spec


@pytest.mark.parametrize("kept", ["ab", "ac", "bc"])
@pytest.mark.parametrize(
    "dump",
    [yaml.safe_dump, partial(yaml.safe_dump, default_flow_style=None, line_break="\r\n"), json.dumps],
    ids=["block", "mixed with CRLF", "JSON"],
)
def test_members_and_cascade_can_be_replaced_and_removed(tmp_path: Path, dump: Any, kept: str) -> None:
    file = tmp_path / "m.yaml"
    old = {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]], "audit": 0.5}
    file.write_bytes(dump(make_manifest(combination={"cascade": old})).encode())
    spec = write_search(file, kept, [[kept[1]], [kept[0]]])
    assert [(member.name, member.precision) for member in spec.members] == [(name, "BF16") for name in kept]
    cascade = spec.combination.cascade
    assert (cascade.agreement, cascade.same_answer, cascade.audit, cascade.thresholds) == (0.98, None, 0.5, (1e-5,))
    spec = write_search(file, kept[1])
    assert [member.name for member in spec.members] == [kept[1]] and spec.combination.cascade is None


def test_exact_cascade_stays_if_no_other_is_found(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(yaml.safe_dump(make_manifest(combination={"cascade": {"sameAnswer": "Always"}})))
    assert write_search(file, "abc").combination.cascade.same_answer == "Always"


UNDER_LOAD = {"sameAnswer": "Always", "stages": [["a"]], "underLoad": {"agreement": 0.9, "thresholds": [0.1]}}


@pytest.mark.parametrize(
    ("spec", "requested", "searched", "min_members"),
    [
        ({}, "precisions members cascade", "precisions members cascade", 1),
        ({}, "cascade", "cascade", 3),
        ({"combination": {"rule": "Median"}}, "members cascade", "members", 1),
        ({"serving": {"quorum": {"minMembers": 2, "deadlineMs": 50}}}, "members", "members", 2),
        ({"serving": {"quorum": {"minMembers": 3, "deadlineMs": 50}}}, "members cascade", "cascade", 3),
        ({"combination": {"cascade": {"sameAnswer": "Always"}}}, "precisions members", "precisions", 3),
        ({"combination": {"cascade": UNDER_LOAD}}, "precisions members cascade", "precisions", 3),
        ({"combination": {"rule": "Stacking", "model": MODEL}}, "precisions members cascade", "precisions", 3),
    ],
)
def test_parts_that_do_not_apply_are_skipped_with_a_reason(
    tmp_path: Path, spec: dict[str, Any], requested: str, searched: str, min_members: int
) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(json.dumps(make_manifest(**spec)))
    scope = find_scope(read_manifest(file).ensemble.spec, set(map(SearchPart, requested.split())))
    assert (" ".join(scope.searched), scope.min_members) == (searched, min_members)
    assert scope.skipped.keys() == set(requested.split()) - set(searched.split())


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
        ("avx2 avx512f", "FP32", 10, "may be faster in INT8"),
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


@pytest.mark.parametrize(
    ("kind", "rule", "is_hinted"),
    [("MultiClass", "SoftVote", True), ("Regression", "Mean", False), ("Embedding", "Mean", False)],
)
def test_cascade_is_hinted_only_where_it_is_valid(kind: str, rule: str, is_hinted: bool) -> None:
    config = {
        "name": "test",
        "members": [{"name": name, "model": MODEL | {"format": "LightGBM"}} for name in "ab"],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3], "kind": kind}],
        "combination": {"rule": rule},
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in "ab"],
        "predictedRowsPerSecond": 10,
    }
    hint = suggest_optimization(RuntimeConfig.model_validate(config))
    assert ("some of the members" in (hint or "")) == is_hinted
