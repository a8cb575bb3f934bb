"""Converts a `TabularPredictor` to the files and the spec of an ensemble.

A predictor returns more than the combination of its models. So the outputs are derived from its problem type, its
classes, its calibration and its threshold.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config import MAX_MEMBERS, TensorSpec
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.errors import DataError, EnsembleError, ManifestError, ModelInvalidError
from ensemble_runtime.integrations.autogluon.columns import (
    build_inputs,
    describe_columns,
    find_training_dtypes,
    read_sample,
)
from ensemble_runtime.integrations.autogluon.features import (
    Dtypes,
    FeatureGenerator,
    is_categorical,
    to_frame,
    to_matrix,
)
from ensemble_runtime.integrations.autogluon.files import write_file
from ensemble_runtime.integrations.autogluon.loading import load_predictor
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import classify_errors, random_rows
from ensemblectl.integrations.autogluon.commands import ImportedPredictor, PredictorImportRequest
from ensemblectl.integrations.autogluon.conversion.folds import (
    LevelRows,
    Targets,
    describe_versions,
    list_features,
    require_close,
    write_fold,
)
from ensemblectl.integrations.autogluon.conversion.graph import Bag, ModelGraph, read_graph

_GENERATOR_FILE = "feature-generator.autogluon"
_TRAINING_ROWS = 200
_MISSING_RATE = 0.15
_PROBLEM_TYPES = ("binary", "multiclass", "regression", "quantile")
_THRESHOLD_MARGIN = 1e-30
"""A manifest's threshold lies strictly between 0 and 1."""


def import_predictor(request: PredictorImportRequest) -> ImportedPredictor:
    """Write the files, and return the parts of the spec with file names in place of sources, and what to report.

    Raises:
        EnsembleError: The predictor cannot be loaded or converted.
    """
    predictor = load_predictor(request.predictor)
    name = request.model or predictor.model_best
    available = predictor.model_names(can_infer=True)
    if name not in available:
        raise ManifestError(f"--model: got '{name}', expected one of {', '.join(available)}")
    with classify_errors(f"{request.predictor}: cannot be imported", EnsembleError):
        return _convert(request, predictor, name)


def _convert(request: PredictorImportRequest, predictor: Any, name: str) -> ImportedPredictor:
    # 1. Find the models that the result depends on.
    targets = _read_targets(predictor)
    graph = read_graph(predictor._trainer, name)
    fold_count = sum(len(bag.folds) for bag in graph.bags)
    if fold_count > MAX_MEMBERS:
        raise ModelInvalidError(
            f"{name} needs {fold_count} fold models, expected at most {MAX_MEMBERS}; select a smaller model with "
            "--model, or call `predictor.refit_full()`"
        )

    # 2. Write the feature generator, and use it to make rows for the verification.
    sample = {column.name: column for column in request.table}
    inputs, content = _describe_generator(predictor._learner.feature_generator, graph, sample)
    write_file(request.folder / _GENERATOR_FILE, describe_versions(), content)
    sample_rows = FeatureGenerator(content, inputs).generate(read_sample(inputs, sample)) if sample else None
    rows = _make_rows(predictor, content["dtypes"], sample_rows)

    # 3. Write and verify the folds, level by level.
    members, fallbacks = _write_folds(request.folder, graph, rows, targets)

    options = {
        "predictor": os.path.relpath(request.predictor.resolve(), request.folder.resolve()),
        "model": name,
        "inputs": [_dump_input(spec) for spec in inputs],
    }
    features = {"name": "features", "datatype": "FP64", "shape": [len(rows.dtypes)]}
    used = {name, *(bag.name for bag in graph.bags)}
    return {
        "generator": _GENERATOR_FILE,
        "options": options,
        "members": members,
        "inputs": [features, *_build_stacked_inputs(graph, targets)],
        "outputs": _build_outputs(predictor, graph),
        "problemType": predictor.problem_type,
        "fallbacks": fallbacks,
        "unusedModels": [own for own in predictor.model_names() if own not in used],
        "verifiedRows": len(rows.matrix),
    }


