"""Reads `config.json` and `preprocessor_config.json`. timm keeps everything in the former."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ensemble_runtime.config.model_description import DeclaredTask
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.describe.metadata import (
    Entries,
    MetadataSources,
    ModelMetadata,
    list_class_names,
    match_task,
)
from ensemblectl.integrations.huggingface.image_preprocessing import parse_image_preprocessing

_MAX_SAMPLING_RATE = 192_000
_ACTIVATION = ("sbert_ce_default_activation_function", "activation_fn")
_TASKS = (
    (_ACTIVATION, r".*\.Identity", "regression"),
    (("architectures",), r"(Detr|Yolos|TableTransformer)ForObjectDetection", "detection:DETR"),
    (("architectures",), r".*(Detr(V2)?|Deta|DFine)ForObjectDetection", "detection:DeformableDETR"),
    (("architectures",), r".*ForSemanticSegmentation", "segmentation"),
    (("architectures",), r".*ForQuestionAnswering(Simple)?", "regression"),  # spans are decoded from mean logits
    (("architectures",), r".*For(Sequence|Token|Image|Audio|AudioFrame|Video)Classification", "classification"),
)


def read_metadata(sources: MetadataSources, metadata: ModelMetadata) -> ModelMetadata:
    """Add the task, the classes, and the preprocessing of images or audio."""
    config = sources.config
    labels = config.get("id2label") or dict(enumerate(config.get("label_names") or ()))
    rate = sources.processor.get("sampling_rate")
    has_rate = isinstance(rate, int) and 0 < rate <= _MAX_SAMPLING_RATE
    return replace(
        _add_image_preprocessing(sources, metadata),
        classes=metadata.classes or list_class_names(labels),
        sampling_rate=rate if has_rate else metadata.sampling_rate,
        pairs=metadata.pairs or _is_cross_encoder(config),
        task=metadata.task or _find_task(sources.embedded, "the model's metadata") or _find_task(config, "config.json"),
    )


def _add_image_preprocessing(sources: MetadataSources, metadata: ModelMetadata) -> ModelMetadata:
    try:
        return replace(metadata, images=metadata.images or parse_image_preprocessing(sources.config, sources.processor))
    except ModelInvalidError as error:  # the model can still be served on tensors
        return replace(metadata, images_error=str(error))


def _find_task(config: Entries, source: str) -> DeclaredTask | None:
    entries = dict(config)
    with suppress(LookupError, TypeError):
        entries["activation_fn"] = config["sentence_transformers"]["activation_fn"]
    with suppress(LookupError, TypeError):
        entries["architectures"] = config["architectures"][0]
    task = match_task(entries, _TASKS, source)
    if task is None and "pretrained_cfg" in config:
        return DeclaredTask(task="classification", source=f"{source} describes a timm classifier")
    return task


def _is_cross_encoder(config: Entries) -> bool:
    """Return whether the model is a cross-encoder of sentence-transformers, such as a reranker."""
    settings = config.get("sentence_transformers")
    has_activation = isinstance(settings, dict) and "activation_fn" in settings
    return has_activation or "sbert_ce_default_activation_function" in config
