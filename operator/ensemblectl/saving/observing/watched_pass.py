"""Runs separate functions on the sample for the first time, and ends their runs if they have side effects.

A server repeats the records of a batch, to check it and to find the one at fault. Batched functions with side effects
therefore get DataFrames of one row, and the second run of each record shows that this gives the same result.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import cycle, islice

from ensemble_runtime.checks.requests import RecordCosts
from ensemblectl.saving.errors import MemberEffectError, SaveError
from ensemblectl.saving.observing.fallbacks.single_rows import compare_with_batches
from ensemblectl.saving.running.equality import are_same_results, is_same_value
from ensemblectl.saving.running.ledger import MAX_RUNS, RunLedger
from ensemblectl.saving.running.plain import PlainEnsemble, Run
from ensemblectl.saving.running.repetition import RepetitionWatch
from ensemblectl.saving.running.side_effects import SideEffectWatch
from ensemblectl.saving.running.user_state import list_functions
from ensemblectl.saving.tensors.rules import Weighting, attach_rule

_REPEATED_RUNS = 8
"""Each is repeated twice, so a flip with a probability of one half goes unnoticed once in 65,000 saves."""
_WATCHED_MEMBER_CALLS = 4
"""A watched call of a model may take several times as long."""


class WatchedPass:
    """The runs of all variants that `fallbacks` tries."""

    def __init__(self, ledger: RunLedger) -> None:
        self._ledger = ledger
        self._batches: Sequence[Run] = ()
        self._member_calls = Counter[str]()
        self._seconds: dict[str, list[float]] = defaultdict(list)
        """The CPU time of each call of the present variant, by function."""

    def run(self, plain: PlainEnsemble, weighting: Weighting | None, run_sample: Callable[[], list[Run]]) -> list[Run]:
        """Return the runs of one variant with their results, and seal it if its functions have side effects.

        Raises:
            SaveError: The variant does not suit the code.
        """
        ledger = self._ledger
        if not ledger.has_outside_effects:
            ledger.counts.clear()
        self._seconds.clear()
        watch = RepetitionWatch(partial(list_functions, plain.definition), ledger, "your code")
        watch.mark_loaded()
        with plain.watching(self._watch_function, self._watch_member):
            runs = self._attach_rule(plain, weighting, run_sample())
        if plain.definition.has_user_code:
            self._repeat_runs(plain, runs, watch)
        if not ledger.has_side_effects or not plain.definition.has_user_code:
            return runs

        if plain.definition.is_batched:
            self._batches = runs
            raise SaveError(f"{ledger.side_effect}, and a server repeats the records of a batch")
        batches = self._batches if ledger.has_repeatable_results else ()
        if plain.definition.takes_single_rows and not batches:
            plain.notes.append("because of the side effects, no batch has shown that its rows are independent")
        compare_with_batches(runs, batches)
        plain.is_sealed = True
        return runs

    def measure_costs(self, runs: Sequence[Run]) -> RecordCosts:
        """Return the costs of a record in the last variant."""
        seconds = sum(map(statistics.median, self._seconds.values()))
        return RecordCosts(seconds, statistics.fmean(max(1, run.rows) for run in runs))

    def _repeat_runs(self, plain: PlainEnsemble, runs: Sequence[Run], watch: RepetitionWatch) -> None:
        """Enter the state and the randomness of the functions in the ledger."""
        ledger = self._ledger
        if ledger.has_outside_effects:
            self._repeat_last_run(plain, runs[-1], watch)
            return
        repeated = list(islice(cycle(runs), _REPEATED_RUNS))
        differing = [run for run in repeated if not _is_repeatable(plain, run)]
        with watch.observe_state():
            differing += [run for run in repeated if not _is_repeatable(plain, run)]
        if differing:
            with watch.observe_draws():
                _is_repeatable(plain, differing[0])
            watch.add_other_result()

    def _repeat_last_run(self, plain: PlainEnsemble, run: Run, watch: RepetitionWatch) -> None:
        if plain.definition.is_batched:  # the variant with single rows follows, and repeats every record
            return
        has_run_left = self._ledger.counts[run.sample.positions[0]] < MAX_RUNS
        if not has_run_left:
            watch.assume_state()
            return
        self._ledger.count_run(run.sample)
        with watch.observe_state(), watch.observe_draws():
            is_repeatable = _is_repeatable(plain, run)
        if not is_repeatable:
            watch.add_other_result()

    def _attach_rule(self, plain: PlainEnsemble, weighting: Weighting | None, runs: list[Run]) -> list[Run]:
        """`postprocess` follows all other steps of all records, so each is preprocessed again if it has a run left."""
        ledger = self._ledger
        if not plain.definition.has_postprocess:
            return runs
        has_run_left = not plain.definition.is_batched and max(ledger.counts.values()) < MAX_RUNS
        plain.keeps_state = has_run_left or not ledger.has_outside_effects
        if plain.keeps_state and ledger.has_outside_effects:
            for run in runs:
                ledger.count_run(run.sample)
        runs = attach_rule(plain, weighting, runs)
        plain.keeps_state = True
        return runs

    @contextmanager
    def _watch_function(self, subject: str) -> Iterator[None]:
        with self._ledger.observe(subject):
            started = time.process_time()
            yield
            self._seconds[subject].append(time.process_time() - started)

    @contextmanager
    def _watch_member(self, subject: str) -> Iterator[None]:
        self._member_calls[subject] += 1
        if self._member_calls[subject] > _WATCHED_MEMBER_CALLS:
            yield
            return
        watch = SideEffectWatch()
        with watch.observe():
            yield
        if watch.effect is not None:
            raise MemberEffectError(
                f"{subject} {watch.effect}, but a server calls its members on stored and synthetic rows; move that "
                "into a function, or save the whole ensemble as `predict`"
            )


def _is_repeatable(plain: PlainEnsemble, run: Run) -> bool:
    """Run the functions again, and return whether they return the same."""
    try:
        arguments = plain.preprocess(run.sample)
        results = plain.combine(run.sample, run.outputs)
    except SaveError:  # the code may reject a record that it has seen
        return False
    return all(map(is_same_value, run.arguments, arguments)) and are_same_results(run.results, results)
