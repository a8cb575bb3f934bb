"""The content-addressed model cache: fetching, digest verification and LRU eviction.

Every file is hashed at every start, before it is parsed. A local file is read where it is. Any other is written to
``<cache>/sha256/<2 digits>/<62 digits>`` by an atomic rename, so an entry is always complete. The digest of a model
covers all its files: the model first, then its external data by name, or its `modules` in their order.

All pods of a node may share the cache. A process that uses a file holds a shared lock on it (a lease), which the kernel
releases when the process exits. Eviction needs an exclusive lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import os
import posixpath
import shutil
import stat
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from io import BufferedReader
from pathlib import Path
from typing import IO

from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.config.formats import FILE_FORMAT, format_info
from ensemble_runtime.config.rollouts.updates import SNAPSHOTS_VARIABLE
from ensemble_runtime.data.storage.download import Readable, describe_io_error, io_error_hint, open_remote, redact_uri
from ensemble_runtime.data.storage.external_data import (
    EXTERNAL_DATA_SUFFIX,
    external_data_files,
    list_model_files,
)
from ensemble_runtime.data.storage.oci import Artifact, FileConsumer
from ensemble_runtime.errors import DigestMismatchError, ModelInvalidError, ModelNotCachedError, ModelUnavailableError
from ensemble_runtime.util.filesystems import file_stamp

_PARTIAL_PREFIX = "fetch-"
"""The prefix of downloads that are in progress, or whose process died."""
_LOCK_SUFFIX = ".lock"
ARTIFACT_FOLDER = "engines"
"""The subfolder for `storage.artifacts`. It has the same layout, and counts toward the size of the cache."""

logger = logging.getLogger(__name__)
Progress = Callable[[int, int | None], None]
"""A callback that gets the bytes so far and the total, if it is known."""
MAX_MODEL_BYTES = 256 * 2**30
"""Larger files are rejected."""
FETCH_SECONDS = 6 * 3600.0
"""The timeout of a whole download."""
_BLOCK = 2**20
_Download = Callable[[FileConsumer], None]
"""Opens a remote file, and passes it to a function."""


@dataclass(frozen=True, slots=True)
class FetchedModel:
    """A model file on this machine, with its digest."""

    path: Path
    sha256: str
    size: int
    """The size in bytes, including external data files."""
    lease: BufferedReader | None = field(default=None, repr=False, compare=False)
    """Prevents eviction of a cached file while it stays open."""
    stamps: dict[str, tuple[int, ...]] | None = field(default=None, repr=False, compare=False)
    """The `file_stamp` of each hashed file, by path. None for cache entries, which never change."""
    prepare: FetchedModel | None = None
    """The member's preprocessing model."""
    modules: tuple[str, ...] = ()
    """The Python files beside a local model that the digest covers."""
    trained_with: tuple[str, ...] = ()
    """The versions that the file records, once the supervisor has read them."""

    @property
    def is_cached(self) -> bool:
        """Whether the file is a download or a snapshot, and not the user's own."""
        return self.stamps is None

    def without_lease(self) -> FetchedModel:
        """Return a copy for another process, while this process keeps the lease."""
        return replace(self, lease=None, prepare=self.prepare and self.prepare.without_lease())

    def release(self) -> None:
        """Close the lease in a forked process. The parent still holds it."""
        for model in (self, self.prepare):
            if model is not None and model.lease is not None:
                model.lease.close()


_verified: dict[Path, FetchedModel] = {}
"""The models that this process has passed to `verified_path`."""


def fetch_member(member: Member, cache: Path) -> FetchedModel:
    """Fetch all files of a member; see `fetch`."""
    model = fetch(member.model, cache)
    return model if member.prepare is None else replace(model, prepare=fetch(member.prepare, cache))


