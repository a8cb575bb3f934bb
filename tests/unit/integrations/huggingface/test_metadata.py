"""Parsing of the metadata files next to Hugging Face models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from ensemble_runtime.config import Datatype, ModelFormat
from ensemble_runtime.config.model_description import Signature, TensorSignature, TrialRun
from ensemblectl.importing.describe.metadata import ModelMetadata, read_metadata, with_audio_length
from ensemblectl.importing.describe.sibling_files import SiblingFiles

NORMAL = {"image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]}


def parse_metadata(folder: Path, **files: Any) -> ModelMetadata:
    """Write metadata files next to a model and parse them."""
    for name, content in files.items():
        (folder / f"{name}.json").write_text(content if isinstance(content, str) else json.dumps(content))
    return read_metadata(SiblingFiles((folder / "model.onnx").as_uri(), folder / "cache"))


@pytest.mark.parametrize(
    ("processor", "size", "shortest"),
    [
        ({"size": 224}, (224, 224), None),  # ViT
        ({"size": {"height": 384, "width": 256}}, (384, 256), None),  # ViTPose
        ({"size": {"shortest_edge": 256}, "do_center_crop": True, "crop_size": 224}, (224, 224), 256),  # DINOv2
        ({"size": 224, "do_center_crop": True}, (224, 224), 224),  # CLIP
        ({"size": 224, "crop_pct": 0.875}, (224, 224), 256),  # ConvNeXt, whose larger variants do not crop
        ({"size": {"shortest_edge": 384}, "crop_pct": 0.875}, (384, 384), None),
        ({"size": {"shortest_edge": 800, "longest_edge": 1333}}, (800, 800), None),  # DETR
    ],
)
def test_image_preprocessing_is_parsed_for_each_processor(
    tmp_path: Path, processor: dict[str, Any], size: tuple[int, int], shortest: int | None
) -> None:
    found = parse_metadata(tmp_path, preprocessor_config={**NORMAL, "resample": 3, **processor}).images
    assert found is not None
    assert ((found.height, found.width), found.shortest, found.cubic) == (size, shortest, True)


@pytest.mark.parametrize(
    ("processor", "setting"),
    [
        ({"size": 224, "do_flip_channel_order": True, **NORMAL}, "do_flip_channel_order"),  # only MobileViT has it
        ({"size": 224, "rescale_factor": 0, **NORMAL}, "rescale_factor"),
        ({"size": {"height": 200, "width": 256}, "do_center_crop": True, "crop_size": 224, **NORMAL}, "crop_size"),
        ({"size": 224}, "image_mean"),
        ({"size": "large", **NORMAL}, "size"),
        ({"size": 0, **NORMAL}, "size"),
        ({"size": 224, "size_divisor": 5, **NORMAL}, "size_divisor"),
    ],
)
def test_unsupported_setting_is_named(tmp_path: Path, processor: Any, setting: str) -> None:
    metadata = parse_metadata(tmp_path, preprocessor_config=processor)
    assert metadata.images is None and f"`{setting}`" in metadata.images_error


@pytest.mark.parametrize("processor", [[], "no JSON"])
def test_file_without_settings_gives_no_preprocessing(tmp_path: Path, processor: Any) -> None:
    assert parse_metadata(tmp_path, preprocessor_config=processor).images is None


@pytest.mark.parametrize(
    ("config", "classes"),
    [
        ({"id2label": {"1": "dog", "0": "cat"}}, ("cat", "dog")),
        ({"label_names": ["cat", "dog"], "pretrained_cfg": {}}, ("cat", "dog")),
        ({"id2label": {"0": "LABEL_0", "1": "LABEL_1"}}, ()),
        ({"id2label": {"0": "cat", "2": "dog"}}, ()),
        ({"id2label": ["cat"]}, ()),
        ({}, ()),
    ],
)
def test_classes_are_read_from_config_json(tmp_path: Path, config: Any, classes: tuple[str, ...]) -> None:
    assert parse_metadata(tmp_path, config=config).classes == classes


def test_audio_length_follows_sampling_rate() -> None:
    samples = TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, -1))
    tokens = samples.model_copy(update={"datatype": Datatype.INT64})
    seen = TrialRun(inputs=((-1, -1),), outputs=(), max_length=1024)
    longest = [
        with_audio_length(seen, Signature(format=ModelFormat.ONNX, inputs=(tensor,)), 16_000).samples
        for tensor in (samples, tokens)
    ]
    assert longest == [160_000, None]
