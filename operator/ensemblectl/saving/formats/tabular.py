"""Writes tree and scikit-learn models in the formats that have engines, if those predict as the live model does."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import Member, ModelFormat
from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import cast_output
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.registry import detect_format, get_backend
from ensemble_runtime.models.backends.trees.backend import TabularBackend
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.model import Estimator, TabularModel
from ensemble_runtime.models.backends.trees.sklearn import describe_estimator
from ensemble_runtime.programs.functions.layout import Form
from ensemblectl.importing.authoring.columns import is_category_use
from ensemblectl.saving.formats.acceleration import describe_estimator_engines, describe_tree_engines
from ensemblectl.saving.formats.stored import MemberTask, StoredMember, UnsuitableError, check_outputs
from ensemblectl.saving.packing.pickling import pickle_estimator
from ensemblectl.saving.reading.definition import Kind, LiveModel


def _describe(model: Any) -> Estimator:
    """Describe a model as the runtime does. That changes its threads, so it gets a copy."""
    return describe_estimator(_copy_as_it_predicts(model), threads=1)


def _copy_as_it_predicts(model: Any) -> Any:
    copy = deepcopy(model)
    if _get_library(model) == "xgboost" and not hasattr(model, "get_booster"):
        # Unlike the scikit-learn interface, a Booster predicts with all its trees.
        copy.set_attr(best_iteration=None, best_score=None)
    return copy


def _get_library(model: Any) -> str:
    """Return the package of the model's own class. A user's subclass may predict differently."""
    return str(type(model).__module__.partition(".")[0])


def list_features(model: Any) -> Sequence[Feature]:
    """Return what a model records about its columns, as `init` would read it from the model's file."""
    with suppress(Exception):  # the model will become a Python member
        return _describe(model).features
    return ()


def has_dense_trees(model: LiveModel) -> bool:
    """Return whether a model has trees for the kernel, which read a sparse matrix as they do a dense one."""
    with suppress(Exception):  # the model will become a Python member
        if model.kind is Kind.TABULAR and not _has_xgboost(model.model):
            estimator = _describe(model.model)
            return estimator.read_forest is not None or estimator.nested_forests is not None
    return False


def _has_xgboost(model: Any) -> bool:
    # Without the dot, LightGBM's parameter `xgboost_dart_mode` would match.
    return b"xgboost." in pickle_estimator(model).content


def list_category_columns(model: Any) -> set[str | int]:
    """Return the columns whose strings a model looks up or ignores, as opposed to free texts."""
    names: set[str | int] = set()
    for feature in list_features(model):
        if is_category_use((feature.hint or feature).use):
            names.add(feature.name)
    return names


def is_classifier(model: LiveModel) -> bool:
    """Return whether a model is known to return probabilities."""
    if model.method not in (None, "predict_proba"):
        return False
    with suppress(Exception):  # the model will become a Python member
        return model.kind is Kind.TABULAR and _describe(model.model).operator is LastOperator.CLASSIFIER
    return False


def list_writers(task: MemberTask) -> Iterator[Callable[[], StoredMember]]:
    """Yield the ways to write a model, the best first. Each may raise anything."""
    layout = task.layout
    if layout.arguments.structure.kind != "leaf" or layout.runs_alone:
        raise UnsuitableError("only a model that takes one table, and nothing else, has an engine")
    matrix = layout.arguments.leaves[0].matrix
    if matrix is not None and matrix.is_sparse:
        raise UnsuitableError("its features stay a sparse matrix, which its own library reads")
    model = task.model.model
    library = _get_library(model)
    # XGBoost takes the zeros of a sparse matrix for missing values, also within another library's estimator.
    if layout.arguments.leaves[0].form is Form.SPARSE and _has_xgboost(model):
        raise UnsuitableError("XGBoost reads a sparse matrix differently from a dense one")
    missing = getattr(model, "missing", None)
    # The libraries' own formats outlive their versions, but XGBoost's lacks the value that stands for a missing one.
    if library in ("catboost", "lightgbm") or (library == "xgboost" and (missing is None or missing != missing)):
        yield partial(_write_booster, task, library)
    yield partial(_write_pickle, task)


