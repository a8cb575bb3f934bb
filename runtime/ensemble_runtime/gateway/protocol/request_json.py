"""Reads the JSON of a request, and says what is wrong with it."""

from __future__ import annotations

import orjson

from ensemble_runtime.gateway.errors import RequestError, bad_request
from ensemble_runtime.gateway.protocol import json_tensors


def is_gzip(raw: bytes | bytearray | memoryview) -> bool:
    """Whether a body begins as gzip does."""
    return bytes(raw[:2]) == b"\x1f\x8b"


def undeclared_gzip() -> RequestError:
    """It is in gzip, and no header says so: 400."""
    return bad_request("the request is in gzip; say so in the header `Content-Encoding: gzip`")


def read_json(raw: bytes | bytearray | memoryview) -> object:
    """The document.

    Raises:
        RequestError: It is none.
    """
    try:
        return json_tensors.load_json(raw)
    except orjson.JSONDecodeError as error:
        if is_gzip(raw):
            raise undeclared_gzip() from None
        raise bad_request(f"the request is not valid JSON: {error}") from None
    except ValueError as error:
        raise bad_request(f"the request: {error}") from None
