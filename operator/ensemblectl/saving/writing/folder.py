"""Replaces the files of an earlier `save`, and leaves all others in the folder alone."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ensemble_runtime.migrations.saved_folders import list_old_entries
from ensemblectl.running.local.training.wheels import PACKAGES
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.wheels import is_saved_wheel
from ensemblectl.util.manifests.files import GENERATED

MEMBERS = "members"
FUNCTIONS = "functions.zip"
ORIGINALS = "originals.zip"
PROJECT = "project"
PROJECT_ARCHIVE = "stored.zip"
"""It is in `PROJECT`, beside the large files."""
SAMPLES = "ensemble.samples.npz"
BACKGROUND = "background.npz"
MANIFEST = "ensemble.yaml"

DRAFT_PREFIX = ".save-"

_DRAFT = "draft"
_HEADING = b"# Written by ensemblectl.save"
_ENTRIES = (MEMBERS, FUNCTIONS, ORIGINALS, SAMPLES, BACKGROUND, GENERATED)


@contextmanager
def draft_folder(folder: Path) -> Iterator[Path]:
    """Yield an empty folder, whose entries move to `folder` if the block succeeds. Otherwise nothing changes.

    Raises:
        SaveError: The folder has files of these names that `save` has not written, or it cannot be written.
    """
    foreign = [name for name in (*_ENTRIES, MANIFEST) if (folder / name).exists()]
    if foreign and not _is_from_save(folder):
        raise SaveError(f"{folder / foreign[0]} exists, and is not from `save`; choose another folder")
    created = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        temporary = tempfile.TemporaryDirectory(prefix=DRAFT_PREFIX, dir=folder)  # on its file system, for `rename`
    except OSError as error:
        raise SaveError(f"{folder}: {error.strerror}; choose another folder") from error
    try:
        with temporary as name, _lock_folder(Path(name)):
            _remove_abandoned_drafts(folder)
            draft, earlier = Path(name, _DRAFT), Path(name, "earlier")
            (draft / MEMBERS).mkdir(parents=True)
            earlier.mkdir()
            yield draft
            _replace_entries(draft, folder, earlier)
    finally:
        for path in created:
            with suppress(OSError):  # after a success it is not empty
                path.rmdir()


@contextmanager
def _lock_folder(folder: Path) -> Iterator[bool]:
    """Yield whether this process has got a lock on a folder. The kernel releases it if the process is killed."""
    if sys.platform == "win32":
        yield False
        return
    import fcntl  # Windows lacks it

    with ExitStack() as cleanup:
        is_locked = False
        with suppress(OSError):  # another `save` has it, or the file system has no locks
            descriptor = os.open(folder, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_locked = True
        yield is_locked


def _remove_abandoned_drafts(folder: Path) -> None:
    """A killed `save` leaves its draft behind, with records of its sample."""
    for draft in folder.glob(f"{DRAFT_PREFIX}*/{_DRAFT}"):
        with _lock_folder(draft.parent) as is_abandoned:
            if is_abandoned:
                shutil.rmtree(draft.parent, ignore_errors=True)


def _is_from_save(folder: Path) -> bool:
    has_own_file = (folder / GENERATED).exists() or (folder / FUNCTIONS).exists()
    return has_own_file or _read_manifest(folder).startswith(_HEADING)


def _read_manifest(folder: Path) -> bytes:
    try:
        return (folder / MANIFEST).read_bytes()
    except OSError:
        return b""


def _replace_entries(draft: Path, folder: Path, earlier: Path) -> None:
    """Replace the manifest last, and atomically.

    It pins the digest of every file, so a reader such as `up --watch` gets one whole version or an error. Even a killed
    process leaves a manifest with the user's settings.
    """
    moves = _list_wheel_moves(draft / PACKAGES, folder / PACKAGES, earlier)
    names = [*_ENTRIES, *list_old_entries(_read_manifest(folder))]
    if (folder / PROJECT / PROJECT_ARCHIVE).exists() or not (folder / PROJECT).exists():
        names.append(PROJECT)
    elif (draft / PROJECT).exists():
        raise SaveError(f"{folder / PROJECT} exists, and is not from `save`; choose another folder")
    for name in names:
        if (folder / name).exists():
            moves.append((folder / name, earlier / name))
        if (draft / name).exists():
            moves.append((draft / name, folder / name))
    if (folder / MANIFEST).exists():
        shutil.copymode(folder / MANIFEST, draft / MANIFEST)
    done = []
    try:
        for source, destination in moves:
            source.rename(destination)
            done.append((source, destination))
        (draft / MANIFEST).replace(folder / MANIFEST)
    except BaseException:
        for source, destination in reversed(done):
            destination.rename(source)
        raise


def _list_wheel_moves(draft: Path, folder: Path, earlier: Path) -> list[tuple[Path, Path]]:
    """The folder of the wheels may also hold the user's own files, which stay."""
    if not folder.exists():
        return [(draft, folder)] if draft.exists() else []
    outdated = list(filter(is_saved_wheel, folder.glob("*.whl")))
    moves = [(path, earlier / path.name) for path in outdated]
    for path in draft.glob("*.whl"):
        destination = folder / path.name
        if destination in outdated or not destination.exists():
            moves.append((path, destination))
    return moves
