"""Uploads files to an OCI registry.

The runtime's `oci` downloads them, and shares the token flow with this module. It cannot share the transport: a
download resumes and follows redirects to hosts that get no login, while an upload streams a repeatable body.

Each bundle is an artifact of its own, so a member keeps its URI while others change.
"""

from __future__ import annotations

import hashlib
import json
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import urljoin, urlsplit

import requests
import urllib3

from ensemble_runtime.data.storage.oci_auth import FORM_HEADERS, Authenticator, TokenError, TokenRequest
from ensemble_runtime.util import registry_logins
from ensemble_runtime.util.filesystems import StorageError, storage_errors
from ensemblectl.cluster.push.files import Bundle, LocalFile, Progress

_CONFIG = b"{}"
_CONFIG_DIGEST = f"sha256:{hashlib.sha256(_CONFIG).hexdigest()}"
_MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
_IMAGE_TYPES = (
    _MANIFEST_TYPE,
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_ACCEPT_IMAGES = {"Accept": ", ".join(_IMAGE_TYPES)}
_UPLOADS = "blobs/uploads/"
_DENIED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_MAX_RESPONSE_BYTES = 2**22
_TIMEOUT_SECONDS = (60, 600)
"""For sending, and for the response. A registry may copy a large blob before it responds."""
_RETRIES = urllib3.Retry(
    total=4,
    connect=0,
    other=0,
    backoff_factor=1,
    allowed_methods=None,
    status_forcelist=(429, 500, 502, 503, 504),
    raise_on_status=False,
    respect_retry_after_header=False,
)


@dataclass(frozen=True)
class _FileBody:
    """A streamed request body of a known length, which can be sent again."""

    file: LocalFile
    progress: Progress

    def __len__(self) -> int:
        return self.file.size

    def __iter__(self) -> Iterator[bytes]:
        return self.file.read_verified(self.progress)


class _Adapter(requests.adapters.HTTPAdapter):
    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        """Send a request with a timeout, and trust the same certificate authorities as downloads do."""
        options["timeout"] = _TIMEOUT_SECONDS
        options["verify"] = ssl.get_default_verify_paths().cafile or options["verify"]
        return super().send(request, *args, **options)


@dataclass(frozen=True)
class _Response:
    """A response whose body has been read, up to a limit."""

    http: requests.Response
    body: bytes

    @property
    def status(self) -> int:
        return self.http.status_code


class Repository:
    """A repository of a registry, accessed with the login of Docker, Podman or Buildah."""

    def __init__(self, uri: str) -> None:
        """Log in, if the registry demands it.

        Raises:
            StorageError: The registry is unreachable, or its token service rejects the login.
        """
        self._uri = uri
        self._host, _, name = uri.removeprefix("oci://").partition("/")
        host = registry_logins.resolve_host(self._host)
        scheme = "http" if registry_logins.is_plain_http(host) else "https"
        self._url = f"{scheme}://{host}/v2/{name}/"
        self._session = requests.Session()
        self._session.auth = lambda request: request  # otherwise ~/.netrc would replace the login
        self._session.mount("http://", _Adapter(max_retries=_RETRIES))
        self._session.mount("https://", _Adapter(max_retries=_RETRIES))
        self._authorization = ""
        self._authenticator = Authenticator(host, name, self._send_token_request, for_push=True)
        # Docker logs in here too. In a repository, a registry may reject an anonymous client without a challenge.
        self._send_with_login("GET", "/v2/", {})

    def store(self, bundle: Bundle, progress: Progress) -> str:
        """Upload the files that are missing, and return the URI of the main one."""
        manifest = _build_manifest(bundle)
        digest = hashlib.sha256(manifest).hexdigest()
        for file in bundle.files:
            self._store_blob(f"sha256:{file.sha256}", _FileBody(file, progress))
        tagged = f"manifests/files-{digest}"  # registries delete untagged artifacts as garbage
        if not self._is_stored(tagged, {"Accept": _MANIFEST_TYPE}):
            self._store_blob(_CONFIG_DIGEST, _CONFIG)
            self._request("PUT", tagged, {"Content-Type": _MANIFEST_TYPE}, manifest)
        return f"{self._uri}@sha256:{digest}/{bundle.files[0].name}"

    def find_image(self, tag: str) -> str | None:
        """Return the digest of the container image with a tag, or None if there is none."""
        if not self._is_stored(f"manifests/{tag}", _ACCEPT_IMAGES):
            return None
        manifest = self._request("GET", f"manifests/{tag}", _ACCEPT_IMAGES)
        return f"sha256:{hashlib.sha256(manifest.body).hexdigest()}"

    def tag_image(self, digest: str, tag: str) -> None:
        """Add a tag to a container image."""
        manifest = self._request("GET", f"manifests/{digest}", _ACCEPT_IMAGES)
        media_type = manifest.http.headers.get("Content-Type", _MANIFEST_TYPE)
        self._request("PUT", f"manifests/{tag}", {"Content-Type": media_type}, manifest.body)

    def _store_blob(self, digest: str, body: bytes | _FileBody) -> None:
        if self._is_stored(f"blobs/{digest}", {}):
            return
        if isinstance(body, _FileBody) and len(body) == 0:  # requests would not read it, and so not verify it
            body = b"".join(body)
        started = self._request("POST", _UPLOADS, {}).http
        location = urljoin(started.url, started.headers.get("Location", ""))
        separator = "&" if "?" in location else "?"
        headers = {"Content-Type": "application/octet-stream"}
        self._request("PUT", f"{location}{separator}digest={digest}", headers, body)

    def _is_stored(self, path: str, headers: Mapping[str, str]) -> bool:
        response = self._send_with_login("HEAD", path, headers)
        if response.status == HTTPStatus.NOT_FOUND:
            return False
        # A web server or a login page returns 200 for any path, which does not show that a file is stored.
        is_page = response.http.headers.get("Content-Type", "").startswith("text/html")
        if response.http.ok and not is_page:
            return True
        if HTTPStatus.BAD_REQUEST <= response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            # A response to HEAD has no body. Starting an upload either fails with the registry's reason, or shows
            # that the registry only denies reading a repository that does not exist yet.
            self._request("POST", _UPLOADS, {})
            if response.status in _DENIED:
                return False
        raise self._explain_rejection(response)

    def _request(self, method: str, path: str, headers: Mapping[str, str], body: Any = None) -> _Response:
        """Send a request that has to succeed."""
        response = self._send_with_login(method, path, headers, body)
        expected = (HTTPStatus.OK,) if method == "GET" else (HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
        if response.status not in expected:
            raise self._explain_rejection(response)
        return response

    def _send_with_login(self, method: str, path: str, headers: Mapping[str, str], body: Any = None) -> _Response:
        """Send a request, and repeat it with a new token if the registry demands one."""
        url = urljoin(self._url, path)
        is_registry = urlsplit(url)[:2] == urlsplit(self._url)[:2]  # an upload may go to a storage service
        response = self._send(method, url, self._authorization if is_registry else "", headers, body)
        is_challenge = is_registry and response.status == HTTPStatus.UNAUTHORIZED and not response.http.history
        if not is_challenge:
            return response
        with storage_errors(self._uri):
            try:
                self._authorization = self._authenticator.authorize(response.http.headers.get("WWW-Authenticate", ""))
            except TokenError as error:
                raise StorageError(f"{self._uri}: {error}") from None
        return self._send(method, url, self._authorization, headers, body)

    def _send_token_request(self, request: TokenRequest) -> bytes:
        if request.form is None:
            response = self._send("GET", request.url, request.authorization, {})
        else:
            response = self._send("POST", request.url, "", FORM_HEADERS, request.form, allow_redirects=False)
        if response.status != HTTPStatus.OK:
            raise self._explain_rejection(response, is_token_service=True)
        return response.body

    def _send(
        self, method: str, url: str, authorization: str, headers: Mapping[str, str], body: Any = None, **options: Any
    ) -> _Response:
        if authorization:
            headers = {**headers, "Authorization": authorization}
        content = b""
        try:
            with self._session.request(method, url, headers=headers, data=body, stream=True, **options) as response:
                for block in response.iter_content(2**16):
                    content += block
                    if len(content) > _MAX_RESPONSE_BYTES:
                        raise StorageError(f"{self._uri}: got a response of over 4 MiB; check the host")
        except requests.RequestException as error:
            raise StorageError(f"{self._uri}: {_describe_network_error(error)}") from error
        return _Response(response, content)

    def _explain_rejection(self, response: _Response, *, is_token_service: bool = False) -> StorageError:
        reason = self._authenticator.quote_reason(response.body)
        if reason and response.status == HTTPStatus.FORBIDDEN:  # a quota or a policy, as often as a permission
            remedy = f"correct that, or run `docker login {self._host}` as a user who may push to it"
        elif is_token_service or response.status in _DENIED:
            remedy = f"run `docker login {self._host}` as a user who may push to it"
        else:
            remedy = "check that the repository exists and accepts OCI artifacts"
        server = "the registry's token service" if is_token_service else "the registry"
        status = f"{response.status} {response.http.reason}"
        return StorageError(f"{self._uri}: {server} returned {status}{reason}; {remedy}")


def _describe_network_error(error: requests.RequestException) -> str:
    """Return the cause and the remedy without the URL, whose query may hold a signature."""
    cause: BaseException = error
    while (inner := cause.__cause__ or cause.__context__) is not None:
        cause = inner
    reason = getattr(cause, "strerror", None) or type(cause).__name__
    if isinstance(error, requests.exceptions.SSLError):
        return f"{reason}; set SSL_CERT_FILE for a private certificate authority, or OCI_INSECURE_REGISTRIES for HTTP"
    return f"{reason}; check the host and the network, and push again"


def _build_manifest(bundle: Bundle) -> bytes:
    """Return an OCI manifest in the layout of `oras push`. It has no timestamp, so its digest is reproducible."""
    layers = [
        {
            "mediaType": "application/vnd.oci.image.layer.v1.tar",
            "digest": f"sha256:{file.sha256}",
            "size": file.size,
            "annotations": {"org.opencontainers.image.title": file.name},
        }
        for file in bundle.files
    ]
    config = {"mediaType": "application/vnd.unknown.config.v1+json", "digest": _CONFIG_DIGEST, "size": len(_CONFIG)}
    return json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST_TYPE, "config": config, "layers": layers}).encode()
