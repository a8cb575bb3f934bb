"""Exported heads, adapters and embedding models give the results of their libraries, and no head is dropped."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import peft
import pytest
import torch
import transformers

from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.export.job import ExportJob
from support.detections import assert_same_boxes, fuse_with_reference

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "film", "of", "one", "another", "and", "query", ":"]
SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
TEXTS = ["a film", "one " * 9 + "another film " * 20, "and"]
ROWS = np.array(TEXTS, "S")[:, None]


@pytest.fixture(autouse=True)
def _no_gradients():
    with torch.no_grad():
        yield


@pytest.fixture
def tokenizer():
    return transformers.BertTokenizer(vocab={word: i for i, word in enumerate(WORDS)}, model_max_length=32)


@pytest.fixture
def bert(tokenizer):
    def save(folder, head="Model", **options):
        config = transformers.BertConfig(
            vocab_size=len(WORDS), max_position_embeddings=32, initializer_range=0.5, **SIZES, **options
        )
        model = getattr(transformers, f"Bert{head}")(config).eval()
        model.save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        return model

    return save


def edit_json(file, **changes):
    Path(file).write_text(json.dumps(json.loads(Path(file).read_text()) | changes))


def save_adapter(model, task, **options):
    config = peft.LoraConfig(task_type=task, r=2, init_lora_weights=False, **options)
    adapted = peft.get_peft_model(model, config).eval()
    adapted.save_pretrained("adapter")
    return adapted


@pytest.mark.slow
def test_question_answering_returns_mean_logits(bert, tokenizer, export, predict):
    folds = [bert(f"fold{i}", "ForQuestionAnswering") for i in range(2)]
    export("fold0", "fold1/model.safetensors")
    tokens = tokenizer(["a film", "one"], ["one of another", "and"], return_tensors="pt", padding=True)
    found = predict(tokens, "--strict")
    for name in ("start_logits", "end_logits"):
        np.testing.assert_allclose(found[name], np.mean([fold(**tokens)[name] for fold in folds], axis=0), atol=1e-4)


def test_each_member_truncates_as_its_tokenizer_does(bert, export, predict):
    """The members share their tokenizer.json, and both networks accept more tokens than their tokenizers allow."""
    texts = [*TEXTS, "of a " * 2000 + "and one another film"]
    expected = []
    for name, length, side in (("start", 8, "right"), ("end", 20, "left")):
        model = bert(name, "ForSequenceClassification")
        edit_json(f"{name}/tokenizer_config.json", model_max_length=length, truncation_side=side)
        own = transformers.AutoTokenizer.from_pretrained(name)
        expected.append(model(**own(texts, truncation=True, padding=True, return_tensors="pt")).logits.softmax(1))
    export("start", "end")
    found = predict(np.array(texts, "S")[:, None], "--text")
    np.testing.assert_allclose(found["logits"], np.mean(expected, axis=0), atol=1e-4)


@pytest.mark.parametrize("architecture", ["BertForMultipleChoice", "OwnBertWithHead", "BertModel"])
def test_unsupported_head_is_rejected(bert, export, architecture):
    bert("net", "ForMultipleChoice")
    edit_json("net/config.json", architectures=[architecture])
    with pytest.raises(EnsembleError, match=rf"{architecture} is not supported.*would drop classifier\.bias"):
        export("net")


def test_pretraining_head_is_reported(bert, export, monkeypatch):
    monkeypatch.setattr(ExportJob, "write_model", lambda *_: None)
    bert("net", "ForMaskedLM")
    assert "WARNING: left out the language-modeling head" in export("net")


@pytest.mark.parametrize("file", ["model.safetensors", "config.json"])
def test_truncated_file_gives_one_line(bert, export, file):
    bert("net")
    Path("net", file).write_bytes(Path("net", file).read_bytes()[:-20])
    with pytest.raises(EnsembleError, match=r"^net: [^\n]*truncated or corrupt[^\n]*$"):
        export("net")


def test_missing_tokenizer_is_rejected(bert, export):
    bert("net")
    for path in Path("net").glob("tokenizer*"):
        path.unlink()
    with pytest.raises(EnsembleError, match="has no tokenizer"):
        export("net")


@pytest.mark.parametrize("options", [{}, pytest.param({"use_dora": True}, marks=pytest.mark.slow)])
def test_lora_adapter_equals_peft(bert, tokenizer, export, predict, options):
    bert("base")
    model = transformers.BertForSequenceClassification.from_pretrained("base", num_labels=3)
    adapted = save_adapter(model, "SEQ_CLS", **options)
    Path("base").rename("moved")
    edit_json("adapter/adapter_config.json", base_model_name_or_path="./base")
    with pytest.raises(EnsembleError, match="--base"):
        export("adapter")
    messages = export("adapter", "--base", "moved")
    assert "merged the LORA adapter into moved" in messages and "3 outputs, but no config.json" in messages
    expected = adapted(**tokenizer(TEXTS, return_tensors="pt", padding=True, truncation=True)).logits.softmax(1)
    np.testing.assert_allclose(predict(ROWS, "--text")["logits"], expected, atol=1e-4)


@pytest.mark.slow
def test_decoder_adapter_equals_peft_on_single_texts(tokenizer, export, predict):
    config = transformers.LlamaConfig(vocab_size=len(WORDS), initializer_range=0.3, **SIZES)
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    adapted = save_adapter(transformers.LlamaForSequenceClassification.from_pretrained("base"), "SEQ_CLS")
    tokenizer.model_input_names = ["input_ids", "attention_mask"]
    tokenizer.save_pretrained("adapter")
    export("adapter")
    token_ids = [tokenizer(text, truncation=True, return_tensors="pt")["input_ids"] for text in TEXTS]
    expected = [adapted(ids).logits[0].softmax(0) for ids in token_ids]
    np.testing.assert_allclose(predict(ROWS, "--text")["logits"], expected, atol=1e-4)


@pytest.mark.slow
def test_image_adapter_without_task_type_equals_peft(export, predict):
    transformers.ViTModel(transformers.ViTConfig(image_size=16, patch_size=8, **SIZES)).save_pretrained("base")
    transformers.ViTImageProcessor(size=16).save_pretrained("base")
    model = transformers.ViTForImageClassification.from_pretrained("base", id2label=dict(enumerate("abc")))
    adapted = save_adapter(model, None, target_modules="all-linear", modules_to_save=["classifier"])
    model.config.save_pretrained("adapter")
    assert "WARNING" not in export("adapter")
    x = torch.randn(2, 3, 16, 16)
    np.testing.assert_allclose(predict(x, "--strict")["logits"], adapted(x).logits.softmax(1), atol=1e-5)


def test_adapter_without_its_head_is_rejected(bert, export):
    bert("base")
    save_adapter(transformers.BertForSequenceClassification.from_pretrained("base"), None)
    with pytest.raises(EnsembleError, match=r"no weights for classifier\.bias"):
        export("adapter")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"task_type": "FEATURE_EXTRACTION"}, "does not fit base"),
        ({"task_type": "CAUSAL_LM"}, "CAUSAL"),
    ],
)
def test_adapter_for_another_model_is_rejected(bert, export, changes, message):
    bert("base")
    save_adapter(transformers.BertForSequenceClassification.from_pretrained("base"), "SEQ_CLS")
    edit_json("adapter/adapter_config.json", modules_to_save=None, **changes)
    with pytest.raises(EnsembleError, match=message):
        export("adapter")


@pytest.mark.slow
def test_audio_classifier_equals_pipeline_on_raw_samples(export, predict):
    convolutions = {"conv_dim": (8, 8), "conv_stride": (20, 16), "conv_kernel": (20, 16), "conv_bias": True}
    config = transformers.Wav2Vec2Config(**SIZES, **convolutions, feat_extract_norm="layer", num_labels=3)
    model, extractor = (
        transformers.Wav2Vec2ForSequenceClassification(config).eval(),
        transformers.Wav2Vec2FeatureExtractor(),
    )
    model.classifier.weight *= 1000
    model.save_pretrained("net"), extractor.save_pretrained("net")
    assert "raw mono audio at 16000 Hz" in export("net")
    x = (0.02 + 0.01 * torch.randn(2, 5000)).numpy()
    expected = model(**extractor(list(x), sampling_rate=16000, return_tensors="pt")).logits.softmax(1)
    np.testing.assert_allclose(predict(x, "--strict")["logits"], expected, atol=1e-4)


@pytest.mark.slow
def test_whisper_classifier_takes_spectrograms(export, predict):
    sizes = {"d_model": 16, "encoder_layers": 1, "encoder_attention_heads": 2, "encoder_ffn_dim": 16}
    config = transformers.WhisperConfig(**sizes, max_source_positions=50, num_labels=3, init_std=0.3)
    model = transformers.WhisperForAudioClassification(config).eval()
    model.save_pretrained("net"), transformers.WhisperFeatureExtractor(chunk_length=1).save_pretrained("net")
    assert "spectrogram" in export("net")
    x = torch.randn(2, 80, 100)
    np.testing.assert_allclose(predict(x, "--strict")["logits"], model(x).logits.softmax(1), atol=1e-4)


@pytest.mark.slow
def test_segmentation_head_equals_transformers(export, predict):
    sizes = {"depths": [1] * 4, "hidden_sizes": [8] * 4, "num_attention_heads": [1] * 4, "decoder_hidden_size": 8}
    config = transformers.SegformerConfig(**sizes, num_labels=3, initializer_range=0.3)
    model = transformers.SegformerForSemanticSegmentation(config).eval()
    model.save_pretrained("net"), transformers.SegformerImageProcessor(size=64).save_pretrained("net")
    export("net")
    x = torch.randn(2, 3, 64, 64)
    np.testing.assert_allclose(predict(x, "--strict")["logits"], model(x).logits.softmax(1), atol=1e-4)


@pytest.mark.slow
def test_detection_head_equals_transformers(export, predict):
    config = transformers.YolosConfig(
        **SIZES, image_size=[32, 32], patch_size=8, num_detection_tokens=4, num_labels=2, initializer_range=0.4
    )
    model, processor = transformers.YolosForObjectDetection(config).eval(), transformers.YolosImageProcessor()
    model.class_labels_classifier.layers[-1].bias[0] += 20
    model.save_pretrained("net"), processor.save_pretrained("net")
    export("net", "--shape", "pixel_values=3,32,48")
    x = torch.randn(1, 3, 32, 48)
    (found,) = predict(x, "--strict")["detections"]
    (own,) = processor.post_process_object_detection(model(x), 0.5)
    boxes, margin = torch.column_stack((own["boxes"], own["scores"], own["labels"])).numpy(), np.array([1] * 4 + [0, 0])
    assert len(boxes)
    assert_same_boxes(found, fuse_with_reference([boxes + margin], size=3) - margin, tolerance=1e-3)


def save_embedder(folder, limit, pooling, *, dense=False, **options):
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    steps = [modules.Transformer("base", max_seq_length=limit), modules.Pooling(16, **pooling)]
    steps += [modules.Dense(16, 16), modules.Normalize()] if dense else []
    model = SentenceTransformer(modules=steps, device="cpu", **options)
    model.save(folder, create_model_card=False)
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pooling", "options"),
    [
        ({"pooling_mode": "mean"}, {"dense": True}),
        ({"pooling_mode": ("cls", "max", "weightedmean", "lasttoken", "mean_sqrt_len_tokens")}, {}),
        ({}, {"prompts": {"q": "query: "}, "default_prompt_name": "q", "truncate_dim": 8}),
    ],
    ids=["dense", "modes", "prompt"],
)
def test_embedding_equals_encode(bert, export, predict, pooling, options):
    bert("base")
    model = save_embedder("net", 12, pooling, **options)
    export("net")
    found = predict(ROWS, "--text", "--task", "regression")["sentence_embedding"]
    np.testing.assert_allclose(found, model.encode(TEXTS), atol=1e-4)


@pytest.mark.slow
def test_each_member_keeps_its_max_seq_length(bert, export, predict):
    bert("base")
    models = [save_embedder(f"net{limit}", limit, {}, dense=True) for limit in (10, 20)]
    export("net10", "net20")
    found = predict(ROWS, "--text", "--rule", "Concatenate")["sentence_embedding"]
    np.testing.assert_allclose(found, np.hstack([x.encode(TEXTS) for x in models]) / np.sqrt(2), atol=1e-4)


@pytest.mark.parametrize("kind", ["sentence_transformers.sparse_encoder.models.SpladePooling", "own_code.Pooling"])
def test_unsupported_module_is_rejected(bert, export, kind):
    bert("net")
    modules = [{"path": "", "type": "sentence_transformers.models.Transformer"}, {"path": "1", "type": kind}]
    Path("net/modules.json").write_text(json.dumps(modules))
    with pytest.raises(EnsembleError, match=kind):
        export("net")


@pytest.mark.slow
def test_prompt_that_pooling_excludes_is_rejected(bert, export):
    bert("base")
    save_embedder("net", 12, {"include_prompt": False}, prompts={"q": "query: "}, default_prompt_name="q")
    with pytest.raises(EnsembleError, match="include_prompt"):
        export("net")
