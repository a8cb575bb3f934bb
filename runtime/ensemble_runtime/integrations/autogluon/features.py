"""Converts between a request's columns, AutoGluon's DataFrames, and the matrix in which features reach the members.

The matrix is FP64. A categorical feature holds its code, and NaN stands for a missing or unseen value.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemble_runtime.data.tables.frame_columns import InputColumn, flatten_inputs, list_columns
from ensemble_runtime.data.tables.frames import map_row_groups, to_pandas
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array

Dtypes = Mapping[str, Any]
"""The pandas dtype of each feature, in the order of the matrix."""


def is_categorical(dtype: Any) -> bool:
    """Return whether a pandas dtype is `category`."""
    return isinstance(dtype, pandas.CategoricalDtype)


def to_matrix(frame: Any, dtypes: Dtypes) -> Array:
    """Return the features of a DataFrame as a matrix."""
    matrix = np.empty((len(frame), len(dtypes)))
    numeric = {}
    for position, (name, dtype) in enumerate(dtypes.items()):
        if not is_categorical(dtype):
            numeric[name] = position
            continue
        values = frame[name].array
        if not values.categories.equals(dtype.categories):
            values = values.set_categories(dtype.categories)
        matrix[:, position] = np.where(values.codes < 0, np.nan, values.codes)
    matrix[:, list(numeric.values())] = frame[list(numeric)].to_numpy(np.float64)
    return matrix


def to_frame(matrix: Array, dtypes: Dtypes) -> Any:
    """Return the DataFrame that a matrix stands for. A number that is no code counts as a missing category."""
    columns = {}
    for values, (name, dtype) in zip(matrix.T, dtypes.items(), strict=True):
        if is_categorical(dtype):
            is_code = (values >= 0) & (values < len(dtype.categories))
            columns[name] = pandas.Categorical.from_codes(np.where(is_code, values, -1).astype(int), dtype=dtype)
        elif isinstance(dtype, np.dtype):
            columns[name] = values.astype(dtype)
        else:  # such as the nullable Int64
            columns[name] = pandas.Series(values if dtype.kind == "f" else np.trunc(values)).astype(dtype)
    return pandas.DataFrame(columns)


def _add_booleans(spellings: Mapping[str, Any]) -> dict[str, Any]:
    """Add `true` and `TRUE`, as `pandas.read_csv` accepts them. Booleans with missing values arrive as strings."""
    completed = dict(spellings)
    for text, value in spellings.items():
        if isinstance(value, bool | np.bool_):
            completed[text.lower()] = completed[text.upper()] = value
    return completed


class FeatureGenerator:
    """Runs a predictor's own feature generator on the typed columns of a request."""

    def __init__(self, content: Mapping[str, Any], inputs: Sequence[TensorSpec]) -> None:
        """Match the generator's columns to the request's inputs.

        Args:
            content: The `generator`, the `dtypes` of the features that members use, the `float32_columns`, and the
                `spellings`: by column, the values of training that differ from the text with which they arrive.

        Raises:
            ModelInvalidError: The inputs lack a column.
        """
        self.generator = content["generator"]
        self.dtypes: Dtypes = content["dtypes"]
        self.spellings = {name: _add_booleans(values) for name, values in content["spellings"].items()}
        self._float32_columns = frozenset(content["float32_columns"])
        self.width = len(self.dtypes)
        by_name = {column.name: column for column in list_columns(inputs)}
        missing = [name for name in self.generator.features_in if name not in by_name]
        if missing:
            raise ModelInvalidError(f"the inputs lack the column '{missing[0]}'; run `ensemblectl init` again")
        self.columns = [by_name[name] for name in self.generator.features_in]
        # The generator casts integers and Booleans itself, but pandas cannot hold several UTC offsets in a column.
        self._timestamps = [column for column in self.columns if column.type is ColumnType.TIMESTAMP]

    def generate(self, inputs: Sequence[Array]) -> Array:
        """Return the matrix of features, (rows, width), for one array of each input."""
        return map_row_groups(self._generate_group, self._timestamps, inputs)[0]

    def _generate_group(self, inputs: Sequence[Array]) -> list[Array]:
        return [to_matrix(self.generator.transform(self.build_frame(inputs)), self.dtypes)]

    def build_frame(self, inputs: Sequence[Array]) -> Any:
        """Return the DataFrame that the generator receives."""
        tables = flatten_inputs(inputs)
        return pandas.DataFrame({column.name: self._read(column, column.select(tables)) for column in self.columns})

    def _read(self, column: InputColumn, elements: Array) -> Any:
        values = to_pandas(column, elements)
        if column.name in self._float32_columns:  # a column of two values is compared with one before it is cast
            return values.astype(np.float32)
        spellings = self.spellings.get(column.name)
        if spellings:
            values[:] = [spellings.get(value, value) for value in values]
        return values
