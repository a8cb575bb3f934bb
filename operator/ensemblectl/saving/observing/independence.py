"""Finds out whether the other records of a batch can change a record's result, in any form of batched code.

A server batches the records of several requests, so `fillna(frame.mean())` would give one client a result that depends
on another client's data. There are two findings:

- `check_independence` rejects code that mixes ordinary records. No batch that a server forms is the user's own.
- `describe_odd_record` finds code that only an unusual record disturbs. pandas infers a date format from the first row,
  and a dtype from all rows. Such code is right for each record alone, so a server passes it single ones.

Where the values between the steps are rows (`Definition.is_batched`), each step is compared, which names the one at
fault and spares the members most calls. Otherwise only the results of the whole program can be compared.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from itertools import islice
from typing import Any

from ensemble_runtime.data.tables.frames import get_null
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.errors import CONSTANTS_REMEDY, SaveError, describe_dependence
from ensemblectl.saving.observing.results import have_same_results
from ensemblectl.saving.observing.whole_data import check_whole_data, has_same_rows
from ensemblectl.saving.reading.sample import Sample, can_hold_null, list_free_texts
from ensemblectl.saving.running.equality import are_same_results, is_padded, is_same_output, is_same_value
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS
from ensemblectl.saving.tensors.variations import resize_lists
from ensemblectl.util.messages import format_names

_MEMBER_ROWS = 4
_JOINED_RUNS = 8

_NEIGHBOURS = 16
_NEW_TEXT = "unseen"
_YEAR_FIRST = re.compile(r"\d{4}[-/.]\d\d?[-/.]\d\d?")
_YEAR_LAST = re.compile(r"\d\d?(?P<separator>[-/.])\d\d?(?P=separator)(?P<year>\d{4}|\d\d)")
_DATE_WITH_NAME = re.compile(r"(\d\d?[- ][A-Za-z]{3,9}[- ]|[A-Za-z]{3,9} \d\d?,? )\d{2,4}")


def check_independence(
    plain: PlainEnsemble, data: Any, runs: Sequence[EnsembleRun], layout: Record, warnings: list[str]
) -> None:
    """Reject batched code whose result for a record would depend on the batches that a server forms.

    Raises:
        DependenceError: A result differs.
        SaveError: The code does not work on a batch, so nothing shows what it should return.
    """
    sample = join_records(runs[:_JOINED_RUNS])
    count = len(sample.records)
    if count < 2 and plain.definition.has_user_code:
        raise SaveError("data: batched=True needs several records, which show whether rows depend on each other")
    check_whole_data(plain, data, runs, warnings)
    if not plain.definition.has_user_code:
        return

    # The repeated record exposes counts of values.
    if plain.definition.is_batched:
        _reject_steps(_compare_rows(plain, sample.append(sample.take([0])), range(count), _MEMBER_ROWS))
    else:
        _try_changed_record(plain, sample, {}, range(count))
    # If all lists of the sample have one length, it hides a function that pads them to the longest.
    for changes in resize_lists(layout, sample.records[0]):
        _try_changed_record(plain, sample, changes, [0])
    if plain.definition.predict is None:  # `predict` may choose the dtypes itself, so a null is only odd there
        _check_nulls(plain, sample, layout)


def join_records(runs: Sequence[EnsembleRun]) -> Sample:
    """Return the records of the first run if that has several, and otherwise those of all runs."""
    if len(runs[0].sample.records) > 1:
        return runs[0].sample
    return reduce(Sample.append, [run.sample for run in runs])


def _check_nulls(plain: PlainEnsemble, sample: Sample, layout: Record) -> None:
    """Reject code that fills a null from the other rows."""
    nulls = _list_nulls(plain, sample, layout)
    own_row = [len(sample.records)]
    if nulls and not _try_changed_record(plain, sample, nulls, own_row):
        for name in islice(nulls, MAX_PROBED_COLUMNS):
            _try_changed_record(plain, sample, {name: nulls[name]}, own_row)


def _list_nulls(plain: PlainEnsemble, sample: Sample, layout: Record) -> dict[Any, Any]:
    """Return the null of each column. A server calls separate functions apart for one that changes a dtype."""
    nulls = {}
    for column in layout.columns:
        if plain.definition.predict is not None or can_hold_null(sample.frame[column.name].dtype):
            nulls[column.name] = get_null(column)
    return nulls


def _try_changed_record(plain: PlainEnsemble, sample: Sample, changes: dict[Any, Any], rows: Sequence[int]) -> bool:
    """Append a synthetic record, and check some rows. Return False if the ensemble does not accept that record."""
    steps = plain.prober.attempt(lambda: _compare_rows(plain, sample.append(sample.change_first(changes)), rows))
    _reject_steps(steps or ())
    return steps is not None


def _reject_steps(steps: Sequence[str]) -> None:
    if steps:
        raise describe_dependence(steps[0])


def _compare_rows(plain: PlainEnsemble, batch: Sample, rows: Sequence[int], member_rows: int = 0) -> list[str]:
    """Run a batch, and some of its rows alone. Return the first step that differs, or none.

    The members run alone for the rows before `member_rows`, and otherwise only where they are needed.
    """
    if not plain.definition.is_batched:
        alone = [plain.run(batch.take([row])) for row in rows]
        return [] if has_same_rows(plain.run_batch(batch, rows), alone) else [plain.definition.subject]
    together = plain.run(batch)
    for row in rows:
        steps = _list_dependent_steps(plain, together, row, runs_members=row < member_rows)
        if steps:
            return steps
    return []


def _list_dependent_steps(plain: PlainEnsemble, together: EnsembleRun, row: int, *, runs_members: bool) -> list[str]:
    """Return the first step that gives a record another result when it is alone, or none."""
    definition = plain.definition
    record = together.sample.take([row])
    try:
        alone = plain.preprocess(record)
    except SaveError as error:
        raise SaveError(f"{error}. It works among other records, so it depends on them; {CONSTANTS_REMEDY}") from error
    padded = set()
    for index, function in enumerate(definition.functions):
        among_others = together.arguments[index].take_rows([row])
        if is_padded(among_others, alone[index]):
            padded.add(index)
        elif not is_same_value(among_others, alone[index], together.arguments[index]):
            return [f"function '{function.name}'"]

    outputs = {name: flat.take_rows([row]) for name, flat in together.outputs.items()}
    for model in definition.models:
        if runs_members or model.preprocess is not None or model.function in padded:
            own = plain.predict(model, alone[model.function])
            if not is_padded(outputs[model.name], own) and not is_same_output(outputs[model.name], own):
                return [f"member '{model.name}' on its preprocessed rows"]
            outputs[model.name] = own if is_padded(outputs[model.name], own) else outputs[model.name]
    if not are_same_results(together.results[row : row + 1], plain.combine(record, outputs), together.results):
        return [f"function '{plain.definition.last_function}'"]
    return []


def describe_odd_record(plain: PlainEnsemble, run: EnsembleRun, layout: Record) -> str | None:
    """Return the first synthetic record that makes a function mix the records of a batch, as a cause, or None.

    `run` is that of a batch of `data`.
    """
    return next(_list_causes(plain, run, layout), None)


def _list_causes(plain: PlainEnsemble, run: EnsembleRun, layout: Record) -> Iterator[str]:
    texts = [column.name for column in list_free_texts(layout)]
    for name in texts:
        for date in _respell_date(run.sample.records[0][name]):
            for function in _try_date(plain, run, {name: date}):
                yield (
                    f"a date of another format in '{name}' changes what function '{function}' returns for other "
                    "records, unless it parses dates with `format=`"
                )

    yield from _try_columns(plain, run, _list_nulls(plain, run.sample, layout), "a null")
    yield from _try_columns(plain, run, dict.fromkeys(texts, _NEW_TEXT), "a new string")


def _respell_date(text: object) -> Iterator[str]:
    """Yield dates in other formats, if the text begins with a date."""
    if not isinstance(text, str):
        return
    date = _YEAR_FIRST.match(text) or _YEAR_LAST.match(text) or _DATE_WITH_NAME.match(text)
    if date is None:
        return
    time = text[date.end() :]
    yield date[0] if time else f"{text} 09:30:00"
    if date.re is _YEAR_LAST:
        for first, second in (("25", "03"), ("03", "25")):
            yield date["separator"].join((first, second, date["year"])) + time


def _try_date(plain: PlainEnsemble, run: EnsembleRun, changes: dict[Any, Any]) -> list[str]:
    """Pair a date with each neighbour. One that fails in its format would hide one that swaps its day and month."""
    for row in _list_neighbours(run):
        functions = plain.prober.attempt(_list_mixing_functions, plain, run, changes, [row])
        if functions:
            return functions
    return []


def _try_columns(plain: PlainEnsemble, run: EnsembleRun, changes: dict[Any, Any], oddity: str) -> Iterator[str]:
    """Change all columns at once, and each alone unless that has run without a difference."""
    if not changes:
        return
    single_changes = [{name: value} for name, value in islice(changes.items(), MAX_PROBED_COLUMNS)]
    rows = _list_neighbours(run)
    timeouts = plain.prober.timeouts
    if plain.prober.attempt(_list_mixing_functions, plain, run, changes, rows) == []:
        return
    for change in (*single_changes, changes):
        if plain.prober.timeouts > timeouts:
            return
        columns = format_names(f"'{name}'" for name in change)
        for function in plain.prober.attempt(_list_mixing_functions, plain, run, change, rows) or ():
            yield f"with {oddity} in {columns}, what function '{function}' returns depends on the other records"


def _list_neighbours(run: EnsembleRun) -> range:
    return range(min(_NEIGHBOURS, len(run.sample.records)))


def _list_mixing_functions(
    plain: PlainEnsemble, run: EnsembleRun, changes: dict[Any, Any], rows: Sequence[int]
) -> list[str]:
    """Put an odd record before and after some rows of a run, and return the functions whose results change."""
    odd = run.sample.change_first(changes)
    if plain.definition.predict is not None:  # its steps cannot run alone
        expected = [*plain.run(odd).results, *(run.results[row] for row in rows)]
        batch = plain.run_batch(odd.append(run.sample.take(rows)), range(len(expected)))
        return [] if have_same_results(expected, batch.results) else ["predict"]
    together = _run_functions(plain, run, odd.append(run.sample.take(rows)).append(odd), [0, *rows, 0])
    changed = _list_differences(plain, together, range(1, 1 + len(rows)), run, rows)
    if changed:
        return changed
    behind = _run_functions(plain, run, run.sample.take(rows).append(odd), [*rows, 0])
    return _list_differences(plain, behind, [len(rows)], together, [0])


def _run_functions(plain: PlainEnsemble, run: EnsembleRun, sample: Sample, rows: Sequence[int]) -> EnsembleRun:
    """Run the functions on a sample, whose records get the members' outputs for these rows of a run."""
    outputs = {name: flat.take_rows(rows) for name, flat in run.outputs.items()} if run.results else {}
    return EnsembleRun(sample, plain.preprocess(sample), outputs, plain.combine(sample, outputs))


