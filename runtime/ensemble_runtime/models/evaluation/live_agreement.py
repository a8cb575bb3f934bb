"""Compares the outputs of a candidate version with those of the current one, batch by batch. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.rollouts.analysis import SCALE_ROWS, Analysis, AnalysisSums, Share
from ensemble_runtime.config.rollouts.differences import MAX_KEY_LENGTH, Difference, pool_differences
from ensemble_runtime.models.evaluation.agreement import (
    OfflineCombiner,
    OutputAgreement,
    Outputs,
    find_finite_rows,
    select_measure,
)
from ensemble_runtime.models.evaluation.result_agreement import (
    SCALE_BYTES,
    Leaves,
    ResultComparator,
    flatten_result,
    flatten_whole_result,
    is_whole,
    read_result,
)
from ensemble_runtime.models.evaluation.result_differences import DifferenceMeter
from ensemble_runtime.models.evaluation.result_features import Path

_MEMBER_TOLERANCE = 0.5
"""A retrained member may differ much more than the ensemble; only an unrelated output disagrees."""
_TIMING_ROWS = 16
"""Minimum rows in one timing, so that most timings include the later stages of a cascade."""
_MAX_REMEMBERED_ROWS = 2**16
_REPORTED_KEYS = 16
_MEMBER_ROWS = 32


class RowComparator:
    """Counts the agreeing rows of two streams of outputs, by the measures of `OutputAgreement`."""

    def __init__(self, config: RuntimeConfig, tolerance: float) -> None:
        self._config, self._tolerance = config, tolerance
        self._sample: list[Outputs] = []
        self.disagreeing_rows: Counter[str] = Counter()
        has_values = any(select_measure(config, spec) == "value" for spec in config.outputs)
        self._agreement = None if has_values else OutputAgreement(config, tolerance, ())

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
        agreeing = self._agreement.find_agreeing_rows(expected, actual)
        if not agreeing.all():
            self.disagreeing_rows += Counter(self._agreement.count_disagreeing_rows(expected, actual))
        return Share(total=len(agreeing), passed=int(agreeing.sum()))

    def _add_to_sample(self, expected: Outputs) -> None:
        self._sample.append(expected)
        has_rows = sum(len(batch[0]) for batch in self._sample) >= SCALE_ROWS
        sample_bytes = sum(values.nbytes for batch in self._sample for values in batch)
        if has_rows or sample_bytes >= SCALE_BYTES:
            # Outputs that vary in shape, or that are too large for many rows, get one scale for all their elements.
            sample = [
                np.concatenate(batches, axis=0 if has_rows and spec.fixed else None)
                for spec, batches in zip(self._config.outputs, zip(*self._sample, strict=True), strict=True)
            ]
            self._agreement, self._sample = OutputAgreement(self._config, self._tolerance, sample), []


class ItemComparator:
    """Counts the agreeing items of two streams of results. Outputs that declare their `kind` are compared as rows."""

    def __init__(
        self, config: RuntimeConfig, specs: Sequence[TensorSpec], tolerance: float, usual_keys: Collection[Path] = ()
    ) -> None:
        """`usual_keys` may be reported; see `DifferenceMeter`."""
        self._usual_keys = usual_keys
        self._specs = specs
        self._declared = [index for index, spec in enumerate(specs) if spec.kind is not None]
        self._others = [index for index, spec in enumerate(specs) if spec.kind is None]
        self._other_specs = [specs[index] for index in self._others]
        declared_specs = tuple(specs[index] for index in self._declared)
        self._rows = RowComparator(config.model_copy(update={"outputs": declared_specs}), tolerance)
        self._results = ResultComparator(tolerance)
        self.disagreeing_rows = self._rows.disagreeing_rows

    def compare(self, expected: Outputs, actual: Outputs) -> Share:
        """Compare one batch."""
        return sum((self._compare_item(expected, actual, item) for item in range(len(expected[0]))), Share())

    def _compare_item(self, expected: Outputs, actual: Outputs, item: int) -> Share:
        if is_whole(expected, item) or is_whole(actual, item):
            results = [read_result(self._specs, outputs, item) for outputs in (expected, actual)]
            return self._compare_leaves(*map(flatten_whole_result, results))
        leaves = []
        rows = []
        for outputs in (expected, actual):
            leaves.append(flatten_result(self._other_specs, [outputs[index][item] for index in self._others]))
            rows.append([outputs[index][item : item + 1] for index in self._declared])
        share = self._compare_leaves(*leaves)
        if not self._declared:
            return share
        declared = self._rows.compare(*rows)
        return Share(total=min(share.total, declared.total), passed=min(share.passed, declared.passed))

    def _compare_leaves(self, expected: Leaves, actual: Leaves) -> Share:
        share = self._results.compare(expected, actual)
        self.disagreeing_rows.update(set(map(self._name_key, self._results.disagreeing_paths)))
        return share

    def _name_key(self, path: Sequence[str | int]) -> str:
        keys = tuple(key for key in path if isinstance(key, str))
        while len(keys) > 1 and keys not in self._usual_keys:
            keys = keys[:-1]
        return ".".join(keys)


class MemberComparator:
    """Compares the outputs of a changed member with those of its previous model."""

    def __init__(self, config: RuntimeConfig, name: str) -> None:
        returned = next(member.returns for member in config.members if member.name == name)
        self._own = []
        for index, spec in enumerate(config.outputs):
            if not spec.is_derived and (returned is None or spec.name in returned):
                self._own.append(index)
        specs = tuple(config.outputs[index] for index in self._own)
        self._meter = DifferenceMeter(specs, name)
        self._comparator: RowComparator | ItemComparator
        if rule_traits(config.combination.rule).combines:
            self._comparator = RowComparator(config.model_copy(update={"outputs": specs}), _MEMBER_TOLERANCE)
        else:
            self._comparator = ItemComparator(config, specs, _MEMBER_TOLERANCE)

    def compare(self, expected: Outputs, actual: Outputs) -> Share:
        """Compare one batch, unless the transforms of the two versions have split it differently."""
        if len(expected[0]) != len(actual[0]):
            return Share()
        return self._comparator.compare([expected[i] for i in self._own], [actual[i] for i in self._own])

    def measure_differences(self, expected: Outputs, actual: Outputs) -> list[Difference]:
        """Return the sums of one batch for the default check."""
        expected = [expected[index] for index in self._own]
        actual = [actual[index] for index in self._own]
        is_serialized = expected[0].dtype == np.uint8 and expected[0].ndim > 1
        if is_serialized or len(expected[0]) != len(actual[0]):
            return []
        return self._meter.compare(expected, actual, range(min(len(expected[0]), _MEMBER_ROWS)))


@dataclass(frozen=True)
class MirrorResult:
    """The result of one batch under one version, with every member's output."""

    combined: Outputs
    members: Mapping[str, Outputs]
    """The outputs of the members that are not shadows, in the order of the configuration."""
    seconds: Mapping[str, float]
    """The compute time of each of those members."""
    is_postprocessed: bool = False
    """Whether `combined` holds the results of the transforms. `members` then has at most the first rows."""
    repeated: Outputs | None = None
    """`combined` of a second run, which shows the keys that are random."""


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
        self._ensemble = RowComparator(current, analysis.row_tolerance)
        results = [spec for spec in current.request_signature.outputs if not spec.on_request]
        self._row_meter = DifferenceMeter(current.outputs)
        self._result_meter = DifferenceMeter(results)
        self._results = ItemComparator(current, results, analysis.row_tolerance, self._result_meter.usual_keys)
        self._seen_inputs: set[int] = set()
        self._members = {name: MemberComparator(current, name) for name in changed}
        self._timed_rows, self._seconds = 0, np.zeros(2)

    def compare(self, current: MirrorResult, candidate: MirrorResult, inputs: Sequence[int] = ()) -> AnalysisSums:
        """Return the sums of one batch. `inputs` has a hash for each row, so that repeated requests count once."""
        served = []
        for i, (result, cascade) in enumerate(zip((current, candidate), self._cascades, strict=True)):
            # A cascade is replayed, and each member costs only the share of the rows that reaches it.
            if cascade is None or result.is_postprocessed:
                outputs, loads = result.combined, np.ones(1)
            else:
                outputs, loads = cascade.combine([*result.members.values()])
            served.append(outputs)
            self._seconds[i] += np.sum(np.multiply(list(result.seconds.values()), loads))
        members = {}
        for name in self._members.keys() & current.members.keys() & candidate.members.keys():
            members[name] = self._members[name].compare(current.members[name], candidate.members[name])
        is_finite = find_finite_rows(served[0])
        failed = int((is_finite & ~find_finite_rows(served[1])).sum())
        ensemble = self._results if current.is_postprocessed else self._ensemble
        differences = pool_differences(self._measure_differences(current, candidate, served, inputs))
        rows = ensemble.compare(*served)
        keys = {key[-MAX_KEY_LENGTH:]: count for key, count in ensemble.disagreeing_rows.most_common(_REPORTED_KEYS)}
        ensemble.disagreeing_rows.clear()
        sums = AnalysisSums(
            rows=rows,
            members=members,
            failed_rows=failed,
            differences=differences,
            disagreeing_rows=keys,
            scale_rows=max(0, int(is_finite.sum()) - rows.total) or None,
        )
        self._timed_rows += len(served[0][0])
        if self._timed_rows < _TIMING_ROWS or not self._seconds.all():
            return sums
        slowdown = float(self._seconds[1] / self._seconds[0])
        self._timed_rows, self._seconds = 0, np.zeros(2)
        timing = Share(total=1, passed=int(slowdown <= self._max_slowdown))
        return sums.model_copy(update={"timings": timing, "log_slowdown": math.log(slowdown)})

    def _measure_differences(
        self, current: MirrorResult, candidate: MirrorResult, served: Sequence[Outputs], inputs: Sequence[int]
    ) -> list[Difference]:
        rows = self._select_new_rows(inputs) if inputs else range(len(served[0][0]))
        if current.is_postprocessed:
            differences = self._result_meter.compare(served[0], served[1], rows, current.repeated)
        else:
            differences = self._row_meter.compare(served[0], served[1], rows)
        if not differences:
            return []
        for name in sorted(self._members.keys() & current.members.keys() & candidate.members.keys()):
            differences += self._members[name].measure_differences(current.members[name], candidate.members[name])
        return differences

    def _select_new_rows(self, inputs: Sequence[int]) -> list[int]:
        if len(self._seen_inputs) > _MAX_REMEMBERED_ROWS:
            self._seen_inputs.clear()
        rows = {digest: row for row, digest in enumerate(inputs) if digest not in self._seen_inputs}
        self._seen_inputs.update(rows)
        return list(rows.values())
