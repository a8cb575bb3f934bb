"""Reads and writes files on disks and in object stores.

Each store's library has its own exceptions, and few say what to do. This module resolves a path or a URI to an fsspec
file system, writes files atomically, and turns a failure into one error with a remedy.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import re
import shutil
import traceback
import urllib.parse
import uuid
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import IO, Any

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.installation import suggest_extras
from ensemble_runtime.util.logs import redact_passwords

BUCKET_SCHEMES = ("s3", "gs", "gcs", "az", "abfs", "abfss")
STORE_EXTRAS = {"s3": "s3", "gs": "gcs", "gcs": "gcs", "hf": "hf", "az": "azure", "abfs": "azure", "abfss": "azure"}
_SPACE = "free some space, or use another disk"
_OPEN_FILES = "raise the limit of open files, for example with `ulimit -n`"
_NETWORK = "check the endpoint, the network and the proxy settings, and try again"
_DAMAGED = "the file is damaged or has another format, so write or copy it again"
_BY_ERRNO = {
    errno.ENOSPC: _SPACE,
    errno.EDQUOT: _SPACE,
    errno.EFBIG: "raise the limit of a file's size, or use another file system",
    errno.EROFS: "use a writable location",
    errno.EMFILE: _OPEN_FILES,
    errno.ENFILE: _OPEN_FILES,
    errno.EIO: "check the disk or the store, and try again",
    errno.ENETUNREACH: _NETWORK,
    errno.EHOSTUNREACH: _NETWORK,
}
# The classes are named, because the client libraries of the stores are optional.
_CLASSES_BY_REMEDY = {
    "check the location": {
        "FileNotFoundError",
        "FileExistsError",
        "IsADirectoryError",
        "NotADirectoryError",
        "ResourceNotFoundError",
        "ParamValidationError",
    },
    "check the permissions": {"PermissionError"},
    "set valid credentials for the store": {
        "NoCredentialsError",
        "PartialCredentialsError",
        "ClientAuthenticationError",
        "GoogleAuthError",
    },
    _NETWORK: {
        "ConnectionError",
        "TimeoutError",
        "gaierror",
        "SSLError",
        "ClientConnectionError",
        "HTTPClientError",
        "ServiceRequestError",
        "ServiceResponseError",
    },
    _DAMAGED: {
        "EOFError",
        "BadZipFile",
        "BadGzipFile",
        "LZMAError",
        "UnicodeDecodeError",
        "JSONDecodeError",
        "ArrowInvalid",
    },
    "give the process more memory": {"MemoryError"},
}
_PROGRAMMING_ERRORS = (AssertionError, AttributeError, LookupError, NameError, TypeError)
_OWN_PACKAGES = ("ensemble_runtime", "ensemble_operator", "ensemblectl")
_MAX_CAUSES = 8


class StorageError(EnsembleError):
    """A disk or an object store cannot be read or written."""

    exit_code = 74


def file_stamp(status: os.stat_result) -> tuple[int, ...]:
    """Return metadata that changes whenever a file is written or replaced."""
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def natural_key(path: Path | str) -> list[tuple[int, str]]:
    """Return a sort key that puts 2 before 10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", str(path)) if part]


def is_bucket_uri(text: str) -> bool:
    """Return whether a text is a URI of S3, Google Cloud Storage or Azure Blob Storage."""
    return text.startswith(tuple(f"{scheme}://" for scheme in BUCKET_SCHEMES))


def redact_uri(uri: str) -> str:
    """Remove the user, password, query and fragment, which may hold secrets and must not be logged."""
    parts = urllib.parse.urlsplit(uri)
    user, _, host = parts.netloc.rpartition("@")
    is_container = parts.scheme in ("abfs", "abfss") and ":" not in user  # abfs://CONTAINER@ACCOUNT...
    return urllib.parse.urlunsplit((parts.scheme, parts.netloc if is_container else host, parts.path, "", ""))


