"""Derives the layout and the input tensors of the members from what the preprocessing functions have returned."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.member import MAX_PADDED_TEXT_BYTES
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.frame_columns import Column, group_by_tensor
from ensemble_runtime.data.tables.frames import list_categories
from ensemble_runtime.models.backends.real_rows import stretch_axes
from ensemble_runtime.programs.functions.layout import Form, Leaf, Value
from ensemble_runtime.programs.functions.structures import find_form, list_leaf_paths, to_array
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.importing.authoring.columns import EXAMPLE_ROWS, TypedColumn, choose_max_bytes
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.formats.tabular import list_category_columns
from ensemblectl.saving.reading.columns import (
    assign_tensors,
    declare_infinity,
    declare_table,
    describe_column,
    find_datatype,
    merge_shapes,
    to_typed_column,
)
from ensemblectl.saving.reading.definition import Definition, Kind, LiveModel, make_unique
from ensemblectl.saving.running.plain import Flat, is_table
from ensemblectl.saving.tensors.matrices import describe_matrix
from ensemblectl.saving.tensors.row_sizes import VariableAxes

_CATEGORIES_SUFFIX = "categories"
"""Ends the name of a tensor with short texts. Every row reserves the limit of each text, so they are kept apart."""
_MIN_LENGTHS = {1: 1024, 2: 512}
"""The least limit of a row's variable axes, by their number. Every row reserves the memory for it."""
_MIN_VOLUME_LENGTH = 128
_MIN_SERIALIZED_BYTES = 2**18
_LARGE_SERIALIZED_BYTES = 2**24
_MAX_LENGTH = 2**24
"""The most that a manifest allows."""
_EXACT_INTEGERS = 2**53
_MAX_EXAMPLE_WIDTH = 1024
_EXAMPLE_CHARACTERS = 64


def name_leaves(flat: Flat, default: str) -> list[str]:
    """Return a name for each leaf that is valid for a tensor, from the keys that lead to it."""
    names: list[str] = []
    for path in list_leaf_paths(flat.structure):
        name = re.sub(r"[^A-Za-z0-9_.-]", "_", ".".join(path))[:48]
        names.append(make_unique(name if name[:1].isalpha() else default + name, names))
    return names


def describe_arguments(definition: Definition, function: int, results: Sequence[Flat]) -> Value:
    """Return the layout of a function's results.

    Raises:
        SaveError: They differ in their structure, or hold values that cannot travel to a member.
    """
    own_name = definition.functions[function].name
    place = f"function '{own_name}'"
    if any(flat.structure != results[0].structure for flat in results):
        raise SaveError(f"{place}: its keys or its scalars differ between records; return a scalar as `np.array([x])`")
    prefix = f"{own_name}." if len(definition.functions) > 1 else ""
    leaves = []
    for index, name in enumerate(name_leaves(results[0], "input")):
        values = [flat.leaves[index] for flat in results]
        form = find_form(values[0])
        assert form is not None
        matrix = describe_matrix(definition, function, prefix + name, values)
        if matrix is not None:
            leaves.append(matrix)
        elif is_table(values[0]):
            stem = prefix if len(results[0].leaves) == 1 else f"{prefix}{name}."
            leaves.append(Leaf(form=form, columns=_describe_table(place, stem, values, definition, function)))
        else:
            arrays = list(map(to_array, values))
            merge_shapes(place, map(np.shape, arrays))
            if not all(each.size for each in arrays):
                raise SaveError(f"{place}: got an empty array, expected at least one value in each row")
            _, dtype = find_datatype(place, arrays)
            if _can_widen_integers(arrays, definition, function):
                dtype = "float64"
            leaves.append(Leaf(form=form, tensor=prefix + name, dtype=dtype))
    return Value(structure=results[0].structure, leaves=tuple(leaves))


def _can_widen_integers(arrays: Sequence[Array], definition: Definition, function: int) -> bool:
    """Return whether all members read these integers as floats. `max(0, x)` may be a float for the next record."""
    is_computed = definition.functions[function].selection is None
    if not is_computed or not all(map(_reads_floats, definition.list_models(function))):
        return False
    return all(values.dtype == np.int64 and abs(values).max() < _EXACT_INTEGERS for values in arrays)


def _reads_floats(model: LiveModel) -> bool:
    """CatBoost, and the steps within other estimators, may treat integers as categories."""
    library = type(model.original).__module__.partition(".")[0]
    if model.kind is not Kind.TABULAR or library != "sklearn":
        return library in ("lightgbm", "xgboost")
    return not any(hasattr(parameter, "fit") for parameter in model.original.get_params().values())


