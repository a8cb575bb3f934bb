"""Opens remote model files: over HTTP with urllib3, resuming broken downloads, and in object stores with fsspec."""

from __future__ import annotations

import base64
import contextlib
import errno
import logging
import os
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Any, Protocol, Self

import urllib3
from urllib3 import BaseHTTPResponse
from urllib3.exceptions import HTTPError, InvalidHeader, MaxRetryError, NewConnectionError, ReadTimeoutError

from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from ensemble_runtime.util.filesystems import StorageError, resolve_filesystem
from ensemble_runtime.util.filesystems import redact_uri as redact_uri
from ensemble_runtime.util.logs import redact_passwords

READ_TIMEOUT_SECONDS = 60.0
"""A download fails if the server sends nothing for this long."""
BACKOFF_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""The delay before each retry if there is no Retry-After header. Any progress resets the sequence."""
MAX_RETRY_AFTER_SECONDS = 300.0

_MAX_REDIRECTS = 10
_RETRY_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
_PORTS = {"http": 80, "https": 443}
_BLOCK = 2**20
_PRIVATE_REPOSITORY = "the repository is private, or does not exist"
"""Hugging Face does not distinguish the two cases for unauthorised clients."""
_PRIVATE_ERROR_CODES = frozenset({"RepoNotFound", "GatedRepo"})
_MAX_DOCUMENT_BYTES = 2**22
_MAX_ERROR_BYTES = 2**16
_MODEL_SUFFIXES = (".onnx", ".pt2", ".pt")
_STORE_ERRORS: dict[type, str] = {
    PermissionError: "access denied by the object store",
    FileNotFoundError: "the object does not exist",
}
"""Messages for the errors of object stores, which have no errno."""

logger = logging.getLogger(__name__)
# urllib3 logs URLs with their query, which may hold a signature. `_RetryPolicy` logs retries with a redacted URL.
logging.getLogger("urllib3").setLevel(logging.ERROR)


class Readable(Protocol):
    """A file that is read sequentially."""

    def read(self, size: int, /) -> bytes:
        """Return up to `size` bytes, or none at the end."""


class RejectedDownloadError(ModelUnavailableError):
    """A server rejected a request."""

    status = 0
    """The server's status code."""
    challenge = ""
    """The WWW-Authenticate header."""
    body = b""
    """The start of the response's body, if that is JSON. It may hold secrets."""


def read_document(file: Readable, where: str) -> bytes:
    """Read all of a small file, such as a manifest.

    Raises:
        ModelUnavailableError: The file is too large.
    """
    content = b""
    while block := file.read(_BLOCK):
        if len(content := content + block) > _MAX_DOCUMENT_BYTES:
            raise ModelUnavailableError(
                f"{where}: more than {_MAX_DOCUMENT_BYTES >> 20} MiB; expected a small document"
            )
    return content


@contextlib.contextmanager
def open_remote(uri: str) -> Iterator[tuple[Readable, int | None]]:
    """Open a remote file, and yield it with its size in bytes, if that is known.

    Raises:
        ModelUnavailableError: The server or store rejects the request, or violates the protocol.
        OSError: A network error; see `describe_io_error`.
    """
    scheme = uri.partition("://")[0]
    if scheme in ("http", "https"):
        with open_http(uri) as file:
            yield file, file.size
        return
    try:
        with _open_with_credentials(uri) as stored:
            yield stored, getattr(stored, "size", None)
    except (ModelUnavailableError, DigestMismatchError, OSError):
        raise
    except Exception as error:  # each file system raises the errors of its own client library
        if getattr(error, "status_code", None) in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):  # set by Azure's SDK
            raise PermissionError from None
        cause = redact_passwords(str(error).strip().partition("\n")[0])
        raise ModelUnavailableError(f"model {redact_uri(uri)}: {type(error).__name__}: {cause}") from error


def describe_io_error(error: OSError) -> str:
    """Return the message of an I/O error without the URL, which may hold credentials."""
    if isinstance(error, TimeoutError):
        return f"timed out: no data for {READ_TIMEOUT_SECONDS:g} s"
    if _is_private_repository(error):
        return _PRIVATE_REPOSITORY
    status = getattr(getattr(error, "response", None), "status_code", None)  # set by huggingface_hub
    if status is not None:
        return f"the object store returned {status}"
    return error.strerror or _STORE_ERRORS.get(type(error)) or type(error).__name__


def io_error_hint(error: OSError) -> str:
    """Return the remedy for an I/O error."""
    if error.errno == errno.ENOSPC:
        return "free disk space in the cache"
    if isinstance(error, PermissionError) and error.errno is None:  # errors of the local disk have an errno
        return "check the credentials and their permissions"
    if _is_private_repository(error):
        return "check the URL, and set HF_TOKEN to a token that may read it"
    return "check the URL, the network and the cache folder"


