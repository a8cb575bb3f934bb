"""Traces the calls of `predict` on the sample.

For a function with side effects, that is the last run of each record. Every attempt to plan its calls then gets the
same traces, and all later steps repeat only the calls in them.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from ensemble_runtime.checks.requests import RecordCosts
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.observation import Workspace
from ensemblectl.saving.observing.predict import devices
from ensemblectl.saving.observing.predict.programs import ProgramCopy, run_function
from ensemblectl.saving.observing.predict.varying import find_varying_keys
from ensemblectl.saving.observing.tracing import ProgramTrace, trace_sample
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.running.plain import PlainEnsemble

if TYPE_CHECKING:
    from ensemblectl.saving.observing.predict.gpu_use import GpuUse


@dataclass
class Recording:
    """Holds what the runs after the reference have shown. A project with side effects brings a complete one."""

    traces: list[ProgramTrace] = field(default_factory=list)
    """For the first records of the sample. They are kept only for a function with side effects."""
    error: SaveError | None = None
    """Set if a record of such a function has failed."""
    gpu_use: GpuUse | None = None
    memory_bytes: int = 0
    """See `RecordCosts.memory_bytes`."""

    def provide_traces(
        self, workspace: Workspace, base: Definition, program: ProgramCopy, count: int
    ) -> list[ProgramTrace]:
        """Return the traces of up to so many records, with the calls of a program's models.

        Raises:
            SaveError: A record fails, or has failed before.
        """
        if not workspace.ledger.has_side_effects:
            return _trace_sample(workspace, base, program, count)
        if not self.traces and self.error is None:
            try:
                self.traces = _trace_sample(workspace, base, program, count)
            except SaveError as error:
                self.error = error
        if self.error is not None:
            raise self.error
        suitable = program.models.keys() - program.unsuitable.keys()
        return [_select_models(trace, suitable) for trace in self.traces]

    def measure_costs(self, traces: Sequence[ProgramTrace], members: int) -> RecordCosts:
        """Return the costs of a record, given the traces with the calls that its members compute."""
        seconds = statistics.median(trace.own_seconds for trace in traces)
        rows = sum(call.arguments.rows for trace in traces for call in trace.calls)
        return RecordCosts(seconds, max(1, rows / len(traces)) / members, self.memory_bytes)


def begin_recording(workspace: Workspace, definition: Definition, count: int) -> tuple[list[int], Recording]:
    """Observe the use of a GPU on some of the first records, and return the rows whose calls are to be traced.

    Raises:
        SaveError: The function fails, or has side effects and too few records.
    """
    sample, ledger = workspace.sample, workspace.ledger
    if not devices.may_use_gpu():
        return ledger.select_rows(sample, range(count)), Recording()
    rows = ledger.select_rows(sample, range(count), at_least=devices.MIN_RESERVED_ROWS + 1)
    observed = rows
    if ledger.has_side_effects:
        reserved = devices.count_reserved_rows(len(rows))
        rows, observed = rows[:-reserved], rows[-reserved:]
    use = devices.find_gpu_use(
        definition,
        sample.take(observed),
        workspace.progress,
        workspace.observer,
        runs_once=ledger.has_side_effects,
        is_project=definition.project is not None,
    )
    return rows, Recording(gpu_use=use)


def mask_varying(
    base: Definition, expected: Sequence[Result], traces: Sequence[ProgramTrace]
) -> tuple[Definition, list[Result], list[ProgramTrace]]:
    """Mask what differs between the reference and the traces, which are the only repetition of some functions."""
    keys = set(base.varying)
    for result, trace in zip(expected, traces, strict=False):
        keys.update(find_varying_keys(result, trace.results[0].mask(base.varying)))
    varying = tuple(sorted(keys))
    masked_traces = [replace(trace, results=[trace.results[0].mask(varying)]) for trace in traces]
    return replace(base, varying=varying), [result.mask(varying) for result in expected], masked_traces


def _trace_sample(workspace: Workspace, base: Definition, program: ProgramCopy, count: int) -> list[ProgramTrace]:
    function = partial(run_function, PlainEnsemble(base), program)
    watched_runs = count if workspace.ledger.has_side_effects else 0
    try:
        return trace_sample(
            function, workspace.sample.take(range(count)), workspace.progress, watched_runs=watched_runs
        )
    except SaveError as error:
        raise SaveError(f"from its pickle, {error}" if base.project is None else str(error)) from error


def _select_models(trace: ProgramTrace, models: Collection[str]) -> ProgramTrace:
    calls = [call for call in trace.calls if call.model in models]
    obstacles = {name: cause for name, cause in trace.obstacles.items() if name in models}
    return replace(trace, calls=calls, obstacles=obstacles)
