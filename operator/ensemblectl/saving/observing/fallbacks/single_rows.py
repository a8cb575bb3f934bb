"""Checks that batched code gives a DataFrame of one row the result that this row has among others.

The values between the steps have no rows that could be compared, so the whole ensemble runs, as in the notebook.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np

from ensemble_runtime.checks.results import PairedValues
from ensemble_runtime.checks.tolerances import FP32
from ensemble_runtime.data.tables.frames import get_null
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.independence import describe_dependence
from ensemblectl.saving.observing.reference.whole_data import describe_index
from ensemblectl.saving.reading.records.plain_results import find_family
from ensemblectl.saving.reading.sample import Sample, can_hold_null, to_frame
from ensemblectl.saving.running.equality import is_same_output
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS
from ensemblectl.saving.tensors.widening.variations import resize_lists

_SUBJECT = "the ensemble"
_MAX_SECONDS = 30.0
_MAX_BYTES = 2**30
_GROWTH = 4
_NEIGHBOURS = 8


def check_single_rows(plain: PlainEnsemble, data: Any, record: Record, runs: Sequence[Run]) -> None:
    """Compare the runs on single rows with one call on all of `data`, and with calls that have a synthetic record.

    Raises:
        DependenceError: A result differs.
        SaveError: The code does not work on a batch, so nothing shows what it should return.
    """
    if len(runs) < 2:
        raise SaveError("data: batched=True needs several records")
    frame = to_frame(data)
    if not _is_same(_run_whole_data(plain, frame, runs), runs):
        raise describe_index(_SUBJECT) if _reads_index(plain, frame, runs) else describe_dependence(_SUBJECT)

    neighbours = runs[:_NEIGHBOURS]
    first = runs[0].sample
    nullable = [column for column in record.columns if can_hold_null(frame[column.name].dtype)]
    nulls = [{column.name: get_null(column)} for column in islice(nullable, MAX_PROBED_COLUMNS)]
    # The unchanged copy exposes counts of values.
    for changes in ({}, *resize_lists(record, first.records[0]), *nulls):
        changed = plain.try_change(first, changes)
        # A null may change the dtype of its neighbours, which are right alone; see `odd_records`.
        first_row = len(neighbours) if any(changes is null for null in nulls) else 0
        if changed is not None and plain.prober.attempt(_differs_together, plain, [*neighbours, changed], first_row):
            raise describe_dependence(_SUBJECT)


def _run_whole_data(plain: PlainEnsemble, frame: Any, runs: Sequence[Run]) -> Run:
    """Run the sampled rows among ever more of the others, and return the largest call within the limits."""
    sampled = [run.sample.positions[0] for run in runs]
    kept = np.sort(sampled)
    whole = None
    while True:
        started = time.monotonic()
        try:
            whole = _run_frame(plain, frame.iloc[kept], np.searchsorted(kept, sampled).tolist())
        except SaveError as error:
            if whole is None:
                raise
            cause = str(error)  # a server fails on such a record too, which is no wrong result
            break
        if len(kept) == len(frame):
            return whole
        if _GROWTH * (time.monotonic() - started) > _MAX_SECONDS or _GROWTH * whole.size > _MAX_BYTES:
            cause = "more would take too much time or memory"
            break
        kept = np.union1d(np.arange(min(len(frame), _GROWTH * len(kept))), sampled)
    checked = f"{len(whole.sample.frame):,} of the {len(frame):,} records"
    plain.notes.append(f"only {checked} show that the results do not depend on other rows, because {cause}")
    return whole


def _run_frame(plain: PlainEnsemble, frame: Any, rows: Sequence[int]) -> Run:
    """Run a whole DataFrame, and keep the results of some rows, or their outputs if only a rule follows."""
    sample = Sample(frame, records=())
    arguments = plain.preprocess(sample)
    outputs = {model.name: plain.predict(model, arguments[model.function]) for model in plain.definition.models}
    if plain.definition.combine is not None:
        return Run(sample, arguments, outputs, plain.combine(sample, outputs, rows))
    if not all(flat.has_count(len(frame)) for flat in outputs.values()):
        raise SaveError("a member does not return one row for each record")
    return Run(sample, arguments, {name: flat.take_rows(rows) for name, flat in outputs.items()}, ())


def _differs_together(plain: PlainEnsemble, runs: Sequence[Run], first_row: int) -> bool:
    sample = runs[0].sample
    for run in runs[1:]:
        sample = sample.append(run.sample)
    return not _is_same(_run_frame(plain, sample.frame, range(first_row, len(runs))), runs[first_row:])


def _reads_index(plain: PlainEnsemble, frame: Any, runs: Sequence[Run]) -> bool:
    for run in runs[:_NEIGHBOURS]:
        indexed = plain.prober.attempt(plain.run, replace(run.sample, frame=frame.iloc[list(run.sample.positions)]))
        if indexed is not None and not _is_same(indexed, [run]):
            return True
    return False


def _is_same(together: Run, runs: Sequence[Run]) -> bool:
    """Return whether each row of one call matches its own run, apart from the members' rounding."""
    if not together.results:
        return all(_has_same_outputs(together, row, run) for row, run in enumerate(runs))
    pairs: dict[tuple[str, str], PairedValues] = {}
    for row, (expected, run) in enumerate(zip(together.results, runs, strict=True)):
        actual = run.results[0]
        if expected.keys() != actual.keys():
            return False
        for name, values in expected.items():
            family = find_family(values)
            if family != find_family(actual[name]):
                return False
            paired = pairs.setdefault((name, family), PairedValues(name, is_json=family == "json"))
            paired.add(row, values, actual[name])
    return not any(paired.compare(FP32).mismatched_rows for paired in pairs.values())


def _has_same_outputs(together: Run, row: int, run: Run) -> bool:
    return all(is_same_output(flat.take_rows([row]), run.outputs[name]) for name, flat in together.outputs.items())


def compare_with_batches(runs: Sequence[Run], batches: Sequence[Run]) -> None:
    """Raise `DependenceError` if a record has had another result in one of these batches. No code runs."""
    by_position = {run.sample.positions[0]: run for run in runs}
    for batch in batches:
        rows = [row for row, position in enumerate(batch.sample.positions) if position in by_position]
        alone = [by_position[batch.sample.positions[row]] for row in rows]
        outputs = {name: flat.take_rows(rows) for name, flat in batch.outputs.items()}
        results = [batch.results[row] for row in rows] if batch.results else ()
        if not _is_same(replace(batch, outputs=outputs, results=results), alone):
            raise describe_dependence(_SUBJECT)
