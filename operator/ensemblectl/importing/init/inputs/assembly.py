"""Infers an ensemble's inputs and their column names. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.columns import find_columns, match_columns
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints, InspectedModel, Names, most_common, require_equal
from ensemblectl.importing.init.inputs.column_names import (
    ColumnNames,
    count_columns,
    list_features,
    may_take_text,
    name_columns,
)
from ensemblectl.importing.init.inputs.table_inputs import as_table_model, build_table_inputs, list_unnamed_examples
from ensemblectl.importing.init.tensors import InferredInputs, map_names, merge_tensors, with_fields
from ensemblectl.util.messages import format_names

_MAX_INPUTS = 64
"""The limit of a manifest."""
_MAX_TABLE_COLUMNS = 4096
"""A longer vector without names is a signal, such as audio."""


def infer_inputs(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Infer the inputs that all models can share.

    Raises:
        EnsembleError: The models are incompatible, or the column names do not fit them.
    """
    _report_files(models, decisions)
    if any(tensor.name == "input_ids" for model in models for tensor in model.inputs):
        _require_shared_vocabulary(models)
    models = [as_table_model(model) if _needs_table(model, models, hints) else model for model in models]
    if all(len(model.inputs) == 1 and count_columns(model) > 0 for model in models):
        return _allow_infinity(_infer_table(models, hints, decisions), models, hints, decisions)
    has_column_inputs = all(map(_has_column_inputs, models))
    if hints.columns or (hints.table and not has_column_inputs):
        option = "--columns" if hints.columns else "--data"
        names = format_names(str(x.name) for x in models[0].inputs)
        raise ManifestError(
            f"{option}: expected models with one input of shape [N], but {models[0].file} takes {names}"
        )
    if has_column_inputs and any(len(model.inputs) > 1 for model in models):
        return _unite_inputs(models, hints, decisions)
    return _infer_tensor_inputs(models, hints, decisions)


