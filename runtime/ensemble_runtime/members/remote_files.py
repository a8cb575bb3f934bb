"""Opens model files on other machines: over HTTP, and in object stores by fsspec."""

from __future__ import annotations

import contextlib
import errno
import urllib.error
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from ensemble_runtime.members import http_files
from ensemble_runtime.members.http_files import _PRIVATE_REPOSITORY, _open_http, redact_uri

_EXTRAS = {"s3": "s3", "gs": "gcs", "gcs": "gcs", "hf": "hf"}

_MODEL_SUFFIXES = (".onnx", ".pt2", ".pt")


class Readable(Protocol):
    """What is read from its beginning to its end."""

    def read(self, most: int, /) -> bytes:
        """The next bytes; none at the end."""


@contextlib.contextmanager
def open_remote(uri: str) -> Iterator[tuple[Readable, int | None]]:
    """A remote file with its size, where the server tells it."""
    scheme = uri.partition("://")[0]
    if scheme in ("http", "https"):
        with _open_http(uri) as file:
            yield file, file.size
    else:
        with _open_object(uri, scheme) as (stored, size):
            yield stored, size


@contextlib.contextmanager
def _open_object(uri: str, scheme: str) -> Iterator[tuple[Readable, int | None]]:
    try:
        with _open_with_credentials(uri, scheme) as remote:
            yield remote, getattr(remote, "size", None)
    except (ModelUnavailableError, DigestMismatchError, OSError):
        raise
    except Exception as error:  # each implementation raises the errors of its own client library
        raise ModelUnavailableError(f"model {redact_uri(uri)}: {type(error).__name__}: {error}") from error


def _open_with_credentials(uri: str, scheme: str) -> Any:
    """A file in a store, opened with the environment's credentials; where there are none, as anybody may."""
    try:
        return _open_fsspec(uri, scheme)
    except Exception as error:
        if type(error).__name__ != "NoCredentialsError":  # botocore's, which only s3:// needs
            raise
    try:
        return _open_fsspec(uri, scheme, anon=True)
    except PermissionError as error:
        raise ModelUnavailableError(
            f"model {redact_uri(uri)}: it is not public, and there are no credentials; set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        ) from error


def _open_fsspec(uri: str, scheme: str, **options: bool) -> Any:
    import fsspec

    try:
        filesystem, path = fsspec.core.url_to_fs(uri, **options)
    except ImportError as error:
        extra = _EXTRAS.get(scheme)
        advice = f"pip install 'ensemblectl[{extra}]'" if extra else str(error)
        raise ModelUnavailableError(
            f"model {redact_uri(uri)}: reading {scheme}:// needs a further package: {advice}"
        ) from error
    except ValueError as error:
        raise ModelUnavailableError(
            f"model {redact_uri(uri)}: {scheme}:// is not known; expected file://, http://, https://, s3://, gs:// or hf://"
        ) from error
    try:
        file = filesystem.open(path, "rb")
    except (FileNotFoundError, IsADirectoryError):
        if filesystem.isdir(path):
            raise _folder_error(uri, path, filesystem.find(path)) from None
        raise
    if not getattr(file, "size", None) and filesystem.isdir(path):  # Hugging Face's opens a folder as an empty file
        raise _folder_error(uri, path, filesystem.find(path))
    return file


def _folder_error(uri: str, folder: str, files: Iterable[str]) -> ModelUnavailableError:
    """What to write in place of the address of a folder, or of a whole repository."""
    names = [file.removeprefix(folder).lstrip("/") for file in files]
    models = [name for name in names if name.endswith(_MODEL_SUFFIXES)]
    if models:
        told = f"a folder; add a file of it: {', '.join(models[:5])}"
    elif any(name.endswith((".safetensors", ".bin")) for name in names):
        told = "weights without a graph; `ensemblectl export` makes a model of them"
    else:
        told = f"a folder without a model; expected files named {', '.join(_MODEL_SUFFIXES)}"
    return ModelUnavailableError(f"model {redact_uri(uri)}: {told}")


def describe_io_error(error: OSError) -> str:
    """The message of an I/O error, without the address, which may hold credentials."""
    if isinstance(error, urllib.error.URLError):
        return " ".join(str(error.reason).split())
    if isinstance(error, TimeoutError):
        return f"timed out, nothing came for {http_files.READ_TIMEOUT_SECONDS:g} s"
    if _is_private_repository(error):
        return _PRIVATE_REPOSITORY
    status = getattr(getattr(error, "response", None), "status_code", None)  # of huggingface_hub's errors
    if status is not None:
        return f"the store answers {status}"
    return error.strerror or _STORE_ERRORS.get(type(error)) or type(error).__name__


def io_error_hint(error: OSError) -> str:
    """What to do about an I/O error."""
    if error.errno == errno.ENOSPC:
        return "make room in the cache"
    if isinstance(error, PermissionError) and error.errno is None:  # what the disk refuses has a number
        return "check the credentials, and what they may read"
    if _is_private_repository(error):
        return "check the address, and set HF_TOKEN to a token that may read it"
    return "check the address, the network and the cache folder"


def _is_private_repository(error: OSError) -> bool:
    """Whether Hugging Face says that there is no such repository, or that not everybody may see it."""
    return any(type(e).__name__ in ("RepositoryNotFoundError", "GatedRepoError") for e in (error, error.__cause__))


_STORE_ERRORS: dict[type, str] = {
    PermissionError: "the store refuses it",
    FileNotFoundError: "the store has no such file",
}
"""What stores' own errors mean, which have no number."""
