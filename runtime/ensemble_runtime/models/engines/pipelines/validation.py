"""Runs scikit-learn's own predictions without their validation, which takes most of their time for a few rows.

The library's modules call `validate_data` and `check_is_fitted` by their global names. Those names get wrappers that
return early for a marked copy of an estimator, if its input is plainly valid. Every other call reaches the library's
function, so no arithmetic is imitated, and every error is the library's.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import numpy as np
from scipy import sparse

_MARK = "_skips_validation"
_KNOWN_OPTIONS = frozenset(
    ("accept_large_sparse", "accept_sparse", "allow_nd", "dtype", "ensure_2d", "ensure_all_finite", "order", "reset")
)
_DTYPES = frozenset(map(np.dtype, (np.float32, np.float64, np.int32, np.int64)))
_LARGEST_VALUE = 1e30
"""Below it, the conversion to FP32 stays finite."""


def skip_validation(copy: Any, estimator: Any) -> None:
    """Mark an engine's own copy of a fitted estimator."""
    setattr(copy, _MARK, True)
    if hasattr(estimator, "__sklearn_tags__"):  # the library derives them again for each batch
        copy.__sklearn_tags__ = cache(estimator.__sklearn_tags__)
    for owner in type(copy).__mro__:
        if owner.__module__.startswith("sklearn."):
            _wrap_functions(owner.__module__)


@cache
def _wrap_functions(module: str) -> None:
    namespace = vars(sys.modules[module])
    for name, wrapper in (("check_is_fitted", _check_is_fitted), ("validate_data", _validate_data)):
        if name in namespace:
            namespace[name] = partial(wrapper, namespace[name])


def _is_marked(estimator: Any) -> bool:
    return _MARK in getattr(estimator, "__dict__", ())


def _check_is_fitted(check: Callable[..., None], /, estimator: Any, *args: Any, **options: Any) -> None:
    if not _is_marked(estimator):
        check(estimator, *args, **options)


def _validate_data(validate: Callable[..., Any], estimator: Any, /, *args: Any, **options: Any) -> Any:
    is_plain_call = len(args) == 1 and options.get("reset") is False and options.keys() <= _KNOWN_OPTIONS
    if not (is_plain_call and _is_marked(estimator) and _is_valid(estimator, args[0], options)):
        return validate(estimator, *args, **options)
    (features,) = args
    dtype = _choose_dtype(features.dtype, options.get("dtype"))
    if type(features) is np.ndarray:
        return np.asarray(features, dtype, order=options.get("order"))
    return features if features.dtype == dtype else features.astype(dtype)


def _is_valid(estimator: Any, features: Any, options: dict[str, Any]) -> bool:
    """Return whether the features are a matrix of ordinary numbers, in the width and a format that a step takes."""
    if type(features) is np.ndarray:
        values = features
    elif sparse.issparse(features) and features.format == "csr" and features.indices.dtype == np.int32:
        formats = options.get("accept_sparse") or ()
        if formats is not True and "csr" not in formats:
            return False
        values = features.data
    else:
        return False
    attributes = vars(estimator)
    has_width = features.shape[1:] == (attributes.get("n_features_in_"),) and "feature_names_in_" not in attributes
    if not has_width or not features.shape[0] or values.dtype not in _DTYPES:
        return False
    return bool(np.abs(values).max(initial=0) < _LARGEST_VALUE)  # false for NaN


def _choose_dtype(given: np.dtype[Any], accepted: Any) -> Any:
    if accepted is None or (isinstance(accepted, str) and accepted == "numeric"):
        return given
    if isinstance(accepted, list | tuple):
        return given if given in accepted else accepted[0]
    return accepted
