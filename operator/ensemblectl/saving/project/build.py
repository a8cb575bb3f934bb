"""Imports a stored project as a server will, and writes the folder. It is a step of `processes`.

The copy must first reproduce the survey's results, which shows that no file is missing. The same pass finds the models.
With side effects it is the last run of each record, so it also traces each model from the record after its first call.
A model that then fails to convert runs as it is, and the folder is written again without its member.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from ensemble_runtime.config.base import MAX_MEMBERS
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.process.surroundings import Surroundings
from ensemble_runtime.programs.functions.project.entry import start_project_app
from ensemble_runtime.programs.functions.project.loading import load_project
from ensemblectl.saving.checking.isolation import Isolation, plan_isolation
from ensemblectl.saving.errors import DependenceError, ReproductionError, SaveError, UnconvertedError
from ensemblectl.saving.formats.stored import CAUSE_CHARACTERS
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.observing.predict import devices
from ensemblectl.saving.observing.predict.programs import ImportedProgram, run_function
from ensemblectl.saving.observing.predict.recording import Recording
from ensemblectl.saving.observing.predict.reference import ReferenceResults
from ensemblectl.saving.observing.predict.varying import find_process_keys, find_varying_keys
from ensemblectl.saving.observing.results import compute_results, have_same_results
from ensemblectl.saving.observing.tracing import ProgramTrace, SampleBudget, trace_run
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.differences import ResultMismatchError, explain_by_files
from ensemblectl.saving.project.discovery import RELOADED, FoundModel, ModelFinder
from ensemblectl.saving.project.messages import NO_MEMBER, BuildRequest
from ensemblectl.saving.project.module_loading import LoadingWatch
from ensemblectl.saving.project.survey import read_project_arguments
from ensemblectl.saving.reading.definition import to_object_name
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.project import ImportedProject
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.run import save_arguments
from ensemblectl.saving.running.plain import PlainEnsemble
from ensemblectl.util.messages import format_names

_PLANNING_SECONDS = 1.5
"""The time of the records from which calls are planned. They run about six more times."""
_MIN_PLANNED_RECORDS = 4
_MAX_ROUNDS = 5
_NOT_NAMED = "--member does not name it"
_FRAME = re.compile(r'^  File ".*$', re.MULTILINE)

_MIB = 2**20


@dataclass(frozen=True)
class _CopyRun:
    """What the sample has shown in the stored copy."""

    reference: ReferenceResults
    rows: Sequence[int]
    """Those from which calls are planned."""
    models: Mapping[str, FoundModel]
    recording: Recording | None = None
    wrappers: Collection[str] = ()
    """See `ImportedProject.wrappers`."""
    observer: ModuleObserver = field(default_factory=ModuleObserver)
    loading: LoadingWatch | None = None
    ineligible: Collection[str] = ()
    """The models that cannot run as modules on a GPU. One that only has no export can."""


def build_project(build: BuildRequest) -> SaveReport:
    """Write and check the folder of a stored project.

    Raises:
        ReproductionError: The copy does not give the results of the project itself, whatever its members are.
        EnsembleError: The folder cannot be written, or its server differs.
    """
    os.environ.update(build.environment)
    environment = dict(os.environ)
    progress = Progress()
    contents = build.survey.accesses.history.contents
    rehearsal = Surroundings(build.paths.external, build.paths.written, contents=contents)
    progress.show("importing the stored copy", is_slow=True)
    with explain_by_files(build):
        try:
            root = load_project(build.files, build.variables.defaults, rehearsal)
            loading = LoadingWatch(root)
            start_project_app()
            loading.mark_started(is_app=build.survey.entry.app is not None)
        except Exception as error:  # the user's code may raise anything
            cause = str(error) if isinstance(error, EnsembleError) else summarize_error(error)
            raise ReproductionError(f"the stored copy cannot be imported: {cause}") from error

        finder = ModelFinder(root, is_enabled=list(build.request.members) != [NO_MEMBER])
        run_copy = _record_copy if build.survey.ledger.has_side_effects else _compare_copy
        copy = run_copy(build, finder, progress)
    obstacles = _list_obstacles(copy.models, build)
    copy = replace(copy, loading=loading, ineligible=frozenset(obstacles))
    opened = {name for name, obstacle in obstacles.items() if obstacle in (build.obstacle, _NOT_NAMED, RELOADED)}
    isolation = plan_isolation(build.originals, environment, build.paths.external)
    cause = "others cannot be converted"
    for _ in range(_MAX_ROUNDS):
        if copy.recording is None:  # otherwise the records must not run again
            copy = _add_inner_models(copy, finder, obstacles, opened)
        try:
            return _save(build, copy, obstacles, isolation)
        except UnconvertedError as error:
            obstacles |= error.causes
        except (ReproductionError, DependenceError):
            raise
        except EnsembleError as error:
            if not build.survey.ledger.has_outside_effects:  # a new process tries again, and runs the records again
                raise
            cause = describe_failure_with_members(error)
            break
    copy = replace(copy, ineligible=copy.models.keys())
    return _save(build, copy, dict.fromkeys(copy.models, cause) | obstacles, isolation)


def _add_inner_models(copy: _CopyRun, finder: ModelFinder, obstacles: dict[str, str], opened: set[str]) -> _CopyRun:
    """Add the networks within each model that has an obstacle, unless it is among `opened`. Both arguments grow."""
    models = dict(copy.models)
    # A further method of a model has an obstacle too, but is not among the models.
    while pending := sorted((obstacles.keys() & models.keys()) - opened):
        opened.update(pending)
        for outer in pending:
            for name, found in finder.list_inner_models(outer, models[outer]).items():
                is_known = name in models or any(other.identity == found.identity for other in models.values())
                if is_known or len(models.keys() - obstacles.keys()) >= MAX_MEMBERS:
                    continue
                models[name] = found
                if found.obstacle is not None:
                    obstacles[name] = found.obstacle
    wrappers = {name for name, found in models.items() if finder.has_inner_models(found)}
    return replace(copy, models=models, wrappers=wrappers)


def describe_failure_with_members(error: EnsembleError) -> str:
    """Return why every model runs as it is."""
    message = str(error)
    parts = [message]
    crash = _find_crash_cause(message)
    if crash is not None:
        parts = [message.splitlines()[0], crash]
    shortened = [" ".join(part.split())[:CAUSE_CHARACTERS] for part in parts]
    return f"`save` has failed with members: {': '.join(shortened)}"


def _find_crash_cause(output: str) -> str | None:
    """Return the exception that ends a traceback, or the innermost frame of a crash in compiled code."""
    _, fatal_error, stack = output.rpartition("Fatal Python error")
    if fatal_error:  # faulthandler lists the most recent call first
        frame = _FRAME.search(stack)
        return None if frame is None else frame[0]
    _, *frames = _FRAME.split(output)
    if not frames:
        return None
    return " ".join(line for line in frames[-1].splitlines() if not line.startswith(" "))


def _record_copy(build: BuildRequest, finder: ModelFinder, progress: Progress) -> _CopyRun:
    """Like `_compare_copy`, for a function with side effects. This is the last run of each record."""
    arguments = read_project_arguments(build.request, build.survey.file_arguments, {})
    assert arguments.definition.combine is not None
    recorder = _CallRecorder(PlainEnsemble(arguments.definition), arguments.definition.combine, finder)
    reference = build.survey.reference
    pending = build.survey.ledger.select_rows(arguments.sample, range(len(reference.results)))
    reserved = devices.count_reserved_rows(len(pending))
    rows: list[int] = []
    while pending and not recorder.is_full:
        if rows and len(pending) <= reserved and devices.may_use_gpu():
            break
        progress.show(f"recording the calls: {len(rows):,} of {len(rows) + len(pending):,} records")
        row = pending.pop(0)
        sample = arguments.sample.take([row])
        try:
            result = recorder.run_record(sample)
        except SaveError as error:
            raise ReproductionError(f"in the stored copy, {error}") from error
        reference = reference.add_varying(find_varying_keys(reference.results[row], result))
        if build.survey.ledger.has_repeatable_results:
            reference = _compare_result(reference, row, result, finder, sample.positions[0])
        rows.append(row)

    models = finder.list_models(build.survey.entry.module)
    recording = recorder.finish(models)
    if devices.may_use_gpu():
        last_rows = build.survey.ledger.select_rows(arguments.sample, pending, at_least=devices.MIN_RESERVED_ROWS)
        objects = {name: found.model for name, found in models.items() if found.obstacle is None}
        definition = read_project_arguments(build.request, build.survey.file_arguments, objects).definition
        sample = arguments.sample.take(last_rows[:reserved])
        recording.gpu_use = devices.find_gpu_use(
            definition, sample, progress, recorder.observer, runs_once=True, is_project=True
        )
    return _CopyRun(reference, rows, models, recording, observer=recorder.observer)


def _compare_result(
    reference: ReferenceResults, row: int, result: Result, finder: ModelFinder, position: int
) -> ReferenceResults:
    """Return the reference with the parts that describe the process. `position` is that of the record in `data`."""
    expected = reference.results[row]
    reference = reference.add_varying(find_process_keys(expected, result, finder.root))
    pair = [each.mask(reference.varying) for each in (expected, result)]
    # On a GPU, two processes may choose other kernels. The planned records are compared again, with their noise.
    if not have_same_results(pair[:1], pair[1:]) and not devices.may_use_gpu():
        raise ResultMismatchError(pair[0], pair[1], row=row, position=position)
    return reference


def _compare_copy(build: BuildRequest, finder: ModelFinder, progress: Progress) -> _CopyRun:
    """Run the records of the survey, compare their results, and find the models."""
    arguments = read_project_arguments(build.request, build.survey.file_arguments, {})
    assert arguments.definition.combine is not None
    plain = PlainEnsemble(arguments.definition)
    reference = build.survey.reference
    rows = []
    seconds = 0.0
    for row in range(len(reference.results)):
        progress.show(f"finding the models: {row:,} of {len(reference.results):,} records")
        known = finder.count_models()
        started = time.process_time()
        try:
            with finder.observe():
                (result,) = compute_results(plain, arguments.definition.combine, arguments.sample.take([row]))
        except SaveError as error:
            raise ReproductionError(f"in the stored copy, {error}") from error
        # The first record of a model also loads it.
        has_new_model = finder.count_models() > known
        seconds += 0 if has_new_model else time.process_time() - started
        reference = _compare_result(reference, row, result, finder, arguments.sample.positions[row])
        differs = not have_same_results(
            [reference.results[row].mask(reference.varying)], [result.mask(reference.varying)]
        )
        if has_new_model or differs or row < _MIN_PLANNED_RECORDS or seconds < _PLANNING_SECONDS:
            rows.append(row)
    return _CopyRun(reference, rows, finder.split_weight_sets(finder.list_models(build.survey.entry.module)))


def _list_obstacles(models: Mapping[str, FoundModel], build: BuildRequest) -> dict[str, str]:
    """Return why each model that gets no member runs as it is."""
    patterns = build.request.members
    for pattern in patterns:
        if pattern != NO_MEMBER and not any(_is_chosen(name, [pattern]) for name in models):
            found = format_names(models, MAX_MEMBERS) or "none"
            raise ReproductionError(f"--member: got '{pattern}', expected one of the models that were called: {found}")
    obstacles = {}
    for name, model in models.items():
        obstacle = build.obstacle or model.obstacle
        if patterns and not _is_chosen(name, patterns):
            obstacle = _NOT_NAMED
        if obstacle is not None:
            obstacles[name] = obstacle
    return obstacles


def _is_chosen(name: str, patterns: Sequence[str]) -> bool:
    """A pattern matches the model's name, the variable that holds it, or its name in the manifest."""
    member = to_object_name(name, "member")
    for pattern in patterns:
        if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*") or fnmatchcase(member, pattern):
            return True
    return False


