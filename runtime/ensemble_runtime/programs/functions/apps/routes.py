"""Names the route of a request, for the metrics and the access log. Pure.

A path may hold any number of IDs, so a route is its pattern. Flask and Starlette leave that in the request. For any
other framework, and for a request without a response, it is guessed from the path.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

_MAX_SEGMENTS = 8
_is_word = re.compile(r"[A-Za-z_.-]{0,24}|[A-Za-z_-]{1,24}\d").fullmatch


def find_wsgi_route(environ: Mapping[str, Any]) -> str:
    """Return the pattern that the app has matched, or an empty string. Flask forgets it after `start_response`."""
    rule = getattr(environ.get("werkzeug.request"), "url_rule", None)
    return "" if rule is None else str(rule)


def find_asgi_route(scope: Mapping[str, Any], path: bytes) -> str:
    """Return the pattern that the app has matched for a path, or an empty string."""
    route = scope.get("route")
    pattern = getattr(route, "path", None)
    if not isinstance(pattern, str):
        return ""
    if hasattr(route, "routes"):  # it mounts an app without routes, such as that of static files
        return pattern + "/{path}"
    # The pattern lacks the prefix of an included router or of a mount.
    prefix_segments = path.count(b"/") - pattern.count("/")
    if prefix_segments <= 0 or ":path}" in pattern:
        return pattern
    return guess_route(b"/".join(path.split(b"/")[: 1 + prefix_segments])) + pattern


def guess_route(path: bytes) -> str:
    """Return a path with a placeholder for each segment that is not a word, such as ``v2``."""
    segments = path.decode("latin-1").split("/", _MAX_SEGMENTS)
    return "/".join(segment if _is_word(segment) else "{id}" for segment in segments)
