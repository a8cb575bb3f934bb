"""Converts between the arguments and outputs of models and the rows of the pipeline. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.functions.layout import EnsembleLayout, Form, FunctionLayout, MemberLayout, Value
from ensemble_runtime.programs.functions.structures import find_form, flatten_arguments, list_plain_arrays, serialize
from ensemble_runtime.programs.functions.tensors.values import decode_value, encode_leaves
from ensemble_runtime.programs.transforms.base import (
    Array,
    InvalidItemError,
    Tensors,
    TransformError,
    add_batch_axis,
    take_row,
)
from ensemble_runtime.programs.transforms.validation import check_row_lengths, conform_tensors, has_shape

SAVE_AGAIN = "if that is intended, add such a record to `data`, and save the ensemble again"


class UnfitValueError(InvalidItemError):
    """A value that a function has passed on does not fit a member's tensor. The message does not name its key."""


class UnfitRowsError(Exception):
    """A member cannot take these arguments. `error` is that of the request, unless the original model takes them."""

    def __init__(self, error: InvalidItemError | TransformError) -> None:
        super().__init__(str(error))
        self.error = error


class RowCodec:
    """The conversions of one ensemble. Those of arguments raise `UnfitRowsError`."""

    def __init__(self, layout: EnsembleLayout, specs: Sequence[ItemSpec], classes: tuple[type, ...]) -> None:
        """`specs` are the inputs of a row, and `classes` those that serialized outputs may have."""
        self._packs_rows = layout.packs_rows
        self._specs = {spec.name: spec for spec in specs}
        self._row_types = {}
        """By function: the input and the dtype of each array, if the result has nothing but arrays, side by side."""
        for function in layout.functions:
            if _has_only_arrays(function.arguments) and not layout.packs_rows:
                own_specs = [self._specs[name] for name in function.arguments.tensors]
                self._row_types[function.name] = [(spec, np.dtype(spec.numpy)) for spec in own_specs]
        self._matrices = {}
        """By function: the leaf of a result that is one table, whose encoding checks all that its input needs."""
        for function in layout.functions:
            if self._is_numeric_table(function.arguments):
                self._matrices[function.name] = function.arguments.leaves[0]
        self._outputs = {member.member: member.output.allow_classes(classes) for member in layout.members}
        self._plain_outputs = {}
        """By member: the tensor and the dtype of an output that is one array of numbers, and whether it is torch's."""
        for member in layout.members:
            if _is_numeric_array(member.output) and not member.wraps_output:
                (leaf,) = member.output.leaves
                name = format_member_output(leaf.tensor, member.member)
                self._plain_outputs[member.member] = (name, leaf.dtype, member.output.structure.restores == "torch")

    def _is_numeric_table(self, layout: Value) -> bool:
        if layout.structure.kind != "leaf" or self._packs_rows:
            return False
        (leaf,) = layout.leaves
        return leaf.form is Form.FRAME and leaf.matrix is not None and self._specs[leaf.tensor].datatype == "FP64"

    def encode_arguments(self, function: FunctionLayout, arguments: Any) -> Tensors:
        """Return the rows for some arguments. They are a copy, because the code may reuse or modify its arrays."""
        rows = self._copy_arrays(function, arguments) if function.name in self._row_types else None
        if rows is not None:
            return rows
        try:
            if function.name in self._matrices and find_form(arguments) is self._matrices[function.name].form:
                return encode_leaves(function.arguments, [arguments])
            tensors = _encode_arguments(function, arguments)
        except TypeError as error:
            raise UnfitRowsError(TransformError(f"function '{function.name}': {error}")) from error
        except (ValueError, DataError) as error:
            raise UnfitRowsError(UnfitValueError(str(error))) from error
        return self.conform_rows(function, tensors)

    def _copy_arrays(self, function: FunctionLayout, arguments: Any) -> Tensors | None:
        """Return the rows of arguments that fit as they are. Any others need the checks that name their fault."""
        leaves = list_plain_arrays(function.arguments.structure, arguments)
        if leaves is None:
            return None
        rows = {}
        for leaf, (spec, dtype) in zip(leaves, self._row_types[function.name], strict=True):
            values = _view_as_array(leaf)
            if values is None or values.ndim == 0 or not _is_allowed_shape(values.shape[1:], spec):
                return None
            is_convertible = values.dtype == dtype or (dtype.kind == "f" and values.dtype.kind in "biuf")
            if not is_convertible:
                return None
            rows[spec.name] = values.astype(dtype, order="C")
        return rows if len(set(map(len, rows.values()))) == 1 else None

    def conform_rows(self, function: FunctionLayout, tensors: Tensors) -> Tensors:
        """Like `encode_arguments`, given their tensors."""
        if self._packs_rows:
            tensors = add_batch_axis(tensors)
        specs = [self._specs[name] for name in tensors]
        try:
            rows = conform_tensors("Functions", tensors, specs, _count_rows(function, tensors, specs))
            check_row_lengths(rows, specs)
        except (InvalidItemError, TransformError) as error:
            raise UnfitRowsError(error) from error
        return {name: values.copy() if values is tensors[name] else values for name, values in rows.items()}

    def pad_serialized(self, rows: Tensors) -> Tensors:
        """Round the lengths of serialized arguments up to powers of two, because only equal shapes share a batch."""
        padded = {}
        for name, values in rows.items():
            *counts, length, width = values.shape
            rounded = min(1 << (length - 1).bit_length(), self._specs[name].max_length)
            padded[name] = np.zeros((*counts, rounded, width), values.dtype)
            padded[name][..., :length, :] = values
        return padded

    def decode_output(self, member: MemberLayout, outputs: Tensors, count: int | None = None) -> Any:
        """Return a copy of a member's output for the first `count` rows, or for all."""
        if member.member in self._plain_outputs:
            name, dtype, is_torch = self._plain_outputs[member.member]
            values = outputs[name][:count].astype(dtype)
            return _import_torch().from_numpy(values) if is_torch else values
        layout = self._outputs[member.member]
        tensors = {name: outputs[format_member_output(name, member.member)][:count] for name in layout.tensors}
        return decode_value(layout, take_row(tensors, 0) if member.wraps_output else tensors)


