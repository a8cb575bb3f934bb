"""The rows of a samples file, on which members are warmed up, profiled and autotuned.

Synthetic values crash a model that reads them as indices, or whose inputs must agree with each other. A process runs
the members of one ensemble, in several threads, so the rows are set once for the process before it loads them.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ensemble_runtime.checks.requests import Tensors
from ensemble_runtime.checks.samples import MAX_FILE_BYTES, read_samples
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.verification import Verification
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, verified_path
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.base import Array, dtype_of

logger = logging.getLogger(__name__)

_UNAVAILABLE = "the members are warmed up on synthetic inputs: %s"


@dataclass
class RealRows:
    """Rows of one shape, by the names of the ensemble's inputs."""

    tensors: Tensors

    def load(self, file: FetchedModel | None) -> None:
        """Take the rows of a samples file, or none."""
        try:
            self.tensors = {} if file is None else _read_rows(verified_path(file))
        except EnsembleError as error:  # `verify --write` must be able to replace a damaged file
            logger.warning(_UNAVAILABLE, error)
            self.tensors = {}

    def fetch(self, verification: Verification | None, cache: Path) -> None:
        """Download a samples file, and take its rows."""
        try:
            file = None if verification is None else fetch(verification.source, cache, max_bytes=MAX_FILE_BYTES)
        except EnsembleError as error:
            logger.warning(_UNAVAILABLE, error)
            file = None
        self.load(file)

    def has_inputs(self, inputs: Sequence[TensorSpec]) -> bool:
        """Return whether there are rows for all these inputs. The manifest may have changed since they were stored."""
        return bool(inputs) and all(_is_valid(self.tensors.get(spec.name), spec) for spec in inputs)

    def find_min_length(self, inputs: Sequence[TensorSpec]) -> int:
        """Return the length below which a row may be invalid, because its integers may be positions in it."""
        if not self.has_inputs(inputs) or all(spec.datatype.fractions for spec in inputs):
            return 1
        lengths = [1]
        for spec in inputs:
            lengths += [self.tensors[spec.name].shape[axis] for axis in _list_variable_axes(spec)]
        return max(lengths)

    def draw(self, inputs: Sequence[TensorSpec], rows: int, length: int, random: np.random.Generator) -> list[Array]:
        """Return a batch of whole rows, whose variable axes are repeated or cut to a length, up to their limit."""
        chosen = np.resize(random.permutation(len(self.tensors[inputs[0].name])), rows)
        batch = []
        for spec in inputs:
            values = stretch_axes(spec, self.tensors[spec.name][chosen], min(length, spec.max_length))
            batch.append(values.astype(dtype_of(spec), copy=False))
        return batch


REAL_ROWS = RealRows({})


def stretch_axes(spec: TensorSpec, values: Array, length: int) -> Array:
    """Return rows that are repeated or cut along their variable axes to one length."""
    for axis in _list_variable_axes(spec):
        values = values.take(np.arange(length) % values.shape[axis], axis)
    return values


def _list_variable_axes(spec: TensorSpec) -> list[int]:
    return [axis for axis, size in enumerate(spec.shape, start=1) if size == -1]


def _read_rows(path: Path) -> Tensors:
    """Return the rows with the shapes of the first. Those of a file without requests may be synthetic."""
    samples = read_samples(path, max_requests=1)
    if not samples.requests:
        return {}
    batches = samples.batches or samples.requests[0].batches  # the rows may be too large for the cells' check
    return batches[0].inputs if batches else {}


def _is_valid(values: Array | None, spec: TensorSpec) -> bool:
    if values is None or not values.size or values.ndim != len(spec.shape) + 1:
        return False
    has_datatype = values.dtype.kind == "S" if spec.text else values.dtype == dtype_of(spec)
    sizes = zip(values.shape[1:], spec.shape, strict=True)
    return has_datatype and all(declared in (-1, size) for size, declared in sizes)
