"""Tests a sequence of configurations on rows that played no part in choosing it. Pure.

The sequence is tested in order, until a configuration may disagree too often. As in `cascade_search`, such
fixed-sequence testing needs no correction for multiple comparisons: with `CONFIDENCE`, everything that passes has the
target agreement.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.evaluation.agreement import (
    Agreement,
    Outputs,
    find_finite_rows,
    find_lower_bound,
    is_established,
    measure_labels,
)
from ensemble_runtime.evaluation.metrics import Array
from ensemble_runtime.evaluation.precision import count_test_rows_needed

PASSED = "passed"


@dataclass(frozen=True)
class Labels:
    """The ground truth of one output for the test rows."""

    output: TensorSpec
    truth: Array


class HeldOutTest:
    """Compares results for the test rows with those of FP32. Rows for which FP32 returns NaN are not counted."""

    def __init__(
        self,
        config: RuntimeConfig,
        agreement: Agreement,
        target: float,
        expected: Outputs,
        labels: Labels | None = None,
    ) -> None:
        """`expected` are the results of FP32.

        Raises:
            DataError: Too few of them are finite.
        """
        self._config = config
        self._agreement = agreement
        self._target = target
        self._labels = labels
        self._usable = find_finite_rows(expected)
        self._expected = [values[self._usable] for values in expected]
        self._rows = int(self._usable.sum())
        needed = count_test_rows_needed(target)
        if self._rows < needed:
            raise DataError(
                f"data: only {self._rows:,} of {len(self._usable):,} test rows have a result without NaN, and "
                f"{needed:,} are needed; fill in the missing values"
            )

    def judge(self, served: Outputs) -> dict[str, Any]:
        """Return the verdict on one configuration's results, with its agreement and its score on the labels."""
        actual = [values[self._usable] for values in served]
        disagreeing = int((~self._agreement.find_agreeing_rows(self._expected, actual)).sum())
        result: dict[str, Any] = {
            "verdict": PASSED if is_established(self._target, disagreeing, self._rows) else "disagrees",
            "rows": self._rows,
            "agreement": 1 - disagreeing / self._rows,
            "agreementLowerBound": find_lower_bound(disagreeing, self._rows),
        }
        if self._labels is None:
            return result
        truth = self._labels.truth[self._usable]
        metric, old = measure_labels(self._config, self._labels.output, truth, self._expected)
        _, new = measure_labels(self._config, self._labels.output, truth, actual)
        result["metric"] = {"name": metric.name, "fp32": metric.reduce(old), "optimized": metric.reduce(new)}
        is_worse = metric.loss(new) > metric.loss(old) and not metric.is_within_chance(new, old)
        if is_worse and result["verdict"] == PASSED:
            result["verdict"] = "worse"
        return result
