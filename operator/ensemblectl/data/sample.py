"""Selects the rows of `--data` on which members are profiled, and the items on which transforms are.

The cost of a text, a tree or a photo depends on its content, so synthetic inputs can mislead the planner. A file may be
sorted, so the sample comes from all over it.
"""

from __future__ import annotations

import hashlib
import io
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.combining.stacking import request_inputs
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.backends.checks import random_rows
from ensemblectl.clients.gateway.files import FileValue, read_file
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.item_rows import split_items
from ensemblectl.data.labels import read_held_out

_MAX_ROWS, _MAX_BYTES = 4096, 16 * 2**20
_GOLDEN_RATIO = (5**0.5 - 1) / 2
_MAX_ITEMS = 128
_MAX_BYTES = 64 * 2**20
"""No further item is added to a sample of this size."""


@dataclass(frozen=True)
class SampleFile:
    """A data file and the options to read it."""

    path: Path
    options: DataOptions = field(default_factory=DataOptions)


@dataclass(frozen=True)
class ProfilingRows:
    """Rows to profile on."""

    digest: str
    content: bytes = field(repr=False)
    """An npz file; see the runtime's `profiling.batches.read_sample`."""


def read_sample(ensemble: InferenceEnsemble, file: SampleFile) -> ProfilingRows:
    """Read a data file as `evaluate` does, and select rows from all over it.

    The cost of a row depends on its length. Rows are therefore ordered so that any few consecutive ones cover the range
    of lengths, which makes a short measurement representative.

    No data file holds the inputs that a stack computes from its lower levels, so those get synthetic values.

    Raises:
        DataError: The data is unreadable, or does not match the inputs.
    """
    inputs = request_inputs(ensemble.spec.inputs)
    arrays = read_held_out(ensemble, file.path, None, file.options).arrays
    if ensemble.spec.transforms:
        arrays = split_items(ensemble.spec, arrays, max_bytes=_MAX_BYTES).inputs
    total = len(arrays[inputs[0].name])
    count = min(total, _MAX_ROWS, max(1, _MAX_BYTES // ensemble.spec.row_bytes))
    rows = [
        [_encode_row(spec, arrays[spec.name][index], index) for spec in inputs]
        for index in np.sort(np.random.default_rng(0).choice(total, count, replace=False))
    ]
    _append_stacked_inputs(rows, ensemble.spec.inputs[len(inputs) :])
    rows.sort(key=lambda row: sum(int(np.char.str_len(x).sum()) for x in row if x.dtype.kind == "S"))
    groups = defaultdict(list)
    for rank in np.argsort(np.argsort((0.5 + np.arange(count) * _GOLDEN_RATIO) % 1)):
        groups[tuple(values.shape for values in rows[rank])].append(rows[rank])
    stacked = [np.stack(column) for group in groups.values() for column in zip(*group, strict=True)]
    digest, content = hashlib.sha256(), io.BytesIO()
    for array in stacked:
        digest.update(repr(array.shape).encode() + array.tobytes())
    np.savez(content, *stacked)
    return ProfilingRows(digest.hexdigest(), content.getvalue())


def _append_stacked_inputs(rows: list[list[NDArray[Any]]], stacked_inputs: Sequence[TensorSpec]) -> None:
    """Append a synthetic value of each input to each row."""
    random = np.random.default_rng(0)  # the same file must give the same digest, which finds its cached profiles
    for spec in stacked_inputs:
        values = random_rows(spec, len(rows), spec.max_length, random)
        for row, value in zip(rows, values, strict=True):
            row.append(value)


def _encode_row(spec: TensorSpec, row: Any, index: int) -> NDArray[Any]:
    """Return a row as a cell receives it.

    Raises:
        DataError: The server would reject the row for its size.
    """
    values, where = np.asarray(row), f"data '{spec.name}': row {index}"
    length = max((size for size, dim in zip(values.shape, spec.shape, strict=True) if dim == -1), default=0)
    if length > spec.max_length:
        raise DataError(f"{where} has length {length}, expected at most {spec.max_length}; see `maxLength`")
    if not spec.text:
        return values
    texts = [x if isinstance(x, bytes) else str(x).encode(errors="replace") for x in values.ravel().tolist()]
    if (size := max(map(len, texts), default=0)) > spec.itemsize:
        raise DataError(f"{where} has a text of {size} bytes, expected at most {spec.itemsize}; see `maxBytes`")
    return np.array(texts, spec.numpy).reshape(values.shape)


def read_item_sample(ensemble: InferenceEnsemble, file: SampleFile) -> ProfilingRows:
    """Read a data file as `evaluate` does, and select items from all over it, as `TransformProfileRequest.data`.

    Raises:
        DataError: The data is unreadable, or does not match the inputs of a request.
    """
    inputs = ensemble.spec.request_signature.inputs
    columns = read_held_out(ensemble, file.path, None, file.options).arrays
    total = len(columns[inputs[0].name])
    arrays: dict[str, Any] = {}
    digest = hashlib.sha256()
    size = 0
    for index in np.random.default_rng(0).permutation(total)[:_MAX_ITEMS]:
        for spec in inputs:
            values = _encode_value(spec, columns[spec.name][index])
            arrays[f"{index}/{spec.name}"] = values
            digest.update(repr(values.shape).encode() + values.tobytes())
            size += values.nbytes
        if size >= _MAX_BYTES:
            break
    content = io.BytesIO()
    np.savez(content, **arrays)
    return ProfilingRows(digest.hexdigest(), content.getvalue())


def _encode_value(spec: ItemSpec, value: Any) -> NDArray[Any]:
    """Return one input of an item as a transform receives it."""
    if spec.media_types and isinstance(value, FileValue):
        return np.frombuffer(read_file(value), np.uint8)
    values = np.asarray(value)
    if not spec.text:
        return values.astype(spec.numpy, copy=False)
    texts = [x if isinstance(x, bytes) else str(x).encode(errors="replace") for x in values.ravel().tolist()]
    return np.array(texts, np.bytes_).reshape(values.shape)