def _save(build: BuildRequest, copy: _CopyRun, obstacles: Mapping[str, str], isolation: Isolation) -> SaveReport:
    request = build.request
    reference, rows, models = copy.reference, copy.rows, copy.models
    members = {name: model for name, model in models.items() if name not in obstacles}
    objects = {name: model.model for name, model in members.items()}
    arguments = read_project_arguments(request, build.survey.file_arguments, objects)
    # On a GPU, no model is exported, so any obstacle is that of the module.
    ineligible = obstacles if devices.may_use_gpu() else copy.ineligible
    unobstructed = {name: model for name, model in models.items() if model.obstacle is None}
    eligible = {name: model for name, model in unobstructed.items() if name not in ineligible}
    assert copy.loading is not None
    modules, loading = copy.loading.describe_modules(eligible)
    project = ImportedProject(
        files=build.files,
        digests=build.digests,
        identities={name: model.identity for name, model in members.items()},
        modules=build.survey.modules,
        variables=build.variables,
        paths=build.paths,
        app=build.survey.entry.app,
        results=[reference.results[row] for row in rows],
        varying=reference.varying,
        reason=_explain_no_members(request.members, has_models=bool(models)),
        wrappers=members.keys() & copy.wrappers,
        loading=loading,
    )
    allows_engines = list(request.members) != [NO_MEMBER]
    definition = replace(arguments.definition, modules=modules, project=project, allows_engines=allows_engines)
    arguments = replace(
        arguments,
        definition=definition,
        sample=arguments.sample.take(rows),
        ledger=build.survey.ledger,
        recording=copy.recording,
        included=request.include,
        observer=copy.observer,
    )
    try:
        report = save_arguments(
            request.destination,
            arguments,
            request.manifest,
            verify=request.verify,
            explain=request.explain,
            isolation=isolation,
        )
    except SaveError as error:
        if not members:
            raise ReproductionError(str(error)) from error
        causes = _find_faulty_members(str(error), members)
        if causes:
            raise UnconvertedError(causes) from error
        raise
    unplanned = {name: _describe_unplanned(models.get(name), obstacle) for name, obstacle in obstacles.items()}
    return replace(report, calls={**report.calls, **unplanned})


