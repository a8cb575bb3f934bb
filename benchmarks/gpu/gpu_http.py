"""A minimal HTTP/1.1 parser for gpu.py's clients and baseline. Messages must have a Content-Length."""

from __future__ import annotations

import re
from collections.abc import Iterator

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_END = b"\r\n\r\n"


class Messages:
    """Splits the bytes of a connection into messages."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._body = self._end = 0
        """The start and end of the body, once the headers are complete."""

    def feed(self, data: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the headers and body of each message that is now complete.

        Raises:
            ValueError: A message has no Content-Length.
        """
        self._data += data
        while self._end or self._read_headers():
            if len(self._data) < self._end:
                return
            view = memoryview(self._data)
            message = bytes(view[: self._body]), bytes(view[self._body : self._end])
            view.release()
            del self._data[: self._end]
            self._end = 0
            yield message

    def _read_headers(self) -> bool:
        found = self._data.find(_END)
        if found < 0:
            return False
        self._body = found + len(_END)
        length = _LENGTH.search(self._data, 0, self._body)
        if length is None and not self._data.startswith(b"GET "):
            raise ValueError(f"a message without its length: {bytes(self._data[:found])!r}")
        self._end = self._body + (int(length[1]) if length else 0)
        return True
