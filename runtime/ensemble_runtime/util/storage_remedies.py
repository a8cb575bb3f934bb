"""Chooses the remedy for an exception that was raised while a file was read or written. Pure."""

from __future__ import annotations

import errno
import traceback
from collections.abc import Iterator
from pathlib import PurePath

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
