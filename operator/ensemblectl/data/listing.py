"""Lists the data files in folders and globs, on a disk or in an object store."""

from __future__ import annotations

import atexit
import glob
import hashlib
import os
import posixpath
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import StorageError, natural_key, resolve_filesystem, storage_errors
from ensemblectl.data.readers.formats import import_pillow, is_table_name, may_hold_rows

_IGNORED = ("/", "/_SUCCESS", "/_metadata", "/_common_metadata", "/lost+found")
_VERSION_KEYS = ("ETag", "etag", "blob_id", "mtime")
_UNSUPPORTED_IMAGES = (".heic", ".heif", ".avif", ".jxl", ".dng", ".cr2", ".cr3", ".nef", ".arw", ".dcm")
"""Images for which Pillow needs a plug-in or has no decoder."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """An input file. `name` is relative to the folder that contains all inputs."""

    filesystem: Any
    path: str
    name: str
    size: int
    version: str

    @property
    def is_image(self) -> bool:
        """Whether its suffix is that of an image."""
        if is_table_name(self.path):
            return False
        return PurePosixPath(self.path).suffix.lower() in import_pillow().registered_extensions()

    def read(self) -> bytes:
        """Return the content, or raise `StorageError`."""
        with storage_errors(self.name):
            return bytes(self.filesystem.cat_file(self.path))

    def has_changed(self) -> bool:
        """Return whether the file differs from the one that was listed."""
        self.filesystem.invalidate_cache()
        return _to_file(self.filesystem, self.filesystem.info(self.path), self.path, self.name) != self


def list_files(
    patterns: Sequence[str], warn: Warn, exclude: str | None = None, suffixes: tuple[str, ...] = ()
) -> list[DataFile]:
    """List files, folders, globs and `-` (standard input) in natural order, without the files in the folder `exclude`.

    Of a folder, this returns the files with one of `suffixes`; by default the images, or else the tables.

    Raises:
        DataError: A pattern matches nothing, or a folder has a data file that cannot be read.
        StorageError: A location cannot be read.
    """
    excluded = (resolve_filesystem(exclude)[1].rstrip("/") + "/",) if exclude else ()
    listed = [_list_pattern(pattern, excluded, warn, suffixes) for pattern in patterns]
    common = len(posixpath.commonprefix([root.rstrip("/").split("/") for root, _ in listed]))
    unique = {file.path: file for _, files in listed for file in files}.values()
    named = (replace(file, name=file.name or "/".join(file.path.split("/")[common:])) for file in unique)
    return sorted(named, key=lambda file: (natural_key(file.name), file.name))


def find_file(filesystem: Any, path: str, name: str) -> DataFile | None:
    """Return the file at a path under this name, or None if there is none.

    Raises:
        StorageError: The location cannot be read.
    """
    with storage_errors(name):
        if not filesystem.isfile(path):
            return None
        return _to_file(filesystem, filesystem.info(path), path, name)


def _to_file(filesystem: Any, info: Mapping[str, Any], path: str, name: str = "") -> DataFile:
    if name == "-":
        with filesystem.open(path, "rb") as stream:
            return DataFile(filesystem, path, name, info["size"], hashlib.file_digest(stream, "sha256").hexdigest())
    version = next((str(info[key]).strip('"') for key in _VERSION_KEYS if info.get(key)), "")
    return DataFile(filesystem, path, name, info["size"] or 0, version)


def _copy_standard_input() -> DataFile:
    copy = tempfile.NamedTemporaryFile()  # noqa: SIM115
    atexit.register(copy.close)
    shutil.copyfileobj(sys.stdin.buffer, copy)
    copy.flush()
    filesystem, path = resolve_filesystem(copy.name)
    return _to_file(filesystem, filesystem.info(path), path, "-")


def _list_pattern(
    pattern: str, excluded: tuple[str, ...], warn: Warn, suffixes: tuple[str, ...], **options: bool
) -> tuple[str, list[DataFile]]:
    """Return the folder that a pattern starts in, and its files: the images if there are any, else the tables."""
    if pattern == "-":
        return "", [_copy_standard_input()]
    filesystem, path = resolve_filesystem(pattern, "a path", **options)
    try:
        with storage_errors(pattern):
            filesystem.invalidate_cache()
            is_glob = glob.has_magic(path) and ("://" in pattern or not filesystem.exists(path))
            info = {} if is_glob else filesystem.info(path)
            if info.get("type") == "file":
                return posixpath.dirname(path), [_to_file(filesystem, info, path)]
            root = path
            while is_glob and glob.has_magic(root):
                root = posixpath.dirname(root)
            entries = _find_entries(filesystem, path, is_glob=is_glob)
            files, others = _find_files(filesystem, entries, root, excluded)
    except StorageError as error:
        if type(error.__cause__).__name__ == "NoCredentialsError" and not options:  # the bucket may be public
            return _list_pattern(pattern, excluded, warn, suffixes, anon=True)
        if isinstance(error.__cause__, FileNotFoundError):
            raise DataError(str(error)) from error
        raise
    if suffixes:
        return root, _choose_by_suffix(pattern, root, files, others, suffixes, warn)
    matched = {name for name, info in entries.items() if info.get("is_matched")}
    return root, _choose_files(pattern, root, files, others, matched, warn)


def _find_entries(filesystem: Any, path: str, *, is_glob: bool) -> dict[str, Any]:
    """Return what a glob matches, marked as `is_matched`, and everything below the folders."""
    if not is_glob:
        return {path: {"type": "directory"}, **filesystem.find(path, withdirs=True, detail=True)}
    matches = {name: info | {"is_matched": True} for name, info in filesystem.glob(path, detail=True).items()}
    below: dict[str, Any] = {}
    for name, info in matches.items():
        if info["type"] == "directory" and "**" not in path:
            below |= filesystem.find(name, withdirs=True, detail=True)
    return below | matches


def _find_files(
    filesystem: Any, entries: Mapping[str, Any], root: str, excluded: tuple[str, ...]
) -> tuple[list[DataFile], list[str]]:
    """Return the visible files, and the entries that are neither files nor folders. Links are followed."""
    files = []
    others = []
    listed_folders = [os.path.realpath(root)]
    pending = list(entries.items())
    while pending:
        name, info = pending.pop()
        if _is_ignored(name, root, excluded):
            continue
        if info.get("islink") and filesystem.isfile(name):
            info = filesystem.info(name)
        if info["type"] == "file":
            files.append(_to_file(filesystem, info, name))
        elif info["type"] == "directory":
            if "file" in filesystem.protocol and not os.access(name, os.R_OK | os.X_OK):  # fsspec lists it as empty
                raise StorageError(f"{name}: the folder cannot be read; check its permissions")
        elif info.get("islink") and filesystem.isdir(name) and not _is_overlapping(name, listed_folders):
            listed_folders.append(os.path.realpath(name))
            below = filesystem.find(name, withdirs=True, detail=True)
            pending += [entry for entry in below.items() if entry[0] != name]
        else:
            others.append(name)
    return files, others


def _is_ignored(path: str, root: str, excluded: tuple[str, ...]) -> bool:
    is_hidden = "/." in path[len(root) :]
    return is_hidden or f"{path}/".startswith(excluded) or path.endswith(_IGNORED)


def _is_metadata(path: str, root: str) -> bool:
    """Spark and Arrow skip names that begin with an underscore, except for partitions."""
    return any(part.startswith("_") and "=" not in part for part in path[len(root) :].split("/"))


def _is_overlapping(link: str, folders: Sequence[str]) -> bool:
    """Return whether a link leads into or above a listed folder, so that following it would repeat files."""
    target = Path(link).resolve()
    return any(target.is_relative_to(folder) or Path(folder).is_relative_to(target) for folder in folders)


def _choose_files(
    pattern: str, root: str, files: Sequence[DataFile], others: Sequence[str], matched: set[str], warn: Warn
) -> list[DataFile]:
    """Return the images, or else the tables. Report the other files, and reject those that seem to be data too."""
    images = [file for file in files if file.is_image]
    if images:
        chosen = images
    else:
        candidates = (file for file in files if not _is_metadata(file.path, root))
        chosen = [file for file in candidates if file.path in matched or is_table_name(file.path)]
    skipped = sorted({*others, *(file.path for file in files)} - {file.path for file in chosen})
    _reject_unread_data(pattern, root, skipped, has_images=bool(images))
    if not chosen:
        raise DataError(f"--data: {pattern}: no images or data files match; check the path")
    if skipped:
        names = format_names(path[len(root) + 1 :] for path in skipped)
        warn(f"{pattern}: reading the {'images' if images else 'data files'}, and skipping {names}")
    return chosen


def _choose_by_suffix(
    pattern: str, root: str, files: Sequence[DataFile], others: Sequence[str], suffixes: tuple[str, ...], warn: Warn
) -> list[DataFile]:
    chosen = [file for file in files if file.path.lower().endswith(suffixes)]
    if not chosen:
        raise DataError(f"--data: {pattern}: no file matches *{' or *'.join(suffixes)}; check the path")
    skipped = sorted({*others, *(file.path for file in files)} - {file.path for file in chosen})
    if skipped:
        warn(f"{pattern}: skipping {format_names(path[len(root) + 1 :] for path in skipped)}")
    return chosen


def _reject_unread_data(pattern: str, root: str, skipped: Sequence[str], *, has_images: bool) -> None:
    if has_images:
        image_suffixes = (*_UNSUPPORTED_IMAGES, *import_pillow().registered_extensions())
        unread = [path for path in skipped if path.lower().endswith(image_suffixes)]
    else:
        unread = [path for path in skipped if may_hold_rows(path) and not _is_metadata(path, root)]
    if unread:
        raise DataError(
            f"--data: {pattern}: cannot read {format_names(path[len(root) + 1 :] for path in unread)}; convert or "
            "remove these files, or select the others with a glob"
        )
