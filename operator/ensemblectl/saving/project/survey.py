"""Imports a project in its own folder, and runs the sample. It is a step of `processes`.

Only the project's own run shows which files and variables it needs, and what its results are. Python's audit events
miss the writes of a compiled library or an open descriptor, so the files are also compared before and after.
"""

from __future__ import annotations

import ast
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType

from ensemble_runtime.config.pins import CLOUDPICKLE
from ensemble_runtime.errors import StartupError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.lifetime import Lifetime
from ensemble_runtime.programs.functions.pickled.signatures import unwrap_function
from ensemble_runtime.programs.functions.process.event_loop import wait_for_tasks
from ensemble_runtime.programs.functions.process.generators import watch_seeds
from ensemble_runtime.programs.functions.project.entry import (
    EntryError,
    Guard,
    call_project,
    get_project_function,
    import_entry,
    start_project_app,
)
from ensemble_runtime.programs.functions.project.index import Entry
from ensemble_runtime.util.installed_files import is_installed_file
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.arguments import Arguments, read_arguments
from ensemblectl.saving.observing.predict.reference import ReferenceResults, repeat_records, run_first_pass, run_watched
from ensemblectl.saving.observing.results import compute_results, name_program
from ensemblectl.saving.packing.installed import read_installation
from ensemblectl.saving.packing.user_code import is_user_module, is_user_source, select_installed
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.apps import advise_on_response, check_header_variables, suggest_app
from ensemblectl.saving.project.diversion import Diversion
from ensemblectl.saving.project.files.access import Accesses, AccessRecorder
from ensemblectl.saving.project.files.rules import is_log
from ensemblectl.saving.project.messages import Request, Survey
from ensemblectl.saving.reading.file_records import FileArguments
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.plain import PlainEnsemble
from ensemblectl.saving.running.repetition import RepetitionWatch
from ensemblectl.saving.running.side_effects import SideEffectWatch

_REPETITION_SECONDS = 2.0
"""`build` repeats all records anyway."""
_TASK_SECONDS = 2.0
_MAX_ENDLESS_TASKS = 3
_EXIT_SECONDS = 1.0
_EXIT_HANDLER = "the project has an exit handler"

_CLOCK_STEP_SECONDS = 0.02
"""The kernel's clock for modification times advances in steps of up to half of this."""
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys")


def survey_project(request: Request) -> Survey:
    """Return the results of a project's function, and all that it has used.

    Raises:
        SaveError: The project cannot be imported, or its function fails.
    """
    started_ns = time.time_ns()
    initial_paths = list(sys.path)
    progress = Progress()
    recorder = AccessRecorder()
    lifetime = Lifetime()
    watch_seeds()
    diversion = None if request.copies_folder is None else Diversion(request.root, request.copies_folder)
    if diversion is not None:
        diversion.install()
    progress.show(f"importing {request.entry}", is_slow=True)
    with recorder.record():
        _import(request.entry, _CallCounter(recorder).cover_call)
    check_header_variables(request.entry.app)
    lifetime.find_files()
    changes = _FileChanges(recorder.accesses, request.ledger.watch)
    file_arguments, arguments = _choose_file_arguments(request, recorder)
    try:
        reference, rewritten = _run_sample(request, arguments, recorder, changes, lifetime, progress)
    except SaveError as error:
        raise SaveError(_describe_failure(error, request.entry)) from error

    recorder.accesses.history.finish()
    modules = list_user_modules()
    sources = [Path(vars(module)["__file__"]).absolute() for module in modules]
    renamed = dict(_list_renamed_packages())
    packages = sorted({*map(_find_package, modules), *map(Path, renamed.values())})
    named = {*recorder.accesses.modules, *(name for path in sources for name in _list_imports(path))}
    if _has_compiled_module(request.root):
        named.add(CLOUDPICKLE)  # its pin ties the folder to this version of Python
    import_paths = (*request.entry.import_paths, *_list_import_paths(packages, initial_paths))
    imports = {"import_paths": tuple(dict.fromkeys(import_paths)), "renamed_packages": renamed}
    return Survey(
        entry=request.entry.model_copy(update=imports),
        reference=reference.without_objects(),
        file_arguments=file_arguments,
        accesses=recorder.accesses,
        sources=sources,
        packages=packages,
        modules=frozenset(select_installed(named) - _list_local_names(named, request.entry)),
        started_ns=started_ns,
        ledger=request.ledger,
        rewritten=rewritten,
        imported_ns=changes.started_ns,
        diverted=() if diversion is None else set(diversion.copies),
    )