def _infer_tensor_inputs(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Match the models' inputs, whose names may differ. If they do not match, unite them by name."""
    names = [{tensor.name for tensor in model.inputs} for model in models]
    most_names = max(names, key=len)
    are_related = all(own & most_names for own in names)  # otherwise, nothing shows which inputs correspond
    try:
        _match_inputs(models, Decisions())  # a failed attempt must not report its guesses
    except ModelInvalidError:
        if are_related:
            return _unite_inputs(models, hints, decisions)
        raise
    return _match_inputs(models, decisions)


def _report_files(models: Sequence[InspectedModel], decisions: Decisions) -> None:
    for model in models:
        for note in model.signature.notes:
            decisions.add(f"{model.file}: {note}")
        for guess in model.signature.guesses:
            decisions.add(f"{model.file}: {guess}", is_guess=True)
        if model.signature.modules:
            modules = format_names(model.signature.modules)
            decisions.add(f"{model.file} imports {modules}, which must stay beside it; its `sha256` covers them")


def _has_column_inputs(model: InspectedModel) -> bool:
    return all((x.shape or (0, 0))[1:] in ((), (1,)) for x in model.inputs)


def _needs_table(model: InspectedModel, models: Sequence[InspectedModel], hints: Hints) -> bool:
    """Return whether a Python member with one input for each column must read them from a table."""
    is_python = model.signature.class_name is not None
    if not is_python or not _has_column_inputs(model) or model.inputs[0].features:
        return False
    names = [str(x.name) for x in model.inputs]
    if len(names) == 1:  # the name shows whether the input is a column, or the whole table
        known = [*hints.table, *(name for other in models for name in other.columns)]
        return len(known) > 1 and bool(find_columns(names, known))
    all_names = {x.name for other in models for x in other.inputs}
    return len(all_names) > _MAX_INPUTS or any(other.inputs[0].features for other in models)


def _match_inputs(models: Sequence[InspectedModel], decisions: Decisions) -> InferredInputs:
    """Match the inputs of models that all take the same tensors."""
    require_equal(models, [len(model.inputs) for model in models], lambda count: f"takes {count} inputs")
    names = most_common(tuple(str(x.name) for x in model.inputs) for model in models)
    orders = [_order_inputs(model, names, decisions) for model in models]
    matched = [[model.inputs[i] for i in order] for model, order in zip(models, orders, strict=True)]
    tensors = tuple(
        merge_tensors(models, column, name, is_input=True) for name, *column in zip(names, *matched, strict=True)
    )
    maps = [
        map_names([tensor.name for tensor in tensors], [x.name for x in model.inputs], order)
        for model, order in zip(models, orders, strict=True)
    ]
    return InferredInputs(tensors, maps, [()] * len(models))


def _order_inputs(model: InspectedModel, names: Names, decisions: Decisions) -> list[int]:
    """Return a model's input indices in the ensemble's order: by name, or by position if no name matches."""
    own = [str(x.name) for x in model.inputs]
    missing = [name for name in names if name not in own]
    spare = [name for name in own if name not in names]
    if 1 < len(missing) < len(names):
        raise ModelInvalidError(
            f"incompatible models: {model.file} takes {', '.join(own)}, but others take {', '.join(names)}"
        )
    if missing and len(names) > 1:
        pairs = ", ".join(f"'{theirs}' receives '{ours}'" for ours, theirs in zip(missing, spare, strict=True))
        decisions.add(
            f"{model.file}: input names differ, so {pairs}; to change that, edit the member's `inputs`", is_guess=True
        )
    return [own.index(name if name in own else spare[missing.index(name)]) for name in names]


def _require_shared_vocabulary(models: Sequence[InspectedModel]) -> None:
    """Reject language models that cannot share token inputs."""
    remedy = "; pass --text, so that each model uses its own tokenizer"
    if len({model.tokenizer.vocabulary for model in models if model.tokenizer}) > 1:
        raise ModelInvalidError(f"incompatible models: their vocabularies differ{remedy}")
    if len({len(model.inputs) for model in models}) > 1:
        names = [", ".join(str(tensor.name) for tensor in model.inputs) for model in models]
        require_equal(models, names, lambda listed: f"takes {listed}", remedy)


def _unite_inputs(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Unite the models' inputs by name. A scikit-learn pipeline has one for each column."""
    by_name = [{str(x.name): x for x in model.inputs} for model in models]
    names = list(dict.fromkeys(name for own in by_name for name in own))
    in_table = dict(zip(names, match_columns(names, hints.table), strict=True)) if hints.table else {}
    tensors = {}
    for name in names:
        users = [(model, own[name]) for model, own in zip(models, by_name, strict=True) if name in own]
        tensor = merge_tensors([model for model, _ in users], [x for _, x in users], name, is_input=True)
        is_renamed = tensor.name != name and tensor.shape == (1,)
        tensors[name] = with_fields(tensor, columns=(in_table.get(name, name),) if is_renamed else None)
    subsets = [() if len(own) == len(names) else tuple(tensors[name].name for name in own) for own in by_name]
    _report_subsets(models, subsets, decisions)
    maps = [{tensors[name].name: name for name in own if tensors[name].name != name} for own in by_name]
    return InferredInputs(tuple(tensors.values()), maps, subsets)


def _infer_table(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Infer the inputs of tabular models, with the columns that any of them takes."""
    names = name_columns(models, hints, decisions) or _number_columns(models, decisions)
    if names is None:
        return _infer_unnamed_table(models, decisions)
    if not any(model.inputs[0].features or model.inputs[0].text_columns for model in models):
        return _infer_plain_table(models, names, decisions)
    table = build_table_inputs(models, names, hints, decisions)
    _report_subsets(models, table.columns, decisions)
    return table


def _allow_infinity(
    table: InferredInputs, models: Sequence[InspectedModel], hints: Hints, decisions: Decisions
) -> InferredInputs:
    """Let the input with the floats accept infinite values, if every model that reads it does."""
    infinite = [name for name, data in hints.table.items() if data.has_infinity]
    rejecting = []
    for model, names in zip(models, table.columns, strict=True):
        reads_other_columns = bool(infinite and names) and not find_columns(infinite, names)
        if not model.inputs[0].accepts_infinity and not reads_other_columns:
            rejecting.append(model.file)
    if rejecting and infinite:
        decisions.add(
            f"rows with an infinite {format_names(infinite)} are rejected, because {format_names(rejecting)} cannot "
            "predict from them"
        )
    tensors = []
    for tensor in table.tensors:
        is_allowed = tensor.datatype.fractions and not rejecting
        tensors.append(with_fields(tensor, allowInfinity=is_allowed or None))
    return replace(table, tensors=tuple(tensors))


def _number_columns(models: Sequence[InspectedModel], decisions: Decisions) -> ColumnNames | None:
    """Make up names if a pipeline without any takes strings among its columns, which needs two inputs."""
    for model in models:
        tensor = model.inputs[0]
        if tensor.takes_frame and tensor.datatype is not Datatype.BYTES and any(x.is_text for x in tensor.features):
            require_equal(models, list(map(count_columns, models)), lambda count: f"takes {count} columns")
            names = tuple(f"column_{i}" for i in range(count_columns(model)))
            decisions.add(
                f"{model.file} has no column names, so they are numbered; override: --data SAMPLE.csv or --columns "
                "A,B,...",
                is_guess=True,
            )
            return ColumnNames([names] * len(models), "their positions")
    return None


def _infer_unnamed_table(models: Sequence[InspectedModel], decisions: Decisions) -> InferredInputs:
    inferred = _match_inputs(models, decisions)
    (tensor,) = inferred.tensors
    if tensor.datatype is Datatype.BYTES:
        return inferred
    for model in models:
        features = list_features(model)
        coded = []
        for index, feature in enumerate(features):
            is_untyped_code = feature.use is FeatureUse.CODE and not feature.type
            if may_take_text(feature) or is_untyped_code:
                coded.append(str(index))
        if coded:
            decisions.add(
                f"{model.file} has no column names, and receives its categorical features ({', '.join(coded)}) as "
                "integers; to send text, pass --data SAMPLE.csv or --columns A,B,...",
                is_guess=True,
            )
        tensor = replace(tensor, examples=tensor.examples or list_unnamed_examples(features))
    if 1 < count_columns(models[0]) <= _MAX_TABLE_COLUMNS and tensor.datatype.fractions:
        # A network's vector may as well hold pixels or samples. `predict` warns if it is read from a table.
        is_table = any(format_info(model.signature.format).is_tabular for model in models)
        report = decisions.add if is_table else decisions.add_detail
        report(
            f"input '{tensor.name}': no column names, so table columns are taken by position; to match them by "
            "name, pass --data SAMPLE.csv or --columns A,B,..."
        )
    return replace(inferred, tensors=(tensor,))


def _infer_plain_table(models: Sequence[InspectedModel], names: ColumnNames, decisions: Decisions) -> InferredInputs:
    """Name the columns of models that each take one tensor, whose datatype is the type of all its columns."""
    per_model = names.per_model
    columns = tuple(dict.fromkeys(name for own in (max(per_model, key=len), *per_model) for name in own))
    inferred = _match_inputs([model.with_sample(inputs=((-1, len(columns)),)) for model in models], decisions)
    tensor = with_fields(inferred.tensors[0], columns=columns)
    decisions.add_detail(
        f"input '{tensor.name}': columns {format_names(columns)}; evidence: {names.evidence}; override: --columns "
        "A,B,..."
    )
    subsets = [() if own == columns else own for own in per_model]
    _report_subsets(models, subsets, decisions)
    if tensor.datatype is not Datatype.BYTES:  # one model's rows fit only its own columns
        fitting = [model.inputs[0].examples for model, own in zip(models, subsets, strict=True) if not own]
        tensor = replace(tensor, examples=next(filter(None, fitting), ()))
    return InferredInputs((tensor,), inferred.names, subsets)


def _report_subsets(models: Sequence[InspectedModel], subsets: Sequence[Names], decisions: Decisions) -> None:
    for model, names in zip(models, subsets, strict=True):
        if names:
            decisions.add_detail(f"{model.file} takes the columns {format_names(names)}")
