"""The reference of a tabular member: pandas, and the library's `predict_proba` or `predict`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

import numpy as np

from ensemble_runtime.config import ColumnType, ModelFormat
from ensemble_runtime.verification.libraries.base import Reference, Subject
from ensemble_runtime.verification.libraries.boosters import TableModel, load_catboost, load_lightgbm, load_xgboost
from ensemble_runtime.verification.libraries.estimators import load_estimator, takes_texts, wrap_estimator
from ensemble_runtime.verification.libraries.frames import (
    Frame,
    find_declared_columns,
    list_column_hypotheses,
    list_column_traits,
    parse_dates,
    restore_strings,
    to_training_dtype,
)
from ensemble_runtime.verification.libraries.rows import ColumnOrder, UserRows, choose_columns, select_texts

_LOADERS: dict[str, Callable[..., TableModel]] = {
    ModelFormat.XGBOOST: load_xgboost,
    ModelFormat.LIGHTGBM: load_lightgbm,
    ModelFormat.CATBOOST: load_catboost,
}
_PROBE_ROWS = 8


def open_table_reference(subject: Subject, rows: UserRows) -> Reference:
    """Load a model of one of the four tabular libraries.

    Raises:
        NoReferenceError: The data lacks the model's columns.
    """
    import pandas

    source = subject.member.model
    if source.format in _LOADERS:
        model = _LOADERS[source.format](subject.path)
        is_text_model = False
    else:
        estimator = load_estimator(subject.path, allow_pickle=source.allow_pickle)
        model = wrap_estimator(estimator)
        is_text_model = takes_texts(estimator)
    if is_text_model:
        frame = pandas.DataFrame({"text": select_texts(subject, rows)[:, 0]})
        return _build_reference(model, frame, ColumnOrder(["text"], ["text"]))
    if rows.frame is None:
        frame = pandas.DataFrame(rows.arrays[subject.inputs[0].name]).rename(columns=str)
        return _build_reference(model, frame, ColumnOrder(list(frame.columns), list(frame.columns)))
    order = choose_columns(subject, rows, model.feature_names)
    candidates = list(_list_frames(subject, rows, model, order))
    frame = next((candidate for candidate in candidates if _is_accepted(model, candidate)), candidates[0])
    return _build_reference(model, _apply_declared_categories(subject, model, frame), order)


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


def _list_frames(subject: Subject, rows: UserRows, model: TableModel, order: ColumnOrder) -> Iterator[Frame]:
    """Yield the frames that a user would try in turn, from the one with the fewest conversions."""
    frame = restore_strings(rows, order.columns, model.known_strings)
    for i in model.text_features:
        if _has_lost_leading_zeros(rows, order.columns[i]):
            frame.isetitem(i, rows.cells[order.columns[i]])
    # A text file cannot say which columns are dates, so the user does.
    frame = parse_dates(frame, find_declared_columns(rows, subject.inputs, ColumnType.DATE, ColumnType.TIMESTAMP))
    declared = find_declared_columns(rows, subject.inputs, ColumnType.CATEGORY)
    is_opaque = model.library.startswith("scikit-learn")
    if is_opaque:  # a booster within a pipeline would take numeric categories for codes, without an error
        frame = frame.astype({name: "category" for name in frame.columns if name in declared})
    yield frame
    texts = frame.select_dtypes(["object", "string"]).columns
    yield frame.astype(dict.fromkeys(texts, "category"))
    if rows.cells is not None:
        strings = find_declared_columns(rows, subject.inputs, ColumnType.STRING)
        yield frame.assign(**{name: rows.cells[name] for name in frame.columns if name in strings})


def _has_lost_leading_zeros(rows: UserRows, name: str) -> bool:
    return rows.cells is not None and bool(rows.cells[name].str.fullmatch(r"0\d+", na=False).any())


def _is_accepted(model: TableModel, frame: Frame) -> bool:
    """Return whether the library predicts at least one of a few rows; it may reject single values."""
    for row in np.linspace(0, len(frame) - 1, _PROBE_ROWS).astype(int):
        with suppress(Exception):
            model.predict(frame.iloc[[row]].copy())
            return True
    return False


def _build_reference(model: TableModel, frame: Frame, order: ColumnOrder) -> Reference:
    predict_labels = model.predict_labels
    return Reference(
        model.library,
        lambda rows: model.predict(frame.iloc[rows].copy()),
        model.classes,
        model.returns_logits,
        None if predict_labels is None else lambda rows: predict_labels(frame.iloc[rows].copy()),
        partial(list_column_hypotheses, frame, order, model.predict),
        partial(list_column_traits, frame),
    )
