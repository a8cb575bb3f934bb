"""Keeps what a project writes into its private copy, which ends with the replica.

Each path of the copy has a lasting place: within the project's folder, the same name in the folder for writes, and
elsewhere the real path. A written file lives in its place, and the copy has only a link to it. So the code may derive
the path in any way, and two versions of a project share their files.

`KeptFiles` creates the link just before Python opens a file for writing. A stored file that may then only be read, such
as a database, gets one of the `working_copies`. `sweep` moves what has been written unseen, once the last process has
ended. The remover of `scratch` runs it, so this file needs only the standard library.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.programs.functions.project import working_copies
from ensemble_runtime.util.filesystems import can_write

logger = logging.getLogger(__name__)

_replace = os.replace
_CACHE_PREFIXES = (".", "__pycache__", "models--")
_SPARE_FOLDER = "stored"
"""Beside the root of a copy, it has the stored files that links to working copies have replaced."""


@dataclass(frozen=True)
class Places:
    """Maps the paths of a private copy to their lasting places. All fields are absolute paths."""

    root: str
    project: str
    """The project's folder on the machine of `save`."""
    folder: str | None
    """The folder for writes within the project, if the replica has one."""
    declared: Sequence[str]
    """The paths of the machine of `save` that the sample has written."""
    caches: Sequence[str]
    """The folders in which libraries keep their downloads."""

    def find_original(self, path: Path) -> Path:
        """Return the path on the machine of `save` for one in the copy."""
        return "/" / path.relative_to(self.root)

    def find_place(self, original: Path) -> Path | None:
        """Return the lasting place of a path of the machine of `save`, or None if the replica has none."""
        if not original.is_relative_to(self.project):
            return original
        return None if self.folder is None else self.folder / original.relative_to(self.project)

    def is_cache(self, original: Path) -> bool:
        """Return whether a file is a library's own, which the next replica creates again."""
        if any(original == Path(path) or original.parent == Path(path) for path in self.declared):
            return False
        folders = original.parent.relative_to(os.path.commonpath([original.parent, self.project])).parts
        is_hidden = any(name.startswith(_CACHE_PREFIXES) for name in folders)
        is_in_cache = any(original.is_relative_to(cache) for cache in self.caches)
        return is_hidden or is_in_cache


def link_file(path: Path, place: Path) -> None:
    """Replace a path of the copy with a link. A stored file is the first content of a place that does not exist."""
    working_copies.adopt_changed_copy(place)
    has_writes = place.exists() and not working_copies.is_unchanged_copy(place)
    if path.is_file() and not path.is_symlink() and not has_writes:
        _move_file(path, place)
    path.parent.mkdir(parents=True, exist_ok=True)
    _set_link(path, place)


def link_folder(path: Path, place: Path) -> None:
    """Show the entries of a lasting folder in the copy, instead of the stored ones with the same names."""
    if not path.is_symlink():
        with suppress(OSError):  # it has stored files
            path.rmdir()
    if not path.is_dir():
        link_file(path, place)
    elif not path.is_symlink():
        for entry in place.iterdir():
            working_copies.adopt_changed_copy(entry)
            if entry.name == working_copies.FOLDER or working_copies.is_unchanged_copy(entry):
                continue
            link = link_folder if entry.is_dir() else link_file
            link(path / entry.name, entry)


def _set_link(path: Path, place: Path) -> None:
    draft = path.with_name(f".link-{os.getpid()}")
    draft.symlink_to(place)
    _replace(draft, path)


def _move_file(source: Path, destination: Path) -> None:
    """Replace a file atomically, also on another file system."""
    try:
        _replace(source, destination)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        draft = destination.with_name(f".move-{os.urandom(8).hex()}")
        shutil.move(source, draft)
        _replace(draft, destination)


def sweep(places: Places, since_ns: int) -> None:
    """Move the files that have changed in a copy which no process uses any more. No real file is overwritten."""
    for folder, _, names in os.walk(places.root):
        for path in (Path(folder, name) for name in names):
            original = places.find_original(path)
            is_changed = not path.is_symlink() and path.is_file() and path.stat().st_mtime_ns >= since_ns
            place = places.find_place(original) if is_changed and not places.is_cache(original) else None
            is_real_file = place == original and original.exists()
            if place is not None and not is_real_file and can_write(place):
                _move_file(path, place)


