"""Calls batched code on all of `data`, and compares the sampled rows with the runs on the sample.

A sample hides what a result owes to the index or to distant rows: 64 scattered records may share no customer. Where the
values between the steps are rows, each step is checked alone, so that slow networks need not compute all of `data`.
Otherwise the whole program runs on ever more records.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np

from ensemblectl.saving.errors import DependenceError, SaveError, describe_dependence
from ensemblectl.saving.observing.results import have_same_results
from ensemblectl.saving.reading.definition import Function, LiveModel
from ensemblectl.saving.reading.sample import Sample, take_records, to_frame
from ensemblectl.saving.running.equality import are_same_results, is_padded, is_same_output, is_same_value
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble, is_table
from ensemblectl.saving.running.side_effects import PreventedEffect, prevent_sending

_MAX_BYTES = 2**30
"""The limit of the functions' results and the members' outputs for all rows."""
_MAX_MEMBER_SECONDS = 30.0
_MIN_TIMED_SECONDS = 0.25
"""A shorter call consists mostly of a fixed cost, so it overestimates the time for all rows."""
_GROWTH = 8
_MAX_PROGRAM_SECONDS = 30.0
_PROGRAM_GROWTH = 4
_INDEXED_RUNS = 8
_UNCHECKED = "so only a sample shows that it does not depend on the index or on other rows"


def check_whole_data(plain: PlainEnsemble, data: Any, runs: Sequence[EnsembleRun], warnings: list[str]) -> None:
    """Raise `SaveError` if a step gives a sampled record another result within `data` than in these runs."""
    definition = plain.definition
    if not definition.is_batched:
        _check_program(plain, data, runs, warnings)
        return
    models = [model for model in definition.models if _may_read_other_rows(model, runs[0])]
    if not (definition.has_user_code or models):
        return
    whole = _WholeData(plain, to_frame(data), runs, warnings)
    for index, function in enumerate(definition.functions):
        own_models = [model for model in models if model.function == index]
        if function.function is None and not own_models:
            continue
        arguments = whole.check_function(index)
        if arguments is not None:
            for model in own_models:
                whole.check_member(model, arguments)
    if definition.combine is not None:
        whole.check_combine()


def check_index_unneeded(plain: PlainEnsemble, data: Any, sample: Sample) -> None:
    """Given records on which the code fails, raise `SaveError` if it works once they have their index again."""
    if not plain.definition.is_batched:
        return
    indexed = replace(sample, frame=to_frame(data).iloc[list(sample.positions)])
    has_own_index = not indexed.frame.index.equals(sample.frame.index)
    if has_own_index and plain.prober.attempt(plain.run, indexed) is not None:
        raise _describe_index("the ensemble")


def _check_program(plain: PlainEnsemble, data: Any, runs: Sequence[EnsembleRun], warnings: list[str]) -> None:
    """Compare runs of single records with one call of the whole program."""
    if has_same_rows(_run_largest_batch(plain, data, runs, warnings), runs):
        return
    if _reads_index(plain, data, runs):
        raise _describe_index(plain.definition.subject)
    raise describe_dependence(plain.definition.subject)


def _run_largest_batch(
    plain: PlainEnsemble, data: Any, runs: Sequence[EnsembleRun], warnings: list[str]
) -> EnsembleRun:
    """Run the sampled rows among ever more of the others, and return the largest call within the limits."""
    frame = to_frame(data)
    sampled = [run.sample.positions[0] for run in runs]
    kept = np.sort(sampled)
    largest = None
    while True:
        started = time.monotonic()
        # A server gives `predict` no index. It may rely on that, as in `concat([frame, scores], axis=1)`.
        keeps_index = plain.definition.predict is None
        batch = Sample(frame.iloc[kept], records=()) if keeps_index else take_records(data, frame, kept.tolist())
        try:
            # The sample has shown no side effect, but a rare record beyond it may send an alert.
            with nullcontext() if largest is None else prevent_sending():
                largest = plain.run_batch(batch, np.searchsorted(kept, sampled).tolist())
        except PreventedEffect as effect:
            cause = f"your code {effect} for another one, which was stopped before that"
            break
        except SaveError as error:
            if largest is None:
                raise
            cause = str(error)  # a server fails on such a record too, which is no wrong result
            break
        if len(kept) == len(frame):
            return largest
        next_seconds = _PROGRAM_GROWTH * (time.monotonic() - started)
        if next_seconds > _MAX_PROGRAM_SECONDS or _PROGRAM_GROWTH * largest.size > _MAX_BYTES:
            cause = "more would take too much time or memory"
            break
        kept = np.union1d(np.arange(min(len(frame), _PROGRAM_GROWTH * len(kept))), sampled)
    assert largest is not None
    checked = f"{len(largest.sample.frame):,} of the {len(frame):,} records"
    warnings.append(f"only {checked} show that the results do not depend on other rows, because {cause}")
    return largest


def _reads_index(plain: PlainEnsemble, data: Any, runs: Sequence[EnsembleRun]) -> bool:
    frame = to_frame(data)
    for run in runs[:_INDEXED_RUNS]:
        indexed = plain.prober.attempt(plain.run, replace(run.sample, frame=frame.iloc[list(run.sample.positions)]))
        if indexed is not None and not has_same_rows(indexed, [run]):
            return True
    return False


def has_same_rows(batch: EnsembleRun, runs: Sequence[EnsembleRun]) -> bool:
    """Return whether each row of `PlainEnsemble.run_batch` matches the run of its record alone."""
    if batch.results:
        return have_same_results(batch.results, [run.results[0] for run in runs])
    for row, run in enumerate(runs):
        if not all(is_same_output(flat.take_rows([row]), run.outputs[name]) for name, flat in batch.outputs.items()):
            return False
    return True


def _may_read_other_rows(model: LiveModel, run: EnsembleRun) -> bool:
    """Return whether a member may hold the user's code, and gets the keys and the index of a table."""
    takes_table = any(map(is_table, run.arguments[model.function].leaves))
    is_library_code = (model.is_network or model.is_booster) and model.preprocess is None
    return takes_table and not is_library_code


