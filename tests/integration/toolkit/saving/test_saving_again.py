"""Saving again keeps the user's settings, and the argument `manifest` adds some."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from sklearn.linear_model import LogisticRegression

import ensemblectl
from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.authoring.manifest import build_document
from ensemblectl.saving.writing import writer
from ensemblectl.saving.writing.settings.edits import to_tree
from ensemblectl.saving.writing.settings.merge import Earlier, merge_settings
from support.saving import read_spec

DATA = pd.DataFrame(np.random.default_rng(0).random((30, 2)), columns=["a", "b"]).assign(count=np.arange(30))
RELEASE_6 = Path(__file__).parents[3] / "unit/stored/f7ceee30/saved"
CALIBRATION = Calibration(model="a" * 64, tensors={"x": TensorRange(low=0, high=1)}).encode()
SERVING = {"apiKeys": {"secretName": "clients"}, "timeoutMs": 4321}
COMMENTED_SERVING = """\
  # Agreed with the security team.
  serving:
    apiKeys: {secretName: clients}  # rotated monthly
    timeoutMs: 4321
# The end.
"""


def save(folder, strength=1.0, names=("linear", "other"), *, verify=False, **options):
    members = {name: LogisticRegression(C=strength).fit(DATA, DATA.a > 0.5) for name in names}
    return ensemblectl.save(folder, members, data=DATA, verify=verify, **options)


def edit(manifest, change):
    document = yaml.safe_load(manifest.read_text())
    change(document["spec"])
    manifest.write_text(yaml.safe_dump(document))


def test_settings_and_comments_stay_in_their_places(tmp_path):
    def customize(text):
        text = text.replace("metadata:\n  name: churn\n", 'metadata:\n  name: scores\n  labels: {team: "a"}  # ours\n')
        return (
            text.replace("    - name: other\n", "    # The challenger.\n    - name: other  # new\n") + COMMENTED_SERVING
        )

    manifest = save(tmp_path / "churn").manifest
    manifest.write_text(customize(manifest.read_text()))
    expected = customize(save(tmp_path / "fresh" / "churn", 2.0).manifest.read_text()).replace('team: "a"', "team: a")
    assert expected.count("# The challenger") == expected.count("# ours") == 1

    for _ in range(2):
        assert not save(tmp_path / "churn", 2.0).warnings
        assert manifest.read_text() == expected


def test_shadow_and_other_documents_stay(tmp_path):
    shadow = {"name": "trial", "shadow": True, "model": {"uri": "s3://models/trial.txt", "format": "LightGBM"}}
    manifest = save(tmp_path).manifest
    profile = "---\n# Measured last week.\nkind: ModelProfile\n"
    manifest.write_text(manifest.read_text() + profile)
    assert save(tmp_path, 2.0).manifest.read_text().endswith(profile)

    manifest.write_text(manifest.read_text().removesuffix(profile))
    for members in ([shadow], [shadow], []):
        save(tmp_path, manifest={"spec": {"members": members}})
        assert read_spec(manifest)["members"][2:] == [shadow]


def test_nothing_that_was_generated_outlives_its_cause(tmp_path):
    members = {"linear": lambda frame: frame.a.to_numpy(), "gone": lambda frame: frame.b.to_numpy()}
    ensemblectl.save(tmp_path / "old", members, data=DATA, weights=[1, 2], explain=True, verify=False)
    report = save(tmp_path / "old")
    assert read_spec(report.manifest) == read_spec(save(tmp_path / "new").manifest)
    (warning,) = report.warnings
    assert warning.startswith("clients of the earlier version would notice: output 'prediction'")


@pytest.mark.parametrize("name", ["batched", "python-member", "records", "rule"])
def test_folder_of_release_6_keeps_its_settings(tmp_path, name):
    manifest = shutil.copytree(RELEASE_6 / name, tmp_path / name) / "ensemble.yaml"
    names = [member["name"] for member in read_spec(manifest)["members"]]
    text = manifest.read_text().replace("    model:", "    batchSizes: [8]\n    model:", 1)
    manifest.write_text(text + COMMENTED_SERVING)
    options = {"names": names, "combine": lambda outputs, _: sum(outputs.values()), "batched": True}

    save(manifest.parent, **options)

    expected = read_spec(save(tmp_path / "new", **options).manifest) | {"serving": SERVING}
    expected["members"][0]["batchSizes"] = [8]
    assert read_spec(manifest) == expected
    assert manifest.read_text().endswith(COMMENTED_SERVING)


def test_fitted_values_last_as_long_as_their_models(tmp_path):
    cascade = {"stages": [["linear"], ["other"]], "thresholds": [0.5], "agreement": 0.99}
    manifest = save(tmp_path).manifest
    edit(manifest, lambda spec: spec["combination"].update(cascade=cascade))
    assert not save(tmp_path).warnings
    assert read_spec(manifest)["combination"]["cascade"] == cascade

    edit(manifest, lambda spec: spec["outputs"][0].update(temperature=2.0))
    edit(manifest, lambda spec: spec["members"][0].update(weight=3))
    edit(manifest, lambda spec: spec["members"][1].update(batchSizes=[8]))
    report = save(tmp_path, 2.0, names=["linear"])

    for field in ("cascade", "temperature", "weight", "batchSizes"):
        assert field not in manifest.read_text()
        assert f".{field}`" in str(report)


def test_only_a_retrained_member_loses_its_calibration():
    def build(digest, **fields):
        members = []
        for name, sha256 in {"same": "a" * 64, "retrained": digest * 64}.items():
            members.append({"name": name, "model": {"uri": "file://./m", "format": "ONNX", "sha256": sha256}, **fields})
        tensors = {key: [{"name": key, "datatype": "FP32", "shape": [2]}] for key in ("inputs", "outputs")}
        return build_document("nets", {"members": members, **tensors})

    earlier = Earlier(to_tree(build("b", precision="INT8", calibration=CALIBRATION)), to_tree(build("b")))
    merged = merge_settings(build("c"), earlier, {}, "/")

    same, retrained = yaml.safe_load(merged.text)["spec"]["members"]
    assert (same["precision"], same["calibration"]) == ("INT8", CALIBRATION)
    assert retrained.keys() == {"name", "model"}
    assert "members.retrained.calibration" in merged.warnings[0]


def test_argument_is_merged_although_only_a_cluster_has_its_secret(tmp_path):
    spec = {"serving": SERVING, "members": [{"name": "other", "batchSizes": [4]}], "objective": {"p99Ms": 50}}
    report = save(tmp_path, manifest={"metadata": {"namespace": "risk"}, "spec": spec}, verify=True)
    assert report.largest_difference < 1e-6

    save(tmp_path, 2.0, manifest={"spec": {"serving": {"timeoutMs": None, "optionalColumns": ["b"]}}})

    document = yaml.safe_load(report.manifest.read_text())
    assert document["metadata"]["namespace"] == "risk"
    assert document["spec"]["serving"] == {"apiKeys": SERVING["apiKeys"], "optionalColumns": ["b"]}
    assert [member.get("batchSizes") for member in document["spec"]["members"]] == [None, [4]]


@pytest.mark.parametrize(
    ("manifest", "message"),
    [
        ("ensemble.yaml", "expected a mapping"),
        ({"serving": SERVING}, "got 'serving'"),
        ({"metadata": {"namespace": "Not Valid"}}, "metadata.namespace"),
        ({"spec": {"serving": {"apiKey": {}}}}, "serving.apiKey"),
        ({"spec": {"replicas": "2"}}, "spec.replicas"),
        ({"spec": {"replicas": object()}}, "JSON"),
        ({"spec": {"autoscaling": {"maxDevices": 2}}}, "p99Ms"),
        ({"spec": {"members": [{"name": "typo", "fuse": False}]}}, "got 'typo'"),
        ({"spec": {"members": [{"name": "other", "weight": 2}]}}, "members.other.weight"),
        ({"spec": {"members": None}}, "generates"),
    ],
)
def test_invalid_argument_is_rejected_before_any_export(tmp_path, monkeypatch, manifest, message):
    monkeypatch.setattr(writer, "store_member", lambda *_, **__: pytest.fail("a member was exported"))
    with pytest.raises(EnsembleError, match=message):
        save(tmp_path / "saved", manifest=manifest)
    assert not (tmp_path / "saved").exists()


@pytest.mark.parametrize(
    ("line", "message"),
    [("serving: {", "cannot keep its settings"), ("serving: {optionalColumns: [z]}", "optionalCol")],
)
def test_settings_that_cannot_be_kept_leave_the_folder_unchanged(tmp_path, line, message):
    manifest = save(tmp_path).manifest
    text = f"{manifest.read_text()}  {line}\n"
    manifest.write_text(text)
    with pytest.raises(EnsembleError, match=message):
        save(tmp_path, 2.0)
    assert manifest.read_text() == text


def test_new_manifest_appears_at_once_and_after_all_its_files(tmp_path, monkeypatch):
    def has_its_files():
        spec = read_spec(manifest)
        for source in (spec["verification"], *(member["model"] for member in spec["members"])):
            path = tmp_path / source["uri"].removeprefix("file://")
            if hashlib.sha256(path.read_bytes()).hexdigest() != source["sha256"]:
                return False
        return True

    def observe(move):
        def observed(source, destination):
            move(source, destination)
            states.append("old" if manifest.read_text() == old else has_its_files())

        return observed

    manifest = save(tmp_path).manifest
    old = manifest.read_text()
    states = []
    for name in ("rename", "replace"):
        monkeypatch.setattr(Path, name, observe(getattr(Path, name)))
    save(tmp_path, 2.0)
    assert (set(states[:-1]), states[-1]) == ({"old"}, True)