def fetch(
    source: ModelSource, cache: Path, progress: Progress | None = None, *, max_bytes: int = MAX_MODEL_BYTES
) -> FetchedModel:
    """Make a model file available locally, and verify its digest.

    A remote file without a pinned digest is downloaded every time, because only its content shows whether it changed.

    Args:
        source: The file's location. ``file://./`` is relative to the working directory.
        cache: The cache folder. It is created if needed, and processes can share it.
        progress: Called after each block.
        max_bytes: Larger files are rejected.

    Raises:
        ModelUnavailableError: The file is missing, forbidden, truncated or too large, or the disk is full.
        ModelNotCachedError: Any of these, for a pinned remote file.
        DigestMismatchError: The digest differs from the pinned one.
    """
    uri = urllib.parse.urlsplit(source.uri)
    if uri.scheme == "file":
        return _take_snapshot(source, _hash_local(source, _local_path(uri), progress, max_bytes))
    if source.sha256 is None:
        return _download_to_cache(source, cache, progress, max_bytes)
    entry = _entry_path(cache, source.sha256)
    with _lock_entry(entry):
        if (found := _open_verified(entry, source.sha256, source.modules or ())) is not None:
            return found
        try:
            return _download_to_cache(source, cache, progress, max_bytes)
        except ModelUnavailableError as error:
            raise ModelNotCachedError(str(error)) from error


def _take_snapshot(source: ModelSource, model: FetchedModel) -> FetchedModel:
    """Return a private copy of a local model, if `SNAPSHOTS_VARIABLE` is set. Its folder works like the cache."""
    folder = os.environ.get(SNAPSHOTS_VARIABLE)
    if not folder or model.path.suffix == ".py":  # a script may open the files beside it
        return model
    pinned = source.model_copy(update={"uri": model.path.as_uri(), "sha256": model.sha256})
    existing = _open_verified(_entry_path(Path(folder), model.sha256), model.sha256, model.modules)
    try:
        return existing or _download_to_cache(pinned, Path(folder), None, MAX_MODEL_BYTES)
    except ModelUnavailableError as error:
        logger.warning("cannot copy to TMPDIR, so do not overwrite this file while it is served: %s", error)
        return model


def with_lease(model: FetchedModel) -> FetchedModel:
    """Return a model that another process has fetched, with a lease of this process on its cached files."""
    lease = _acquire_lease(model.path) if model.stamps is None else None
    return replace(model, lease=lease, prepare=model.prepare and with_lease(model.prepare))


def verified_path(model: FetchedModel) -> Path:
    """Return the path of a fetched model, for parsing immediately.

    A local file may have been overwritten since the fetch, so it is hashed again if its metadata changed.

    Raises:
        ModelUnavailableError: The file is gone.
        DigestMismatchError: Its content changed.
    """
    _verified[model.path] = model.without_lease()
    try:
        if _is_unchanged(model):
            return model.path
        digest = _hash_files(list_model_files(model.path, model.modules))
    except OSError as error:
        raise ModelUnavailableError(f"model {model.path}: {error.strerror}; it existed at startup") from error
    if digest != model.sha256:
        raise DigestMismatchError(
            f"model {model.path}: its sha256 is {digest}, it was {model.sha256} at the start; "
            "the file was overwritten: restore it, or restart the server"
        )
    return model.path


def get_model_digest(path: Path) -> str:
    """Return the digest of a model's files. They are hashed only if `verified_path` does not vouch for them.

    Raises:
        OSError: A file cannot be read.
    """
    model = _verified.get(path)
    if model is not None and _is_unchanged(model):
        return model.sha256
    return _hash_files(list_model_files(path))


def _is_unchanged(model: FetchedModel) -> bool:
    if model.stamps is None:
        return True
    files = list_model_files(model.path, model.modules)
    return {str(file): file_stamp(file.stat()) for file in files} == model.stamps


def _hash_files(paths: list[Path]) -> str:
    hasher = hashlib.sha256()
    for path in paths:
        with path.open("rb") as file:
            while block := file.read(_BLOCK):
                hasher.update(block)
    return hasher.hexdigest()


def verified_prepare_path(model: FetchedModel) -> Path | None:
    """Return `verified_path` of the member's preprocessing model, if it has one."""
    return None if model.prepare is None else verified_path(model.prepare)


