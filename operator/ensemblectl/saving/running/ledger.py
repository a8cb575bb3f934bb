"""Limits the runs of code with side effects.

The first pass over the sample is watched. If it writes or sends anything, each record gets at most one further run, and
no synthetic record gets any. The ledger travels with a project from process to process.

To keep state and to draw a random result are side effects too, because a further run would change later results, and
would prove nothing. These stay within the process, so `save` may run a record as often as it needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.side_effects import SideEffectWatch

MAX_RUNS = 2


@dataclass
class RunLedger:
    """The side effect of the user's functions, and how often they have run."""

    side_effect: str | None = None
    """A clause such as "function 'predict' starts a process"."""
    counts: Counter[int] = field(default_factory=Counter)
    """By the position of each record in `data`."""
    watch: SideEffectWatch = field(default_factory=SideEffectWatch)
    state: str | None = None
    """A clause such as "function 'predict' keeps changing `attempts`"."""
    has_repeatable_results: bool = True
    _is_inner_effect: bool = False

    @property
    def has_side_effects(self) -> bool:
        """Whether the functions run only for real records, and no server checks them."""
        return self.side_effect is not None

    @property
    def has_outside_effects(self) -> bool:
        """Whether the functions write or send something, so that the runs of each record are limited."""
        return self.has_side_effects and not self._is_inner_effect

    @property
    def has_independent_results(self) -> bool:
        """Whether a record gets the same result, whatever has run before it."""
        return self.has_repeatable_results and self.state is None

    def add_inner_effect(self, effect: str) -> None:
        """Enter a side effect that stays within the process, unless another is known."""
        if not self.has_side_effects:
            self.side_effect = effect
            self._is_inner_effect = True

    def add_state(self, state: str) -> None:
        """Enter that the functions keep state between records."""
        self.state = self.state or state
        self.add_inner_effect(state)

    def count_run(self, sample: Sample) -> None:
        """Count one run of each of these records."""
        self.counts.update(sample.positions)

    @contextmanager
    def observe(self, subject: str) -> Iterator[None]:
        """Watch a call of a function, unless a side effect is already known."""
        if self.has_side_effects:
            yield
            return
        try:
            with self.watch.observe():
                yield
        finally:
            if self.watch.effect is not None:
                self.side_effect = f"{subject} {self.watch.effect}"

    def select_rows(self, sample: Sample, rows: Iterable[int], *, at_least: int = 1) -> list[int]:
        """Return those rows of a sample that may run again.

        Raises:
            SaveError: Too few are left.
        """
        if not self.has_outside_effects:
            return list(rows)
        selected = [row for row in rows if self.counts[sample.positions[row]] < MAX_RUNS]
        if len(selected) < at_least:
            raise SaveError(
                f"data: {self.side_effect}, so each record runs at most twice, and too few are left for the remaining "
                "steps; add records"
            )
        return selected

    def check_explanations(self, *, explain: bool) -> None:
        """Raise `SaveError` if explanations are requested, and would have side effects."""
        if explain and self.has_side_effects:
            raise SaveError(
                f"explain: {self.side_effect}, and an explanation runs it on many synthetic records; omit `explain`"
            )
