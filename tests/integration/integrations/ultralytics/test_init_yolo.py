"""`init` reads the metadata of Ultralytics. These networks only imitate its exports; see `test_ultralytics.py`."""

from __future__ import annotations

import re
from importlib.metadata import requires
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.generate import ImageInputOptions
from ensemblectl.util.choices import Normalization
from support.yolo.local import generate_spec, load_ensemble
from support.yolo.red_box import SCORE, draw_red_box, save_detector

BOX = (100, 50, 300, 150)


def test_members_of_different_sizes_return_one_box_in_the_photo(tmp_path: Path) -> None:
    files = [
        save_detector(tmp_path / "square.onnx", (64, 64)),
        save_detector(tmp_path / "wide.onnx", (64, 128)),
        save_detector(tmp_path / "dynamic.onnx", (128, 128), dynamic=True),
    ]
    spec = generate_spec(tmp_path, *files)
    assert [tensor.shape for tensor in spec.inputs[::2]] == [(3, 64, 64), (3, 64, 128), (3, -1, -1)]
    assert spec.outputs[0].classes == ("red",)
    boxes = load_ensemble(spec)(draw_red_box(400, 200, BOX))["output0"]
    np.testing.assert_allclose(boxes[0], [*BOX, SCORE, 0], atol=1e-3)
    assert not boxes[1:].any()


def test_single_member_keeps_its_overlapping_boxes(tmp_path: Path) -> None:
    file = save_detector(tmp_path / "best.onnx", (64, 64))
    spec = generate_spec(tmp_path, file, images=ImageInputOptions(-1, Normalization.SHARES))
    assert [transform.type for transform in spec.transforms] == ["Photo", "Letterbox"]
    assert (spec.combination.rule, spec.combination.iou_threshold) == ("NMS", 1)


def test_each_member_gets_the_defaults_of_its_release(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    versions = {"new": "8.4.255", "old": "8.4.190", "between": "8.4.200"}
    files = [save_detector(tmp_path / f"{name}.onnx", (64, 64), version=version) for name, version in versions.items()]

    spec = generate_spec(tmp_path, *files)

    (output,) = spec.outputs
    assert [(member.detection or output.detection).nms_threshold for member in spec.members] == [0.5, None, 0.5]
    assert output.shape == (1000, 6)
    assert re.findall(r"(\w+)\.onnx'?: the default `iou`", capsys.readouterr().err) == ["between"]


def test_stated_shape_takes_tensors(tmp_path: Path) -> None:
    file = save_detector(tmp_path / "best.onnx", (64, 64), dynamic=True)
    spec = generate_spec(tmp_path, file, shapes={"images": [3, 96, 96]})
    assert spec.transforms is None
    assert [tensor.shape for tensor in spec.inputs] == [(3, 96, 96)]


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({"head": "RTDETRDecoder"}, "other.onnx: an RT-DETR"),
        ({"author": "someone"}, "guess: .*best.onnx: Ultralytics letterboxes photos"),
        ({"imgsz": "[64]"}, "guess: .*best.onnx: Ultralytics letterboxes photos"),
    ],
)
def test_detector_that_is_not_letterboxed_is_reported(tmp_path: Path, metadata: dict[str, str], message: str) -> None:
    files = [
        save_detector(tmp_path / "best.onnx", (64, 64)),
        save_detector(tmp_path / "other.onnx", (64, 64), **metadata),
    ]
    with pytest.raises(ModelInvalidError, match=message):
        generate_spec(tmp_path, *files)


def test_only_the_reference_imports_ultralytics_and_nothing_installs_it() -> None:
    """Its license is the AGPL."""
    root = Path(__file__).parents[4]
    folders = ("operator", "runtime", "benchmarks", "examples", "tools")
    sources = [file for folder in folders for file in (root / folder).rglob("*.py")]
    statement = re.compile(r"^\s*(from|import) ultralytics\b", re.MULTILINE)
    assert statement.search((root / "tests/support/yolo/run_ultralytics.py").read_text())
    importers = [file for file in sources if statement.search(file.read_text())]
    assert importers == [root / "operator/ensemblectl/integrations/ultralytics/reference.py"]
    requirements = [*requires("ensemblectl"), *(file.read_text() for file in root.glob("requirements/*.lock"))]
    assert "ultralytics" not in "".join(requirements)
