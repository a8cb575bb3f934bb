"""Writes the files of a record into a private folder, under the names that their client has given them."""

from __future__ import annotations

import mimetypes
import re
import shutil
import tempfile
import weakref
from collections import Counter
from collections.abc import Hashable
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from ensemble_runtime.data.tables.file_values import FileContent, Keys, map_leaves

_MAX_NAME_BYTES = 255
_MAX_FILES = 10_000
"""The limit for one key of a record. An empty file takes a few bytes of a request, and an inode of the server."""
_FOLDER_PREFIX = "ensembles-item-tmp"
"""With its last part, `project.write_lock` recognizes the folder as private."""
_DEFAULT_STEM = "upload"
_FORBIDDEN_CHARACTERS = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")
_DEFAULT_TYPES = ("", "application/json", "application/octet-stream", "application/x-www-form-urlencoded", "text/plain")
"""HTTP clients send these for any content."""
_SIGNATURE_BYTES = 16


class _Format(NamedTuple):
    media_type: str
    signature: bytes
    suffixes: tuple[str, ...]
    """The usual one comes first."""


_ZIP = _Format("application/zip", rb"PK\x03\x04", (".zip",))
_FORMATS = (
    _Format("image/jpeg", rb"\xff\xd8\xff", (".jpg", ".jpeg", ".jpe", ".jfif")),
    _Format("image/png", rb"\x89PNG", (".png",)),
    _Format("image/tiff", rb"II[*+]\x00|MM\x00[*+]", (".tif", ".tiff", ".svs", ".ndpi", ".dng", ".nef", ".cr2")),
    _Format("image/webp", rb"RIFF....WEBP", (".webp",)),
    _Format("image/gif", rb"GIF8[79]a", (".gif",)),
    _Format("image/bmp", rb"BM....\x00{4}", (".bmp",)),
    _Format("audio/wav", rb"(RIFF|RIFX|RF64)....WAVE", (".wav",)),
    _Format("audio/flac", rb"fLaC", (".flac",)),
    _Format("audio/ogg", rb"OggS", (".ogg", ".oga", ".ogv", ".opus")),
    _Format("audio/mpeg", rb"ID3[\x02-\x04]|\xff[\xe2\xe3\xf2\xf3\xfa\xfb]", (".mp3",)),
    _Format("application/pdf", rb"%PDF-", (".pdf",)),
    _Format("application/gzip", rb"\x1f\x8b\x08", (".gz", ".tgz", ".mgz")),
    _Format("application/x-npy", rb"\x93NUMPY", (".npy",)),
    _ZIP,
)
"""Only formats whose signature a text or raw numbers hardly ever begin with."""
_FORMATS_BY_TYPE = {each.media_type: each for each in _FORMATS}
_FORMATS_BY_SUFFIX = {suffix: each for each in _FORMATS for suffix in each.suffixes}


class TemporaryFiles:
    """The files of one record. They, and all that a function writes beside them, are deleted by `close`."""

    def __init__(self) -> None:
        self._paths: dict[Hashable, Path] = {}
        self._name_counts = Counter[str]()
        self._folders: list[Path] = []
        """The files share the first, since a header may name its neighbor. A repeated name goes into the next."""
        weakref.finalize(self, _delete_folders, self._folders)

    def provide(self, key: str | int, value: Any) -> Any:
        """Return the value under a key with a path for each `FileContent`. Only the first call writes the files.

        Raises:
            ValueError: A name is invalid, or there are too many files.
        """
        positions = count()

        def provide_file(_: Keys, leaf: Any) -> Any:
            if not isinstance(leaf, FileContent):
                return leaf
            position = next(positions)
            if position == _MAX_FILES:
                raise ValueError(f"{key}: expected at most {_MAX_FILES:,} files; send an archive")
            if (key, position) not in self._paths:
                self._paths[key, position] = self._write(_choose_name(key, leaf), leaf.content)
            return self._paths[key, position]

        return map_leaves(value, provide_file)

    def close(self) -> None:
        """Delete the files."""
        _delete_folders(self._folders)
        self._paths.clear()
        self._name_counts.clear()

    def _write(self, name: str, content: bytes | memoryview) -> Path:
        earlier = self._name_counts[name]
        self._name_counts[name] += 1
        if earlier == len(self._folders):
            self._folders.append(Path(tempfile.mkdtemp(prefix=_FOLDER_PREFIX)))
        path = self._folders[earlier] / name
        path.write_bytes(content)
        return path


def _delete_folders(folders: list[Path]) -> None:
    while folders:
        shutil.rmtree(folders.pop(), ignore_errors=True)


def _choose_name(key: str | int, file: FileContent) -> str:
    """Return a name that stays within a folder. Some clients send their whole path, in the spelling of any system."""
    name = file.name.replace("\\", "/").rpartition("/")[2]
    if name in ("", ".", ".."):
        return _DEFAULT_STEM + _choose_suffix(file)
    if _FORBIDDEN_CHARACTERS.search(name) or len(name.encode()) > _MAX_NAME_BYTES:
        expected = f"at most {_MAX_NAME_BYTES} bytes of UTF-8 without control characters"
        raise ValueError(f"{key}: got the file name {name!a:.60}, expected {expected}; rename the file")
    return name


def _choose_suffix(file: FileContent) -> str:
    """Return the suffix for a file's media type, or else its content. That of the sample applies if it fits."""
    sample_suffix = file.sample_suffix
    media_type = file.media_type.partition(";")[0].strip().lower()
    sample_type = mimetypes.guess_type(_DEFAULT_STEM + sample_suffix)[0] or ""
    sample_format = _FORMATS_BY_SUFFIX.get(Path(_DEFAULT_STEM + sample_suffix).suffix.lower())
    file_format = _FORMATS_BY_TYPE.get(media_type)
    if file_format is None and media_type not in _DEFAULT_TYPES:
        suffix = sample_suffix if media_type == sample_type else mimetypes.guess_extension(media_type)
        if suffix:
            return suffix

    file_format = file_format or _detect_format(file.content)
    # Many formats, such as .npz and .docx, are ZIP archives.
    may_be_archive = file_format is _ZIP and sample_format is None and not sample_type.startswith("text/")
    if file_format is sample_format or may_be_archive:
        return sample_suffix
    return "" if file_format is None else file_format.suffixes[0]


def _detect_format(content: bytes | memoryview) -> _Format | None:
    start = bytes(content[:_SIGNATURE_BYTES])
    return next((each for each in _FORMATS if re.match(each.signature, start, re.DOTALL)), None)