def _dump_input(spec: TensorSpec) -> dict[str, Any]:
    return spec.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def _describe_generator(
    generator: Any, graph: ModelGraph, sample: Mapping[str, SampleColumn]
) -> tuple[list[TensorSpec], dict[str, Any]]:
    """Return the inputs of a request, and the content of the generator's file; see `FeatureGenerator`."""
    columns = describe_columns(generator, sample)
    inputs = build_inputs(columns)
    content = {
        "generator": generator,
        "spellings": {column.name: column.spellings for column in columns if column.spellings},
        "float32_columns": [name for name, dtype in find_training_dtypes(generator).items() if str(dtype) == "float32"],
        "dtypes": {},
    }
    example = [random_rows(spec, 1, 1, np.random.default_rng(0)) for spec in inputs]
    generated = generator.transform(FeatureGenerator(content, inputs).build_frame(example))

    used = {feature for bag in graph.bags for fold in bag.folds.values() for feature in list_features(fold)}
    dtypes = {feature: dtype for feature, dtype in generated.dtypes.items() if feature in used}
    for feature, dtype in dtypes.items():
        if not is_categorical(dtype) and not pandas.api.types.is_numeric_dtype(dtype):
            raise ModelInvalidError(
                f"a model takes the feature '{feature}' as {dtype}, as text and image models do; expected numbers or "
                "categories; select a model without it with --model"
            )
    return inputs, content | {"dtypes": dtypes}


def _make_rows(predictor: Any, dtypes: Dtypes, sample_rows: Array | None) -> LevelRows:
    """Return real rows, and the same values in other combinations with random categories and missing values."""
    parts = [] if sample_rows is None else [sample_rows]
    with suppress(Exception):  # `save_space` and `clone_for_deployment` delete the training data
        training, _ = predictor.load_data_internal(return_y=False)
        parts.append(to_matrix(training.head(_TRAINING_ROWS), dtypes))
    if not parts:
        raise DataError("the predictor has no training data, on which its folds could be checked; pass --data FILE")
    real = np.concatenate(parts)

    random = np.random.default_rng(0)
    mixed = random.permuted(real, axis=0)
    for values, dtype in zip(mixed.T, dtypes.values(), strict=True):
        if is_categorical(dtype):
            values[:] = random.integers(0, max(1, len(dtype.categories)), len(values))
        if is_categorical(dtype) or dtype.kind == "f":
            values[random.random(len(values)) < _MISSING_RATE] = np.nan
    return LevelRows(np.concatenate((real, mixed)), dtypes)


def _write_folds(
    folder: Path, graph: ModelGraph, rows: LevelRows, targets: Targets
) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """Return the members, and why models run through AutoGluon's own code, by their name."""
    members = []
    fallbacks = {}
    means: dict[str, Array] = {}
    features = to_frame(rows.matrix, rows.dtypes)
    for level in range(1, graph.bags[-1].level + 1):
        for bag in (bag for bag in graph.bags if bag.level == level):
            own_members, means[bag.name], reason = _write_bag(folder, bag, rows, targets)
            members += own_members
            if reason is not None:
                fallbacks[bag.name] = reason
        rows = _add_stacked_columns(rows, graph, level, means)

    result = sum(bag.weight * means[bag.name] for bag in graph.bags)
    if graph.top is not graph.bags[-1].model:
        # The bags are verified, so the weighted ensemble gets our predictions. A rounding error then flips no split.
        stacked = {name: means[name].astype(np.float32) for name in means}
        shaped = {name: values[:, 0] if targets.is_scalar else values for name, values in stacked.items()}
        expected = graph.top.predict_proba(features, infer=False, model_pred_proba_dict=shaped)
        require_close(np.asarray(result), expected, targets)
    return members, fallbacks


def _write_bag(
    folder: Path, bag: Bag, rows: LevelRows, targets: Targets
) -> tuple[list[dict[str, Any]], Array, str | None]:
    """Return a model's members, the mean of their predictions, and why AutoGluon's own code runs any of them."""
    members = []
    written = []
    try:
        for fold_name, fold in bag.folds.items():
            name = _name_member(fold_name)
            written.append(write_fold(folder / f"{name}.autogluon", fold, rows, targets))
            weight = bag.weight / len(bag.folds)
            members.append({"name": name, "file": f"{name}.autogluon", "level": bag.level, "weight": weight})
        mean = np.mean([fold.predictions for fold in written], axis=0)
        require_close(mean, np.asarray(bag.model.predict_proba(to_frame(rows.matrix, rows.dtypes))), targets)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"{bag.name}: {error}; select a model without it with --model") from error
    return members, mean, next((fold.fallback_reason for fold in written if fold.fallback_reason), None)


