"""Decides the types of a model's columns for `ensemblectl init`: from the file, from `--data`, and by trial runs."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, islice, product
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype, Member, TensorSpec
from ensemble_runtime.config.base import DEFAULT_EXAMPLES
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse, SampleColumn
from ensemble_runtime.data.tables.column_values import INTEGER_LIMITS
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.example_tables import make_example_inputs, name_columns
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.model import Estimator, TabularModel

Columns = list[ColumnSignature]
_Changes = Mapping[int, tuple[ColumnType, Sequence[str]]]
"""Another type and other examples, by the position of a column."""

_ROWS = 3
_MAX_TRIALS = 200
_MAX_SHIFT = 8
"""The codes that are tried for one category, since a tree may treat neighboring codes alike."""
_DATES = (ColumnType.DATE, ColumnType.TIMESTAMP)
_NUMBERS = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.BOOLEAN)
_TEXT = (ColumnType.STRING, DEFAULT_EXAMPLES[ColumnType.STRING])
_DATE_AS_TEXT = (ColumnType.STRING, DEFAULT_EXAMPLES[ColumnType.DATE])
_TIMESTAMP = (ColumnType.TIMESTAMP, DEFAULT_EXAMPLES[ColumnType.TIMESTAMP])
_ALTERNATIVES = (
    _TEXT,
    _TIMESTAMP,
    _DATE_AS_TEXT,
    (ColumnType.FLOAT, DEFAULT_EXAMPLES[ColumnType.FLOAT]),
    (ColumnType.INTEGER, DEFAULT_EXAMPLES[ColumnType.INTEGER]),
    (ColumnType.BOOLEAN, ("1", "0", "1")),
    (ColumnType.CATEGORY, DEFAULT_EXAMPLES[ColumnType.CATEGORY]),
)
"""The types and values to try for a column that the user's own code reads, most common first."""
_REINTERPRETATIONS = (
    (_DATES, ColumnType.STRING),
    ((ColumnType.STRING,), ColumnType.CATEGORY),
    ((ColumnType.CATEGORY,), ColumnType.STRING),
    (_NUMBERS, ColumnType.STRING),
)
"""A file of rows does not show whether dates and digits were strings in training, or strings a `category`."""
_SYNTHETIC_NUMBERS = ("0", "1", "-0.7")
"""Stand for the numbers of warm-up and profiling, if an input has no `examples`."""


def describe_columns(estimator: Estimator, sample: Sequence[SampleColumn] = ()) -> Columns:
    """Return the columns as the file and the user's rows show them, with valid values. Nothing is run."""
    features = estimator.features or [Feature(column.name, FeatureUse.UNKNOWN) for column in sample]
    by_feature = _match_sample(features, sample)
    used = [feature for feature in features if feature.use is not FeatureUse.UNUSED]
    return [_describe_column(feature, by_feature.get(feature.name), estimator.takes_frame) for feature in used]


def _match_sample(
    features: Sequence[Feature | ColumnSignature], sample: Sequence[SampleColumn]
) -> dict[str, SampleColumn]:
    """Return the user's values by feature. A column of nulls shows nothing about its type, and is left out."""
    by_name = {column.name: column for column in sample}
    matches = find_columns([feature.name for feature in features if feature.name], by_name)
    return {name: by_name[match] for name, match in matches.items() if not by_name[match].is_empty}


def _describe_column(feature: Feature, data: SampleColumn | None, takes_frame: bool) -> ColumnSignature:
    hint = feature.hint or feature
    column = ColumnSignature(
        name=feature.name,
        use=feature.use,
        min_categories=feature.min_categories,
        needs_listing=feature.needs_listing,
        literal_values=feature.literal_values,
        is_free_text=hint.use is FeatureUse.TEXT,
    )
    if feature.categories or feature.damaged_categories:
        return _with_categories(column, feature).model_copy(update={"is_damaged": not feature.categories})
    if feature.use is FeatureUse.TEXT:
        return _with_type(column, ColumnType.STRING, _list_values(data))
    if not takes_frame or feature.use is FeatureUse.HASHED:
        return column
    if feature.use is FeatureUse.NUMBER:
        if data is not None and data.type in _DATES:  # scikit-learn converts them to numbers
            return _with_type(column, data.type, _list_values(data))
        return column.model_copy(update={"examples": _list_values(data) if data and data.is_numeric else ()})
    return _describe_unknown_column(column, hint, data)


