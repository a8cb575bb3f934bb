"""Reads a model's metadata: its task, class and feature names, and image or audio preprocessing.

transformers writes `config.json` and `preprocessor_config.json`; timm keeps everything in `config.json`. Entries in the
model file itself take precedence over those in `config.json`.
"""

from __future__ import annotations

import ast
import json
import math
import re
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config.base import Datatype
from ensemble_runtime.config.model_description import (
    DeclaredTask,
    ImagePreprocessing,
    Sample,
    Signature,
    UltralyticsExport,
)
from ensemble_runtime.config.outputs import UNSUPPORTED_TASKS
from ensemble_runtime.integrations.ultralytics.metadata import describe_preprocessing, parse_export
from ensemble_runtime.tools.sibling_files import SiblingFiles

_MAX_CLASS_NAME = 256
_MAX_SAMPLING_RATE = 192_000
_AUDIO_SECONDS = 10
"""Default maximum audio duration. It is short because profiling uses the longest rows."""
_CUBIC = ("bicubic", "lanczos", 3, 1)
"""timm's names and Pillow's constants; cubic is the closest that ONNX has to Lanczos."""
_MAX_LITERAL_LENGTH = 2**20
_FEATURE_KEYS = ("feature_names", "feature_names_in_", "feature_name", "columns")
_OBJECTIVE = ("objective", "loss_function")
_ACTIVATION = ("sbert_ce_default_activation_function", "activation_fn")
_TASKS = (
    (("problem_type",), "single_label_classification", "multiclass"),
    (("problem_type",), "multi_label_classification", "multilabel"),
    (("problem_type",), "regression", "regression"),
    (_OBJECTIVE, r"binary(:logistic|:logitraw| .*)?|logloss|cross_?entropy", "binary"),
    (_OBJECTIVE, r"multi:softprob|multiclass( .*)?|softmax", "multiclass"),
    (_OBJECTIVE, r"multilogloss|multicrossentropy", "multilabel"),
    (_OBJECTIVE, r"(reg|count|rank):.*|regression.*|(multi)?rmse|mae|huber|poisson|gamma|tweedie", "regression"),
    (("task",), "detect", "detection"),
    (("task",), "classify", "multiclass"),
    (("task",), "segmentation", "segmentation"),
    *((("task",), task, task) for task in UNSUPPORTED_TASKS),  # `init` rejects these by name
    (_ACTIVATION, r".*\.Identity", "regression"),
    (("architectures",), r"(Detr|Yolos|TableTransformer)ForObjectDetection", "detection:DETR"),
    (("architectures",), r".*(Detr(V2)?|Deta|DFine)ForObjectDetection", "detection:DeformableDETR"),
    (("architectures",), r".*ForSemanticSegmentation", "segmentation"),
    (("architectures",), r".*ForQuestionAnswering(Simple)?", "regression"),  # spans are decoded from mean logits
    (("architectures",), r".*For(Sequence|Token|Image|Audio|AudioFrame|Video)Classification", "classification"),
)
"""Metadata keys, a pattern of their value, and the task that it declares, in order of precedence."""


@dataclass(frozen=True)
class HubMetadata:
    """Metadata found next to a model."""

    classes: tuple[str, ...] = ()
    images: ImagePreprocessing | None = None
    sampling_rate: int | None = None
    """Audio sampling rate in hertz."""
    pairs: bool = False
    """Whether the model was trained on text pairs."""
    task: DeclaredTask | None = None
    columns: tuple[str, ...] = ()
    ultralytics: UltralyticsExport | None = None


def read_hub_metadata(siblings: SiblingFiles, embedded: Mapping[str, str] | None = None) -> HubMetadata:
    """Read the metadata next to a model and `embedded` in its file, ignoring missing and unrelated entries."""
    config = siblings.read_json("config.json")
    processor = siblings.read_json("preprocessor_config.json")
    images = parse_image_preprocessing(config if "pretrained_cfg" in config else processor)
    rate = processor.get("sampling_rate")
    rate = rate if isinstance(rate, int) and 0 < rate <= _MAX_SAMPLING_RATE else None
    own = {key: _parse_literal(text) for key, text in (embedded or {}).items()}
    classes = _class_names({"id2label": own.get("names")}) or _class_names(config)  # Ultralytics writes `names`
    task = _find_task(own, "the model's metadata") or _find_task(config, "config.json")
    columns = _feature_names(own) or _feature_names(config)
    export = parse_export(own)
    if export is not None:
        images = describe_preprocessing(export)
    return HubMetadata(classes, images, rate, _is_pair_model(config, classes), task, columns, export)


def _parse_literal(text: str) -> Any:
    """Parse a JSON or Python list or mapping; return any other text unchanged."""
    if text.startswith(("[", "{")) and len(text) <= _MAX_LITERAL_LENGTH:
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                return parse(text)
    return text


def _find_task(config: Mapping[str, Any], source: str) -> DeclaredTask | None:
    """Return the task that the first recognized entry declares."""
    entries = dict(config)
    with suppress(LookupError, TypeError):
        entries["objective"] = config["learner"]["objective"]["name"]  # XGBoost's `save_config`
    with suppress(LookupError, TypeError):
        entries["activation_fn"] = config["sentence_transformers"]["activation_fn"]
    with suppress(LookupError, TypeError):
        entries["architectures"] = config["architectures"][0]
    for keys, pattern, task in _TASKS:
        for key in keys:
            if isinstance(value := entries.get(key), str) and re.fullmatch(pattern, value, re.IGNORECASE):
                return DeclaredTask(task=task, source=f"{key} is {value[:60]} in {source}")
    if "pretrained_cfg" in config:
        return DeclaredTask(task="classification", source=f"{source} describes a timm classifier")
    return None


