"""Ranks the test files by how likely a change is to break them. This needs no virtual environment.

The folders of the tests mirror the packages, and a module belongs to the deepest package that has such a folder. The
tests of a changed package come first, and then those of the packages that import it, directly or through others.
Among equals, a file that imports a changed module or shares words with its path comes first.
"""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path, PurePosixPath

_MIRRORS = {
    "operator/ensemblectl/integrations": "integrations",
    "runtime/ensemble_runtime/integrations": "integrations",
    "operator/ensemble_operator": "operator",
    "operator/ensemblectl": "toolkit",
    "runtime/ensemble_runtime": "runtime",
}
"""The folder within tests/unit and tests/integration that mirrors a package."""
_FURTHER_FOLDERS = {
    "operator/ensemble_operator/": "tests/cluster",
    "operator/ensemblectl/cluster/": "tests/cluster",
    "runtime/ensemble_runtime/programs/": "tests/integration/toolkit/saving",
    "runtime/ensemble_runtime/models/": "tests/integration/runtime/models",
    "runtime/ensemble_runtime/server/": "tests/integration/runtime/server",
    "charts/": "tests/cluster",
    "crds/": "tests/cluster",
    "operator/Dockerfile": "tests/cluster/machines",
    "runtime/Dockerfile": "tests/cluster/machines",
    "pyproject.toml": "tests/compatibility",
    "requirements/": "tests/compatibility",
    "README.md": "tests/integration/manual",
    "docs/": "tests/integration/manual",
}
"""The tests that run what is under a path, although their folder does not mirror it."""
_IMPORT = re.compile(r"^ *from ((?:ensemble|support)[\w.]*) import (\([^)]*\)|.*)", re.MULTILINE)
_MAX_IMPORT_DEPTH = 3


def read_modules(root: Path) -> dict[str, str]:
    """Return the source of each module of the product and of `support`, by its relative path."""
    sources = {}
    for folder in ("operator", "runtime", "tests/support"):
        for path in sorted((root / folder).rglob("*.py")):
            sources[path.relative_to(root).as_posix()] = path.read_text()
    return sources


class AffectedTests:
    """The imports between the modules and the test files, which are given as sources by their relative paths."""

    def __init__(self, tests: dict[str, str], modules: dict[str, str]) -> None:
        self._tests = tests
        self._tests_by_folder = defaultdict(list)
        for file in tests:
            for folder in PurePosixPath(file).parents:
                self._tests_by_folder[str(folder)].append(file)
        self._importers = defaultdict(set)
        for path, source in (modules | tests).items():
            for module in _list_imports(source):
                self._importers[module].add(path)

    def list_queues(self, changed_paths: Iterable[str]) -> list[list[str]]:
        """Return the changed test files, and the ranked test files for each other folder with changes."""
        changed_tests = []
        paths_by_folder = defaultdict(list)
        for path in changed_paths:
            if path in self._tests:
                changed_tests.append(path)
            else:
                paths_by_folder[PurePosixPath(path).parent].append(path)
        queues = [changed_tests, *map(self._rank_tests, paths_by_folder.values())]
        return [queue for queue in queues if queue]

    def _rank_tests(self, changed_paths: list[str]) -> list[str]:
        distances: dict[str, int] = {}
        paths = set(changed_paths)
        for distance in range(_MAX_IMPORT_DEPTH + 1):
            for folder in {folder for path in paths for folder in self._list_folders(path)}:
                for file in self._tests_by_folder[folder]:
                    distances.setdefault(file, distance)
            importers = self._find_importers(paths)
            for file in importers & self._tests.keys():
                distances.setdefault(file, distance)
            paths = importers - self._tests.keys()

        direct_importers = self._find_importers(changed_paths)
        words = _split_words(changed_paths)

        def rank(file: str) -> tuple[int, int, int]:
            closeness = len(words & _split_words([file])) + (file in direct_importers)
            # The hash gives different changes different files of a large folder.
            return distances[file], -closeness, zlib.crc32(f"{changed_paths[0]} {file}".encode())

        return sorted(distances, key=rank)

    def _find_importers(self, paths: Collection[str]) -> set[str]:
        return {importer for path in paths for importer in self._importers[_name_module(path)]}

    def _list_folders(self, path: str) -> list[str]:
        """Return the folders with the tests of a file's package."""
        folders = [folder for prefix, folder in _FURTHER_FOLDERS.items() if path.startswith(prefix)]
        if path.endswith("/conftest.py"):
            folders.append(path.removesuffix("/conftest.py"))
        package = next((package for package in _MIRRORS if path.startswith(f"{package}/")), None)
        if package is None:
            return folders
        mirrored = PurePosixPath(_MIRRORS[package] + path.removeprefix(package))
        for tier in ("tests/unit", "tests/integration"):
            # The folder of a whole plane or of the toolkit is no package's own.
            candidates = [f"{tier}/{folder}" for folder in mirrored.parents[:-2]]
            folders += [folder for folder in candidates if self._tests_by_folder[folder]][:1]
        return folders


def _list_imports(source: str) -> set[str]:
    """Return the modules that a source may import. An imported name may be a module too."""
    modules = set()
    for package, names in _IMPORT.findall(source):
        modules.add(package)
        modules.update(f"{package}.{name}" for name in re.findall(r"\w+", names))
    return modules


def _name_module(path: str) -> str:
    return path.partition("/")[2].removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _split_words(paths: Iterable[str]) -> set[str]:
    """Return the words below the top two folders, without the ending of a plural."""
    text = " ".join(path.split("/", 2)[-1].removesuffix(".py") for path in paths)
    return {word.removesuffix("s") for word in re.findall(r"[a-z0-9]+", text)}
