"""Reads files over HTTP: waits where a server asks for it, and goes on where a connection broke."""

from __future__ import annotations

import base64
import contextlib
import errno
import http.client
import logging
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterable, Iterator
from email.message import Message
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import IO, Any, Protocol

from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError

READ_TIMEOUT_SECONDS = 60.0
"""A server that sends nothing for so long has failed."""
BACKOFF_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""Seconds before each further try, where the server does not say how many; they begin anew with every byte."""
MAX_RETRY_AFTER_SECONDS = 300.0
"""A server that asks for more patience is not waited for."""

_PRIVATE_REPOSITORY = "the repository is private, or there is none of this name"
"""Hugging Face does not say which, to those who may not see it."""

_PRIVATE_ERROR_CODES = frozenset({"RepoNotFound", "GatedRepo"})
_RETRY_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
"""Statuses that may be gone a moment later."""
_PORTS = {"http": 80, "https": 443}
_BLOCK = 2**20

logger = logging.getLogger(__name__)


def redact_uri(uri: str) -> str:
    """The address without user, password, query and fragment: those carry secrets and must not reach a log."""
    parts = urllib.parse.urlsplit(uri)
    return urllib.parse.urlunsplit((parts.scheme, parts.netloc.rpartition("@")[2], parts.path, "", ""))


class HttpFile:
    """A file that is read once, from its beginning to its end, over as many connections as that takes."""

    def __init__(self, uri: str) -> None:
        """Ask for it.

        Raises:
            ModelUnavailableError: the server refuses, or has no file there.
            OSError: there is no server, or it does not answer.
        """
        self._where = redact_uri(uri)
        self._uri = uri
        self._at = 0
        self._tries = 0
        self._validator: str | None = None
        """What tells this version of the file from others; without it a broken connection is the end."""
        self._response: http.client.HTTPResponse | None = self._ask()
        length = self._response.headers.get("Content-Length")
        self.size = int(length) if length and length.isdigit() else None
        """Bytes, where the server tells them."""
        self._validator = _validator(self._response.headers)

    def read(self, most: int) -> bytes:
        """The next bytes; none at the end, or where the file is cut short for good.

        Raises:
            ModelUnavailableError: the file was changed meanwhile, or the server refuses the rest.
            OSError: the connection broke, and so did all further ones.
        """
        while True:
            try:
                response = self._response = self._response or self._rest()
                block = response.read(most)
            except (OSError, http.client.HTTPException):
                if not self._may_go_on():
                    raise
            else:
                if block or self.size is None or self._at >= self.size or not self._may_go_on():
                    self._at += len(block)
                    self._tries = 0
                    return block
            self.close()
            self._response = None
            self._pause(f"the connection broke after {self._at} bytes", None)

    def close(self) -> None:
        """Close the connection."""
        if self._response is not None:
            self._response.close()

    def _may_go_on(self) -> bool:
        return self._validator is not None and self._tries < len(BACKOFF_SECONDS)

    def _rest(self) -> http.client.HTTPResponse:
        """The answer from where the last one broke off."""
        response = self._ask()
        if response.status == HTTPStatus.PARTIAL_CONTENT:
            sent = response.headers.get("Content-Range", "")
            if sent.lower().startswith(f"bytes {self._at}-"):
                return response
            response.close()
            raise ModelUnavailableError(f"model {self._where}: asked from byte {self._at} on, it sends '{sent}'")
        if _validator(response.headers) != self._validator:
            response.close()
            raise ModelUnavailableError(f"model {self._where}: it was changed while it was fetched; try again")
        left = self._at  # the server knows no ranges, and sends all again
        while left and (block := response.read(min(left, _BLOCK))):
            left -= len(block)
        return response

    def _ask(self) -> http.client.HTTPResponse:
        """The server's answer, asked for again where it may be better a moment later."""
        while True:
            try:
                response: http.client.HTTPResponse = _opener().open(self._request(), timeout=READ_TIMEOUT_SECONDS)
            except urllib.error.HTTPError as error:
                with error:
                    if error.code not in _RETRY_STATUSES or self._tries >= len(BACKOFF_SECONDS):
                        raise self._refusal(error.code, error.reason, error.headers) from error
                    self._pause(f"the server answers {error.code}", error.headers.get("Retry-After"))
            except (ConnectionError, urllib.error.URLError) as error:
                if not _broken(error) or self._tries >= len(BACKOFF_SECONDS):
                    raise
                self._pause("the connection broke before there was an answer", None)
            else:
                if response.status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
                    return response
                response.close()
                raise self._refusal(response.status, f"{response.reason}: there is no file", response.headers)

    def _request(self) -> urllib.request.Request:
        parts = urllib.parse.urlsplit(self._uri)
        credentials, _, host = parts.netloc.rpartition("@")
        address = urllib.parse.urlunsplit((parts.scheme, host, parts.path, parts.query, ""))
        request = urllib.request.Request(address)  # noqa: S310 - the caller lets through http and https alone
        if credentials:
            token = base64.b64encode(urllib.parse.unquote(credentials).encode()).decode()
            # Unredirected: a redirect to another host must not carry the password along.
            request.add_unredirected_header("Authorization", f"Basic {token}")
        if self._at and self._validator is not None:
            request.add_header("Range", f"bytes={self._at}-")
            request.add_header("If-Range", self._validator)
        return request

    def _pause(self, why: str, asked: str | None) -> None:
        seconds = _seconds(asked)
        if seconds is None:
            seconds = BACKOFF_SECONDS[self._tries]
        if seconds > MAX_RETRY_AFTER_SECONDS:
            raise ModelUnavailableError(f"model {self._where}: {why} and asks to come back in {seconds:.0f} s")
        self._tries += 1
        logger.warning("model %s: %s; trying again in %g s", self._where, why, seconds)
        time.sleep(seconds)

    def _refusal(self, status: int, reason: object, headers: Message) -> ModelUnavailableError:
        text = f"model {self._where}: the server answers {status} {' '.join(str(reason).split())}"
        if headers.get("X-Error-Code") in _PRIVATE_ERROR_CODES:
            text += f"; {_PRIVATE_REPOSITORY}; use hf:// with a token in HF_TOKEN"
        return ModelUnavailableError(text)


