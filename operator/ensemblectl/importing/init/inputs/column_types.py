"""Decides the type of a table's column from what the models do with it, and from `--data`. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse, SampleColumn
from ensemble_runtime.data.tables.parsing import NULL_WORDS
from ensemble_runtime.data.tables.xgboost_categories import complete_names, list_stored_names
from ensemble_runtime.errors import DataError, ModelInvalidError
from ensemblectl.importing.authoring.columns import TypedColumn, is_category_use
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import InspectedModel, Names
from ensemblectl.util.messages import format_names

_MAX_FP64_INTEGER = 2**53
_MAX_FP32_INTEGER = 2**20
"""FP32 is exact up to 2**24, but later rows may have larger values than the sample."""
_DATES = (ColumnType.DATE, ColumnType.TIMESTAMP)
_PRECEDENCE = (
    ColumnType.CATEGORY,
    ColumnType.TIMESTAMP,
    ColumnType.DATE,
    ColumnType.STRING,
    ColumnType.FLOAT,
    ColumnType.INTEGER,
    ColumnType.BOOLEAN,
)
"""If the models need different types of text or of numbers, the first of these serves the others too."""
_ROWS = 3
_SAMPLE_HEADROOM = 4
"""Unless the models list a column's values, its longest is taken to be this multiple of the longest in `--data`."""


@dataclass(frozen=True)
class ColumnUse:
    """What one model does with a column."""

    model: InspectedModel
    column: ColumnSignature
    listed_categories: Names = ()
    """The categories that the manifest must list for this member."""

    @property
    def takes_numbers(self) -> bool:
        """Whether the model cannot take text."""
        return not self.column.is_text and self.column.use not in (FeatureUse.HASHED, FeatureUse.UNUSED)

    @property
    def is_tokenized(self) -> bool:
        """Whether the model splits the column's strings into words."""
        return self.column.use is FeatureUse.TEXT or self.column.is_free_text


def name_categories(
    name: str, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions
) -> list[ColumnUse]:
    """Complete the categories that XGBoost's files have lost, from the other models and from `--data`.

    Raises:
        ModelInvalidError: They stay unknown, and the model cannot take their codes instead.
    """
    lists = [use.column.categories for use in uses if use.column.is_text and not use.column.is_damaged]
    values = {value for categories in lists for value in categories}
    if data and not data.is_numeric:
        values |= data.distinct
    completed = []
    for use in uses:
        if use.column.is_damaged:
            use = _complete_categories(name, use, lists, values, decisions)
        if use.column.needs_listing:
            use = replace(use, listed_categories=use.column.categories)
        if use.column.reads_codes:
            use = _list_sample_categories(name, use, data, decisions)
        if use.column.use is FeatureUse.CODE and not use.column.categories:
            use = _guess_categories(name, use, uses, data, decisions)
        completed.append(use)
    return completed


def _guess_categories(
    name: str, use: ColumnUse, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions
) -> ColumnUse:
    """Take the categories that XGBoost before 3.1 does not save from another booster, or else from `--data`."""
    needed = use.column.min_categories
    donor = next((other for other in uses if _can_supply_categories(other.column, needed)), None)
    if donor is not None:
        categories, is_text, source = donor.column.categories, donor.column.is_text, f"those of {donor.model.file}"
    elif data is not None and not _may_hold_codes(data, use.column):
        categories, is_text, source = _sort_values(data, needed), not data.is_numeric, "the sorted values of --data"
    else:
        decisions.add(
            f"{use.model.file} does not name the categories of '{name}'; send their codes from training "
            "(`.cat.codes`), or pass --data with all categories of training",
            is_guess=bool(use.column.name),  # a model that was trained on an array has only ever seen codes
        )
        return use
    if len(categories) < needed:
        raise ModelInvalidError(
            f"{use.model.file} has at least {needed} categories of '{name}', which it does not name, but --data has "
            f"{len(categories)}; pass rows with all categories of training"
        )
    decisions.add(
        f"{use.model.file} does not name the categories of '{name}', which are taken to be {source}: "
        f"{format_names(categories)}; override: the member's `categories`",
        is_guess=True,
    )
    column_type = ColumnType.STRING
    if not is_text:
        categories = tuple(value.removesuffix(".0") for value in categories)  # pandas makes integers with gaps floats
        are_integers = all(value.lstrip("-").isdecimal() for value in categories)
        column_type = ColumnType.INTEGER if are_integers else ColumnType.FLOAT
    fields = {"type": column_type, "is_text": is_text, "categories": categories, "examples": categories[:_ROWS]}
    return ColumnUse(use.model, use.column.model_copy(update=fields), categories)