def _describe_unknown_column(column: ColumnSignature, hint: Feature, data: SampleColumn | None) -> ColumnSignature:
    """Describe a column that the user's own code reads. `hint` is what a later step records about its name."""
    has_categories = bool(hint.categories or hint.damaged_categories)
    if data is not None:
        column = _with_type(column, data.type, _list_values(data))
        if data.is_category:
            return column.model_copy(update={"type": ColumnType.CATEGORY})
    elif has_categories:
        column = _with_categories(column, hint).model_copy(update={"categories": (), "is_guess": True})
    elif hint.use in (FeatureUse.TEXT, FeatureUse.HASHED):
        column = _with_type(column, ColumnType.STRING).model_copy(update={"is_guess": True})
    else:
        column = column.model_copy(update={"is_guess": True})
    if hint.use is FeatureUse.CODE and column.type not in (*_DATES, ColumnType.BOOLEAN):
        hint_is_text = hint.has_text_categories or bool(hint.damaged_categories)
        # If the two differ, the user's code computes the categories.
        if column.is_text == hint_is_text or hint.lacks_categories:
            return column.model_copy(update={"type": ColumnType.CATEGORY})
    return column


def _with_type(column: ColumnSignature, column_type: ColumnType, examples: Sequence[str] = ()) -> ColumnSignature:
    is_text = column_type.needs_text or column_type is ColumnType.CATEGORY
    return column.model_copy(update={"type": column_type, "is_text": is_text, "examples": tuple(examples)})


def _with_categories(column: ColumnSignature, feature: Feature) -> ColumnSignature:
    values = feature.categories or feature.damaged_categories
    column_type = None
    if any(isinstance(value, str) for value in values):
        column_type = ColumnType.STRING
    elif all(isinstance(value, bool) for value in values):
        column_type = ColumnType.BOOLEAN
    elif all(isinstance(value, int) for value in values):
        column_type = ColumnType.INTEGER
    elif any(value != int(value) for value in values):
        column_type = ColumnType.FLOAT
    spelled = tuple(str(int(value)) if isinstance(value, bool) else str(value) for value in values)
    examples = tuple(islice((text for text in spelled if text.strip()), _ROWS))
    fields = {"type": column_type, "is_text": column_type is ColumnType.STRING, "categories": spelled}
    return column.model_copy(update={**fields, "examples": examples})


def _list_values(data: SampleColumn | None) -> tuple[str, ...]:
    return () if data is None else tuple(islice(filter(None, data.values), _ROWS))


def run_columns(
    estimator: Estimator, columns: Columns, numbers: Array, listed: Mapping[str, Sequence[str]] | None = None
) -> Array:
    """Run a model without a manifest, on the examples of its columns.

    Args:
        numbers: The values of the numeric columns that have no examples, of shape (rows, columns).
        listed: The member's `categories`.

    Returns:
        The predictions, of shape (rows, outputs).
    """
    specs, arrays = make_example_inputs(columns, numbers)
    names = name_columns(columns)
    categories = {name: x.categories for name, x in zip(names, columns, strict=True) if x.is_damaged or x.needs_listing}
    fields: dict[str, Any] = {"columns": names, "categories": {**categories, **(listed or {})}}
    member = Member.model_construct(name="model", **fields)  # the model is loaded already, and needs no source
    output = TensorSpec(name=estimator.output, datatype=Datatype.FP32, shape=(-1,))
    return TabularModel(estimator, member, specs, [output]).predict(arrays)[0]


def probe_columns(estimator: Estimator, sample: Sequence[SampleColumn] = ()) -> Columns:
    """Return columns with types and examples on which the model runs.

    Raises:
        ModelInvalidError: None were found.
    """
    columns = describe_columns(estimator, sample)
    if not estimator.takes_frame:
        return columns
    if not columns:
        raise ModelInvalidError("the model does not record its columns; pass --data SAMPLE.csv with only its features")
    trials = _Trials(estimator)
    for candidate in islice(_list_candidates(estimator, columns, sample), _MAX_TRIALS):
        working = trials.keep_valid_rows(candidate)
        if working is not None:
            working = _find_code_readers(estimator, _recognize_dates(trials, working))
            working = _widen_integers(estimator, working, sample)
            return _drop_needless_examples(trials, working)
    rows = "the rows of --data" if sample else "synthetic rows"
    remedy = "compare them with the rows of training" if sample else "pass --data SAMPLE.csv with rows of training"
    raise ModelInvalidError(f"the model fails on {rows}: {trials.first_error}; {remedy}")


