"""Kubernetes API client with plain dicts as bodies, timeouts and bounded retries."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import urlencode

import aiohttp
from kubernetes.aio.client import ApiClient, Configuration
from kubernetes.aio.config import load_incluster_config, load_kube_config

from ensemble_operator.controller.kube.resources import BY_KIND, EVENTS, LEASES, PODS, Resource
from ensemble_operator.manifests.labels import MANAGER
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.logs import redact_passwords

_IN_CLUSTER = "KUBERNETES_SERVICE_HOST"
_PAGE_SIZE = 500
_REQUEST_SECONDS = 20.0
_MAX_ATTEMPTS = 6
_INITIAL_BACKOFF = 0.1
_MAX_BACKOFF = 5.0
_MAX_RETRY_AFTER = 30.0
FORBIDDEN, _NOT_FOUND, CONFLICT, GONE, _TOO_MANY = 403, 404, 409, 410, 429
INVALID = 422
_CONTENT_TYPES = {
    "apply": "application/apply-patch+yaml",
    "status": "application/apply-patch+yaml",
    "patch": "application/merge-patch+json",
}
"""By verb. Other requests send plain JSON."""

logger = logging.getLogger(__name__)

_Result = TypeVar("_Result")
Body = dict[str, Any]


class KubeError(EnsembleError):
    """The API server rejected a request or stayed unreachable."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(redact_passwords(message))  # an admission error may quote a pod's variables
        self.status = status
        """The HTTP status, or 0 if there was no response."""

    @property
    def is_transient(self) -> bool:
        """Whether a retry may succeed: the server is unreachable or overloaded, or a list has expired."""
        return self.status in (0, GONE, _TOO_MANY) or self.status >= 500


@contextmanager
def suppress_status(*statuses: int) -> Iterator[None]:
    """Suppress a `KubeError` with one of these HTTP statuses."""
    try:
        yield
    except KubeError as error:
        if error.status not in statuses:
            raise


@dataclass(frozen=True, slots=True)
class Listing:
    """A consistent list of all objects of a resource."""

    items: tuple[Body, ...]
    version: int
    """Resource version of the list."""