def _view_as_array(value: Any) -> Array | None:
    """Return a NumPy array itself, the memory of an ordinary tensor, or else None. The caller only reads it."""
    if type(value) is np.ndarray:
        return value
    try:
        # The method of the base class reports no alias to `predict.weights`.
        values: Array = super(type(value), value).numpy(force=True)
    except (TypeError, RuntimeError):  # NumPy has no such dtype or layout
        return None
    return values


def _is_allowed_shape(shape: tuple[int, ...], spec: ItemSpec) -> bool:
    if shape == spec.shape:
        return True
    if spec.text or len(shape) != len(spec.shape):
        return False
    for size, declared in zip(shape, spec.shape, strict=True):
        is_allowed = 1 <= size <= spec.max_length if declared == -1 else size == declared
        if not is_allowed:
            return False
    return True


@cache
def _import_torch() -> Any:
    import torch

    return torch


def _has_only_arrays(layout: Value) -> bool:
    has_one_level = all(child.kind == "leaf" for child in layout.structure.children)
    has_tables = any(leaf.matrix is not None or leaf.columns for leaf in layout.leaves)
    return layout.structure.kind in ("leaf", "tuple", "mapping") and has_one_level and not has_tables


def _is_numeric_array(layout: Value) -> bool:
    if layout.structure.kind != "leaf" or not _has_only_arrays(layout) or layout.structure.restores == "builtin":
        return False
    (leaf,) = layout.leaves
    return leaf.form is Form.ARRAY and np.dtype(leaf.dtype).kind in "biuf"


def _encode_arguments(layout: FunctionLayout, arguments: Any) -> dict[str, Array]:
    structure, leaves = flatten_arguments(arguments, keeps_methods=layout.arguments.is_serialized)
    if layout.arguments.is_serialized:
        leaves = [values[np.newaxis] for values in serialize(structure, leaves)]
    elif structure != layout.arguments.structure:
        raise TypeError("got other keys or constants than for the sample")
    return encode_leaves(layout.arguments, leaves)


def _count_rows(function: FunctionLayout, tensors: Tensors, specs: Sequence[ItemSpec]) -> int:
    for spec in specs:
        shape = tensors[spec.name].shape
        if not shape or not has_shape(shape[1:], spec):
            message = f"the preprocessing returned '{spec.name}' in the shape {list(shape[1:])}"
            raise TransformError(f"{message}, expected {list(spec.shape)}; {SAVE_AGAIN}")
    count, *others = set(map(len, tensors.values()))
    if others:
        raise TransformError(f"function '{function.name}' returned {count} and {others[0]} rows; {SAVE_AGAIN}")
    return count
