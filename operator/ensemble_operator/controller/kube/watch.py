"""Watches that survive errors of the API server.

kopf 1.45 takes every ERROR event but "410 Gone" for the end of the operator, and so it does a listing that expires
between two of its pages. Both are news of one watch: it begins anew, with a listing of its own, after a growing pause.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import kopf
from kopf._cogs.clients import errors, watching

_GONE = 410
_RETRY_DELAYS = (0.2, 0.5, 1.0, 2.0, 3.0, 5.0, 8.0, 10.0, 10.0, 15.0, 30.0)

logger = logging.getLogger(__name__)
_kopfs = watching.continuous_watch


class EndlessBackoff:
    """Seconds between attempts; they never end, for a watch that is given up ends the operator."""

    def __iter__(self) -> Iterator[float]:
        """From the first."""
        yield from _RETRY_DELAYS
        while True:
            yield _RETRY_DELAYS[-1]


class NoDiffBase(kopf.DiffBaseStorage):
    """Spares kopf the copies of every object by which it finds changes for handlers that this operator has none of."""

    def build(self, *, body: kopf.Body, extra_fields: Iterable[Any] | None = None) -> kopf.BodyEssence:
        """Nothing: only raw events are handled."""
        return {}

    def fetch(self, *, body: kopf.Body) -> None:
        """Nothing was stored."""

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Never asked for without a handler of changes."""


def login(**arguments: Any) -> kopf.ConnectionInfo | None:
    """How kopf connects: in a cluster to the address that its pod is told, for which no DNS has to answer."""
    found = kopf.login_with_service_account(**arguments)
    if found is None:
        return kopf.login_with_kubeconfig(**arguments)
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST", ""), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    address = f"[{host}]" if ":" in host else host
    return replace(found, server=f"https://{address}:{port}") if host else found


def outlast_errors(broken: Callable[[], None]) -> None:
    """Have kopf begin a watch anew where the server breaks it off.

    Args:
        broken: Called for each watch that ended so; what was deleted before the next one began goes unreported.
    """
    pauses: dict[object, Iterator[float]] = defaultdict(lambda: iter(EndlessBackoff()))

    async def watch(**arguments: Any) -> AsyncIterator[Any]:
        resource = arguments["resource"]
        try:
            async for event in _kopfs(**arguments):
                if isinstance(event, dict) and event["type"] is not None:  # news, not the listing before them
                    pauses.pop(resource, None)
                yield event
        except (watching.WatchingError, errors.APIError) as error:
            if isinstance(error, errors.APIError) and error.status != _GONE:
                raise
            logger.warning("a watch of %s begins anew: %s", resource, error)
            await asyncio.sleep(next(pauses[resource]))
        broken()

    watching.__dict__["continuous_watch"] = watch  # where `infinite_watch` looks for it
