"""Tests a sequence of configurations on rows that played no part in choosing it. Pure.

This defines `--agreement` for `evaluate` and `optimize`. The sequence is tested in order, until a configuration may
disagree too often. Such fixed-sequence testing needs no correction for multiple comparisons (Angelopoulos et al.,
"Learn then Test", 2021): with `CONFIDENCE`, everything that passes has the target agreement.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import (
    OutputAgreement,
    Outputs,
    find_finite_rows,
    find_lower_bound,
    is_established,
    measure_labels,
)
from ensemble_runtime.models.evaluation.metrics import STANDARD_ERRORS, Array
from ensemblectl.checking.tuning.configurations import Configuration
from ensemblectl.checking.tuning.precision import count_test_rows_needed
from ensemblectl.checking.tuning.report import HeldOutResult, MetricScores

PASSED = "passed"
_CASCADE_STANDARD_ERRORS = 1.1
"""Early exits change close calls, mostly for the worse, so the usual limit misses losses that new data then shows.

A single changed row is one standard error, and passes.
"""


@dataclass(frozen=True)
class Labels:
    """The ground truth of one output for the test rows."""

    output: TensorSpec
    truth: Array


@dataclass(frozen=True)
class HeldOutComparison:
    """One configuration's results for the test rows, compared with those of FP32."""

    rows: int
    disagreeing: int
    metric: MetricScores | None = None
    """The name of the labels' main metric, with both scores."""
    is_worse: bool = False
    is_cascade: bool = False

    def describe(self) -> HeldOutResult:
        """Return the fields for a report."""
        result: HeldOutResult = {
            "rows": self.rows,
            "agreement": 1 - self.disagreeing / self.rows,
            "agreementLowerBound": find_lower_bound(self.disagreeing, self.rows),
        }
        if self.metric:
            result["metric"] = self.metric
        return result


def judge_steps(
    outcomes: Iterable[HeldOutComparison | None], target: float, *, keeps_accuracy: bool = True
) -> list[str]:
    """Return the verdict on each step, until the test ends. An outcome is None if the step could not be run."""
    agreeing = []
    ending = []
    for outcome in outcomes:
        if outcome is None or not is_established(target, outcome.disagreeing, outcome.rows):
            ending = ["failed" if outcome is None else "disagrees"]
            break
        agreeing.append(outcome)
        # A cascade often fails its stricter test by chance, which must not rule out all faster steps.
        if keeps_accuracy and outcome.is_worse and not outcome.is_cascade:
            break
    verdicts = _judge_accuracy(agreeing) if keeps_accuracy else [PASSED] * len(agreeing)
    return verdicts + ending


def _judge_accuracy(outcomes: Sequence[HeldOutComparison]) -> list[str]:
    verdicts = ["worse" if outcome.is_worse else PASSED for outcome in outcomes]
    last = choose_step(verdicts)
    if last is None or verdicts[-1] == PASSED:
        return verdicts
    # The last cascade before a loss only just passes, and may fail on new data. Half as many changes rarely do.
    safe_changes = max(1, outcomes[last].disagreeing // 2)
    for index, outcome in enumerate(outcomes):
        if verdicts[index] == PASSED and outcome.is_cascade and outcome.disagreeing > safe_changes:
            verdicts[index] = "marginal"
    return verdicts


def choose_step(verdicts: Sequence[str]) -> int | None:
    """Return the index of the last, and so the cheapest, step that has passed."""
    return max((index for index, verdict in enumerate(verdicts) if verdict == PASSED), default=None)


class HeldOutTest:
    """Compares results for the test rows with those of FP32. Rows for which FP32 returns NaN are not counted."""

    def __init__(
        self,
        config: RuntimeConfig,
        agreement: OutputAgreement,
        target: float,
        expected: Outputs,
        labels: Labels | None = None,
    ) -> None:
        """`expected` are the results of FP32.

        Raises:
            DataError: Too few of them are finite to establish the target.
        """
        self._config = config
        self._agreement = agreement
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

    def measure(self, step: Configuration, served: Outputs) -> HeldOutComparison:
        """Compare the results of one configuration."""
        actual = [values[self._usable] for values in served]
        disagreeing = int((~self._agreement.find_agreeing_rows(self._expected, actual)).sum())
        if self._labels is None:
            return HeldOutComparison(self._rows, disagreeing)
        truth = self._labels.truth[self._usable]
        metric, old = measure_labels(self._config, self._labels.output, truth, self._expected)
        _, new = measure_labels(self._config, self._labels.output, truth, actual)
        scores: MetricScores = {"name": metric.name, "fp32": metric.reduce(old), "optimized": metric.reduce(new)}
        limit = _CASCADE_STANDARD_ERRORS if step.stages else STANDARD_ERRORS
        is_worse = metric.loss(new) > metric.loss(old) and not metric.is_within_chance(new, old, limit)
        return HeldOutComparison(self._rows, disagreeing, scores, is_worse, is_cascade=bool(step.stages))
