"""`init`, `score`, `verify` and `evaluate` on folders that nnU-Net trained on synthetic volumes."""

from __future__ import annotations

import gzip
import json
import shutil
import struct
import subprocess
from collections.abc import Callable
from pathlib import Path

import numpy as np
import onnx
import pytest
import yaml
from onnx import numpy_helper

from support.fixed_profiles import pin_plan
from support.nnunet.commands import import_folder, post_scan, run_ensemblectl, serve
from support.nnunet.folders import predict_with_nnunet, provide_nnunet, provide_trained, provide_two_folds
from support.nnunet.volumes import decode_volume, encode_volume

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
Imported = Callable[[str], Path]
MASKS = [f"scan_{case}.nii.gz" for case in range(3)]


def copy_manifest(manifest: Path, folder: Path) -> Path:
    """Return a copy that may be edited. It refers to the original's files."""
    copy = folder / manifest.name
    copy.write_text(manifest.read_text().replace("file://./", f"file://{manifest.parent}/"))
    return copy


@pytest.mark.parametrize("variant", ["plain", "2d", "regions", "residual"])
def test_masks_equal_those_of_nnunetv2_predict(imported: Imported, variant: str, tmp_path: Path) -> None:
    trained = provide_trained(variant)
    expected_folder = predict_with_nnunet(trained)
    run_ensemblectl("score", imported(variant), "--data", trained.images, "--out", tmp_path)

    assert sorted(path.name for path in tmp_path.glob("*.nii.gz")) == MASKS
    is_equal = []
    for name in MASKS:
        found = decode_volume((tmp_path / name).read_bytes())
        expected = decode_volume((expected_folder / name).read_bytes())
        assert set(np.unique(expected.voxels)) == {0, 1, 2}
        assert found.geometry == expected.geometry
        is_equal.append((found.voxels == expected.voxels).ravel())
    share = np.concatenate(is_equal).mean()
    print(f"{variant}: {share:.4%} of the voxels are equal")
    assert share >= 0.9999


def test_variants_have_what_they_are_meant_to_cover() -> None:
    def read_plans(variant: str) -> dict:
        return json.loads((provide_trained(variant).folder / "plans.json").read_text())

    anisotropic = read_plans("regions")
    spacing = anisotropic["configurations"]["3d_fullres"]["spacing"]
    assert max(spacing) > 3 * min(spacing) and anisotropic["transpose_forward"] != [0, 1, 2]
    architecture = read_plans("residual")["configurations"]["3d_fullres"]["architecture"]
    assert architecture["network_class_name"].endswith("ResidualEncoderUNet")

    after = predict_with_nnunet(provide_trained("residual"))
    before = after.with_name("before-postprocessing")
    assert any((after / name).read_bytes() != (before / name).read_bytes() for name in MASKS)


def test_score_resumes_and_lists_bad_scans(imported: Imported, tmp_path: Path) -> None:
    images = Path(shutil.copytree(provide_trained("2d").images, tmp_path / "images"))
    (images / "cut_0000.nii.gz").write_bytes((images / "scan_0_0000.nii.gz").read_bytes()[:2000])
    (images / "nan_0000.nii.gz").write_bytes(encode_volume(np.full((16, 16, 16), np.nan, np.float32)))
    out = tmp_path / "masks"
    command = ("score", imported("2d"), "--data", images, "--out", out)
    run_ensemblectl(*command, code=3)
    errors = (out / "_errors.jsonl").read_text()
    assert "truncated" in errors
    assert "NaN or infinite voxels" in errors

    kept = (out / MASKS[0]).stat().st_mtime_ns
    (out / MASKS[1]).unlink()
    run_ensemblectl(*command, code=3)
    assert sorted(path.name for path in out.glob("*.nii.gz")) == MASKS
    assert (out / MASKS[0]).stat().st_mtime_ns == kept


def test_logits_beyond_fp16_give_an_error_and_no_mask(imported: Imported, tmp_path: Path) -> None:
    manifest = copy_manifest(imported("2d"), tmp_path)
    ensemble = yaml.safe_load(manifest.read_text())
    model = onnx.load(ensemble["spec"]["members"][0]["model"]["uri"].removeprefix("file://"))
    (bias,) = (tensor for tensor in model.graph.initializer if tensor.name == model.graph.node[-1].input[2])
    bias.CopyFrom(numpy_helper.from_array(np.full(bias.dims, 1e6, np.float32), bias.name))
    onnx.save(model, tmp_path / "diverged.onnx")
    ensemble["spec"]["members"] = [{"name": "fold-0", "model": {"uri": "file://./diverged.onnx", "format": "ONNX"}}]
    manifest.write_text(yaml.safe_dump(ensemble))

    with serve(manifest) as server:
        status, body = post_scan(server.url, (provide_trained("2d").images / "scan_0_0000.nii.gz").read_bytes())
    assert status == 500 and b"a transform failed" in body, body
    assert "NaN or too large" in manifest.with_suffix(".log").read_text()


def test_cascade_configuration_is_rejected_by_name(tmp_path: Path) -> None:
    folder = Path(shutil.copytree(provide_trained("2d").folder, tmp_path / "result"))
    plans = json.loads((folder / "plans.json").read_text())
    # nnU-Net plans this configuration only for volumes that are too large for a test.
    plans["configurations"]["3d_cascade_fullres"] = {"inherits_from": "3d_fullres", "previous_stage": "3d_lowres"}
    (folder / "plans.json").write_text(json.dumps(plans))
    relabel = (
        "import sys, torch; checkpoint = torch.load(sys.argv[1], weights_only=False); "
        "checkpoint['init_args']['configuration'] = '3d_cascade_fullres'; torch.save(checkpoint, sys.argv[1])"
    )
    subprocess.run([provide_nnunet() / "python", "-c", relabel, folder / "fold_0/checkpoint_final.pth"], check=True)

    done = run_ensemblectl("init", folder, "--allow-pickle", cwd=tmp_path, code=68)
    assert "3d_cascade_fullres is not supported" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["result"]


