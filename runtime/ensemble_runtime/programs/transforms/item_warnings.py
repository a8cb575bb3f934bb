"""Logs warnings about an item with the ID of its request, which `ensemblectl` derives from the item's file name."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

logger = logging.getLogger(__name__)

_MAX_ID_LENGTH = 256
_request_id: ContextVar[str | None] = ContextVar("request_id", default=None)


@contextmanager
def attribute_warnings(request_id: str | None) -> Iterator[None]:
    """Attribute the warnings that this thread logs in the block to a request."""
    token = _request_id.set(request_id)
    try:
        yield
    finally:
        _request_id.reset(token)


def warn_about_item(message: str) -> None:
    """Log a warning about the item that `Transform.split` has received."""
    request_id = _request_id.get()
    if request_id is None:
        logger.warning("a request without an `id`: %s", message)
    else:
        logger.warning("request %r: %s", request_id[:_MAX_ID_LENGTH], message)
