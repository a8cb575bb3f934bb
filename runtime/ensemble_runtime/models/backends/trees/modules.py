"""Imports the user's own modules from beside a pickle, while it is loaded."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType

from ensemble_runtime.data.model_files import MLFLOW_CODE


class _UncachedLoader(SourceFileLoader):
    """Compiles the source, because cached bytecode beside it is not covered by the digest."""

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.get_data(self.path), self.path, "exec", dont_inherit=True)


class ModuleFinder(MetaPathFinder):
    """Finds modules and packages among the Python files of a folder."""

    def __init__(self, folder: Path, allowed: Sequence[str] | None) -> None:
        self._folder = folder
        self._allowed = allowed
        self.files: dict[str, str | None] = {}
        """The relative path of each imported module; None for a package without `__init__.py`."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """See `MetaPathFinder.find_spec`."""
        parent = fullname.rpartition(".")[0]
        if parent and parent not in self.files:
            return None
        if fullname == MLFLOW_CODE:  # a module of the standard library
            return None
        stem = fullname.replace(".", "/")
        return self._find_at(fullname, stem) or self._find_at(fullname, f"{MLFLOW_CODE}/{stem}")

    def _find_at(self, fullname: str, stem: str) -> ModuleSpec | None:
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            if self._has_file(file):
                self.files[fullname] = file
                location = self._folder / file
                # Without search locations, only this finder can import a package's submodules.
                locations: list[str] | None = [] if location.name == "__init__.py" else None
                loader = _UncachedLoader(fullname, str(location))
                spec = spec_from_file_location(fullname, location, loader=loader)
                assert spec is not None
                spec.submodule_search_locations = locations
                return spec
        if not self._has_folder(stem):
            return None
        self.files[fullname] = None
        return ModuleSpec(fullname, None, is_package=True)

    def _has_file(self, file: str) -> bool:
        return (self._folder / file).is_file() if self._allowed is None else file in self._allowed

    def _has_folder(self, name: str) -> bool:
        if self._allowed is None:
            return any((self._folder / name).glob("**/*.py"))
        return any(file.startswith(f"{name}/") for file in self._allowed)


@contextmanager
def import_from(folder: Path, allowed: Sequence[str] | None) -> Iterator[ModuleFinder]:
    """Make Python files of a folder importable, and afterwards forget them: each member has its own `features.py`.

    Args:
        allowed: The files, which take precedence over installed packages. None allows any file that no package shadows.
    """
    finder = ModuleFinder(folder, allowed)
    sys.meta_path.insert(len(sys.meta_path) if allowed is None else 0, finder)
    try:
        yield finder
    finally:
        sys.meta_path.remove(finder)
        for name in finder.files:
            sys.modules.pop(name, None)
