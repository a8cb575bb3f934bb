"""Decides whether two versions agree on the result of a record, which may hold numbers, texts and nested values. Pure.

A result is flattened to its leaves. Two results agree if they have the same leaves, and all of them agree:

- Floats may differ by `tolerance` standard deviations of that leaf, as for an output of the kind Regression.
- Integers, texts, Booleans, nulls and files are decisions, and must be equal. In an array of them, a share of
  `tolerance` may differ, as in a label mask.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ensemble_runtime.checks.comparators import compare_labels
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.rollouts.analysis import SCALE_ROWS, Share
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.models.evaluation.metrics import Array

Path = tuple[str | int, ...]
Leaves = dict[Path, Array]

SCALE_BYTES = 1 << 22
"""The first rows, up to this limit or `SCALE_ROWS`, set the scale of values and are not counted."""
_MIN_RELATIVE_SPREAD = 1e-3


def flatten_result(specs: Sequence[TensorSpec], outputs: Sequence[Array]) -> Leaves:
    """Return the leaves of one record's outputs."""
    leaves: Leaves = {}
    for spec, output in zip(specs, outputs, strict=True):
        values = np.asarray(output)
        if isinstance(spec, ItemSpec) and spec.is_file:
            leaves[spec.name,] = np.array(values.tobytes(), object)
        elif isinstance(spec, ItemSpec) and spec.is_json:
            leaves.update(_flatten_value((spec.name,), json.loads(values.item())))
        else:
            leaves[spec.name,] = values
    return leaves


def is_whole(outputs: Sequence[Array], row: int) -> bool:
    """Return whether a batch has a dictionary for each record, because some result does not fit the tensors."""
    return isinstance(outputs[0][row], dict)


def read_result(specs: Sequence[TensorSpec], outputs: Sequence[Array], row: int) -> dict[str, Any]:
    """Return one record's array or JSON value for each output."""
    if is_whole(outputs, row):
        return dict(outputs[0][row])
    result = {}
    for spec, values in zip(specs, outputs, strict=True):
        value = np.asarray(values[row])
        is_json = isinstance(spec, ItemSpec) and spec.is_json
        result[spec.name] = json.loads(value.item()) if is_json else value
    return result


def flatten_whole_result(result: dict[str, Any]) -> Leaves:
    """Return the leaves that a value of `read_result` has as JSON."""

    def convert(value: Array | bytes) -> Any:
        return value.decode(errors="replace") if isinstance(value, bytes) else value.tolist()

    return dict(_flatten_value((), json.loads(json.dumps(result, default=convert))))


def _flatten_value(path: Path, value: object) -> Iterator[tuple[Path, Array]]:
    if not isinstance(value, dict | list) or not value:
        is_number = type(value) in (int, float)
        yield path, np.array(value if is_number else repr(value))
        return
    children = value.items() if isinstance(value, dict) else enumerate(value)
    for key, child in children:
        yield from _flatten_value((*path, key), child)


@dataclass(frozen=True)
class _Scale:
    """The standard deviation and the median magnitude of a leaf: for each element, or for all if its shape varies."""

    spread: Array
    magnitude: Array


def _has_floats(values: Array) -> bool:
    return values.dtype.kind == "f" and values.size > 0


def _select_floats(leaves: Leaves) -> Leaves:
    return {path: values for path, values in leaves.items() if _has_floats(values)}


def _measure_scale(sample: Sequence[Array]) -> _Scale:
    is_elementwise = len(sample) >= SCALE_ROWS and len({values.shape for values in sample}) == 1
    joined = np.stack(sample) if is_elementwise else np.concatenate(sample, axis=None)
    finite = np.ma.masked_invalid(joined.astype(np.float64))
    magnitude = np.ma.filled(np.ma.median(abs(finite), axis=0), 0.0)
    spread = np.maximum(np.ma.filled(finite.std(axis=0), 0.0), _MIN_RELATIVE_SPREAD * magnitude)
    # Most probabilities of a rare class are near 0, where a relative difference means nothing.
    are_probabilities = not ((joined < 0) | (joined > 1)).any()
    return _Scale(spread, np.ones_like(magnitude) if are_probabilities else magnitude)


class ResultComparator:
    """Counts the agreeing records of two streams of results."""

    def __init__(self, tolerance: float) -> None:
        self._tolerance = tolerance
        self._sample: dict[Path, list[Array]] = defaultdict(list)
        self._sampled_records = 0
        self._sampled_bytes = 0
        self._scales: dict[Path, _Scale] | None = None
        self.disagreeing_paths: set[Path] = set()
        """Those of the last record."""

    def set_scales(self, sample: Iterable[Leaves]) -> None:
        """Take the scales from other records, so that `compare` counts every record."""
        for leaves in sample:
            if self._scales is not None:
                break
            self._add_to_sample(_select_floats(leaves))
        if self._scales is None:
            self._measure_scales()

    def compare(self, expected: Leaves, actual: Leaves) -> Share:
        """Compare one record. The first ones that have floats only set their scale."""
        floats = _select_floats(expected)
        if self._scales is None and (floats or self._sampled_records):
            self._add_to_sample(floats)
            return Share()
        self.disagreeing_paths = expected.keys() ^ actual.keys()
        for path in expected.keys() & actual.keys():
            if not self._is_close(path, expected[path], actual[path]):
                self.disagreeing_paths.add(path)
        return Share(total=1, passed=int(not self.disagreeing_paths))

    def _add_to_sample(self, floats: Leaves) -> None:
        self._sampled_records += 1
        for path, values in floats.items():
            self._sample[path].append(values)
            self._sampled_bytes += values.nbytes
        if self._sampled_records >= SCALE_ROWS or self._sampled_bytes >= SCALE_BYTES:
            self._measure_scales()

    def _measure_scales(self) -> None:
        self._scales = {path: _measure_scale(sample) for path, sample in self._sample.items() if len(sample) > 1}
        self._sample.clear()

    def _is_close(self, path: Path, expected: Array, actual: Array) -> bool:
        if expected.shape != actual.shape:
            return False
        kinds = {expected.dtype.kind, actual.dtype.kind}
        if "f" in kinds and kinds <= set("fiu"):  # `max(0, x)` returns either type
            return self._is_within_tolerance(path, expected.astype(np.float64), actual.astype(np.float64))
        if expected.size <= 1:
            return bool(expected.tolist() == actual.tolist())
        differing = compare_labels(expected.reshape(1, -1), actual.reshape(1, -1), of_foreground=True)
        return bool((differing <= self._tolerance).all())

    def _is_within_tolerance(self, path: Path, expected: Array, actual: Array) -> bool:
        unit = np.nan_to_num(np.abs(expected), posinf=0)
        scale = (self._scales or {}).get(path)
        if scale is not None and scale.spread.shape in ((), expected.shape):
            # One large value inflates the standard deviation beyond the size of all others.
            unit = np.minimum(scale.spread, np.maximum(unit, scale.magnitude))
        return bool(np.isclose(actual, expected, rtol=0, atol=self._tolerance * unit, equal_nan=True).all())
