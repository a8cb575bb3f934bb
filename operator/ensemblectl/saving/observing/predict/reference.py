"""Runs the user's own `predict` on the sample, and finds the parts of its result that change with each call."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from typing import Any

from ensemble_runtime.compare import tolerances
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.observation import SampleBudget
from ensemblectl.saving.observing.predict import varying
from ensemblectl.saving.observing.predict.results import compare_results, compute_results
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.records.plain_results import Result, VaryingKeys
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.plain import PlainEnsemble

_MAX_RECORDS = 128
_REPETITIONS = 16
_SLOW_RUNS = 3
_REPETITION_SECONDS = 10.0


@dataclass(frozen=True)
class Reference:
    """The results of the first records of the sample."""

    results: Sequence[Result]
    varying: VaryingKeys = ()

    def add_varying(self, keys: Iterable[tuple[str, ...]]) -> Reference:
        """Return the reference with further parts that are not compared."""
        return replace(self, varying=tuple(sorted({*self.varying, *keys})))

    def without_objects(self) -> Reference:
        """Return a reference that a process without the user's classes can unpickle."""
        return replace(self, results=[result.without_objects() for result in self.results])


def run_reference(definition: Definition, sample: Sample, progress: Progress, ledger: RunLedger) -> Reference:
    """Return the results of the user's own function and objects. Unless it has side effects, some are repeated.

    Raises:
        SaveError: The function fails, or its predictions are random.
    """
    reference = run_first_pass(definition, sample, progress, ledger)
    return reference if ledger.has_side_effects else repeat_records(definition, sample, reference)


def run_watched(definition: Definition, function: Callable[[Any], Any], sample: Sample, ledger: RunLedger) -> Result:
    """Return the result of one record, and enter its run and its side effect in the ledger.

    Raises:
        SaveError: The function fails.
    """
    plain = PlainEnsemble(definition)
    plain.watch_function = ledger.observe
    ledger.count_run(sample)
    return compute_results(plain, function, sample)[0]


def run_first_pass(definition: Definition, sample: Sample, progress: Progress, ledger: RunLedger) -> Reference:
    """Run each of the first records once; see `run_reference`."""
    assert definition.combine is not None
    count = min(len(sample.records), _MAX_RECORDS)
    results: list[Result] = []
    reference = Reference(results)
    budget = SampleBudget()
    for row in range(count):
        progress.show(f"running plain Python: {row:,} of {count:,} records")
        try:
            results.append(run_watched(definition, definition.combine, sample.take([row]), ledger))
        except SaveError as error:
            error.args = (f"{error}, for record {sample.positions[row] + 1}",)
            raise
        reference = reference.add_varying(varying.find_timestamps(results[-1]))
        if budget.is_spent(len(results), sum(values.nbytes for values in results[-1].values())):
            break
    return reference


def repeat_records(
    definition: Definition, sample: Sample, reference: Reference, seconds: float = _REPETITION_SECONDS
) -> Reference:
    """Return the reference with the parts that change between two runs of a record; see `run_reference`."""
    assert definition.combine is not None
    compute = partial(compute_results, PlainEnsemble(definition), definition.combine)
    results = reference.results
    deadline = time.monotonic() + seconds
    for row in islice(cycle(range(len(results))), _REPETITIONS):
        reference = _check_repetition(reference, row, compute(sample.take([row]))[0])
        if time.monotonic() > deadline:
            break

    # A rounded duration may have been equal so far, and only some records may have one.
    rows = {keys: row for row in reversed(range(len(results))) for keys in varying.list_durations(results[row])}
    for row in sorted({row for keys, row in rows.items() if keys not in reference.varying})[:_SLOW_RUNS]:
        with varying.slow_down():
            (repeated,) = compute(sample.take([row]))
        reference = reference.add_varying(varying.find_varying_keys(results[row], repeated))
    return reference


def _check_repetition(reference: Reference, row: int, repeated: Result) -> Reference:
    reference = reference.add_varying(varying.find_varying_keys(reference.results[row], repeated))
    expected = reference.results[row].mask(reference.varying)
    differing, _ = compare_results([expected], [repeated.mask(reference.varying)], tolerances.FP32)
    if differing:
        raise SaveError(
            "function 'predict' is random: it returns other values each time; call `eval()` on its modules, remove "
            "random augmentation, or derive the seed from the record"
        )
    return reference
