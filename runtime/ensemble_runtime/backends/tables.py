"""Builds pandas DataFrames from an ensemble's inputs, with the dtypes that their `columnTypes` stand for."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.model_description import ColumnSignature, FeatureUse, SampleColumn
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.tables.column_values import NULL_TEXT
from ensemble_runtime.tables.default_examples import DEFAULT_EXAMPLES

SAMPLE_TABLE: ContextVar[Sequence[SampleColumn]] = ContextVar("SAMPLE_TABLE", default=())
"""The rows of `ensemblectl init --data`, from which a signature takes the types that its file does not record."""

_UTC_OFFSET = re.compile(r"T.*([+-]\d\d:\d\d)$")
_MAX_INT64 = 2**63
_PARSERS: dict[ColumnType | None, Callable[[str], Any]] = {
    ColumnType.FLOAT: float,
    ColumnType.INTEGER: int,
    ColumnType.BOOLEAN: lambda text: text.lower() in ("true", "1"),
}


@dataclass(frozen=True, slots=True)
class Column:
    """One column of an ensemble's inputs."""

    name: str
    """Empty if the input does not name its columns."""
    input: int
    position: int
    datatype: Datatype
    type: ColumnType | None
    """None if the input has no `columnTypes`."""
    example: str = ""

    @property
    def is_text(self) -> bool:
        """Whether the column is in a BYTES input."""
        return self.datatype is Datatype.BYTES

    @property
    def holds_strings(self) -> bool:
        """Whether the values are strings, and not numbers or Booleans that a BYTES input spells."""
        return self.is_text and self.type not in _PARSERS

    @property
    def null_element(self) -> bytes:
        """The spelling of null, if the column is in a BYTES input."""
        return NULL_TEXT.encode() if self.type is ColumnType.TEXT else b""

    @property
    def has_varying_dtype(self) -> bool:
        """Whether pandas chooses the dtype by the values: by nulls, or by the UTC offset."""
        return self.type in (ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.TIMESTAMP)

    def select(self, tables: Sequence[Array]) -> Array:
        """Return the column's elements, given the result of `flatten_inputs`."""
        return tables[self.input][:, self.position]


def list_columns(inputs: Sequence[TensorSpec]) -> list[Column]:
    """Return the columns of all inputs, in order. An input with one element is a column with the input's name.

    Raises:
        ModelInvalidError: An input has a variable dimension.
    """
    columns = []
    for index, spec in enumerate(inputs):
        if not spec.fixed:
            raise ModelInvalidError(f"input '{spec.name}': got shape {list(spec.shape)}, expected a number of columns")
        size = math.prod(spec.shape)
        names: Sequence[str] = [spec.name if size == 1 else ""] * size
        types: Sequence[ColumnType | None] = [None] * size
        if spec.columns and len(spec.columns) == size:
            names = spec.columns
            types = spec.column_types or types
        examples = spec.texts(size) if spec.examples else [""] * size
        columns += [Column(names[i], index, i, spec.datatype, types[i], examples[i]) for i in range(size)]
    return columns


def flatten_inputs(inputs: Sequence[Array]) -> list[Array]:
    """Return each input with the shape (rows, columns)."""
    return [values.reshape(len(values), -1) for values in inputs]


def parse_value(text: str, column_type: ColumnType | None) -> Any:
    """Return the number, Boolean or string that a BYTES input spells."""
    return _PARSERS.get(column_type, str)(text)


def decode_elements(column: Column, elements: Array) -> Array:
    """Return the elements of a BYTES column as Python objects, with NaN for null."""
    parse = _PARSERS.get(column.type, str)
    null = column.null_element
    values = np.empty(len(elements), object)
    values[:] = [np.nan if element == null else parse(element.decode()) for element in elements.tolist()]
    return values


def to_pandas(column: Column, elements: Array) -> Any:
    """Return a column's elements with the dtype that `pandas.read_csv` gives such values.

    Integers with a null become floats, and Booleans with a null become objects; see `map_row_groups`.
    """
    import pandas

    values = decode_elements(column, elements) if column.is_text else elements
    if column.type in (ColumnType.DATE, ColumnType.TIMESTAMP):
        return _to_datetimes(column, values)
    if column.type is ColumnType.CATEGORY:
        return pandas.Categorical(values if column.is_text else _narrow_to_integers(values))
    if column.type is ColumnType.INTEGER:
        return _narrow_to_integers(values)
    if column.type is ColumnType.BOOLEAN:
        is_null = pandas.isna(values)
        booleans = values.astype(bool)
        return np.where(is_null, np.nan, booleans.astype(object)) if is_null.any() else booleans
    return values.astype(np.float64) if column.type is ColumnType.FLOAT else values


