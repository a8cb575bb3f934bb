"""Finds batched functions in which one odd record changes the results of its neighbours, or they change its result.

pandas infers a date format from the first row, and a dtype from all rows. Such code is right for each record alone, so
it is served on single rows. The members do not run here: a server batches their rows either way.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from ensemble_runtime.data.tables.frames import get_null
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.reading.sample import Sample, can_hold_null, list_free_texts
from ensemblectl.saving.running.equality import are_same_results, is_padded, is_same_value
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.saving.tensors.probes import MAX_PROBED_COLUMNS
from ensemblectl.util.messages import format_names

_NEIGHBOURS = 16
NEW_TEXT = "unseen"
_YEAR_FIRST = re.compile(r"\d{4}[-/.]\d\d?[-/.]\d\d?")
_YEAR_LAST = re.compile(r"\d\d?(?P<separator>[-/.])\d\d?(?P=separator)(?P<year>\d{4}|\d\d)")
_DATE_WITH_NAME = re.compile(r"(\d\d?[- ][A-Za-z]{3,9}[- ]|[A-Za-z]{3,9} \d\d?,? )\d{2,4}")


def describe_odd_record(plain: PlainEnsemble, run: Run, layout: Record) -> str | None:
    """Return the first synthetic record that makes a function mix the records of a batch, as a cause, or None."""
    return next(_list_causes(plain, run, layout), None)


def _list_causes(plain: PlainEnsemble, run: Run, layout: Record) -> Iterator[str]:
    texts = [column.name for column in list_free_texts(layout)]
    for name in texts:
        for date in respell_date(run.sample.records[0][name]):
            for function in _try_date(plain, run, {name: date}):
                yield (
                    f"a date of another format in '{name}' changes what function '{function}' returns for other "
                    "records, unless it parses dates with `format=`"
                )

    # A server calls the functions apart for records whose null changes a dtype.
    nullable = [column for column in layout.columns if can_hold_null(run.sample.frame[column.name].dtype)]
    nulls = {column.name: get_null(column) for column in nullable}
    yield from _try_columns(plain, run, nulls, "a null")
    yield from _try_columns(plain, run, dict.fromkeys(texts, NEW_TEXT), "a new string")


def respell_date(text: object) -> Iterator[str]:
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


def _try_date(plain: PlainEnsemble, run: Run, changes: dict[Any, Any]) -> list[str]:
    """Pair a date with each neighbour. One that fails in its format would hide one that swaps its day and month."""
    for row in _list_neighbours(run):
        functions = plain.prober.attempt(_list_mixing_functions, plain, run, changes, [row])
        if functions:
            return functions
    return []


def _try_columns(plain: PlainEnsemble, run: Run, changes: dict[Any, Any], oddity: str) -> Iterator[str]:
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


def _list_neighbours(run: Run) -> range:
    return range(min(_NEIGHBOURS, len(run.sample.records)))


def _list_mixing_functions(plain: PlainEnsemble, run: Run, changes: dict[Any, Any], rows: Sequence[int]) -> list[str]:
    """Put an odd record before and after some rows of a run, and return the functions whose results change."""
    odd = run.sample.change_first(changes)
    together = _run_functions(plain, run, odd.append(run.sample.take(rows)).append(odd), [0, *rows, 0])
    changed = _list_differences(plain, together, range(1, 1 + len(rows)), run, rows)
    if changed:
        return changed
    behind = _run_functions(plain, run, run.sample.take(rows).append(odd), [*rows, 0])
    return _list_differences(plain, behind, [len(rows)], together, [0])


def _run_functions(plain: PlainEnsemble, run: Run, sample: Sample, rows: Sequence[int]) -> Run:
    """Run the functions on a sample, whose records get the members' outputs for these rows of a run."""
    outputs = {name: flat.take_rows(rows) for name, flat in run.outputs.items()} if run.results else {}
    return Run(sample, plain.preprocess(sample), outputs, plain.combine(sample, outputs))


def _list_differences(
    plain: PlainEnsemble, run: Run, rows: Sequence[int], reference: Run, reference_rows: Sequence[int]
) -> list[str]:
    """Return the functions that have returned something else for some rows of two runs."""
    names = []
    for index, function in enumerate(plain.definition.functions):
        expected = reference.arguments[index].take_rows(reference_rows)
        actual = run.arguments[index].take_rows(rows)
        if not is_padded(expected, actual) and not is_same_value(expected, actual):
            names.append(function.name)
    if run.results:
        expected_results = [reference.results[row] for row in reference_rows]
        if not are_same_results(expected_results, [run.results[row] for row in rows]):
            names.append(plain.definition.last_function)
    return names
