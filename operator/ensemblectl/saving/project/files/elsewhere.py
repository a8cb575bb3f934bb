"""Derives what a project needs outside of its folder: files by their paths, its own packages, and caches of models."""

from __future__ import annotations

import os
import site
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from pathlib import Path

from ensemble_runtime.util.installed_files import is_installed_file
from ensemblectl.saving.packing.user_code import is_own_file
from ensemblectl.saving.project.files.access import Accesses
from ensemblectl.saving.project.files.rules import is_credential

_MACHINE_FOLDERS = ("/dev", "/proc", "/sys", "/run", "/var/run", "/etc/ssl", "/etc/pki")
"""Their files describe the machine, so the server has its own."""
_MACHINE_FILES = frozenset(("hostname", "hosts", "localtime", "os-release", "passwd", "resolv.conf", "timezone"))
_SYSTEM_FOLDERS = ("/bin", "/etc", "/lib", "/lib64", "/sbin", "/System", "/Library", "/private/etc", "/var/lib")
_PREFIX_FOLDERS = ("bin", "etc", "include", "lib", "lib64", "share")
"""A file in these comes along only if the project's own code has named it."""
_SHARED_FOLDERS = ("/home", "/Users", "/mnt", "/media", "/opt", "/srv", "/usr", "/usr/local", "/var", "/var/log")
HUB_REPOSITORY_PREFIX = "models--"


@dataclass
class Elsewhere:
    """The paths outside of the project's folder."""

    files: set[Path] = field(default_factory=set)
    folders: set[Path] = field(default_factory=set)
    """Those that the code has named and used, in which it may later open other files too."""
    whole_folders: set[Path] = field(default_factory=set)
    """Packages, and models that consist of several files."""
    written_folders: set[Path] = field(default_factory=set)
    """Those in which the code writes files that need not be kept, such as a download."""


def find_elsewhere(
    scope: ProjectScope, accesses: Accesses, packages: Collection[Path], is_unstored: Callable[[Path], bool]
) -> Elsewhere:
    """Return what is stored beside the project's folder.

    Args:
        packages: The user's own top-level modules and packages that it has imported.
    """

    def select(paths: Iterable[str | Path]) -> set[Path]:
        return set(filterfalse(is_unstored, filter(scope.contains, map(Path, paths))))

    read = select(accesses.list_inputs())
    named = select(accesses.named - accesses.written)
    listed = select(accesses.listed)

    candidates = filter(scope.contains, filter(Path.is_file, (*read, *named, *packages)))
    elsewhere = Elsewhere(files=set(filterfalse(_is_foreign_credential, candidates)))
    whole = {*read, *packages, *_list_hub_repositories(accesses), *_list_torch_hub_repositories(elsewhere.files)}
    elsewhere.whole_folders = set(filter(scope.is_specific_folder, whole))

    parents = {parent for path in elsewhere.files for parent in path.parents}
    searched = listed.intersection(path.parent for path in read)
    elsewhere.folders = set(filter(scope.is_specific_folder, (named & (parents | listed)) | searched))
    for path in select(accesses.written):
        if not path.is_relative_to(_get_temporary_folder()):
            elsewhere.written_folders.add(path.parent)
    return elsewhere


def _get_temporary_folder() -> Path:
    return Path(tempfile.gettempdir())


def _is_foreign_credential(path: Path) -> bool:
    """A `.env` above the project may hold its settings too. Any other is that of a library, such as `~/.netrc`."""
    return is_credential(Path(*path.parts[-3:])) and not path.name.startswith(".env")


