"""Runs separate functions, members and a rule on the sample, and derives their signature."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.clock import find_clock_use
from ensemblectl.saving.observing.fallbacks.odd_records import describe_odd_record
from ensemblectl.saving.observing.fallbacks.search import run_with_fallbacks
from ensemblectl.saving.observing.fallbacks.single_rows import check_single_rows
from ensemblectl.saving.observing.independence import (
    check_members_repeatable,
    check_rows_independent,
    extend_categories,
)
from ensemblectl.saving.observing.kept_state import probe_kept_state
from ensemblectl.saving.observing.keys import describe_keys
from ensemblectl.saving.observing.nulls import choose_nulls
from ensemblectl.saving.observing.observation import Observation, SampleBudget, Workspace
from ensemblectl.saving.observing.reference.own_models import measure_drift, run_own_models
from ensemblectl.saving.observing.reference.whole_data import check_index_unneeded, check_whole_data
from ensemblectl.saving.observing.watched_pass import WatchedPass
from ensemblectl.saving.packing.capture.findings import get_captures
from ensemblectl.saving.packing.capture.outside import record_opened_files
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.saving.tensors.null_words import add_literal_values
from ensemblectl.saving.tensors.padding import add_paddings
from ensemblectl.saving.tensors.probes import run_probes
from ensemblectl.saving.tensors.rules import Weighting, set_up_rule
from ensemblectl.saving.tensors.signature import derive_signature

_MAX_CALLS = 256
_BATCH_RECORDS = 64
_MANY_RECORDS = 100_000


def observe_separate_functions(
    workspace: Workspace, definition: Definition, weighting: Weighting | None
) -> Observation:
    """Return what the sample and the probes show. `weighting` is None with `combine`.

    Raises:
        SaveError: The code fails, or a server could not reproduce it.
    """
    data, progress = workspace.data, workspace.progress
    first_pass = WatchedPass(workspace.ledger)
    run_variant = partial(_run_variant, workspace, weighting, first_pass)
    with record_opened_files(get_captures().files):
        plain, runs = run_with_fallbacks(definition, workspace.record, run_variant)
    sample = workspace.sample.move_to_front(runs[0].sample.positions[0])
    warnings = list(plain.notes)
    check_members_repeatable(plain, runs[0])
    own_outputs = run_own_models(plain, runs, progress.show, warnings)
    record = choose_nulls(plain, sample, workspace.record, warnings)
    record = describe_keys(plain, sample, runs, record, warnings)
    if plain.definition.is_batched:
        progress.show(f"running plain Python on all {len(data):,} records", is_slow=len(data) > _MANY_RECORDS)
        _check_batching(plain, data, runs, record, warnings)
    if plain.definition.takes_frames:
        record = extend_categories(plain, runs[0], record)

    probes = run_probes(plain, sample, record, workspace.make_folder(), has_dtypes=hasattr(data, "dtypes"))
    signature = add_literal_values(derive_signature(plain, record, runs, probes, warnings), data)
    signature = add_paddings(plain, signature)
    rule = set_up_rule(weighting, signature.members, signature.outputs, warnings) if weighting else None
    clock = find_clock_use(plain, signature, runs, warnings)
    if plain.is_sealed:
        return Observation(plain, runs, signature, clock, 0.0, warnings, rule, costs=first_pass.measure_costs(runs))
    drift = measure_drift(plain, signature, rule, runs, own_outputs, warnings)
    return Observation(plain, runs, signature, clock, drift, warnings, rule)


def _run_variant(
    workspace: Workspace, weighting: Weighting | None, first_pass: WatchedPass, plain: PlainEnsemble
) -> list[Run]:
    """Run the sample with one calling convention, and raise `SaveError` if that does not suit the code."""
    data, sample, record = workspace.data, workspace.sample, workspace.record
    runs = first_pass.run(plain, weighting, partial(_run_sample, plain, workspace))
    if plain.is_sealed:
        return runs
    probe_kept_state(plain, runs)
    if plain.definition.takes_single_rows:
        check_members_repeatable(plain, runs[0])  # random results would seem to depend on the other rows
        check_single_rows(plain, data, record, runs)
    elif plain.definition.is_batched and plain.definition.has_user_code:
        # An axis of folds, or a tuple of columns, may be as long as the batch by chance.
        plain.run(runs[0].sample.append(sample.take([0])))
        cause = describe_odd_record(plain, runs[0], record)
        if cause is not None:
            # Single rows are no remedy for a random member, or for code that mixes the records of `data` too.
            check_members_repeatable(plain, runs[0])
            _check_batching(plain, data, runs, record, [])
            raise SaveError(cause)
    return runs


def _run_sample(plain: PlainEnsemble, workspace: Workspace) -> list[Run]:
    """Run plain Python on as many records as its limits allow."""
    ledger, record = workspace.ledger, workspace.record
    sample = workspace.sample.take(ledger.select_rows(workspace.sample, range(len(workspace.sample.records))))
    shapes = [{np.shape(each[leaf.tensor]) for each in sample.records} for leaf in record.leaves if leaf.dtype]
    has_files = len(shapes) < len(record.leaves)
    is_one_request = not has_files and all(len(own) == 1 for own in shapes)
    size = _BATCH_RECORDS if plain.definition.is_batched and is_one_request else 1
    count = min(len(sample.records), size * _MAX_CALLS)
    runs: list[Run] = []
    budget = SampleBudget()
    for first in range(0, count, size):
        workspace.progress.show(f"running plain Python: {first:,} of {count:,} records")
        batch = sample.take(range(first, min(first + size, count)))
        ledger.count_run(batch)
        try:
            runs.append(plain.run_timed(batch))
        except SaveError:
            if not ledger.has_side_effects:
                check_index_unneeded(plain, workspace.data, batch)
            raise
        if budget.is_spent(first + size, runs[-1].size):
            break
    return sorted(runs, key=lambda run: run.is_empty)  # the first run is the example for probes and exports


def _check_batching(plain: PlainEnsemble, data: Any, runs: Sequence[Run], record: Record, warnings: list[str]) -> None:
    """Reject batched code whose result for a record would depend on the batches that a server forms."""
    check_whole_data(plain, data, runs, warnings)
    if not plain.definition.has_user_code:
        return
    sample = runs[0].sample
    if len(sample.records) == 1:  # independence needs several records
        for run in runs[1:4]:
            sample = sample.append(run.sample)
    if len(sample.records) < 2:
        raise SaveError("data: batched=True needs several records, which show whether rows depend on each other")
    check_rows_independent(plain, sample, record)
