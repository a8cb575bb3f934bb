"""Converts the manifest's inputs into the argument of a Python member's `predict`: arrays by name, or a DataFrame."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any, Protocol

import numpy as np

from ensemble_runtime.config import ColumnType, Member, TensorSpec
from ensemble_runtime.config.model_description import ColumnSignature, Signature, TensorSignature
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.frame_columns import InputColumn, flatten_inputs, list_columns
from ensemble_runtime.data.tables.frames import decode_elements, to_pandas
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import (
    Array,
    is_same_shape_squeezed,
    match_tensors,
    reshape_unit_axes,
    signature_specs,
)
from ensemble_runtime.util.installation import suggest_packages

_MAX_LISTED = 8


class InputReader(Protocol):
    """Builds the argument of `predict`. It is a copy, because other members read the same shared memory."""

    varying: Sequence[InputColumn]
    """The columns whose dtype depends on the rows of a batch; see `map_row_groups`."""

    def read(self, inputs: Sequence[Array]) -> Any:
        """Convert one batch."""


def make_input_reader(signature: Signature, member: Member, inputs: Sequence[TensorSpec]) -> InputReader:
    """Match a class's `inputs` to the manifest's.

    Raises:
        ModelInvalidError: They do not fit.
    """
    if signature.inputs[0].takes_frame:
        return _FrameReader(signature.inputs[0], member, inputs)
    declared, _ = signature_specs(signature)
    takes_columns = all(spec.shape in ((), (1,)) for spec in declared)
    has_table = any(spec.column_types or len(spec.columns or ()) > 1 for spec in inputs)
    if takes_columns and has_table and not member.inputs:
        columns = {column.name: column for column in list_columns(inputs)}
        if len(columns) > 1 or find_columns([spec.name for spec in declared], columns):
            return _ColumnReader(declared, _match_columns([spec.name for spec in declared], inputs))
    return _TensorReader(declared, member, inputs)


def _match_columns(names: Sequence[str], inputs: Sequence[TensorSpec]) -> list[InputColumn]:
    columns = {column.name: column for column in list_columns(inputs)}
    matches = find_columns(names, columns)
    missing = [name for name in names if name not in matches]
    if missing:
        listed = ", ".join(missing[:_MAX_LISTED]) + (" and others" if len(missing) > _MAX_LISTED else "")
        raise ModelInvalidError(f"the class takes the columns {listed}; list them in the `columns` of the inputs")
    return [columns[matches[name]] for name in names]


class _TensorReader:
    """Passes each input of the manifest as an array."""

    varying: Sequence[InputColumn] = ()

    def __init__(self, declared: Sequence[TensorSpec], member: Member, inputs: Sequence[TensorSpec]) -> None:
        indices = match_tensors("inputs", [spec.name for spec in declared], inputs, member.inputs)
        self._declared = [declared[i] for i in indices]
        for own, spec in zip(self._declared, inputs, strict=True):
            _check_input(own, spec)

    def read(self, inputs: Sequence[Array]) -> dict[str, Array]:
        return {own.name: _copy_input(values, own) for own, values in zip(self._declared, inputs, strict=True)}


def _copy_input(values: Array, own: TensorSpec) -> Array:
    """Return an input as the class declares it."""
    if values.ndim != len(own.shape) + 1:
        values = reshape_unit_axes(values, own.shape)
    return np.char.decode(values, "utf-8").astype(object) if own.text else values.astype(own.numpy)


def _check_input(own: TensorSpec, spec: TensorSpec) -> None:
    fits = len(own.shape) == len(spec.shape) and all(a in (b, -1) for a, b in zip(own.shape, spec.shape, strict=True))
    fits = fits or (len(own.shape) != len(spec.shape) and is_same_shape_squeezed(spec.shape, own.shape))
    is_float = own.datatype.fractions
    if not fits or own.text != spec.text or not (own.text or is_float or np.can_cast(spec.numpy, own.numpy)):
        raise ModelInvalidError(
            f"input '{spec.name}': got {spec.datatype} {list(spec.shape)}, but the class declares "
            f"{own.datatype} {list(own.shape)}; change one of them"
        )


class _ColumnReader:
    """Passes each column of a table as an array of its own."""

    varying: Sequence[InputColumn] = ()

    def __init__(self, declared: Sequence[TensorSpec], columns: Sequence[InputColumn]) -> None:
        self._pairs = list(zip(declared, columns, strict=True))
        for own, column in self._pairs:
            fits = column.is_text if own.text else not column.holds_strings
            if not fits:
                raise ModelInvalidError(
                    f"column '{column.name}': got {column.type or column.datatype}, but the class declares "
                    f"{own.datatype}; change one of them"
                )

    def read(self, inputs: Sequence[Array]) -> dict[str, Array]:
        tables = flatten_inputs(inputs)
        return {own.name: _copy_column(column, column.select(tables), own) for own, column in self._pairs}


def _copy_column(column: InputColumn, elements: Array, own: TensorSpec) -> Array:
    values = decode_elements(column, elements) if column.is_text and not own.text else elements
    if own.text or own.datatype.fractions:
        return _copy_input(values, own)
    with np.errstate(invalid="ignore"):
        is_null = values != values
        converted = _copy_input(np.where(is_null, 0, values), own)
    if (converted.ravel() != values).any():
        raise ValueError(f"column '{column.name}': got a null or a value that {own.datatype} cannot hold")
    return converted


class _FrameReader:
    """Passes the columns as a pandas DataFrame."""

    def __init__(self, table: TensorSignature, member: Member, inputs: Sequence[TensorSpec]) -> None:
        if find_spec("pandas") is None:
            raise ModelInvalidError(f"the class takes a DataFrame, which needs pandas; {suggest_packages('pandas')}")
        if table.takes_any_columns:
            names = list(member.columns or (column.name for column in list_columns(inputs)))
            if not all(names):
                raise ModelInvalidError("the class takes a DataFrame; name the `columns` of all inputs")
            columns = _match_columns(names, inputs)
        else:
            names = [feature.name for feature in table.features]
            columns = list(map(_apply_declared_type, table.features, _match_columns(names, inputs)))
        self._columns = dict(zip(names, columns, strict=True))
        self.varying: Sequence[InputColumn] = [column for column in columns if column.has_varying_dtype]

    def read(self, inputs: Sequence[Array]) -> Any:
        import pandas

        tables = flatten_inputs(inputs)
        columns = {name: to_pandas(column, column.select(tables)) for name, column in self._columns.items()}
        return pandas.DataFrame(columns, copy=True)


def _apply_declared_type(feature: ColumnSignature, column: InputColumn) -> InputColumn:
    """Return a column with the type that the class declares. The manifest's may suit another member too."""
    if feature.type is not ColumnType.CATEGORY and feature.is_text != column.holds_strings:
        raise ModelInvalidError(
            f"column '{column.name}': got {column.type or column.datatype}, but the class declares {feature.type}; "
            "change one of them"
        )
    return column.model_copy(update={"type": feature.type})