class KubeClient:
    """Client of the API server.

    Every request has a timeout, is retried on transient errors, and raises `KubeError` if it fails.
    """

    def __init__(self, client: ApiClient, observe: Callable[[str, str, int], None] = lambda *_: None) -> None:
        """Wrap `client`. `observe` receives verb, kind and HTTP status (0 without a response) of every attempt."""
        self._client = client
        self._observe = observe
        self.may_write: Callable[[], bool] = lambda: True
        """Checked before each write attempt, except for Leases."""

    async def list(self, resource: Resource, *, namespace: str = "", selector: str = "") -> Listing:
        """List the objects that match a label selector, with pagination. An empty namespace selects all."""
        while True:
            with suppress_status(GONE):
                return await self._list_pages(resource, namespace, selector)
            logger.info("a paginated list expired and is restarted", extra={"kind": resource.kind})

    async def _list_pages(self, resource: Resource, namespace: str, selector: str) -> Listing:
        items: list[Body] = []
        query = {"limit": str(_PAGE_SIZE)} | ({"labelSelector": selector} if selector else {})
        while True:
            page = await self._request("list", "GET", resource, resource.path(namespace), query)
            items += page.get("items") or ()
            token = page["metadata"].get("continue")
            if not token:
                return Listing(tuple(items), int(page["metadata"]["resourceVersion"]))
            query["continue"] = token

    async def find_by_name(self, resource: Resource, namespace: str, name: str) -> Body | None:
        """Return the object with this name, or None. Needs only the `list` permission."""
        return next(iter(await self.list_by_name(resource, name, namespace)), None)

    async def list_by_name(self, resource: Resource, name: str, namespace: str = "") -> tuple[Body, ...]:
        """Return the objects with this name, by default in all namespaces."""
        query = {"fieldSelector": f"metadata.name={name}"}
        page = await self._request("list", "GET", resource, resource.path(namespace), query)
        return tuple(page.get("items") or ())

    async def list_events(self, namespace: str, uid: str) -> tuple[Body, ...]:
        """Return the first page of the Events about one object."""
        query = {"fieldSelector": f"involvedObject.uid={uid}", "limit": str(_PAGE_SIZE)}
        page = await self._request("list", "GET", EVENTS, EVENTS.path(namespace), query)
        return tuple(page.get("items") or ())

    async def is_served(self, resource: Resource) -> bool:
        """Return whether the API server serves the resource at this version."""
        with suppress_status(_NOT_FOUND):
            found = await self._request("discover", "GET", resource, resource.root)
            return any(entry["name"] == resource.plural for entry in found.get("resources", ()))
        return False

    async def try_list(self, resource: Resource, namespace: str = "") -> None:
        """List a single object, to raise the error with which a whole list would fail."""
        await self._request("list", "GET", resource, resource.path(namespace), {"limit": "1"})

    async def can_list(self, resource: Resource, namespace: str = "") -> bool:
        """Return whether RBAC allows listing the resource. The roles of an older chart may not."""
        with suppress_status(FORBIDDEN):
            await self.try_list(resource, namespace)
            return True
        logger.warning("RBAC forbids listing %s, so they are ignored", resource.path(namespace))
        return False

    async def get_schemas(self, resource: Resource) -> dict[str, Body]:
        """Return the OpenAPI schemas of the resource's group and version by kind; empty until they are published."""
        with suppress_status(_NOT_FOUND):
            document = await self._request("discover", "GET", resource, f"/openapi/v3{resource.root}")
            found = document.get("components", {}).get("schemas", {})
            return {name.rsplit(".", 1)[-1]: schema for name, schema in found.items()}
        return {}

    async def apply(self, body: Body, *, manager: str = MANAGER, force: bool = True, dry_run: bool = False) -> Body:
        """Create or update an object with server-side apply, and return the result.

        Args:
            body: The fields to apply.
            manager: The field manager.
            force: Whether to take over fields that another manager owns.
            dry_run: Whether to run validation and admission only.
        """
        resource, meta = BY_KIND[body["kind"]], body["metadata"]
        path = resource.path(meta.get("namespace", ""), meta["name"])
        query = {"fieldManager": manager, "force": str(force).lower()} | ({"dryRun": "All"} if dry_run else {})
        return await self._request("apply", "PATCH", resource, path, query, body)

    async def patch(self, resource: Resource, namespace: str, name: str, uid: str, fields: Body) -> Body | None:
        """Send a JSON merge patch to the object with this UID. Return the result, or None if the object is gone.

        Unlike an apply, this can remove fields that other managers own.
        """
        body = {**fields, "metadata": {**fields.get("metadata", {}), "uid": uid}}
        path = resource.path(namespace, name)
        with suppress_status(_NOT_FOUND):
            return await self._request("patch", "PATCH", resource, path, {"fieldManager": MANAGER}, body)
        return None

    async def create(self, body: Body) -> None:
        """Create an object, unless its name is already taken."""
        resource = BY_KIND[body["kind"]]
        path = resource.path(body["metadata"].get("namespace", ""))
        with suppress_status(CONFLICT):
            await self._request("create", "POST", resource, path, {"fieldManager": MANAGER}, body)

    async def apply_status(self, body: Body) -> Body | None:
        """Apply an object's status. Return None if the object was deleted or recreated."""
        resource, meta = BY_KIND[body["kind"]], body["metadata"]
        path = resource.path(meta["namespace"], meta["name"], "status")
        query = {"fieldManager": MANAGER, "force": "true"}
        with suppress_status(_NOT_FOUND, CONFLICT):  # in a conflict, the UID does not match
            return await self._request("status", "PATCH", resource, path, query, body)
        return None

    async def delete(
        self, resource: Resource, namespace: str, name: str, uid: str, *, immediately: bool = False
    ) -> Body | None:
        """Delete the object with this UID, and never a newer one with the same name.

        With `immediately`, there is no grace period and no wait for the kubelet.

        Returns:
            The object if it is still terminating, otherwise None or a Status.
        """
        options = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": uid},
            "propagationPolicy": "Background",
            **({"gracePeriodSeconds": 0} if immediately else {}),
        }
        with suppress_status(_NOT_FOUND, CONFLICT):
            return await self._request("delete", "DELETE", resource, resource.path(namespace, name), {}, options)
        return None

    async def evict(self, namespace: str, name: str, uid: str, *, dry_run: bool = False) -> None:
        """Evict the pod with this UID, if it exists.

        Raises:
            KubeError: The request failed, with status 429 if a PodDisruptionBudget forbids the eviction.
        """
        options = {"preconditions": {"uid": uid}, **({"dryRun": ["All"]} if dry_run else {})}
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}, "deleteOptions": options}
        with suppress_status(_NOT_FOUND, CONFLICT):
            await self._request("evict", "POST", PODS, PODS.path(namespace, name, "eviction"), {}, body)

    async def _request(
        self,
        verb: str,
        method: str,
        resource: Resource,
        path: str,
        query: Mapping[str, str] | None = None,
        body: Body | None = None,
    ) -> Body:
        """Send a request, and retry transient errors with exponential backoff and jitter."""
        for attempt in range(1, _MAX_ATTEMPTS + 1):
            if method != "GET" and resource is not LEASES and not self.may_write():
                raise KubeError(f"{verb} {resource.kind} {path}: not sent because the operator's Lease has expired", 0)
            status, result, retry_after = await self._attempt(verb, method, path, query or {}, body)
            self._observe(verb, resource.kind, status)
            if 200 <= status < 300:
                return result
            if attempt == _MAX_ATTEMPTS or not _should_retry(status, method, body):
                break
            delay = min(_MAX_BACKOFF, _INITIAL_BACKOFF * 2**attempt) * random.uniform(0.5, 1.0)
            await asyncio.sleep(max(delay, retry_after))
        raise KubeError(f"{verb} {resource.kind} {path}: {result.get('message', 'no response')}", status)

    async def _attempt(
        self, verb: str, method: str, path: str, query: Mapping[str, str], body: Body | None
    ) -> tuple[int, Body, float]:
        """Return the HTTP status (0 without a response), the response body, and Retry-After in seconds."""
        kind = _CONTENT_TYPES.get(verb, "application/json")
        arguments = await self._client.param_serialize(
            method,
            path + (f"?{urlencode(query)}" if query else ""),
            header_params={"Accept": "application/json", "Content-Type": kind},
            body=body,
            auth_settings=["BearerToken"],
        )
        try:
            response = await self._client.call_api(*arguments, _request_timeout=_REQUEST_SECONDS)
            text = await response.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return 0, {"message": f"no response from the API server: {error or type(error).__name__}"}, 0.0
        try:
            return response.status, json.loads(text), _parse_retry_after(response.headers.get("Retry-After"))
        except ValueError:
            return response.status, {"message": text[:200].decode(errors="replace")}, 0.0


