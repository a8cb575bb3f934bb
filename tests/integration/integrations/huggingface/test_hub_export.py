"""Exports of small, locally generated Hugging Face repositories; needs the `export` extra."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemblectl.importing.describe.models import describe
from support.language_models import SPECIAL, write_tokenizer

pytest.importorskip("onnxscript")
transformers = pytest.importorskip("transformers")
hub_export = pytest.importorskip("ensemblectl.importing.export.models")

WORDS = ["good", "bad", "film", "a"]


@pytest.fixture
def repository(tmp_path: Path) -> Callable[..., Path]:
    """Write a small BERT with random weights through `save_pretrained`."""

    def make(kind: str, **says: Any) -> Path:
        folder = tmp_path / kind
        torch.manual_seed(0)
        config = transformers.BertConfig(
            vocab_size=len(SPECIAL) + len(WORDS),
            hidden_size=16,
            num_hidden_layers=2,
            num_attention_heads=2,
            intermediate_size=16,
            max_position_embeddings=24,
            **says,
        )
        getattr(transformers, kind)(config).save_pretrained(folder)
        write_tokenizer(folder / "tokenizer.json", WORDS)
        names = {"tokenizer_class": "PreTrainedTokenizerFast", "pad_token": "[PAD]"}
        (folder / "tokenizer_config.json").write_text(json.dumps(names))
        return folder

    return make


def exported(folder: Path) -> dict[str, str]:
    return hub_export.export(hub_export.ExportRequest(repository=str(folder), folder=str(folder / "exported")))


def test_text_classifier_keeps_classes_and_dynamic_length(repository: Callable[..., Path]) -> None:
    folder = repository("BertForSequenceClassification", id2label={0: "no", 1: "yes"})
    written = exported(folder)
    assert written["output"] == "logits"
    request = DescriptionRequest(files=(written["file"],), tokenizers=True)
    (found,) = describe(request, folder / "cache")
    assert found.refused is None and found.tokenizer
    assert [(output.name, output.classes) for output in found.sample.outputs] == [("logits", ("no", "yes"))]
    assert found.sample.max_length == 24
    with pytest.raises(ModelUnavailableError, match="not empty"):
        exported(folder)


def test_embedding_model_returns_one_vector_per_text(repository: Callable[..., Path]) -> None:
    import onnxruntime

    folder = repository("BertModel")
    kinds = {"": "Transformer", "1_Pooling": "Pooling", "2_Normalize": "Normalize"}
    modules = [{"name": x, "path": path, "type": f"sentence_transformers.models.{x}"} for path, x in kinds.items()]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "1_Pooling").mkdir()
    pooling = {"word_embedding_dimension": 16, "pooling_mode_mean_tokens": True}
    (folder / "1_Pooling" / "config.json").write_text(json.dumps(pooling))
    written = exported(folder)
    assert written["output"] == "sentence_embedding"
    tokens = np.array([[2, 4, 3, 0, 0], [2, 5, 6, 7, 3]])
    given = {"input_ids": tokens, "attention_mask": (tokens > 0).astype(np.int64), "token_type_ids": 0 * tokens}
    session = onnxruntime.InferenceSession(written["file"])
    found = session.run(None, {each.name: given[each.name] for each in session.get_inputs()})[0]
    with torch.no_grad():
        model = transformers.BertModel.from_pretrained(folder).eval()
        alone = [
            model(input_ids=torch.tensor(row[None, row > 0])).last_hidden_state[0].mean(0).numpy() for row in tokens
        ]
    np.testing.assert_allclose(found, [row / np.linalg.norm(row) for row in alone], atol=1e-5)


def test_image_classifier_keeps_classes_and_preprocessing(tmp_path: Path) -> None:
    folder = tmp_path / "vit"
    shape = {"image_size": 16, "patch_size": 8, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(**shape, intermediate_size=16, id2label={0: "cat", 1: "dog", 2: "cow"})
    transformers.ViTForImageClassification(config).save_pretrained(folder)
    with pytest.raises(ModelInvalidError, match=r"no preprocessor_config\.json"):
        exported(folder)
    colours = {"image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]}
    (folder / "preprocessor_config.json").write_text(json.dumps({"size": 16, "do_resize": True, **colours}))
    written = exported(folder)
    (found,) = describe(DescriptionRequest(files=(written["file"],)), folder / "cache")
    assert [(output.name, output.classes) for output in found.sample.outputs] == [("logits", ("cat", "dog", "cow"))]
    assert found.images is not None and (found.images.height, found.images.width) == (16, 16)


@pytest.mark.extended
def test_timm_classifier_keeps_classes_and_preprocessing(tmp_path: Path) -> None:
    import onnxruntime
    import timm

    model = timm.create_model("test_resnet", num_classes=3).eval()
    timm.models.save_for_hf(model, tmp_path, {"label_names": ["cat", "dog", "cow"]}, safe_serialization=True)
    config = json.loads((tmp_path / "config.json").read_text())
    refused = {
        "points to another model or a checkpoint": {"model_args": {"checkpoint_path": str(tmp_path / "weights.pth")}},
        "has no classes": {"num_classes": 0, "label_names": None, "pretrained_cfg": {}},
    }
    for why, changes in refused.items():
        (tmp_path / "config.json").write_text(json.dumps(config | changes))
        with pytest.raises(ModelInvalidError, match=why):
            exported(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(config))
    written = exported(tmp_path)
    (found,) = describe(DescriptionRequest(files=(written["file"],)), tmp_path / "cache")
    assert [(output.name, output.classes) for output in found.sample.outputs] == [("logits", ("cat", "dog", "cow"))]
    assert found.images is not None and (3, found.images.height, found.images.width) == model.default_cfg["input_size"]
    pixels = torch.rand(1, *model.default_cfg["input_size"])
    (scores,) = onnxruntime.InferenceSession(written["file"]).run(None, {"pixel_values": pixels.numpy()})
    np.testing.assert_allclose(scores, model(pixels).detach(), atol=1e-4)


def test_tokenizer_without_pad_token_is_rejected(repository: Callable[..., Path]) -> None:
    folder = repository("BertForSequenceClassification")
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "PreTrainedTokenizerFast"}))
    whole = json.loads((folder / "tokenizer.json").read_text())
    (folder / "tokenizer.json").write_text(json.dumps(whole | {"padding": None}))
    with pytest.raises(ModelInvalidError, match="no padding token"):
        exported(folder)


def test_untrained_head_is_rejected(repository: Callable[..., Path]) -> None:
    folder = repository("BertModel")
    config = json.loads((folder / "config.json").read_text()) | {"architectures": ["BertForSequenceClassification"]}
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(ModelInvalidError, match=r"has no weights for classifier\.bias"):
        exported(folder)