def _list_differences(
    plain: PlainEnsemble, run: EnsembleRun, rows: Sequence[int], reference: EnsembleRun, reference_rows: Sequence[int]
) -> list[str]:
    """Return the functions that have returned something else for some rows of two runs."""
    names = []
    for index, function in enumerate(plain.definition.functions):
        expected = reference.arguments[index].take_rows(reference_rows)
        actual = run.arguments[index].take_rows(rows)
        if not is_padded(expected, actual) and not is_same_value(expected, actual, reference.arguments[index]):
            names.append(function.name)
    if run.results:
        expected_results = [reference.results[row] for row in reference_rows]
        if not are_same_results(expected_results, [run.results[row] for row in rows], reference.results):
            names.append(plain.definition.last_function)
    return names


def compare_with_batches(runs: Sequence[EnsembleRun], batches: Sequence[EnsembleRun]) -> None:
    """Raise `DependenceError` if a record has had another result in one of these batches. No code runs."""
    by_position = {run.sample.positions[0]: run for run in runs}
    for batch in batches:
        rows = [row for row, position in enumerate(batch.sample.positions) if position in by_position]
        alone = [by_position[batch.sample.positions[row]] for row in rows]
        outputs = {name: flat.take_rows(rows) for name, flat in batch.outputs.items()}
        results = [batch.results[row] for row in rows] if batch.results else ()
        if not has_same_rows(replace(batch, outputs=outputs, results=results), alone):
            raise describe_dependence("the ensemble")