def _can_supply_categories(column: ColumnSignature, needed: int) -> bool:
    return column.use is FeatureUse.CODE and not column.is_damaged and len(column.categories) >= max(needed, 1)


def _may_hold_codes(data: SampleColumn, column: ColumnSignature) -> bool:
    """Return whether a sample suggests that the values are their own codes, or shows no categories at all."""
    if not data.distinct:
        return True
    if not data.is_numeric:
        return False
    count = max(len(data.distinct), column.min_categories)
    return not column.name or all(value.is_integer() and 0 <= value < count for value in map(float, data.distinct))


def _sort_values(data: SampleColumn, needed: int = 0) -> Names:
    """Return the categories that pandas gives a column. Words such as NA count only if there is evidence for it."""
    values = data.distinct - NULL_WORDS
    if data.keeps_null_words or len(values) < needed:
        values = data.distinct
    return tuple(sorted(values, key=float if data.is_numeric else str))


def _list_sample_categories(name: str, use: ColumnUse, data: SampleColumn | None, decisions: Decisions) -> ColumnUse:
    """Assume that a `category` of training had the values of `--data`, sorted as pandas does."""
    if data is None or not data.distinct:
        raise ModelInvalidError(
            f"{use.model.file} reads the codes of the categories of '{name}', which it does not record; pass --data "
            "SAMPLE.csv with all categories of training"
        )
    decisions.add(
        f"{use.model.file} reads the codes of '{name}', whose categories are taken to be the sorted values of --data; "
        "override: the member's `categories`",
        is_guess=True,
    )
    return replace(use, listed_categories=_sort_values(data))


def _complete_categories(
    name: str, use: ColumnUse, lists: Sequence[Names], values: set[str], decisions: Decisions
) -> ColumnUse:
    stored = list_stored_names(use.column.categories)
    names = next((own for own in lists if list_stored_names(own) == stored), None)
    is_guess = names is None and not stored[-1].start
    names = names or tuple(complete_names(use.column.categories, values) or ())
    if names:
        lost = ", ".join(own for own, part in zip(names, stored, strict=True) if not part.is_complete)
        decisions.add(
            f"{use.model.file}: XGBoost has cut the last categories of '{name}', which are taken to be {lost}; "
            "override: the member's `categories`",
            is_guess=is_guess,
        )
        column = use.column.model_copy(update={"categories": names, "examples": names[:_ROWS]})
        return ColumnUse(use.model, column, names)
    if values or use.model.inputs[0].takes_frame:
        raise ModelInvalidError(
            f"{use.model.file}: XGBoost has cut the last categories of '{name}', because some are not ASCII; pass "
            "--data SAMPLE.csv with all categories of training and no others"
        )
    return replace(use, column=ColumnSignature(name=use.column.name, use=FeatureUse.CODE))


def decide_column(name: str, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions) -> TypedColumn:
    """Return a type that serves all models, and an encoding that loses nothing.

    Raises:
        EnsembleError: One model takes text and another numbers, or `--data` has text where a model takes numbers.
    """
    readers = [use for use in uses if use.column.use is not FeatureUse.UNUSED]
    certain = [use for use in readers if not use.column.is_guess]
    # A hashed category may be of any type, so a guess still adds to it.
    deciding = certain if any(use.column.use is not FeatureUse.HASHED for use in certain) else readers
    _require_compatible(name, deciding, data, decisions)
    column = _decide_type(name, deciding, data)
    column = _widen_type(_decide_encoding(column, uses, data), readers)
    column = _accept_numbers_as_categories(column, readers, data)
    is_guess = any(use.column.is_guess for use in deciding)
    takes_text = any(use.column.is_text for use in deciding)
    examples = _choose_examples([use.column for use in readers if use.column.is_text == takes_text])
    has_categories = any(use.column.categories for use in uses)
    is_from_sample = data is not None and not has_categories and not set(examples).isdisjoint(data.values + data.texts)
    return replace(column, examples=examples, is_from_sample=is_from_sample, is_guess=is_guess)