def _describe_index(subject: str) -> SaveError:
    """Return the error for a step that reads the index of `data`."""
    return DependenceError(
        f"{subject} depends on the index of `data`, which a request does not have; pass `data.reset_index()`, and "
        "read that column instead, as in `frame.join(history, on='customer')`"
    )


class _WholeData:
    """Each check raises `SaveError` on a difference, and adds a warning if it cannot run."""

    def __init__(self, plain: PlainEnsemble, frame: Any, runs: Sequence[EnsembleRun], warnings: list[str]) -> None:
        self._plain = plain
        self._runs = runs
        self._warnings = warnings
        self._frame = frame
        self._kept = self._choose_rows()
        """The positions in `data` of the rows that the code gets."""
        is_complete = len(self._kept) == len(frame)
        self._whole = Sample(frame if is_complete else frame.iloc[self._kept], records=())
        if not is_complete:
            warnings.append(
                f"only {len(self._kept):,} of the {len(frame):,} records fit in one call of the functions; that they "
                "do not depend on other rows is unchecked beyond those"
            )

    def _choose_rows(self) -> Any:
        """Return all positions, or else those of the sample and of as many first rows as fit in memory."""
        sampled = [position for run in self._runs for position in run.sample.positions]
        row_bytes = sum(run.size for run in self._runs) / len(sampled)
        count = min(len(self._frame), int(_MAX_BYTES / max(row_bytes, 1)))
        return np.union1d(np.arange(count), sampled)

    def _locate(self, run: EnsembleRun) -> list[int]:
        """Return the rows of the whole call that hold a run's records."""
        return list(np.searchsorted(self._kept, run.sample.positions).tolist())

    def _restore_index(self, run: EnsembleRun) -> Sample:
        return replace(run.sample, frame=self._frame.iloc[list(run.sample.positions)])

    def _call_function(self, function: Function, sample: Sample) -> Flat:
        arguments = self._plain.call_function(function, sample)
        if arguments.rows != len(sample.frame):
            raise SaveError(f"function '{function.name}' returns {arguments.rows:,} rows for {len(sample.frame):,}")
        return arguments

    def check_function(self, index: int) -> Flat | None:
        """Check a preprocessing function, and return its result for all rows."""
        function = self._plain.definition.functions[index]
        subject = f"function '{function.name}'"
        try:
            arguments = self._call_function(function, self._whole)
        except SaveError as error:  # a server fails on such a record too, which is no wrong result
            self._warnings.append(f"on all records at once, {error}, {_UNCHECKED}")
            return None
        for run in self._runs:
            expected = arguments.take_rows(self._locate(run))
            if self._has_same_arguments(index, expected, run):
                continue
            indexed = self._plain.prober.attempt(self._call_function, function, self._restore_index(run))
            needs_index = indexed is not None and not is_same_value(indexed, run.arguments[index])
            raise _describe_index(subject) if needs_index else describe_dependence(subject)
        return arguments

    def _has_same_arguments(self, function: int, expected: Flat, run: EnsembleRun) -> bool:
        if not is_padded(expected, run.arguments[function]):
            return is_same_value(expected, run.arguments[function])
        if run is not self._runs[0]:  # the members are slow on rows that are padded to the longest of `data`
            return True
        for model in self._plain.definition.list_models(function):
            output = self._plain.prober.attempt(self._plain.predict, model, expected)
            if output is None:
                self._warnings.append(f"member '{model.name}' fails on rows padded like all of `data`, {_UNCHECKED}")
            elif not is_padded(output, run.outputs[model.name]) and not is_same_output(output, run.outputs[model.name]):
                return False
        return True

    def check_member(self, model: LiveModel, arguments: Flat) -> None:
        """Check a member on the arguments for all rows."""
        subject = f"member '{model.name}'"
        try:
            output = self._predict_in_time(model, arguments)
        except SaveError as error:
            self._warnings.append(f"on all records at once, {error}, {_UNCHECKED}")
            return
        if not output.has_count(arguments.rows):  # the server will call it with one row at a time
            return
        for run in self._runs:
            expected = output.take_rows(self._locate(run))
            actual = run.outputs[model.name]
            if is_padded(expected, actual) or is_same_output(expected, actual):
                continue
            function = self._plain.definition.functions[model.function]
            indexed = self._plain.call_function(function, self._restore_index(run))
            with_index = self._plain.prober.attempt(self._plain.predict, model, indexed)
            needs_index = with_index is not None and not is_same_output(with_index, actual)
            raise _describe_index(subject) if needs_index else describe_dependence(subject)

    def _predict_in_time(self, model: LiveModel, arguments: Flat) -> Flat:
        """Return the output for all rows, unless calls with fewer show that it would take too long."""
        count = len(self._runs[0].sample.records)
        while count < arguments.rows:
            started = time.monotonic()
            self._plain.predict(model, arguments.take_rows(range(count)))
            seconds = time.monotonic() - started
            if seconds * arguments.rows / count <= _MAX_MEMBER_SECONDS:
                break
            if seconds >= _MIN_TIMED_SECONDS:
                raise SaveError(f"member '{model.name}' would take over {_MAX_MEMBER_SECONDS:.0f} s")
            count *= _GROWTH
        return self._plain.predict(model, arguments)

    def check_combine(self) -> None:
        """Check the combine function. A network may need hours for all rows, so the sample lends them its outputs."""
        subject = f"function '{self._plain.definition.last_function}'"
        runs = [run for run in self._runs if _list_row_shapes(run) == _list_row_shapes(self._runs[0])]
        if not all(flat.has_count(len(run.sample.records)) for run in runs for flat in run.outputs.values()):
            return  # `derive_signature` rejects such a member
        rows = [row for run in runs for row in self._locate(run)]
        try:
            results = self._plain.combine(self._whole, self._spread_outputs(runs, rows), rows)
        except SaveError as error:
            self._warnings.append(f"on all records at once, with the sample's outputs, {error}, {_UNCHECKED}")
            return
        for run in runs:
            count = len(run.results)
            expected, results = results[:count], results[count:]
            if are_same_results(expected, run.results):
                continue
            indexed = self._plain.prober.attempt(self._plain.combine, self._restore_index(run), run.outputs)
            needs_index = indexed is not None and not are_same_results(indexed, run.results)
            raise _describe_index(subject) if needs_index else describe_dependence(subject)

    def _spread_outputs(self, runs: Sequence[EnsembleRun], rows: Sequence[int]) -> Mapping[str, Flat]:
        """Return outputs for all rows. These rows have their own, and the others repeat them."""
        sources = np.arange(len(self._kept)) % len(rows)
        sources[list(rows)] = np.arange(len(rows))
        outputs = {}
        for name, first in runs[0].outputs.items():
            arrays_by_leaf = zip(*(run.outputs[name].leaves for run in runs), strict=True)
            outputs[name] = Flat(first.structure, [np.concatenate(arrays)[sources] for arrays in arrays_by_leaf])
        return outputs


def _list_row_shapes(run: EnsembleRun) -> list[tuple[int, ...]]:
    return [values.shape[1:] for flat in run.outputs.values() for values in flat.leaves]
