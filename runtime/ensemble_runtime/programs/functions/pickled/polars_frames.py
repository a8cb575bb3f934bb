"""Lets code that is written for Polars run in a pipeline whose tables are those of pandas.

`save` pickles these wrappers around the user's functions, so their names and attributes are stored data. The
conversions do not use `to_pandas` and `from_pandas`, which need pyarrow and change the dtypes of nested columns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from importlib import import_module
from typing import Any

import numpy as np

from ensemble_runtime.data.tables.frames import has_lost_fractions


def is_polars(value: object) -> bool:
    """Return whether a value is a DataFrame or a Series of Polars."""
    return type(value).__module__.startswith("polars.") and type(value).__name__ in ("DataFrame", "Series")


def convert_to_pandas(value: Any, *, keeps_integers: bool = False) -> Any:
    """Return a value with pandas in place of each table of Polars, also within a tuple or a dict.

    Args:
        keeps_integers: Whether integers with a null get a nullable dtype. Otherwise they become floats.
    """
    if type(value) is tuple:
        return tuple(convert_to_pandas(item, keeps_integers=keeps_integers) for item in value)
    if type(value) is dict:
        return {key: convert_to_pandas(item, keeps_integers=keeps_integers) for key, item in value.items()}
    if not is_polars(value):
        return value
    import pandas

    if hasattr(value, "columns"):
        return pandas.DataFrame({series.name: _convert_series(series, keeps_integers) for series in value})
    return _convert_series(value, keeps_integers).rename(value.name)


def _convert_series(series: Any, keeps_integers: bool) -> Any:
    import pandas

    dtype = series.dtype
    kind = type(dtype).__name__
    has_nulls = series.null_count() > 0
    if dtype.is_integer() and has_nulls and keeps_integers:
        return pandas.Series(series.to_list(), dtype=kind)
    if dtype.is_integer() or dtype.is_float() or kind in ("Boolean", "Duration"):
        return pandas.Series(series.to_numpy(), copy=True)
    if kind == "Datetime":
        times = pandas.Series(series.to_numpy(), copy=True)
        return times.dt.tz_localize("UTC").dt.tz_convert(dtype.time_zone) if dtype.time_zone else times
    if kind in ("Enum", "Categorical"):
        categories = dtype.categories.to_list() if kind == "Enum" else None
        return pandas.Series(pandas.Categorical(series.to_list(), categories))
    return pandas.Series(np.fromiter(series.to_list(), object), dtype=object)


class PolarsSchema:
    """The dtypes of a Polars DataFrame."""

    def __init__(self, dtypes: Mapping[str, Any], nan_columns: Collection[str]) -> None:
        """In `nan_columns`, a missing value is NaN. In the others it is null."""
        self.dtypes = dict(dtypes)
        self.nan_columns = tuple(nan_columns)

    def restore_frame(self, frame: Any) -> Any:
        """Return a DataFrame of pandas as one of Polars.

        Raises:
            ValueError: A value does not fit the dtype of its column.
        """
        polars = import_module("polars")
        columns = []
        for name, dtype in self.dtypes.items():
            try:
                columns.append(self._restore_series(name, frame[name]))
            except (TypeError, OverflowError, polars.exceptions.PolarsError) as error:
                raise ValueError(f"column '{name}': expected values of the dtype {dtype}") from error
        return polars.DataFrame(columns)

    def _restore_series(self, name: str, series: Any) -> Any:
        polars = import_module("polars")
        dtype = self.dtypes[name]
        if dtype.is_float():
            return polars.Series(name, series.to_numpy(float), nan_to_null=name not in self.nan_columns).cast(dtype)
        if series.dtype.kind in "Mm":  # Python's objects have no nanoseconds
            return polars.Series(name, series.values).cast(dtype)
        values = []
        for value, is_null in zip(series.tolist(), series.isna().tolist(), strict=True):
            values.append(None if is_null else value)
        if dtype.is_integer() and series.dtype.kind == "f":
            floats = polars.Series(name, values, polars.Float64)
            return floats.cast(dtype) if (floats % 1 == 0).all() else floats
        restored = polars.Series(name, values, dtype)
        if dtype.is_nested() and has_lost_fractions(values, restored.to_list()):
            raise TypeError(name)
        return restored


class PolarsFunction:
    """A function that may return tables of Polars. With a schema, its last argument is one."""

    def __init__(self, function: Callable[..., Any], schema: PolarsSchema | None, *, is_final: bool = False) -> None:
        """The result of a function that `is_final` goes to clients, and not to a model."""
        self.__name__ = getattr(function, "__name__", type(function).__name__)
        self.function = function
        self.schema = schema
        self.is_final = is_final

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        *others, records = arguments
        if self.schema is not None:
            records = self.schema.restore_frame(records)
        return convert_to_pandas(self.function(*others, records, **keywords), keeps_integers=self.is_final)