def _require_compatible(name: str, uses: Sequence[ColumnUse], data: SampleColumn | None, decisions: Decisions) -> None:
    numeric = next((use.model.file for use in uses if use.takes_numbers), None)
    if numeric is None:
        _require_dates_or_strings(name, uses)
        return
    hashed = next((use.model.file for use in uses if use.column.use is FeatureUse.HASHED), None)
    text = next((use.model.file for use in uses if use.column.is_text), None)
    if text is not None or (hashed is not None and _find_text(data)):
        raise ModelInvalidError(
            f"incompatible models: {text or hashed} takes the column '{name}' as text, but {numeric} takes numbers; "
            "train both on the same encoding, or give the encoded column another name with --columns MEMBER=A,B,..."
        )
    _require_numeric_sample(data, numeric)
    if hashed is not None and data is None:
        decisions.add(
            f"{hashed} receives the categorical column '{name}' as integers, as {numeric} does; that is wrong if it "
            "was trained on strings; confirm: --data SAMPLE.csv",
            is_guess=True,
        )


def _find_text(data: SampleColumn | None) -> str:
    """Return a value of a column of `--data` that is not numeric, or the empty string."""
    return "" if data is None or data.is_numeric else next(filter(None, data.values), "")


def _require_numeric_sample(data: SampleColumn | None, file: str) -> None:
    text = _find_text(data)[:40]
    if data is not None and text:
        raise DataError(data.stray_cell or f"--data: column '{data.name}': got '{text}', but {file} takes numbers")


def _require_dates_or_strings(name: str, uses: Sequence[ColumnUse]) -> None:
    """The user's own code gets the manifest's type, so all such members must agree on it."""
    own_code = [use for use in uses if use.column.use is FeatureUse.UNKNOWN and use.model.signature.class_name is None]
    dates = next((use.model.file for use in uses if use.column.type in _DATES), None)
    strings = next((use.model.file for use in own_code if use.column.type not in _DATES), None)
    if dates is not None and strings is not None:
        raise ModelInvalidError(
            f"incompatible models: {dates} takes the column '{name}' as dates, but {strings} takes strings; train "
            "both on the same type, or give one column another name"
        )


def _decide_type(name: str, uses: Sequence[ColumnUse], data: SampleColumn | None) -> TypedColumn:
    # The user's own code sees the dtype, while an encoder only compares values.
    own_code = [use for use in uses if use.column.use is FeatureUse.UNKNOWN and use.column.type is not None]
    needed = {use.column.type for use in own_code or uses}
    column_type = next((own for own in _PRECEDENCE if own in needed), None)
    if column_type is not None:
        return TypedColumn(name, column_type, any(use.column.is_text for use in uses))
    return _take_sample_type(name, uses, data)


def _take_sample_type(name: str, uses: Sequence[ColumnUse], data: SampleColumn | None) -> TypedColumn:
    """Return the type of a column for which no model needs a particular one."""
    is_only_hashed = bool(uses) and not any(use.takes_numbers for use in uses)
    if is_only_hashed and (data is None or data.type is not ColumnType.BOOLEAN):
        # As text, 007 keeps its zeros, and an integer of any size its digits.
        is_string = data is not None and not data.is_numeric
        return TypedColumn(name, ColumnType.STRING if is_string else ColumnType.CATEGORY, True)
    if data is None or (uses and not data.is_numeric):
        return TypedColumn(name, ColumnType.FLOAT, False)
    return TypedColumn(name, data.type, data.type.needs_text)


