"""Checks the destination of the prediction log, and moves a pod's log files to their object store."""

from __future__ import annotations

import logging
import os
import signal
from importlib.util import find_spec
from io import BytesIO
from pathlib import Path
from urllib.parse import unquote

import fsspec

from ensemble_runtime.errors import EnsembleError, ManifestError
from ensemble_runtime.util.filesystems import publish, resolve_filesystem, storage_errors
from ensemble_runtime.util.installation import suggest_extras

_POLL_SECONDS, _MAX_BACKOFF_SECONDS = 1.0, 60.0
_STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}

logger = logging.getLogger(__name__)


def to_location(uri: str) -> str:
    """Return the path of a file:// URI, and any other URI unchanged."""
    return unquote(uri.removeprefix("file://").removeprefix("localhost")) if uri.startswith("file://") else uri


def check_destination(uri: str) -> None:
    """Check the packages that the log needs, and create a local directory. This starts no thread, so a fork is safe.

    Raises:
        ManifestError: The prediction log cannot be written.
    """
    field, scheme, location = "serving.predictionLog.uri", uri.partition("://")[0], to_location(uri)
    if find_spec("pyarrow") is None:
        raise ManifestError(f"serving.predictionLog: Parquet requires pyarrow; {suggest_extras('data')}")
    if scheme == "pvc":
        raise ManifestError(f"{field}: pvc:// needs a cluster; use file://./NAME")
    try:
        fsspec.get_filesystem_class(scheme)
        if scheme == "file":
            Path(location).mkdir(parents=True, exist_ok=True)
    except ImportError as error:
        raise ManifestError(f"{field}: {scheme}:// needs an additional package: {error}") from error
    except OSError as error:
        raise ManifestError(f"{field}: {location}: {error.strerror}; use a writable directory") from error
    if scheme == "file" and not os.access(location, os.W_OK | os.X_OK):
        raise ManifestError(f"{field}: {location}: user {os.getuid()} cannot write it; use a writable directory")


def upload_until_stopped(spool: Path, uri: str) -> None:
    """Move the Parquet files of a directory to an object store, with retries, and a last time after SIGTERM."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)  # before the client starts threads, which inherit the mask
    check_destination(uri)
    delay, is_stopping = _POLL_SECONDS, False
    while not is_stopping:
        is_stopping = signal.sigtimedwait(_STOP_SIGNALS, delay) is not None
        try:
            with storage_errors(uri):
                filesystem, prefix = resolve_filesystem(uri)
                for path in sorted(spool.glob("*.parquet")):
                    # The server's container can write the spool, and a link could point to our credentials.
                    if path.is_file() and not path.is_symlink():
                        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
                            publish(filesystem, BytesIO(file.read()), f"{prefix.rstrip('/')}/{path.name}")
                        path.unlink()
            delay = _POLL_SECONDS
        except EnsembleError as error:
            delay = min(2 * delay, _MAX_BACKOFF_SECONDS)
            logger.warning("cannot upload the prediction log: %s", error)
