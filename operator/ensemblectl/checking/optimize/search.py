"""What every search of `optimize` shares: the test of its configurations on held-out rows, and the report."""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import CONFIDENCE, OutputAgreement, Outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.optimize.commands import OptimizationRequest
from ensemblectl.checking.optimize.report import (
    CandidateReport,
    Cost,
    HeldOutDecision,
    MemberReport,
    OptimizationReport,
    SearchTerms,
    VariantReport,
)
from ensemblectl.checking.tuning.configurations import Configuration
from ensemblectl.checking.tuning.held_out_test import HeldOutComparison, HeldOutTest, Labels, choose_step, judge_steps
from ensemblectl.checking.tuning.precision import count_test_rows_needed
from ensemblectl.checking.tuning.result_agreement import select_result_measure
from ensemblectl.checking.tuning.variants import Variant


class Search(ABC):
    """A subclass measures the variants of the members, and computes the results of a configuration."""

    _scored: RuntimeConfig
    """The ensemble with the outputs that are compared."""
    _agreement: OutputAgreement
    _references: list[Variant]
    _variants: list[list[Variant]]
    """All variants of each member, for the report."""
    _choices: list[list[Variant]]
    """The variants to which the indices of a configuration refer."""

    def __init__(self, request: OptimizationRequest, rows: dict[str, Array]) -> None:
        """`rows` is the result of `split_rows`."""
        self._request = request
        self._rows = rows

    @abstractmethod
    def search_precisions(self) -> OptimizationReport:
        """Return the report on the fastest precisions that pass the test."""

    @abstractmethod
    def _combine(self, step: Configuration | None, rows: Array) -> tuple[Outputs, Array]:
        """Return the results and each member's share of the rows. Without a step, they are those of FP32."""

    @abstractmethod
    def _test_step(self, test: HeldOutTest, step: Configuration, activity: str) -> HeldOutComparison | None:
        """Return a step's comparison on the test rows, or None if a member fails on them."""

    def write_preview(self) -> None:
        """Write the results of the labelled output for the search rows."""
        assert self._request.labelled is not None
        expected, _ = self._combine_references(self._rows["search"])
        names = [spec.name for spec in self._scored.outputs]
        np.save(self._request.folder / "preview.npy", expected[names.index(self._request.labelled.name)])

    def _keep_test_rows(self, steps: Sequence[Configuration], affordable_rows: int, min_multiple: int) -> None:
        needed = count_test_rows_needed(self._request.agreement)
        limit = self._request.max_rows or max(affordable_rows // needed, min_multiple) * needed
        self._rows["test"] = self._rows["test"][: limit if steps else 0]

    def _create_test(self) -> HeldOutTest:
        rows = self._rows["test"]
        labels = None
        if self._request.labelled is not None:
            labels = Labels(self._request.labelled, np.load(self._request.folder / "truth.npy")[rows])
        expected, _ = self._combine_references(rows)
        return HeldOutTest(self._scored, self._agreement, self._request.agreement, expected, labels)

    def _judge_steps(
        self, test: HeldOutTest, steps: Sequence[Configuration], *, measures_all: bool
    ) -> list[HeldOutDecision]:
        """Test the steps in order, until the test ends. With `measures_all`, the others are measured too."""

        @functools.cache
        def measure_step(index: int) -> HeldOutComparison | None:
            return self._test_step(test, steps[index], f"testing candidate {index + 1} of {len(steps)}")

        verdicts = judge_steps(map(measure_step, range(len(steps))), self._request.agreement)
        results: list[HeldOutDecision] = []
        for index in range(len(steps)):
            is_tested = index < len(verdicts)
            result = HeldOutDecision(verdict=verdicts[index] if is_tested else "untested")
            outcome = measure_step(index) if is_tested or measures_all else None
            results.append(result if outcome is None else {**result, **outcome.describe()})
        return results

    def _list_variants(self, *steps: Configuration) -> list[Variant]:
        """Return the distinct variants of some configurations; for one, in the order of its members."""
        variants = (self._choices[member][variant] for step in steps for member, variant in step.kept.items())
        return list(dict.fromkeys(variants))

    def _check_labelled_shape(self, results: Outputs) -> None:
        labelled = self._request.labelled
        for spec, values in zip(self._scored.outputs, results, strict=True):
            is_labelled = labelled is not None and spec.name == labelled.name
            if is_labelled and values.dtype == object:
                raise DataError(f"--labels: result '{spec.name}' differs in shape between items; omit them")

    def _combine_references(self, rows: Array) -> tuple[Outputs, Array]:
        return self._combine(None, rows)

    def _measure_loads(self, step: Configuration | None, rows: Array) -> Array:
        return self._combine(step, rows)[1]

    def _name_stages(self, step: Configuration) -> list[list[str]]:
        return [[self._references[member].member.name for member in stage] for stage in step.stages]

    def _report(self, steps: Sequence[Configuration], tests: Sequence[HeldOutDecision]) -> OptimizationReport:
        loads = self._measure_loads(None, self._rows["test" if steps else "search"])
        full = _describe_cost(self._references, loads)
        candidates = [self._describe_step(step, test, full) for step, test in zip(steps, tests, strict=True)]

        best = choose_step([test["verdict"] for test in tests])
        chosen = self._references if best is None else self._list_variants(steps[best])
        report: OptimizationReport = {
            **self._describe_terms(),
            **full,
            "speedup": 1.0,
            "agreement": 1.0,
            "agreementLowerBound": 1.0,
            "fp32SecondsPerRow": full["secondsPerRow"],
            "fp32MemoryBytes": full["memoryBytes"],
            "members": [_describe_member(own, chosen) for own in self._variants],
            "candidates": candidates,
            "chosen": best,
        }
        if best is not None:
            _adopt_candidate(report, candidates[best])
        elif tests and "metric" in tests[0]:
            report["metric"] = tests[0]["metric"] | {"optimized": tests[0]["metric"]["fp32"]}
        return report

    def _describe_terms(self) -> SearchTerms:
        measures = {spec.name: select_result_measure(self._scored, spec) for spec in self._scored.outputs}
        unknown = {x.member.name: x.results.unknown_categories for x in self._references if x.results is not None}
        return {
            "rows": {"given": self._request.rows} | {name: len(rows) for name, rows in self._rows.items()},
            "targetAgreement": self._request.agreement,
            "confidence": CONFIDENCE,
            "tolerance": self._request.tolerance,
            "measures": {name: measure for name, measure in measures.items() if measure},
            "unknownCategories": {name: counts for name, counts in unknown.items() if counts},
        }

    def _describe_step(self, step: Configuration, test: HeldOutDecision, full: Cost) -> CandidateReport:
        variants = self._list_variants(step)
        loads = self._measure_loads(step, self._rows["test" if "agreement" in test else "search"])
        cost = _describe_cost(variants, loads)
        description: CandidateReport = {
            "precisions": {x.member.name: x.name for x in variants},
            **cost,
            "speedup": full["secondsPerRow"] / cost["secondsPerRow"],
            **test,
        }
        if step.stages:
            load_of = dict(zip(step.kept, loads.tolist(), strict=True))
            description["cascade"] = {
                "stages": self._name_stages(step),
                "thresholds": list(step.thresholds),
                "thresholdsOf": step.certainty.value,
                "reached": [round(load_of[stage[0]], 4) for stage in step.stages],
            }
        return description


def _adopt_candidate(report: OptimizationReport, candidate: CandidateReport) -> None:
    """Replace the figures of FP32 with those of the chosen candidate."""
    for key in ("secondsPerRow", "speedup", "agreement", "agreementLowerBound"):
        report[key] = candidate[key]
    report["memoryBytes"] = candidate["memoryBytes"]
    if "cascade" in candidate:
        report["cascade"] = candidate["cascade"]
    if "metric" in candidate:
        report["metric"] = candidate["metric"]


def _describe_cost(variants: Sequence[Variant], loads: Array) -> Cost:
    """Return the device time per row, in a cascade for the rows that reach each member, and the memory."""
    seconds = float(loads @ [variant.seconds for variant in variants])
    return {"secondsPerRow": seconds, "memoryBytes": sum(variant.memory_bytes for variant in variants)}


def _describe_member(variants: Sequence[Variant], chosen: Sequence[Variant]) -> MemberReport:
    """Describe a member's variants, and the chosen one. Its `variant` is None if it is dropped."""
    own = next((variant for variant in variants if variant in chosen), None)
    member = (own or variants[0]).member
    return {
        "name": member.name,
        "variant": None if own is None else own.name,
        "precision": member.precision.value,
        "calibration": member.calibration,
        "variants": [_describe_variant(variant) for variant in variants],
    }


def _describe_variant(variant: Variant) -> VariantReport:
    description: VariantReport = {"name": variant.name}
    if variant.results is not None:
        description |= {"secondsPerRow": variant.seconds, "memoryBytes": variant.memory_bytes}
    if variant.skipped:
        description["skipped"] = variant.skipped
    return description