def is_available_locally(source: ModelSource, cache: Path) -> bool:
    """Return whether the file is local or cached, without reading it."""
    pinned = source.sha256
    return source.uri.startswith("file://") or (pinned is not None and _entry_path(cache, pinned).is_file())


def _hash_local(source: ModelSource, path: Path, progress: Progress | None, max_bytes: int) -> FetchedModel:
    hasher = _Hasher(source.uri, progress, max_bytes)
    stamps: dict[str, tuple[int, ...]] = {}

    def read(path: Path) -> None:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise ModelUnavailableError(f"model {source.uri}: {path} is not a regular file")
            hasher.copy(file, None, status.st_size)
            stamps[str(path)] = file_stamp(status)

    try:
        read(path)
        for name in _list_external_data(source, path, hasher):
            read(path.parent / name)
    except OSError as error:
        hint = "check the path in the manifest"
        if error.filename not in (None, str(path)):
            hint = "the model stores external weights in this file; put it in the model's folder"
            if source.modules:
                hint = "`modules` lists this file; put it in the model's folder"
        raise ModelUnavailableError(
            f"model {source.uri}: {error.strerror}: {error.filename or path}; {hint}"
        ) from error
    _check_digest(source, hasher)
    return FetchedModel(path, hasher.digest, hasher.size, stamps=stamps, modules=source.modules or ())


def _list_external_data(source: ModelSource, path: Path, hasher: _Hasher) -> tuple[str, ...]:
    """Return the names of the external data files or the modules of a model that has just been hashed."""
    hasher.first = hasher.digest
    if not format_info(source.format).has_external_data:
        return source.modules or ()
    try:
        return external_data_files(path)
    except ModelInvalidError as error:
        raise ModelInvalidError(f"model {redact_uri(source.uri)}: {error}") from error


def _local_path(uri: urllib.parse.SplitResult) -> Path:
    # file:///absolute, file://localhost/absolute, file://./relative
    host = "" if uri.netloc == "localhost" else uri.netloc
    if host not in ("", ".", ".."):
        raise ModelUnavailableError(f"model {uri.geturl()}: expected file:///absolute/path or file://./relative/path")
    return Path(urllib.parse.unquote(host + uri.path)).absolute()


def _download_to_cache(
    source: ModelSource, cache: Path, progress: Progress | None, max_bytes: int, download: _Download | None = None
) -> FetchedModel:
    """Download a model into the cache, by default from its URI. Its name is known only after the last byte."""
    hasher = _Hasher(redact_uri(source.uri), progress, max_bytes)
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=cache, prefix=_PARTIAL_PREFIX, delete=False) as partial:
            path = Path(partial.name)
            external = _external_data_path(path)
            try:
                fcntl.flock(partial, fcntl.LOCK_SH)
                _save(download or _prepare_download(source.uri, cache, progress), partial, hasher)
                for name in _list_external_data(source, path, hasher):
                    (external / name).parent.mkdir(parents=True, exist_ok=True)
                    with (external / name).open("wb") as file:
                        uri = sibling_uri(source.uri, posixpath.normpath(name))  # a store does not resolve ./NAME
                        _save(_prepare_download(uri, cache, progress), file, hasher)
                _check_digest(source, hasher)
                entry = _entry_path(cache, hasher.digest)
                entry.parent.mkdir(parents=True, exist_ok=True)
                lease_file = _acquire_lease(path)
                if external.is_dir():  # first, because an entry counts as complete once it has its name
                    shutil.rmtree(_external_data_path(entry), ignore_errors=True)
                    external.rename(_external_data_path(entry))
                path.rename(entry)
            except BaseException:
                path.unlink(missing_ok=True)
                shutil.rmtree(external, ignore_errors=True)
                raise
    except OSError as error:
        raise ModelUnavailableError(
            f"model {hasher.where}: {describe_io_error(error)}; {io_error_hint(error)}"
        ) from error
    return FetchedModel(entry, hasher.digest, hasher.size, lease_file)