def _narrow_to_integers(values: Array) -> Array:
    """Return integers if all values are integral, and otherwise floats."""
    floats = values.astype(np.float64)
    if not (floats == np.trunc(floats)).all():
        return floats
    if (np.abs(floats) < _MAX_INT64).all():
        return values.astype(np.int64)
    exact = [int(value) for value in values.tolist()]
    fits_unsigned = min(exact) >= 0 and max(exact) < 2 * _MAX_INT64
    return np.array(exact, np.uint64 if fits_unsigned else object)


def _to_datetimes(column: Column, texts: Array) -> Any:
    import pandas

    if pandas.isna(texts).all() and column.example:  # only the example shows the time zone
        return pandas.to_datetime([column.example, *texts], format="ISO8601")[1:]
    return pandas.to_datetime(texts, format="ISO8601")


def map_row_groups(
    function: Callable[[Sequence[Array]], Sequence[Array]], columns: Sequence[Column], inputs: Sequence[Array]
) -> list[Array]:
    """Apply a function to each group of rows that get the same dtypes, and return its results in the rows' order.

    A batch mixes the rows of several requests. A null in one of them must not turn the others' integers into floats.

    Args:
        function: Maps some rows of `inputs` to arrays with as many rows.
        columns: The columns whose dtype varies, and matters to the function.
    """
    tables = flatten_inputs(inputs) if columns else ()
    keys = [_find_dtype_keys(column, column.select(tables)) for column in columns]
    varying = [key for key in keys if (key != key[0]).any()]
    if not varying:
        return list(function(inputs))
    _, groups = np.unique(np.stack(varying, axis=1), axis=0, return_inverse=True)
    selections = [np.flatnonzero(groups.ravel() == group) for group in range(groups.max() + 1)]
    results = [function([values[rows] for values in inputs]) for rows in selections]
    order = np.argsort(np.concatenate(selections))
    return [np.concatenate(parts)[order] for parts in zip(*results, strict=True)]


def _find_dtype_keys(column: Column, elements: Array) -> Array:
    """Return a number for each row, which is equal for rows that get the same dtype."""
    if column.type is not ColumnType.TIMESTAMP:
        is_null: Array = elements == b"" if column.is_text else np.isnan(elements)
        return is_null
    matches = [_UTC_OFFSET.search(element.decode() or column.example) for element in elements.tolist()]
    return np.unique([match[1] if match else "" for match in matches], return_inverse=True)[1]


def name_columns(columns: Sequence[ColumnSignature]) -> tuple[str, ...]:
    """Return the names that `make_example_inputs` gives the columns."""
    return tuple(column.name or f"column {i}" for i, column in enumerate(columns))


def make_example_inputs(columns: Sequence[ColumnSignature], numbers: Array) -> tuple[list[TensorSpec], list[Array]]:
    """Return the inputs that a manifest would have for a model's columns, and rows of their examples.

    Args:
        numbers: The values of the numeric columns that have no examples, of shape (rows, columns).
    """
    names = name_columns(columns)
    specs = []
    arrays = []
    for datatype in (Datatype.FP64, Datatype.BYTES):
        own = [i for i, column in enumerate(columns) if _is_spelled(column) is (datatype is Datatype.BYTES)]
        if not own:
            continue
        fields: dict[str, Any] = {
            "columns": tuple(names[i] for i in own),
            "column_types": tuple(columns[i].type or ColumnType.FLOAT for i in own),
        }
        # Not validated: a model may use names that are too long for a manifest.
        specs.append(TensorSpec.model_construct(name=datatype, datatype=datatype, shape=(len(own),), **fields))
        arrays.append(np.stack([_make_elements(columns[i], numbers[:, i]) for i in own], axis=1))
    return specs, arrays


def _is_spelled(column: ColumnSignature) -> bool:
    return column.is_text or column.type is ColumnType.INTEGER  # FP64 may round integers


def _make_elements(column: ColumnSignature, numbers: Array) -> Array:
    if _is_spelled(column):
        examples = column.examples or DEFAULT_EXAMPLES[column.type or ColumnType.STRING]
        return np.resize(np.array([example.encode() for example in examples]), len(numbers))
    if column.examples:
        return np.resize(np.array([float(example or "nan") for example in column.examples]), len(numbers))
    is_float = column.type in (None, ColumnType.FLOAT) and column.use is not FeatureUse.HASHED
    return numbers.astype(np.float64) if is_float else (numbers > 0).astype(np.float64)