def _describe_failure(error: SaveError, entry: Entry) -> str:
    suggestion = suggest_app(unwrap_function(get_project_function()), list_user_modules())
    if entry.app is None and suggestion is not None:
        return suggestion
    advice = advise_on_response(error.__cause__, entry.app)
    return f"{error}{_locate(error.__cause__)}" if advice is None else f"{error}; {advice}"


def _run_sample(
    request: Request,
    arguments: Arguments,
    recorder: AccessRecorder,
    changes: _FileChanges,
    lifetime: Lifetime,
    progress: Progress,
) -> tuple[ReferenceResults, list[str]]:
    """Return the reference, and `Survey.rewritten`."""
    definition, ledger = arguments.definition, request.ledger
    sample = arguments.sample if request.surveyed_rows is None else arguments.sample.take(request.surveyed_rows)
    watch = RepetitionWatch(list_user_modules, ledger, name_program())
    with recorder.record():
        reference = run_first_pass(definition, sample, progress, ledger, watch)
    lifetime.find_files()
    changed = changes.list_changed_files()
    if changed and not ledger.has_side_effects:
        ledger.side_effect = f"{name_program()} writes the file {changed[0].name}"
    elif _has_exit_handlers() and not ledger.has_side_effects:  # one may write what the repetitions have collected
        ledger.side_effect = _EXIT_HANDLER
    if request.surveyed_rows is None:  # otherwise the live function has been repeated
        with recorder.record():
            reference = repeat_records(definition, sample, reference, ledger, watch, _REPETITION_SECONDS)
    if not ledger.has_outside_effects:
        return reference, _find_removed_files(arguments, recorder)
    _end_program(lifetime, recorder, changes, ledger)
    return reference, changes.list_rewritten_files()


def _end_program(lifetime: Lifetime, recorder: AccessRecorder, changes: _FileChanges, ledger: RunLedger) -> None:
    """Stop the program as a server will, to see all that it writes."""
    exclusive_file = lifetime.find_exclusive_file()
    if exclusive_file is not None:
        ledger.add_state(f"{name_program()} holds the file {exclusive_file} open, which no other process may write")
    with recorder.record(), ledger.watch.observe():
        lifetime.end(_EXIT_SECONDS)
    changed = changes.list_changed_files()
    recorder.accesses.changed.update(map(str, changed))
    has_effect = bool(changed or ledger.watch.effect or ledger.state) or not ledger.has_repeatable_results
    if ledger.side_effect == _EXIT_HANDLER and not has_effect:
        ledger.side_effect = None


class _CallCounter:
    """Numbers the import and the calls for the history of the files."""

    def __init__(self, recorder: AccessRecorder) -> None:
        self._history = recorder.accesses.history
        self._endless_tasks: set[object] = set()

    @contextmanager
    def cover_call(self) -> Iterator[None]:
        """Run the tasks that a call leaves behind as a part of it, so that their side effects are seen."""
        self._history.call += 1
        yield
        seconds = _TASK_SECONDS if len(self._endless_tasks) < _MAX_ENDLESS_TASKS else 0
        self._endless_tasks |= wait_for_tasks(seconds, self._endless_tasks)


def _has_exit_handlers() -> bool:
    sources = [Path(vars(module)["__file__"]) for module in list_user_modules()]
    return any("atexit" in _list_imports(path) for path in sources)


