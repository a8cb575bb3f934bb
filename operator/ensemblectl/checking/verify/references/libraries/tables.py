"""The reference of a tabular member: pandas, and the library's `predict_proba` or `predict`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, ModelFormat
from ensemblectl.checking.verify.references.libraries.base import Array, Reference, Subject
from ensemblectl.checking.verify.references.libraries.boosters import (
    TableModel,
    load_catboost,
    load_lightgbm,
    load_xgboost,
)
from ensemblectl.checking.verify.references.libraries.estimators import load_estimator, may_take_texts, wrap_estimator
from ensemblectl.checking.verify.references.libraries.frames import (
    Frame,
    Word,
    find_declared_columns,
    find_literal_values,
    find_numbers_in_texts,
    keep_words,
    list_column_hypotheses,
    list_column_traits,
    list_null_words,
    parse_dates,
    restore_strings,
    to_training_dtype,
)
from ensemblectl.checking.verify.references.libraries.rows import ColumnOrder, UserRows, choose_columns, select_texts

_LOADERS: dict[str, Callable[..., TableModel]] = {
    ModelFormat.XGBOOST: load_xgboost,
    ModelFormat.LIGHTGBM: load_lightgbm,
    ModelFormat.CATBOOST: load_catboost,
}
_PROBE_ROWS = 8
_UNSEEN = "an unknown category"


@dataclass(frozen=True)
class _Table:
    """The user's rows in the form that a model accepts."""

    frame: Frame
    numbers: Sequence[str] = ()
    """Text columns that are converted for each call, so that a cell that is no number fails only its own row."""

    def call(self, function: Callable[[Frame], Any], rows: Array) -> Any:
        return function(self.frame.iloc[rows].astype(dict.fromkeys(self.numbers, float)).copy())


def open_table_reference(subject: Subject, rows: UserRows) -> Reference:
    """Load a model of one of the four tabular libraries.

    Raises:
        ReferenceFailedError: The data lacks the model's columns.
    """
    import pandas

    source = subject.member.model
    if source.format in _LOADERS:
        model = _LOADERS[source.format](subject.path)
        is_text_model = False
    else:
        estimator = load_estimator(subject.path, allow_pickle=source.allow_pickle)
        has_one_column = len(subject.member.columns or ()) == 1 or [math.prod(x.shape) for x in subject.inputs] == [1]
        is_text_model = may_take_texts(estimator) and has_one_column and any(spec.text for spec in subject.inputs)
        model = wrap_estimator(estimator, takes_texts=is_text_model, outputs=subject.member.outputs.values())
    if is_text_model:
        frame = pandas.DataFrame({"text": select_texts(subject, rows)[:, 0]})
        return _build_reference(model, _Table(frame), ColumnOrder(["text"], ["text"]))
    has_spare_columns = len(subject.inputs) == 1 and subject.inputs[0].spare_columns
    if rows.frame is None or has_spare_columns:
        frame = pandas.DataFrame(rows.arrays[subject.inputs[0].name]).rename(columns=str)
        if has_spare_columns:
            frame = frame.iloc[:, : model.feature_count]
        return _build_reference(model, _Table(frame), ColumnOrder(list(frame.columns), list(frame.columns)))
    order = choose_columns(subject, rows, model.feature_names)
    model = replace(model, known_strings={*model.known_strings, *_list_declared_strings(subject, model)})
    rows = keep_words(rows, _find_known_words(subject, rows, model, order))
    return _build_reference(model, _choose_table(subject, rows, model, order), order)


def _list_declared_strings(subject: Subject, model: TableModel) -> Iterator[str]:
    if model.features_without_categories:
        for categories in (subject.member.categories or {}).values():
            yield from (category for category in categories if isinstance(category, str))


def _find_known_words(subject: Subject, rows: UserRows, model: TableModel, order: ColumnOrder) -> set[Word]:
    """Return the words such as None that were values in training, and that pandas would read as missing.

    The model's predictions show most of them. The manifest adds those that the model does not contradict.
    """
    words = set(list_null_words(rows, order.columns))
    hashed = [order.columns[i] for i in model.text_features]
    plausible = {(name, word) for name, word in words if word in model.known_strings or name in hashed}
    declared = find_literal_values(rows, subject.inputs) & (plausible if model.known_strings else words)
    if plausible <= declared:
        return declared
    # CatBoost rejects every row that has a missing category.
    filled = declared | {(name, word) for name, word in words if name in hashed}
    table = _choose_table(subject, keep_words(rows, filled), model, order)
    return declared | {word for word in plausible - declared if _is_known_word(model, table, *word)}


def _is_known_word(model: TableModel, table: _Table, column: str, word: str) -> bool:
    """Return whether the model distinguishes a word in a column from one that it has never seen."""

    def predict(value: str, frame: Frame) -> Array | None:
        dtype = "category" if frame[column].dtype == "category" else object
        frame[column] = value
        with suppress(Exception):  # the library rejects the value, or the rest of the row
            return next(iter(model.predict(frame.astype({column: dtype})).values()))
        return None

    def is_distinguished(frame: Frame) -> bool:
        with_word = predict(word, frame)
        unseen = predict(_UNSEEN, frame)
        return with_word is not None and (unseen is None or not np.allclose(with_word, unseen, equal_nan=True))

    has_numbers = table.frame[column].dtype.kind == "f" and table.frame[column].notna().any()
    return not has_numbers and _holds_for_any_row(table, is_distinguished)