def _name_member(fold_name: str) -> str:
    """Return a valid name, such as lightgbm-bag-l1-s1f1. Its end distinguishes the folds."""
    return re.sub(r"[^a-z0-9]+", "-", fold_name.lower())[-63:].strip("-")


def _add_stacked_columns(rows: LevelRows, graph: ModelGraph, level: int, means: Mapping[str, Array]) -> LevelRows:
    """Return the rows that the next level receives."""
    stacked = graph.list_stacked(level)
    names = [column for bag in stacked for column in graph.stack_columns[bag.name]]
    matrix = np.hstack([rows.matrix, *(means[bag.name].astype(np.float32) for bag in stacked)])
    return LevelRows(matrix, {**rows.dtypes, **dict.fromkeys(names, np.dtype(np.float32))})


def _build_stacked_inputs(graph: ModelGraph, targets: Targets) -> list[dict[str, Any]]:
    inputs = []
    elements = targets.stacked_elements
    for level in range(1, graph.bags[-1].level):
        stack: dict[str, Sequence[Any]] = {
            "groups": [[_name_member(name) for name in bag.folds] for bag in graph.list_stacked(level)]
        }
        if len(elements) < targets.width:
            stack["elements"] = elements
        width = len(stack["groups"]) * len(elements)
        inputs.append({"name": f"level{level}", "datatype": "FP32", "shape": [width], "stack": stack})
    return inputs


def _read_targets(predictor: Any) -> Targets:
    """Return how the predictions of a predictor's models relate to its own.

    Raises:
        ModelInvalidError: The problem type is not supported.
    """
    problem_type = predictor.problem_type
    if problem_type not in _PROBLEM_TYPES:
        raise ModelInvalidError(f"got the problem type {problem_type}, expected one of {', '.join(_PROBLEM_TYPES)}")
    if problem_type == "regression":
        return Targets(1, is_scalar=True)
    if problem_type == "quantile":
        return Targets(len(predictor.quantile_levels))
    if problem_type == "binary":
        return Targets(2, [0, 1], is_scalar=True)

    # AutoGluon drops rare classes before it trains. If two remain, its models are binary.
    cleaner = predictor._learner.label_cleaner
    is_binary = predictor._trainer.problem_type == "binary"
    certain = np.array([0.0, 1.0]) if is_binary else np.eye(cleaner.num_classes)
    positions = np.asarray(cleaner.inverse_transform_proba(certain)).argmax(axis=1)
    return Targets(len(predictor.class_labels), positions.tolist(), is_scalar=is_binary)


def _build_outputs(predictor: Any, graph: ModelGraph) -> list[dict[str, Any]]:
    """Return `spec.outputs`."""
    prediction = {"name": "prediction", "datatype": "FP32", "kind": "Regression"}
    if predictor.problem_type == "regression":
        return [prediction | {"shape": [1]}]
    if predictor.problem_type == "quantile":
        # The kind Quantiles would sort crossing quantiles, which AutoGluon does not do.
        levels = [str(level) for level in predictor.quantile_levels]
        return [_drop_unset(prediction | {"shape": [len(levels)], "classes": levels, "offsets": graph.offsets})]

    labels = list(predictor.class_labels)
    is_binary = predictor.problem_type == "binary"
    probabilities = {
        "name": "probabilities",
        "datatype": "FP32",
        "shape": [len(labels)],
        "kind": "Binary" if is_binary else "MultiClass",
        "classes": [str(label) for label in labels],
        "temperature": graph.temperature,
    }
    label = {
        "name": "label",
        "datatype": _choose_label_type(labels),
        "shape": [],
        "kind": "Label",
        "of": "probabilities",
    }
    threshold = _limit_threshold(predictor.decision_threshold) if is_binary else None
    return [_drop_unset(probabilities), _drop_unset(label | {"threshold": threshold})]


def _choose_label_type(labels: Sequence[Any]) -> str:
    are_booleans = all(isinstance(label, bool | np.bool_) for label in labels)
    if are_booleans:
        return "BYTES" if labels[0] else "BOOL"  # a BOOL label is the index of its class
    return "INT64" if all(isinstance(label, int | np.integer) for label in labels) else "BYTES"


def _limit_threshold(threshold: float) -> float:
    return float(np.clip(threshold, _THRESHOLD_MARGIN, np.nextafter(1.0, 0.0)))


def _drop_unset(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}
