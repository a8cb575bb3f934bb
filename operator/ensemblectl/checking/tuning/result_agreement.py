"""Decides whether the results of whole items agree, also if they are JSON or vary in shape. Pure.

Such results are compared one item at a time, as the analysis of an update compares them.
"""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.models.combine.rules.base import Mask
from ensemble_runtime.models.evaluation.agreement import OutputAgreement, Outputs, select_measure
from ensemble_runtime.models.evaluation.metrics import Array
from ensemble_runtime.models.evaluation.result_agreement import ResultComparator, flatten_result


def select_result_measure(config: RuntimeConfig, spec: TensorSpec) -> str | None:
    """Like `select_measure`, with the further measure `json`."""
    return "json" if isinstance(spec, ItemSpec) and spec.is_json else select_measure(config, spec)


class ResultAgreement(OutputAgreement):
    """Compares the results of `ItemCombiner`, which are the outputs of `config`."""

    def __init__(self, config: RuntimeConfig, tolerance: float, sample: Outputs) -> None:
        self._structured: dict[int, _ItemComparison] = {}
        self._tensors: list[int] = []
        for index, spec in enumerate(config.outputs):
            if select_result_measure(config, spec) == "json" or not spec.fixed:
                self._structured[index] = _ItemComparison(config, spec, tolerance, sample[index])
            else:
                self._tensors.append(index)
        specs = tuple(config.outputs[index] for index in self._tensors)
        super().__init__(config.model_copy(update={"outputs": specs}), tolerance, self._select_tensors(sample))

    def find_agreeing_rows(self, expected: Outputs, actual: Outputs) -> Mask:
        """Return a mask of the items whose results all agree."""
        agreeing = np.ones(len(expected[0]), np.bool_)
        if self._tensors:
            agreeing &= super().find_agreeing_rows(self._select_tensors(expected), self._select_tensors(actual))
        for index, comparison in self._structured.items():
            agreeing &= comparison.compare(expected[index], actual[index])
        return agreeing

    def measure_error(self, expected: Outputs, actual: Outputs) -> float:
        """Return the error of the tensors, plus the share of each other result that disagrees."""
        error = super().measure_error(self._select_tensors(expected), self._select_tensors(actual))
        for index, comparison in self._structured.items():
            error += float(1 - comparison.compare(expected[index], actual[index]).mean())
        return error

    def _select_tensors(self, results: Outputs) -> Outputs:
        return [results[index] for index in self._tensors]


class _ItemComparison:
    """Compares one result by its leaves, unless its `kind` has a measure of its own, such as that of boxes."""

    def __init__(self, config: RuntimeConfig, spec: TensorSpec, tolerance: float, sample: Array) -> None:
        self._spec = spec
        self._by_leaves = ResultComparator(tolerance)
        self._by_kind: OutputAgreement | None = None
        if select_result_measure(config, spec) in ("json", "value"):
            self._by_leaves.set_scales(flatten_result([spec], [result]) for result in sample)
        else:
            self._by_kind = OutputAgreement(config.model_copy(update={"outputs": (spec,)}), tolerance, ())

    def compare(self, expected: Array, actual: Array) -> Mask:
        return np.fromiter(map(self._is_agreeing, expected, actual), np.bool_)

    def _is_agreeing(self, expected: Array, actual: Array) -> bool:
        has_same_shape = expected.shape == actual.shape
        if self._by_kind is not None and has_same_shape and expected.size:
            return bool(self._by_kind.find_agreeing_rows([expected[np.newaxis]], [actual[np.newaxis]])[0])
        leaves = [flatten_result([self._spec], [result]) for result in (expected, actual)]
        return has_same_shape and bool(self._by_leaves.compare(*leaves).passed)
