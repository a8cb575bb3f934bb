"""Compares the results of two servers item by item, with a measure that suits each kind of output."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.comparators import (
    Scale,
    compare_labels,
    compare_values,
    measure_lost_score,
    measure_scale,
)
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.checks.tolerances import FP32, Tolerance, is_reduced_precision
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemblectl.checking.verify.rows import Arrays, SelectedRows
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.running.predict.run import show_row_progress

Array = NDArray[Any]

_CHUNK_ITEMS = 4
"""The results of so many items are in memory at once."""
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
                spec = server.outputs[name]
                pairs = zip(expected[name], served[name], strict=True)
                differences[name] += [measure_difference(spec, *pair, tolerance, expected[name]) for pair in pairs]
    # A label changes with the smallest difference in a near tie, so the probabilities decide if they are there.
    judged = [name for name in names if not (server.outputs[name].is_derived and server.outputs[name].of in names)]
    return [_summarize(name, np.array(differences[name]), rows, tolerance) for name in judged]


def compare_item_results(
    server: ServedModel, rows: SelectedRows, results: Iterable[Mapping[str, Array | bytes]], tolerance: Tolerance
) -> list[Comparison]:
    """Request one item after the other, and compare its outputs with the user's, whose size may depend on the item.

    Raises:
        EnsembleError: A result is missing or unreadable, or a request failed.
    """
    differences: dict[str, list[float]] = defaultdict(list)
    with show_row_progress() as on_progress:
        for position, result in enumerate(results):
            on_progress(position, len(rows.indices))
            inputs = {name: values[position : position + 1] for name, values in rows.inputs.items()}
            served = predict(server, inputs, rows_per_request=1, parameters={}, outputs=list(result)).outputs
            for name, expected in result.items():
                differences[name].append(_measure_result(server.outputs[name], expected, served[name][0], tolerance))
    return [_summarize(name, np.array(values), rows.indices, tolerance) for name, values in differences.items()]


def _measure_result(spec: TensorSpec, expected: Array | bytes, served: Any, tolerance: Tolerance) -> float:
    if isinstance(expected, bytes):
        return float(expected != served)
    if spec.kind is OutputKind.DETECTION and expected.size % BOX_COLUMNS == 0:
        return measure_difference(spec, expected.reshape(-1, BOX_COLUMNS), served)
    # A table flattens the values of a row, and a NumPy file may keep the batch axis.
    is_same_layout = expected.ndim == 1 or expected.squeeze().shape == np.squeeze(served).shape
    if not is_same_layout or expected.size != np.size(served):
        return np.inf
    if not expected.size:
        return 0.0
    # Only a map has edges. Among scores for each clip or token, every value counts.
    quantile = _MAP_QUANTILE if spec.kind is OutputKind.SEGMENTATION else 1.0
    return measure_difference(spec, expected.reshape(np.shape(served)), served, tolerance, quantile=quantile)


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
    affected = int((differences > FP32.relative).sum())
    return Comparison(
        output=output,
        rows=len(rows),
        tolerance=tolerance.relative,
        largest_difference=float(differences.max()),
        mismatched_rows=mismatched.tolist(),
        is_mismatch=len(mismatched) > tolerance.count_allowed_outliers(affected),
    )


def measure_difference(
    spec: TensorSpec,
    expected: Any,
    served: Any,
    tolerance: Tolerance = FP32,
    batch: Array | None = None,
    *,
    quantile: float = _MAP_QUANTILE,
) -> float:
    """Return how far two results for one item are apart: 0 if they are equal, and about 1 if they are unrelated.

    `batch` has the expected results of several items, which show the scale of each target better than one does.
    """
    if isinstance(expected, bytes) or isinstance(served, bytes):
        return float(expected != served)
    if spec.kind is OutputKind.DETECTION:
        return measure_lost_score(np.asarray(expected), np.asarray(served))
    is_map = not spec.fixed or np.ndim(served) >= 2
    expected = np.asarray(expected)[np.newaxis]
    served = np.asarray(served)[np.newaxis]
    if expected.shape != served.shape:
        return np.inf
    if served.dtype.kind != "f" or spec.labels:
        return float(compare_labels(expected, served)[0])
    is_absolute = spec.has_probabilities or spec.kind is OutputKind.UNCERTAINTY
    is_reduced = is_reduced_precision(tolerance.relative)
    scale: Scale = 1.0
    if not is_absolute:
        rows = expected if batch is None else batch
        scale = separate_targets(measure_scale([expected]), [rows], is_reduced=is_reduced)
    errors = compare_values(expected, served, scale or 1.0, per_row=is_reduced)
    if not np.isfinite(errors).all():
        return np.inf
    return float(np.quantile(errors, quantile) if is_map else errors.max())
