"""Describes the columns of a DataFrame, and where tensors hold them. `frames` converts their values."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.base import optional
from ensemble_runtime.data.tables.column_values import NULL_TEXT, Array
from ensemble_runtime.data.tables.value_types import Null, ValueType
from ensemble_runtime.errors import ModelInvalidError

NUMBERS_SUFFIX = "numbers"
"""Ends the name of each tensor of `save` that holds its columns as FP64. The others spell them as text."""
INTEGER_DTYPES = frozenset(("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"))

_NUMBER_TYPES = (ColumnType.FLOAT, ColumnType.INTEGER, ColumnType.BOOLEAN)
_NULL_TEXT_ELEMENT = NULL_TEXT.encode()


class FrameColumn(BaseModel):
    """A column of scalars. Its two subclasses differ in how they find their tensor."""

    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_inf_nan="constants")

    name: str | int
    type: ColumnType | None
    """None if its input has no `columnTypes`."""
    position: int
    """Its place along the last axis of its tensor."""
    dtype: str = ""
    """Its dtype in the user's DataFrame. If that is unknown, it gets the dtype that `pandas.read_csv` would choose."""
    null: Null = "NaN"
    is_pandas_timestamp: bool = False
    categories: tuple[bool | int | float | str | None, ...] | None = None
    """For the dtype `category`; None if pandas derives them from the values."""
    is_ordered: bool = False
    extends_categories: bool = False
    """Whether another value becomes a further category. Otherwise it is null."""
    example: str = Field(default="", exclude=True)
    """Without `dtype`, a value that shows the time zone of missing timestamps."""
    value_type: ValueType | None = optional("For a Text column whose texts and `categories` are JSON: their types.")
    arrow_schema: str | None = optional("For an Arrow dtype that pandas cannot parse: a schema with it, in base64.")

    @property
    def null_element(self) -> bytes:
        """The spelling of null, if the column is in a BYTES tensor."""
        return _NULL_TEXT_ELEMENT if self.type is ColumnType.TEXT else b""

    @property
    def has_files(self) -> bool:
        """Whether its values are optional files, or hold some."""
        return self.value_type is not None and self.value_type.has_files

    @property
    def has_varying_dtype(self) -> bool:
        """Whether some values change the dtype of the whole column: a null, a UTC offset or a new category."""
        if not self.dtype:
            return self.type in (ColumnType.INTEGER, ColumnType.BOOLEAN, ColumnType.TIMESTAMP)
        return self.dtype in INTEGER_DTYPES or self.dtype == "bool" or self.extends_categories

    def select(self, tensors: Any) -> Array:
        """Return the column's elements among tensors of shape (rows, columns)."""
        raise NotImplementedError


class Column(FrameColumn):
    """A column of a record or of a function's result, whose tensors are in a mapping. `save` stores it as JSON."""

    type: ColumnType
    tensor: str

    def select(self, tensors: Mapping[str, Array]) -> Array:
        """See `FrameColumn.select`."""
        return tensors[self.tensor][:, self.position]


class InputColumn(FrameColumn):
    """A column of a manifest's inputs, whose tensors are in a list."""

    name: str
    """Empty if the input does not name its columns."""
    input: int
    datatype: Datatype

    @property
    def is_text(self) -> bool:
        """Whether the column is in a BYTES input."""
        return self.datatype is Datatype.BYTES

    @property
    def holds_strings(self) -> bool:
        """Whether the values are strings, and not numbers or Booleans that a BYTES input spells."""
        return self.is_text and self.type not in _NUMBER_TYPES

    def select(self, tensors: Sequence[Array]) -> Array:
        """Return the column's elements, given the result of `flatten_inputs`."""
        return tensors[self.input][:, self.position]


def list_columns(inputs: Sequence[TensorSpec]) -> list[InputColumn]:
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
        for position, name in enumerate(names):
            column = InputColumn(
                name=name,
                type=types[position],
                input=index,
                position=position,
                datatype=spec.datatype,
                example=examples[position],
            )
            columns.append(column)
    return columns


def flatten_inputs(inputs: Sequence[Array]) -> list[Array]:
    """Return each input with the shape (rows, columns)."""
    return [values.reshape(len(values), -1) for values in inputs]


def group_by_tensor(columns: Sequence[Column]) -> dict[str, list[Column]]:
    """Return the columns of each tensor, in order."""
    groups: dict[str, list[Column]] = {}
    for column in columns:
        groups.setdefault(column.tensor, []).append(column)
    return groups