def _accept_numbers_as_categories(
    column: TypedColumn, uses: Sequence[ColumnUse], data: SampleColumn | None
) -> TypedColumn:
    """Let clients send the numbers of `--data`, which training has converted to strings."""
    is_looked_up = all(use.column.use in (FeatureUse.CODE, FeatureUse.HASHED) for use in uses)
    has_numbers = data is not None and data.is_numeric and not data.is_empty
    if column.type is ColumnType.STRING and is_looked_up and has_numbers:
        return replace(column, type=ColumnType.CATEGORY)
    return column


def _widen_type(column: TypedColumn, uses: Sequence[ColumnUse]) -> TypedColumn:
    """Accept the fractions and the times of day that the models take, even if the sample has none."""
    takes_any_number = all(use.takes_numbers and use.column.type is None for use in uses)
    if takes_any_number and not column.is_text and column.type is not ColumnType.BOOLEAN:
        return replace(column, type=ColumnType.FLOAT)
    # A Python member declares its types. Any other model gets `datetime64` for both.
    takes_any_time = all(use.column.type in _DATES and use.model.signature.class_name is None for use in uses)
    if takes_any_time and column.type is ColumnType.DATE:
        return replace(column, type=ColumnType.TIMESTAMP)
    return column


def _decide_encoding(column: TypedColumn, uses: Sequence[ColumnUse], data: SampleColumn | None) -> TypedColumn:
    """Choose an input that holds the column's values exactly."""
    known = [value for use in uses for value in (*use.column.categories, *use.column.examples)]
    if column.is_text:
        longest = max((len(value.encode()) for value in known), default=0)
        is_open = any(use.column.use is not FeatureUse.UNUSED and not use.column.categories for use in uses)
        if data is not None and not data.is_numeric:
            longest = max(longest, data.largest * (_SAMPLE_HEADROOM if is_open else 1))
        is_free_text = any(use.is_tokenized for use in uses)
        if may_hold_any_string(column, uses) and _suggests_free_text(uses, data):
            is_free_text = True
        return replace(column, longest=longest, is_free_text=is_free_text)
    if column.type not in (ColumnType.INTEGER, ColumnType.CATEGORY):
        return column
    return _decide_integer_encoding(column, uses, known, data)


def may_hold_any_string(column: TypedColumn, uses: Sequence[ColumnUse]) -> bool:
    """Return whether the user's own code reads a column of strings, and no model lists their values."""
    if column.type is not ColumnType.STRING:
        return False
    if any(use.column.categories for use in uses):
        return False
    return not all(is_category_use(use.column.use) for use in uses)


def _suggests_free_text(uses: Sequence[ColumnUse], data: SampleColumn | None) -> bool:
    """Return whether no string of the sample's first rows repeats, or without a sample, a class declares a String."""
    if data is None:
        return any(use.model.signature.class_name is not None for use in uses)
    if data.type is not ColumnType.STRING:  # dates and numbers are short, also if the code takes them as strings
        return False
    strings = list(filter(None, data.values))
    return len(set(strings)) == len(strings)


def _decide_integer_encoding(
    column: TypedColumn, uses: Sequence[ColumnUse], known: Sequence[str], data: SampleColumn | None
) -> TypedColumn:
    integers = [abs(int(value)) for value in known if value.lstrip("-").isdecimal()]
    largest = max([*integers, data.largest if data and data.is_numeric else 0])
    if largest < _MAX_FP64_INTEGER:
        return replace(column, needs_float64=largest > _MAX_FP32_INTEGER)
    if all(use.model.inputs[0].features for use in uses):
        return replace(column, type=ColumnType.INTEGER, is_text=True)
    return replace(column, type=ColumnType.FLOAT, needs_float64=True)  # a network cannot read digits


def _choose_examples(columns: Sequence[ColumnSignature]) -> Names:
    """Return values that all models know, since an encoder may reject the others."""
    offered = next((column.examples for column in columns if column.examples), ())
    lists = [column.categories for column in columns if column.categories]
    if not lists:
        return offered
    common = set(lists[0]).intersection(*lists[1:])
    shared = tuple(value for value in offered if value in common)
    return shared or tuple(sorted(filter(str.strip, common))[:_ROWS]) or offered
