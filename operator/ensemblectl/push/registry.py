"""Uploads files to an OCI registry.

Each bundle is an artifact of its own, so a member keeps its URI while others change. ORAS runs the credential helpers
and obtains tokens. Its upload methods are not used: they read a whole file into memory, and never renew a token.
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

import oras.defaults
import requests
import urllib3
from oras.auth import TokenAuth
from oras.auth.utils import parse_auth_header

from ensemble_runtime.util import registry_logins
from ensemble_runtime.util.filesystems import StorageError, storage_errors
from ensemblectl.push.files import Bundle, LocalFile, Progress

_CONFIG = b"{}"
_CONFIG_DIGEST = f"sha256:{hashlib.sha256(_CONFIG).hexdigest()}"
_MANIFEST_TYPE = oras.defaults.default_manifest_media_type
_IMAGE_TYPES = (
    _MANIFEST_TYPE,
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_ACCEPT_IMAGES = {"Accept": ", ".join(_IMAGE_TYPES)}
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


class _Login(TokenAuth):  # type: ignore[misc]  # ORAS has no type annotations
    """The user's login for one registry."""

    def __init__(self, host: str, session: requests.Session) -> None:
        super().__init__()
        self.session = session
        self._tls_verify = True
        self._host = host
        self._basic_auth = registry_logins.find_credentials(host).removeprefix("Basic ")
        key = "https://index.docker.io/v1/" if host == registry_logins.DOCKER_HUB else host
        for text in registry_logins.read_configurations().values():
            if not self._basic_auth:
                self._auth_config = json.loads(text)
                self._load_auth(key)  # runs a credential helper

    def authorize(self, challenge: str) -> str:
        """Return the Authorization header for a Basic or Bearer challenge; it is empty if there is none."""
        if not challenge.lower().startswith("bearer"):
            return f"Basic {self._basic_auth}" if self._basic_auth else ""
        parameters = parse_auth_header(challenge)
        if not registry_logins.is_safe_token_service(self._host, parameters.realm or ""):
            raise StorageError(f"oci://{self._host}: the registry names no HTTPS token service; check the host")
        token = self.request_token(parameters)
        return f"Bearer {token}" if token else ""


class Repository:
    """A repository of a registry, accessed with the login of Docker, Podman or Buildah."""

    def __init__(self, uri: str) -> None:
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
        with storage_errors(uri):
            self._login = _Login(host, self._session)

    def store(self, bundle: Bundle, progress: Progress) -> str:
        """Upload the files that are missing, and return the URI of the main one."""
        manifest = _build_manifest(bundle)
        digest = hashlib.sha256(manifest).hexdigest()
        for file in bundle.files:
            self._store_blob(f"sha256:{file.sha256}", _FileBody(file, progress))
        tagged = f"manifests/files-{digest}"  # registries delete untagged artifacts as garbage
        if not self._request("HEAD", tagged, {"Accept": _MANIFEST_TYPE}).ok:
            self._store_blob(_CONFIG_DIGEST, _CONFIG)
            self._request("PUT", tagged, {"Content-Type": _MANIFEST_TYPE}, manifest)
        return f"{self._uri}@sha256:{digest}/{bundle.files[0].name}"

    def find_image(self, tag: str) -> str | None:
        """Return the digest of the container image with a tag, or None if there is none."""
        if not self._request("HEAD", f"manifests/{tag}", _ACCEPT_IMAGES).ok:
            return None
        manifest = self._request("GET", f"manifests/{tag}", _ACCEPT_IMAGES)
        return f"sha256:{hashlib.sha256(manifest.content).hexdigest()}"

    def tag_image(self, digest: str, tag: str) -> None:
        """Add a tag to a container image."""
        manifest = self._request("GET", f"manifests/{digest}", _ACCEPT_IMAGES)
        media_type = manifest.headers.get("Content-Type", _MANIFEST_TYPE)
        self._request("PUT", f"manifests/{tag}", {"Content-Type": media_type}, manifest.content)

    def _store_blob(self, digest: str, body: bytes | _FileBody) -> None:
        if self._request("HEAD", f"blobs/{digest}", {}).ok:
            return
        if isinstance(body, _FileBody) and len(body) == 0:  # requests would not read it, and so not verify it
            body = b"".join(body)
        started = self._request("POST", "blobs/uploads/", {})
        location = urljoin(started.url, started.headers.get("Location", ""))
        separator = "&" if "?" in location else "?"
        headers = {"Content-Type": "application/octet-stream"}
        self._request("PUT", f"{location}{separator}digest={digest}", headers, body)

    def _request(self, method: str, path: str, headers: Mapping[str, str], body: Any = None) -> requests.Response:
        """Send a request, and log in if the registry demands it. Only HEAD may return an error status, 404."""
        url = urljoin(self._url, path)
        is_registry = urlsplit(url)[:2] == urlsplit(self._url)[:2]  # an upload may go to a storage service

        def send() -> requests.Response:
            login = {"Authorization": self._authorization} if is_registry and self._authorization else {}
            return self._session.request(method, url, headers={**headers, **login}, data=body)

        try:
            response = send()
            if is_registry and response.status_code == HTTPStatus.UNAUTHORIZED and not response.history:
                self._authorization = self._login.authorize(response.headers.get("WWW-Authenticate", ""))
                response = send()
        except requests.RequestException as error:
            raise StorageError(f"{self._uri}: {_describe_network_error(error)}") from error
        self._check_response(method, response)
        return response

    def _check_response(self, method: str, response: requests.Response) -> None:
        if method == "HEAD":
            # A web server or a login page returns 200 for any path, which does not show that a file is stored.
            is_page = response.headers.get("Content-Type", "").startswith("text/html")
            is_expected = response.status_code == HTTPStatus.NOT_FOUND or (response.ok and not is_page)
        elif method == "GET":
            is_expected = response.status_code == HTTPStatus.OK
        else:
            is_expected = response.status_code in (HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
        if is_expected:
            return
        remedy = "check that the repository exists and accepts OCI artifacts"
        if response.status_code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            remedy = f"run `docker login {self._host}` as a user who may push to it"
        raise StorageError(f"{self._uri}: the registry returned {response.status_code} {response.reason}; {remedy}")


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
            "mediaType": oras.defaults.default_blob_media_type,
            "digest": f"sha256:{file.sha256}",
            "size": file.size,
            "annotations": {oras.defaults.annotation_title: file.name},
        }
        for file in bundle.files
    ]
    config = {"mediaType": oras.defaults.unknown_config_media_type, "digest": _CONFIG_DIGEST, "size": len(_CONFIG)}
    return json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST_TYPE, "config": config, "layers": layers}).encode()