class KeptFiles:
    """Follows the writes of this process. Its hooks stay for the life of the process."""

    def __init__(self, places: Places, *, may_lose: bool, stored_times: Mapping[str, int]) -> None:
        """Prepare the hooks.

        Args:
            may_lose: Whether the user has accepted that a file without a lasting place ends with the replica.
            stored_times: The modification time of each stored file in nanoseconds, by its original path.
        """
        self._stored_times = stored_times
        self._leased: set[Path] = set()
        """The paths whose working copies this process uses."""
        self._places = places
        self._root = Path(places.root)
        self._should_warn = not may_lose
        self._thread = threading.local()

    def install(self) -> None:
        """Add the audit hook, and replace the functions of `os` that would rename a link instead of its file."""
        sys.addaudithook(self._handle_event)
        os.rename = partial(self._rename, os.rename)
        os.replace = partial(self._rename, os.replace)

    def _handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & (os.O_WRONLY | os.O_RDWR):
                self._prepare_write(arguments[0], arguments[2])
        elif event == "sqlite3.connect":
            name = os.fsdecode(arguments[0]).removeprefix("file:").partition("?")[0]
            self._prepare_write(name, os.O_RDWR | os.O_CREAT)
        elif event in ("os.remove", "os.rmdir", "shutil.rmtree") and arguments[-1] in (None, -1):
            self._prepare_removal(event, arguments[0])

    def _locate(self, name: Any) -> Path | None:
        """Return a path whose folder is part of the copy. Return None for any other, and for this class's own calls."""
        if isinstance(name, int) or name in ("", ":memory:") or getattr(self._thread, "is_busy", False):
            return None
        folder, base = os.path.split(os.fsdecode(name).rstrip("/"))
        path = Path(os.path.realpath(folder), base)
        return path if self._root in path.parents and path.parent.is_dir() else None

    def _is_own_link(self, path: Path) -> bool:
        place = self._places.find_place(self._places.find_original(path))
        return working_copies.is_link_to_copy(path) or (path.is_symlink() and path.readlink() == place)

    def _provide_place(self, path: Path) -> Path | None:
        original = self._places.find_original(path)
        if self._places.is_cache(original):
            return None
        place = self._places.find_place(original)
        if place is not None and can_write(place):
            return place
        if self._should_warn:
            self._should_warn = False
            logger.error("%s ends with this replica; add a record that writes it to `data`, and save again", original)
        return None

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        """Exclude the other workers while links change."""
        self._thread.is_busy = True
        lock = os.open(self._root.parent, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a fork may have the descriptor too
            os.close(lock)
            self._thread.is_busy = False

    def _prepare_write(self, name: Any, flags: int) -> None:
        path = self._locate(name)
        if path is None:
            return
        if flags & os.O_EXCL:  # it fails on any link, so the file is kept at its next use, or by `sweep`
            if self._is_own_link(path) and not path.exists():
                path.unlink(missing_ok=True)
            return
        may_only_read = not flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND) and path.exists()
        if working_copies.is_link_to_copy(path) or (may_only_read and self._is_as_stored(path)):
            self._use_working_copy(path)
            return
        will_fail = not flags & os.O_CREAT and not path.exists()
        if may_only_read or will_fail or path.is_symlink() or path.is_dir():
            return
        with self._take_turn():
            place = self._provide_place(path)
            if place is not None:
                link_file(path, place)

    def _is_as_stored(self, path: Path) -> bool:
        stored_time = self._stored_times.get(str(self._places.find_original(path)))
        return not path.is_symlink() and path.stat().st_mtime_ns == stored_time

    def _use_working_copy(self, path: Path) -> None:
        if path in self._leased:
            return
        original = self._places.find_original(path)
        place = self._places.find_place(original)
        if place is None or place == original or self._places.is_cache(original):
            return
        spare = self._root.with_name(_SPARE_FOLDER) / path.relative_to(self._root)
        with self._take_turn():
            if not can_write(place):
                return
            if working_copies.is_link_to_copy(path):
                working_copies.lease_working_copy(path.readlink())
            elif not path.is_symlink() and not spare.exists():
                spare.parent.mkdir(parents=True, exist_ok=True)
                spare.hardlink_to(path)
            # Another version may have removed the working copy while no worker of this one had it.
            has_lasting_file = path.is_symlink() and path.exists()
            if not has_lasting_file:
                _set_link(path, working_copies.provide_working_copy(spare, place))
            self._leased.add(path)

    def _prepare_removal(self, event: str, name: Any) -> None:
        """Remove the lasting file or folder, and leave the call something of the kind that it expects."""
        path = self._locate(name)
        if path is None:
            return
        original = self._places.find_original(path)
        place = self._places.find_place(original)
        is_link = self._is_own_link(path)
        is_project_tree = event == "shutil.rmtree" and place != original
        if place is None or not place.exists() or not (is_link or is_project_tree):
            return
        with self._take_turn():
            remove = {"os.remove": os.remove, "os.rmdir": os.rmdir, "shutil.rmtree": shutil.rmtree}[event]
            remove(place)  # type: ignore[operator]
            self._leased.discard(path)
            if is_link and event != "os.remove":
                path.unlink()
                path.mkdir()

    def _rename(self, rename: Callable[..., None], src: Any, dst: Any, **descriptors: int | None) -> None:
        source, destination = self._locate(src), self._locate(dst)
        is_link = source is not None and self._is_own_link(source)
        is_new_file = destination is not None and os.path.isfile(src)  # noqa: PTH113 - it may be bytes
        if any(descriptors.values()) or not (is_link or is_new_file):
            rename(src, dst, **descriptors)
            return
        with self._take_turn():
            place = None if destination is None else self._provide_place(destination)
            content = source.resolve() if source is not None and is_link else Path(os.fsdecode(src))
            _move_file(content, place or Path(os.fsdecode(dst)))
            if source is not None and is_link:
                source.unlink()
            if destination is not None and place is not None:
                _set_link(destination, place)
