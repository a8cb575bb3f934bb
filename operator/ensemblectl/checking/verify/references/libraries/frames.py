"""Builds the DataFrame that a tabular model gets, and lists the faults that could change it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemblectl.checking.verify.references.libraries.base import Array, Hypothesis, Outputs
from ensemblectl.checking.verify.references.libraries.rows import ColumnOrder, UserRows

Frame = Any
"""A pandas DataFrame."""
Word = tuple[str, str]
"""A column, and a word such as None in it."""

_MAX_SUSPECTS = 256
"""The number of columns that are tried as the cause of a mismatch."""
_MAX_DISTINCT_VALUES = 32


def restore_strings(rows: UserRows, columns: Sequence[str], known_strings: Collection[str]) -> Frame:
    """Return some columns of the table. In a CSV file, those in which the model knows strings stay strings.

    pandas reads the postal code 01067 as the number 1067, unless the user passes `dtype=str`. The model's categories
    decide that, and not the manifest, whose types are under test.
    """
    frame = rows.require_frame()[list(columns)].copy()
    if rows.cells is None or not known_strings:
        return frame
    for name in columns:
        cells = rows.cells[name].dropna()
        if cells.isin(known_strings).mean() > 0.5:
            frame[name] = rows.cells[name]
    return frame


def find_literal_values(rows: UserRows, inputs: Sequence[TensorSpec]) -> set[Word]:
    """Return the words that the manifest declares to be values."""
    words: set[Word] = set()
    for spec in inputs:
        for name, values in (spec.literal_values or {}).items():
            words.update(product(rows.find_columns([name]) or (), values))
    return words


def list_null_words(rows: UserRows, columns: Collection[str]) -> Iterator[Word]:
    """Yield the words in some columns of a CSV file that pandas reads as missing."""
    if rows.raw_cells is None:
        return
    for name in rows.raw_cells.columns.intersection(columns):
        yield from product([name], rows.raw_cells[name][rows.cells[name].isna()].dropna().unique())


def keep_words(rows: UserRows, words: Collection[Word]) -> UserRows:
    """Return the rows of a CSV file as pandas reads them if these words are not among its `na_values`."""
    if rows.raw_cells is None or not words:
        return rows
    frame = rows.frame.copy()
    cells = rows.cells.copy()
    for name, word in words:
        cells[name] = cells[name].mask(rows.raw_cells[name] == word, word)
        frame[name] = cells[name]
    return replace(rows, frame=frame, cells=cells)


def find_numbers_in_texts(frame: Frame) -> list[str]:
    """Return the columns of numbers that pandas has read as text because of a few cells, such as blank ones."""
    import pandas

    texts = frame.select_dtypes(["object", "string"])
    return [name for name in texts if pandas.to_numeric(texts[name].dropna(), errors="coerce").notna().mean() > 0.5]


def find_declared_columns(rows: UserRows, inputs: Sequence[TensorSpec], *types: ColumnType) -> list[str]:
    """Return the columns of the table that have one of these types in the manifest."""
    columns = []
    for spec in inputs:
        for name, column_type in zip(spec.columns or (), spec.column_types or (), strict=False):
            if column_type in types:
                columns += rows.find_columns([name]) or []
    return columns


def parse_dates(frame: Frame, columns: Collection[str]) -> Frame:
    """Return a frame in which the texts of these columns are dates, as with `parse_dates` of `read_csv`."""
    import pandas

    frame = frame.copy()
    for name in frame.select_dtypes(exclude=["number", "datetime", "datetimetz"]).columns:
        if name in columns:
            frame[name] = pandas.to_datetime(frame[name], format="ISO8601")
    return frame


def to_training_dtype(column: Any, categories: Sequence[Any]) -> Any:
    """Return a column with these categories, in which any other value is missing."""
    import pandas

    values = column.astype(object)
    if any(isinstance(category, str) for category in categories):  # training may have applied `astype(str)`
        values = values.where(values.isin(categories), values.where(values.notna()).map(str))
    return pandas.Categorical(values.where(values.isin(categories)), categories=categories)


def list_column_hypotheses(
    frame: Frame, order: ColumnOrder, predict: Callable[[Frame], Outputs]
) -> Iterator[Hypothesis]:
    """Yield the faults that a server could have in handling the columns of `frame`."""

    def predict_changed(change: Callable[[Frame], Frame], rows: Array) -> Outputs:
        return predict(change(frame.iloc[rows].copy()))

    conflict = order.describe_conflict()
    if conflict is not None:
        positions = [order.columns.index(name) for name in order.in_manifest]
        yield Hypothesis(conflict, partial(predict_changed, partial(_reorder_values, positions)))
    for name in frame.columns[:_MAX_SUSPECTS]:
        if _is_changed_by_fp32(frame[name]):
            cause = f"column '{name}' is rounded to FP32; set the datatype of its input to FP64"
            yield Hypothesis(cause, partial(predict_changed, partial(_round_to_fp32, name)))
    for name in frame.columns[:_MAX_SUSPECTS]:
        cause = f"the values of column '{name}' reach the model as missing or unknown; check its type in `columnTypes`"
        yield Hypothesis(cause, partial(predict_changed, partial(_replace_values, name, np.nan)))
        if frame[name].dtype.kind != "f":  # CatBoost rejects a missing category
            yield Hypothesis(cause, partial(predict_changed, partial(_replace_values, name, "an unknown category")))
    cause = "several columns are rounded to FP32; set the datatype of their input to FP64"
    yield Hypothesis(cause, partial(predict_changed, _round_all_to_fp32))


def _reorder_values(positions: Sequence[int], frame: Frame) -> Frame:
    return frame.iloc[:, list(positions)].set_axis(frame.columns, axis=1)


def _is_changed_by_fp32(column: Any) -> bool:
    if column.dtype.kind not in "if":
        return False
    values = column.dropna().to_numpy(np.float64)
    with np.errstate(over="ignore"):
        return bool((values.astype(np.float32) != values).any())


def _round_to_fp32(name: str, frame: Frame) -> Frame:
    frame[name] = frame[name].astype(np.float32).astype(frame[name].dtype)
    return frame


def _round_all_to_fp32(frame: Frame) -> Frame:
    for name in frame.select_dtypes("number").columns:
        frame = _round_to_fp32(name, frame)
    return frame


def _replace_values(name: str, value: object, frame: Frame) -> Frame:
    frame[name] = value
    return frame


def list_column_traits(frame: Frame, rows: Array) -> dict[str, Array]:
    """Return which of the rows have a missing value, or one of few distinct values, in each column."""
    traits = {}
    for name in frame.columns[:_MAX_SUSPECTS]:
        column = frame[name].iloc[rows]
        traits[f"have a missing value in column '{name}'"] = column.isna().to_numpy()
        texts = column.astype(str)
        distinct = texts[column.notna()].unique()
        if len(distinct) <= _MAX_DISTINCT_VALUES:
            for text in distinct:
                traits[f"have the value {text[:40]!r} in column '{name}'"] = (texts == text).to_numpy(bool)
    return traits
