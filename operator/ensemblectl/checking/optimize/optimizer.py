"""Finds the cheapest way to serve an ensemble whose output still agrees with FP32 on new data.

The rows are split at random. Calibration rows give the INT8 ranges. Search rows give the time and the outputs of each
variant of each member, and from those a sequence of ever cheaper and less exact configurations. Test rows then decide
how far along that sequence to go, so a poor sequence can only cost speed.

With the rule Transform or `postprocess`, whole items take the place of these rows, and members run on all rows of each.
A joint search still orders its configurations by the rule's output, but tests their final results. A program whose own
modules run on a GPU has no rows that could be stored, so `program_search` runs it whole.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import OutputAgreement, Outputs, find_finite_rows
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.optimize.commands import OptimizationRequest
from ensemblectl.checking.optimize.program_search import ProgramSearch
from ensemblectl.checking.optimize.report import (
    HeldOutDecision,
    OptimizationReport,
)
from ensemblectl.checking.optimize.search import Search
from ensemblectl.checking.tuning.commands import SearchScope
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption, Simulator
from ensemblectl.checking.tuning.held_out_test import (
    PASSED,
    HeldOutComparison,
    HeldOutTest,
)
from ensemblectl.checking.tuning.item_results import ItemCombiner, declare_results
from ensemblectl.checking.tuning.joint_search import SearchProblem, order_configurations
from ensemblectl.checking.tuning.precision import order_choices, split_rows
from ensemblectl.checking.tuning.report import NoReport
from ensemblectl.checking.tuning.result_agreement import ResultAgreement
from ensemblectl.checking.tuning.variants import VariantRunner, measure_own_error

_TEST_SECONDS = 240
"""Unless the user sets a row limit, the test uses the rows that take this long, or a few times the minimum."""
_TIE_BREAK = 1e-4


def optimize(
    request: OptimizationRequest, cache: Path, emit: Callable[[object], None]
) -> OptimizationReport | NoReport:
    """Return the report with the chosen configuration; `emit` receives progress records.

    Raises:
        EnsembleError: There are too few rows, or a member cannot be loaded or fails on the data in FP32.
    """
    search = _Optimization(request, cache, emit) if request.program is None else ProgramSearch(request, cache, emit)
    if request.preview:
        search.write_preview()
        return {}
    if request.scope is not None and isinstance(search, _Optimization):
        return search.search_jointly(request.scope)
    return search.search_precisions()


class _Optimization(Search):
    def __init__(self, request: OptimizationRequest, cache: Path, emit: Callable[[object], None]) -> None:
        """Split the rows, and run the search rows in FP32."""
        rows = split_rows(request.rows, request.agreement, request.max_rows, is_joint=request.scope is not None)
        super().__init__(request, rows)
        self._config = request.config
        self._items: ItemCombiner | None = None
        self._scored = self._config
        if request.items is not None:
            self._items = ItemCombiner(request.items, np.load(request.folder / "items.npy"), cache)
            self._scored = declare_results(self._config, self._items.outputs)
        self._item_results: dict[tuple[Configuration | None, bytes], tuple[Outputs, Array]] = {}
        self._runner = VariantRunner(self._config, request.folder, cache, emit)
        self._references = self._runner.measure_references(self._list_member_rows(self._rows["search"]))
        self._variants = [[reference] for reference in self._references]
        self._choices = self._variants
        self._unchanged = Configuration((0,) * len(self._references))

        seconds = [reference.seconds for reference in self._references]
        self._simulator = Simulator(self._config, self._runner.stacking_model, seconds)
        self._reference_simulator = self._simulator
        if request.scope is not None and self._config.combination.cascade is not None:
            # A cascade that stays spends the same budget as everything else.
            combination = self._config.combination.model_copy(update={"cascade": None})
            self._reference_simulator = Simulator(
                self._config.model_copy(update={"combination": combination}), None, seconds
            )
        comparison = OutputAgreement if self._items is None else ResultAgreement
        self._agreement = comparison(self._scored, request.tolerance, self._combine_references(self._rows["search"])[0])

    def search_precisions(self) -> OptimizationReport:
        self._try_precisions()
        expected, loads = self._combine_references(self._rows["search"])
        options = []
        for member, (own, load) in enumerate(zip(self._choices, loads, strict=True)):
            options.append([(load * x.seconds, self._measure_error(expected, member, i)) for i, x in enumerate(own)])
        steps = [Configuration(choice) for choice in order_choices(options)]
        self._limit_test_rows(steps, min_multiple=2)
        return self._report(steps, self._test(steps, measures_all=False))

    def search_jointly(self, scope: SearchScope) -> OptimizationReport:
        # 1. Measure the variants that the members may have.
        if scope.precisions:
            self._try_precisions()
        else:
            self._keep_precisions()

        # 2. Order the configurations. Settings that stay must pass the test first.
        steps = order_configurations(self._make_problem(scope))
        keeps_precision = any(own[0] is not full for own, full in zip(self._choices, self._references, strict=True))
        keeps_settings = keeps_precision or self._config.combination.cascade is not None
        if keeps_settings:
            steps.insert(0, self._unchanged)

        # 3. Test them.
        self._limit_test_rows(steps, min_multiple=3)
        tests = self._test(steps, measures_all=True)
        if keeps_settings and tests[0]["verdict"] != PASSED:
            raise DataError(
                "--search: the precisions or the cascade that the manifest already has fail the test at an agreement "
                f"of {self._request.agreement:g}; search them too, or lower --agreement"
            )
        report = self._report(steps, tests)
        # The test has established the target. The bound of a step that was chosen for passing would be too high.
        if report["chosen"] is not None:
            report["agreementLowerBound"] = self._request.agreement
        return report

    def _try_precisions(self) -> None:
        calibration = self._list_member_rows(self._rows["calibration"])
        search = self._list_member_rows(self._rows["search"])
        self._variants = self._runner.measure_variants(self._references, calibration, search)
        self._choices = [[variant for variant in own if variant.skipped is None] for own in self._variants]

    def _keep_precisions(self) -> None:
        for own, member in zip(self._variants, self._runner.members, strict=True):
            if member.precision is not own[0].member.precision:
                own.append(self._runner.open_variant(member))
        self._choices = [own[-1:] for own in self._variants]

    def _make_problem(self, scope: SearchScope) -> SearchProblem:
        # The calibration rows are not tested, so they can help to search.
        rows = self._list_member_rows(np.concatenate([self._rows["calibration"], self._rows["search"]]))
        variants = dict.fromkeys([*self._references, *(variant for own in self._choices for variant in own)])
        self._runner.require(list(variants), rows, "running the other search rows")
        outputs = [reference.get_outputs(rows) for reference in self._references]
        expected, _ = self._reference_simulator.combine(self._unchanged, outputs)
        is_finite = find_finite_rows(expected)
        if not is_finite.any():
            raise DataError("data: the result of every search row is NaN; fill in the missing values")
        options = {variant: MemberOption(variant.seconds, variant.get_outputs(rows[is_finite])) for variant in variants}
        return SearchProblem(
            config=self._config,
            simulator=self._simulator,
            agreement=OutputAgreement(self._config, self._request.tolerance, expected)
            if self._items
            else self._agreement,
            expected=[values[is_finite] for values in expected],
            references=[options[reference] for reference in self._references],
            options=[[options[variant] for variant in own] for own in self._choices],
            min_members=scope.min_members,
            tunes_cascade=scope.cascade,
        )

    def _measure_error(self, expected: Outputs, member: int, variant: int) -> float:
        """Return the error of the combined output if only one member changes. Votes often hide it, which is a tie."""
        if variant == 0:
            return 0.0
        selection = tuple(variant if other == member else 0 for other in range(len(self._references)))
        actual, _ = self._combine(Configuration(selection), self._rows["search"])
        rows = self._list_member_rows(self._rows["search"])
        own = measure_own_error(self._references[member], self._choices[member][variant], rows)
        return self._agreement.measure_error(expected, actual) + _TIE_BREAK * (own or 0.0)

    def _limit_test_rows(self, steps: Sequence[Configuration], min_multiple: int) -> None:
        seconds = sum(variant.seconds for variant in {*self._references, *self._list_variants(*steps)})
        seconds *= len(self._list_member_rows(self._rows["search"])) / len(self._rows["search"])
        self._keep_test_rows(steps, int(_TEST_SECONDS * len(self._config.devices) / seconds), min_multiple)

    def _test(self, steps: Sequence[Configuration], *, measures_all: bool) -> list[HeldOutDecision]:
        if not steps:
            return []
        rows = self._rows["test"]
        self._runner.require(self._references, self._list_member_rows(rows), "testing FP32")
        test = self._create_test()
        if measures_all:
            self._runner.measure(
                self._list_variants(*steps), self._list_member_rows(rows), "testing the other precisions"
            )
        return self._judge_steps(test, steps, measures_all=measures_all)

    def _test_step(self, test: HeldOutTest, step: Configuration, activity: str) -> HeldOutComparison | None:
        variants = self._list_variants(step)
        has_failed = any(variant.skipped for variant in variants)
        if has_failed or self._runner.measure(variants, self._list_member_rows(self._rows["test"]), activity):
            return None
        return test.measure(step, self._combine(step, self._rows["test"])[0])

    def _list_member_rows(self, rows: Array) -> Array:
        return rows if self._items is None else self._items.list_rows(rows)

    def _combine(self, step: Configuration | None, rows: Array) -> tuple[Outputs, Array]:
        key = step, rows.tobytes()
        if key in self._item_results:
            return self._item_results[key]
        variants = self._references if step is None else self._list_variants(step)
        simulator = self._reference_simulator if step is None else self._simulator
        outputs = [variant.get_outputs(self._list_member_rows(rows)) for variant in variants]
        if self._items is None:
            return simulator.combine(step or self._unchanged, outputs)
        if rule_traits(self._config.combination.rule).combines:
            combined, loads = simulator.combine(step or self._unchanged, outputs)
            self._item_results[key] = self._items.postprocess(rows, combined), loads
        else:
            self._item_results[key] = self._items.combine(rows, outputs), np.ones(len(variants))
        self._check_labelled_shape(self._item_results[key][0])
        return self._item_results[key]