def _describe_table(
    place: str, stem: str, tables: Sequence[Any], definition: Definition, function: int
) -> tuple[Column, ...]:
    is_series = find_form(tables[0]) is Form.SERIES
    frames = [table.to_frame(tables[0].name or "value") for table in tables] if is_series else tables
    names = list(frames[0].columns)
    if not frames[0].columns.is_unique or any(list(frame.columns) != names for frame in frames):
        raise SaveError(f"{place}: expected the same distinct columns for every record; `reindex(columns=...)` helps")
    columns = _describe_columns(place, frames)
    free_texts = _find_free_texts(columns, definition.list_models(function))

    def name_tensor(column: Column) -> str:
        is_category = column.type is ColumnType.TEXT and column.name not in free_texts
        return stem + (_CATEGORIES_SUFFIX if is_category else column.tensor)

    return assign_tensors(columns, name_tensor)


def _describe_columns(place: str, frames: Sequence[Any]) -> list[Column]:
    values = np.concatenate([frame.to_numpy(object) for frame in frames])
    dtypes = [frame.dtypes.tolist() for frame in frames]
    columns = []
    for position, name in enumerate(frames[0].columns):
        own_dtypes = [own[position] for own in dtypes]
        column = describe_column(place, name, values[:, position].tolist(), own_dtypes[0], "NaN")
        if column.categories is not None:
            is_constant = all(_list_categories(dtype) == tuple(list_categories(column)) for dtype in own_dtypes)
            changes = {"extends_categories": True} if is_constant else {"categories": None}
            column = column.model_copy(update=changes)
        columns.append(column)
    return columns


def _find_free_texts(columns: Sequence[Column], models: Sequence[LiveModel]) -> set[str | int]:
    """Return the columns of strings that some member may read as more than a category."""
    texts = {column.name for column in columns if column.type is ColumnType.TEXT and column.dtype != "category"}
    if not texts or not all(model.is_bare_estimator for model in models):
        return texts
    free_texts: set[str | int] = set()
    for model in models:
        free_texts |= texts - list_category_columns(model.model)
    return free_texts


def _list_categories(dtype: Any) -> tuple[Any, ...] | None:
    return tuple(dtype.categories) if isinstance(dtype, pandas.CategoricalDtype) else None


def declare_arguments(
    layout: Value, rows: Sequence[Tensors], *, float_dtype: str | None, needs_examples: bool
) -> list[TensorSpec]:
    """Return the inputs that hold a function's results, without the limits of their variable axes.

    Args:
        rows: The tensors of each run.
        float_dtype: The dtype to which all its members convert floats, if there is one.
        needs_examples: Whether its members may hold fitted encoders, which must also load without the samples file.
    """
    specs: list[TensorSpec] = []
    for leaf in layout.leaves:
        if leaf.matrix is not None:
            specs += _declare_matrix(leaf, leaf.matrix.capacity, rows)
        else:
            specs += _declare_leaf(leaf, rows, float_dtype, needs_examples)
    return specs


def _declare_leaf(
    leaf: Leaf, rows: Sequence[Tensors], float_dtype: str | None, needs_examples: bool
) -> list[TensorSpec]:
    specs = []
    tables = group_by_tensor(leaf.columns)
    for name in leaf.tensors:
        arrays = [tensors[name] for tensors in rows]
        if leaf.columns:
            columns = [_measure_column(column, arrays) for column in tables[name]]
            fields = declare_table(name, columns, choose_max_bytes(columns))
        else:
            is_converted = float_dtype is not None and np.dtype(leaf.dtype).kind == "f"
            datatype, _ = find_datatype(name, [np.zeros(0, float_dtype if is_converted else leaf.dtype)])
            fields = {"name": name, "datatype": datatype}
            fields |= {"max_bytes": MAX_PADDED_TEXT_BYTES} if datatype is Datatype.BYTES else {}
        fields["shape"] = merge_shapes(f"'{name}'", (values.shape[1:] for values in arrays))
        is_small = -1 not in fields["shape"] and math.prod(fields["shape"]) <= _MAX_EXAMPLE_WIDTH
        has_categories = bool(leaf.columns) and not fields["datatype"].fractions
        if is_small and (needs_examples or has_categories):
            fields["examples"] = _choose_examples(arrays, fields["datatype"])
        specs.append(TensorSpec(**fields, **declare_infinity(arrays)))
    return specs