def accepts_infinity(estimator: Estimator, columns: Columns, sample: Sequence[SampleColumn]) -> bool:
    """Return whether a model predicts from infinite floats: in the columns where `--data` has some, or else in all."""
    finite_names = set()
    if any(data.has_infinity for data in sample):
        finite_names = {name for name, data in _match_sample(columns, sample).items() if not data.has_infinity}
    changed = []
    for column in columns:
        is_float = column.type in (None, ColumnType.FLOAT) and column.use in (FeatureUse.NUMBER, FeatureUse.UNKNOWN)
        is_probed = is_float and column.name not in finite_names
        changed.append(column.model_copy(update={"examples": ("inf", "-inf")}) if is_probed else column)
    trials = _Trials(estimator)
    return trials.can_run(changed, 0) and trials.can_run(changed, 1)


class _Trials:
    """Runs a model on single rows, so that one bad row does not hide the good ones."""

    def __init__(self, estimator: Estimator) -> None:
        self._estimator = estimator
        self.first_error = ""

    def can_run(self, columns: Columns, row: int = 0) -> bool:
        """Return whether the model returns finite predictions for one row of examples."""
        numbers = np.full((1, len(columns)), float(DEFAULT_EXAMPLES[ColumnType.FLOAT][row]))
        try:
            with warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
                predictions = run_columns(self._estimator, _select_rows(columns, [row]), numbers)
        except MemoryError:
            raise
        except Exception as error:  # the user's code may raise anything
            self.first_error = self.first_error or summarize_error(error)[:300]
            return False
        is_finite = bool(np.isfinite(predictions).all())
        if not is_finite:
            self.first_error = self.first_error or "it predicts NaN or infinity"
        return is_finite

    def keep_valid_rows(self, columns: Columns) -> Columns | None:
        """Return the columns with only the examples on which the model runs, or None if there are none."""
        rows = [row for row in range(_ROWS) if self.can_run(columns, row)]
        return _select_rows(columns, rows) if rows else None


def _select_rows(columns: Columns, rows: Sequence[int]) -> Columns:
    selected = []
    for column in columns:
        examples = tuple(column.examples[row % len(column.examples)] for row in rows) if column.examples else ()
        selected.append(column.model_copy(update={"examples": examples}))
    return selected


def _list_candidates(estimator: Estimator, columns: Columns, sample: Sequence[SampleColumn]) -> Iterator[Columns]:
    """Yield the columns, and then with other types for more and more of those that the user's own code reads."""
    yield columns
    by_name = {column.name: column for column in columns}
    dropped = [x.name for x in estimator.features if x.use is FeatureUse.UNUSED and x.name not in by_name]
    by_feature = _match_sample(estimator.features, sample)
    for name in dropped:
        if name in by_feature:
            by_name[name] = ColumnSignature(name=name, use=FeatureUse.UNUSED)
        else:
            by_name[name] = _with_type(ColumnSignature(name=name, use=FeatureUse.UNKNOWN, is_guess=True), *_TEXT)
    layouts = [columns]
    if dropped:  # an earlier step may check that they exist
        layouts.append([by_name[feature.name] for feature in estimator.features])
        yield layouts[-1]
    for layout in layouts:
        for changes in _reinterpret_sample(layout, sample):
            yield _change_types(layout, changes)
    for changes in _vary_guesses(columns):
        yield _change_types(columns, changes)


def _reinterpret_sample(columns: Columns, sample: Sequence[SampleColumn]) -> Iterator[_Changes]:
    """Yield other types that the values of `--data` may have had in training: for all such columns, then for each."""
    by_name = {column.name: column for column in sample}
    matches = find_columns([column.name for column in columns if column.use is FeatureUse.UNKNOWN], by_name)
    for old_types, new_type in _REINTERPRETATIONS:
        changes = {
            i: (new_type, tuple(islice(filter(None, by_name[matches[column.name]].texts), _ROWS)))
            for i, column in enumerate(columns)
            if column.name in matches and column.type in old_types
        }
        if len(changes) > 1 and old_types != _NUMBERS:  # digits are rarely all strings
            yield changes
        yield from ({i: change} for i, change in changes.items())


def _vary_guesses(columns: Columns) -> Iterator[_Changes]:
    """Yield other types for one guessed column, then for two, and so on."""
    guessed = [i for i, column in enumerate(columns) if column.is_guess]
    for alternative, i in product(_ALTERNATIVES, guessed):
        yield {i: alternative}
    for count in range(2, len(guessed) + 1):
        for group in combinations(guessed, count):
            for alternatives in product((_TEXT, _TIMESTAMP), repeat=count):
                yield dict(zip(group, alternatives, strict=True))


