"""Records the dtypes of columns and arrays, which the server restores, and assigns them to tensors."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.data.tables.frame_columns import NUMBERS_SUFFIX, Column
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.data.tables.value_types import Null, ValueType
from ensemblectl.data.type_inference import ColumnTypeError, find_type_of_dtype, infer_type_of_values
from ensemblectl.importing.authoring.columns import TypedColumn, declare_columns
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.value_types import describe_values, identify_null, name_time_zone

SPELLED_SUFFIX = "values"
"""Ends the name of a tensor with dates, timestamps and large integers."""
SPELLED_BYTES = 64
JSON_SUFFIX = "json"
"""Ends the name of a tensor with the values that no column type holds."""

LARGE_INTEGER = 2**40
"""A column with such a value holds identifiers, which FP64 may round."""
_DATATYPES = {np.dtype(each.numpy): each for each in Datatype if each not in (Datatype.BYTES, Datatype.BF16)}


def describe_column(
    place: str, name: object, values: Sequence[Any], dtype: Any, default_null: Null, *, may_mix_types: bool = False
) -> Column:
    """Return a column whose `tensor` is only the suffix of its kind; see `assign_tensors`.

    Raises:
        SaveError: The name or the values cannot be sent.
    """
    if not isinstance(name, str | int | np.integer):
        raise SaveError(f"{place}: got the column {name!r}, expected a string as its name")
    categories = dtype.categories.tolist() if isinstance(dtype, pandas.CategoricalDtype) else None
    present = [value for value in values if identify_null(value) is None]
    place = f"{place}: column '{name}'"
    known = [*present, *(categories or ())]
    column_type = _infer_type(place, known, dtype, may_mix_types)
    is_timestamp = _has_pandas_timestamps(present, dtype)
    column = Column(
        name=name if isinstance(name, str) else int(name),
        type=column_type or ColumnType.TEXT,
        tensor=JSON_SUFFIX if column_type is None else _choose_suffix(column_type, present),
        position=0,
        dtype=_name_dtype(place, dtype),
        null=_choose_null(values, dtype, "NaT" if is_timestamp else default_null),
        is_pandas_timestamp=is_timestamp,
        categories=None if column_type is None else categories,
        is_ordered=categories is not None and bool(dtype.ordered),
        arrow_schema=_serialize_arrow_dtype(dtype),
    )
    return _add_value_type(column, describe_values(place, known), categories) if column_type is None else column


def _has_pandas_timestamps(values: Sequence[Any], dtype: Any) -> bool:
    return all(isinstance(value, pandas.Timestamp) for value in values) if values else dtype.kind == "M"


def _choose_null(values: Sequence[Any], dtype: Any, default: Null) -> Null:
    has_nat = dtype.kind == "m" or isinstance(dtype, pandas.PeriodDtype)
    return next(filter(None, map(identify_null, values)), "NaT" if has_nat and default != "None" else default)


def _add_value_type(column: Column, value_type: ValueType, categories: Sequence[Any] | None) -> Column:
    """Return a column whose values and categories are JSON."""
    changes: dict[str, Any] = {"value_type": value_type.model_copy(update={"null": column.null, "keeps_nan": False})}
    if categories is not None:
        changes["categories"] = tuple(str(dump_json(category, allow_nan=True)) for category in categories)
    return column.model_copy(update=changes)


def _name_dtype(place: str, dtype: Any) -> str:
    """Return the name from which the server restores a dtype."""
    if isinstance(dtype, pandas.DatetimeTZDtype):
        return f"datetime64[{dtype.unit}, {name_time_zone(place, dtype.tz)}]"
    if str(dtype) == "string" and not _has_exact_name(dtype):
        return f"string[{dtype.storage}]"
    if isinstance(dtype, pandas.SparseDtype) and not _has_exact_name(dtype):
        return f"Sparse[{dtype.subtype}]"  # another fill value changes only the storage
    return str(dtype)


def _has_exact_name(dtype: Any) -> bool:
    with suppress(TypeError, ValueError, NotImplementedError):
        return bool(pandas.api.types.pandas_dtype(str(dtype)) == dtype)
    return False


def _serialize_arrow_dtype(dtype: Any) -> str | None:
    if not isinstance(dtype, pandas.ArrowDtype) or _has_exact_name(dtype):
        return None
    import pyarrow

    return b64encode(pyarrow.schema([("", dtype.pyarrow_dtype)]).serialize()).decode()


def _choose_suffix(column_type: ColumnType, values: Sequence[Any]) -> str:
    if column_type is ColumnType.TEXT:
        return "texts"
    is_large = column_type is ColumnType.INTEGER and any(abs(int(value)) >= LARGE_INTEGER for value in values)
    return SPELLED_SUFFIX if column_type.needs_text or is_large else NUMBERS_SUFFIX


def _infer_type(place: str, values: Sequence[Any], dtype: Any, may_mix_types: bool) -> ColumnType | None:
    """Return the type of a column, or None if only JSON holds its values."""
    try:
        # The user's code can distinguish the empty string from null, so strings are Text.
        column_type = infer_type_of_values(values, ColumnType.TEXT)
    except ColumnTypeError as error:
        if may_mix_types or len(set(map(type, values))) == 1:
            return None
        raise SaveError(f"{place} {error}") from None
    if isinstance(dtype, pandas.CategoricalDtype) and column_type in (ColumnType.DATE, ColumnType.TIMESTAMP):
        return None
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
    return values.dtype.kind in "iu" and bool((abs(values) >= LARGE_INTEGER).any())


def merge_shapes(place: str, shapes: Iterable[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the shape with -1 on each axis on which these shapes differ.

    Raises:
        SaveError: They differ in their number of axes.
    """
    distinct = sorted(set(shapes), key=len)
    if len(distinct[0]) != len(distinct[-1]):
        raise SaveError(f"{place}: got the shapes {distinct[0]} and {distinct[-1]}, expected one number of axes")
    return tuple(sizes[0] if len(set(sizes)) == 1 and sizes[0] else -1 for sizes in zip(*distinct, strict=True))
