"""Builds the inputs of tabular models: one for numbers, one for short strings, and one for long texts. Pure.

A reader takes words such as None and NA as nulls, but a model may know them as categories. Such a word is declared as a
literal value of its column.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse, SampleColumn
from ensemble_runtime.data.tables.columns import find_columns, match_columns
from ensemble_runtime.data.tables.parsing import NULL_WORDS
from ensemblectl.importing.authoring.columns import (
    CATEGORY_BYTES,
    TypedColumn,
    choose_max_bytes,
    declare_columns,
    list_examples,
    list_literal_values,
)
from ensemblectl.importing.authoring.typical_values import MAX_SHOWN_COLUMNS
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints, InspectedModel, Names, most_common
from ensemblectl.importing.init.inputs.column_names import ColumnNames, list_features
from ensemblectl.importing.init.inputs.column_types import (
    ColumnUse,
    decide_column,
    may_hold_any_string,
    name_categories,
)
from ensemblectl.importing.init.tensors import EnsembleTensor, InferredInputs, merge_tensors, with_fields
from ensemblectl.util.messages import format_names

_NUMBER_USES = (FeatureUse.NUMBER, FeatureUse.UNUSED)


def build_table_inputs(
    models: Sequence[InspectedModel], names: ColumnNames, hints: Hints, decisions: Decisions
) -> InferredInputs:
    """Return inputs with the columns that any model takes.

    Raises:
        EnsembleError: The models disagree about a column.
    """
    columns = []
    limited = []
    categories: dict[str, dict[str, Names]] = defaultdict(dict)
    uses_by_name = _collect_uses(models, names.per_model)
    for name, uses in uses_by_name.items():
        data = hints.table.get(name)
        uses = name_categories(name, uses, data, decisions)
        column = decide_column(name, uses, data, decisions)
        columns.append(replace(column, literal_values=_choose_literal_values(column, uses, data, decisions)))
        if may_hold_any_string(column, uses) and not column.is_long:
            limited.append(name)
        for use in uses:
            if use.listed_categories:
                categories[use.model.file][name] = use.listed_categories
    columns = _add_typical_numbers(models, columns, uses_by_name, hints)
    tensors = _add_positions(_build_tensors(models, columns), columns, names.per_model)
    _report_columns(tensors, columns, names.evidence, decisions)
    _report_limited_strings(limited, decisions)
    order = tuple(name for _, own in tensors for name in (column.name for column in own))
    subsets = [_select_columns(model, own, order) for model, own in zip(models, names.per_model, strict=True)]
    for model, own in zip(models, names.per_model, strict=True):
        if model.inputs[0].takes_any_columns:
            decisions.add(
                f"{model.file} does not record its columns, and takes all of --data: {format_names(own)}; leave out "
                "the target with --labels",
                is_guess=model.signature.class_name is None,
            )
    listed_categories = [categories[model.file] for model in models]
    return InferredInputs(tuple(tensor for tensor, _ in tensors), [{} for _ in models], subsets, listed_categories)


def _collect_uses(models: Sequence[InspectedModel], per_model: Sequence[Names]) -> dict[str, list[ColumnUse]]:
    """Return what each model does with each column, in the order of the widest model."""
    uses: dict[str, list[ColumnUse]] = {name: [] for name in max(per_model, key=len)}
    for model, names in zip(models, per_model, strict=True):
        if _matches_by_name(model, names):  # `--columns` may list them in another order
            names = tuple(match_columns(model.columns, names))
        for name, column in zip(names, list_features(model), strict=True):
            uses.setdefault(name, []).append(ColumnUse(model, column))
    return uses


def _add_typical_numbers(
    models: Sequence[InspectedModel],
    columns: Sequence[TypedColumn],
    uses_by_name: Mapping[str, Sequence[ColumnUse]],
    hints: Hints,
) -> list[TypedColumn]:
    """Give plausible examples to the columns of `--data` in which every model accepts any number."""
    # The examples of a Python class may be real rows, which must not become public with the quartiles.
    has_python_class = any(model.signature.class_name is not None for model in models)
    if has_python_class or len(columns) > MAX_SHOWN_COLUMNS:
        return list(columns)
    completed = []
    for column in columns:
        data = hints.table.get(column.name)
        takes_any_number = all(use.column.use in _NUMBER_USES for use in uses_by_name[column.name])
        is_plain = takes_any_number and not column.is_text and not column.examples
        if is_plain and data is not None and data.typical:
            column = replace(column, examples=data.typical, is_typical=True)
        completed.append(column)
    return completed


def _matches_by_name(model: InspectedModel, names: Names) -> bool:
    """Return whether a model's backend finds these columns in any order."""
    tensor = model.inputs[0]
    reads_table = bool(tensor.features) or format_info(model.signature.format).is_tabular
    has_own_names = reads_table and not tensor.takes_any_columns
    return has_own_names and len(find_columns(model.columns, names)) == len(names)


