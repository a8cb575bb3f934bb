"""Compares stored values with computed ones. Each row or record may have a shape of its own. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import flatten_rows
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import Array, ValuePair
from ensemble_runtime.checks.json_leaves import JsonPath, ListVaryingKeys, VaryingKeys, pair_json_leaves
from ensemble_runtime.checks.requests import StoredRequest
from ensemble_runtime.checks.tolerances import Tolerance, is_reduced_precision

Results = Mapping[str, Sequence[Array] | Array]
"""By name, the value of each record of one request."""
FindMismatches = Callable[[ValuePair, float], Array]
"""Returns whether each row differs by more than a tolerance."""

_MIN_DECODED_VALUES = 256
_MIN_TABLE_ROWS = 8


def find_mismatches(pair: ValuePair, tolerance: float) -> Array:
    """Return whether each row of outputs or results differs."""
    is_reduced = is_reduced_precision(tolerance)
    if pair.expected.dtype.kind != "f":
        differing = flatten_rows(pair.measure_differences() > 0)
        return np.asarray(differing.mean(axis=1) > (tolerance if is_reduced else tolerances.MASK_SHARE))
    # With few bits, the relative error of a small probability is large, and does not matter.
    are_probabilities = is_reduced and not ((pair.expected < 0) | (pair.expected > 1)).any()
    return replace(pair, are_probabilities=are_probabilities).find_mismatches(tolerance)


def find_feature_mismatches(pair: ValuePair, tolerance: float) -> Array:
    """Also measure a table against each column's range, because a day is a tiny fraction of a timestamp."""
    mismatches = find_mismatches(pair, tolerance)
    is_table = pair.expected.ndim == 2 and pair.expected.dtype == np.float64
    if not is_table or len(pair.expected) < _MIN_TABLE_ROWS:
        return mismatches
    is_finite = np.isfinite(pair.expected)
    highest = pair.expected.max(axis=0, where=is_finite, initial=-np.inf)
    lowest = pair.expected.min(axis=0, where=is_finite, initial=np.inf)
    ranges = np.maximum(highest - lowest, 0)
    allowed = tolerance * ranges + tolerances.FEATURE_ROUNDING * (1 + np.abs(pair.expected))
    return np.asarray(mismatches | (pair.measure_differences() > allowed).any(axis=1))


def find_decoding_mismatches(pair: ValuePair, tolerance: float) -> Array:
    """Compare rows from files by their mean error, because builds of a decoder or a resizer differ in single pixels."""
    mismatches = find_feature_mismatches(pair, tolerance)
    is_signal = pair.expected.dtype.kind in "uf" and pair.expected[0].size >= _MIN_DECODED_VALUES
    if not is_signal or not mismatches.any():
        return mismatches
    magnitudes = np.nan_to_num(np.abs(flatten_rows(pair.expected)), posinf=0)
    errors = flatten_rows(pair.measure_differences())
    is_large = errors.mean(axis=1) > tolerances.DECODED_FILES.relative * magnitudes.mean(axis=1)
    return np.asarray(mismatches & is_large)


