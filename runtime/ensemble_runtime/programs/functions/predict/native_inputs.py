"""Reads the features out of XGBoost's `DMatrix` and CatBoost's `Pool`, so that a member can compute their call.

The user's code builds these objects with the library, which has therefore converted the values and marked the missing
ones. A member only gets what the library holds. An object with anything else that could change the prediction, such as
a base margin or other feature names, is left to the model's own method.
"""

from __future__ import annotations

import ctypes
import sys
from typing import Any

import numpy as np

from ensemble_runtime.programs.transforms.base import Array

_MAX_MISSING_PER_VALUE = 16
_MAX_FREE_MISSING = 4096
"""Beyond these, a dense copy of a sparse matrix would need too much memory."""


def is_xgboost_booster(model: Any) -> bool:
    """Return whether a model is XGBoost's own `Booster`. A subclass may predict differently."""
    owner = type(model)
    return owner.__name__ == "Booster" and owner.__module__ == "xgboost.core"


def unpack_native_input(model: Any, method: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the positional arguments of a call, with an array of shape (rows, features) for a `DMatrix` or a `Pool`.

    Raises:
        TypeError: The model would not treat that array as it treats the argument.
    """
    if not args:
        return args
    if method == "predict" and is_xgboost_booster(model):
        return _read_dmatrix(model, args[0]), *args[1:]
    if type(model).__module__ == "catboost.core" and type(args[0]) is sys.modules["catboost"].Pool:
        return _read_pool(model, args[0]), *args[1:]
    return args


def pack_native_input(model: Any, method: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return arguments that the own method accepts, given those from `unpack_native_input`."""
    if args and method == "predict" and is_xgboost_booster(model):
        return sys.modules["xgboost"].DMatrix(args[0], feature_names=model.feature_names), *args[1:]
    return args


def _read_pool(model: Any, pool: Any) -> Array:
    if pool.get_cat_feature_indices() or pool.get_text_feature_indices() or pool.get_embedding_feature_indices():
        raise TypeError("its Pool has features that are no numbers")
    if pool.is_quantized():
        raise TypeError("its Pool is quantized")
    if pool.get_baseline().size:
        raise TypeError("its Pool has a baseline")
    names = pool.get_feature_names()
    if any(names) and names != model.feature_names_:  # CatBoost then finds its features by their names
        raise TypeError("its Pool has other feature names than the model")
    features: Array = pool.get_features()
    return features


def _read_dmatrix(booster: Any, matrix: Any) -> Array:
    if type(matrix) is not sys.modules["xgboost"].DMatrix:
        raise TypeError(f"got a {type(matrix).__name__}, expected a DMatrix")
    if _has_categories(matrix) or _has_categories(booster):
        raise TypeError("its DMatrix has categorical features")
    if booster.feature_names not in (None, matrix.feature_names):
        raise TypeError("its DMatrix has other feature names than the model")
    if _has_base_margin(matrix):
        raise TypeError("its DMatrix has a base margin")
    return _copy_features(matrix)


def _has_categories(owner: Any) -> bool:
    return "c" in (owner.feature_types or ())


def _has_base_margin(matrix: Any) -> bool:
    length = ctypes.c_uint64()
    values = ctypes.c_void_p()
    _call_xgboost("XGDMatrixGetFloatInfo", matrix.handle, b"base_margin", ctypes.byref(length), ctypes.byref(values))
    return length.value > 0


def _copy_features(matrix: Any) -> Array:
    """Return the features of a DMatrix in FP32, with NaN for the missing ones."""
    rows, columns, count = matrix.num_row(), matrix.num_col(), matrix.num_nonmissing()
    missing = rows * columns - count
    if missing > _MAX_FREE_MISSING + _MAX_MISSING_PER_VALUE * count:
        raise TypeError("its DMatrix is sparse")

    starts = (ctypes.c_int64 * (rows + 1))()
    indices = (ctypes.c_uint32 * count)()
    values = (ctypes.c_float * count)()
    _call_xgboost("XGDMatrixGetDataAsCSR", matrix.handle, b"{}", starts, indices, values)
    row_starts = np.frombuffer(starts, np.int64)
    row_indices = np.arange(rows).repeat(row_starts[1:] - row_starts[:-1])
    features = np.full((rows, columns), np.nan, np.float32)
    features[row_indices, np.frombuffer(indices, np.uint32)] = np.frombuffer(values, np.float32)
    return features


def _call_xgboost(name: str, *arguments: Any) -> None:
    """Call a function of XGBoost's C API. The methods of a DMatrix take several times as long for a single row."""
    library = getattr(sys.modules["xgboost.core"], "_LIB", None)
    function = getattr(library, name, None)
    if function is None or function(*arguments) != 0:
        raise TypeError("this release of XGBoost does not return the content of a DMatrix")
