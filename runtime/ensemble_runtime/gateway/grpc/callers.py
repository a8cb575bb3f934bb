"""Who asks over gRPC, and whose trace a call belongs to: what HTTP has in headers is metadata here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

from ensemble_runtime.gateway.auth import ApiClient
from ensemble_runtime.gateway.request import InferenceService
from ensemble_runtime.util.trace_context import TRACE_HEADERS

Context: TypeAlias = Any
"""A `grpc.aio.ServicerContext`; the package has no types."""


def client_of(inference: InferenceService, context: Context) -> ApiClient | None:
    """Who asks, where clients have keys.

    Raises:
        RefusedError: the key is none.
    """
    clients = inference.clients
    if clients is None:
        return None
    given = dict(context.invocation_metadata()).get("authorization")
    return clients.known(given.encode() if isinstance(given, str) else given)


def trace_of(inference: InferenceService, context: Context) -> Mapping[str, str] | None:
    """What `trace_context` reads, where somebody wants to hear of it."""
    if inference.tracer is None:
        return None
    return {name: value for name, value in context.invocation_metadata() if name in TRACE_HEADERS}
