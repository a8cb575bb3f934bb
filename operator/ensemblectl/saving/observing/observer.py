"""Derives all that `save` needs to know about a program from its traced runs, whatever form it came in.

A sample shows only some of the records that clients will send, and only in the batches that `save` has formed. So the
program also gets synthetic records and other batches, before its tensors are fixed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.observing.clock import find_clock_use
from ensemblectl.saving.observing.independence import check_independence, describe_odd_record, join_records
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.record_layout import complete_layout
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.null_words import add_literal_values
from ensemblectl.saving.tensors.padding import add_paddings
from ensemblectl.saving.tensors.probes import run_probes
from ensemblectl.saving.tensors.signature import derive_signature

BATCH_RECORDS = 64
_MANY_RECORDS = 100_000


def observe_program(
    workspace: Workspace, plain: PlainEnsemble, runs: Sequence[EnsembleRun], warnings: list[str]
) -> Observation:
    """Return what the runs and the probes show. The observation keeps `warnings`, to which this adds its own.

    Raises:
        SaveError: A server could not reproduce the program.
    """
    data, sample = workspace.data, workspace.sample
    layout = complete_layout(plain, sample, runs, workspace.record, warnings)
    batches = _check_batches(workspace, plain, runs, layout, warnings)

    probes = run_probes(plain, sample, layout, workspace.make_folder(), has_dtypes=hasattr(data, "dtypes"))
    probes = replace(probes, resized=_list_rounds(probes.resized))
    # `predict` runs a record that the tensors do not allow on its own methods, so warnings about those do not apply.
    limit_warnings = warnings if plain.definition.predict is None else []
    signature = derive_signature(plain, layout, [*_list_rounds(runs), *batches], probes, limit_warnings)
    signature = add_paddings(plain, add_literal_values(signature, data))

    clock = find_clock_use(plain, signature, runs, warnings)
    return Observation(plain, runs, signature, clock, warnings)


def _check_batches(
    workspace: Workspace, plain: PlainEnsemble, runs: Sequence[EnsembleRun], layout: Record, warnings: list[str]
) -> list[EnsembleRun]:
    """Check the program if a server passes it batches, and return further runs that its tensors must hold."""
    predict = plain.definition.predict
    is_batched = plain.definition.is_batched if predict is None else predict.is_batched
    if not is_batched:
        return []
    if plain.is_sealed:
        _pass_single_records(
            plain, "its side effects allow no check that the records of a batch are independent", warnings
        )
        return []
    records = len(workspace.data)
    workspace.progress.show(f"running plain Python on all {records:,} records", is_slow=records > _MANY_RECORDS)
    check_independence(plain, workspace.data, runs, layout, warnings)
    if predict is None:  # the runs are batches already, and an odd record has led to a fallback of `composed`
        return []

    sample = join_records(runs[:BATCH_RECORDS])
    batch = plain.run_batch(sample, range(len(sample.records)))
    cause = describe_odd_record(plain, batch, layout)
    if cause is not None:
        _pass_single_records(plain, cause, warnings)
    # The rows of a batch count as those of one record, which a member may have to see together.
    return [replace(run, sample=runs[0].sample, results=()) for run in _list_rounds([batch])]


def _pass_single_records(plain: PlainEnsemble, cause: str, warnings: list[str]) -> None:
    assert plain.definition.predict is not None
    layout = plain.definition.predict.model_copy(update={"runs_alone": True})
    plain.definition = replace(plain.definition, predict=layout)
    warnings.append(f"function 'predict' gets one record at a time, which is slower, because {cause}")


def _list_rounds(runs: Sequence[EnsembleRun]) -> list[EnsembleRun]:
    rounds = []
    for run in runs:
        rounds += [run, *run.later_rounds]
    return rounds