def _select_columns(model: InspectedModel, names: Names, order: Names) -> Names:
    """Return a member's `columns`, which it needs unless it takes all, and finds them by itself."""
    takes_all = names == order or (len(names) == len(order) and _matches_by_name(model, names))
    return () if takes_all else names


def _build_tensors(
    models: Sequence[InspectedModel], columns: Sequence[TypedColumn]
) -> list[tuple[EnsembleTensor, list[TypedColumn]]]:
    """Return each input with its columns. All elements of a BYTES input take `maxBytes`, so long ones are apart."""
    numbers = [column for column in columns if not column.is_text]
    strings = [column for column in columns if column.is_text]
    short = [column for column in strings if not column.is_long]
    long = [column for column in strings if column.is_long]
    tensors = []
    if numbers:
        tensors.append((_build_numeric_tensor(models, numbers), numbers))
    if short:
        tensor = EnsembleTensor("categories", Datatype.BYTES, (len(short),))
        tensors.append((with_fields(tensor, maxBytes=choose_max_bytes(short)), short))
    if long:
        size = choose_max_bytes(long)
        tensor = EnsembleTensor("text", Datatype.BYTES, (len(long),))
        tensors.append((with_fields(tensor, maxBytes=size if size > TEXT_BYTES else None), long))
    return [(_with_columns(tensor, own), own) for tensor, own in tensors]


def _add_positions(
    tensors: list[tuple[EnsembleTensor, list[TypedColumn]]], columns: Sequence[TypedColumn], per_model: Sequence[Names]
) -> list[tuple[EnsembleTensor, list[TypedColumn]]]:
    """Record the order of training, if the inputs split the columns and the models agree on it."""
    positions = {column.name: position for position, column in enumerate(columns)}
    orders = [[positions[name] for name in names] for names in per_model]
    has_one_order = max(map(len, orders)) == len(columns) and all(order == sorted(order) for order in orders)
    if not has_one_order:
        return tensors
    placed = [
        (with_fields(tensor, positions=tuple(positions[x.name] for x in own)), own) for tensor, own in tensors[1:]
    ]
    return [tensors[0], *placed]


def _build_numeric_tensor(models: Sequence[InspectedModel], columns: Sequence[TypedColumn]) -> EnsembleTensor:
    numeric = [model for model in models if model.inputs[0].datatype is not Datatype.BYTES]
    signatures = [model.inputs[0].model_copy(update={"shape": (-1, len(columns)), "examples": ()}) for model in numeric]
    tensor = merge_tensors(numeric, signatures, most_common(str(x.name) for x in signatures), is_input=True)
    needs_float64 = any(column.needs_float64 for column in columns)
    return replace(tensor, datatype=Datatype.FP64) if needs_float64 else tensor


def _with_columns(tensor: EnsembleTensor, columns: Sequence[TypedColumn]) -> EnsembleTensor:
    tensor = with_fields(tensor, **declare_columns(columns))
    return replace(tensor, examples=list_examples(columns))


