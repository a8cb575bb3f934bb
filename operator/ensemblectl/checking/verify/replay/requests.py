"""Reads the requests to replay, and rejects those that may have side effects."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any, Self
from urllib.parse import quote

from pydantic import BaseModel, ConfigDict, Field, StringConstraints, ValidationError, model_validator

from ensemble_runtime.config.transforms.functions import JSON_TYPE, FunctionsOptions
from ensemble_runtime.errors import DataError
from ensemblectl.data.files import read_bytes
from ensemblectl.util.messages import format_names

_EXAMPLE = '{"method": "POST", "path": "/predict", "json": {"age": 31}}'
_URL_CHARACTERS = "/?=&%:@+,;!$'()*[]"
_FRAMING_HEADERS = ("content-length", "transfer-encoding", "connection")
"""A recorded request may have them, and the client sets its own."""

_HeaderName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.-]+$", max_length=256)]
_HeaderValue = Annotated[str, StringConstraints(pattern=r"^[ -~]*$", max_length=8192)]


class _Line(BaseModel):
    model_config = ConfigDict(extra="forbid")

    method: str | None = Field(None, pattern=r"^[A-Za-z]{1,16}$")
    path: str = Field(pattern=r"^/[^\x00-\x1f#]*$", max_length=8192)
    headers: dict[_HeaderName, _HeaderValue] = Field({}, max_length=64)
    document: Any = Field(None, alias="json")
    body: str | None = None

    @model_validator(mode="after")
    def _check_one_body(self) -> Self:
        if "document" in self.model_fields_set and self.body is not None:
            raise ValueError("`json` excludes `body`")
        return self


@dataclass(frozen=True)
class Request:
    """One line of the file."""

    line: int
    method: str
    target: str
    """The path with its query, as it is sent."""
    headers: Mapping[str, str]
    """By their lower-case names."""
    body: bytes | None

    @property
    def route(self) -> str:
        """Such as "POST /predict". It lacks the query, which may hold a credential."""
        return f"{self.method} {self.target.partition('?')[0]}"


def read_requests(file: Path, functions: FunctionsOptions | None) -> list[Request]:
    """Return the requests of a JSON Lines file. Each also gets the headers with which the app was saved.

    Raises:
        DataError: The file is unreadable or empty, or a line is no request.
    """
    saved_headers = {} if functions is None or functions.app is None else functions.app.headers
    requests = []
    for number, text in enumerate(read_bytes(file).splitlines(), 1):
        if not text.strip():
            continue
        try:
            line = _Line.model_validate_json(text)
        except ValidationError as error:
            problem = error.errors()[0]
            cause = ": ".join([*map(str, problem["loc"][:1]), problem["msg"]])
            raise DataError(f"{file}, line {number}: {cause}; write each request as {_EXAMPLE}") from None
        requests.append(_build_request(number, line, saved_headers))
    if not requests:
        raise DataError(f"{file}: it has no requests; write one on each line, as {_EXAMPLE}")
    return requests


def _build_request(number: int, line: _Line, saved_headers: Mapping[str, str]) -> Request:
    headers = dict(saved_headers)
    body = None if line.body is None else line.body.encode()
    if "document" in line.model_fields_set:
        body = json.dumps(line.document).encode()
        headers["content-type"] = JSON_TYPE
    headers |= {name.lower(): value for name, value in line.headers.items()}
    headers = {name: os.path.expandvars(value) for name, value in headers.items() if name not in _FRAMING_HEADERS}
    for name, value in headers.items():
        if not (value.isascii() and value.isprintable()):
            raise DataError(f"line {number}: a variable in the header {name} is not printable ASCII; correct it")
    method = line.method or ("GET" if body is None else "POST")
    return Request(number, method.upper(), quote(line.path, safe=_URL_CHARACTERS), headers, body)


def is_saved_route(request: Request, functions: FunctionsOptions | None) -> bool:
    """Return whether a request is one of the kind that `save` has sent."""
    if functions is None or functions.app is None or request.method != functions.app.method:
        return False
    path, query = (part.decode() for part in functions.app.split_target())
    own_path, _, own_query = request.target.partition("?")
    return own_path == path and (request.method == "GET" or own_query == query)


def check_side_effects(requests: Sequence[Request], functions: FunctionsOptions | None, allowed: Sequence[str]) -> None:
    """Raise `DataError` if a request may have side effects, and no pattern allows it. Apps even retrain on GET."""
    has_safe_route = functions is not None and not functions.side_effects
    patterns = [_normalize_pattern(pattern) for pattern in allowed]
    rejected: dict[str, Request] = {}
    for request in requests:
        is_safe = has_safe_route and is_saved_route(request, functions)
        if not is_safe and not any(fnmatchcase(request.route, pattern) for pattern in patterns):
            rejected.setdefault(request.route, request)
    if not rejected:
        return
    first = next(iter(rejected.values()))
    is_known = is_saved_route(first, functions)
    cause = "has side effects" if is_known else "may have side effects, because `save` has not called it"
    others = f", and so may {format_names(list(rejected)[1:])}" if len(rejected) > 1 else ""
    raise DataError(
        f"--requests: {first.route} (line {first.line}) {cause}{others}; nothing was sent; remove such lines, or pass "
        f"--allow '{first.route}' if both services may run it"
    )


def _normalize_pattern(pattern: str) -> str:
    """A path alone stands for every method."""
    *method, path = pattern.split(maxsplit=1) or [""]
    return f"{method[0].upper() if method else '*'} {path}"
