"""A minimal Kubernetes API client that uses plain dictionaries."""

from __future__ import annotations

import http.client
import json
import select
import ssl
from collections import deque
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

Manifest = dict[str, Any]
MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"
TIMEOUT_SECONDS = 30.0


class ApiError(Exception):
    """A response with a status other than 2xx."""

    def __init__(self, code: int, reason: str, message: str) -> None:
        super().__init__(f"{code} {reason}: {message}")
        self.code = code
        self.reason = reason
        self.message = message


def _is_open(connection: http.client.HTTPConnection) -> bool:
    """Return whether an idle connection is usable. It becomes readable when the server closes it or is killed."""
    if connection.sock is None:
        return False
    poller = select.poll()
    poller.register(connection.sock, select.POLLIN)
    return not poller.poll(0)


class Client:
    """A client for one user. It is thread-safe, because each request has a connection to itself.

    Connections are kept alive: a TLS handshake costs several times as much CPU time as a request.
    """

    def __init__(self, url: str, ca: Path, token: str) -> None:
        self.url = url
        self.ca = ca
        self.token = token
        self._paths: dict[tuple[str, str], tuple[str, bool]] = {}
        self._idle_connections: deque[http.client.HTTPConnection] = deque()

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=str(self.ca))

    def request(
        self, method: str, path: str, body: Any = None, *, media: str = "application/json", **query: str | int | bool
    ) -> Any:
        """Send a request, and return the response's JSON, or its text for paths such as `/readyz`.

        Raises:
            ApiError: The server rejected the request.
            OSError: There was no response.
        """
        connection = self._take_connection()
        headers = {"Accept": "application/json", "Content-Type": media}
        if self.token:  # otherwise `kubectl proxy` authenticates, unless the request has credentials
            headers["Authorization"] = f"Bearer {self.token}"
        terms = urlencode(
            {key: str(value).lower() if isinstance(value, bool) else value for key, value in query.items()}
        )
        try:
            connection.request(method, f"{path}?{terms}", None if body is None else json.dumps(body), headers)
            answer = connection.getresponse()
            content = answer.read().decode(errors="replace")
        except http.client.HTTPException as error:
            connection.close()
            raise OSError(f"{method} {path}: {error!r}") from error
        except OSError:
            connection.close()
            raise
        self._idle_connections.append(connection)
        is_json = "json" in (answer.getheader("Content-Type") or "")
        result = json.loads(content) if is_json and content else content
        if answer.status >= 300:
            told = result if isinstance(result, dict) else {}
            raise ApiError(answer.status, told.get("reason", answer.reason), told.get("message", content))
        return result

    def _take_connection(self) -> http.client.HTTPConnection:
        """Return an idle connection that is still open, or else a new one."""
        with suppress(IndexError):  # none is left
            while True:
                connection = self._idle_connections.pop()
                if _is_open(connection):
                    return connection
                connection.close()

        address = urlsplit(self.url)
        if address.scheme == "http":  # `kubectl proxy` adds the credentials
            return http.client.HTTPConnection(address.netloc, timeout=TIMEOUT_SECONDS)
        return http.client.HTTPSConnection(address.netloc, context=self._tls, timeout=TIMEOUT_SECONDS)

    def get(self, path: str, **query: str | int | bool) -> Any:
        """An object, or a list with its envelope."""
        return self.request("GET", path, **query)

    def items(self, path: str, **query: str | int | bool) -> list[Manifest]:
        """The objects of a collection."""
        found: list[Manifest] = self.get(path, **query)["items"]
        return found

    def exists(self, path: str) -> bool:
        """Whether an object is there."""
        try:
            self.get(path)
        except ApiError as error:
            if error.code != 404:
                raise
            return False
        return True

    def create(self, manifest: Manifest, **query: str | int | bool) -> Manifest:
        """A new object."""
        created: Manifest = self.request("POST", self._collection(manifest), manifest, **query)
        return created

    def apply(self, manifest: Manifest, *, manager: str = "tests", **query: str | int | bool) -> Manifest:
        """Server-side apply."""
        applied: Manifest = self.request(
            "PATCH", self.path(manifest), manifest, media=APPLY, fieldManager=manager, force=True, **query
        )
        return applied

    def merge(self, path: str, patch: Manifest) -> Manifest:
        """Send a merge patch. Use `PATH/status` for the status subresource."""
        patched: Manifest = self.request("PATCH", path, patch, media=MERGE)
        return patched

    def delete(self, path: str, **query: str | int | bool) -> None:
        """Delete an object, ignoring one that does not exist."""
        try:
            self.request("DELETE", path, **query)
        except ApiError as error:
            if error.code != 404:
                raise

    def path(self, manifest: Manifest) -> str:
        """Return an object's API path."""
        return f"{self._collection(manifest)}/{quote(manifest['metadata']['name'])}"

    def _collection(self, manifest: Manifest) -> str:
        version, kind = manifest["apiVersion"], manifest["kind"]
        root = f"/api/{version}" if "/" not in version else f"/apis/{version}"
        if (version, kind) not in self._paths:
            for resource in self.get(root)["resources"]:
                if "/" not in resource["name"]:
                    self._paths[version, resource["kind"]] = (resource["name"], resource["namespaced"])
        plural, namespaced = self._paths[version, kind]
        if not namespaced:
            return f"{root}/{plural}"
        return f"{root}/namespaces/{manifest['metadata'].get('namespace', 'default')}/{plural}"