def read_project_arguments(request: Request, file_arguments: FileArguments, members: dict[str, object]) -> Arguments:
    """Return the arguments of `save` for the project that this process has imported."""
    return read_arguments(
        members, None, request.data, predict=file_arguments.wrap(call_project), batched=request.batched
    )


def _import(entry: Entry, guard: Guard) -> None:
    option = "predict" if entry.app is None else "app"
    try:
        import_entry(entry, guard=guard)
        start_project_app()
    except (EntryError, StartupError) as error:
        raise SaveError(f"{option}: {error}") from error
    except SystemExit as error:
        remedy = 'give its arguments defaults, or move that code below `if __name__ == "__main__":`'
        raise SaveError(f"importing {entry.module} has exited with {error.code!r}{_locate(error)}; {remedy}") from error
    except Exception as error:  # the user's code may raise anything
        lacks_entry = isinstance(error, ModuleNotFoundError) and f"{entry.module}.".startswith(f"{error.name}.")
        if lacks_entry:
            remedy = "run `save` in the project's folder, or name the file, as in src/infer.py:predict"
            raise SaveError(f"{option}: {entry.working_folder} has no module {entry.module}; {remedy}") from error
        raise SaveError(f"importing {entry.module} fails: {summarize_error(error)}{_locate(error)}") from error


def _locate(error: BaseException | None) -> str:
    """Name the last line of the user's code in a traceback, which does not leave this process."""
    frames = traceback.extract_tb(error.__traceback__) if error is not None else []
    own = [frame for frame in frames if is_user_source(frame.filename)]
    return f" (in {Path(own[-1].filename).name}, line {own[-1].lineno})" if own else ""


def _choose_file_arguments(request: Request, recorder: AccessRecorder) -> tuple[FileArguments, Arguments]:
    """Return the first form in which the function accepts a file, or else the usual one, whose error is then shown."""
    candidates = request.file_arguments.list_candidates()
    if len(candidates) == 1:
        return candidates[0], read_project_arguments(request, candidates[0], {})
    row = 0
    for candidate in candidates:
        arguments = read_project_arguments(request, candidate, {})
        assert arguments.definition.combine is not None
        with suppress(SaveError), recorder.record():
            run_watched(
                arguments.definition, arguments.definition.combine, arguments.sample.take([row]), request.ledger
            )
            return candidate, arguments
        if request.ledger.has_side_effects:  # the record's other run belongs to the reference
            row += 1
            if row == len(arguments.sample.records):
                break
    return candidates[0], read_project_arguments(request, candidates[0], {})


def _find_removed_files(arguments: Arguments, recorder: AccessRecorder) -> list[str]:
    """Return the files that two records both remove, although Python itself does not write them."""
    assert arguments.definition.combine is not None
    accesses = recorder.accesses
    removed = []
    for row in (0, len(arguments.sample.records) - 1):
        accesses.removed.clear()
        with suppress(SaveError), recorder.record():
            compute_results(
                PlainEnsemble(arguments.definition), arguments.definition.combine, arguments.sample.take([row])
            )
        removed.append(accesses.removed - accesses.written)
    return sorted(removed[0] & removed[1])


def _has_compiled_module(folder: Path) -> bool:
    """Return whether the project has loaded an extension module of its own, or bytecode without a source."""
    for module in list(sys.modules.values()):
        path = Path(getattr(module, "__dict__", {}).get("__file__") or "")
        if path.suffix in (".so", ".pyc") and path.is_relative_to(folder) and not is_installed_file(path):
            return True
    return False


def list_user_modules() -> list[ModuleType]:
    """Return the loaded modules whose source is the user's."""
    modules = []
    for module in filter(is_user_module, list(sys.modules.values())):
        file = vars(module).get("__file__")
        if isinstance(file, str) and is_user_source(file):
            modules.append(module)
    return modules