def _broken(error: OSError) -> bool:
    """Whether there was a connection; where none is accepted, the address is more likely wrong."""
    reason = getattr(error, "reason", error)
    return isinstance(reason, ConnectionError) and not isinstance(reason, ConnectionRefusedError)


def _validator(headers: Message) -> str | None:
    """What tells this version of a file from others, as `If-Range` takes it."""
    tag: str | None = headers.get("ETag")
    return tag if tag and not tag.startswith("W/") else headers.get("Last-Modified")


def _seconds(retry_after: str | None) -> float | None:
    """A Retry-After in seconds: it says these, or a date."""
    if retry_after is None:
        return None
    if retry_after.strip().isdecimal():
        return float(retry_after)
    with contextlib.suppress(ValueError, OverflowError):
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - time.time())
    return None


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Credentials go along to the same host alone; urllib itself bounds redirects at 10."""

    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], code: int, msg: str, headers: Any, newurl: str
    ) -> urllib.request.Request | None:
        """See `HTTPRedirectHandler`."""
        request = super().redirect_request(req, fp, code, msg, headers, newurl)
        credentials = req.unredirected_hdrs.get("Authorization")
        if request is not None and credentials is not None and _same_host(req.full_url, newurl):
            request.add_unredirected_header("Authorization", credentials)
        return request


def _same_host(one: str, other: str) -> bool:
    """Whether a secret for one address may go to the other: the same host and port, or its default port for https."""
    before, after = urllib.parse.urlsplit(one), urllib.parse.urlsplit(other)
    if before.hostname != after.hostname:
        return False
    ports = [parts.port or _PORTS.get(parts.scheme) for parts in (before, after)]
    return (before.scheme == after.scheme and ports[0] == ports[1]) or (after.scheme == "https" and ports == [80, 443])


def _opener() -> urllib.request.OpenerDirector:
    """Speaks HTTP alone: a redirect to file: or ftp: leads nowhere."""
    opener = urllib.request.OpenerDirector()
    for handler in (
        urllib.request.ProxyHandler,
        urllib.request.HTTPHandler,
        urllib.request.HTTPSHandler,
        urllib.request.HTTPDefaultErrorHandler,
        _Redirects,
        urllib.request.HTTPErrorProcessor,
        urllib.request.UnknownHandler,
    ):
        opener.add_handler(handler())
    return opener


@contextlib.contextmanager
def _open_http(uri: str) -> Iterator[HttpFile]:
    """A file at an address that begins with http:// or https://."""
    try:
        with contextlib.closing(HttpFile(uri)) as file:
            yield file
    except (http.client.HTTPException, ValueError) as error:
        raise ModelUnavailableError(f"model {redact_uri(uri)}: no proper HTTP answer: {error!r}") from error


# Opens model files on other machines: over HTTP, and in object stores by fsspec.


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
        return f"timed out, nothing came for {READ_TIMEOUT_SECONDS:g} s"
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
