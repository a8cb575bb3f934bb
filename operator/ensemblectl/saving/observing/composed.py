"""Observes the program that preprocessing functions, members, and `combine` or a rule form together.

The user has declared its calls: each function runs once, each member once on its result, and the last function or the
rule on their outputs. A server relies on that to share one call of the members among several records.

The documented convention for calling these parts may fail on the sample. A fallback then changes the definition, and
the sample is traced again. Each fallback becomes a warning. Only one could change a result: that batched functions get
one row at a time. So that variant is compared with batches too.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from ensemble_runtime.checks.requests import RecordCosts
from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.functions.pickled.adapters import forward_record, preprocess_forwarded, zip_columns
from ensemble_runtime.programs.functions.predict.methods import CALL
from ensemblectl.saving.errors import (
    DependenceError,
    LastFunctionError,
    MemberEffectError,
    SaveError,
    TupleResultError,
    UnsendableError,
)
from ensemblectl.saving.observing.independence import check_independence, compare_with_batches, describe_odd_record
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.observer import BATCH_RECORDS, observe_program
from ensemblectl.saving.observing.own_models import measure_drift, run_own_models
from ensemblectl.saving.observing.tracing import CallTracer, ProgramTrace, TracedCall, trace_sample
from ensemblectl.saving.observing.whole_data import check_index_unneeded
from ensemblectl.saving.packing.outside import record_opened_files
from ensemblectl.saving.reading.definition import Definition, LiveModel
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.equality import are_same_results, is_same_output, is_same_value
from ensemblectl.saving.running.ledger import MAX_RUNS
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble
from ensemblectl.saving.running.repetition import RepetitionWatch
from ensemblectl.saving.running.user_state import list_functions
from ensemblectl.saving.tensors.rules import Weighting, attach_rule, set_up_rule

_MAX_RUNS_OF_SAMPLE = 256
_WATCHED_RUNS = 4

_STATE_PROBES = 8
_STATE_NOTE = (
    "the code keeps a value of its record in a shared object while the members run, so a server repeats the earlier "
    "steps to restore it, which is slower"
)

_RunVariant = Callable[[PlainEnsemble], list[EnsembleRun]]


def observe_composed(workspace: Workspace, definition: Definition, weighting: Weighting | None) -> Observation:
    """Return what the sample and the probes show. `weighting` is None with `combine`.

    Raises:
        SaveError: The code fails, or a server could not reproduce it.
    """
    variants = _VariantRunner(workspace, weighting)
    with record_opened_files(workspace.captures.files):
        plain, runs = _run_with_fallbacks(definition, workspace.record, variants.run)
    warnings = list(plain.notes)
    _check_members_repeatable(plain, runs[0])
    own_outputs = run_own_models(plain, runs, workspace.progress.show, warnings)

    sample = workspace.sample.move_to_front(runs[0].sample.positions[0])
    observation = observe_program(replace(workspace, sample=sample), plain, runs, warnings)
    signature = observation.signature
    rule = set_up_rule(weighting, signature.members, signature.outputs, warnings) if weighting else None
    if plain.is_sealed:
        rows = statistics.fmean(max(1, run.rows) for run in runs)
        return replace(observation, rule=rule, costs=RecordCosts(variants.record_seconds, rows))
    return replace(observation, rule=rule, drift=measure_drift(plain, signature, rule, runs, own_outputs, warnings))


class _Fallback(NamedTuple):
    definition: Definition
    note: str
    condition: str | None = None
    """Introduces its own error after the first. None if that error would not help the user."""


def _run_with_fallbacks(
    definition: Definition, record: Record, run_variant: _RunVariant
) -> tuple[PlainEnsemble, list[EnsembleRun]]:
    """Return the first variant that runs, whose `notes` name its fallbacks, and its runs.

    Raises:
        SaveError: None does. The error is that of the documented convention.
    """
    plain = PlainEnsemble(definition)
    try:
        return plain, run_variant(plain)
    except (DependenceError, MemberEffectError):
        raise
    except SaveError as error:
        failure = error

    fallback = next(_list_fallbacks(definition, record, failure), None)
    if fallback is None:
        raise failure
    try:
        plain, runs = _run_with_fallbacks(fallback.definition, record, run_variant)
    except (DependenceError, MemberEffectError):
        raise
    except SaveError as error:
        if fallback.condition is not None and str(error) != str(failure):
            failure.args = (f"{failure}; {fallback.condition}, {error}",)
        raise failure from failure.__cause__
    plain.notes.insert(0, fallback.note)
    return plain, runs


def _list_fallbacks(definition: Definition, record: Record, error: SaveError) -> Iterator[_Fallback]:
    """Yield those that may remedy an error, the most specific first. None applies twice, so the search ends."""
    if isinstance(error, UnsendableError) and not record.path_keys:  # a member may run in another pod than the file
        yield from _move_into_members(definition, error.function)
    if isinstance(error, TupleResultError) and definition.combine is not None:
        note = f"function '{definition.last_function}' returns a tuple of columns, so each record gets a list"
        yield _Fallback(replace(definition, combine=partial(zip_columns, definition.combine)), note)
    if isinstance(error, LastFunctionError) and not (definition.has_rule or definition.keeps_types):
        note = "function 'combine' fails on NumPy arrays, so it gets the types that the models return"
        yield _Fallback(replace(definition, keeps_types=True), note, "with the models' own types")
    if definition.omitted_keys and not definition.takes_frames:
        note = "the code fails on records of `data` that lack a key, so those get None, and clients must send null"
        yield _Fallback(replace(definition, omitted_keys=()), note)
    if definition.is_batched and definition.has_user_code:
        cause = str(error).partition(";")[0]
        note = f"the functions get DataFrames of one row, which is slower than batches; the cause: {cause}"
        yield _Fallback(replace(definition, is_batched=False, takes_single_rows=True), note)


def _move_into_members(definition: Definition, name: str) -> Iterator[_Fallback]:
    """Let each member of a function run it, and send them the record instead."""
    functions = list(definition.functions)
    index = [function.name for function in functions].index(name)
    function = functions[index].function
    if function is None or function is forward_record:
        return
    functions[index] = replace(functions[index], function=forward_record)
    preprocess = partial(preprocess_forwarded, function)
    models = []
    for model in definition.models:
        models.append(replace(model, preprocess=preprocess) if model.function == index else model)
    note = f"function '{name}' runs in each of its members, because its result cannot be sent to another process"
    yield _Fallback(replace(definition, functions=functions, models=models), note, "with the function in the member")


class _VariantRunner:
    """Traces the sample with each variant of the definition, and checks that the variant suits the code."""

    def __init__(self, workspace: Workspace, weighting: Weighting | None) -> None:
        self.record_seconds = 0.0
        """The CPU time of the functions for one run of the latest variant."""
        self._workspace = workspace
        self._ledger = workspace.ledger
        self._weighting = weighting
        self._batches: Sequence[EnsembleRun] = ()
        """The only runs that batched functions with side effects get."""

    def run(self, plain: PlainEnsemble) -> list[EnsembleRun]:
        """Return the runs of one variant with their results, and seal it if its functions have side effects.

        Raises:
            SaveError: The variant does not suit the code.
        """
        ledger = self._ledger
        if not ledger.has_outside_effects:
            ledger.counts.clear()
        watch = RepetitionWatch(partial(list_functions, plain.definition), ledger, "your code")
        watch.mark_loaded()
        traces = self._trace_sample(plain)
        self.record_seconds = statistics.median(trace.own_seconds for trace in traces)
        runs = [_build_run(plain.definition, trace) for trace in traces]
        runs.sort(key=lambda run: run.is_empty)  # the first run is the example for probes and exports
        if plain.definition.has_postprocess:
            runs = self._attach_rule(plain, runs)

        if plain.definition.has_user_code:
            self._repeat_runs(plain, runs, watch)
        if ledger.has_side_effects and plain.definition.has_user_code:
            self._seal(plain, runs)
        else:
            _probe_kept_state(plain, runs)
            self._check_batch_size(plain, runs)
        return runs

    def _trace_sample(self, plain: PlainEnsemble) -> list[ProgramTrace]:
        workspace = self._workspace
        rows = self._ledger.select_rows(workspace.sample, range(len(workspace.sample.records)))
        shares_requests = _can_share_request(workspace.sample.take(rows), workspace.record)
        batch_size = BATCH_RECORDS if plain.definition.is_batched and shares_requests else 1
        sample = workspace.sample.take(rows[: batch_size * _MAX_RUNS_OF_SAMPLE])
        program = partial(self._run_program, plain)
        return trace_sample(program, sample, workspace.progress, batch_size=batch_size, watched_runs=_WATCHED_RUNS)

    def _run_program(self, plain: PlainEnsemble, sample: Sample, tracer: CallTracer) -> Sequence[Result]:
        """With its first argument, this is the `Program` of a variant."""
        self._ledger.count_run(sample)
        try:
            with plain.watching(self._ledger.observe):
                return plain.run_timed(sample, partial(_trace_member, plain, tracer)).results
        except MemberEffectError:
            raise  # the index is not the cause, and a further run would repeat the effect
        except SaveError:
            if not self._ledger.has_side_effects:
                check_index_unneeded(plain, self._workspace.data, sample)
            raise

    def _attach_rule(self, plain: PlainEnsemble, runs: list[EnsembleRun]) -> list[EnsembleRun]:
        """`postprocess` follows all other steps of all records, so each is preprocessed again if it has a run left."""
        ledger = self._ledger
        has_run_left = not plain.definition.is_batched and max(ledger.counts.values()) < MAX_RUNS
        plain.keeps_state = has_run_left or not ledger.has_outside_effects
        if plain.keeps_state and ledger.has_outside_effects:
            for run in runs:
                ledger.count_run(run.sample)
        seconds_by_function: dict[str, list[float]] = {}

        @contextmanager
        def watch(subject: str) -> Iterator[None]:
            with ledger.observe(subject):
                started = time.process_time()
                yield
                seconds_by_function.setdefault(subject, []).append(time.process_time() - started)

        with plain.watching(watch):
            runs = attach_rule(plain, self._weighting, runs)
        self.record_seconds += statistics.median(seconds_by_function["function 'postprocess'"])
        plain.keeps_state = True
        return runs

    def _repeat_runs(self, plain: PlainEnsemble, runs: Sequence[EnsembleRun], watch: RepetitionWatch) -> None:
        """Enter the state and the randomness of the functions in the ledger."""
        ledger = self._ledger

        def repeat(index: int) -> bool:
            return _is_repeatable(plain, runs[index])

        if not ledger.has_outside_effects:
            watch.repeat_twice(repeat, len(runs))
        elif plain.definition.is_batched:  # the variant with single rows follows, and repeats every record
            return
        elif ledger.counts[runs[-1].sample.positions[0]] < MAX_RUNS:
            ledger.count_run(runs[-1].sample)
            watch.repeat_once(repeat, len(runs) - 1)
        else:
            watch.assume_state()

    def _seal(self, plain: PlainEnsemble, runs: Sequence[EnsembleRun]) -> None:
        """End the runs of functions with side effects.

        A server repeats the records of a batch, to check it and to find the one at fault. So batched functions get
        DataFrames of one row, and the second run of each record shows that this gives the same result.
        """
        if plain.definition.is_batched:
            self._batches = runs
            raise SaveError(f"{self._ledger.side_effect}, and a server repeats the records of a batch")
        batches = self._batches if self._ledger.has_repeatable_results else ()
        if plain.definition.takes_single_rows and not batches:
            plain.notes.append("because of the side effects, no batch has shown that its rows are independent")
        compare_with_batches(runs, batches)
        plain.is_sealed = True

    def _check_batch_size(self, plain: PlainEnsemble, runs: Sequence[EnsembleRun]) -> None:
        """Raise `SaveError` if batched functions need single rows, or are wrong on those that they get."""
        workspace = self._workspace
        if plain.definition.takes_single_rows:
            _check_members_repeatable(plain, runs[0])  # random results would seem to depend on the other rows
            check_independence(plain, workspace.data, runs, workspace.record, plain.notes)
        elif plain.definition.is_batched and plain.definition.has_user_code:
            # An axis of folds, or a tuple of columns, may be as long as the batch by chance.
            plain.run(runs[0].sample.append(workspace.sample.take([0])))
            cause = describe_odd_record(plain, runs[0], workspace.record)
            if cause is not None:
                # Single rows are no remedy for a random member, or for code that mixes the records of `data` too.
                _check_members_repeatable(plain, runs[0])
                check_independence(plain, workspace.data, runs, workspace.record, [])
                raise SaveError(cause)


def _can_share_request(sample: Sample, layout: Record) -> bool:
    """Return whether the records have no files, and each of their tensors has one shape."""
    for leaf in layout.leaves:
        if not leaf.dtype or len({np.shape(record[leaf.tensor]) for record in sample.records}) > 1:
            return False
    return True


def _trace_member(plain: PlainEnsemble, tracer: CallTracer, model: LiveModel, arguments: Flat) -> Flat:
    output, seconds = tracer.call_model(model.name, partial(plain.predict, model, arguments))
    if model.name in tracer.logging_models:
        note = f"member '{model.name}' {tracer.effects[model.name]}, which also gets the calls of checks and profiles"
        if note not in plain.notes:
            plain.notes.append(note)
    elif model.name in tracer.effects:
        raise MemberEffectError(
            f"member '{model.name}' {tracer.effects[model.name]}, but a server calls its members on stored and "
            "synthetic rows; move that into a function, or save the whole ensemble as `predict`"
        )
    tracer.calls.append(TracedCall(model.name, CALL, arguments, output, seconds))
    return output


def _build_run(definition: Definition, trace: ProgramTrace) -> EnsembleRun:
    """Return a trace as a run, in which the members of one function share its result."""
    arguments = {model.function: call.arguments for model, call in zip(definition.models, trace.calls, strict=True)}
    outputs = {call.model: call.output for call in trace.calls}
    return EnsembleRun(trace.sample, list(arguments.values()), outputs, trace.results)


def _is_repeatable(plain: PlainEnsemble, run: EnsembleRun) -> bool:
    """Run the functions again, and return whether they return the same."""
    try:
        arguments = plain.preprocess(run.sample)
        results = plain.combine(run.sample, run.outputs)
    except SaveError:  # the code may reject a record that it has seen
        return False
    return all(map(is_same_value, run.arguments, arguments)) and are_same_results(run.results, results)


def _check_members_repeatable(plain: PlainEnsemble, run: EnsembleRun) -> None:
    """Raise `SaveError` if a member returns another output for the same arguments."""
    for model in plain.definition.models:
        if not is_same_output(run.outputs[model.name], plain.predict(model, run.arguments[model.function])):
            raise SaveError(
                f"member '{model.name}' is random: it returns other values each time; turn its dropout off, or save "
                "the whole ensemble as `predict`"
            )


def _probe_kept_state(plain: PlainEnsemble, runs: Sequence[EnsembleRun]) -> None:
    """Set `plain.keeps_state` for code that leaves a value for its last function, such as a scaler that it has fitted.

    Other records are preprocessed in between, as they are in a server.
    """
    plain.keeps_state = False
    if plain.definition.combine is None:
        return
    for run, other in pairwise([*runs[:_STATE_PROBES], runs[0]]):
        if not plain.prober.attempt(_is_unchanged_after, plain, run, other):
            plain.keeps_state = True
            plain.notes.append(_STATE_NOTE)
            return


def _is_unchanged_after(plain: PlainEnsemble, run: EnsembleRun, other: EnsembleRun) -> bool:
    plain.preprocess(run.sample)
    # A small sample is one batch, so the other one has its records in reverse.
    plain.preprocess(other.sample.take(range(len(other.sample.records))[::-1]))
    return are_same_results(run.results, plain.combine(run.sample, run.outputs))
