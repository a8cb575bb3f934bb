"""The stand-in for a DataFrame between the steps of a pipeline, and its conversions."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.base import UnsupportedBatchError

Names = tuple[Hashable, ...]

_INFERS_STRINGS = pandas.Series(["text"]).dtype != object


class _ObjectColumn(np.ndarray[Any, Any]):
    """A column that keeps the dtype `object`. From a plain array, pandas 3 infers `str`, and turns None into NaN."""


class Table:
    """Named columns of equal length, with the default index."""

    def __init__(self, names: Names, values: Array | list[Any]) -> None:
        """`values` is a matrix of shape (rows, columns), or has an array of NumPy or pandas for each column."""
        self.names = names
        self.values = values
        self.frame: Any = None
        """The DataFrame that a library has received. It replaces this table, because a step may have written to it."""

    def __len__(self) -> int:
        return len(self.values[0] if isinstance(self.values, list) else self.values)

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of rows and columns, which meta-estimators read."""
        return len(self), len(self.names)

    @cached_property
    def arrays(self) -> list[Any]:
        """The values of each column."""
        return self.values if isinstance(self.values, list) else list(self.values.T)

    @cached_property
    def dtype_classes(self) -> frozenset[type]:
        """The classes of the columns' dtypes. Unlike a categorical dtype, a class is the same in every batch."""
        blocks = self.values if isinstance(self.values, list) else [self.values]
        return frozenset({type(block.dtype) for block in blocks})

    def copy(self) -> Any:
        """Return the same features for another consumer. Only a DataFrame is ever written to."""
        return Table(self.names, self.values) if self.frame is None else self.frame.copy()

    def select(self, positions: Sequence[int]) -> Table:
        """Return some of the columns."""
        names = tuple(map(self.names.__getitem__, positions))
        if isinstance(self.values, list):
            return Table(names, [self.values[position] for position in positions])
        return Table(names, self.values[:, positions])

    def build_frame(self) -> Any:
        """Return a DataFrame with a copy of the values."""
        labels = _build_labels(self.names)
        if not isinstance(self.values, list) or self.dtype_classes == {np.dtypes.Float64DType}:
            return pandas.DataFrame(self.to_matrix().copy("K"), columns=labels, copy=False)
        arrays = list(map(_to_frame_array, self.values))
        # The public constructor spends most of its time on inferring the dtypes of numbers.
        index = pandas.RangeIndex(len(self))
        return pandas.DataFrame._from_arrays(arrays, labels, index, verify_integrity=False).copy()

    def to_matrix(self) -> Array:
        """Return what `DataFrame.to_numpy` would."""
        if not isinstance(self.values, list):
            return self.values
        if not all(issubclass(dtype_class, np.dtype) for dtype_class in self.dtype_classes):
            return self._convert_extension_arrays()
        kinds = {values.dtype.kind for values in self.values}
        if kinds <= set("iuf") or kinds == {"b"}:
            return np.array(self.values).T
        if kinds <= set("biufO"):
            return np.array(self.values, object).T
        raise UnsupportedBatchError("a column has dates")

    def _convert_extension_arrays(self) -> Array:
        arrays = list(map(to_numpy_column, self.arrays))
        if all(values.dtype == object for values in arrays):
            return np.array(arrays, object).T
        return np.asarray(self.build_frame())


@lru_cache(maxsize=256)
def _build_labels(names: Names) -> Any:
    return pandas.Index(names)


def _to_frame_array(values: Any) -> Any:
    """Return the array that a DataFrame holds for a column."""
    is_numeric = isinstance(values, np.ndarray) and values.dtype.kind in "biuf"
    is_plain_object = values.dtype == object and not _INFERS_STRINGS
    if is_numeric or is_plain_object or isinstance(values, _ObjectColumn):
        return np.asarray(values)
    series = pandas.Series(values, copy=False)
    return series.to_numpy() if series.dtype == object else series.array


def to_numpy_column(values: Any) -> Array:
    """Return a column as scikit-learn reads it.

    Raises:
        UnsupportedBatchError: Its dtype, such as a nullable integer, is converted differently by different steps.
    """
    if isinstance(values.dtype, np.dtype | pandas.CategoricalDtype | pandas.StringDtype):
        return np.asarray(values)
    raise UnsupportedBatchError(f"a column has the dtype {values.dtype}")


def unwrap_series(values: Any) -> Any:
    """Return an array or a Series as a column of a `Table`."""
    return _keep_dtype(values.values) if isinstance(values, pandas.Series) and values.dtype == object else values


def _keep_dtype(values: Any) -> Any:
    return values.view(_ObjectColumn) if values.dtype == object else values


def from_library(features: Any) -> Any:
    """Return a DataFrame as a `Table` if that loses nothing, and any other value as it is."""
    if isinstance(features, Table) and features.frame is not None:
        features = features.frame
    if type(features) is not pandas.DataFrame or features.empty or features.attrs:
        return features
    has_default_index = features.index.identical(pandas.RangeIndex(len(features)))
    if not has_default_index or not features.columns.is_unique:
        return features
    # The public accessors create a Series for each column, which takes longer than all kernels together.
    arrays = list(map(_keep_dtype, features._iter_column_arrays()))
    return Table(tuple(features.columns.tolist()), arrays)


def to_library(features: Any) -> Any:
    """Return a `Table` as its DataFrame, and any other value as it is."""
    if not isinstance(features, Table):
        return features
    if features.frame is None:
        features.frame = features.build_frame()
    return features.frame


def to_matrix(features: Any) -> Array:
    """Return dense features as an array of shape (rows, columns), which the caller must not write to.

    Raises:
        UnsupportedBatchError: They are neither a `Table`, such an array nor a list of rows of numbers, or are empty.
    """
    if isinstance(features, Table):
        return features.to_matrix()
    if type(features) is list:
        features = np.array(features)
        if features.dtype.kind not in "if":  # the library's steps convert other lists differently
            raise UnsupportedBatchError("a list has other values than numbers")
    if type(features) is not np.ndarray or features.ndim != 2 or not len(features):
        raise UnsupportedBatchError("the features are not a dense matrix")
    return features


def to_floats(features: Any) -> Array:
    """Like `to_matrix`, but convert anything other than floats to FP64."""
    matrix = to_matrix(features)
    return matrix if matrix.dtype.kind == "f" else matrix.astype(np.float64)