def resolve_filesystem(uri: str, expected: str = "a path", **options: bool) -> tuple[Any, str]:
    """Return the file system of a URI or a local path, and the path in it. `expected` names the other valid forms.

    Raises:
        StorageError: The scheme is unknown, or its package or its settings are missing.
    """
    import fsspec

    scheme, is_uri, _ = uri.partition("://")
    if not is_uri:
        return fsspec.filesystem("file"), os.path.abspath(uri)  # noqa: PTH100  # links keep their names
    # Unlike the other clients, gcsfs ignores the proxy variables by default.
    needs_proxy = scheme in ("gs", "gcs") and any(name.lower().endswith("_proxy") for name in os.environ)
    session = {"session_kwargs": {"trust_env": True}} if needs_proxy else {}
    try:
        filesystem, path = fsspec.core.url_to_fs(uri, **options, **session)
    except ImportError as error:
        hint = suggest_extras(STORE_EXTRAS[scheme]) if scheme in STORE_EXTRAS else str(error)
        raise StorageError(f"{redact_uri(uri)}: reading {scheme}:// needs an additional package: {hint}") from error
    except ValueError as error:
        if STORE_EXTRAS.get(scheme) == "azure":  # its message may quote the connection string
            raise StorageError(
                f"{redact_uri(uri)}: the Azure settings are missing or invalid; set "
                "AZURE_STORAGE_CONNECTION_STRING, or AZURE_STORAGE_ACCOUNT_NAME and its credentials"
            ) from None
        raise StorageError(
            f"{redact_uri(uri)}: {scheme}:// is not supported; expected {expected}, s3://, gs://, az:// or hf://"
        ) from error
    return filesystem, path


@contextlib.contextmanager
def storage_errors(where: str) -> Iterator[None]:
    """Report any failure as a `StorageError`, with the remedy for its cause if that is known.

    Each file system raises the errors of its own client library. A bug is converted too, because the writers of the
    prediction log must outlive it.
    """
    try:
        yield
    except EnsembleError:
        raise
    except Exception as error:
        cause = getattr(error, "strerror", None) or type(error).__name__ + ": " + str(error).strip().partition("\n")[0]
        name = redact_uri(where) if "://" in where else where
        message = f"{name}: {redact_passwords(cause)}"
        remedy = suggest_remedy(error)
        raise StorageError(f"{message}; {remedy}" if remedy else message) from error


def publish(filesystem: Any, content: IO[bytes], path: str) -> None:
    """Copy a file or a buffer to `path`. Readers see the old file or the whole new one, even after a crash."""
    content.flush()
    content.seek(0)
    if "file" not in filesystem.protocol:  # an object appears when its upload completes
        if isinstance(content, io.BytesIO):
            filesystem.pipe_file(path, content.getvalue())
        else:
            filesystem.put_file(f"/proc/self/fd/{content.fileno()}", path)
        return
    target = Path(path)
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = target.with_name(f".{target.name}.{uuid.uuid4().hex}.tmp")
    try:
        with partial.open("xb") as file:
            shutil.copyfileobj(content, file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def can_write(path: Path) -> bool:
    """Create the folder of a file, and return whether the file can be written."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
    return os.access(path if path.exists() else path.parent, os.W_OK)


def suggest_remedy(error: BaseException) -> str | None:
    """Return what the user can do about a caught exception, or None if its cause is unknown."""
    # A client library may wrap the real cause in a general error, as s3fs does with EIO.
    for cause in reversed(list(_list_causes(error))):
        remedy = _look_up_remedy(cause)
        if remedy is not None:
            return remedy

    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    if isinstance(error, OSError):
        # Arrow reports a corrupt page as an OSError without a number.
        return _DAMAGED if package == "pyarrow" and error.errno is None else None
    if package in _OWN_PACKAGES or isinstance(error, _PROGRAMMING_ERRORS):
        return f"report this message as a bug (raised in {PurePath(frame.f_code.co_filename).name}, line {line})"
    return None


def _list_causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(_MAX_CAUSES):
        if error is None:
            return
        yield error
        error = error.__cause__


def _look_up_remedy(error: BaseException) -> str | None:
    if isinstance(error, OSError) and error.errno in _BY_ERRNO:
        return _BY_ERRNO[error.errno]
    if type(error).__module__ == "zlib":
        return _DAMAGED
    names = {base.__name__ for base in type(error).__mro__}
    return next((remedy for remedy, classes in _CLASSES_BY_REMEDY.items() if names & classes), None)
