"""Reads an untrusted tar archive as a stream. Nothing is written to disk under a name that the archive chooses."""

from __future__ import annotations

import contextlib
import gzip
import tarfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from ensemble_runtime.data.storage.download import Readable
from ensemble_runtime.errors import ModelUnavailableError

MAX_ENTRIES = 10_000
_MAX_NAME_LENGTH = 1024
_MAX_HEADER_BYTES = 2**18
"""`tarfile` reads an extended header into memory, whatever size it declares."""
_MAX_EXPANSION = 100
"""Weights hardly compress, and trees in JSON by a factor of about 10."""
_MIN_EXPANDED_BYTES = 2**26
_BUFFER_BYTES = 2**16


@dataclass(frozen=True)
class ArchivedFile:
    """A regular file of an archive. It can be read until the next one is requested."""

    name: str
    size: int
    content: Readable
    where: str

    def read(self, size: int, /) -> bytes:
        """See `Readable.read`."""
        with _archive_errors(self.where):
            return self.content.read(size)


class _LimitedReader:
    """Rejects reads beyond an offset, which the caller advances from entry to entry."""

    def __init__(self, file: Readable) -> None:
        self._file = file
        self._offset = 0
        self.limit = _MAX_HEADER_BYTES

    def read(self, size: int, /) -> bytes:
        """See `Readable.read`."""
        block = self._file.read(size)
        self._offset += len(block)
        if self._offset > self.limit:
            raise tarfile.ReadError("a header is too large")
        return block


def read_archive(file: Any, size: int, where: str, *, is_gzip: bool) -> Iterator[ArchivedFile]:
    """Yield the regular files of an archive of `size` bytes. Links, devices and sparse files are left out.

    Raises:
        ModelUnavailableError: The archive is invalid, has an unsafe or repeated name, or exceeds a limit.
    """
    max_bytes = max(_MIN_EXPANDED_BYTES, _MAX_EXPANSION * size)
    stream: Any = _LimitedReader(gzip.GzipFile(fileobj=file, mode="rb") if is_gzip else file)
    names: set[str] = set()
    with _archive_errors(where), tarfile.open(fileobj=stream, mode="r|", bufsize=_BUFFER_BYTES) as archive:
        for count, entry in enumerate(archive, 1):
            end = entry.offset_data + entry.size
            if count > MAX_ENTRIES:
                raise tarfile.ReadError(f"it has more than {MAX_ENTRIES} entries")
            if entry.size < 0 or end > max_bytes:
                raise tarfile.ReadError(f"it expands to more than {max_bytes} bytes")
            stream.limit = end + _MAX_HEADER_BYTES
            entry.pax_headers = {}  # `tarfile` keeps every entry in memory
            name = _normalize_name(entry)
            if not entry.isreg() or entry.issparse():
                continue
            if name in names:
                raise tarfile.ReadError(f"it holds {name[:100]!r} twice")
            names.add(name)
            content = archive.extractfile(entry)
            assert content is not None
            yield ArchivedFile(name, entry.size, content, where)


def _normalize_name(entry: tarfile.TarInfo) -> str:
    path = PurePosixPath(entry.name)
    is_too_long = max(len(entry.name), len(entry.linkname)) > _MAX_NAME_LENGTH
    if path.is_absolute() or ".." in path.parts or is_too_long:
        raise tarfile.ReadError(f"the name {entry.name[:100]!r} is unsafe")
    return str(path)


@contextlib.contextmanager
def _archive_errors(where: str) -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, ValueError, RecursionError) as error:
        raise ModelUnavailableError(f"model {where}: cannot read an archive: {error}; pack and push it again") from None
