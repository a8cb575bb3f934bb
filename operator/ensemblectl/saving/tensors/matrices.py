"""Leaves capacity for the features that a retraining adds; see the runtime's `functions.tensors.values`.

The capacities are coarse, so two trainings usually choose the same one. A folder keeps its own while that suffices.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.models.backends.trees.booster_steps import MAX_DENSE_FEATURES
from ensemble_runtime.programs.functions.layout import SPARSE_SUFFIXES, EnsembleLayout, Form, Leaf, Matrix
from ensemble_runtime.programs.functions.structures import find_form, to_array
from ensemblectl.saving.formats.tabular import has_dense_trees, list_features
from ensemblectl.saving.reading.definition import Definition, Kind, LiveModel

_DENSE_CAPACITIES = (64, 256, 1024, 2048, MAX_DENSE_FEATURES)
_DENSE_GROWTH = 1.25
_MIN_VOCABULARY = 1024
"""The least capacity of a sparse matrix that trees read as a dense one. A small vocabulary grows fast."""
_MIN_ENTRIES = 4096
_ENTRY_MARGIN = 4
"""A sparse row may have at least this multiple of the sample's most entries."""
_MIN_ROWS = 8
"""In fewer rows, any column may have only two values."""


def describe_matrix(definition: Definition, function: int, tensor: str, values: Sequence[Any]) -> Leaf | None:
    """Return the layout of a function's sparse or one-hot features, or None for any other result."""
    models = definition.list_models(function)
    form = find_form(values[0])
    has_code = definition.functions[function].selection is None
    needs_exact_width = any(model.is_network or model.preprocess is not None for model in models)
    if form is None or needs_exact_width or not has_code:
        return None
    if not all(_is_similar_matrix(value, values[0]) for value in values):
        return None
    describe = _describe_sparse if form is Form.SPARSE else _describe_dense
    return describe(form, tensor, values, models, definition.earlier_widths)


def _describe_sparse(
    form: Form, tensor: str, values: Sequence[Any], models: Sequence[LiveModel], earlier_widths: Mapping[str, int]
) -> Leaf:
    width = values[0].shape[1]
    capacity = _choose_dense_capacity(width, form, earlier_widths.get(tensor, 0))
    earlier_entries = earlier_widths.get(tensor + SPARSE_SUFFIXES[0], 0)
    is_sparse = bool(earlier_entries) or not capacity or not any(map(has_dense_trees, models))
    if is_sparse:
        capacity = _choose_entry_capacity(values, earlier_entries)
    dtype = np.result_type(*{value.dtype for value in values}).name
    return Leaf(
        form=form, tensor=tensor, dtype=dtype, matrix=Matrix(width=width, capacity=capacity, is_sparse=is_sparse)
    )


def _describe_dense(
    form: Form, tensor: str, values: Sequence[Any], models: Sequence[LiveModel], earlier_widths: Mapping[str, int]
) -> Leaf | None:
    width = np.shape(values[0])[1]
    names = tuple(values[0].columns) if form is Form.FRAME else ()
    capacity = _choose_dense_capacity(width, form, earlier_widths.get(tensor, 0))
    if not capacity or any(model.kind is not Kind.TABULAR for model in models):
        return None
    rows = np.concatenate([value.to_numpy(np.float64) if names else to_array(value) for value in values])
    may_grow = tensor in earlier_widths or _has_indicators(rows)
    if not may_grow or not all(_reads_plain_numbers(model, width, names) for model in models):
        return None
    dtype = "float32" if rows.dtype == np.float32 else "float64"
    return Leaf(form=form, tensor=tensor, dtype=dtype, matrix=Matrix(width=width, capacity=capacity, names=names))


def _is_similar_matrix(value: Any, first: Any) -> bool:
    """Return whether a value is a table of numbers with the type and the columns of the first."""
    form = find_form(value)
    if form is not find_form(first) or form not in (Form.ARRAY, Form.LIST, Form.FRAME, Form.SPARSE):
        return False
    if len(np.shape(value)) != 2 or np.shape(value)[1:] != np.shape(first)[1:]:
        return False
    if form is not Form.FRAME:
        return (value if form is Form.SPARSE else to_array(value)).dtype.kind in "biuf"
    has_numbers = all(isinstance(dtype, np.dtype) and dtype.kind in "biuf" for dtype in value.dtypes)
    return has_numbers and value.columns.equals(first.columns) and set(map(type, value.columns)) <= {str, int}


def _has_indicators(rows: Any) -> bool:
    """Return whether several columns have at most two values, as one-hot columns do even after scaling."""
    is_extreme = (rows == rows.min(axis=0)) | (rows == rows.max(axis=0))
    return len(rows) >= _MIN_ROWS and bool(is_extreme.all(axis=0).sum() >= 2)


def _reads_plain_numbers(model: LiveModel, width: int, names: Sequence[str | int]) -> bool:
    """Return whether a model can take the columns by position, and as floats."""
    features = list_features(model.model)
    if len(features) != width or any(feature.use is not FeatureUse.NUMBER for feature in features):
        return False
    positions = {name: index for index, name in enumerate(names)}
    return all(positions.get(feature.name, index) == index for index, feature in enumerate(features))


def _choose_dense_capacity(width: int, form: Form, earlier: int) -> int:
    """Return 0 if the matrix is too wide."""
    if width <= earlier:
        return earlier
    needed = max(_DENSE_GROWTH * width, _MIN_VOCABULARY if form is Form.SPARSE else 0)
    return next((capacity for capacity in _DENSE_CAPACITIES if capacity >= needed), 0)


def _choose_entry_capacity(values: Sequence[Any], earlier: int) -> int:
    longest = max(int(np.diff(value.tocsr().indptr).max(initial=0)) for value in values)
    needed = min(_ENTRY_MARGIN * longest, values[0].shape[1])
    if earlier >= max(longest, needed // 2, 1):
        return earlier
    return max(_MIN_ENTRIES, 1 << int(needed).bit_length())


def _list_matrices(layout: EnsembleLayout) -> Iterator[tuple[str, Matrix]]:
    for function in layout.functions:
        for leaf in function.arguments.leaves:
            if leaf.matrix is not None:
                yield function.name, leaf.matrix


def describe_entry_limits(layout: EnsembleLayout) -> Iterator[str]:
    """Warn of each sparse matrix whose rows could have more entries than its tensors hold."""
    for function, matrix in _list_matrices(layout):
        if matrix.capacity < matrix.width:
            yield f"function '{function}': a row may have up to {matrix.capacity:,} nonzero features"
