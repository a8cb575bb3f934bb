"""`verify` compares YOLO models with Ultralytics' `predict`, in an environment that has it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from PIL import Image

from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.errors import VerificationError
from ensemblectl.checking.verify.commands import PhotoFiles
from ensemblectl.checking.verify.references.libraries.base import ReferenceFailedError
from ensemblectl.checking.verify.references.photos import open_photo_reference
from ensemblectl.importing.init.generate import ImageInputOptions
from support.fixed_profiles import pin_plan
from support.yolo.local import generate_spec
from support.yolo.models import provide_exports, provide_folds, provide_python
from support.yolo.red_box import save_detector

pytestmark = pytest.mark.timeout(900)


def verify(folder: Path, photos: Path, *options: str, exit_code: int = 0) -> dict[str, Any]:
    command = [provide_python().with_name("ensemblectl"), "verify", pin_plan(folder / "ensemble.yaml"), "--strict"]
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    done = subprocess.run(
        [*command, "--data", photos, "-o", "json", *options], env=environment, capture_output=True, text=True
    )
    assert done.returncode == exit_code, done.stdout + done.stderr
    return {check["member"]: check for check in json.loads(done.stdout)["members"]}


def open_detector(folder: Path, *, allow_pickle: bool) -> None:
    file = save_detector(folder / "best.onnx", (64, 64))
    member = Member(name="best", model=ModelSource(uri=file.as_uri(), format="ONNX"))
    open_photo_reference(member, PhotoFiles(files={}, transforms=(), allow_pickle=allow_pickle), folder, folder)


@pytest.mark.extended
def test_damaged_members_and_exports_differ_from_the_checkpoint(tmp_path: Path) -> None:
    folds = provide_folds()
    damage = {
        "conf": {"detection": {"layout": "YOLOv8", "scoreThreshold": 0.001}},
        "iou": {"detection": {"layout": "YOLOv8", "nmsThreshold": 1}},
        "classes": {"classes": ["green disc", "blue box", "red box"]},
    }
    exports = dict.fromkeys(["right", *damage], "saved-dynamic") | {"static": "saved-static", "stale": "fold0"}
    for name, export in exports.items():
        shutil.copy(folds / f"{export}.onnx", tmp_path / f"{name}.onnx")
        shutil.copy(folds / "saved.pt", tmp_path / f"{name}.pt")
    generate_spec(tmp_path, *sorted(tmp_path.glob("*.onnx")), strict=False)
    ensemble = yaml.safe_load((tmp_path / "ensemble.yaml").read_text())
    for member in ensemble["spec"]["members"]:
        member.update(damage.get(member["name"], {}))
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(ensemble))

    checks = verify(tmp_path, folds / "photos", "--allow-pickle", exit_code=VerificationError.exit_code)

    results = {name: check["result"] for name, check in checks.items()}
    assert results == dict.fromkeys(exports, "mismatch") | {"right": "match"}
    assert checks["right"]["library"].endswith("(checkpoint)")
    assert checks["right"]["comparisons"][0]["rows"] == 4
    assert "thresholds" in checks["conf"]["cause"]
    assert "dynamic=True" in checks["static"]["cause"]
    assert "export it again" in checks["stale"]["cause"]


def test_checkpoint_is_offered_only_with_the_opt_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subjects = []
    monkeypatch.setattr("ensemblectl.checking.verify.references.photos.load_hooks", lambda _: [subjects.append])
    (tmp_path / "best.pt").write_text("weights")
    for allow_pickle in (False, True):
        open_detector(tmp_path, allow_pickle=allow_pickle)
    assert subjects[0].fetch_checkpoint is None
    assert subjects[1].fetch_checkpoint(".pt").read_text() == "weights"


@pytest.mark.slow
def test_export_is_the_reference_without_the_opt_in(tmp_path: Path) -> None:
    folds = provide_folds()
    shutil.copy(folds / "saved-dynamic.onnx", tmp_path / "best.onnx")
    (tmp_path / "best.pt").write_text("loading this would fail")
    generate_spec(tmp_path, tmp_path / "best.onnx")
    assert verify(tmp_path, folds / "photos")["best"]["library"].endswith("(export)")


def test_reference_fails_without_ultralytics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", os.environ.copy())
    with pytest.raises(ReferenceFailedError, match="install the package ultralytics"):
        open_detector(tmp_path, allow_pickle=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [
        ["wide.onnx", "nms.onnx", "nms-dynamic.onnx", "end-to-end.onnx", "half.onnx", "script.torchscript"],
        ["classify0.onnx", "classify-dynamic.onnx", "classify-wide.onnx"],
    ],
    ids=["detectors", "classifiers"],
)
def test_every_kind_of_export_is_verified(tmp_path: Path, files: list[str]) -> None:
    exports = provide_exports()
    generate_spec(tmp_path, *(exports / file for file in files))
    assert len(verify(tmp_path, exports / "photos")) == len(files)


@pytest.mark.slow
def test_classifier_of_a_fixed_size_is_verified(tmp_path: Path) -> None:
    exports = provide_exports()
    generate_spec(tmp_path, exports / "classify0.onnx", images=ImageInputOptions(100, None))
    (tmp_path / "photos").mkdir()
    Image.open(exports / "photos/640x480.jpg").resize((100, 100)).save(tmp_path / "photos/a.png")
    assert verify(tmp_path, tmp_path / "photos")["classify0"]["result"] == "match"