@dataclass
class PairedValues:
    """The stored and the computed values of one tensor, without a batch axis."""

    name: str
    records: list[int] = field(default_factory=list)
    """The record that each pair belongs to."""
    expected: list[Array] = field(default_factory=list)
    actual: list[Array] = field(default_factory=list)
    is_json: bool = False
    """Whether each value is a JSON text. Its floats then have the tolerance, and all else must be equal."""
    varying: VaryingKeys = ()

    def add(self, record: int, expected: Array, actual: Array) -> None:
        """Append one row, or the result of one record."""
        if () in self.varying:
            actual = expected
        self.records.append(record)
        self.expected.append(decode_texts(expected))
        self.actual.append(decode_texts(actual))

    def compare(self, tolerance: Tolerance, find: FindMismatches = find_mismatches) -> Comparison:
        """Return the comparison, whose rows are the records."""
        mismatched, largest = self._compare_json(tolerance) if self.is_json else self._compare_arrays(tolerance, find)
        return Comparison(
            output=self.name,
            rows=len(set(self.records)),
            tolerance=tolerance.relative,
            largest_difference=largest,
            mismatched_rows=tuple(sorted({self.records[row] for row in mismatched})),
            is_mismatch=len(mismatched) > tolerance.count_allowed_outliers(len(self.records)),
        )

    def _compare_arrays(self, tolerance: Tolerance, find: FindMismatches) -> tuple[list[int], float]:
        """Return the positions of the pairs that differ, and the largest difference."""
        rows_by_shape: dict[tuple[int, ...], list[int]] = {}
        mismatched = []
        for row, (expected, actual) in enumerate(zip(self.expected, self.actual, strict=True)):
            if expected.shape != actual.shape:
                mismatched.append(row)
            elif expected.size:
                rows_by_shape.setdefault(expected.shape, []).append(row)
        largest = np.inf if mismatched else 0.0
        for rows in rows_by_shape.values():
            expected = np.stack([self.expected[row] for row in rows])
            actual = np.stack([self.actual[row] for row in rows])
            pair = ValuePair(expected, actual)
            largest = max(largest, float(pair.measure_differences().max()))
            mismatched += np.array(rows)[find(pair, tolerance.relative)].tolist()
        return mismatched, largest

    def _compare_json(self, tolerance: Tolerance) -> tuple[list[int], float]:
        """Compare the floats under each key as a result of their own, so that a price does not excuse a score."""
        floats_by_keys: dict[JsonPath, PairedValues] = {}
        mismatched = set()
        for row, (expected, actual) in enumerate(zip(self.expected, self.actual, strict=True)):
            leaves = pair_json_leaves(expected.item(), actual.item(), self.varying)
            if leaves is None:
                mismatched.add(row)
                continue
            for path, stored, computed in leaves:
                types = {type(stored), type(computed)}
                if types in ({float}, {float, int}):
                    keys = tuple(key for key in path if isinstance(key, str))
                    floats = floats_by_keys.setdefault(keys, PairedValues(self.name))
                    floats.add(row, np.array(stored, float), np.array(computed, float))
                elif len(types) > 1 or stored != computed:
                    mismatched.add(row)

        largest = np.inf if mismatched else 0.0
        for floats in floats_by_keys.values():
            comparison = floats.compare(tolerance)
            mismatched.update(comparison.mismatched_rows)
            largest = max(largest, comparison.largest_difference)
        return sorted(mismatched), largest


def decode_texts(values: Array) -> Array:
    """Return an array whose texts are `str` objects."""
    values = np.asarray(values)
    if values.dtype.kind not in "OSU":
        return values
    texts = []
    for text in values.ravel().tolist():
        texts.append(text.decode(errors="surrogateescape") if isinstance(text, bytes) else text)
    return np.array(texts, object).reshape(values.shape)


def pair_results(
    requests: Sequence[StoredRequest],
    served: Sequence[Results],
    json_names: Collection[str] = (),
    list_varying_keys: ListVaryingKeys = lambda _: (),
) -> list[PairedValues]:
    """Pair each stored result with the served one. `served` has the response to each request."""
    pairs = []
    for name in requests[0].results:
        pairs.append(PairedValues(name, is_json=name in json_names, varying=list_varying_keys(name)))
    for request, response in zip(requests, served, strict=True):
        for paired in pairs:
            for expected, actual in zip(request.results[paired.name], response[paired.name], strict=True):
                paired.add(len(paired.records), expected, actual)
    return pairs


def allow_decisions(tolerance: Tolerance) -> Tolerance:
    """Return the tolerance from end to end. A function may end in a decision, which few bits flip near its boundary."""
    if tolerance.is_measured or not is_reduced_precision(tolerance.relative):
        return tolerance
    return replace(tolerance, outlier_share=max(tolerance.outlier_share, tolerances.HALF.outlier_share))
