"""Reads the names and the media types that clients state for their files. A worker checks them."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

from aiohttp.multipart import content_disposition_filename, parse_content_disposition

from ensemble_runtime.server.gateway.errors import bad_request

FILENAME_PARAMETER = "filename"
"""A parameter of the URL's query, or of an input tensor."""


class FileLabel(NamedTuple):
    """Each part is empty unless the client has stated it."""

    name: str = ""
    media_type: str = ""


NO_LABEL = FileLabel()


def read_body_label(headers: Mapping[str, str], query: Mapping[str, str]) -> FileLabel:
    """Return the label of a body, in case it is a file.

    Raises:
        RequestError: 400 if the name has an unknown encoding.
    """
    name = query.get(FILENAME_PARAMETER)
    disposition = headers.get("Content-Disposition")
    if disposition and not name:
        try:
            with warnings.catch_warnings(action="ignore"):  # aiohttp warns about each malformed header
                name = content_disposition_filename(parse_content_disposition(disposition)[1])
        except (LookupError, ValueError):
            raise bad_request('Content-Disposition: expected attachment; filename="NAME", in UTF-8') from None
    return FileLabel(name or "", headers.get("Content-Type", ""))


def read_tensor_labels(tensor: Mapping[str, Any], rows: int) -> list[FileLabel]:
    """Return the label of each file in an input tensor.

    Raises:
        RequestError: 400 unless its parameter is one name for all files, or has one for each.
    """
    stated = (tensor.get("parameters") or {}).get(FILENAME_PARAMETER, "")
    names = stated if isinstance(stated, list) else [stated] * rows
    if len(names) != rows or not all(isinstance(name, str) for name in names):
        raise bad_request(f"inputs: '{tensor['name']}': {FILENAME_PARAMETER}: expected a string, or one for each file")
    return list(map(FileLabel, names))
