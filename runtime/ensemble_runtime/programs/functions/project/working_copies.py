"""Gives a lasting place to a stored file that the code opens for both reading and writing, as it does a database.

Nothing shows whether the code will write, and an open file cannot move. In the private copy, a commit would end with
the container. In the usual place of a written file, a table that is only read would hide that of the next version.

So the file gets a **working copy** in the folder for writes, below a name for the stored file's time and size, and its
usual place is a link to that. Only a working copy that has changed replaces the stored file of a later version. Each
process that uses one holds a shared lock on its folder, so that the others can be removed while they are unchanged.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path

FOLDER = ".working-copies"
_JOURNAL_SUFFIXES = ("-wal", "-journal")
_LEASE = ".lease"


def is_link_to_copy(path: Path) -> bool:
    """Return whether a path is a link to a working copy."""
    return path.is_symlink() and FOLDER in path.readlink().parts


def is_unchanged_copy(place: Path) -> bool:
    """Return whether the usual place of a file leads to a working copy that nothing has written."""
    return is_link_to_copy(place) and _is_unchanged(place.resolve())


def adopt_changed_copy(place: Path) -> None:
    """Lead to the working copy that has changed, if a version that has written nothing has taken the link."""
    if not is_unchanged_copy(place):
        return
    for folder in filter(Path.is_dir, (place.parent / FOLDER / place.name).glob("*")):
        if not _is_unchanged(folder / place.name):
            _link_place(place, folder / place.name)


def lease_working_copy(copy: Path) -> None:
    """Keep a working copy from being removed for the life of this process."""
    copy.parent.mkdir(parents=True, exist_ok=True)
    # It stays open. A fork reopens the files that are open only for reading, which would drop the lock.
    lease = os.open(copy.with_name(_LEASE), os.O_RDWR | os.O_CREAT, 0o666)
    fcntl.flock(lease, fcntl.LOCK_SH)


def provide_working_copy(stored: Path, place: Path) -> Path:
    """Return the lasting file that stands for a stored one. It stays for the life of this process.

    Args:
        stored: The file as `save` has stored it.
        place: Its usual place in the folder for writes. Its folder must exist.
    """
    versions = place.parent / FOLDER / place.name
    versions.mkdir(parents=True, exist_ok=True)
    with (versions / _LEASE).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other replicas and versions share the folder
        adopt_changed_copy(place)
        if place.exists() and not is_unchanged_copy(place):
            return place
        if not place.is_symlink():  # the user has deleted the file, to start afresh
            _remove_unused_copies(versions, place.name, keeps_changed=False)
        copy = versions / _describe_state(stored) / place.name
        lease_working_copy(copy)
        if not copy.exists():
            draft = _name_draft(copy)
            shutil.copy2(stored, draft)
            draft.replace(copy)
        _link_place(place, copy)
        _remove_unused_copies(versions, place.name, keeps_changed=True)
        return copy


def _describe_state(path: Path) -> str:
    status = path.stat()
    return f"{status.st_mtime_ns}-{status.st_size}"


def _is_unchanged(copy: Path) -> bool:
    """SQLite may have its latest rows only in a second file."""
    for suffix in _JOURNAL_SUFFIXES:
        with suppress(FileNotFoundError):
            if Path(f"{copy}{suffix}").stat().st_size:
                return False
    return not copy.exists() or _describe_state(copy) == copy.parent.name


def _name_draft(copy: Path) -> Path:
    """The `write_lock` ignores such a name."""
    return copy.with_name(f".draft-{os.urandom(8).hex()}")


def _link_place(place: Path, copy: Path) -> None:
    """The link is relative, because a volume may get another mount path."""
    draft = _name_draft(copy)
    draft.symlink_to(copy.relative_to(place.parent))
    draft.replace(place)


def _remove_unused_copies(versions: Path, name: str, *, keeps_changed: bool) -> None:
    for folder in filter(Path.is_dir, list(versions.iterdir())):
        with suppress(OSError), (folder / _LEASE).open("ab") as lease:
            fcntl.flock(lease, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not keeps_changed or _is_unchanged(folder / name):
                shutil.rmtree(folder)