def _explain_no_members(patterns: Sequence[str], *, has_models: bool) -> str:
    if list(patterns) == [NO_MEMBER]:
        return f"--member is {NO_MEMBER}"
    if has_models:
        return "none of them can be a member"
    return "it calls no model of a supported library; a single layer of torch.nn counts only within a module"


def _describe_unplanned(found: FoundModel | None, obstacle: str) -> str:
    """`found` is None for a further method of a model."""
    is_estimator = found is not None and any(base.__module__ == "sklearn.base" for base in type(found.model).__mro__)
    # The workers may still accelerate an estimator; see `SaveReport.estimators`.
    return f"{'has no member' if is_estimator else 'runs as it is'}, because {obstacle}"


def _find_faulty_members(message: str, names: Iterable[str]) -> dict[str, str]:
    """Return the cause for each member that an error names, so that the others keep their engines."""
    causes = {}
    for name in names:
        _, subject, cause = message.partition(f"member '{to_object_name(name, 'member')}'")
        if subject:
            causes[name] = f"its member fails the check: {' '.join(cause.lstrip(':').split())[:CAUSE_CHARACTERS]}"
    return causes


class _CallRecorder:
    """Runs records, and traces the models that the finder has found so far. Their names are not yet known."""

    def __init__(self, plain: PlainEnsemble, function: Callable[[Any], Any], finder: ModelFinder) -> None:
        self.is_full = False
        """Whether the traces have taken their time or their memory."""
        self._plain = plain
        self._finder = finder
        self._program = ImportedProgram(function, (), widens_halves=False)
        self.observer = ModuleObserver()
        self._program.observer = None if devices.may_use_gpu() else self.observer
        self._traces: list[ProgramTrace] = []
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

    def _open_wrappers(self, trace: ProgramTrace) -> None:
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