async def retry_until_available(request: Callable[[], Awaitable[_Result]], seconds: float = 5.0) -> _Result:
    """Call `request` every `seconds` for as long as the API server is unreachable or overloaded.

    Raises:
        KubeError: The error is not transient.
    """
    while True:
        try:
            return await request()
        except KubeError as error:
            if not error.is_transient:
                raise
            logger.warning("waiting for the API server: %s", error)
        await asyncio.sleep(seconds)


def _should_retry(status: int, method: str, body: Body | None) -> bool:
    """Return whether a retry may succeed. A conflict between patches is transient, one on a name or UID is not."""
    if (body or {}).get("kind") == "Eviction":  # 429 and 500 are the verdicts of disruption budgets
        return status == 0
    is_patch_race = method == "PATCH" and "uid" not in (body or {}).get("metadata", {})
    return status in (0, _TOO_MANY) or status >= 500 or (status == CONFLICT and is_patch_race)


def _parse_retry_after(text: str | None) -> float:
    return min(_MAX_RETRY_AFTER, float(text)) if text and text.isdigit() else 0.0


@asynccontextmanager
async def connect(observe: Callable[[str, str, int], None] = lambda *_: None) -> AsyncIterator[KubeClient]:
    """Connect with KUBECONFIG if it is set, otherwise with the pod's service account."""
    configuration = Configuration()
    if "KUBECONFIG" not in os.environ and _IN_CLUSTER in os.environ:
        load_incluster_config(client_configuration=configuration)
    else:
        await load_kube_config(os.environ.get("KUBECONFIG"), client_configuration=configuration, persist_config=False)
    configuration.connection_pool_maxsize = 32
    async with ApiClient(configuration) as client:
        client.user_agent = MANAGER
        yield KubeClient(client, observe)
