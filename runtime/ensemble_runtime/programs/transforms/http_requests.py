"""An HTTP request on its way from the gateway to a saved web app. Pure."""

from __future__ import annotations

from typing import NamedTuple

Headers = list[tuple[bytes, bytes]]
Address = tuple[str, int]


class HttpRequest(NamedTuple):
    """A request as its client has sent it."""

    method: str
    path: bytes
    """It is still percent-encoded."""
    query: bytes
    version: str
    """"1.1" or "1.0"."""
    headers: Headers
    """In their order, with lower-case names."""
    body: bytes
    """The whole body, without the framing of chunks."""
    client: Address
    server: Address
    scheme: str
