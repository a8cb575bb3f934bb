"""The user's rows in pandas and NumPy, and the columns of them that a notebook would give to a model."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemblectl.checking.verify.commands import RowsFile
from ensemblectl.checking.verify.references.libraries.base import Array, ReferenceFailedError, Subject

_REMEDY = "pass a plain CSV or Parquet file"


@dataclass(frozen=True)
class UserRows:
    """The whole content of the user's file."""

    file: RowsFile
    frame: Any = None
    """A table, with the types that pandas gives it."""
    cells: Any = None
    """For a CSV file, which has no types, the same table with every cell as a string."""
    arrays: dict[str, Array] = field(default_factory=dict)
    """The arrays of a NumPy file. The array of a .npy file has the name of the first input."""
    raw_cells: Any = None
    """Like `cells`, but words such as None and NA are not missing."""

    def require_frame(self) -> Any:
        """Return the table.

        Raises:
            ReferenceFailedError: The file has only arrays without column names.
        """
        if self.frame is None:
            raise ReferenceFailedError(f"the data has no named columns; {_REMEDY}")
        return self.frame

    def find_columns(self, names: Iterable[str]) -> list[str] | None:
        """Return the table's spelling of each name, or None if one is missing."""
        header = [] if self.frame is None else list(self.frame.columns)
        by_key = {_simplify_name(column): column for column in header}
        by_lightgbm_name = {column.replace(" ", "_"): column for column in header}
        columns = []
        for name in names:
            column = name if name in header else by_lightgbm_name.get(name, by_key.get(_simplify_name(name)))
            if column is None:
                return None
            columns.append(column)
        return columns


@dataclass(frozen=True)
class ColumnOrder:
    """The columns that a model gets."""

    columns: list[str]
    in_manifest: list[str]
    """The same columns in the manifest's order. It differs only if the model has no feature names."""
    unconfirmed: str | None = None
    """Why only the manifest vouches for the order."""

    def describe_conflict(self) -> str | None:
        """Describe where the orders of the manifest and of the data differ, if they do."""
        moved = [name for name, listed in zip(self.columns, self.in_manifest, strict=True) if name != listed]
        if not moved:
            return None
        return (
            f"the manifest orders the columns {', '.join(moved[:8])} differently from the data, and the model has no "
            "feature names; list the order of training in the member's `columns`"
        )


def make_array_rows(file: RowsFile, arrays: dict[str, Array], inputs: Sequence[TensorSpec]) -> UserRows:
    """Return the rows of some arrays, with a table of those whose columns have names."""
    columns = {name: values for name, values in arrays.items() if values.ndim == 1}
    for spec in inputs:
        if spec.columns and spec.name in arrays and arrays[spec.name].ndim == 2:
            columns |= zip(spec.columns, arrays[spec.name].T, strict=True)
    try:
        import pandas
    except ImportError:  # arrays that hold whole inputs need no table
        return UserRows(file, arrays=arrays)
    return UserRows(file, pandas.DataFrame(columns) if columns else None, arrays=arrays)


def _simplify_name(name: str) -> str:
    """Return a name without the differences that libraries introduce. LightGBM replaces spaces, for example."""
    return re.sub(r"\W", "_", unicodedata.normalize("NFKC", name).strip().casefold())


def choose_columns(subject: Subject, rows: UserRows, feature_names: Sequence[str]) -> ColumnOrder:
    """Return the columns that the user would give to a model.

    A model with feature names selects by name. For one without, the user passes the columns in the data's order,
    unless `--columns` or the member's `columns` states another.

    Raises:
        ReferenceFailedError: The data lacks a column.
    """
    frame = rows.require_frame()
    for names in (feature_names, subject.member.columns, rows.file.columns):
        stated = rows.find_columns(names) if names else None
        if stated is not None:
            return ColumnOrder(
                stated, stated, None if names is feature_names else _question_order(subject, rows, stated)
            )
    declared = [name for spec in subject.inputs for name in spec.columns or (spec.name,)]
    in_manifest = rows.find_columns(declared)
    if in_manifest is not None:
        return ColumnOrder([name for name in frame.columns if name in in_manifest], in_manifest)
    numeric = [name for name in frame.select_dtypes(["number", "bool"]).columns if name != rows.file.labels]
    if not numeric:
        raise ReferenceFailedError("pandas finds none of the model's columns in the data")
    return ColumnOrder(numeric, numeric)


def _question_order(subject: Subject, rows: UserRows, stated: Sequence[str]) -> str | None:
    """Return a reservation if a member's `columns` contradict the order of the data, or that of `--columns`."""
    stacked: set[str] = set()
    for spec in subject.inputs:
        if spec.stack is not None:
            stacked.update(spec.columns or ())
    from_data = [name for name in stated if name not in stacked]
    header = rows.find_columns(rows.file.columns) or rows.frame.columns
    if from_data == [name for name in header if name in from_data]:
        return None
    return "its `columns` are in another order than the data's, and no feature names confirm that"


def select_texts(subject: Subject, rows: UserRows) -> Array:
    """Return the texts of a text model, with the shape (rows, 1), or (rows, 2) for pairs.

    Raises:
        ReferenceFailedError: The column with the texts is unknown.
    """
    spec = next((spec for spec in subject.inputs if spec.text), None)
    if spec is None:
        raise ReferenceFailedError("the model takes texts, but the manifest has no text input")
    if spec.name in rows.arrays:
        return rows.arrays[spec.name].astype(str).astype(object).reshape(rows.file.row_count, -1)
    frame = rows.require_frame()
    width = int(np.prod(spec.shape))
    has_text = [name for name in frame.select_dtypes(exclude="number").columns if name != rows.file.labels]
    for names in (rows.file.columns, spec.columns or (spec.name,), has_text):
        columns = rows.find_columns(names)
        if columns is not None and len(columns) == width:
            table = frame if rows.raw_cells is None else rows.raw_cells
            texts: Array = table[columns].astype(object).fillna("").astype(str).to_numpy(object)
            return texts
    raise ReferenceFailedError("the column with the texts is ambiguous; name it with --columns")
