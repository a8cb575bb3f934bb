"""Runs a Python member on the rows of `ensemblectl init --data`, and keeps some of them as its examples."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.config.model_description import SampleColumn, Signature, TensorSignature
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, UncheckedModel
from ensemble_runtime.models.backends.checks import summarize_error

_Row = Sequence[tuple[str, ...]]
"""The cells of each input."""


def with_sample_rows(run: UncheckedModel, signature: Signature, table: Sequence[SampleColumn]) -> Signature:
    """Return a signature whose examples are the user's rows on which the model runs, those with few nulls first.

    It is unchanged if the columns do not show which input they belong to.

    Raises:
        ModelInvalidError: The model fails on every row.
    """
    columns = [_find_columns(tensor, table, is_only=len(signature.inputs) == 1) for tensor in signature.inputs]
    if not all(columns):
        return signature
    rows = list(zip(*map(_list_cells, signature.inputs, columns), strict=True))
    valid = []
    failures = []
    for index, row in enumerate(rows):
        try:
            run([make_rows(tensor, cells, 1) for tensor, cells in zip(signature.inputs, row, strict=True)])
        except Exception as error:  # the user's code may raise anything
            failures.append(f"row {index}: {summarize_error(error)}")
        else:
            valid.append(row)
    if failures and not valid:
        raise ModelInvalidError(f"fails on the rows of --data; {failures[0]}")
    if failures:
        guess = f"fails on {len(failures)} of the first {len(rows)} rows of --data, taken to be bad rows; {failures[0]}"
        signature = signature.model_copy(update={"guesses": (*signature.guesses, guess)})
    valid.sort(key=lambda row: sum(cells.count("") for cells in row))
    return _with_examples(signature, valid)


def _find_columns(tensor: TensorSignature, table: Sequence[SampleColumn], *, is_only: bool) -> list[SampleColumn]:
    """Return an input's columns: by name, or all of its kind if they fill the only input."""
    by_name = {column.name: column for column in table}
    names = [feature.name for feature in tensor.features] or [str(tensor.name)]
    matches = find_columns(names, by_name)
    shape = (tensor.shape or ())[1:]
    size = -1 if -1 in shape else math.prod(shape)
    if len(matches) == size == len(names):
        return [by_name[matches[name]] for name in names]
    fitting = [column for column in table if column.is_numeric is (tensor.datatype is not Datatype.BYTES)]
    return fitting if is_only and not tensor.features and len(fitting) == size else []


def _list_cells(tensor: TensorSignature, columns: Sequence[SampleColumn]) -> list[tuple[str, ...]]:
    """Return an input's cells in each row. Strings arrive as the file has them, and typed values normalized."""
    are_strings = [x.type in (ColumnType.STRING, ColumnType.CATEGORY) for x in tensor.features]
    are_strings = are_strings or [tensor.datatype is Datatype.BYTES] * len(columns)
    pairs = zip(columns, are_strings, strict=True)
    return list(zip(*(column.texts if is_string else column.values for column, is_string in pairs), strict=True))


def _with_examples(signature: Signature, rows: Sequence[_Row]) -> Signature:
    inputs = []
    for index, tensor in enumerate(signature.inputs):
        examples = tuple(_spell_cell(tensor, cell) for row in rows for cell in row[index])
        inputs.append(tensor.model_copy(update={"examples": examples}))
    return signature.model_copy(update={"inputs": tuple(inputs)})


def _spell_cell(tensor: TensorSignature, cell: str) -> str:
    is_integer = tensor.datatype is not None and tensor.datatype is not Datatype.BYTES and not tensor.datatype.fractions
    return cell.removesuffix(".0") if is_integer else cell


def keep_first_rows(signature: Signature, count: int) -> Signature:
    """Return a signature with only a few rows of examples, which for a table are moved to its columns."""
    inputs = []
    for tensor in signature.inputs:
        width = math.prod((tensor.shape or ())[1:])
        examples = tensor.examples[: count * width]
        if tensor.features and examples:
            features = [x.model_copy(update={"examples": examples[i::width]}) for i, x in enumerate(tensor.features)]
            inputs.append(tensor.model_copy(update={"features": tuple(features), "examples": ()}))
        else:
            inputs.append(tensor.model_copy(update={"examples": examples}))
    return signature.model_copy(update={"inputs": tuple(inputs)})


def make_rows(tensor: TensorSignature, cells: Sequence[str], count: int) -> Array:
    """Return rows that repeat these cells. Those of a table stay text, which its backend converts by column."""
    assert tensor.shape is not None and tensor.datatype is not None
    if tensor.features or tensor.datatype is Datatype.BYTES:
        values = np.array([cell.encode() for cell in cells])
    elif tensor.datatype.fractions:
        values = np.array([float(cell or "nan") for cell in cells], tensor.datatype.numpy)
    else:
        values = np.array([int(_spell_cell(tensor, cell)) for cell in cells], tensor.datatype.numpy)
    return np.resize(values, (count, *tensor.shape[1:]))
