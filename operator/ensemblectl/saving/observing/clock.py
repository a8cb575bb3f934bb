"""Finds the steps whose results follow the clock.

Their stored outputs expire, which must not keep a replica from starting.

Many functions read the clock only to log a duration. So a step that reads it runs again as a copy whose `time.time` is
shifted by years, and counts only if its result changes. The user's own function and caches never see that clock.
"""

from __future__ import annotations

import io
import pickle
import time
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from types import ModuleType
from typing import Any

from cloudpickle.cloudpickle import subimport

from ensemble_runtime.checks.requests import ClockUse
from ensemble_runtime.checks.samples import REPLICA_REQUESTS
from ensemble_runtime.programs.verification.clock import ClockWatch
from ensemblectl.saving.packing.pickling import pickle_objects
from ensemblectl.saving.reading.definition import LiveModel
from ensemblectl.saving.running.equality import are_same_results, is_same_output, is_same_run, is_same_value
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.signature import SavedSignature

_STEP_SECONDS = 0.5
"""No further run of a step is observed after this time."""

_Step = Callable[[Any, EnsembleRun], bool]
"""Repeats a step of a run with some function or model, and returns whether the result is the same."""

_FIRST_SHIFT_SECONDS = 20 * 365 * 86_400
"""It exceeds any age that the code allows for a record."""
_SHIFT_STEP_SECONDS = 37 * 86_400 + 5 * 3600 + 7 * 60 + 11.3
"""Each reading has another month, weekday and hour, and each measured duration is long."""


def find_clock_use(
    plain: PlainEnsemble, signature: SavedSignature, runs: Sequence[EnsembleRun], warnings: list[str]
) -> ClockUse:
    """Observe each step on the first runs, and add a warning for each that reads the clock."""
    definition = plain.definition
    runs = runs[:REPLICA_REQUESTS]
    steps = []
    inputs: list[str] = []
    for index, function in enumerate(definition.functions):
        if function.function is not None and _is_dated(
            plain, function.function, partial(_preprocess, plain, index), runs
        ):
            inputs += signature.layout.functions[index].arguments.tensors
            steps.append(f"function '{function.name}'")
    members = []
    for model in definition.models:
        # A network is slow, and its export has no clock.
        if not model.is_network and _is_dated(plain, model.model, partial(_predict, plain, model), runs[:1]):
            members.append(model.member)
            steps.append(f"member '{model.name}'")
    has_dated_results = _is_dated(plain, definition.combine, partial(_combine, plain), runs)
    if has_dated_results and definition.is_app:
        warnings.append("the app or a library reads the clock, so a replica only warns if a stored response changes")
    elif has_dated_results:
        steps.append(f"function '{definition.last_function}'")

    for step in steps:
        warnings.append(
            f"{step} reads the clock: it is served with the server's date, and replicas enforce only "
            "the other steps; to have it checked too, make the date a column of the record"
        )
    return ClockUse(tuple(inputs), tuple(members), has_dated_results)


def have_expired(plain: PlainEnsemble, runs: Sequence[EnsembleRun]) -> bool:
    """Return whether plain Python itself returns something else by now."""
    return not all(is_same_run(run, plain.run(run.sample)) for run in runs)


def _preprocess(plain: PlainEnsemble, index: int, code: Any, run: EnsembleRun) -> bool:
    function = replace(plain.definition.functions[index], function=code)
    return is_same_value(run.arguments[index], plain.call_function(function, run.sample))


def _predict(plain: PlainEnsemble, model: LiveModel, code: Any, run: EnsembleRun) -> bool:
    output = plain.predict(replace(model, model=code), run.arguments[model.function])
    return is_same_output(run.outputs[model.name], output)


def _combine(plain: PlainEnsemble, code: Any, run: EnsembleRun) -> bool:
    variant = copy(plain)
    variant.definition = replace(plain.definition, combine=code)
    return are_same_results(run.results, variant.combine(run.sample, run.outputs))


def _is_dated(plain: PlainEnsemble, code: Any, step: _Step, runs: Sequence[EnsembleRun]) -> bool:
    """Return whether the time may change a step's results. It does not if the step only logs its duration."""
    if not _reads_clock(plain, partial(step, code), runs):
        return False
    others = [model for model in plain.definition.models if model.model is not code]
    shifted = plain.prober.attempt(_copy_with_shifted_clock, code, others)
    if shifted is None or _reads_clock(plain, partial(step, shifted), runs):
        return True
    return not all(plain.prober.attempt(step, shifted, run) for run in islice(cycle(runs), REPLICA_REQUESTS))


def _reads_clock(plain: PlainEnsemble, step: Callable[[EnsembleRun], object], runs: Sequence[EnsembleRun]) -> bool:
    watch = ClockWatch()

    def observe(run: EnsembleRun) -> None:
        with watch.observe():
            step(run)

    deadline = time.monotonic() + _STEP_SECONDS
    for run in runs:
        plain.prober.attempt(observe, run)
        if watch.has_read_clock or time.monotonic() > deadline:
            break
    return watch.has_read_clock


def _copy_with_shifted_clock(function: Any, members: Sequence[LiveModel]) -> Any:
    """Return a copy of a function or a model. Installed packages, and all other clocks, still read the real time."""
    pickled = pickle_objects("a step that reads the clock", {"step": function}, (), members=members)
    return _ShiftingUnpickler(pickled.content).load()["step"]


class _ShiftedTime(float):
    """A time that fails when it is compared with a deadline, which may come from outside and change later."""

    def __lt__(self, other: float) -> bool:
        raise ValueError("the step has a deadline")

    __le__ = __gt__ = __ge__ = __lt__


class _ShiftingUnpickler(pickle.Unpickler):
    def __init__(self, content: bytes) -> None:
        super().__init__(io.BytesIO(content))
        self._seconds = time.time() + _FIRST_SHIFT_SECONDS
        self._module = ModuleType("time")
        vars(self._module).update(vars(time), time=self._read_seconds, time_ns=self._read_nanoseconds)

    def find_class(self, module: str, name: str) -> Any:
        if module == "time":
            return getattr(self._module, name)
        target = super().find_class(module, name)
        return self._import_module if target is subimport else target

    def _import_module(self, name: str) -> Any:
        return self._module if name == "time" else subimport(name)

    def _read_seconds(self) -> float:
        self._seconds += _SHIFT_STEP_SECONDS
        return _ShiftedTime(self._seconds)

    def _read_nanoseconds(self) -> int:
        return int(self._read_seconds() * 1e9)
