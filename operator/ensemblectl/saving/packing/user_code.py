"""Distinguishes the user's own code from installed packages, and finds the names that a function refers to."""

from __future__ import annotations

import dis
import linecache
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import ensemble_operator
import ensemble_runtime
import ensemblectl
from ensemble_runtime.config.pins import PYTHON, Pins, make_pins
from ensemble_runtime.util.installed_files import PACKAGE_FOLDERS, is_installed_file
from ensemblectl.saving.packing.installed import limit_pins, read_installation

_OWN_PACKAGES = ("ensemble_operator", "ensemble_runtime", "ensemblectl")
_OWN_FOLDERS = [next(iter(package.__path__)) for package in (ensemble_operator, ensemble_runtime, ensemblectl)]


def is_user_module(module: object) -> bool:
    """Return whether a module is the script, the notebook, or source code that is not an installed package."""
    if not isinstance(module, ModuleType):
        return False
    attributes = vars(module)  # `getattr` would load a lazy module
    name = str(attributes.get("__name__"))
    location = attributes.get("__file__") or next(iter(attributes.get("__path__") or ()), None)
    return name == "__main__" or _is_user_location(name, location)


@cache
def is_user_source(filename: str) -> bool:
    """Return whether some code is from the user's own file, or from a notebook's cell."""
    if filename.startswith("<"):
        return filename.startswith("<ipython")
    return _is_user_location("", filename) and not is_own_file(Path(filename))


def is_own_file(path: Path) -> bool:
    """Return whether a file is part of this product, which may be installed from its source."""
    return any(map(path.is_relative_to, _OWN_FOLDERS))


def _is_user_location(name: str, location: object) -> bool:
    if name.partition(".")[0] in _OWN_PACKAGES or not isinstance(location, str):
        return False
    if f"{os.sep}site-packages{os.sep}" in location:  # each pickle asks this of thousands of modules
        return False
    path = Path(location)
    return path.suffix in (".py", "") and path.exists() and not is_installed_file(path)


def import_user_package(name: str) -> list[ModuleType]:
    """Return the loaded modules of the user's package that holds a module, or none if that is not the user's.

    A module that no run has needed yet is imported.
    """
    package = name.partition(".")[0]
    with suppress(ImportError, ValueError):
        spec = find_spec(package) if package not in sys.modules else None
        is_unloaded = spec is not None and _is_user_location(package, spec.origin)
        if is_unloaded or is_user_module(sys.modules.get(package)):
            __import__(name)
    modules = [module for own, module in list(sys.modules.items()) if own.partition(".")[0] == package]
    return modules if is_user_module(sys.modules.get(package)) else []


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and comprehensions within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def list_names(function: FunctionType) -> set[str]:
    """Return the names of the globals and attributes that a function may read, `getattr` with a literal included."""
    names: set[str] = set()
    for code in walk_code(function.__code__):
        names.update(code.co_names)
        for value in code.co_consts:
            if isinstance(value, str) and value.isidentifier():
                names.add(value)
    return names


def list_imports(function: FunctionType) -> Iterator[str]:
    """Yield the modules that a function imports when it runs."""
    for code in walk_code(function.__code__):
        instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for position, instruction in enumerate(instructions):
            if instruction.opname == "IMPORT_NAME":
                level = instructions[position - 2].argval  # the compiler pushes the level, and then the names
                with suppress(ImportError):
                    yield resolve_name("." * level + instruction.argval, function.__globals__.get("__package__"))


def read_source_lines(functions: Iterable[FunctionType]) -> dict[str, dict[int, str]]:
    """Return the lines of these functions by file and number, and none of the lines around them."""
    sources: dict[str, dict[int, str]] = {}
    for function in functions:
        for code in walk_code(function.__code__):
            for _, _, number in code.co_lines():
                line = linecache.getline(code.co_filename, number or 0)
                if number and line:
                    sources.setdefault(shorten_filename(code.co_filename), {})[number] = line
    return {filename: dict(sorted(lines.items())) for filename, lines in sorted(sources.items())}


def shorten_filename(filename: str) -> str:
    """Remove the folder of a checkout or of a notebook's process, which would change the digest of equal code."""
    path = Path(filename)
    if not path.is_absolute() or not PACKAGE_FOLDERS.isdisjoint(path.parts):
        return filename
    if path.parent.name.startswith("ipykernel_"):
        return path.name
    roots = {Path(entry).absolute() for entry in sys.path}
    for parent in path.parents:
        if parent in roots:
            return path.relative_to(parent).as_posix()
    return filename


def relocate_code(code: CodeType) -> CodeType:
    """Return code with the short name of its file."""
    constants = [relocate_code(value) if isinstance(value, CodeType) else value for value in code.co_consts]
    return code.replace(co_filename=shorten_filename(code.co_filename), co_consts=tuple(constants))


def select_installed(modules: Iterable[str]) -> set[str]:
    """Return the modules that are not the user's own."""
    return {name for name in modules if not is_user_module(sys.modules.get(name.partition(".")[0]))}


def pin_packages(modules: Iterable[str], *, has_code: bool) -> Pins:
    """Return the versions of the packages that provide these modules. That of Python is recorded with code."""
    installation = read_installation()
    python = make_pins({PYTHON: sys.version}) if has_code else ()
    return limit_pins((*python, *installation.pin(installation.find_packages(modules))))
