"""The calls on which a converted member is known to equal the user's model. Pure.

`save` has compared the two only on its sample. They differ where a library gives a value a meaning of its own, such as
NaN, an index beyond a table, or a category that it has not seen. Such a call runs on the user's model, which then
returns its own result or raises its own exception.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.models.backends.value_ranges import MAX_NETWORK_VALUE, MAX_TABULAR_VALUE, is_bounded
from ensemble_runtime.programs.functions.layout import EnsembleLayout, Form, MemberLayout
from ensemble_runtime.programs.transforms.base import Tensors


class Domain:
    """The domain of one member."""

    def __init__(self, member: MemberLayout, *, is_tabular: bool) -> None:
        self._tensors = member.arguments.tensors
        self._is_tabular = is_tabular
        self._allows_nan = is_tabular and all(leaf.form is not Form.SPARSE for leaf in member.arguments.leaves)
        """It is a missing value in a table, but scikit-learn rejects it in a sparse matrix."""
        self._limit = MAX_TABULAR_VALUE if is_tabular else MAX_NETWORK_VALUE
        self._index_ranges = []
        for name, ranges in member.index_ranges.items():
            lowest, highest = np.array(ranges).T
            self._index_ranges.append((name, lowest, highest))
        self._categories = [
            (position, frozenset(_add_types(known))) for position, known in member.known_categories.items()
        ]

    def contains(self, rows: Tensors, get_argument: Callable[[], Any]) -> bool:
        """Return whether a call is in the domain, given its rows and a function that returns its first argument."""
        return self._contains_rows(rows) and (not self._categories or self._contains_frame(get_argument()))

    def _contains_rows(self, rows: Tensors) -> bool:
        for name in self._tensors:
            values = rows[name]
            if not is_bounded(values, self._limit, allows_nan=self._allows_nan):
                return False
            if not self._is_tabular and 0 in values.shape[1:]:  # the mean of no values is NaN only in torch
                return False
        for name, lowest, highest in self._index_ranges:
            if np.count_nonzero((rows[name] < lowest) | (rows[name] >= highest + 1)):
                return False
        return True

    def _contains_frame(self, frame: Any) -> bool:
        """Return whether the model knows all categories in the dtypes of a DataFrame, which its rows do not show."""
        if not hasattr(frame, "columns"):
            return True
        dtypes = frame.dtypes.tolist()
        for position, known in self._categories:
            categories = dtypes[position].categories.tolist() if hasattr(dtypes[position], "categories") else []
            # XGBoost also rejects a column without any category, and 1.0 in place of 1.
            if not categories or not known.issuperset(_add_types(categories)):
                return False
        return True


def _add_types(values: Sequence[Any]) -> Iterator[tuple[type, Any]]:
    return zip(map(type, values), values, strict=True)


def declare_domains(layout: EnsembleLayout, ensemble: Transformable) -> dict[str, Domain]:
    """Return the domain of each member that has one. A Python member runs the user's own code."""
    formats = {member.name: member.model.format for member in ensemble.members}
    domains = {}
    for member in layout.members:
        file_format = formats.get(member.member)
        if file_format not in (None, ModelFormat.PYTHON):
            domains[member.member] = Domain(member, is_tabular=format_info(file_format).is_tabular)
    return domains
