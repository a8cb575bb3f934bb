"""The progress of running requests, which clients poll by their request's ID."""

from __future__ import annotations

from typing import Protocol
from weakref import WeakValueDictionary

from ensemble_runtime.server.gateway.auth import ApiClient


class RunningRequest(Protocol):
    """The interface that `ProgressTable` needs from a request."""

    @property
    def progress(self) -> float | None:
        """The finished fraction of the work, or None once the request has left the pipeline."""


class ProgressTable:
    """The requests of one gateway that have an ID. An entry disappears with its request."""

    def __init__(self) -> None:
        self._requests: WeakValueDictionary[tuple[str, str], RunningRequest] = WeakValueDictionary()

    def add(self, client: ApiClient | None, request_id: str, request: RunningRequest) -> None:
        """Track a request. It replaces an earlier one of the same client with the same ID."""
        self._requests[_make_key(client, request_id)] = request

    def read(self, client: ApiClient | None, request_id: str) -> float | None:
        """Return the progress of one of the client's own requests, or None if it is not running."""
        request = self._requests.get(_make_key(client, request_id))
        return None if request is None else request.progress


def _make_key(client: ApiClient | None, request_id: str) -> tuple[str, str]:
    return "" if client is None else client.name, request_id