def test_verify_finds_windows_that_differ_from_nnunets(imported: Imported, tmp_path: Path) -> None:
    manifest = copy_manifest(imported("residual"), tmp_path)
    command = ("verify", manifest, "--data", provide_trained("residual").images, "-o", "json")
    report = json.loads(run_ensemblectl(*command).stdout)
    assert (report["result"], report["rows"]) == ("match", 3)
    assert "nnUNetPredictor" in json.dumps(report)

    manifest.write_text(manifest.read_text().replace("convention: nnUNet", "convention: MONAI"))
    assert json.loads(run_ensemblectl(*command, code=79).stdout)["result"] == "mismatch"

    manifest.write_text(manifest.read_text().replace("allowPickle: true", "allowPickle: false"))
    assert "allowPickle" in run_ensemblectl(*command, code=65).stderr


def scale_logits(checkpoint: Path, factor: float) -> None:
    program = """
import sys, torch
checkpoint = torch.load(sys.argv[1], weights_only=False)
for name, weights in checkpoint["network_weights"].items():
    if "seg_layers" in name:
        weights *= float(sys.argv[2])
torch.save(checkpoint, sys.argv[1])
"""
    subprocess.run([provide_nnunet() / "python", "-c", program, checkpoint, str(factor)], check=True)


def test_verify_explains_fp16_sums_but_not_another_model(tmp_path: Path) -> None:
    trained = provide_trained("plain")
    folder = shutil.copytree(trained.folder, tmp_path / "result", ignore=shutil.ignore_patterns("fold_[1-9]"))
    checkpoint = folder / "fold_0/checkpoint_final.pth"
    scale_logits(checkpoint, -0.01)  # logits that underflow give label 0, so the background must have another
    scans = shutil.copytree(trained.images, tmp_path / "scans", ignore=shutil.ignore_patterns("scan_[1-9]*"))
    (scans / "empty_0000.nii.gz").write_bytes(gzip.compress(b""))
    command = ("verify", pin_plan(import_folder(folder, tmp_path)), "--data", scans, "-o", "json")

    report = json.loads(run_ensemblectl(*command).stdout)
    (check,) = report["transforms"]
    (difference,) = check["deliberateDifferences"]
    assert (check["result"], report["rows"], len(report["rejectedRows"])) == ("match", 1, 1)
    assert "FP16" in difference["cause"]
    assert difference["comparison"]["largestDifference"] > 1e-4

    scale_logits(checkpoint, -1)
    assert json.loads(run_ensemblectl(*command, code=79).stdout)["result"] == "mismatch"


def test_masks_of_nnunetv2_predict_verify_a_server(tmp_path: Path) -> None:
    trained = provide_two_folds()
    masks = shutil.copytree(trained.expected, tmp_path / "masks")
    with serve(pin_plan(import_folder(trained.folder, tmp_path))) as server:
        command = ("verify", server.url, "--data", trained.images, "--expected", masks, "-o", "json")
        run_ensemblectl(*command, "--strict")

        moved = bytearray(gzip.decompress((masks / MASKS[1]).read_bytes()))
        struct.pack_into("<f", moved, 292, 500.0)  # the first coordinate of the origin
        (masks / MASKS[1]).write_bytes(gzip.compress(moved))
        assert json.loads(run_ensemblectl(*command, code=79).stdout)["expected"][0]["mismatchedRows"] == [1]

        (masks / MASKS[0]).write_bytes(gzip.compress(moved[:1000]))
        assert "truncated" in run_ensemblectl(*command, code=65).stderr


def test_evaluate_scores_fewer_folds_and_no_mirroring(imported: Imported) -> None:
    trained = provide_trained("2d")
    done = run_ensemblectl(
        "evaluate", imported("2d"), "--data", trained.images, "--labels", trained.labels, "-o", "json"
    )
    variants = json.loads(done.stdout)["variants"]
    assert [(row["folds"], row["mirroring"]) for row in variants] == [(2, True), (2, False), (1, True), (1, False)]
    assert [row["diceAgainstFull"] == 1 for row in variants] == [True, False, False, False]

    scores = []
    for name in MASKS:
        mask = decode_volume((predict_with_nnunet(trained) / name).read_bytes()).voxels == 2
        truth = decode_volume((trained.labels / name).read_bytes()).voxels == 2
        scores.append(2 * (mask & truth).sum() / (mask.sum() + truth.sum()))
    assert variants[0]["diceByLabel"]["core"] == pytest.approx(np.mean(scores), abs=0.005)


def test_evaluate_writes_a_cascade_that_reaches_the_dice(imported: Imported, tmp_path: Path) -> None:
    manifest = copy_manifest(imported("2d"), tmp_path)
    images = provide_trained("2d").images
    done = run_ensemblectl("evaluate", manifest, "--data", images, "--agreement", 0.99, "--write", "-o", "json")
    chosen = json.loads(done.stdout)["variants"][-1]
    assert chosen["lowestDiceAgainstFull"] >= 0.99

    transforms = yaml.safe_load(manifest.read_text())["spec"]["transforms"]
    assert [transform["type"] for transform in transforms] == ["NnUNet", "SlidingWindows", "PatchCascade", "Flips"]
    assert transforms[2]["options"] == {"threshold": chosen["cascadeThreshold"]}
