"""Without its integration, a model gets an error instead of a description that lacks its metadata."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ensemble_runtime.config.model_description import DescribedModel, DescriptionRequest
from ensemble_runtime.util.registry import PluginError, Registry
from ensemblectl.importing.describe.models import describe
from ensemblectl.util import hooks
from support.yolo.red_box import save_detector, save_segmenter


@pytest.fixture(autouse=True)
def remove_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hooks, "HOOKS", Registry("ensembles.empty"))


def describe_file(file: Path) -> DescribedModel:
    (model,) = describe(DescriptionRequest(files=(str(file),)), file.parent / "cache")
    return model


def test_ultralytics_export_names_its_integration(tmp_path: Path) -> None:
    with pytest.raises(PluginError, match=r"best\.onnx: .*'ultralytics'"):
        describe_file(save_detector(tmp_path / "best.onnx", (32, 32)))


@pytest.mark.parametrize(
    ("file", "key"),
    [
        ("config", "id2label"),
        ("config", "architectures"),
        ("config", "pretrained_cfg"),
        ("preprocessor_config", "size"),
    ],
)
def test_hugging_face_model_names_its_integration(tmp_path: Path, file: str, key: str) -> None:
    (tmp_path / f"{file}.json").write_text(json.dumps({key: {}}))
    with pytest.raises(PluginError, match="'huggingface'"):
        describe_file(save_segmenter(tmp_path / "model.onnx", (8, 8)))


def test_other_metadata_needs_no_integration(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"task": "segmentation"}))
    assert describe_file(save_segmenter(tmp_path / "model.onnx", (8, 8))).task.task == "segmentation"
