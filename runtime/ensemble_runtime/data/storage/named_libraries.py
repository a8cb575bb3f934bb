"""Lists the modules that loading a file of code, or a pickle, will import. Nothing in the file runs."""

from __future__ import annotations

import ast
import json
import re
import sys
import zipfile
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.saved_objects import READ_ERRORS, list_pickled_modules
from ensemble_runtime.migrations.names import migrate_module, parse_source
from ensemble_runtime.migrations.saved_folders import list_header_modules
from ensemble_runtime.util.processes.shared_imports import FORK_SAFE_PACKAGES

_MAX_BYTES = 2**22
_MAX_MODULES = 1024
_MODULE_NAME = re.compile(r"(?!.*__main__)\w+(\.\w+)*", re.ASCII)


def list_named_libraries(files: Iterable[tuple[ModelSource, Path]]) -> tuple[str, ...]:
    """Return the third-party modules that these files name. An import runs code, so a file needs its opt-in."""
    modules: list[str] = []
    user_modules: set[str] = set()
    for source, path in files:
        user_modules |= _list_importable_names(source.modules or ())
        with suppress(*READ_ERRORS, SyntaxError, TypeError):  # loading the file reports its faults
            if source.allow_code and zipfile.is_zipfile(path):
                with zipfile.ZipFile(path) as archive:
                    user_modules |= _list_importable_names(archive.namelist())
                    modules += _list_archive_modules(archive, user_modules)
            elif source.allow_code and _is_small_script(source, path):
                modules += _list_leading_imports(path.read_bytes(), user_modules)
            elif source.allow_pickle:
                modules += list_pickled_modules(path)
    excluded = user_modules | sys.stdlib_module_names
    names = filter(_MODULE_NAME.fullmatch, dict.fromkeys(modules))
    return tuple(name for name in names if name.partition(".")[0] not in excluded)[:_MAX_MODULES]


def _is_small_script(source: ModelSource, path: Path) -> bool:
    """Return whether a file is Python source that is small enough to parse.

    The suffix decides, because a JSON model is a valid Python expression too, and parsing it can take seconds.
    """
    return source.uri.endswith(".py") and path.is_file() and path.stat().st_size <= _MAX_BYTES


def _list_importable_names(files: Iterable[str]) -> set[str]:
    """Return the names under which the user's files may hide an installed package."""
    names: set[str] = set()
    for file in files:
        if file.endswith(".py"):
            names.update(PurePosixPath(file.removesuffix(".py")).parts)
    return names


def _list_archive_modules(archive: zipfile.ZipFile, user_modules: Collection[str]) -> list[str]:
    modules: list[str] = []
    for entry in archive.infolist():
        if entry.file_size > _MAX_BYTES:
            continue
        if entry.filename == "header.json":
            modules += map(migrate_module, list_header_modules(json.loads(archive.read(entry)), FORK_SAFE_PACKAGES))
        elif "model.py" in (entry.filename, entry.filename.partition("/")[2]):
            modules += _list_leading_imports(archive.read(entry), user_modules)
    return modules


def _list_leading_imports(code: bytes, user_modules: Collection[str]) -> list[str]:
    """Return the imports before any of the user's code, which may set a variable that a later import reads."""
    modules: list[str] = []
    for statement in parse_source(code).body:
        match statement:
            case ast.Expr(value=ast.Constant()):
                continue
            case ast.Import(names=aliases):
                imported = [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(module), level=0):
                imported = [module]
            case _:
                break
        if any(name.partition(".")[0] in user_modules for name in imported):
            break
        modules += imported
    return modules
