"""Finds the fastest precisions for the modules of a saved program on a GPU.

The program decides what its modules get, so each configuration runs it on all its records again. To keep those runs
few, the folds of one architecture share a precision. The reference is the program as it is, also if that has 16 bits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from ensemble_runtime.config import DeviceKind, Member, Precision
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.optimize.commands import OptimizationRequest
from ensemblectl.checking.optimize.report import OptimizationReport
from ensemblectl.checking.optimize.search import Search
from ensemblectl.checking.tuning.configurations import Configuration
from ensemblectl.checking.tuning.held_out_test import HeldOutComparison, HeldOutTest
from ensemblectl.checking.tuning.item_results import declare_results
from ensemblectl.checking.tuning.output_cache import RowResults
from ensemblectl.checking.tuning.precision import MAX_STEP_RATIO, MAX_TIME_RATIO, order_choices, split_rows
from ensemblectl.checking.tuning.report import TrialProgress
from ensemblectl.checking.tuning.result_agreement import ResultAgreement
from ensemblectl.checking.tuning.variants import Variant

_PRECISIONS = (Precision.TF32, Precision.FP16, Precision.BF16)
"""From the most exact to the least."""
_REFERENCE = "the program's own precision"
_TEST_SECONDS = 60
"""Unless the user sets a row limit, the test uses the records that take this long, or twice the minimum."""


@dataclass
class _Group:
    """The members that share a precision."""

    members: list[int] = field(default_factory=list)
    options: list[tuple[float, float]] = field(default_factory=list)
    """The device time and the error of each choice; see `order_choices`."""


class ProgramSearch(Search):
    """It loads the program once, in this process."""

    def __init__(self, request: OptimizationRequest, cache: Path, emit: Callable[[object], None]) -> None:
        """Split the records, and run those of the search in the program's own precision."""
        super().__init__(request, split_rows(request.rows, request.agreement, request.max_rows, calibrates=False))
        self._emit = emit
        emit(TrialProgress(activity="loading the program", done=0.0))
        bind(next(device for device in request.config.devices if device.kind is DeviceKind.GPU))
        from ensemblectl.checking.optimize.program_runner import ProgramRunner  # it imports torch, after `bind`

        self._runner = ProgramRunner(request, cache)
        self._scored = declare_results(request.config, self._runner.outputs)
        self._references = [Variant(_restore_precision(member), "own") for member in self._runner.members]
        self._variants = [[reference] for reference in self._references]
        self._choices = [[reference] for reference in self._references]
        self._reference_results: dict[bytes, Outputs] = {}

        started = time.monotonic()
        expected, _ = self._combine_references(self._rows["search"])
        self._record_seconds = (time.monotonic() - started) / len(self._rows["search"])
        self._agreement = ResultAgreement(self._scored, request.tolerance, expected)

    def search_precisions(self) -> OptimizationReport:
        """See `Search.search_precisions`."""
        groups = self._group_members()
        for group in groups:
            self._try_precisions(group)
        steps = [self._configure(groups, choice) for choice in order_choices([group.options for group in groups])]

        run_seconds = (1 + len(steps)) * self._record_seconds
        self._keep_test_rows(steps, int(_TEST_SECONDS / run_seconds), min_multiple=2)
        tests = self._judge_steps(self._create_test(), steps, measures_all=False) if steps else []
        report = self._report(steps, tests)
        report["reference"] = _REFERENCE
        return report

    def _group_members(self) -> list[_Group]:
        groups: dict[Hashable, _Group] = {}
        for index, reference in enumerate(self._references):
            key = self._runner.describe_architecture(reference.member), reference.member.precision
            groups.setdefault(key, _Group()).members.append(index)
        return list(groups.values())

    def _configure(self, groups: Sequence[_Group], choice: Sequence[int]) -> Configuration:
        selection: dict[int, int] = {}
        for group, variant in zip(groups, choice, strict=True):
            selection |= dict.fromkeys(group.members, variant)
        return Configuration(tuple(selection[member] for member in range(len(self._references))))

    def _try_precisions(self, group: _Group) -> None:
        """Add the variants of a group's members, and as choices those that are worth a test."""
        references = [self._references[member] for member in group.members]
        self._emit(TrialProgress(activity=f"timing {references[0].member.name}", done=0.0))
        group.options.append((self._time_variants(references), 0.0))
        for precision in _PRECISIONS:
            members = [reference.member.model_copy(update={"precision": precision}) for reference in references]
            variants = [Variant(member, precision.value) for member in members]
            try:
                reason = self._explain_unavailable(references[0].member, precision) or self._add_choice(group, variants)
            except EnsembleError as error:
                reason = str(error)
            for member, variant in zip(group.members, variants, strict=True):
                variant.skipped = reason
                self._variants[member].append(variant)

    def _explain_unavailable(self, member: Member, precision: Precision) -> str | None:
        if member.precision is not Precision.FP32:
            return f"the member is fixed to {member.precision.value}"
        return self._runner.explain_unchanged(member, precision)

    def _add_choice(self, group: _Group, variants: Sequence[Variant]) -> str | None:
        """Measure a precision of a group, and return why it is no choice, if it is none."""
        seconds = self._time_variants(variants)
        if seconds > MAX_TIME_RATIO * group.options[0][0]:
            return "not clearly faster"

        members = [reference.member for reference in self._references]
        for member, variant in zip(group.members, variants, strict=True):
            members[member] = variant.member
        rows = self._rows["search"]
        actual = self._run_program(members, rows, f"trying {variants[0].member.name} in {variants[0].name}")
        error = self._agreement.measure_error(self._combine_references(rows)[0], actual)
        # FP16 and BF16 are about equally fast, and the noise of a timing must not decide for fewer bits.
        for other, (other_seconds, other_error) in zip(self._choices[group.members[0]], group.options, strict=True):
            if other_error <= error and seconds > MAX_STEP_RATIO * other_seconds:
                return f"not clearly faster than {other.name}"

        group.options.append((seconds, error))
        for member, variant in zip(group.members, variants, strict=True):
            self._choices[member].append(variant)
        return None

    def _time_variants(self, variants: Sequence[Variant]) -> float:
        """Return the device time that some members take for a record."""
        for variant in variants:
            variant.results = RowResults.from_trial(np.arange(1), self._runner.measure_cost(variant.member))
        return sum(variant.seconds for variant in variants)

    def _combine(self, step: Configuration | None, rows: Array) -> tuple[Outputs, Array]:
        loads = self._measure_loads(step, rows)
        if step is not None:
            return self._run_step(step, rows, "running a candidate"), loads
        key = rows.tobytes()
        if key not in self._reference_results:
            members = [reference.member for reference in self._references]
            activity = f"running {len(rows):,} records in {_REFERENCE}"
            self._reference_results[key] = self._run_program(members, rows, activity)
            self._check_labelled_shape(self._reference_results[key])
        return self._reference_results[key], loads

    def _measure_loads(self, step: Configuration | None, rows: Array) -> Array:
        return np.ones(len(self._references))

    def _test_step(self, test: HeldOutTest, step: Configuration, activity: str) -> HeldOutComparison | None:
        try:
            results = self._run_step(step, self._rows["test"], activity)
        except EnsembleError:
            return None
        return test.measure(step, results)

    def _run_step(self, step: Configuration, rows: Array, activity: str) -> Outputs:
        return self._run_program([variant.member for variant in self._list_variants(step)], rows, activity)

    def _run_program(self, members: Sequence[Member], rows: Array, activity: str) -> Outputs:
        def report(finished: int) -> None:
            self._emit(TrialProgress(activity=activity, done=finished / len(rows)))

        report(0)
        return self._runner.run_records(members, rows, report)


def _restore_precision(member: Member) -> Member:
    """Return a member without the precision of an earlier search."""
    return member.model_copy(update={"precision": Precision.FP32}) if member.precision in _PRECISIONS else member
