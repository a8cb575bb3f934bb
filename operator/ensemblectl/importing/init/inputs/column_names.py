"""Finds the names of the columns that each tabular model takes. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse
from ensemble_runtime.data.tables.columns import find_columns, is_same_name, match_columns
from ensemble_runtime.errors import DataError, ManifestError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints, InspectedModel, Names, most_common, select_by_member
from ensemblectl.util.messages import format_names

_NOT_A_FEATURE = re.compile(r"id|index|row_?id|unnamed: 0|column 1|y|target|labels?|class", re.IGNORECASE)


@dataclass(frozen=True)
class ColumnNames:
    """The columns of each model, in one spelling."""

    per_model: list[Names]
    evidence: str


def count_columns(model: InspectedModel) -> int:
    """Return the width of a model's first input if its rows are vectors of a fixed size, else -1."""
    shape = model.inputs[0].shape or ()
    return shape[1] if len(shape) == 2 else -1


def list_features(model: InspectedModel) -> Sequence[ColumnSignature]:
    """Return the columns of a model's only input. Those of a plain tensor have its datatype, except `text_columns`."""
    tensor = model.inputs[0]
    if tensor.features:
        return tensor.features
    if tensor.datatype is Datatype.BYTES:
        return [ColumnSignature(use=FeatureUse.TEXT, is_text=True)] * count_columns(model)
    features = [ColumnSignature()] * count_columns(model)
    for position, example in tensor.text_columns.items():
        encoded = ColumnSignature(use=FeatureUse.ENCODED, type=ColumnType.STRING, is_text=True, examples=(example,))
        features[position] = encoded if example else ColumnSignature(use=FeatureUse.HASHED)
    return features


def may_take_text(column: ColumnSignature) -> bool:
    """Return whether a column can be strings."""
    return column.is_text or column.use is FeatureUse.HASHED


def name_columns(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> ColumnNames | None:
    """Return the names of each model's columns, or None if nothing names any.

    Raises:
        EnsembleError: The names do not fit a model.
    """
    given = select_by_member("--columns", hints.columns, models)
    found = [_find_declared_names(model, own, hints) for model, own in zip(models, given, strict=True)]
    per_model = [names for names, _ in found]
    if not any(per_model) and not hints.table:
        return None
    if hints.table:
        per_model = [tuple(match_columns(names, hints.table)) for names in per_model]
    per_model = _unify_spelling(per_model)
    candidates = list(per_model)
    for model, names in zip(models, per_model, strict=True):
        pairs = zip(names, list_features(model), strict=False)
        candidates.append(tuple(name for name, column in pairs if not may_take_text(column)))
    for i, model in enumerate(models):
        per_model[i] = per_model[i] or _assume_names(model, candidates, hints, decisions)
    sources = [source or ("the header of --data" if hints.table else "") for _, source in found]
    return ColumnNames(per_model, " and ".join(dict.fromkeys(filter(None, sources))))


def _unify_spelling(per_model: Sequence[Names]) -> list[Names]:
    """Spell each column as its first model does: LightGBM writes `fare_paid` for `fare paid`."""
    spelling: Names = ()
    unified = []
    for names in per_model:
        # Models record their names in full, so `_age` and `age` are different columns here.
        known = {name: other for name, other in find_columns(names, spelling).items() if is_same_name(name, other)}
        unified.append(tuple(known.get(name, name) for name in names))
        spelling += tuple(name for name in names if name not in known)
    return unified


def _find_declared_names(model: InspectedModel, given: Names, hints: Hints) -> tuple[Names, str]:
    """Return a model's column names from `--columns` or its metadata, and their source.

    Raises:
        ManifestError: `--columns` has the wrong number of names.
    """
    width = count_columns(model)
    shared = hints.columns.get("", ())
    if not given and len(model.columns) == width and (not shared or set(model.columns) < set(shared)):
        return model.columns, "the models' metadata"
    names = given or shared
    if names and len(names) != width:
        raise ManifestError(
            f"--columns: got {len(names)} names, expected {width} for {model.file}; name one member's columns with "
            f"--columns {model.name or 'MEMBER'}=A,B,..."
        )
    return names, "--columns" if names else ""


def _assume_names(model: InspectedModel, others: Sequence[Names], hints: Hints, decisions: Decisions) -> Names:
    """Return the columns of a model that names none: those of another model, or of the sample table.

    Raises:
        EnsembleError: Neither has as many columns as the model takes.
    """
    width = count_columns(model)
    remedy = f"--columns {model.name or 'MEMBER'}=A,B,..."
    takes_only_text = model.inputs[0].datatype is Datatype.BYTES
    fitting = [names for names in others if len(names) == width]
    if fitting and not (takes_only_text and hints.table):
        names = most_common(fitting)
        decisions.add(
            f"{model.file} has no column names, and takes those of the others, in their order: {format_names(names)}; "
            f"override: {remedy}",
            is_guess=True,
        )
        return names
    return _select_sample_columns(model, hints, decisions, remedy)


def _select_sample_columns(model: InspectedModel, hints: Hints, decisions: Decisions, remedy: str) -> Names:
    """Return as many columns of `--data` as a model takes, without ids and targets if there are more."""
    width = count_columns(model)
    usable = _list_usable_columns(model, hints)
    features = tuple(name for name in usable if not _NOT_A_FEATURE.fullmatch(name))
    if len(features) == width:
        if len(features) < len(hints.table):
            ignored = format_names(name for name in hints.table if name not in features)
            decisions.add(
                f"--data: these columns are not features: {ignored}; override: --columns A,B,...", is_guess=True
            )
        return features
    if len(usable) == width:
        doubtful = format_names(name for name in usable if name not in features)
        decisions.add(f"--data: these columns are features too: {doubtful}; override: --columns A,B,...", is_guess=True)
        return usable
    found = f"--data has {len(usable)} ({format_names(usable)})" if hints.table else "its file does not name them"
    raise ManifestError(
        f"{model.file} takes {width} columns, but {found}; list them in the model's order with --columns A,B,... or "
        f"{remedy}"
    )


def _list_usable_columns(model: InspectedModel, hints: Hints) -> Names:
    """Return the columns of `--data` whose kind the model takes.

    Raises:
        DataError: A column mixes numbers and text; skipping it would shift the other columns.
    """
    if model.inputs[0].datatype is Datatype.BYTES:
        return tuple(name for name, column in hints.table.items() if not column.is_numeric)
    if any(map(may_take_text, list_features(model))):
        return tuple(hints.table)
    for column in hints.table.values():
        if column.stray_cell:
            raise DataError(column.stray_cell)
    return tuple(name for name, column in hints.table.items() if column.is_numeric)
