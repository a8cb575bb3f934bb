"""Imports the function of a project, as `python -c "import infer"` would in its folder. Pickles name `call_project`."""

from __future__ import annotations

import ast
import importlib
import inspect
import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from ensemble_runtime.config.transforms.functions import AppOptions
from ensemble_runtime.data.tables.file_values import capture_files
from ensemble_runtime.programs.functions.apps.interfaces import (
    WebApp,
    accepts_arguments,
    find_interface,
    has_app_arguments,
)
from ensemble_runtime.programs.functions.apps.posting import AppFunction
from ensemble_runtime.programs.functions.pickled.signatures import follow_annotations
from ensemble_runtime.programs.functions.process.event_loop import run_awaitable
from ensemble_runtime.programs.functions.project.index import Entry

_OWN_PACKAGES = ("ensemble_operator", "ensemble_runtime", "ensemblectl")
UI_FRAMEWORKS = ("gradio", "streamlit")

Guard = Callable[[], AbstractContextManager[Collection[Path] | None]]
"""Its value holds the folders that the call has locked; see `write_lock`."""


class EntryError(Exception):
    """The project has no such function. The message has a remedy."""


@dataclass
class _Project:
    function: Callable[..., Any]
    guard: Guard


@dataclass
class _RenamedPackageFinder:
    """Stands in for the finder of an editable installation."""

    folders: dict[str, str]

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self.folders:
            return None
        folder = self.folders[name]
        if Path(folder, "__init__.py").is_file():
            return spec_from_file_location(name, Path(folder, "__init__.py"))
        namespace = ModuleSpec(name, None)
        namespace.submodule_search_locations = [folder]
        return namespace


_current: _Project | None = None


def import_entry(entry: Entry, root: str = "", guard: Guard = nullcontext) -> None:
    """Make a project that of this process. Its paths are below `root`, and its code runs within `guard`.

    Raises:
        EntryError: The module lacks the function. The import itself may raise anything.
    """
    global _current  # a process has one working directory, and one `sys.path`
    os.chdir(root + entry.working_folder)
    folders = [root + path for path in entry.import_paths]
    sys.path[:0] = folders
    if entry.renamed_packages:
        packages = {name: root + folder for name, folder in entry.renamed_packages.items()}
        sys.meta_path.insert(0, _RenamedPackageFinder(packages))
    _unload_hidden_modules(folders)
    importlib.invalidate_caches()
    sys.argv = [f"{entry.module.rpartition('.')[2]}.py"]  # the code may parse its arguments
    vars(sys.modules["__main__"])["__getattr__"] = partial(_find_in_script, entry.module)
    with guard():
        module = importlib.import_module(entry.module)
        function = _find_function(module, entry) if entry.app is None else _load_app(module, entry, entry.app)
    _current = _Project(follow_annotations(function), guard)


def get_project_function() -> Callable[..., Any]:
    """Return the function of this process's project."""
    assert _current is not None
    return _current.function


def find_project_app() -> WebApp | None:
    """Return the web app that this process has imported, if it has."""
    function = None if _current is None else _current.function
    return function.app if isinstance(function, AppFunction) else None


def start_project_app() -> None:
    """Start the lifespan of the project, if it is a web app, so that it is no part of the first record.

    Raises:
        StartupError: The app has reported a failure.
    """
    app = find_project_app()
    if app is not None:
        app.start()


def guard_call() -> AbstractContextManager[object]:
    """Return the guard within which the code of this process's project runs."""
    assert _current is not None
    return _current.guard()


def call_project(argument: Any, **keywords: Any) -> Any:
    """Call the function of this process's project."""
    assert _current is not None
    with _current.guard() as locked_folders:
        result = _current.function(argument, **keywords)
        if inspect.isawaitable(result):
            result = run_awaitable(result)
        # Once the lock is released, another worker may overwrite a returned file.
        return capture_files(result) if locked_folders else result