def open_artifact(uri: str, cache: Path, progress: Progress | None = None) -> Artifact:
    """Return an OCI artifact whose archives are cached, leased and evicted as models are."""

    def open_archive(digest: str, download: _Download) -> IO[bytes]:
        archive = _open_verified(_entry_path(cache, digest), digest, ())
        if archive is None:
            source = ModelSource(uri=uri, format=FILE_FORMAT, sha256=digest)
            archive = _download_to_cache(source, cache, progress, MAX_MODEL_BYTES, download)
        assert archive.lease is not None
        archive.lease.seek(0)
        return archive.lease

    return Artifact(uri, open_archive)


def _prepare_download(uri: str, cache: Path, progress: Progress | None) -> _Download:
    if uri.startswith("oci://"):
        return open_artifact(uri, cache, progress).read_file

    def copy(consume: FileConsumer) -> None:
        with _local_path(urllib.parse.urlsplit(uri)).open("rb") as file:
            consume(file, None)

    def download(consume: FileConsumer) -> None:
        with open_remote(uri) as (remote, total):
            consume(remote, total)

    return copy if uri.startswith("file://") else download


def _save(download: _Download, target: IO[bytes], hasher: _Hasher) -> None:
    download(lambda remote, total: hasher.copy(remote, target, total))
    target.flush()
    os.fsync(target.fileno())


def sibling_uri(uri: str, name: str, levels: int = 1) -> str:
    """Return the URI of a file in the same folder, or with `levels=2` in its parent, with the same credentials."""
    parts = urllib.parse.urlsplit(uri)
    escaped = urllib.parse.quote(name) if parts.scheme in ("http", "https", "file") else name
    path = f"{parts.path.rsplit('/', levels)[0]}/{escaped}"
    return urllib.parse.urlunsplit((parts.scheme, parts.netloc, path, parts.query, parts.fragment))


class _Hasher:
    """Computes the digest and total size of a model's files, in sequence."""

    def __init__(self, where: str, progress: Progress | None, max_bytes: int) -> None:
        self.where = where
        self.size = 0
        self.first = ""
        """The digest of the main file alone."""
        self._progress = progress
        self._max_bytes = max_bytes
        self._hasher = hashlib.sha256()
        self._deadline = time.monotonic() + FETCH_SECONDS

    @property
    def digest(self) -> str:
        """The SHA-256 digest of everything read so far."""
        return self._hasher.hexdigest()

    def copy(self, source: Readable, target: IO[bytes] | None, total: int | None) -> None:
        """Hash a file, and write it to `target` if there is one. `total` is its expected size in bytes."""
        before = self.size
        if total is not None and before + total > self._max_bytes:
            raise self._error(f"{before + total} bytes, at most {self._max_bytes} are accepted")
        while block := source.read(_BLOCK):
            self._hasher.update(block)
            self.size += len(block)
            if self.size > self._max_bytes:
                raise self._error(f"more than the {self._max_bytes} bytes that are accepted")
            if time.monotonic() > self._deadline:
                raise self._error(f"{self.size} bytes after {FETCH_SECONDS / 3600:.0f} hours; the download timed out")
            if target is not None:
                target.write(block)
            if self._progress is not None:
                self._progress(self.size, None if total is None else before + total)
        if total is not None and self.size != before + total:
            raise self._error(f"the download was truncated at {self.size - before} of {total} bytes; try again")

    def _error(self, message: str) -> ModelUnavailableError:
        return ModelUnavailableError(f"model {self.where}: {message}")


def _check_digest(source: ModelSource, hasher: _Hasher) -> None:
    if source.sha256 in (None, hasher.digest):
        return
    if source.sha256 == hasher.first:
        covered = "the pickle, not its `modules`" if source.modules else "the graph, not its external weights"
        raise DigestMismatchError(
            f"model {redact_uri(source.uri)}: the manifest's digest covers only {covered}; use sha256: {hasher.digest}"
        )
    raise DigestMismatchError(
        f"model {redact_uri(source.uri)}: its sha256 is {hasher.digest}, the manifest pins {source.sha256}; "
        "the file was changed or damaged, or the `sha256` in the manifest belongs to another file"
    )


