"""Compares the outputs of a candidate version with those of the current one, batch by batch. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.analysis import Analysis, AnalysisSums, Share
from ensemble_runtime.evaluation.agreement import Agreement, OfflineCombiner, Outputs, find_finite_rows, select_measure

_SCALE_ROWS, _SCALE_BYTES = 128, 1 << 22
"""The first rows, up to either limit, set the scale of values and are not counted."""
_MEMBER_TOLERANCE = 0.5
"""A retrained member may differ much more than the ensemble; only an unrelated output disagrees."""
_TIMING_ROWS = 16
"""Minimum rows in one timing, so that most timings include the later stages of a cascade."""


class RowComparator:
    """Counts the agreeing rows of two streams of outputs, by the measures of `Agreement`."""

    def __init__(self, config: RuntimeConfig, tolerance: float) -> None:
        self._config, self._tolerance = config, tolerance
        self._sample: list[Outputs] = []
        has_values = any(select_measure(config, spec) == "value" for spec in config.outputs)
        self._agreement = None if has_values else Agreement(config, tolerance, ())

    def compare(self, expected: Outputs, actual: Outputs) -> Share:
        """Compare one batch. Rows whose expected output has NaN, e.g. for missing inputs, are left out."""
        known = find_finite_rows(expected)
        if not known.any():
            return Share()
        expected, actual = [x[known] for x in expected], [x[known] for x in actual]
        if self._agreement is None:
            self._add_to_sample(expected)
            return Share()
        if any(one.shape != other.shape for one, other in zip(expected, actual, strict=True)):
            return Share(total=len(expected[0]))
        return Share(total=len(expected[0]), passed=int(self._agreement.find_agreeing_rows(expected, actual).sum()))

    def _add_to_sample(self, expected: Outputs) -> None:
        self._sample.append(expected)
        has_rows = sum(len(batch[0]) for batch in self._sample) >= _SCALE_ROWS
        if has_rows or sum(x.nbytes for batch in self._sample for x in batch) >= _SCALE_BYTES:
            # Outputs that vary in shape, or that are too large for many rows, get one scale for all their elements.
            sample = [
                np.concatenate(batches, axis=0 if has_rows and spec.fixed else None)
                for spec, batches in zip(self._config.outputs, zip(*self._sample, strict=True), strict=True)
            ]
            self._agreement, self._sample = Agreement(self._config, self._tolerance, sample), []


@dataclass(frozen=True)
class MirrorResult:
    """The result of one batch under one version, with every member's output."""

    combined: Outputs
    members: Mapping[str, Outputs]
    """The outputs of the members that are not shadows, in the order of the configuration."""
    seconds: Mapping[str, float]
    """The compute time of each of those members."""


class VersionComparator:
    """Turns the results of both versions on the same rows into `AnalysisSums`."""

    def __init__(
        self, current: RuntimeConfig, candidate: RuntimeConfig, analysis: Analysis, changed: Sequence[str]
    ) -> None:
        """`changed` names the members whose model differs."""
        self._max_slowdown = analysis.max_slowdown or math.inf
        costs = {member.name: 1.0 for member in current.members}
        self._cascades = [
            OfflineCombiner(config, None, costs) if config.combination.cascade else None
            for config in (current, candidate)
        ]
        self._ensemble = RowComparator(current, analysis.tolerance)
        self._own = [i for i, spec in enumerate(current.outputs) if not spec.is_derived]
        member_config = current.model_copy(update={"outputs": tuple(current.outputs[i] for i in self._own)})
        self._members = {name: RowComparator(member_config, _MEMBER_TOLERANCE) for name in changed}
        self._timed_rows, self._seconds = 0, np.zeros(2)

    def compare(self, current: MirrorResult, candidate: MirrorResult) -> AnalysisSums:
        """Return the sums of one batch."""
        served = []
        for i, (result, cascade) in enumerate(zip((current, candidate), self._cascades, strict=True)):
            # A cascade is replayed, and each member costs only the share of the rows that reaches it.
            outputs, loads = cascade.combine([*result.members.values()]) if cascade else (result.combined, 1.0)
            served.append(outputs)
            self._seconds[i] += np.sum(np.multiply([result.seconds[name] for name in result.members], loads))
        members = {
            name: comparator.compare(*([x.members[name][i] for i in self._own] for x in (current, candidate)))
            for name, comparator in self._members.items()
            if name in current.members and name in candidate.members
        }
        failed = int((find_finite_rows(served[0]) & ~find_finite_rows(served[1])).sum())
        sums = AnalysisSums(rows=self._ensemble.compare(*served), members=members, failed_rows=failed)
        self._timed_rows += len(served[0][0])
        if self._timed_rows < _TIMING_ROWS or not self._seconds.all():
            return sums
        slowdown = float(self._seconds[1] / self._seconds[0])
        self._timed_rows, self._seconds = 0, np.zeros(2)
        timing = Share(total=1, passed=int(slowdown <= self._max_slowdown))
        return sums.model_copy(update={"timings": timing, "log_slowdown": math.log(slowdown)})
