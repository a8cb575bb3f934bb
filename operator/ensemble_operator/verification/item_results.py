"""Compares the results of two servers item by item, with a measure that suits each kind of output."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.client.inference import predict
from ensemble_operator.client.results import BOX_CLASS, BOX_SCORE, remove_padding
from ensemble_operator.client.server import ServedModel
from ensemble_operator.scoring.prediction import show_row_progress
from ensemble_operator.verification.rows import Arrays
from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.compare.differences import Tolerance, ValuePair, summarize_differences
from ensemble_runtime.config import OutputKind, TensorSpec

Array = NDArray[Any]

_CHUNK_ITEMS = 4
"""The results of so many items are in memory at once."""
_ROUNDING = 1e-3
_MAP_QUANTILE = 0.99
"""A map is judged by all but its most different values, since an edge may move by a pixel."""


def compare_servers(
    server: ServedModel, reference: ServedModel, inputs: Arrays, rows: Array, tolerance: Tolerance
) -> list[Comparison]:
    """Send the same items to two servers, and compare each default output that both have.

    `rows` has the index of each item in the user's data.

    Raises:
        EnsembleError: An item is bad, or a request failed.
    """
    names = [name for name in server.default_outputs if name in reference.outputs]
    differences: dict[str, list[float]] = {name: [] for name in names}
    with show_row_progress() as on_progress:
        for start in range(0, len(rows), _CHUNK_ITEMS):
            on_progress(start, len(rows))
            chunk = {name: values[start : start + _CHUNK_ITEMS] for name, values in inputs.items()}
            served = predict(server, chunk, rows_per_request=_CHUNK_ITEMS, parameters={}, outputs=names).outputs
            expected = predict(reference, chunk, rows_per_request=_CHUNK_ITEMS, parameters={}, outputs=names).outputs
            for name in names:
                pairs = zip(expected[name], served[name], strict=True)
                differences[name] += [measure_difference(server.outputs[name], *pair) for pair in pairs]
    # A label changes with the smallest difference in a near tie, so the probabilities decide if they are there.
    judged = [name for name in names if not (server.outputs[name].is_derived and server.outputs[name].of in names)]
    return [_summarize(name, np.array(differences[name]), rows, tolerance) for name in judged]


def compare_pair(
    name: str, spec: TensorSpec | None, values: ValuePair, rows: Array, tolerance: Tolerance
) -> Comparison:
    """Compare the values of one output. Boxes are matched, because their order and their scale mean nothing."""
    if spec is None or spec.kind is not OutputKind.DETECTION:
        return summarize_differences(name, values, rows, tolerance)
    differences = [measure_difference(spec, *boxes) for boxes in zip(values.expected, values.served, strict=True)]
    return _summarize(name, np.array(differences), rows, tolerance)


def _summarize(output: str, differences: Array, rows: Array, tolerance: Tolerance) -> Comparison:
    mismatched = rows[differences > tolerance.relative]
    # Items that an approximation does not touch, such as small photos, must not excuse those that it does.
    affected = int((differences > _ROUNDING).sum())
    return Comparison(
        output=output,
        rows=len(rows),
        tolerance=tolerance.relative,
        largest_difference=float(differences.max()),
        mismatched_rows=mismatched.tolist(),
        is_mismatch=len(mismatched) > tolerance.count_allowed_outliers(affected),
    )


def measure_difference(spec: TensorSpec, expected: Any, served: Any) -> float:
    """Return how far two results for one item are apart: 0 if they are equal, and about 1 if they are unrelated.

    For labels, this is the share that differs. Values other than probabilities count relative to the largest.
    """
    if isinstance(expected, bytes) or isinstance(served, bytes):
        return float(expected != served)
    expected = np.asarray(expected)
    served = np.asarray(served)
    if spec.kind is OutputKind.DETECTION:
        return _compare_boxes(remove_padding(expected), remove_padding(served))
    if expected.shape != served.shape:
        return np.inf
    differences = ValuePair(expected[np.newaxis], served[np.newaxis]).measure_differences()
    if served.dtype.kind != "f" or spec.labels:
        return float((differences > 0).mean())
    if not np.isfinite(differences).all():
        return np.inf
    largest = differences.max() if spec.fixed and served.ndim < 2 else np.quantile(differences, _MAP_QUANTILE)
    is_absolute = spec.has_probabilities or spec.kind is OutputKind.UNCERTAINTY
    scale = 1.0 if is_absolute else np.abs(np.nan_to_num(expected)).max() or 1.0
    return float(largest / scale)


def _compare_boxes(expected: Array, served: Array) -> float:
    """Return the share of the total score that the other side's boxes of the same class do not reproduce.

    The total counts as at least one confident box, so that a single weak box at the threshold weighs little.
    """
    if not (np.isfinite(expected).all() and np.isfinite(served).all()):
        return np.inf
    expected = _remove_empty_boxes(expected)
    served = _remove_empty_boxes(served)
    is_same_class = expected[:, None, BOX_CLASS] == served[None, :, BOX_CLASS]
    shared_scores = np.minimum(expected[:, None, BOX_SCORE], served[None, :, BOX_SCORE])
    reproduced = shared_scores * _measure_overlaps(expected, served) * is_same_class
    shares = []
    for axis, boxes in ((1, expected), (0, served)):
        total = boxes[:, BOX_SCORE].sum()
        shares.append((total - reproduced.max(axis=axis, initial=0).sum()) / max(1.0, total))
    return float(max(0.0, *shares))


def _remove_empty_boxes(boxes: Array) -> Array:
    """Return the boxes that have an area. The others overlap nothing, not even themselves."""
    kept: Array = boxes[(boxes[:, 2:4] > boxes[:, :2]).all(axis=1)]
    return kept


def _measure_overlaps(first: Array, second: Array) -> Array:
    """Return the IoU of each pair of boxes."""
    sides = np.minimum(first[:, None, 2:4], second[None, :, 2:4]) - np.maximum(first[:, None, :2], second[None, :, :2])
    shared = sides.clip(0).prod(axis=-1)
    first_areas = (first[:, 2:4] - first[:, :2]).prod(axis=-1)
    second_areas = (second[:, 2:4] - second[:, :2]).prod(axis=-1)
    overlaps: Array = shared / np.maximum(first_areas[:, None] + second_areas[None] - shared, np.finfo(np.float32).tiny)
    return overlaps