class ProjectScope:
    """Decides which paths may come along."""

    def __init__(self, root: Path, accesses: Accesses, ignored: Collection[Path], started_ns: int) -> None:
        """`ignored` are the files that clients will send. A temporary file after `started_ns` is the code's own."""
        self._root = root
        self._named = set(map(Path, accesses.named))
        self._ignored = set(ignored)
        self._started_ns = started_ns
        prefixes = {sys.prefix, sys.base_prefix, "/usr", "/usr/local"}
        self._system = [
            *map(Path, _SYSTEM_FOLDERS),
            *(Path(each, name) for each in prefixes for name in _PREFIX_FOLDERS),
        ]
        # A driver or a library of this machine must not travel, even if the code has named it.
        libraries = filter(None, os.environ.get("LD_LIBRARY_PATH", "").split(":"))
        self._library_folders = set(map(Path, libraries))
        home = Path.home()
        cache = Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache")
        self._shared = {*map(Path, _SHARED_FOLDERS), *map(Path, prefixes), *self._system, cache}
        for folder in (root, home, _get_temporary_folder(), Path(site.getuserbase())):
            self._shared.update((folder, *folder.parents))

    def is_outside(self, path: Path) -> bool:
        """Return whether a path is neither the project's, nor installed, nor temporary, nor describes the machine."""
        if "__pycache__" in path.parts or is_installed_file(path):  # an import reads thousands of these
            return False
        is_of_machine = any(map(path.is_relative_to, _MACHINE_FOLDERS))
        is_of_machine |= path.parent == Path("/etc") and path.name in _MACHINE_FILES
        is_of_machine |= path.parent in self._library_folders and ".so" in path.suffixes
        if is_of_machine or is_own_file(path) or path in self._ignored:
            return False
        return not path.is_relative_to(self._root) and not self._is_temporary(path)

    def contains(self, path: Path) -> bool:
        """Return whether a path is outside of the project, and the server would lack it."""
        if not self.is_outside(path):
            return False
        if not any(map(path.is_relative_to, self._system)):
            return True
        is_program = os.access(path, os.X_OK) and path.is_file()
        return not is_program and any(each in self._named - self._shared for each in (path, *path.parents))

    def _is_temporary(self, path: Path) -> bool:
        folder = _get_temporary_folder()
        if folder not in path.parents:
            return False
        first = folder / path.relative_to(folder).parts[0]
        with suppress(OSError):
            is_new = path.stat().st_ctime_ns >= self._started_ns
            return is_new and (first == path or first.name.startswith("tmp")) and not self._root.is_relative_to(first)
        return True

    def is_specific_folder(self, path: Path) -> bool:
        """Return whether a folder holds nothing but what belongs together, unlike a home folder."""
        return path not in self._shared and self.contains(path) and path.is_dir()


def _list_hub_repositories(accesses: Accesses) -> Iterator[Path]:
    """Yield the revisions in a cache of Hugging Face. The folder `blobs` has only what they link to."""
    for path in map(Path, accesses.read | accesses.passed | accesses.named):
        for parent in path.parents:
            if parent.name.startswith(HUB_REPOSITORY_PREFIX):
                yield from list_hub_folders(parent, [str(path)])


def list_hub_folders(repository: Path, texts: Collection[str]) -> list[Path]:
    """Return the folders that a cached repository needs offline: the revisions that a reference or a text names."""
    revisions = [path.read_text().strip() for path in (repository / "refs").rglob("*") if path.is_file()]
    for snapshot in (repository / "snapshots").glob("*"):
        if any(snapshot.name in text for text in texts):
            revisions.append(snapshot.name)
    snapshots = [repository / "snapshots" / revision for revision in revisions] or [repository / "snapshots"]
    return [path for path in (repository / "refs", repository / ".no_exist", *snapshots) if path.is_dir()]


def _list_torch_hub_repositories(files: Collection[Path]) -> Iterator[Path]:
    return (path.parent for path in files if path.name == "hubconf.py")


def list_named_repositories(literals: Collection[str]) -> Iterator[Path]:
    """Yield the folders of the cached models that the code names, because a later record may load one."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    home = Path(os.environ.get("HF_HOME") or cache / "huggingface")
    for repository in Path(os.environ.get("HF_HUB_CACHE") or home / "hub").glob(f"{HUB_REPOSITORY_PREFIX}*"):
        name = repository.name.removeprefix(HUB_REPOSITORY_PREFIX).replace("--", "/")
        if name in literals:
            yield from list_hub_folders(repository, literals)
