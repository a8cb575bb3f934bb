"""Runs a program on the sample, and records the calls of its models.

Every form of `save` is a `Program`: it takes records, calls some models, and returns results. The forms differ only in
how a call reaches the tracer. `composed` makes the calls itself, because the user has declared them. A `predict` or an
app makes them in the user's code, so `predict.programs` replaces the methods of its models.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TypeVar

from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import Flat, measure_flats
from ensemblectl.saving.running.side_effects import SideEffectWatch

_Output = TypeVar("_Output")

_MAX_RUN_BYTES = 2**29
_MAX_RUN_SECONDS = 60.0
"""Networks from a GPU run on the CPU here, and the verification repeats their calls."""
_MIN_RECORDS = 4
_REPEATED_CALL_BYTES = 2**18
"""Each further call of a model counts as this much memory too, which limits the sample of a program with long loops."""


@dataclass(frozen=True)
class TracedCall:
    """One call of a model that a member could compute."""

    model: str
    method: str
    arguments: Flat
    """For `predict`, the pair of its positional and its keyword arguments."""
    output: Flat
    seconds: float
    """The CPU time of the own method."""


@dataclass(frozen=True)
class ProgramTrace:
    """One run of a program."""

    sample: Sample
    calls: Sequence[TracedCall]
    obstacles: Mapping[str, str]
    """See `CallTracer.obstacles`."""
    results: Sequence[Result]
    seconds: float
    """The CPU time of the whole run."""

    @property
    def own_seconds(self) -> float:
        """The CPU time outside its calls."""
        return self.seconds - sum(call.seconds for call in self.calls)

    @property
    def size(self) -> int:
        """About the bytes of its calls and its results."""
        shared_arguments = {id(call.arguments): call.arguments for call in self.calls}
        call_bytes = measure_flats([*shared_arguments.values(), *(call.output for call in self.calls)])
        result_bytes = sum(values.nbytes for result in self.results for values in result.values())
        repeated_calls = len(self.calls) - len({call.model for call in self.calls})
        return call_bytes + result_bytes + repeated_calls * _REPEATED_CALL_BYTES


class CallTracer:
    """Collects the calls of one run."""

    def __init__(self, *, watches_models: bool = False) -> None:
        """`watches_models` finds the calls that have side effects, and may make them several times as slow."""
        self.calls: list[TracedCall] = []
        self.obstacles: dict[str, str] = {}
        """By model, why some call of it cannot go to a member."""
        self.effects: dict[str, str] = {}
        """By model, a clause such as "starts a process"."""
        self.logging_models: set[str] = set()
        """Those whose only effect is a write to a log."""
        self._watches_models = watches_models

    def call_model(self, name: str, compute: Callable[[], _Output]) -> tuple[_Output, float]:
        """Return the output and the CPU time of a call, and enter its side effect."""
        watch = SideEffectWatch()
        started = time.process_time()
        with watch.observe() if self._watches_models else nullcontext():
            output = compute()
        if watch.effect is not None:
            self.effects[name] = watch.effect
        if watch.only_logs:
            self.logging_models.add(name)
        return output, time.process_time() - started


Program = Callable[[Sample, CallTracer], Sequence[Result]]
"""Returns the result of each record, and passes the calls of its models to the tracer. It raises only `SaveError`."""


class SampleBudget:
    """Limits one pass over the sample by time and by memory."""

    def __init__(self) -> None:
        self._deadline = time.monotonic() + _MAX_RUN_SECONDS
        self._held_bytes = 0

    def is_spent(self, records: int, added_bytes: int) -> bool:
        """Count the bytes of the latest records, and return whether the pass ends after so many in all."""
        self._held_bytes += added_bytes
        is_late = time.monotonic() > self._deadline and records >= _MIN_RECORDS
        return is_late or self._held_bytes > _MAX_RUN_BYTES


def trace_run(program: Program, sample: Sample, *, watches_models: bool) -> ProgramTrace:
    """Run a program once; see `CallTracer`."""
    tracer = CallTracer(watches_models=watches_models)
    started = time.process_time()
    results = program(sample, tracer)
    return ProgramTrace(sample, tracer.calls, tracer.obstacles, results, time.process_time() - started)


def trace_sample(
    program: Program, sample: Sample, progress: Progress, *, batch_size: int = 1, watched_runs: int = 0
) -> list[ProgramTrace]:
    """Run a program on as many records as `SampleBudget` allows, and watch the models in the first runs."""
    count = len(sample.records)
    traces: list[ProgramTrace] = []
    budget = SampleBudget()
    for first in range(0, count, batch_size):
        progress.show(f"running plain Python: {first:,} of {count:,} records")
        batch = sample.take(range(first, min(first + batch_size, count)))
        traces.append(trace_run(program, batch, watches_models=len(traces) < watched_runs))
        if budget.is_spent(first + batch_size, traces[-1].size):
            break
    return traces
