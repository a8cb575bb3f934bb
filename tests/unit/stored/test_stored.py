"""Data stored by each earlier release opens completely. The fixtures are exactly as that release wrote them."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.controller.kube.records import ProfileRecord, parse_record, parse_spec_revision
from ensemble_operator.controller.kube.resources import PROFILES
from ensemble_operator.manifests.revision import hash_desired_spec, hash_pod_revision, hash_spec_revision, restore_spec
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import parse_model_profiles
from ensemble_runtime.config import ModelFormat, ModelSource, Partition, PartitionObjective
from ensemble_runtime.data.storage.cache import fetch
from ensemblectl.running.local.measured_plans import load_measured_plan
from ensemblectl.running.local.planning import PlanningInput, prepare_planning
from ensemblectl.running.local.profile_store import ProfileStore, get_default_root

A, B = "a" * 64, "b" * 64
MIB = 2**20
RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/edition.json"))
RELEASE_7_MANIFESTS = list(json.loads((Path(__file__).parent / "91e13555" / "hashes.json").read_text()))
RELEASE_8_MANIFESTS = list(json.loads((Path(__file__).parent / "72232c88" / "hashes.json").read_text()))
RELEASE_9_MANIFESTS = list(json.loads((Path(__file__).parent / "ce7b9f9c" / "hashes.json").read_text()))


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Copy a release's fixtures, and use them as the user's cache."""
    folder = Path(shutil.copytree(request.param, tmp_path / "release"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
    return folder


@pytest.fixture
def prepared(release: Path) -> PlanningInput:
    return prepare_planning(release / "ensemble.yaml", [])


def test_profiles_are_found(release: Path) -> None:
    split = Partition(objective=PartitionObjective.MEMORY, latency_ms=50)
    pair = "NVIDIA-A100-SXM4-40GB:cpu-1"
    store = ProfileStore(get_default_root(), "EPYC (25-1-1)")
    found = store.load([(A, "cpu-1", "FP32", None), (B, pair, "FP32", split)])
    assert found.get(A, "cpu-1", "FP32", None) == Profile(
        A, "cpu-1", "FP32", (Point(1, 0.25, 1000), Point(8, 1.5, 2000))
    )
    assert found.get(B, pair, "FP32", split) == Profile(B, pair, "FP32", (Point(1, 0.125, 1000, 500),), split)
    assert found.interference == {("cpu-1", A, B): 0.9}


def test_fields_of_a_later_release_survive_this_one(release: Path) -> None:
    """Releases that share a home folder preserve each other's fields."""
    store = ProfileStore(get_default_root(), "EPYC (25-1-1)")
    (path,) = get_default_root().glob(f"{A}/*.json")
    document = json.loads(path.read_text())
    document |= {"formatVersion": 1, "energy": {"joules": 7}}
    document["points"][0]["watts"] = 11
    path.write_text(json.dumps(document))
    store.save(Profile(A, "cpu-1", "FP32", (Point(8, 1.25, 2000),)))
    after = json.loads(path.read_text())
    assert after["energy"] == {"joules": 7}
    assert [point.get("watts") for point in after["points"]] == [11, None]
    known = store.load([(A, "cpu-1", "FP32", None)]).get(A, "cpu-1", "FP32", None)
    assert known is not None and known.points == (Point(1, 0.25, 1000), Point(8, 1.25, 2000))


def test_profiles_of_a_cluster_are_read_with_fields_of_a_later_release(release: Path) -> None:
    bodies = json.loads((release / "profiles.json").read_text())
    bodies[0]["spec"] |= {"energy": {"joules": 7}}
    bodies[0]["spec"]["points"][0]["watts"] = 11
    single, pair = (parse_record(PROFILES, body) for body in bodies[:2])
    assert isinstance(single, ProfileRecord) and isinstance(pair, ProfileRecord)
    assert single.uri == "https://nowhere/big"
    found = parse_model_profiles([single.document, pair.document])
    assert found.get(A, "A100", "FP16", None) == Profile(
        A, "A100", "FP16", (Point(1, 0.01, 500 * MIB), Point(8, 0.04, 600 * MIB))
    )
    split = Partition(objective=PartitionObjective.MEMORY, latency_ms=50)
    points = (Point(1, 0.125, 1000 * MIB, 500 * MIB),)
    assert found.get(B, "A100:cpu-1", "FP32", split) == Profile(B, "A100:cpu-1", "FP32", points, split)


def test_a_fetched_model_is_not_fetched_again(release: Path) -> None:
    content = b"a model\n"
    pinned = ModelSource(
        uri="https://nowhere.invalid/m", format=ModelFormat.ONNX, sha256=hashlib.sha256(content).hexdigest()
    )
    assert fetch(pinned, release / "cache" / "ensembles" / "models").path.read_bytes() == content


def test_the_measured_plan_is_served(release: Path, prepared: PlanningInput) -> None:
    found = load_measured_plan(prepared)
    assert found is not None and found.rate == 123.5
    assert found.plan.digest == json.loads((release / "hashes.json").read_text())["plan"]


def test_upgrade_changes_no_hash(release: Path, prepared: PlanningInput) -> None:
    """Pods, spec revisions and rollout failures are identified by hashes of the spec."""
    spec, hashes = prepared.ensemble.spec, json.loads((release / "hashes.json").read_text())
    assert hash_pod_revision(spec, prepared.digests) == hashes["revision"]
    assert hash_spec_revision(spec, prepared.digests) == hashes["edition"]
    assert hash_desired_spec(spec) == hashes["asked"]


def test_upgrade_changes_no_hash_of_an_autoscaled_ensemble() -> None:
    folder = Path(__file__).parent / "d3649ced"
    spec = load_manifest((folder / "autoscaled.yaml").read_text(), folder="/models").ensemble.spec
    hashes = json.loads((folder / "hashes.json").read_text())["autoscaled"]
    digests = {"big": A, "small": B}
    assert hash_pod_revision(spec, digests) == hashes["revision"]
    assert hash_spec_revision(spec, digests) == hashes["edition"]
    assert hash_desired_spec(spec) == hashes["asked"]


def test_stored_revision_can_be_restored(release: Path, prepared: PlanningInput) -> None:
    body: dict[str, Any] = json.loads((release / "edition.json").read_text())
    notes = body["metadata"]["annotations"]
    notes["ensembles.dev/failure"] = json.dumps(json.loads(notes["ensembles.dev/failure"]) | {"ofALaterRelease": 1})
    record = parse_spec_revision(body, "uid-1")
    assert record is not None and record.served and record.failure is not None
    assert (record.ordinal, record.digests) == (3, {"big": A, "small": B})
    spec = EnsembleSpec.model_validate_json(restore_spec(json.loads(record.content), prepared.ensemble.spec))
    assert spec == prepared.ensemble.spec


def test_rejected_change_stays_rejected_after_an_upgrade() -> None:
    folder = Path(__file__).parent / "a490328a"
    spec = load_manifest((folder / "ensemble.yaml").read_text(), folder="/models").ensemble.spec

    record = parse_spec_revision(json.loads((folder / "edition.json").read_text()), "uid-1")

    assert record is not None and record.failure is not None
    assert record.failure.change_hash is not None
    assert record.failure.applies_to(spec)


def test_stored_manifest_is_read(release: Path) -> None:
    manifest = load_manifest((release / "ensemble.yaml").read_text(), folder="/models")
    assert [member.name for member in manifest.ensemble.spec.members] == ["big", "small"]
    assert [profile.spec.device_type for profile in manifest.profiles] == ["A100", "A100"]


def test_gpu_and_fusion_costs_of_format_version_1_are_read() -> None:
    folder, digest = Path(__file__).parent / "7f0b1a2", "c" * 64
    point = Point(8, 0.5, 900 * MIB, 0, 0.25, 0.125, 300 * MIB, 0.0625)
    expected = Profile(digest, "A100", "FP32", (point,), architecture="d" * 16)
    store = ProfileStore(folder / "cache" / "ensembles" / "profiles", "EPYC (25-1-1)", row_bytes=16)
    assert store.load([(digest, "A100", "FP32", None)]).get(digest, "A100", "FP32") == expected
    body = json.loads((folder / "profiles.json").read_text())[2]
    document = ModelProfile.model_validate_json(json.dumps(body | {"metadata": {"name": body["metadata"]["name"]}}))
    assert document.spec.row_bytes == 16
    assert parse_model_profiles([document]).get(digest, "A100", "FP32") == expected


@pytest.mark.parametrize(
    ("commit", "manifest"),
    [
        ("5f9acb54", "pushed/s3.yaml"),
        ("f7ceee30", "saved/batched/ensemble.yaml"),
        ("f7ceee30", "saved/records/ensemble.yaml"),
        ("f7ceee30", "saved/rule/ensemble.yaml"),
        ("f7ceee30", "saved/python-member/ensemble.yaml"),
        *(("91e13555", manifest) for manifest in RELEASE_7_MANIFESTS),
        *(("72232c88", manifest) for manifest in RELEASE_8_MANIFESTS),
        *(("ce7b9f9c", manifest) for manifest in RELEASE_9_MANIFESTS),
        ("bc5b4e5c/apps", "asgi/ensemble.yaml"),
        ("bc5b4e5c/apps", "wsgi/ensemble.yaml"),
    ],
)
def test_upgrade_changes_no_hash_of_a_generated_manifest(commit: str, manifest: str) -> None:
    folder = Path(__file__).parent / commit
    spec = load_manifest((folder / manifest).read_text(), folder="/models").ensemble.spec
    hashes = json.loads((folder / "hashes.json").read_text())[manifest]
    digests = {member.name: member.model.sha256 for member in spec.members}
    assert hash_pod_revision(spec, digests) == hashes["revision"]
    assert hash_spec_revision(spec, digests) == hashes["edition"]
    assert hash_desired_spec(spec) == hashes["asked"]


@pytest.mark.parametrize(("commit", "number", "version"), [("5f9acb54", 5, "0.5.0"), ("f7ceee30", 6, "0.6.0")])
def test_stored_revision_keeps_its_runtime(commit: str, number: int, version: str) -> None:
    body = json.loads((Path(__file__).parent / commit / "edition.json").read_text())

    record = parse_spec_revision(body, "uid-1")

    assert record.runtime.release == number
    assert record.runtime.images["onnx"] == f"localhost/ensemble-runtime:{version}-onnx"
