"""Finds how to import a function, from its name or from the live object."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import AppOptions
from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.user_code import is_user_module

_TARGET = re.compile(r"(?P<module>[^:]+?)\s*:\s*(?P<attribute>\w+(\.\w+)*)(\((?P<arguments>.*)\))?")
_EXAMPLE = "a function as MODULE:FUNCTION, such as infer:predict or src/infer.py:model.predict"
_APP_EXAMPLE = "an app as MODULE:APP, such as app:app, src/main.py:app or 'app:create_app()'"


def parse_target(target: str, root: Path, app: AppOptions | None = None) -> Entry:
    """Return the entry for the name of a function in a project's folder, or with `app` for that of a web app.

    Raises:
        SaveError: The name is malformed, or its file is missing.
    """
    if app is not None and ":" not in target:  # as for gunicorn, and for the wsgi.py of Django
        target = f"{target.strip()}:application"
    match = _TARGET.fullmatch(target.strip())
    option = "predict" if app is None else "app"
    if match is None or (app is None and match["arguments"]):
        raise SaveError(f"{option}: got '{target}', expected {_EXAMPLE if app is None else _APP_EXAMPLE}")
    module = match["module"].replace("\\", "/")
    if module.endswith(".py") or "/" in module:
        path = (root / f"{module.removesuffix('.py')}.py").resolve()
        if not path.is_file():
            raise SaveError(f"{option}: there is no file {path}; run `save` in the project's folder, or pass --project")
        module, folder = _name_file(path)
        folders = [folder, root]
    else:
        folders = _find_import_paths(module, root)
    paths = tuple(dict.fromkeys(map(str, folders)))
    return Entry(
        module=module,
        attribute=match["attribute"],
        working_folder=str(root),
        import_paths=paths,
        app=app,
        factory_arguments=None if app is None else match["arguments"],
    )


def _name_file(path: Path) -> tuple[str, Path]:
    """Return the module of a file, and the folder from which it is imported."""
    names = [] if path.stem == "__init__" else [path.stem]
    folder = path.parent
    while (folder / "__init__.py").is_file():
        names.insert(0, folder.name)
        folder = folder.parent
    return ".".join(names), folder


def _find_import_paths(module: str, root: Path) -> list[Path]:
    package = module.partition(".")[0]

    def has_package(folder: Path) -> bool:
        return (folder / package).is_dir() or (folder / f"{package}.py").is_file()

    is_in_src_layout = not has_package(root) and has_package(root / "src")
    return [root, root / "src"] if is_in_src_layout else [root]


def find_source(function: Any) -> tuple[Path, Entry] | None:
    """Return the folder and the entry of a live function that an import would give again, or None.

    A script or a notebook cannot be imported, because it would run its training and its `save` again.
    """
    owner = getattr(function, "__self__", function)
    own_module = sys.modules.get(str(getattr(owner, "__module__", "")))
    for module in [own_module, *list(sys.modules.values())]:
        is_importable = is_user_module(module) and vars(module).get("__spec__") and vars(module).get("__file__")
        if module is None or not is_importable or _is_running(module):
            continue
        for attribute in _list_names(vars(module), function):
            return _describe_source(module, attribute)
    return None


def _is_running(module: Any) -> bool:
    """Return whether a module has called `save`, at any depth."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is vars(module) and frame.f_code.co_name == "<module>":
            return True
        frame = frame.f_back
    return module is sys.modules.get("__main__")


def _list_names(variables: dict[str, Any], function: Any) -> Iterator[str]:
    for name, value in variables.items():
        if value is function:
            yield name
        elif inspect.ismethod(function) and value is function.__self__:
            yield f"{name}.{function.__name__}"


def _describe_source(module: Any, attribute: str) -> tuple[Path, Entry] | None:
    path = Path(module.__file__).resolve()
    depth = module.__name__.count(".") + (path.stem == "__init__")
    if depth >= len(path.parents):
        return None
    folder = path.parents[depth]
    working_folder = Path.cwd()
    is_shared = Path.home().is_relative_to(working_folder)
    root = working_folder if folder.is_relative_to(working_folder) and not is_shared else folder
    entry = Entry(
        module=module.__name__, attribute=attribute, working_folder=str(working_folder), import_paths=(str(folder),)
    )
    return root, entry
