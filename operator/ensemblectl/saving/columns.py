"""Records the dtypes of columns and arrays, which the server restores, and assigns them to tensors."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timezone
from typing import Any, Literal

import numpy as np
import pandas

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.tables.frame_columns import NUMBERS_SUFFIX, Column
from ensemblectl.authoring.column_types import ColumnTypeError, find_type_of_dtype, infer_type_of_values
from ensemblectl.authoring.columns import TypedColumn, declare_columns
from ensemblectl.saving.errors import SaveError

SPELLED_SUFFIX = "values"
"""Ends the name of a tensor with dates, timestamps and large integers."""
SPELLED_BYTES = 64

_Null = Literal["None", "NaN", "NA", "NaT"]
_LARGE_INTEGER = 2**40
"""A column with such a value holds identifiers, which FP64 may round."""
_DATATYPES = {np.dtype(each.numpy): each for each in Datatype if each not in (Datatype.BYTES, Datatype.BF16)}


def identify_null(value: object) -> _Null | None:
    """Return which object for a missing value this is, or None for any other value."""
    if value is None:
        return "None"
    if value is pandas.NA or value is pandas.NaT:
        return "NA" if value is pandas.NA else "NaT"
    return "NaN" if isinstance(value, float | np.floating) and math.isnan(value) else None


def describe_column(place: str, name: object, values: Sequence[Any], dtype: Any, default_null: _Null) -> Column:
    """Return a column whose `tensor` is only the suffix of its kind; see `assign_tensors`.

    Raises:
        SaveError: The name or the values cannot be sent.
    """
    if not isinstance(name, str | int | np.integer):
        raise SaveError(f"{place}: got the column {name!r}, expected a string as its name")
    categories = dtype.categories.tolist() if isinstance(dtype, pandas.CategoricalDtype) else None
    present = [value for value in values if identify_null(value) is None]
    column_type = _infer_type(f"{place}: column '{name}'", [*present, *(categories or ())], dtype)
    if categories is not None and column_type in (ColumnType.DATE, ColumnType.TIMESTAMP):
        raise SaveError(f"{place}: column '{name}' has dates as categories; convert them with `astype(str)`")
    if isinstance(dtype, pandas.DatetimeTZDtype):
        dtype = _name_time_zone(f"{place}: column '{name}'", dtype)
    is_timestamp = dtype.kind == "M" and all(isinstance(value, pandas.Timestamp) for value in present)
    return Column(
        name=name if isinstance(name, str) else int(name),
        type=column_type,
        tensor=_choose_suffix(column_type, present),
        position=0,
        dtype=str(dtype),
        null=next(filter(None, map(identify_null, values)), "NaT" if is_timestamp else default_null),
        is_pandas_timestamp=is_timestamp,
        categories=categories,
        is_ordered=categories is not None and bool(dtype.ordered),
    )


def _name_time_zone(place: str, dtype: Any) -> Any:
    """Return a dtype that the server can restore from its name, which not every class of time zone allows."""
    with suppress(TypeError):
        return pandas.api.types.pandas_dtype(str(dtype))
    offset = dtype.tz.utcoffset(None)
    if offset is None:
        raise SaveError(f"{place}: its time zone has no IANA name; set one, as in `.dt.tz_convert('Europe/Paris')`")
    return pandas.DatetimeTZDtype(dtype.unit, timezone(offset))


def _choose_suffix(column_type: ColumnType, values: Sequence[Any]) -> str:
    if column_type is ColumnType.TEXT:
        return "texts"
    is_large = column_type is ColumnType.INTEGER and any(abs(int(value)) >= _LARGE_INTEGER for value in values)
    return SPELLED_SUFFIX if column_type.needs_text or is_large else NUMBERS_SUFFIX


def _infer_type(place: str, values: Iterable[Any], dtype: Any) -> ColumnType:
    try:
        # The user's code can distinguish the empty string from null, so strings are Text.
        column_type = infer_type_of_values(values, ColumnType.TEXT)
    except ColumnTypeError as error:
        raise SaveError(f"{place} {error}") from None
    return column_type or find_type_of_dtype(dtype) or ColumnType.TEXT


def assign_tensors(columns: Iterable[Column], name_tensor: Callable[[Column], str]) -> tuple[Column, ...]:
    """Return the columns with the names of their tensors, and their positions in them."""
    widths: dict[str, int] = {}
    assigned = []
    for column in columns:
        tensor = name_tensor(column)
        position = widths.get(tensor, 0)
        widths[tensor] = position + 1
        assigned.append(column.model_copy(update={"tensor": tensor, "position": position}))
    return tuple(assigned)


def to_typed_column(column: Column) -> TypedColumn:
    """Return what a manifest needs to know about a column, apart from the facts that only its values show."""
    return TypedColumn(str(column.name), column.type, is_text=not column.tensor.endswith(NUMBERS_SUFFIX))


def declare_table(name: str, columns: Sequence[TypedColumn], max_text_bytes: int) -> dict[str, Any]:
    """Return the fields of the tensor that holds these columns."""
    fields = {"name": name, "datatype": Datatype.FP64, "shape": (len(columns),), **declare_columns(columns)}
    if columns[0].is_text:
        fields["datatype"] = Datatype.BYTES
        fields["maxBytes"] = SPELLED_BYTES if name.endswith(SPELLED_SUFFIX) else max_text_bytes
    return fields


def declare_infinity(arrays: Iterable[np.ndarray[Any, Any]]) -> dict[str, Any]:
    """Return the field that lets an input hold infinite values, if plain Python has run on some."""
    has_infinity = any(values.dtype.kind == "f" and np.isinf(values).any() for values in arrays)
    return {"allow_infinity": True} if has_infinity else {}


def find_datatype(place: str, arrays: Sequence[np.ndarray[Any, Any]]) -> tuple[Datatype, str]:
    """Return the datatype and the dtype that hold all these arrays. An empty one may have any dtype.

    Raises:
        SaveError: They hold other objects than numbers or strings.
    """
    filled = [values for values in arrays if values.size] or arrays
    dtype = np.result_type(*{values.dtype for values in filled})
    if dtype.kind == "f" and any(map(_has_large_integers, filled)):
        raise SaveError(f"{place}: got floats, and also integers that a float would round; return only one kind")
    if dtype in _DATATYPES:
        return _DATATYPES[dtype], dtype.name
    if dtype.kind == "O" and all(isinstance(value, str) for values in filled for value in values.flat):
        return Datatype.BYTES, "object"
    remedy = "use a DataFrame for columns of several types, and NaN or an empty string for a missing value"
    raise SaveError(f"{place}: expected an array of only numbers or only strings, got {dtype}; {remedy}")


def _has_large_integers(values: np.ndarray[Any, Any]) -> bool:
    return values.dtype.kind in "iu" and bool((abs(values) >= _LARGE_INTEGER).any())


def merge_shapes(place: str, shapes: Iterable[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the shape with -1 on each axis on which these shapes differ.

    Raises:
        SaveError: They differ in their number of axes.
    """
    distinct = sorted(set(shapes), key=len)
    if len(distinct[0]) != len(distinct[-1]):
        raise SaveError(f"{place}: got the shapes {distinct[0]} and {distinct[-1]}, expected one number of axes")
    return tuple(sizes[0] if len(set(sizes)) == 1 and sizes[0] else -1 for sizes in zip(*distinct, strict=True))