def _change_types(columns: Columns, changes: _Changes) -> Columns:
    return [_with_type(column, *changes[i]) if i in changes else column for i, column in enumerate(columns)]


def _recognize_dates(trials: _Trials, columns: Columns) -> Columns:
    """Find the guessed numbers that are dates: `to_datetime` accepts numbers and dates, but no other text."""
    guessed = [i for i, column in enumerate(columns) if column.is_guess and column.type is None]
    for i in guessed[:_MAX_TRIALS]:
        if not trials.can_run(_change_types(columns, {i: _DATE_AS_TEXT})):
            continue
        if not trials.can_run(_change_types(columns, {i: _TEXT})):
            as_timestamp = _change_types(columns, {i: _TIMESTAMP})
            columns = as_timestamp if trials.can_run(as_timestamp) else _change_types(columns, {i: _DATE_AS_TEXT})
    return columns


def _widen_integers(estimator: Estimator, columns: Columns, sample: Sequence[SampleColumn]) -> Columns:
    """Remove the type Integer that only the sample gave a column, if the user's code treats floats alike."""
    by_feature = _match_sample(columns, sample)
    hints = {feature.name: feature.hint.use for feature in estimator.features if feature.hint}
    integers = [i for i, x in enumerate(columns) if x.use is FeatureUse.UNKNOWN and x.type is ColumnType.INTEGER]
    columns = list(columns)
    for i in integers[:_MAX_TRIALS]:
        data = by_feature.get(columns[i].name)
        is_encoded = hints.get(columns[i].name, FeatureUse.NUMBER) is not FeatureUse.NUMBER
        if data is not None and not is_encoded and _is_same_as_float(estimator, columns, i, data):
            columns[i] = columns[i].model_copy(update={"type": None})
    return columns


def _is_same_as_float(estimator: Estimator, columns: Columns, position: int, data: SampleColumn) -> bool:
    values = tuple(filter(None, data.values))
    if not values or data.largest >= INTEGER_LIMITS["FP64"]:
        return False
    numbers = np.ones((len(values), len(columns)))
    results = []
    for column_type in (ColumnType.INTEGER, ColumnType.FLOAT):
        candidate = _change_types(columns, {position: (column_type, values)})
        try:
            with warnings.catch_warnings(action="ignore"), np.errstate(all="ignore"):
                results.append(run_columns(estimator, candidate, numbers))
        except Exception:  # the user's code may raise anything
            return False
    return np.array_equal(results[0], results[1])


def _find_code_readers(estimator: Estimator, columns: Columns) -> Columns:
    """Mark the columns whose codes the user's code reads: another list of categories changes its predictions."""
    return [
        column.model_copy(update={"reads_codes": True}) if _reads_codes(estimator, columns, column) else column
        for column in columns
    ]


def _reads_codes(estimator: Estimator, columns: Columns, column: ColumnSignature) -> bool:
    if column.type is not ColumnType.CATEGORY or column.use is not FeatureUse.UNKNOWN or not column.examples:
        return False
    numbers = np.ones((1, len(columns)))
    others = [str(-1 - number) for number in range(_MAX_SHIFT)]
    lists = [[*others[:shift], column.examples[0]] for shift in range(_MAX_SHIFT + 1)]
    try:
        results = [run_columns(estimator, columns, numbers, {column.name: own}) for own in lists]
    except Exception:  # a booster rejects the other categories, so it finds its own by name
        return False
    return not all(np.allclose(result, results[0]) for result in results)


def _drop_needless_examples(trials: _Trials, columns: Columns) -> Columns:
    """Keep the user's values out of the manifest, if the model also runs on synthetic ones."""
    synthetic = []
    without = []
    for column in columns:
        is_kept = bool(column.categories) or column.type in (*_DATES, ColumnType.CATEGORY)
        examples = _SYNTHETIC_NUMBERS if column.type in (None, ColumnType.FLOAT) else ("0", "1")
        if column.is_text:
            examples = DEFAULT_EXAMPLES[ColumnType.STRING]
        synthetic.append(column if is_kept else column.model_copy(update={"examples": examples}))
        without.append(column if is_kept else column.model_copy(update={"examples": ()}))
    if all(trials.can_run(synthetic, row) for row in range(_ROWS)):
        return without
    positive = {"examples": DEFAULT_EXAMPLES[ColumnType.FLOAT]}
    is_open = [x.type is None and not x.examples and x.use in (FeatureUse.NUMBER, FeatureUse.UNKNOWN) for x in columns]
    return [x.model_copy(update=positive) if fills else x for x, fills in zip(columns, is_open, strict=True)]
