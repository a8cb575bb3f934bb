"""The single-file formats of nnU-Net's readers, from `init` to the masks."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from support.fixed_profiles import pin_plan
from support.nnunet.commands import import_folder, run_checks, run_ensemblectl
from support.nnunet.untrained import Untrained, create_result_folder
from support.nnunet.volumes import draw_scan

pytestmark = pytest.mark.timeout(1800)


@pytest.mark.slow
def test_each_format_is_read_and_written_as_by_nnunet() -> None:
    run_checks(Path(__file__).with_name("check_formats.py"))


@pytest.mark.slow
def test_color_images_and_best_checkpoints_are_verified(tmp_path: Path) -> None:
    model = Untrained(
        patch=(16, 16), channels=3, file_ending=".png", reader="NaturalImage2DIO", checkpoint="checkpoint_best.pth"
    )
    manifest = pin_plan(import_folder(create_result_folder(model, tmp_path), tmp_path))
    images = tmp_path / "images"
    images.mkdir()
    pixels = np.random.default_rng(0).integers(1, 255, (20, 30, 3), np.uint8)
    Image.fromarray(pixels).save(images / "road_0000.png")

    report = json.loads(run_ensemblectl("verify", manifest, "--data", images, "-o", "json").stdout)

    assert (report["result"], report["rows"]) == ("match", 1)
    assert "nnUNetPredictor" in json.dumps(report)


def write_nrrd(path: Path, voxels: np.ndarray, origin: float) -> None:
    header = [
        "NRRD0004",
        "type: short",
        "dimension: 3",
        "space: left-posterior-superior",
        f"sizes: {' '.join(map(str, voxels.shape[::-1]))}",
        "space directions: (1,0,0) (0,1,0) (0,0,1)",
        f"space origin: ({origin},0,0)",
        "endian: little",
        "encoding: raw",
    ]
    path.write_bytes("\n".join([*header, "", ""]).encode() + voxels.tobytes())


@pytest.mark.slow
def test_score_writes_nrrd_masks_and_names_the_case_of_a_warning(tmp_path: Path) -> None:
    model = Untrained(channels=2, file_ending=".nrrd")
    manifest = pin_plan(import_folder(create_result_folder(model, tmp_path), tmp_path))
    images = tmp_path / "images"
    images.mkdir()
    for case, origins in {"aligned": (0, 0), "shifted": (0, 50)}.items():
        for channel, origin in enumerate(origins):
            write_nrrd(images / f"{case}_{channel:04}.nrrd", draw_scan((16, 18, 20), 4, seed=channel), origin)
    (images / "preview.png").touch()

    done = run_ensemblectl("score", manifest, "--data", images, "--out", tmp_path / "masks")

    assert sorted(path.name for path in (tmp_path / "masks").glob("*.nrrd")) == ["aligned.nrrd", "shifted.nrrd"]
    messages = " ".join(done.stderr.split())
    assert messages.count("same origin") == 1
    assert "request 'shifted_0000.nrrd" in messages
    assert "scan-" not in messages