def _find_function(module: ModuleType, entry: Entry) -> Callable[[Any], Any]:
    try:
        function: Callable[[Any], Any] = attrgetter(entry.attribute)(module)
    except AttributeError:
        own = [value for value in vars(module).values() if inspect.isfunction(value)]
        names = ", ".join(value.__name__ for value in own if value.__module__ == module.__name__)
        raise EntryError(f"{entry.module} has no `{entry.attribute}`; its functions: {names or 'none'}") from None
    if inspect.isclass(function) or not callable(function):
        kind = "class" if inspect.isclass(function) else type(function).__name__
        raise EntryError(f"{entry} is a {kind}; name a function of one record, or a method such as infer:model.predict")
    return function


def _load_app(module: ModuleType, entry: Entry, options: AppOptions) -> AppFunction:
    try:
        app = attrgetter(entry.attribute)(module)
    except AttributeError:
        names = ", ".join(list_apps(module)) or "none; name its factory, as in app:create_app()"
        raise EntryError(f"{entry.module} has no `{entry.attribute}`; its web apps: {names}") from None
    _reject_ui(app)
    is_factory = inspect.isroutine(app) and accepts_arguments(app, 0) and not accepts_arguments(app, 2)
    if is_factory or entry.factory_arguments is not None:
        app = _call_factory(app, entry.factory_arguments or "")
        _reject_ui(app)
    interface = find_interface(app)
    if interface is None:
        remedy = "name the object that you pass to gunicorn or uvicorn, or a function of one record with --predict"
        raise EntryError(f"{entry} is a {type(app).__name__}, expected a WSGI or an ASGI app; {remedy}")
    return AppFunction(interface(app), options)


def _reject_ui(app: Any) -> None:
    """Gradio's `demo` accepts any arguments, so it would pass for a WSGI app."""
    for base in type(app).__mro__:
        package = base.__module__.partition(".")[0]
        if package in UI_FRAMEWORKS and not has_app_arguments(app):
            raise EntryError(describe_ui_framework(package))


def describe_ui_framework(package: str) -> str:
    """Return the error for an app of one of `UI_FRAMEWORKS`."""
    remedy = "save the function that predicts with --predict, and let the UI call that server"
    return f"got a UI of {package.capitalize()}, which needs its own server, expected a WSGI or an ASGI app; {remedy}"


def list_apps(module: ModuleType) -> dict[str, Any]:
    """Return the objects of a module that are web apps, by name. A function is one only by the user's word."""
    objects = {name: value for name, value in vars(module).items() if not inspect.isroutine(value)}
    return {name: value for name, value in objects.items() if has_app_arguments(value)}


def _call_factory(factory: Callable[..., Any], arguments: str) -> Any:
    call = cast(ast.Call, ast.parse(f"factory({arguments})", mode="eval").body)
    keywords = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords}
    return factory(*map(ast.literal_eval, call.args), **keywords)


def _find_in_script(module: str, name: str) -> Any:
    """A pickle from a training script looks for its classes in `__main__`, where `python infer.py` has them."""
    if name.startswith("__") or module not in sys.modules:
        raise AttributeError(name)
    return getattr(sys.modules[module], name)


def _unload_hidden_modules(folders: list[str]) -> None:
    """Let a project's own `secrets.py` or `utils/` win over a module that this process has imported for itself."""
    hidden = set()
    for name, path in _list_sources(folders):
        spec = getattr(sys.modules.get(name), "__spec__", None)
        if spec is not None and spec.has_location and spec.origin != str(path) and name not in _OWN_PACKAGES:
            hidden.add(name)
    for name in list(sys.modules):
        if name.partition(".")[0] in hidden and name != "__main__":
            del sys.modules[name]


def _list_sources(folders: list[str]) -> Iterator[tuple[str, Path]]:
    for folder in map(Path, folders):
        yield from ((path.stem, path) for path in folder.glob("*.py"))
        yield from ((path.parent.name, path) for path in folder.glob("*/__init__.py"))
