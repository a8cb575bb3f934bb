"""Writes and reads background files.

A background file is a samples file without members. Its tensors are named after the explained columns, so that it
stays correct if the manifest reorders them, and is rejected if it lacks one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.samples import SampleBatch, Samples, encode_samples, read_samples
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.explanation import BACKGROUND_ROWS, name_explained_columns
from ensemble_runtime.errors import DataError, ManifestError

Array = NDArray[Any]

_MIN_ROWS = 2
"""A standard error needs two samples."""
_REMEDY = "write it again with `ensemblectl init --explain`, or with `save(..., explain=True)`"


def choose_background_rows(total: int) -> list[int]:
    """Return the positions of a random sample of rows, which is the same each time. Even steps could hit a period."""
    order = np.random.RandomState(0).permutation(total)
    return sorted(order[:BACKGROUND_ROWS].tolist())


def encode_background(specs: Sequence[TensorSpec], inputs: Mapping[str, Array]) -> bytes:
    """Return the content of a background file for some rows of a request's inputs.

    Raises:
        DataError: There are too few rows, or they are too large.
    """
    columns: dict[str, Array] = {}
    for spec in specs:
        values = inputs[spec.name]
        if len(values) < _MIN_ROWS:
            raise DataError(f"data: explanations need at least {_MIN_ROWS} rows, and {BACKGROUND_ROWS} are best")
        if not spec.text:
            values = values.astype(spec.numpy)
        names = name_explained_columns(spec)
        by_column = values.reshape(len(values), len(names), -1)
        columns |= {name: by_column[:, position] for position, name in enumerate(names)}
    try:
        return encode_samples(Samples({}, [SampleBatch(columns, {})]))
    except ValueError as error:
        raise DataError(f"data: {error}") from error


def read_background(path: Path, specs: Sequence[TensorSpec]) -> list[Array]:
    """Return the rows of each input, in the format of a lease.

    Raises:
        ManifestError: The file is damaged, or does not fit the inputs.
    """
    try:
        columns = read_samples(path, max_requests=0).batches[0].inputs
    except (ManifestError, IndexError) as error:
        raise ManifestError(f"explanation.background: {path} is not a background file; {_REMEDY}") from error
    try:
        return [_assemble_input(spec, columns) for spec in specs]
    except ValueError as error:
        raise ManifestError(f"explanation.background: {error}; {_REMEDY}") from error


def _assemble_input(spec: TensorSpec, columns: Mapping[str, Array]) -> Array:
    parts = []
    for name in name_explained_columns(spec):
        if name not in columns:
            raise ValueError(f"the file lacks the column '{name}'")
        if not _can_hold(spec, columns[name]):
            raise ValueError(f"the values of column '{name}' do not fit the input '{spec.name}'")
        parts.append(columns[name])
    rows = len(parts[0])
    if rows < _MIN_ROWS:
        raise ValueError(f"got {rows} row, expected at least {_MIN_ROWS}")
    return np.stack(parts, axis=1).astype(spec.numpy).reshape(rows, *spec.shape)


def _can_hold(spec: TensorSpec, values: Array) -> bool:
    if spec.text:
        return values.dtype.kind == "S" and int(np.char.str_len(values).max()) <= spec.itemsize
    return bool(np.can_cast(values.dtype, spec.numpy, "same_kind"))
