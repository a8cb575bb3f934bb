"""Replaces the files of an earlier `save`, and leaves all others in the folder alone."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ensemblectl.saving.errors import SaveError

MEMBERS = "members"
FUNCTIONS = "functions.zip"
SAMPLES = "ensemble.samples.npz"
BACKGROUND = "background.npz"
MANIFEST = "ensemble.yaml"

_OLD_RESULTS = "results.npz"
"""Release 0.6.0 wrote it in place of the samples."""
_HEADING = b"# Written by ensemblectl.save"
_ENTRIES = (MEMBERS, FUNCTIONS, SAMPLES, BACKGROUND, MANIFEST)
"""The manifest is last, so that `up --watch` never sees one without its files."""


@contextmanager
def draft_folder(folder: Path) -> Iterator[Path]:
    """Yield an empty folder, whose entries move to `folder` if the block succeeds. Otherwise nothing changes.

    Raises:
        SaveError: The folder has files of these names that `save` has not written, or it cannot be written.
    """
    foreign = [name for name in _ENTRIES if (folder / name).exists()]
    if foreign and not _is_from_save(folder):
        raise SaveError(f"{folder / foreign[0]} exists, and is not from `save`; choose another folder")
    created = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        temporary = tempfile.TemporaryDirectory(prefix=".save-", dir=folder)  # on its file system, for `rename`
    except OSError as error:
        raise SaveError(f"{folder}: {error.strerror}; choose another folder") from error
    try:
        with temporary as name:
            draft, earlier = Path(name, "draft"), Path(name, "earlier")
            (draft / MEMBERS).mkdir(parents=True)
            earlier.mkdir()
            yield draft
            _replace_entries(draft, folder, earlier)
    finally:
        for path in created:
            with suppress(OSError):  # after a success it is not empty
                path.rmdir()


def _is_from_save(folder: Path) -> bool:
    """An ensemble without functions has only its manifest's heading to show that."""
    return (folder / FUNCTIONS).exists() or _read_manifest(folder).startswith(_HEADING)


def _read_manifest(folder: Path) -> bytes:
    try:
        return (folder / MANIFEST).read_bytes()
    except OSError:
        return b""


def _replace_entries(draft: Path, folder: Path, earlier: Path) -> None:
    moves = []
    has_old_results = f"./{_OLD_RESULTS}".encode() in _read_manifest(folder)
    names = (*_ENTRIES, _OLD_RESULTS) if has_old_results else _ENTRIES
    for name in names:
        if (folder / name).exists():
            moves.append((folder / name, earlier / name))
        if (draft / name).exists():
            moves.append((draft / name, folder / name))
    done = []
    try:
        for source, destination in moves:
            source.rename(destination)
            done.append((source, destination))
    except BaseException:
        for source, destination in reversed(done):
            destination.rename(source)
        raise
