"""Decides whether a row depends on the other rows of its batch.

A server batches the rows of several requests. Code such as `fillna(df.mean())` then gives one client a result that
depends on another client's data. To find that, a row is computed with its neighbours and without them. The two results
are rarely identical, because a matrix product rounds a row differently in another batch.

`is_same_row` separates that rounding from a dependence. `save` calls it on the user's sample. No sample has every
unusual row, so `BatchGuard` also calls it on some of the batches that are served. This module does no I/O.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import measure_differences
from ensemble_runtime.checks.json_leaves import ListVaryingKeys, VaryingKeys, list_json_leaves, pair_json_leaves
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.boxes import Array

Rows = Array | Sequence[Array]
"""The rows of one tensor. Those of a sequence may differ in shape."""
Batch = Mapping[str, Rows]
RunRows = Callable[[list[int]], Batch]
"""Computes the rows at these positions of a batch, as a batch of their own."""

_SAMPLE_INTERVAL = 50
"""After a sample, this multiple of its time passes, so samples take under 2% of the time."""
MAX_NEIGHBOURS = 64
"""So many rows show how a column varies. All rows of a table would make its comparison quadratic."""
_MIN_WIDE_ROW = 256
"""A row of so many values is usually an embedding, whose small values have the rounding errors of its large ones."""
_NULL_CLASSES = ("NoneType", "NAType", "NaTType")
"""pandas is optional, so its classes are recognized by name."""


class BatchGuard:
    """Samples the batches that hold several requests, and repeats one of their rows without its neighbours."""

    def __init__(
        self,
        read_seconds: Callable[[], float],
        *,
        holds_results: bool = False,
        json_names: Collection[str] = (),
        list_varying_keys: ListVaryingKeys = lambda _: (),
    ) -> None:
        """Create a guard whose first sample is due at once.

        Args:
            read_seconds: The clock of the budget. CPU time fits unless another process computes for the batch.
            holds_results: Whether the rows are results, and not the inputs of members. Members round much more than
                the user's code if the batch size changes, so such a row is repeated among copies of itself.
            json_names: The tensors whose rows are JSON texts.
            list_varying_keys: Returns the parts of a tensor that differ in every call.
        """
        self._read_seconds = read_seconds
        self._holds_results = holds_results
        self._json_names = json_names
        self._list_varying_keys = list_varying_keys
        self._next_sample_seconds = 0.0
        self._random = np.random.default_rng(0)

    def is_sample_due(self) -> bool:
        """Return whether the budget allows a call of `find_dependent_tensor`."""
        return self._read_seconds() >= self._next_sample_seconds

    def find_dependent_tensor(self, run: RunRows, count: int, batch: Batch | None = None) -> str | None:
        """Return the name of a tensor in which a random one of `count` rows depends on the others, or None.

        `batch` is the result of all rows, if the caller has it. `run` must not overwrite its memory.
        """
        started = self._read_seconds()
        try:
            return self._check_random_row(run, count, batch or run(list(range(count))))
        except EnsembleError:  # there is no row to compare with
            return None
        finally:
            finished = self._read_seconds()
            self._next_sample_seconds = finished + _SAMPLE_INTERVAL * (finished - started)

    def _check_random_row(self, run: RunRows, count: int, batch: Batch) -> str | None:
        position = int(self._random.integers(count))
        if self._holds_results:
            differing = self._list_differing(batch, position, run([position] * count), position)
        else:
            differing = self._list_differing(batch, position, run([position]), 0)
        if not differing:
            return None
        # Code that is random, or reads the clock, also differs when the same batch is repeated.
        unrepeatable = self._list_differing(batch, position, run(list(range(count))), position)
        return next((name for name in differing if name not in unrepeatable), None)

    def _list_differing(self, batch: Batch, position: int, other: Batch, other_position: int) -> list[str]:
        """Return the names of the tensors in which a row of `batch` differs from one of `other`."""
        names = []
        for name, rows in batch.items():
            expected = _get_row(rows, position)
            actual = _get_row(other[name], other_position)
            if expected.shape != actual.shape and not self._holds_results:
                continue  # only the members could show whether the padding matters
            varying = self._list_varying_keys(name)
            if not is_same_row(expected, actual, rows, is_json=name in self._json_names, varying=varying):
                names.append(name)
        return names


def _get_row(rows: Rows, position: int) -> Array:
    return rows[position, ...] if isinstance(rows, np.ndarray) else np.asarray(rows[position])


def is_same_row(
    expected: Array, actual: Array, batch: Rows = (), *, is_json: bool = False, varying: VaryingKeys = ()
) -> bool:
    """Return whether two values of one row differ only as batches round. Neither has a batch axis.

    Floats have the tolerances `BATCHING_*`, and all else must be equal.

    Args:
        batch: The rows among which `expected` was computed. Without them, a sum whose terms cancel may be rejected.
        is_json: Whether each row is a JSON text.
        varying: The parts that are not compared.
    """
    if () in varying:
        return True
    batch = batch[:MAX_NEIGHBOURS]
    if expected.shape != actual.shape:
        return False
    if is_json:
        return _is_same_json(expected.item(), actual.item(), batch, varying)
    kinds = {expected.dtype.kind, actual.dtype.kind}
    if kinds <= set("biuf"):
        return _are_same_numbers(expected, actual, batch)
    if kinds in ({"M"}, {"m"}):
        return bool(np.array_equal(expected, actual, equal_nan=True))
    return _are_same_objects(expected, actual, batch)


def _are_same_numbers(expected: Array, actual: Array, batch: Rows) -> bool:
    if np.array_equal(expected, actual, equal_nan=True):
        return True
    float_types = [values.dtype for values in (expected, actual) if values.dtype.kind == "f"]
    if not float_types:
        return False

    resolution = max(float(np.finfo(dtype).resolution) for dtype in float_types)
    magnitudes = np.nan_to_num(np.abs(expected, dtype=np.float64), posinf=0)
    of_value = max(tolerances.BATCHING_VALUE, resolution) * magnitudes
    near_zero = tolerances.BATCHING_WIDE_ZERO if expected.size >= _MIN_WIDE_ROW else tolerances.BATCHING_ZERO
    # A result that is tiny as a whole, such as a density, must not vanish in an absolute tolerance.
    near_zero = min(near_zero, tolerances.FP32.relative * magnitudes.max())
    differences = measure_differences(np.atleast_1d(expected), np.atleast_1d(actual))
    if (differences <= of_value + near_zero).all():
        return True
    of_column = max(tolerances.BATCHING_COLUMN, resolution) * _measure_variation(batch, expected.shape)
    return bool((differences <= of_value + np.maximum(of_column, near_zero)).all())


def _measure_variation(batch: Rows, shape: tuple[int, ...]) -> Array | float:
    """Return the typical magnitude of each column, or its range if that is smaller, as it is for timestamps."""
    rows = [row for row in _select_rows(batch, shape) if row.dtype.kind in "biuf"]
    if not rows:
        return 0.0
    values = np.nan_to_num(np.array(rows, np.float64), posinf=0, neginf=0)
    return np.asarray(np.minimum(np.median(np.abs(values), axis=0), np.ptp(values, axis=0)))


def _is_same_json(expected: str | bytes, actual: str | bytes, batch: Rows, varying: VaryingKeys) -> bool:
    if expected == actual:
        return True
    leaves = pair_json_leaves(expected, actual, varying)
    if leaves is None:
        return False
    paths = [path for path, _, _ in leaves]
    expected_leaves = _to_objects([leaf for _, leaf, _ in leaves])
    actual_leaves = _to_objects([leaf for _, _, leaf in leaves])
    neighbours = []
    for row in batch:
        leaves_by_path = dict(list_json_leaves(json.loads(np.asarray(row).item())))
        neighbours.append(_to_objects([leaves_by_path.get(path) for path in paths]))
    return _are_same_objects(expected_leaves, actual_leaves, neighbours)


def _are_same_objects(expected: Array, actual: Array, batch: Rows) -> bool:
    """Compare the floats among any Python objects as one row of numbers."""
    float_positions = []
    are_floats_equal = True
    for position, (one, other) in enumerate(zip(expected.flat, actual.flat, strict=True)):
        if _is_null(one) or _is_null(other):
            if _is_null(one) != _is_null(other):
                return False
        elif _is_number(one) and _is_number(other) and (_is_float(one) or _is_float(other)):
            float_positions.append(position)
            are_floats_equal &= bool(one == other)
        elif isinstance(one, bool | np.bool_) != isinstance(other, bool | np.bool_) or one != other:
            return False
    if are_floats_equal:
        return True

    def select_floats(row: Array) -> Array:
        return np.array([value if _is_number(value) else np.nan for value in row.flat[float_positions]], np.float64)

    neighbours = [select_floats(row) for row in _select_rows(batch, expected.shape)]
    return _are_same_numbers(select_floats(expected), select_floats(actual), neighbours)


def _select_rows(batch: Rows, shape: tuple[int, ...]) -> list[Array]:
    return [row for row in map(np.asarray, batch) if row.shape == shape]


def _to_objects(values: Sequence[Any]) -> Array:
    return np.fromiter(values, object)


def _is_null(value: Any) -> bool:
    return type(value).__name__ in _NULL_CLASSES or (_is_float(value) and math.isnan(value))


def _is_float(value: Any) -> bool:
    return isinstance(value, float | np.floating)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.integer | np.floating) and not isinstance(value, bool)
