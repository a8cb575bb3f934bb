"""Sends a request to a service, and compares two responses."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from itertools import zip_longest
from typing import Any
from urllib.parse import urlsplit

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.json_leaves import VaryingKeys, clear_json_parts, list_json_leaves
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.replay.requests import Request
from ensemblectl.errors import ServerUnreachableError

_RESPONSE_SECONDS = 300.0
_MAX_BODY_BYTES = 64 * 2**20
_CHUNK_BYTES = 2**16
_SHOWN_CHARACTERS = 80
_FLOAT = re.compile(r"((?<![\w.])\d+\.\d+(?:e[-+]?\d+)?(?![\w.]\d))")
_MISSING = object()


@dataclass(frozen=True)
class Response:
    """The parts of a response that are compared."""

    status: int
    location: str
    body: bytes


@dataclass(frozen=True)
class Service:
    """An HTTP server."""

    url: str
    headers: Mapping[str, str] = field(default_factory=dict)
    """The defaults for its requests."""

    def __post_init__(self) -> None:
        try:
            parts = urlsplit(self.url)
            has_address = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
        except ValueError:
            has_address = False
        if not has_address or "@" in parts.netloc or parts.query:
            raise DataError("expected a URL such as http://HOST:PORT; put any credential into the requests' headers")

    @property
    def host(self) -> str:
        """Its name, with any port."""
        return urlsplit(self.url).netloc

    def send(self, request: Request) -> Response:
        """Send a request once.

        Raises:
            ServerUnreachableError: There is no whole response within the limits.
        """
        parts = urlsplit(self.url)
        connect = HTTPSConnection if parts.scheme == "https" else HTTPConnection
        headers = {**self.headers, **request.headers}
        try:
            with closing(connect(parts.netloc, timeout=_RESPONSE_SECONDS)) as connection:
                connection.request(request.method, parts.path.rstrip("/") + request.target, request.body, headers)
                with connection.getresponse() as response:
                    return Response(response.status, response.getheader("Location", ""), _read_body(response))
        except (OSError, HTTPException) as error:
            raise ServerUnreachableError(f"{self.url}: no response to line {request.line}: {error}") from error


def _read_body(response: HTTPResponse) -> bytes:
    deadline = time.monotonic() + _RESPONSE_SECONDS
    body = bytearray()
    while chunk := response.read1(_CHUNK_BYTES):
        body += chunk
        if len(body) > _MAX_BODY_BYTES or time.monotonic() > deadline:
            limits = f"{_MAX_BODY_BYTES // 2**20} MiB or {_RESPONSE_SECONDS:.0f} s"
            raise HTTPException(f"its body exceeds {limits}; remove the request")
    return bytes(body)


def find_difference(old: Response, new: Response, tolerance: float, ignored: VaryingKeys) -> str | None:
    """Describe the first difference between two responses, or return None.

    Floats may differ by rounding, also within a text, because an engine sums in another order than its model.
    """
    if old.status != new.status:
        return _describe("the status", old.status, new.status)
    if old.location != new.location:
        return _describe("the header Location", old.location, new.location)
    if old.body == new.body:
        return None
    for place, expected, actual in _pair_parts(old.body, new.body, ignored):
        if not _is_same_value(expected, actual, tolerance):
            return _describe(place, expected, actual)
    return None


def _pair_parts(old: bytes, new: bytes, ignored: VaryingKeys) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name and both values of each part of two bodies."""
    try:
        old_leaves, new_leaves = _parse_leaves(old, ignored), _parse_leaves(new, ignored)
    except (ValueError, RecursionError):
        for expected, actual in zip_longest(_split_text(old), _split_text(new), fillvalue=_MISSING):
            yield "the text", expected, actual
        return
    for path in old_leaves | new_leaves:
        place = repr(".".join(map(str, path))) if path else "the body"
        yield place, old_leaves.get(path, _MISSING), new_leaves.get(path, _MISSING)


def _parse_leaves(body: bytes, ignored: VaryingKeys) -> dict[tuple[str | int, ...], Any]:
    return dict(list_json_leaves(clear_json_parts(json.loads(body), ignored)))


def _split_text(body: bytes) -> Iterator[str | float]:
    """Yield the floats of a text, and the lines between them."""
    for index, part in enumerate(_FLOAT.split(body.decode(errors="surrogateescape"))):
        yield from [float(part)] if index % 2 else part.splitlines(keepends=True)


def _is_same_value(expected: Any, actual: Any, tolerance: float) -> bool:
    if type(expected) is not type(actual):
        return False
    if not isinstance(expected, float):
        return bool(expected == actual)
    are_nan = math.isnan(expected) and math.isnan(actual)
    return are_nan or math.isclose(expected, actual, rel_tol=tolerance, abs_tol=tolerance * tolerances.FP32.relative)


def _describe(place: str, expected: Any, actual: Any) -> str:
    return f"{place} was {_format_value(expected)}, and is {_format_value(actual)}"


def _format_value(value: Any) -> str:
    """JSON escapes the control codes of a terminal."""
    text = "missing" if value is _MISSING else json.dumps(value)
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}..."