def _is_private_repository(error: OSError) -> bool:
    return any(type(e).__name__ in ("RepositoryNotFoundError", "GatedRepoError") for e in (error, error.__cause__))


class _RetryPolicy(urllib3.Retry):
    """urllib3's policy with our delays, a limit on Retry-After, and a redacted log line for each retry."""

    where = ""
    """The redacted URL."""

    def new(self, **changes: Any) -> Self:
        """See `urllib3.Retry.new`."""
        policy = super().new(**changes)
        policy.where = self.where
        return policy

    def increment(self, method: str | None = None, url: str | None = None, *args: Any, **details: Any) -> Self:
        """Count an attempt. Timeouts, unsupported redirects and attempts beyond `BACKOFF_SECONDS` are final."""
        error, response = details.get("error"), details.get("response")
        location = response.get_redirect_location() if response is not None else None
        if location:
            is_final = urllib.parse.urlsplit(location).scheme not in ("", "http", "https")
        else:
            is_final = isinstance(error, ReadTimeoutError) or self._failures >= len(BACKOFF_SECONDS)
        return urllib3.Retry.increment(self.new(total=0) if is_final else self, method, url, *args, **details)

    def sleep(self, response: BaseHTTPResponse | None = None) -> None:
        """Wait before a retry."""
        reason, seconds = "the connection closed before a response", None
        if response is not None:
            reason = f"the server returned {response.status}"
            with contextlib.suppress(InvalidHeader):
                seconds = self.get_retry_after(response)
        _back_off(self.where, reason, BACKOFF_SECONDS[self._failures - 1] if seconds is None else seconds)

    def sleep_for_retry(self, response: BaseHTTPResponse) -> bool:
        """Follow a redirect without delay."""
        return False

    @property
    def _failures(self) -> int:
        return sum(attempt.redirect_location is None for attempt in self.history)


def _back_off(where: str, reason: str, seconds: float) -> None:
    if seconds > MAX_RETRY_AFTER_SECONDS:
        raise ModelUnavailableError(f"model {where}: {reason} with a Retry-After of {seconds:.0f} s")
    logger.warning("model %s: %s; retrying in %g s", where, reason, seconds)
    time.sleep(seconds)