def _feature_names(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the feature names, unless they are placeholders such as LightGBM's Column_0 or XGBoost's f0."""
    names = next((config[key] for key in _FEATURE_KEYS if key in config), None)
    if isinstance(names, str):
        names = [name.strip() for name in names.split(",")] if "," in names else names.split()
    if not isinstance(names, list) or not all(isinstance(name, str) and name for name in names):
        return ()
    are_placeholders = all(name in (f"Column_{i}", f"f{i}", str(i)) for i, name in enumerate(names))
    return () if are_placeholders or len(set(names)) < len(names) else tuple(names)


def parse_image_preprocessing(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    """Parse a timm or transformers image preprocessing config; None if it is missing or unsupported."""
    try:
        return _parse_timm(config["pretrained_cfg"]) if "pretrained_cfg" in config else _parse_transformers(config)
    except (LookupError, TypeError, ValueError, ArithmeticError, ValidationError):
        return None


def _class_names(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the class names in index order. Duplicates, such as ImageNet's two cranes, get their index appended."""
    labels = config.get("id2label") or dict(enumerate(config.get("label_names") or ()))
    if not isinstance(labels, dict):
        return ()
    numbered = {str(index): name for index, name in labels.items() if isinstance(name, str)}
    names = [numbered.get(str(index), "").strip() for index in range(len(labels))]
    if not all(names) or all(name == f"LABEL_{index}" for index, name in enumerate(names)):
        return ()
    counts = Counter(names)
    unique = [name if counts[name] == 1 else f"{name} ({index})" for index, name in enumerate(names)]
    fit = len(set(unique)) == len(unique) and max(map(len, unique)) <= _MAX_CLASS_NAME
    return tuple(unique) if fit else ()


def _is_pair_model(config: Mapping[str, Any], classes: tuple[str, ...]) -> bool:
    """Return whether the model is a sentence-transformers cross-encoder (e.g. a reranker) or an NLI model."""
    settings = config.get("sentence_transformers")
    encoder = "sbert_ce_default_activation_function" in config or (
        isinstance(settings, dict) and "activation_fn" in settings
    )
    return encoder or "entailment" in map(str.lower, classes)


def _parse_timm(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    _, height, width = config["input_size"]
    mode = config.get("crop_mode") or "center"
    if mode not in ("center", "squash"):
        return None
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=int(min(height, width) / config["crop_pct"]) if mode == "center" else None,
        halves_to_even=True,
        cubic=config["interpolation"] in _CUBIC,
        mean=config["mean"],
        deviation=config["std"],
    )


def _parse_transformers(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    if config.get("do_flip_channel_order") or not math.isclose(config.get("rescale_factor", 1 / 255), 1 / 255):
        return None  # BGR, or a range other than [0, 1]: the user must configure it
    size, crops = config["size"], config.get("do_center_crop", False)
    shortest: Any = size.get("shortest_edge") if isinstance(size, dict) else size
    height, width = _height_and_width(config.get("crop_size", size) if crops else size)
    if "crop_pct" in config:  # ConvNeXt crops only below 384 pixels
        crops, shortest = shortest < 384, int(shortest / config["crop_pct"])
    elif crops and shortest is None and (height, width) != _height_and_width(size):
        return None  # resizing to a fixed size before cropping is rare and unsupported
    normalizes = config.get("do_normalize", True)
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=shortest if crops else None,
        cubic=config.get("resample", 2) in _CUBIC,
        mean=config["image_mean"] if normalizes else (0, 0, 0),
        deviation=config["image_std"] if normalizes else (1, 1, 1),
    )


def _height_and_width(size: Any) -> tuple[int, int]:
    """Parse a processor's size as (height, width); `shortest_edge` gives a square."""
    if not isinstance(size, dict):
        return size, size
    return (size["height"], size["width"]) if "height" in size else (size["shortest_edge"], size["shortest_edge"])


def with_audio_length(sample: Sample, signature: Signature, rate: int | None) -> Sample:
    """Set the default input length of a model that takes variable-length raw audio."""
    samples = [x.shape for x in signature.inputs] == [(-1, -1)] and signature.inputs[0].datatype is Datatype.FP32
    return sample.model_copy(update={"samples": _AUDIO_SECONDS * rate}) if samples and rate else sample


def with_classes(sample: Sample, classes: tuple[str, ...]) -> Sample:
    """Attach class names to the only score output that fits them, unless the file already names its classes."""
    fits = [
        index
        for index, output in enumerate(sample.outputs)
        if output.datatype and output.datatype.fractions and (output.shape or ())[1:][-1:] == (len(classes),)
    ]
    if len(classes) < 2 or len(fits) != 1 or any(output.classes for output in sample.outputs):
        return sample
    named = [
        output.model_copy(update={"classes": classes}) if index in fits else output
        for index, output in enumerate(sample.outputs)
    ]
    return sample.model_copy(update={"outputs": tuple(named)})
