"""The options of transforms on a real API server: typos are rejected, and all that was valid is stored unchanged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_runtime.config.transforms.registry import list_builtin_transform_types, load_options_class
from support.releases import RELEASE_4, ROOT, extract_release
from support.testbed.client import ApiError, Manifest
from support.testbed.controlplane import ControlPlane
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)  # the first test starts the control plane
STORED = ROOT / "tests" / "unit" / "stored" / RELEASE_4
TYPO = {"type": "SlidingWindows", "options": {"overlapp": 0.5}}
UNUSUAL_TRANSFORMS = [
    {"type": "Photo", "options": {"reduced_decoding": True, "longestSide": None, "resize": [{"size": None}]}},
    {"type": "SlidingWindows", "options": {"blending": "constant"}},
    {"type": "Flips", "options": {}},
    {"type": "Letterbox"},
    {"type": "Python", "options": {"className": "A", "parameters": {"any": [{"thing": None}], "size": "large"}}},
    {"type": "Custom", "options": {"size": "large", "resize": 256, "inputs": [{"a": None}], "overlap": None, "a-b": 1}},
]


def declare_ensemble(*transforms: Manifest, namespace: str = "default", name: str = "photos") -> Manifest:
    return {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "members": [{"name": "a", "model": {"uri": "https://models.example/a.onnx", "format": "ONNX"}}],
            "inputs": [{"name": "image", "datatype": "UINT8", "shape": [8, 8, 3]}],
            "outputs": [{"name": "scores", "datatype": "FP32", "shape": [3]}],
            "transforms": list(transforms),
        },
    }


def is_rejected(control_plane: ControlPlane, transform: Manifest) -> bool:
    try:
        control_plane.admin.create(declare_ensemble(transform), dryRun="All")
    except ApiError as error:
        assert error.code == 422, error
        return True
    return False


@pytest.mark.parametrize("type_name", list_builtin_transform_types())
def test_only_the_options_of_the_type_are_accepted(control_plane: ControlPlane, type_name: str) -> None:
    names = list(load_options_class(type_name).model_json_schema()["properties"])
    options: dict[str, Any] = dict.fromkeys(names, 1)
    assert not is_rejected(control_plane, {"type": type_name, "options": options})

    option_of_another_type = "axes" if type_name == "Photo" else "resize"
    for unknown in ({f"{names[0]}x": 1}, options | {option_of_another_type: 1}, options | {"typo": None}):
        manifest = declare_ensemble({"type": "Flips"}, {"type": type_name, "options": unknown})
        with pytest.raises(ApiError) as error:
            control_plane.admin.create(manifest, dryRun="All")
        assert error.value.code == 422
        assert "spec.transforms[1].options: " in error.value.message
        assert all(name in error.value.message for name in names)


def test_explain_describes_each_option(control_plane: ControlPlane) -> None:
    wait_for(lambda: "apis/ensembles.dev/v1alpha1" in str(control_plane.admin.get("/openapi/v3")), "the schema")

    output = " ".join(control_plane.kubectl("explain", "inferenceensembles.spec.transforms.options").split())

    assert {"Photo", "Python", "AutoGluon", "NnUNet"} <= set(list_builtin_transform_types())
    for type_name in list_builtin_transform_types():
        assert f"{type_name}: " in output
        for field in load_options_class(type_name).model_fields.values():
            assert f"- {field.alias} <" in output and field.description in output
    assert "resize[].interpolation" in output and "Bicubic" in output


def test_upgrade_keeps_stored_objects(control_plane: ControlPlane, namespace: str, tmp_path: Path) -> None:
    admin = control_plane.admin
    manifests = [declare_ensemble(*UNUSUAL_TRANSFORMS, namespace=namespace, name="unusual")]
    for file in (STORED / "transforms.yaml", *STORED.glob("*/ensemble.yaml")):
        manifest = yaml.safe_load(file.read_text().replace("file://./", "https://models.example/"))
        manifest["metadata"]["namespace"] = namespace
        manifests.append(manifest)
    try:
        control_plane.install_crds(extract_release(RELEASE_4, tmp_path) / "crds")
        wait_for(lambda: not is_rejected(control_plane, TYPO), "the CRDs of the previous release")
        stored = [admin.create(manifest) for manifest in manifests]
        misspelled = admin.create(declare_ensemble(TYPO, namespace=namespace, name="misspelled"))
    finally:
        control_plane.install_crds(ROOT / "crds")
        wait_for(lambda: is_rejected(control_plane, TYPO), "the current CRDs")

    for manifest, before in zip(manifests, stored, strict=True):
        transforms = manifest["spec"]["transforms"]
        assert admin.get(admin.path(before))["spec"] == before["spec"]
        # The API server skips the rules for what an update leaves unchanged, so only a new object shows it is valid.
        copy = manifest | {"metadata": {"name": "copy", "namespace": namespace}}
        assert admin.create(copy, dryRun="All", fieldValidation="Strict")["spec"]["transforms"] == transforms
        assert admin.apply(copy, dryRun="All")["spec"]["transforms"] == transforms

    # The operator can still report an object with a typo, and its owner can still suspend it.
    admin.merge(f"{admin.path(misspelled)}/status", {"status": {"reason": "Invalid"}})
    admin.merge(admin.path(misspelled), {"spec": {"suspend": True}})