def list_unnamed_examples(features: Sequence[ColumnSignature]) -> Names:
    """Return the examples of a numeric input without column names."""
    examples = [() if feature.is_text else feature.examples for feature in features]
    return list_examples([TypedColumn("", ColumnType.INTEGER, False, examples=own) for own in examples])


def _report_columns(
    tensors: Sequence[tuple[EnsembleTensor, Sequence[TypedColumn]]],
    columns: Sequence[TypedColumn],
    evidence: str,
    decisions: Decisions,
) -> None:
    for tensor, own in tensors:
        listed = format_names(column.name for column in own)
        if tensor.datatype is Datatype.BYTES:
            decisions.add_detail(f"input '{tensor.name}': text columns {listed}; evidence: the models' features")
        else:
            decisions.add_detail(
                f"input '{tensor.name}': columns {listed}; evidence: {evidence}; override: --columns A,B,..."
            )
    if any(column.is_from_sample for column in columns):
        decisions.add("the manifest's `examples` hold values from --data; protect it accordingly")
    if any(column.is_typical for column in columns):
        decisions.add_detail("clients see the rounded quartiles of --data as examples; override: `publicExamples`")
    guessed = [f"{column.name} ({column.type})" for column in columns if column.is_guess]
    if guessed:
        decisions.add(
            f"the models do not record the types of {format_names(guessed)}, but run with these; confirm: --data "
            "SAMPLE.csv",
            is_guess=True,
        )


def _report_limited_strings(names: Sequence[str], decisions: Decisions) -> None:
    if names:
        decisions.add(
            f"the strings of {format_names(names)} are limited to {CATEGORY_BYTES} bytes, like categories; override: "
            "the input's `maxBytes`"
        )


def as_table_model(model: InspectedModel) -> InspectedModel:
    """Return a Python member with one input for each column as a model of one table, which its backend accepts too."""
    features = []
    for tensor in model.inputs:
        datatype = tensor.datatype or Datatype.FP32
        types = {Datatype.BYTES: ColumnType.STRING, Datatype.BOOL: ColumnType.BOOLEAN}
        column_type = None if datatype.fractions else types.get(datatype, ColumnType.INTEGER)
        is_text = datatype is Datatype.BYTES
        use = FeatureUse.ENCODED if is_text else FeatureUse.NUMBER
        features.append(ColumnSignature(use=use, type=column_type, is_text=is_text, examples=tensor.examples))
    is_wide = any(x.datatype in (Datatype.FP64, Datatype.INT32, Datatype.INT64) for x in model.inputs)
    fields = {"name": "input", "datatype": Datatype.FP64 if is_wide else Datatype.FP32, "examples": ()}
    table = model.inputs[0].model_copy(update={**fields, "shape": (-1, len(features)), "features": tuple(features)})
    return model.with_input(table).model_copy(update={"columns": tuple(str(x.name) for x in model.inputs)})


def _choose_literal_values(
    column: TypedColumn, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions
) -> Names:
    """Return the words that some model takes as a value, and report those of `--data` that stay null."""
    if not column.is_text or column.type not in (ColumnType.STRING, ColumnType.CATEGORY):
        return ()
    is_tokenized = any(use.is_tokenized for use in uses)
    known: set[str] = set()
    for use in uses:
        known.update(use.column.categories, use.column.literal_values, use.listed_categories)
    has_all_categories = all(use.column.categories and not use.listed_categories for use in uses)
    if data is None or has_all_categories:
        return list_literal_values(known, is_tokenized=is_tokenized)
    if data.keeps_null_words:
        known |= data.distinct
    literal_values = list_literal_values(known, is_tokenized=is_tokenized)
    nulls = (data.distinct & NULL_WORDS).difference(literal_values)
    if nulls:
        decisions.add(
            f"column '{column.name}': in a CSV file, {format_names(sorted(nulls))} is null, as in `pandas.read_csv`; "
            "override: the input's `literalValues`"
        )
    return literal_values