def _entry_path(cache: Path, digest: str) -> Path:
    return cache / "sha256" / digest[:2] / digest[2:]


def _open_verified(entry: Path, digest: str, modules: tuple[str, ...]) -> FetchedModel | None:
    """Return the cache entry if it exists and matches its digest, or None if it must be downloaded."""
    file = _acquire_lease(entry)
    if file is None:
        return None
    hasher = _Hasher(str(entry), None, MAX_MODEL_BYTES)
    try:
        hasher.copy(file, None, None)
        external = _external_data_path(entry)
        weights = external_data_files(entry) if external.is_dir() else ()
        for name in (*weights, *modules):
            with (external / name).open("rb") as other:
                hasher.copy(other, None, None)
        is_intact = hasher.digest == digest
    except (OSError, ModelInvalidError):
        is_intact = False
    if not is_intact:
        file.close()
        return None
    with contextlib.suppress(OSError):  # fails if another user owns the cache
        os.utime(entry)
    return FetchedModel(entry, digest, hasher.size, file)


@contextlib.contextmanager
def _lock_entry(entry: Path) -> Iterator[None]:
    """Lock an entry, so that one process downloads it while the others wait. The kernel unlocks it on a crash."""
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        lock = (entry.parent / f"{entry.name}{_LOCK_SUFFIX}").open("ab")
    except OSError as error:
        raise ModelUnavailableError(
            f"model cache: {error.strerror}: {error.filename}; use a writable folder"
        ) from error
    with lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _acquire_lease(path: Path) -> BufferedReader | None:
    """Open a cached file with a shared lock that prevents eviction. Return None if it is missing or being evicted."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return None
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if os.fstat(file.fileno()).st_nlink:  # otherwise it was evicted between open and flock
            return file
    file.close()
    return None


def trim_cache(cache: Path, max_bytes: int) -> int:
    """Evict the least recently used files until the cache fits `max_bytes` or all remaining files are in use.

    Returns:
        The remaining size in bytes.
    """
    if not cache.is_dir():
        return 0
    with (cache / f"trim{_LOCK_SUFFIX}").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # concurrent trims would evict too much
        entries = sorted(_list_entries(cache))
        total = sum(size for _, _, size in entries)
        for _, path, size in entries:
            if total <= max_bytes:
                break
            if try_evict(path):
                total -= size
                logger.info("evicted a model", extra={"path": str(path), "bytes": size})
    if total > max_bytes:
        logger.warning("the models in use exceed the cache", extra={"bytes": total, "limit": max_bytes})
    return total


def _list_entries(cache: Path) -> Iterator[tuple[float, Path, int]]:
    """Yield the time of last use, the path and the size in bytes of each entry."""
    patterns = "sha256/??/*", f"{ARTIFACT_FOLDER}/sha256/??/*", f"{_PARTIAL_PREFIX}*"
    for path in [path for pattern in patterns for path in cache.glob(pattern)]:
        if path.suffix in (_LOCK_SUFFIX, EXTERNAL_DATA_SUFFIX):
            continue
        try:
            status = path.stat()
            external = sum(file.stat().st_size for file in _external_data_path(path).rglob("*") if file.is_file())
        except FileNotFoundError:
            continue
        yield status.st_mtime, path, status.st_size + external


def _external_data_path(path: Path) -> Path:
    """Return the folder of an entry's external data files."""
    return path.with_name(path.name + EXTERNAL_DATA_SUFFIX)


def try_evict(path: Path) -> bool:
    """Delete a cache entry unless a process has a lease on it; return whether it was deleted."""
    try:
        with path.open("rb+") as file:  # NFS grants exclusive locks only on files opened for writing
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(file.fileno()), path.stat()):  # the file was replaced
                return False
            path.unlink()
            shutil.rmtree(_external_data_path(path), ignore_errors=True)
    except OSError:
        return False
    return True
