"""Infers an ensemble's inputs and their column names. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ensemble_operator.cli.init.decisions import Decisions
from ensemble_operator.cli.init.evidence import (
    Hints,
    InspectedModel,
    Names,
    most_common,
    require_equal,
    select_by_member,
)
from ensemble_operator.cli.init.tensors import EnsembleTensor, map_names, merge_tensors, with_fields
from ensemble_operator.cli.output import format_names
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.util.columns import find_columns, match_columns

_NOT_A_FEATURE = re.compile(r"id|index|row_?id|unnamed: 0|column 1|y|target|labels?|class", re.IGNORECASE)
_TEXT_INPUT, _CATEGORY_BYTES = "categories", 256


@dataclass(frozen=True)
class InferredInputs:
    """The ensemble's inputs, and for each member its `inputs` and `columns`."""

    tensors: tuple[EnsembleTensor, ...]
    names: list[dict[str, str]]
    columns: list[Names]


def infer_inputs(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Infer the inputs that all models can share.

    Raises:
        EnsembleError: The models are incompatible, or the column names do not fit them.
    """
    for model in models:
        for note in model.signature.notes:
            decisions.add(f"{model.file}: {note}")
    if any(tensor.name == "input_ids" for model in models for tensor in model.inputs):
        _require_shared_vocabulary(models)
    if all(len(model.inputs) == 1 and _count_columns(model) > 0 for model in models):
        return _infer_table(models, hints, decisions)
    has_column_inputs = all((x.shape or (0, 0))[1:] in ((), (1,)) for model in models for x in model.inputs)
    if hints.columns or (hints.table and not has_column_inputs):
        option, shapes = "--columns" if hints.columns else "--data", format_names(str(x.name) for x in models[0].inputs)
        raise ManifestError(
            f"{option}: expected models with one input of shape [N], but {models[0].file} takes {shapes}"
        )
    if has_column_inputs and any(len(model.inputs) > 1 for model in models):
        return _infer_column_inputs(models, hints, decisions)
    return _match_inputs(models, decisions)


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
    missing, spare = [name for name in names if name not in own], [name for name in own if name not in names]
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


def _infer_column_inputs(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Unite the inputs of models that have one input per column, as scikit-learn pipelines do."""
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


def _count_columns(model: InspectedModel) -> int:
    """Return the width of a model's first input if its rows are vectors of a fixed size, else -1."""
    shape = model.inputs[0].shape or ()
    return shape[1] if len(shape) == 2 else -1


def _infer_table(models: Sequence[InspectedModel], hints: Hints, decisions: Decisions) -> InferredInputs:
    """Infer the input of tabular models, with the columns that any of them takes, and a second one for text columns."""
    given = select_by_member("--columns", hints.columns, models)
    found = [_find_column_names(model, own, hints) for model, own in zip(models, given, strict=True)]
    per_model = [names for names, _ in found]
    if not any(per_model) and not hints.table:
        for model in models:
            if positions := ", ".join(map(str, model.inputs[0].text_columns)):
                decisions.add(
                    f"{model.file} has no column names, and receives its categorical features ({positions}) as "
                    "integers; to send text, pass --data SAMPLE.csv or --columns A,B,...",
                    is_guess=True,
                )
        inferred = _match_inputs(models, decisions)
        (tensor,) = inferred.tensors
        if tensor.shape != (1,) and tensor.datatype.fractions:
            decisions.add(
                f"input '{tensor.name}': no column names, so table columns are taken by position; to match them by "
                "name, pass --data SAMPLE.csv or --columns A,B,..."
            )
        return inferred
    if hints.table:
        per_model = [tuple(match_columns(names, hints.table)) for names in per_model]
    spelling: Names = ()
    for i, names in enumerate(per_model):  # LightGBM writes `fare_paid` for `fare paid`
        known = find_columns(names, spelling)
        per_model[i] = tuple(known.get(name, name) for name in names)
        spelling += tuple(name for name in names if name not in known)
    numeric = [
        tuple(name for i, name in enumerate(names) if i not in model.inputs[0].text_columns)
        for model, names in zip(models, per_model, strict=True)
    ]
    per_model = [
        names or _assume_columns(model, [*per_model, *numeric], hints, decisions)
        for model, names in zip(models, per_model, strict=True)
    ]
    columns = tuple(dict.fromkeys(name for names in (max(per_model, key=len), *per_model) for name in names))
    texts = _find_text_columns(models, per_model, hints, decisions)
    numbers = tuple(name for name in columns if name not in texts)
    inferred = _match_inputs([m.with_sample(inputs=((-1, len(numbers or columns)),)) for m in models], decisions)
    tensors = [with_fields(inferred.tensors[0], columns=numbers)] if numbers else []
    sources = (source or ("the header of --data" if hints.table else "") for _, source in found)
    evidence = " and ".join(dict.fromkeys(filter(None, sources)))
    for tensor in tensors:
        decisions.add(
            f"input '{tensor.name}': columns {format_names(numbers)}; evidence: {evidence}; override: --columns A,B,..."
        )
    if texts:
        examples = tuple(example or "unknown" for example in texts.values())
        tensor = EnsembleTensor(_TEXT_INPUT, Datatype.BYTES, (len(texts),), examples=examples)
        tensors.append(with_fields(tensor, maxBytes=_CATEGORY_BYTES, columns=tuple(texts)))
        decisions.add(f"input '{_TEXT_INPUT}': text columns {format_names(texts)}; evidence: categorical features")
    subsets = [
        () if names == (*numbers, *texts) or (len(names) == len(columns) and _matches_by_name(model, names)) else names
        for model, names in zip(models, per_model, strict=True)
    ]
    _report_subsets(models, subsets, decisions)
    return InferredInputs(tuple(tensors), inferred.names, subsets)


def _matches_by_name(model: InspectedModel, names: Names) -> bool:
    """Return whether a model's backend finds these columns in any order, so that the member needs no `columns`."""
    return format_info(model.signature.format).is_tabular and len(find_columns(model.columns, names)) == len(names)


def _find_text_columns(
    models: Sequence[InspectedModel], per_model: Sequence[Names], hints: Hints, decisions: Decisions
) -> dict[str, str]:
    """Return the categorical columns that no model takes as numbers, each with a known value if there is one.

    Raises:
        ModelInvalidError: One model takes a column as text, and another as numbers.
    """
    takers: dict[str, str] = {}
    categorical: list[tuple[InspectedModel, str, str]] = []
    for model, names in zip(models, per_model, strict=True):
        if _matches_by_name(model, names):  # `--columns` may list them in another order
            names = tuple(match_columns(model.columns, names))
        own = model.inputs[0].text_columns
        categorical += [(model, names[i], example) for i, example in own.items()]
        takers |= {name: model.file for i, name in enumerate(names) if i not in own}
    texts: dict[str, str] = {}
    for model, name, example in categorical:
        if name not in takers:
            texts[name] = texts.get(name) or example
        elif example or not hints.table.get(name, True):
            raise ModelInvalidError(
                f"incompatible models: {model.file} takes the column '{name}' as text, but {takers[name]} takes "
                "numbers; train both on the same encoding, or give the encoded column another name with --columns "
                "MEMBER=A,B,..."
            )
        elif not hints.table:
            decisions.add(
                f"{model.file} receives the categorical column '{name}' as integers, as {takers[name]} does; that is "
                "wrong if it was trained on strings; confirm: --data SAMPLE.csv",
                is_guess=True,
            )
    return texts


def _find_column_names(model: InspectedModel, given: Names, hints: Hints) -> tuple[Names, str]:
    """Return a model's column names from `--columns` or its metadata, and their source.

    Raises:
        ManifestError: `--columns` has the wrong number of names.
    """
    width, shared = _count_columns(model), hints.columns.get("", ())
    if not given and len(model.columns) == width and (not shared or set(model.columns) < set(shared)):
        return model.columns, "the models' metadata"
    names = given or shared
    if names and len(names) != width:
        raise ManifestError(
            f"--columns: got {len(names)} names, expected {width} for {model.file}; name one member's columns with "
            f"--columns {model.name or 'MEMBER'}=A,B,..."
        )
    return names, "--columns" if names else ""


def _assume_columns(model: InspectedModel, others: Sequence[Names], hints: Hints, decisions: Decisions) -> Names:
    """Return the columns of a model that names none: those of another model, or of the sample table.

    Raises:
        ManifestError: Neither has as many columns as the model takes.
    """
    width, remedy = _count_columns(model), f"--columns {model.name or 'MEMBER'}=A,B,..."
    is_text = model.inputs[0].datatype is Datatype.BYTES
    takes_both = bool(model.inputs[0].text_columns)
    usable = tuple(name for name, is_numeric in hints.table.items() if takes_both or is_numeric is not is_text)
    features = tuple(name for name in usable if not _NOT_A_FEATURE.fullmatch(name))
    if fitting := [names for names in others if len(names) == width]:
        names = most_common(fitting)
        decisions.add(
            f"{model.file} has no column names, and takes those of the others, in their order: {format_names(names)}; "
            f"override: {remedy}",
            is_guess=True,
        )
        return names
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


def _report_subsets(models: Sequence[InspectedModel], subsets: Sequence[Names], decisions: Decisions) -> None:
    for model, names in zip(models, subsets, strict=True):
        if names:
            decisions.add(f"{model.file} takes the columns {format_names(names)}")
