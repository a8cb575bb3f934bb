"""Decides whether the results of whole items agree, also if they are JSON or vary in shape. Pure.

Such results must have the same structure. Their numbers are then compared like those of a tensor.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Sequence

import numpy as np

from ensemble_runtime.combine.rules.base import Mask
from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.evaluation.agreement import Agreement, Outputs, select_measure
from ensemble_runtime.evaluation.metrics import Array
from ensemble_runtime.tables.json_values import JsonPath, list_json_leaves, pair_json_leaves

_Compare = Callable[[Array, Array], Mask]
"""Returns whether each of the expected rows agrees with the actual one."""

_MIN_SAMPLE_VALUES = 8
"""Fewer values have no useful standard deviation, so the tolerance is then relative to each value."""


def select_result_measure(config: RuntimeConfig, spec: TensorSpec) -> str | None:
    """Like `select_measure`, with the further measure `json`."""
    return "json" if isinstance(spec, ItemSpec) and spec.is_json else select_measure(config, spec)


class ResultAgreement(Agreement):
    """Compares the results of `ItemCombiner`, which are the outputs of `config`."""

    def __init__(self, config: RuntimeConfig, tolerance: float, sample: Outputs) -> None:
        self._structured: dict[int, _Compare] = {}
        self._tensors: list[int] = []
        for index, spec in enumerate(config.outputs):
            if select_result_measure(config, spec) == "json":
                self._structured[index] = _JsonComparison(config, tolerance, sample[index]).compare
            elif not spec.fixed:
                self._structured[index] = _RaggedComparison(config, spec, tolerance, sample[index]).compare
            else:
                self._tensors.append(index)
        specs = tuple(config.outputs[index] for index in self._tensors)
        super().__init__(config.model_copy(update={"outputs": specs}), tolerance, self._select_tensors(sample))

    def find_agreeing_rows(self, expected: Outputs, actual: Outputs) -> Mask:
        """Return a mask of the items whose results all agree."""
        agreeing = np.ones(len(expected[0]), np.bool_)
        if self._tensors:
            agreeing &= super().find_agreeing_rows(self._select_tensors(expected), self._select_tensors(actual))
        for index, compare in self._structured.items():
            agreeing &= compare(expected[index], actual[index])
        return agreeing

    def measure_error(self, expected: Outputs, actual: Outputs) -> float:
        """Return the error of the tensors, plus the share of each other result that disagrees."""
        error = super().measure_error(self._select_tensors(expected), self._select_tensors(actual))
        for index, compare in self._structured.items():
            error += float(1 - compare(expected[index], actual[index]).mean())
        return error

    def _select_tensors(self, results: Outputs) -> Outputs:
        return [results[index] for index in self._tensors]


class _JsonComparison:
    """The floats at each path have a scale of their own, so that a price does not excuse a score."""

    def __init__(self, config: RuntimeConfig, tolerance: float, sample: Array) -> None:
        self._config = config
        self._tolerance = tolerance
        self._sample: dict[JsonPath, list[float]] = defaultdict(list)
        for text in sample:
            for path, value in list_json_leaves(json.loads(text)):
                if isinstance(value, float):
                    self._sample[path].append(value)

    def compare(self, expected: Array, actual: Array) -> Mask:
        agreeing = np.ones(len(expected), np.bool_)
        floats_by_path = defaultdict(list)
        for item in np.flatnonzero(expected != actual):
            leaves = pair_json_leaves(expected[item], actual[item])
            agreeing[item] = leaves is not None
            for path, reference, value in leaves or ():
                types = {type(reference), type(value)}
                if types in ({float}, {float, int}):
                    floats_by_path[path].append((item, reference, value))
                elif len(types) > 1 or reference != value:
                    agreeing[item] = False

        for path, floats in floats_by_path.items():
            items, references, values = map(np.array, zip(*floats, strict=True))
            compare = _make_value_comparison(self._config, self._tolerance, np.array(self._sample[path]))
            agreeing[items] &= compare(references, values)
        return agreeing


class _RaggedComparison:
    """Compares one item at a time. The values along its variable axes share their scale."""

    def __init__(self, config: RuntimeConfig, spec: TensorSpec, tolerance: float, sample: Array) -> None:
        self._shape = spec.shape
        self._has_values = select_measure(config, spec) == "value"
        if self._has_values:
            rows = np.concatenate(list(map(self._to_rows, sample)))
            self._compare_rows = _make_value_comparison(config, tolerance, rows)
        else:
            self._compare_rows = _make_comparison(config, spec, tolerance, ())

    def compare(self, expected: Array, actual: Array) -> Mask:
        return np.fromiter(map(self._is_agreeing, expected, actual), np.bool_)

    def _is_agreeing(self, expected: Array, actual: Array) -> bool:
        if expected.shape != actual.shape:
            return False
        return not expected.size or bool(self._compare_rows(self._to_rows(expected), self._to_rows(actual)).all())

    def _to_rows(self, result: Array) -> Array:
        if not self._has_values:
            return result[np.newaxis]
        variable_axes = [axis for axis, size in enumerate(self._shape) if size == -1]
        fixed_sizes = [size for size in self._shape if size != -1]
        return np.moveaxis(result, variable_axes, range(len(variable_axes))).reshape(-1, *fixed_sizes)


def _make_value_comparison(config: RuntimeConfig, tolerance: float, sample: Array) -> _Compare:
    if len(sample) < _MIN_SAMPLE_VALUES:
        return lambda expected, actual: np.isclose(actual, expected, rtol=tolerance, atol=0)
    spec = TensorSpec(name="values", datatype=Datatype.FP64, shape=sample.shape[1:])
    return _make_comparison(config, spec, tolerance, [sample])


def _make_comparison(config: RuntimeConfig, spec: TensorSpec, tolerance: float, sample: Sequence[Array]) -> _Compare:
    agreement = Agreement(config.model_copy(update={"outputs": (spec,)}), tolerance, sample)
    return lambda expected, actual: agreement.find_agreeing_rows([expected], [actual])
