"""Release a490328a's manifests with transforms keep their hashes, their profiles and their verification samples.

`tests/integration/stored` serves the same folders. These tests need neither AutoGluon nor nnU-Net.
"""

from __future__ import annotations

import json
import zipfile
from dataclasses import asdict
from pathlib import Path

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest, load_profiles
from ensemble_operator.controller.kube.records import ProfileRecord, parse_record, parse_spec_revision
from ensemble_operator.controller.kube.resources import PROFILES
from ensemble_operator.manifests.revision import hash_desired_spec, hash_pod_revision, hash_spec_revision, restore_spec
from ensemble_operator.manifests.transforms import find_transform_profile, get_transform_key
from ensemble_operator.profiles.profile import Point, TransformFacts
from ensemble_operator.profiles.table import parse_model_profiles
from ensemble_runtime.config.verification import hash_member
from ensemblectl.running.local.profile_store import ProfileStore

RELEASE = Path(__file__).parent / "a490328a"
FOLDERS = ("photos", "autogluon", "nnunet")


def load_spec(manifest: str) -> EnsembleSpec:
    """Read a stored manifest as if it were in /models, because the hashes cover the models' absolute URIs."""
    return load_manifest((RELEASE / manifest).read_text(), folder="/models").ensemble.spec


@pytest.mark.parametrize("manifest", ["transforms.yaml", *(f"{folder}/ensemble.yaml" for folder in FOLDERS)])
def test_upgrade_changes_no_hash(manifest: str) -> None:
    spec = load_spec(manifest)
    digests = {member.name: member.model.sha256 for member in spec.members}
    released = json.loads((RELEASE / "hashes.json").read_text())[manifest]

    assert hash_pod_revision(spec, digests) == released["revision"]
    assert hash_spec_revision(spec, digests) == released["edition"]
    assert hash_desired_spec(spec) == released["asked"]


def test_stored_revision_can_be_restored() -> None:
    spec = load_spec("transforms.yaml")

    record = parse_spec_revision(json.loads((RELEASE / "transforms-edition.json").read_text()), "uid-1")

    assert record is not None
    assert EnsembleSpec.model_validate_json(restore_spec(json.loads(record.content), spec)) == spec


def test_profile_is_found_in_the_cache_and_in_the_cluster() -> None:
    spec = load_spec("transforms.yaml")
    store = ProfileStore(RELEASE / "cache" / "ensembles" / "profiles", "EPYC (25-1-1)")
    record = parse_record(PROFILES, json.loads((RELEASE / "profiles.json").read_text())[2])
    assert isinstance(record, ProfileRecord)

    for table in (store.load([get_transform_key(spec)]), parse_model_profiles([record.document])):
        profile = find_transform_profile(spec, table)
        assert profile is not None
        assert profile.points == (Point(1, 0.5, 64 * 2**20),)
        assert profile.transform == TransformFacts("a photo", rows=196, item_bytes=4096)


@pytest.mark.parametrize("folder", FOLDERS)
def test_profile_file_still_covers_the_transforms(folder: str) -> None:
    documents = load_profiles((RELEASE / folder / "profiles.yaml").read_text())

    assert find_transform_profile(load_spec(f"{folder}/ensemble.yaml"), parse_model_profiles(documents)) is not None


@pytest.mark.parametrize("folder", FOLDERS)
def test_verification_samples_still_apply_to_every_member(folder: str) -> None:
    """A member whose digests have changed would serve unverified."""
    spec = load_spec(f"{folder}/ensemble.yaml")
    with zipfile.ZipFile(RELEASE / folder / "ensemble.samples.npz") as samples:
        released = json.loads(samples.read("samples.json"))["members"]

    for member in spec.members:
        digests = hash_member(member, member.model.sha256, spec.inputs, spec.outputs, spec.combination.predictions)
        assert asdict(digests) == released[member.name]