class HttpFile:
    """A file that is read once from start to end, resuming with range requests when the connection breaks."""

    def __init__(
        self, uri: str, authorization: str | None, headers: Mapping[str, str], where: str, body: bytes | None
    ) -> None:
        """Send the first request; see `open_http`.

        Raises:
            ModelUnavailableError: The server rejects the request.
            urllib3.exceptions.HTTPError: The server is unreachable, or does not respond.
        """
        self._where, self._headers, self._body = where, headers, body
        self._url, own = _split_credentials(uri)
        self._credentials = (
            (own or _find_mlflow_credentials(self._url)) if authorization is None else authorization or None
        )
        self._offset = 0
        self.authenticate: Callable[[str], str] | None = None
        """Answers a WWW-Authenticate challenge, if a token has expired by the time that the download resumes."""
        self._response = self._request({})
        length = self._response.headers.get("Content-Length")
        self.size = int(length) if length and length.isdigit() else None
        """The size in bytes, if the server reports it."""
        self._validator = _get_validator(self._response.headers)
        """Identifies this version of the file. Without it, a broken download cannot be resumed."""

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes; none at the end, or if the file is truncated and cannot be resumed.

        Raises:
            ModelUnavailableError: The file changed during the download, or the server rejects the range.
            urllib3.exceptions.HTTPError: The connection broke, and so did all retries.
        """
        delays = iter(BACKOFF_SECONDS if self._validator is not None else ())
        broken = False
        while True:
            try:
                if broken:
                    self._resume()
                block = self._response.read(size)
            except HTTPError:
                if (delay := next(delays, None)) is None:
                    raise
            else:
                if block or self.size is None or self._offset >= self.size or (delay := next(delays, None)) is None:
                    self._offset += len(block)
                    return block
            self.close()
            broken = True
            _back_off(self._where, f"the connection closed after {self._offset} bytes", delay)

    def close(self) -> None:
        """Close the connection."""
        self._response.close()

    def _resume(self) -> None:
        """Request the rest of the file."""
        assert self._validator is not None
        headers = {"Range": f"bytes={self._offset}-", "If-Range": self._validator} if self._offset else {}
        try:
            response = self._request(headers)
        except RejectedDownloadError as error:
            if error.status != HTTPStatus.UNAUTHORIZED or self.authenticate is None:
                raise
            self._credentials = self.authenticate(error.challenge) or None
            response = self._request(headers)
        self._response = response
        if response.status == HTTPStatus.PARTIAL_CONTENT:
            sent = response.headers.get("Content-Range", "")
            if not sent.lower().startswith(f"bytes {self._offset}-"):
                raise ModelUnavailableError(
                    f"model {self._where}: requested the range from byte {self._offset}, got '{sent}'"
                )
            return
        if _get_validator(response.headers) != self._validator:
            raise ModelUnavailableError(f"model {self._where}: the file changed during the download; try again")
        skip = self._offset  # the server does not support ranges, and sends the whole file
        while skip and (block := response.read(min(skip, _BLOCK))):
            skip -= len(block)

    def _request(self, headers: Mapping[str, str]) -> BaseHTTPResponse:
        retries = _RetryPolicy(
            total=None,
            connect=0,  # if no connection is accepted, the address is probably wrong
            other=0,
            redirect=_MAX_REDIRECTS,
            allowed_methods=None,  # the only POST requests a token, and can be repeated
            status_forcelist=_RETRY_STATUSES,
            raise_on_redirect=False,
            raise_on_status=False,
            respect_retry_after_header=False,  # `sleep` honours it, for `_RETRY_STATUSES` only
        )
        retries.where = self._where
        retries.retry_after_max = 2**31  # a long Retry-After is rejected, not capped
        response = _Router(self._url, self._credentials).request(
            "GET" if self._body is None else "POST",
            self._url,
            body=self._body,
            redirect=self._body is None,  # a body may hold credentials
            headers={**self._headers, **headers},
            retries=retries,
            timeout=READ_TIMEOUT_SECONDS,
            preload_content=False,
            decode_content=False,
            enforce_content_length=False,  # `read` resumes a truncated body
        )
        if response.status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
            return response
        body = _read_error_body(response)
        text = f"model {self._where}: the server returned {response.status} {' '.join(str(response.reason).split())}"
        if response.status < HTTPStatus.MULTIPLE_CHOICES:
            text += ": the response has no file"
        if response.headers.get("X-Error-Code") in _PRIVATE_ERROR_CODES:
            text += f"; {_PRIVATE_REPOSITORY}; use hf:// with a token in HF_TOKEN"
        error = RejectedDownloadError(text)
        error.status, error.challenge = response.status, response.headers.get("WWW-Authenticate", "")
        error.body = body
        raise error


def _read_error_body(response: BaseHTTPResponse) -> bytes:
    """Return the start of a JSON body, and close the response."""
    with contextlib.closing(response), contextlib.suppress(HTTPError):
        if "json" in response.headers.get("Content-Type", ""):
            return response.read(_MAX_ERROR_BYTES)
    return b""


class _Router(urllib3.PoolManager):
    """Chooses the credentials and the proxy (``http_proxy``, ``https_proxy``, ``no_proxy``) for each redirect hop."""

    def __init__(self, url: str, credentials: str | None) -> None:
        super().__init__()
        self._url, self._credentials = url, credentials

    # The signature is that of PoolManager, which departs from its own base class.
    def urlopen(self, method: str, url: str, redirect: bool = True, **options: Any) -> BaseHTTPResponse:  # type: ignore[override]
        """See `urllib3.PoolManager.urlopen`, which calls this method again for each redirect."""
        if not _is_same_origin(self._url, url):
            self._credentials = None
        self._url, parts = url, urllib.parse.urlsplit(url)
        if self._credentials is not None:
            options["headers"] = {**options["headers"], "Authorization": self._credentials}
        proxy = urllib.request.getproxies().get(parts.scheme)
        if not proxy or urllib.request.proxy_bypass(parts.netloc):
            return super().urlopen(method, url, redirect, **options)
        proxy, credentials = _split_credentials(proxy if "://" in proxy else f"http://{proxy}")
        manager = urllib3.ProxyManager(proxy, proxy_headers={"Proxy-Authorization": credentials} if credentials else {})
        manager.urlopen = self.urlopen  # type: ignore[method-assign]  # a redirect comes back to this router
        return urllib3.PoolManager.urlopen(manager, method, url, redirect, **options)


def _is_same_origin(source: str, target: str) -> bool:
    """Return whether credentials may follow a redirect: to the same host and port, or from HTTP to HTTPS on it."""
    before, after = urllib.parse.urlsplit(source), urllib.parse.urlsplit(target)
    if before.hostname != after.hostname:
        return False
    ports = [parts.port or _PORTS.get(parts.scheme) for parts in (before, after)]
    return (before.scheme == after.scheme and ports[0] == ports[1]) or (after.scheme == "https" and ports == [80, 443])


def _split_credentials(uri: str) -> tuple[str, str | None]:
    """Split a URI into the URL to request and the value of a Basic authorization header."""
    parts = urllib.parse.urlsplit(uri)
    credentials, _, host = parts.netloc.rpartition("@")
    url = urllib.parse.urlunsplit((parts.scheme, host, parts.path, parts.query, ""))
    token = base64.b64encode(urllib.parse.unquote(credentials).encode()).decode()
    return url, f"Basic {token}" if credentials else None


def _find_mlflow_credentials(url: str) -> str | None:
    """Return the Authorization header from MLflow's environment variables, if a URL belongs to the tracking server."""
    server, credentials = _split_credentials(os.environ.get("MLFLOW_TRACKING_URI", ""))
    if not url.startswith(f"{server.rstrip('/')}/api/2.0/mlflow"):
        return None
    user, password, token = (os.environ.get(f"MLFLOW_TRACKING_{key}") for key in ("USERNAME", "PASSWORD", "TOKEN"))
    if user and password:
        return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"
    return f"Bearer {token.strip()}" if token else credentials


