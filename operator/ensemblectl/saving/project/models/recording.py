"""Records the calls of a project's models in the same pass that finds them, for a function with side effects.

A model is traced from the record after the one that has first called it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from ensemblectl.saving.observing.predict.programs import ImportedProgram, run_function
from ensemblectl.saving.observing.predict.recording import Recording
from ensemblectl.saving.observing.tracing import SampleBudget, Trace, trace_run
from ensemblectl.saving.project.models.discovery import FoundModel, ModelFinder
from ensemblectl.saving.reading.records.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.plain import PlainEnsemble

_MIB = 2**20


class CallRecorder:
    """Runs records, and traces the models that the finder has found so far. Their names are not yet known."""

    def __init__(self, plain: PlainEnsemble, function: Callable[[Any], Any], finder: ModelFinder) -> None:
        self.is_full = False
        """Whether the traces have taken their time or their memory."""
        self._plain = plain
        self._finder = finder
        self._program = ImportedProgram(function, (), widens_halves=False)
        self._traces: list[Trace] = []
        self._wrappers: set[str] = set()
        """The keys of the models that are no longer traced, so that their inner networks are."""
        self._budget = SampleBudget()
        self._initial_peak_bytes = _read_peak_bytes()

    def run_record(self, sample: Sample) -> Result:
        """Return the result of one record.

        Raises:
            SaveError: The function fails.
        """
        for found in self._finder.list_found():
            if _make_key(found) not in {*self._program.models, *self._wrappers}:
                self._program.add_model(_make_key(found), found.model)
        with self._finder.observe():
            trace = trace_run(partial(run_function, self._plain, self._program), sample, watches_models=True)
        self._traces.append(trace)
        self._open_wrappers(trace)
        self.is_full = self._budget.is_spent(len(self._traces), trace.size)
        return trace.results[0]

    def _open_wrappers(self, trace: Trace) -> None:
        """Trace the inner networks of each model none of whose calls has fit. No record can run again for that."""
        obstacles = {**trace.obstacles, **self._program.unsuitable}
        for found in self._finder.list_found():
            key = _make_key(found)
            if key not in obstacles or not self._finder.has_inner_models(found):
                continue
            if not any(call.model == key for earlier in self._traces for call in earlier.calls):
                self._finder.look_inside(found, obstacles[key])
                self._wrappers.add(key)
                self._program.remove_model(key)

    def finish(self, models: Mapping[str, FoundModel]) -> Recording:
        """Return the traces under the names of the models, and give each unsuitable model its obstacle."""
        names = {_make_key(found): name for name, found in models.items()}
        for key, cause in self._program.unsuitable.items():
            found = models[names[key]]
            found.obstacle = found.obstacle or cause
        traces = []
        for trace in self._traces:
            calls = [replace(call, model=names[call.model]) for call in trace.calls]
            obstacles = {names[key]: cause for key, cause in trace.obstacles.items()}
            traces.append(replace(trace, calls=calls, obstacles=obstacles))
        added_mib = (_read_peak_bytes() - self._initial_peak_bytes) // _MIB
        return Recording(traces, memory_bytes=added_mib * _MIB)


def _make_key(found: FoundModel) -> str:
    return str(id(found))


def _read_peak_bytes() -> int:
    import resource  # Windows lacks it, but imports this package

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak
