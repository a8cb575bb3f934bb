"""Turns the response of a web app into HTTP/1.1, in pieces that the gateway writes to the client. Pure.

The workers do this, because there are more of them. The gateway adds only `Connection` and the sizes of chunks.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus

from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.shm.transform_channel import Responded

_PIECE_BYTES = 2**20
"""The gateway holds one piece of a response at a time, however slowly its client reads."""
_STATUSES = {status.value: f"{status.value} {status.phrase}".encode() for status in HTTPStatus}
_is_token = re.compile(rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+").fullmatch
_find_control_character = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]").search
_SERVER_ERROR = b"Internal Server Error"
_SERVER_ERROR_HEADERS = (
    (b"content-length", b"%d" % len(_SERVER_ERROR)),
    (b"content-type", b"text/plain; charset=utf-8"),
)


def format_status(status: int) -> bytes:
    """Return a status code with its usual reason phrase."""
    return _STATUSES.get(status) or b"%d " % status


@lru_cache(maxsize=1)
def _format_date_header(second: int) -> bytes:
    return f"date: {formatdate(second, usegmt=True)}\r\n".encode()


class ResponseFramer:
    """The response to one request. Its headers wait for the first bytes of its body, so an error can replace them."""

    def __init__(self, task: int, request: HttpRequest) -> None:
        self.has_begun = False
        """Whether a piece has been made."""
        self.is_complete = False
        """Whether the last piece has been made. Any further bytes are ignored."""
        self.route = ""
        """See `Responded.route`."""
        self._task = task
        self._request = request
        self._status = 0
        self._head: list[bytes] = []
        self._remaining: int | None = None
        """The bytes that Content-Length still promises."""
        self._is_chunked = False
        self._closes = False

    def start(self, status: bytes, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Set the status, such as ``200 OK``, and the headers.

        Raises:
            ValueError: One of them could be read as a further header.
        """
        if _find_control_character(status) or not 200 <= int(status[:3]) <= 999:
            raise ValueError(f"the status {status!r} is invalid")
        head = [b"HTTP/1.1 ", status, b"\r\n", _format_date_header(int(time.time()))]
        self._remaining = None
        for name, value in headers:
            if not _is_token(name) or _find_control_character(value):
                raise ValueError(f"the header {name!r} has an invalid name or value")
            if self._accept_header(name.lower(), value):
                head += (name, b": ", value, b"\r\n")
        self._status = int(status[:3])
        self._head = head

    def _accept_header(self, name: bytes, value: bytes) -> bool:
        """Return whether the client gets a header. Those that describe the connection are the server's."""
        if name == b"content-length":
            self._remaining = int(value)
            if self._remaining < 0:
                raise ValueError("the header Content-Length is negative")
        elif name == b"connection":
            self._closes = b"close" in value.lower()
        return name not in (b"connection", b"transfer-encoding", b"date")

    def is_completed_by(self, body: bytes) -> bool:
        """Return whether these bytes are all that Content-Length still promises."""
        return self._remaining is not None and len(body) >= self._remaining

    def is_exceeded_by(self, body: bytes) -> bool:
        """Return whether these bytes are more than Content-Length still promises, in a response with a body."""
        return self._remaining is not None and len(body) > self._remaining and self._has_body()

    def _has_body(self) -> bool:
        return self._request.method != "HEAD" and self._status not in (204, 304)

    def split(self, body: bytes, *, has_more: bool) -> Iterator[Responded]:
        """Yield the pieces for the next bytes of the body.

        Raises:
            RuntimeError: The response has not started.
        """
        if not self._status:
            raise RuntimeError("the app has sent a body before its status")
        head = b"" if self.has_begun else self._finish_head()
        for start in range(0, len(body) or 1, _PIECE_BYTES):
            if self.is_complete or (has_more and not body and not head):
                return
            end = start + _PIECE_BYTES
            yield self._make_piece(head, bytes(body[start:end]), is_last=not has_more and end >= len(body))
            head = b""

    def _finish_head(self) -> bytes:
        """Choose how the client finds the end of the body."""
        if not self._has_body():
            self._remaining = 0
        elif self._remaining is None and self._request.version == "1.1":
            self._is_chunked = True
            self._head.append(b"transfer-encoding: chunked\r\n")
        elif self._remaining is None:
            self._closes = True
        return b"".join(self._head)

    def _make_piece(self, head: bytes, data: bytes, *, is_last: bool) -> Responded:
        if self._remaining is not None:
            data = data[: self._remaining]
            self._remaining -= len(data)
            self._closes |= is_last and self._remaining > 0  # otherwise the client would wait for the missing bytes
            is_last |= self._remaining == 0
        self.has_begun = True
        self.is_complete = is_last
        return Responded(self._task, self._status, head, data, self._is_chunked, is_last, self._closes, self.route)

    def fail(self) -> Responded:
        """Return the last piece of an unfinished response: a 500, or else the end of its connection."""
        if self.has_begun:
            self.is_complete = True
            return Responded(self._task, 500, b"", b"", is_chunked=False, is_last=True, closes=True)
        self.start(format_status(500), _SERVER_ERROR_HEADERS)
        return next(self.split(_SERVER_ERROR, has_more=False))