def _get_validator(headers: Mapping[str, str]) -> str | None:
    """Return the value for `If-Range`: a strong ETag, or else the modification time."""
    tag = headers.get("ETag")
    return tag if tag and not tag.startswith("W/") else headers.get("Last-Modified")


@contextlib.contextmanager
def open_http(
    uri: str,
    authorization: str | None = None,
    headers: Mapping[str, str] | None = None,
    where: str = "",
    body: bytes | None = None,
) -> Iterator[HttpFile]:
    """Open an HTTP(S) URL, and translate urllib3's errors, whose messages contain the query.

    Args:
        uri: The URL.
        authorization: The Authorization header, which follows no redirect to another host; empty for none. By default
            it comes from the URL, or from MLflow's environment variables.
        headers: Other request headers.
        where: The name in error messages; by default the redacted URL.
        body: With it, the method is POST, and a redirect is an error.
    """
    where = where or redact_uri(uri)
    try:
        with contextlib.closing(HttpFile(uri, authorization, headers or {}, where, body)) as file:
            yield file
    except (HTTPError, ValueError) as error:
        cause: BaseException = (error.reason or error) if isinstance(error, MaxRetryError) else error
        if isinstance(cause, urllib3.exceptions.TimeoutError) and not isinstance(cause, NewConnectionError):
            raise TimeoutError from None
        while isinstance(cause, HTTPError) and (inner := _wrapped_error(cause)) is not None:
            cause = inner
        if isinstance(cause, OSError):
            raise OSError(cause.errno, " ".join(str(cause).split())) from None
        detail = type(cause).__name__ if isinstance(cause, HTTPError | ValueError) else repr(cause)
        raise ModelUnavailableError(f"model {where}: invalid HTTP response: {detail}") from None


def _wrapped_error(error: BaseException) -> BaseException | None:
    return next((arg for arg in error.args if isinstance(arg, BaseException)), error.__cause__)


def _open_with_credentials(uri: str) -> Any:
    """Open a file in an object store with the environment's credentials, or anonymously if there are none."""
    try:
        return _open_fsspec(uri)
    except Exception as error:
        if type(error).__name__ != "NoCredentialsError":  # from botocore, which is installed only for s3://
            raise
    try:
        return _open_fsspec(uri, anon=True)
    except PermissionError as error:
        raise ModelUnavailableError(
            f"model {redact_uri(uri)}: it is not public, and there are no credentials; set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        ) from error


def _open_fsspec(uri: str, **options: bool) -> Any:
    try:
        filesystem, path = resolve_filesystem(uri, "file://, http://, https://, oci://", **options)
    except StorageError as error:
        raise ModelUnavailableError(f"model {error}") from error
    try:
        # The Hub limits the rate of requests. Without a block size, it streams a file in one.
        file = filesystem.open(path, "rb", block_size=0) if uri.startswith("hf://") else filesystem.open(path, "rb")
        size = getattr(file, "size", None)  # a stream finds out only now whether its file exists
    except (FileNotFoundError, IsADirectoryError):
        if filesystem.isdir(path):
            raise _folder_error(uri, path, filesystem.find(path)) from None
        raise
    if not size and filesystem.isdir(path):  # hf:// opens a folder as an empty file
        raise _folder_error(uri, path, filesystem.find(path))
    return file


def _folder_error(uri: str, folder: str, files: Iterable[str]) -> ModelUnavailableError:
    """Return the error for a URI that names a folder or a whole repository, with a suggestion based on its files."""
    names = [file.removeprefix(folder).lstrip("/") for file in files]
    models = [name for name in names if name.endswith(_MODEL_SUFFIXES)]
    if models:
        message = f"this is a folder; name one of its files: {', '.join(models[:5])}"
    elif any(name.endswith((".safetensors", ".bin")) for name in names):
        message = "weights without a graph; convert them with `ensemblectl export`"
    else:
        message = f"a folder without a model; expected files named {', '.join(_MODEL_SUFFIXES)}"
    return ModelUnavailableError(f"model {redact_uri(uri)}: {message}")
