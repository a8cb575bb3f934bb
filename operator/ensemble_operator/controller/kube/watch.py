"""Watches through kopf that survive errors of the API server.

Only `on.event` handlers are registered, so kopf writes neither annotations nor finalizers.

kopf 1.45 stops the operator on any ERROR event except "410 Gone", and on a paginated list that expires. It has no
setting to restart the watch instead, no hook that reports a whole list, and one list of namespaces for all resources.
`restart_watches_on_error` and `deliver_whole_lists` therefore wrap two private functions. pyproject.toml pins kopf's
minor version, and test_watch.py checks these assumptions.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import kopf
from kopf._cogs.clients import errors, fetching, watching

from ensemble_operator.controller.kube.client import GONE, Body, Listing
from ensemble_operator.controller.kube.resources import Resource

EventHandler = Callable[[Resource, Mapping[str, Any]], None]
"""Receives a resource and one of its raw watch events."""
ListHandler = Callable[[Resource, str, Listing], None]
"""Receives a resource, a namespace or an empty string for all, and the objects there."""

_RETRY_DELAYS = (0.2, 0.5, 1.0, 2.0, 3.0, 5.0, 8.0, 10.0, 10.0, 15.0, 30.0)

logger = logging.getLogger(__name__)
_original_watch = watching.continuous_watch
_original_fetch = fetching.fetch_objs


class EndlessBackoff:
    """Retry delays in seconds. The sequence is infinite, because kopf stops the operator when it runs out."""

    def __iter__(self) -> Iterator[float]:
        """Start from the shortest delay."""
        yield from _RETRY_DELAYS
        while True:
            yield _RETRY_DELAYS[-1]


class NoDiffBase(kopf.DiffBaseStorage):
    """Disables kopf's per-object copies, which only change-detecting handlers need."""

    def build(self, *, body: kopf.Body, extra_fields: Iterable[Any] | None = None) -> kopf.BodyEssence:
        """Return an empty essence, since only raw events are handled."""
        return {}

    def fetch(self, *, body: kopf.Body) -> None:
        """Return None, since nothing is stored."""

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Store nothing."""


def login(**arguments: Any) -> kopf.ConnectionInfo | None:
    """Return kopf's credentials. In a cluster, connect to the API server by IP address, so that DNS is not needed."""
    found = kopf.login_with_service_account(**arguments)
    if found is None:
        return kopf.login_with_kubeconfig(**arguments)
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST", ""), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    address = f"[{host}]" if ":" in host else host
    return replace(found, server=f"https://{address}:{port}") if host else found


def deliver_whole_lists(resources: Iterable[Resource], on_list: ListHandler) -> None:
    """Pass the list that precedes each start of a watch to `on_list`, instead of an event for each object.

    Only a whole list shows what was deleted while no watch ran. kopf would also start a task for each object.
    """
    by_version = {(resource.version, resource.plural): resource for resource in resources}

    async def fetch(**arguments: Any) -> AsyncIterator[tuple[Any, str]]:
        resource = by_version.get((arguments["resource"].version, arguments["resource"].plural))
        bodies: list[Body] = []
        async for page, version in _original_fetch(**arguments):
            if resource is None:
                yield page, version
            else:
                bodies += cast(Sequence[Body], page)
        if resource is not None:
            on_list(resource, arguments["namespace"] or "", Listing(tuple(bodies), int(version)))
            bodies.clear()
            yield (), version  # the watch continues from there

    fetching.__dict__["fetch_objs"] = fetch


def restart_watches_on_error(scopes: Mapping[Resource, Sequence[str]]) -> None:
    """Make kopf restart a watch with exponential backoff when the server aborts it.

    Args:
        scopes: The namespaces in which to watch each resource, if kopf runs cluster-wide.
    """
    by_plural = {resource.plural: namespaces for resource, namespaces in scopes.items()}
    delays: dict[object, Iterator[float]] = defaultdict(lambda: iter(EndlessBackoff()))

    async def watch_all(**arguments: Any) -> AsyncIterator[Any]:
        namespaces = by_plural.get(arguments["resource"].plural, ("",))
        streams = [watch(**arguments | {"namespace": namespace or None}) for namespace in namespaces]
        async for event in streams[0] if len(streams) == 1 else _merge(streams):
            yield event

    async def watch(**arguments: Any) -> AsyncIterator[Any]:
        resource = arguments["resource"]
        try:
            async for event in _original_watch(**arguments):
                if _is_live(event):
                    delays.pop(resource, None)
                yield event
        except (watching.WatchingError, errors.APIError) as error:
            if not _can_restart_after(error):
                raise
            logger.warning("restarting the watch of %s: %s", resource, error)
            await asyncio.sleep(next(delays[resource]))

    watching.__dict__["continuous_watch"] = watch_all  # `infinite_watch` resolves it on every restart


def _is_live(event: object) -> bool:
    """Return whether an event comes from the watch, and not from the list that precedes it."""
    return isinstance(event, dict) and event["type"] is not None


def _can_restart_after(error: Exception) -> bool:
    """Return whether the server aborted a watch or let a list expire, as opposed to rejecting the request."""
    return not isinstance(error, errors.APIError) or error.status == GONE


async def _merge(streams: Sequence[AsyncIterator[Any]]) -> AsyncIterator[Any]:
    """Yield the items of all streams as they arrive, until one of them ends or fails."""
    pending = {asyncio.ensure_future(anext(stream)): stream for stream in streams}
    try:
        while True:
            done, _ = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if isinstance(task.exception(), StopAsyncIteration):
                    return
                yield task.result()
                stream = pending.pop(task)
                pending[asyncio.ensure_future(anext(stream))] = stream
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


def build_registry(resources: Mapping[Resource, str], on_event: EventHandler) -> kopf.OperatorRegistry:
    """Register the login handler, and pass every raw event of `resources` to `on_event`."""
    registry = kopf.OperatorRegistry()
    kopf.on.login(registry=registry)(login)  # otherwise kopf imports another client library
    for resource in resources:
        kopf.on.event(resource.group, resource.version, resource.plural, id=resource.plural, registry=registry)(
            _make_handler(resource, on_event)
        )
    return registry


def _make_handler(kind: Resource, on_event: EventHandler) -> Any:
    async def handle(event: Mapping[str, Any], **_: Any) -> None:
        on_event(kind, event)

    return handle


def kopf_settings(resources: Mapping[Resource, str]) -> kopf.OperatorSettings:
    """Configure kopf: server-side label selectors, no namespace or CRD scanning, and no Events."""
    settings = kopf.OperatorSettings()
    settings.posting.enabled = False
    settings.scanning.disabled = True
    settings.networking.request_timeout = 30
    settings.networking.connect_timeout = 10
    settings.networking.error_backoffs = EndlessBackoff()
    settings.watching.connect_timeout = 10
    settings.watching.chunk_size = 500
    settings.queueing.idle_timeout = 1
    settings.persistence.diffbase_storage = NoDiffBase()
    for resource, selector in resources.items():
        if selector:
            settings.watching.label_selectors[resource.group, resource.version, resource.plural] = selector
    return settings
