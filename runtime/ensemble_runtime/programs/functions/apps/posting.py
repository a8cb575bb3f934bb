"""Presents a web app as a function of a record: it posts the record, and returns the content of the response."""

from __future__ import annotations

import json
import mimetypes
import os
import re
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from ensemble_runtime.config.transforms.functions import FORM_TYPE, MULTIPART_TYPE, AppOptions
from ensemble_runtime.data.tables.json_values import dump_json
from ensemble_runtime.programs.functions.apps.interfaces import WebApp, WholeResponse
from ensemble_runtime.programs.transforms.http_requests import HttpRequest

_ADDRESS = ("127.0.0.1", 8000)
_SHOWN_CHARACTERS = 300
_MARKUP = re.compile(r"<(style|script)\b.*?</\1>|<[!/a-z][^<>]*>", re.DOTALL | re.IGNORECASE)
_MAX_PAGE_CHARACTERS = 2**16
_MOVED_STATUSES = (301, 307, 308)
"""The app has not handled the record, as when the path lacks a slash. With 302 or 303, it has."""


class AppResponseError(RuntimeError):
    """The app has responded to a record with an error."""

    def __init__(self, message: str, response: WholeResponse) -> None:
        super().__init__(message)
        self.response = response


class AppFunction:
    """The function of a project that is a web app."""

    def __init__(self, app: WebApp, options: AppOptions) -> None:
        self.app = app
        self._options = options

    def __call__(self, record: Any) -> Any:
        response = self.app.fetch(self._build_request(record))
        text = _decode_body(response)
        route = f"{self._options.method} {self._options.path}"
        if response.status in _MOVED_STATUSES:
            target = response.find_header(b"location")
            raise AppResponseError(f"{route} is redirected to {target}; pass that as --path", response)
        if response.status >= 400:
            if "html" in response.find_header(b"content-type"):
                text = _MARKUP.sub(" ", text[:_MAX_PAGE_CHARACTERS])
            shown = " ".join(text.split())[:_SHOWN_CHARACTERS]
            raise AppResponseError(f"{route} has got the status {response.status}: {shown}", response)
        try:
            return json.loads(text)
        except ValueError:  # such as the HTML page of a form
            return response.find_header(b"location") or text

    def _build_request(self, record: Any) -> HttpRequest:
        headers = {"host": "localhost", "accept": "*/*"}
        # A credential is the name of a variable, so that the folder does not hold it.
        headers |= {name: os.path.expandvars(value) for name, value in self._options.headers.items()}
        path, query = self._options.split_target()
        method = self._options.method
        if method == "GET":
            body = b""
            query = b"&".join(filter(None, [query, _encode_query(record)]))
        else:
            body, content_type = _encode_body(record, self._options)
            headers |= {"content-type": content_type, "content-length": str(len(body))}
        encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
        return HttpRequest(method, path, query, "1.1", encoded, body, _ADDRESS, _ADDRESS, "http")


def _encode_query(record: Any) -> bytes:
    """A text is a query already."""
    if isinstance(record, str):
        return quote(record.removeprefix("?"), safe="/?=&%:@+,;[]").encode()
    return urlencode(_list_fields(record)).encode()


def _encode_body(record: Any, options: AppOptions) -> tuple[bytes, str]:
    """Return the body for a record, and its Content-Type."""
    if options.posts_json:
        return dump_json(record, allow_nan=True).encode(), options.content_type
    if options.content_type == MULTIPART_TYPE:
        from urllib3 import encode_multipart_formdata  # every project imports this module

        return encode_multipart_formdata([(key, _to_part(value)) for key, value in _list_fields(record)])
    if options.content_type == FORM_TYPE:
        return urlencode(_list_fields(record)).encode(), FORM_TYPE
    return record.read_bytes() if isinstance(record, Path) else record.encode(), options.content_type


def _list_fields(record: Mapping[Any, Any]) -> list[tuple[str, Any]]:
    """A list repeats its field, and a null is an empty one."""
    fields = []
    for key, values in record.items():
        for value in values if isinstance(values, list) else [values]:
            fields.append((str(key), "" if value is None else value))
    return fields


def _to_part(value: Any) -> Any:
    if not isinstance(value, Path):
        return str(value)
    return value.name, value.read_bytes(), mimetypes.guess_type(value.name)[0] or "application/octet-stream"


def _decode_body(response: WholeResponse) -> str:
    """Return a text as it is, and of a binary file its checksum, which is enough to compare it."""
    try:
        return response.body.decode()
    except UnicodeDecodeError:
        return f"{len(response.body)} bytes with the CRC-32 {zlib.crc32(response.body):08x}"
