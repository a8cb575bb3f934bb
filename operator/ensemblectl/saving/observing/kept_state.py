"""Finds code that keeps a value of its record in a shared object, such as a scaler that it fits again each time."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from ensemblectl.saving.running.equality import are_same_results
from ensemblectl.saving.running.plain import PlainEnsemble, Run

PROBED_RUNS = 8
STATE_NOTE = (
    "the code keeps a value of its record in a shared object while the members run, so a server repeats the earlier "
    "steps to restore it, which is slower"
)


def probe_kept_state(plain: PlainEnsemble, runs: Sequence[Run]) -> None:
    """Set `plain.keeps_state`, by preprocessing other records before the last function, as a server does."""
    plain.keeps_state = False
    if plain.definition.combine is None:
        return
    for run, other in pairwise([*runs[:PROBED_RUNS], runs[0]]):
        if not plain.prober.attempt(_is_unchanged_after, plain, run, other):
            plain.keeps_state = True
            plain.notes.append(STATE_NOTE)
            return


def _is_unchanged_after(plain: PlainEnsemble, run: Run, other: Run) -> bool:
    plain.preprocess(run.sample)
    # A small sample is one batch, so the other one has its records in reverse.
    plain.preprocess(other.sample.take(range(len(other.sample.records))[::-1]))
    return are_same_results(run.results, plain.combine(run.sample, run.outputs))
