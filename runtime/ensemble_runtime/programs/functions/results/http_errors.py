"""Recognizes the errors that the handlers of web frameworks raise or return, without importing any. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ensemble_runtime.data.tables.file_values import map_paths
from ensemble_runtime.data.tables.json_values import JsonValueError, dump_json
from ensemble_runtime.programs.transforms.worker_interface import HttpStatusError

_ERROR_STATUSES = range(400, 600)
_MAX_MESSAGE_CHARACTERS = 2**16


def read_raised_status(error: BaseException) -> HttpStatusError | None:
    """Return the status and the message of Starlette's or Werkzeug's `HTTPException`, or None for any other.

    The errors of HTTP clients have a status too, but it is that of another service.
    """
    if not any(base.__name__ == "HTTPException" for base in type(error).__mro__):
        return None
    status = getattr(error, "status_code", None) or getattr(error, "code", None)
    if not _is_error_status(status):
        return None
    message = getattr(error, "detail", None) or getattr(error, "description", None)
    return HttpStatusError(_spell_message(message or str(error)), status)


def read_returned_status(result: Any, *, may_be_text: bool) -> HttpStatusError | None:
    """Return the error of a result such as `({"error": "no such customer"}, 404)`, as Flask reads it, or None.

    A pair of a text and a number may be a label with a count, so it needs `may_be_text`.
    """
    if type(result) is not tuple or len(result) != 2 or not _is_error_status(result[1]):
        return None
    body, status = result
    is_body = isinstance(body, Mapping) or (may_be_text and isinstance(body, str))
    return HttpStatusError(_spell_message(body), status) if is_body else None


def _is_error_status(status: Any) -> bool:
    return isinstance(status, int) and status in _ERROR_STATUSES


def _spell_message(message: Any) -> str:
    if isinstance(message, Mapping) and message.keys() == {"error"}:  # the response has that key itself
        message = message["error"]
    message = map_paths(message, str)  # an error names a file, and does not return it
    try:
        text = message if isinstance(message, str) else dump_json(message)
    except JsonValueError:
        text = str(message)
    return str(text)[:_MAX_MESSAGE_CHARACTERS]
