"""Lets scikit-learn's categorical encoders read all text columns of a DataFrame at once.

The library selects and validates each column by itself, which takes longer than encoding a small batch. That
validation neither changes nor rejects a column of objects. The encoding itself stays the library's.
"""

from __future__ import annotations

import copy
from functools import partial
from typing import Any

_TEXT_DTYPES = ("object", "str")


def copy_with_block_reader(encoder: Any) -> Any:
    """Return a copy of a OneHotEncoder or an OrdinalEncoder, which shares its categories."""
    replacement = copy.copy(encoder)
    replacement._check_X = partial(_split_columns, encoder)
    return replacement


def _split_columns(encoder: Any, table: Any, **checks: Any) -> Any:
    """Return the columns, the number of rows and the number of columns."""
    # The name of this option differs between the library's versions.
    accepts_nulls = list(checks.values()) == ["allow-nan"]
    if not accepts_nulls or not _has_only_texts(table):
        return encoder._check_X(table, **checks)
    return list(table.to_numpy(object).T), *table.shape


def _has_only_texts(table: Any) -> bool:
    import pandas

    if not isinstance(table, pandas.DataFrame) or table.empty:
        return False
    return all(dtype.name in _TEXT_DTYPES for dtype in set(table.dtypes))
