"""Runs the user's own `predict` on the sample, and finds the parts of its result that change with each call."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.predict import devices, varying
from ensemblectl.saving.observing.results import compute_results, have_same_results, name_program
from ensemblectl.saving.observing.tracing import SampleBudget
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.plain_results import Result, VaryingKeys
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.plain import PlainEnsemble
from ensemblectl.saving.running.repetition import REPETITION_SECONDS, RepetitionWatch
from ensemblectl.saving.running.user_state import list_functions

_MAX_RECORDS = 128
_MIN_LATER_RECORDS = 2
_SLOW_RUNS = 3


@dataclass(frozen=True)
class ReferenceResults:
    """The results of the first records of the sample."""

    results: Sequence[Result]
    varying: VaryingKeys = ()

    def add_varying(self, keys: Iterable[tuple[str, ...]]) -> ReferenceResults:
        """Return the reference with further parts that are not compared."""
        return replace(self, varying=tuple(sorted({*self.varying, *keys})))

    def without_objects(self) -> ReferenceResults:
        """Return a reference that a process without the user's classes can unpickle."""
        return replace(self, results=[result.without_objects() for result in self.results])


def run_reference(definition: Definition, sample: Sample, progress: Progress, ledger: RunLedger) -> ReferenceResults:
    """Return the results of the user's own function and objects, some of which are repeated.

    Raises:
        SaveError: The function fails.
    """
    watch = RepetitionWatch(partial(list_functions, definition), ledger, name_program())
    reference = run_first_pass(definition, sample, progress, ledger, watch)
    return repeat_records(definition, sample, reference, ledger, watch)


def run_watched(definition: Definition, function: Callable[[Any], Any], sample: Sample, ledger: RunLedger) -> Result:
    """Return the result of one record, and enter its run and its side effect in the ledger.

    Raises:
        SaveError: The function fails.
    """
    plain = PlainEnsemble(definition)
    plain.watch_function = ledger.observe
    ledger.count_run(sample)
    return compute_results(plain, function, sample)[0]


def run_first_pass(
    definition: Definition, sample: Sample, progress: Progress, ledger: RunLedger, watch: RepetitionWatch
) -> ReferenceResults:
    """Run each of the first records once; see `run_reference`."""
    assert definition.combine is not None
    count = min(len(sample.records), _MAX_RECORDS)
    results: list[Result] = []
    reference = ReferenceResults(results)
    budget = SampleBudget()
    for row in range(count):
        progress.show(f"running plain Python: {row:,} of {count:,} records")
        try:
            results.append(run_watched(definition, definition.combine, sample.take([row]), ledger))
        except SaveError as error:
            error.args = (f"{error}, for record {sample.positions[row] + 1}",)
            raise
        if row == 0:
            watch.mark_loaded()
        reference = reference.add_varying(varying.find_timestamps(results[-1]))
        if budget.is_spent(len(results), sum(values.nbytes for values in results[-1].values())):
            break
    return reference


def repeat_records(
    definition: Definition,
    sample: Sample,
    reference: ReferenceResults,
    ledger: RunLedger,
    watch: RepetitionWatch,
    seconds: float = REPETITION_SECONDS,
) -> ReferenceResults:
    """Return the reference with the parts that change between two runs of a record, and enter state and randomness."""
    repetition = _Repetition(definition, sample, reference)
    count = len(reference.results)
    if not ledger.has_outside_effects:
        watch.repeat_twice(repetition.repeat, count, seconds)
    elif _can_spare_last_run(sample, count, ledger):
        ledger.count_run(sample.take([count - 1]))
        watch.repeat_once(repetition.repeat, count - 1)
    else:
        watch.assume_state()
    if not ledger.has_side_effects:
        repetition.find_durations()
    return repetition.reference


class _Repetition:
    """Runs records of the reference again."""

    def __init__(self, definition: Definition, sample: Sample, reference: ReferenceResults) -> None:
        assert definition.combine is not None
        self.reference = reference
        self._sample = sample
        self._compute = partial(compute_results, PlainEnsemble(definition), definition.combine)

    def repeat(self, row: int) -> bool:
        """Run a record, and return whether its result is the same, apart from the parts that always vary."""
        expected = self.reference.results[row]
        try:
            (repeated,) = self._compute(self._sample.take([row]))
        except SaveError:  # the code may reject a record that it has seen
            return False
        self.reference = self.reference.add_varying(varying.find_varying_keys(expected, repeated))
        keys = self.reference.varying
        return have_same_results([expected.mask(keys)], [repeated.mask(keys)])

    def find_durations(self) -> None:
        """A rounded duration may have been equal so far, and only some records may have one."""
        results = self.reference.results
        rows = {keys: row for row in reversed(range(len(results))) for keys in varying.list_durations(results[row])}
        for row in sorted({row for keys, row in rows.items() if keys not in self.reference.varying})[:_SLOW_RUNS]:
            with varying.slow_down():
                (repeated,) = self._compute(self._sample.take([row]))
            self.reference = self.reference.add_varying(varying.find_varying_keys(results[row], repeated))


def _can_spare_last_run(sample: Sample, count: int, ledger: RunLedger) -> bool:
    """Return whether the later steps can do without the second run of the last of so many records."""
    rows = ledger.select_rows(sample, range(count), at_least=0)
    needed = _MIN_LATER_RECORDS + (devices.MIN_RESERVED_ROWS if devices.may_use_gpu() else 0)
    return len(rows) > needed and rows[-1] == count - 1