def _declare_matrix(leaf: Leaf, capacity: int, rows: Sequence[Tensors]) -> Iterator[TensorSpec]:
    *indices, name = leaf.tensors
    fields: dict[str, Any] = {"shape": (capacity,), "spare_columns": True}
    if indices:
        yield TensorSpec(name=indices[0], datatype=Datatype.INT32, **fields)
    datatype, _ = find_datatype(name, [np.zeros(0, leaf.dtype)])
    yield TensorSpec(name=name, datatype=datatype, **fields, **declare_infinity([tensors[name] for tensors in rows]))


def declare_serialized(name: str, arrays: Sequence[Array]) -> TensorSpec:
    """Return one tensor of a serialized value, given its row in each run."""
    largest = max(values.nbytes for values in arrays)
    # Every row reserves the limit, so a large value gets a smaller margin.
    limit = max(_MIN_SERIALIZED_BYTES, min(16 * largest, _LARGE_SERIALIZED_BYTES), 2 * largest)
    *outer, _, width = arrays[0].shape[1:]
    length = min(round_up(limit) // (width * arrays[0].itemsize), _MAX_LENGTH)
    datatype, _ = find_datatype(name, arrays)
    return TensorSpec(name=name, datatype=datatype, shape=(*outer, -1, width), max_length=length)


def _measure_column(column: Column, arrays: Sequence[Array]) -> TypedColumn:
    """Return a column with the length of its strings. `arrays` are the values of its tensor in each run."""
    typed = to_typed_column(column)
    if column.type is not ColumnType.TEXT:
        return typed
    if not column.tensor.endswith(_CATEGORIES_SUFFIX):
        return replace(typed, is_free_text=True)
    strings = set(map(str, column.categories or ()))
    for values in arrays:
        strings.update(values[..., column.position].flat)
    longest = max(len(string.encode()) for string in strings)
    return replace(typed, longest=round_up(2 * longest))  # the sample may lack the longest category


def _choose_examples(arrays: Sequence[Array], datatype: Datatype) -> tuple[str, ...]:
    """Return a few rows of the sample, in which other values of their column replace the missing ones."""
    table = np.concatenate([values.reshape(len(values), -1) for values in arrays[:64]])
    columns = []
    for values in table.T.tolist():
        present = [value for value in values if value == value and value not in (NULL_TEXT, math.inf, -math.inf)]
        distinct = list(dict.fromkeys(present))[:EXAMPLE_ROWS]
        if datatype is Datatype.BYTES:
            spelled = [text[:_EXAMPLE_CHARACTERS] for text in distinct]
        else:
            spelled = [repr(float(value)) if datatype.fractions else str(int(value)) for value in distinct]
        columns.append(((spelled or [""]) * EXAMPLE_ROWS)[:EXAMPLE_ROWS])
    return tuple(value for row in zip(*columns, strict=True) for value in row)


def measure_length(specs: Sequence[TensorSpec], tensors: Mapping[str, Array]) -> int:
    """Return the largest size of the variable axes of some tensors, or 0 if there are none."""
    lengths = [0]
    for spec in specs:
        sizes = zip(tensors[spec.name].shape[1:], spec.shape, strict=True)
        lengths += [size for size, declared in sizes if declared == -1]
    return max(lengths)


def choose_length_limit(specs: Sequence[TensorSpec], rows: Sequence[Tensors], sample_runs: int) -> int:
    """Return a limit for the variable axes beyond the sample's longest row. Later `rows` are those of probes."""
    lengths = [measure_length(specs, tensors) for tensors in rows]
    longest = max(lengths[:sample_runs])
    axes = max(spec.shape.count(-1) for spec in specs)
    margin = 4 if axes == 1 else 2
    limit = max(_MIN_LENGTHS.get(axes, _MIN_VOLUME_LENGTH), round_up(margin * longest), *lengths)
    for spec in specs:
        shapes = [tensors[spec.name].shape[1:] for tensors in rows]
        limit = int(min(limit, VariableAxes.find(shapes, sample_runs).max_limit))
    return max(limit, longest)


def round_up(size: int) -> int:
    """Return the smallest power of two that is not smaller."""
    return 1 << max(0, size - 1).bit_length()


def stretch_rows(specs: Sequence[TensorSpec], tensors: Tensors, length: int) -> dict[str, Array]:
    """Return the first row of some tensors, repeated or cut along its variable axes to one length."""
    return {spec.name: stretch_axes(spec, tensors[spec.name][:1], length) for spec in specs}