def _find_package(module: ModuleType) -> Path:
    """Return the top-level package of a module, or its own file."""
    path = Path(vars(module)["__file__"]).absolute()
    own_path = path.parent if path.stem == "__init__" else path
    top = str(vars(module)["__name__"]).partition(".")[0]
    depth = str(vars(module)["__name__"]).count(".")
    candidates = [own_path, *own_path.parents][depth : depth + 1]
    return next((each for each in candidates if each.stem == top), own_path)


def _list_renamed_packages() -> Iterator[tuple[str, str]]:
    """Yield the name and the folder of each editable package whose folders do not spell its name."""
    installation = read_installation()
    for module in filter(is_user_module, list(sys.modules.values())):
        name = str(vars(module).get("__name__"))
        folder = Path(next(iter(vars(module).get("__path__") or ()), ""))
        parts = tuple(name.split("."))
        if not folder.is_absolute() or folder.parts[-len(parts) :] == parts:
            continue
        if installation.find_editable_packages(name, folder):
            yield name, str(folder.resolve())


def _list_import_paths(packages: Sequence[Path], initial_paths: Sequence[str]) -> list[str]:
    """Return the folders of PYTHONPATH and of editable packages. The project adds any other by itself."""
    parents = {package.parent for package in packages}
    folders = [path for path in map(Path, initial_paths) if path.absolute() in parents]
    installation = read_installation()
    for package in packages:
        if installation.find_editable_packages(package.stem, package):
            folders.append(package.parent)
    return [str(folder.resolve()) for folder in folders]


def _list_imports(path: Path) -> Iterator[str]:
    """Yield the modules that a file imports, also within its functions, which a later record may run."""
    with suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
                yield node.module


def _list_local_names(modules: set[str], entry: Entry) -> set[str]:
    """Return those that are the project's own, although it has not imported them yet."""
    local = set()
    for name in modules:
        package = name.partition(".")[0]
        sources = [Path(folder, package) for folder in entry.import_paths]
        if any(path.with_suffix(".py").is_file() or (path / "__init__.py").is_file() for path in sources):
            local.add(name)
    return local


class _FileChanges:
    """Compares the modification times of the files that the code names with the end of its import."""

    def __init__(self, accesses: Accesses, watch: SideEffectWatch) -> None:
        self._accesses = accesses
        self._watch = watch
        self._opened_by_import = set(accesses.written)
        time.sleep(_CLOCK_STEP_SECONDS)
        self.started_ns = time.time_ns()
        time.sleep(_CLOCK_STEP_SECONDS)

    def list_changed_files(self) -> list[Path]:
        """Return those that have changed, without the caches of libraries."""
        own = self._accesses.history.writes.keys()
        return self._select_changed(self._list_unwritten() | self._opened_by_import | own)

    def list_rewritten_files(self) -> list[str]:
        """Return the files that a record may write and read again, although Python itself does not write them."""
        accesses = self._accesses
        changed = self._select_changed(self._list_unwritten() - accesses.databases)
        removed = [Path(name) for name in accesses.removed - accesses.written]
        rewritten = [path for path in (*changed, *removed) if not self._watch.is_temporary(path)]
        return sorted(str(path) for path in rewritten if not is_log(Path(path.name)))

    def _list_unwritten(self) -> set[str]:
        accesses = self._accesses
        return (accesses.read | accesses.passed | accesses.named) - accesses.written

    def _select_changed(self, names: set[str]) -> list[Path]:
        changed = []
        for path in map(Path, sorted(names)):
            with suppress(OSError):
                is_recent = self.started_ns <= path.stat().st_mtime_ns <= time.time_ns()
                if is_recent and not _is_system_file(path) and self._watch.is_lasting_file(path):
                    changed.append(path)
        return changed


def _is_system_file(path: Path) -> bool:
    return any(map(path.is_relative_to, _SYSTEM_FOLDERS)) or "__pycache__" in path.parts