def _choose_table(subject: Subject, rows: UserRows, model: TableModel, order: ColumnOrder) -> _Table:
    """Return the first form in which the library predicts one of a few rows; it may reject single values."""
    tables = list(_list_tables(subject, rows, model, order))
    table = next((table for table in tables if _holds_for_any_row(table, model.predict)), tables[0])
    return replace(table, frame=_apply_declared_categories(subject, model, table.frame))


def _apply_declared_categories(subject: Subject, model: TableModel, frame: Frame) -> Frame:
    """Use the member's `categories` where the file lacks them. XGBoost would take an unseen value for a known one."""
    declared = subject.member.categories or {}
    frame = frame.copy()
    for i in model.features_without_categories:
        categories = declared.get(frame.columns[i])
        if categories is not None:
            column = frame.iloc[:, i]
            texts = column.astype(str).where(column.notna())
            has_strings = any(isinstance(category, str) for category in categories)
            frame.isetitem(i, to_training_dtype(texts if has_strings else column, list(categories)))
    return frame


def _list_tables(subject: Subject, rows: UserRows, model: TableModel, order: ColumnOrder) -> Iterator[_Table]:
    """Yield the tables that a user would try in turn, from the one with the fewest conversions."""
    frame = restore_strings(rows, order.columns, model.known_strings)
    for i in model.text_features:
        if _has_lost_leading_zeros(rows, order.columns[i]):
            frame.isetitem(i, rows.cells[order.columns[i]])
    frame = _spell_as_in_training(model, frame, rows.cells)
    # A text file cannot say which columns are dates, so the user does.
    frame = parse_dates(frame, find_declared_columns(rows, subject.inputs, ColumnType.DATE, ColumnType.TIMESTAMP))
    declared = find_declared_columns(rows, subject.inputs, ColumnType.CATEGORY)
    is_opaque = model.library.startswith("scikit-learn")
    if is_opaque:  # a booster within a pipeline would take numeric categories for codes, without an error
        frame = frame.astype({name: "category" for name in frame.columns if name in declared})
    yield _Table(frame)
    categorical = frame.columns[[*model.text_features, *model.features_without_categories]]
    numbers = find_numbers_in_texts(frame.drop(columns=categorical))
    numbers = [name for name in numbers if frame[name].isin(model.known_strings).mean() <= 0.5]
    yield _Table(frame, numbers)
    texts = frame.select_dtypes(["object", "string"]).columns.difference(numbers)
    yield _Table(frame.astype(dict.fromkeys(texts, "category")), numbers)
    if rows.cells is not None:
        strings = find_declared_columns(rows, subject.inputs, ColumnType.STRING)
        yield _Table(frame.assign(**{name: rows.cells[name] for name in frame.columns if name in strings}))


def _spell_as_in_training(model: TableModel, frame: Frame, cells: Frame | None) -> Frame:
    """Give each hashed column the texts that the model knows: a CSV file's `cells`, `astype(str)` or `fillna("")`."""
    texts = {name: frame[name].astype(object).map(str) for name in frame.columns[list(model.text_features)]}
    probe = _Table(frame.assign(**texts))
    frame = frame.copy()
    for name, spelled in texts.items():
        is_present = frame[name].notna()
        may_be_converted = frame[name].dropna().infer_objects().dtype.kind in "bf"
        commonest = spelled[is_present].value_counts().index[:2]
        # Beside the version 7.1, pandas reads the version 9 as 9.0.
        verbatim = spelled if cells is None else cells[name].astype(object)
        respelled = verbatim[verbatim != spelled].value_counts().index[:_PROBE_ROWS]
        if may_be_converted and any(_is_known_word(model, probe, name, text) for text in respelled):
            frame[name] = verbatim
        elif may_be_converted and any(_is_known_word(model, probe, name, text) for text in commonest):
            frame[name] = spelled.where(is_present)
        for null in ("", "nan"):
            if frame[name].hasnans and _is_known_word(model, probe, name, null):
                frame[name] = frame[name].convert_dtypes().astype(object).mask(~is_present, null)
    return frame


def _has_lost_leading_zeros(rows: UserRows, name: str) -> bool:
    return rows.cells is not None and bool(rows.cells[name].str.fullmatch(r"0\d+", na=False).any())


def _holds_for_any_row(table: _Table, test: Callable[[Frame], object]) -> bool:
    for row in np.linspace(0, len(table.frame) - 1, _PROBE_ROWS).astype(int):
        with suppress(Exception):
            if table.call(test, np.array([row])):
                return True
    return False


def _build_reference(model: TableModel, table: _Table, order: ColumnOrder) -> Reference:
    return Reference(
        model.library,
        partial(table.call, model.predict),
        model.classes,
        model.returns_logits,
        None if model.predict_labels is None else partial(table.call, model.predict_labels),
        partial(list_column_hypotheses, table.frame, order, model.predict),
        partial(list_column_traits, table.frame),
        default_calls={cause: partial(table.call, call) for cause, call in model.default_calls.items()},
        unconfirmed=order.unconfirmed,
    )
