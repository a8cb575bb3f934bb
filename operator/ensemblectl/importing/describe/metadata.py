"""Reads a model's metadata: its task, class and feature names, and image or audio preprocessing.

Entries in the model file take precedence over those in `config.json`. This module reads the entries that several
libraries write, and integrations add their own.
"""

from __future__ import annotations

import ast
import json
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ensemble_runtime.config.base import Datatype
from ensemble_runtime.config.model_description import (
    DeclaredTask,
    ImagePreprocessing,
    Signature,
    TrialRun,
    UltralyticsExport,
)
from ensemble_runtime.config.outputs import UNSUPPORTED_TASKS
from ensemblectl.importing.describe.sibling_files import SiblingFiles
from ensemblectl.util.hooks import load_hooks, require_hook

_MAX_CLASS_NAME = 256
_AUDIO_SECONDS = 10
"""Default maximum audio duration. It is short because profiling uses the longest rows."""
_MAX_LITERAL_LENGTH = 2**20
_FEATURE_KEYS = ("feature_names", "feature_names_in_", "feature_name", "columns")
_OBJECTIVE = ("objective", "loss_function")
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
)
"""Metadata keys, a pattern of their value, and the task that it declares, in order of precedence."""
_HUGGING_FACE_KEYS = re.compile(
    r"architectures|id2label|label_names|pretrained_cfg|sentence_transformers|sbert_.*|activation_fn"
)

Entries = Mapping[str, Any]


@dataclass(frozen=True)
class MetadataSources:
    """The entries in a model file, and in the `config.json` and `preprocessor_config.json` beside it."""

    embedded: Entries
    config: Entries
    processor: Entries


@dataclass(frozen=True)
class ModelMetadata:
    """Metadata found next to a model."""

    classes: tuple[str, ...] = ()
    images: ImagePreprocessing | None = None
    images_error: str | None = None
    sampling_rate: int | None = None
    """Audio sampling rate in hertz."""
    pairs: bool = False
    """Whether the model was trained on text pairs."""
    task: DeclaredTask | None = None
    columns: tuple[str, ...] = ()
    ultralytics: UltralyticsExport | None = None
    fit_signature: Callable[[Signature], Signature] | None = None
    """Fixes the sizes that the file declares as variable, unless the user states them."""


ReadMetadata = Callable[[MetadataSources, ModelMetadata], ModelMetadata]
"""Adds what one library has written to the metadata that has been read so far."""


def read_sources(siblings: SiblingFiles, embedded: Mapping[str, str]) -> MetadataSources:
    """Read the files beside a model, and parse the entries that are `embedded` in its file.

    Raises:
        PluginError: They need an integration that is not installed. Ignoring them would change the predictions.
    """
    entries = {key: _parse_literal(text) for key, text in embedded.items()}
    config = siblings.read_json("config.json")
    processor = siblings.read_json("preprocessor_config.json")
    if entries.get("author") == "Ultralytics":
        require_hook("ultralytics", "metadata")
    if processor or any(map(_HUGGING_FACE_KEYS.fullmatch, [*entries, *config])):
        require_hook("huggingface", "metadata")
    return MetadataSources(entries, config, processor)


def read_metadata(siblings: SiblingFiles, embedded: Mapping[str, str] | None = None) -> ModelMetadata:
    """Read the metadata next to a model and `embedded` in its file, ignoring missing and unrelated entries."""
    sources = read_sources(siblings, embedded or {})
    metadata = ModelMetadata(
        classes=list_class_names(sources.embedded.get("names")),
        task=_find_task(sources.embedded, "the model's metadata") or _find_task(sources.config, "config.json"),
        columns=_feature_names(sources.embedded) or _feature_names(sources.config),
    )
    readers: list[ReadMetadata] = load_hooks("metadata")
    for read in readers:
        metadata = read(sources, metadata)
    is_nli_model = "entailment" in map(str.lower, metadata.classes)
    return replace(metadata, pairs=metadata.pairs or is_nli_model)


def _parse_literal(text: str) -> Any:
    """Parse a JSON or Python list or mapping; return any other text unchanged."""
    if text.startswith(("[", "{")) and len(text) <= _MAX_LITERAL_LENGTH:
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                return parse(text)
    return text


def _find_task(config: Mapping[str, Any], source: str) -> DeclaredTask | None:
    entries = dict(config)
    with suppress(LookupError, TypeError):
        entries["objective"] = config["learner"]["objective"]["name"]  # XGBoost's `save_config`
    return match_task(entries, _TASKS, source)


def match_task(entries: Entries, tasks: Sequence[tuple[Sequence[str], str, str]], source: str) -> DeclaredTask | None:
    """Return the first of `tasks` whose pattern matches the entry under one of its keys."""
    for keys, pattern, task in tasks:
        for key in keys:
            if isinstance(value := entries.get(key), str) and re.fullmatch(pattern, value, re.IGNORECASE):
                return DeclaredTask(task=task, source=f"{key} is {value[:60]} in {source}")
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


def list_class_names(labels: object) -> tuple[str, ...]:
    """Return the class names in index order. Duplicates, such as ImageNet's two cranes, get their index appended."""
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


def with_audio_length(sample: TrialRun, signature: Signature, rate: int | None) -> TrialRun:
    """Set the default input length of a model that takes variable-length raw audio."""
    samples = [x.shape for x in signature.inputs] == [(-1, -1)] and signature.inputs[0].datatype is Datatype.FP32
    return sample.model_copy(update={"samples": _AUDIO_SECONDS * rate}) if samples and rate else sample


def with_classes(sample: TrialRun, classes: tuple[str, ...]) -> TrialRun:
    """Attach class names to the only score output that fits them, unless the file already names its classes."""
    fits = []
    for index, output in enumerate(sample.outputs):
        is_float = output.datatype and output.datatype.fractions
        row_shape = (output.shape or ())[1:]
        if is_float and row_shape[-1:] == (len(classes),):
            fits.append(index)
    if len(classes) < 2 or len(fits) != 1 or any(output.classes for output in sample.outputs):
        return sample
    named = [
        output.model_copy(update={"classes": classes}) if index in fits else output
        for index, output in enumerate(sample.outputs)
    ]
    return sample.model_copy(update={"outputs": tuple(named)})