def _write_booster(task: MemberTask, library: str) -> StoredMember:
    model = _copy_as_it_predicts(task.model.model)
    if library == "xgboost":
        path, name = task.make_path(".ubj"), ModelFormat.XGBOOST
        booster = model.get_booster() if hasattr(model, "get_booster") else model
        path.write_bytes(booster.save_raw("ubj"))
    elif library == "lightgbm":
        path, name = task.make_path(".txt"), ModelFormat.LIGHTGBM
        path.write_text(getattr(model, "booster_", model).model_to_string(), "utf-8")
    else:
        path, name = task.make_path(".cbm"), ModelFormat.CATBOOST
        _remove_training_record(model.get_metadata())
        model.save_model(str(path))
    backend = get_backend(name)
    assert isinstance(backend, TabularBackend)
    estimator = backend.parse(path, 1)
    settings, estimator = _find_settings(task, estimator)
    acceleration = describe_tree_engines(estimator)
    return StoredMember(path, {"format": name}, settings, features=estimator.features, acceleration=acceleration)


def _remove_training_record(metadata: Any) -> None:
    """CatBoost records the identifier and the times of each run, which would give equal trees another digest."""
    for key in ("model_guid", "train_finish_time", "training"):
        if key in metadata:
            del metadata[key]


def _write_pickle(task: MemberTask) -> StoredMember:
    settings, estimator = _find_settings(task, _describe(task.model.model))
    pickled = pickle_estimator(_copy_as_it_predicts(task.model.model), task.captures)
    path = task.make_path(".pkl")
    path.write_bytes(pickled.content)
    try:
        detect_format(path)  # the server does that too
    except ModelInvalidError as error:
        raise UnsuitableError("it holds no estimator of scikit-learn or of a boosting library") from error
    source = {"format": ModelFormat.SKLEARN, "allow_pickle": True, "trained_with": pickled.header.pins}
    acceleration = describe_estimator_engines(estimator)
    return StoredMember(path, source, settings, features=estimator.features, acceleration=acceleration)


def _find_settings(task: MemberTask, estimator: Estimator) -> tuple[dict[str, Any], Estimator]:
    """Return the fields of the member with which the runtime reproduces the live model, and what it then serves.

    Raises:
        UnsuitableError: There are none.
    """
    base: dict[str, Any] = {}
    output = _choose_output(estimator, task.layout.call.method)
    if output is not None:
        base["outputs"] = {task.outputs[0].name: output}
    candidates = [base]
    columns = [column for column in task.layout.arguments.leaves[0].columns if column.categories]
    if columns:  # not every file records its categories
        categories = {str(column.name): _spell_categories(column.categories or ()) for column in columns}
        candidates.append(base | {"categories": categories})
    causes = []
    for settings in candidates:
        try:
            member = Member.model_construct(name=task.model.member, **settings)
            model = TabularModel(estimator, member, task.inputs, task.outputs)
            _check_predictions(task, model)
        except Exception as error:  # the libraries raise arbitrary exceptions
            causes.append(str(error) if isinstance(error, UnsuitableError) else summarize_error(error))
        else:
            return settings, model.estimator
    raise UnsuitableError(causes[-1])


def _choose_output(estimator: Estimator, method: str | None) -> str | None:
    """Return the output that selects a method, unless the backend serves that method by default."""
    if estimator.describe_method is None or method == estimator.method:
        return None
    is_outlier_label = estimator.alternative is not None and method == "predict"
    return "prediction" if is_outlier_label else method


def _spell_categories(categories: Sequence[Any]) -> tuple[str, ...]:
    return tuple(str(value).lower() if isinstance(value, bool) else str(value) for value in categories)


def _check_predictions(task: MemberTask, model: TabularModel) -> None:
    for example in task.examples:
        actual = model.predict([example.inputs[spec.name] for spec in task.inputs])
        expected = list(map(cast_output, example.outputs, task.outputs))  # the runtime returns labels as bytes
        check_outputs(expected, actual, tolerances.TABULAR.relative)
