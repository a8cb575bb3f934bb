"""Finds the steps that read the clock. Their stored outputs expire, which must not keep a replica from starting."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from ensemble_runtime.compare.requests import ClockUse
from ensemble_runtime.verification.clock import ClockWatch
from ensemble_runtime.verification.transforms import REPLICA_REQUESTS
from ensemblectl.saving.definition import Function, Model
from ensemblectl.saving.equality import is_same_run
from ensemblectl.saving.plain import PlainEnsemble, Run
from ensemblectl.saving.signature import Signature

_STEP_SECONDS = 0.5
"""No further run of a step is observed after this time."""


def find_clock_use(plain: PlainEnsemble, signature: Signature, runs: Sequence[Run], warnings: list[str]) -> ClockUse:
    """Observe each step on the first runs, and add a warning for each that reads the clock."""
    definition = plain.definition
    runs = runs[:REPLICA_REQUESTS]
    steps = []
    inputs: list[str] = []
    for function, layout in zip(definition.functions, signature.layout.functions, strict=True):
        if function.function is not None and _reads_clock(plain, partial(_preprocess, plain, function), runs):
            inputs += layout.arguments.tensors
            steps.append(f"function '{function.name}'")
    members = []
    for model in definition.models:
        # A network is slow, and its export has no clock.
        if not model.is_network and _reads_clock(plain, partial(_predict, plain, model), runs[:1]):
            members.append(model.member)
            steps.append(f"member '{model.name}'")
    has_dated_results = _reads_clock(plain, lambda run: plain.combine(run.sample, run.outputs), runs)
    if has_dated_results:
        steps.append(f"function '{definition.last_function}'")

    for step in steps:
        warnings.append(
            f"{step} reads the clock: it is served with the server's date and time zone, and replicas enforce only "
            "the other steps; to have it checked too, make the date a column of the record"
        )
    return ClockUse(tuple(inputs), tuple(members), has_dated_results)


def have_expired(plain: PlainEnsemble, runs: Sequence[Run]) -> bool:
    """Return whether plain Python itself returns something else by now."""
    return not all(is_same_run(run, plain.run(run.sample)) for run in runs)


def _preprocess(plain: PlainEnsemble, function: Function, run: Run) -> None:
    plain.call_function(function, run.sample)


def _predict(plain: PlainEnsemble, model: Model, run: Run) -> None:
    plain.predict(model, run.arguments[model.function])


def _reads_clock(plain: PlainEnsemble, step: Callable[[Run], object], runs: Sequence[Run]) -> bool:
    watch = ClockWatch()

    def observe(run: Run) -> None:
        with watch.observe():
            step(run)

    deadline = time.monotonic() + _STEP_SECONDS
    for run in runs:
        plain.prober.attempt(observe, run)
        if watch.has_read_clock or time.monotonic() > deadline:
            break
    return watch.has_read_clock
