"""gRPC's messages on a stream: a byte that says whether it is compressed, four of its length, and the message."""

from __future__ import annotations

import zlib
from struct import Struct
from typing import Any, TypeAlias

from ensemble_runtime.gateway.admission import LARGE_BODY_BYTES, LargeBodyBuffer
from ensemble_runtime.gateway.errors import FailureReason, RequestError, bad_request

_HEAD = Struct(">BI")
FRAME_BYTES = _HEAD.size
"""Before each message."""
_CODINGS = {b"gzip": 16 + zlib.MAX_WBITS, b"deflate": zlib.MAX_WBITS}
_PIECE_BYTES = 1 << 17
CODINGS = b", ".join((b"identity", *_CODINGS))


def framed(message: bytes, size: int | None = None) -> bytes:
    """A message as it is sent, or its beginning where `size` says how long all of it is."""
    return _HEAD.pack(0, len(message) if size is None else size) + message


def whole(data: bytes, most: int) -> bytes | None:
    """The message in these bytes, if they are just one that is neither compressed nor larger than `most`."""
    size = len(data) - _HEAD.size
    return data[_HEAD.size :] if 0 <= size <= most and data.startswith(_HEAD.pack(0, size)) else None


class Messages:
    """Finds the messages in what a client sends."""

    __slots__ = ("_coding", "_compressed", "_data", "_lacking", "_long", "_most")

    def __init__(self, most: int, coding: bytes) -> None:
        """`most`: bytes of a message, also after decompression; `coding`: of those that are compressed."""
        self._most = most
        self._coding = coding
        self._data = bytearray()
        self._long: LargeBodyBuffer | None = None
        self._lacking = 0
        """How many bytes of the long one are still to come."""
        self._compressed = False

    @property
    def long_bytes(self) -> int:
        """Of the long message that is on its way, if one is."""
        return 0 if self._long is None else len(self._long) + self._lacking

    def feed(self, data: bytes) -> list[Message]:
        """The messages that are complete with these bytes; long ones in memory of their own.

        Raises:
            RequestError: one is too large, or cannot be decompressed.
        """
        found: list[Message] = []
        if self._long is not None:
            found, data = self._go_on(self._long, data)
        if not self._data and (message := whole(data, self._most)) is not None:
            return [*found, message]
        self._data += data
        while len(self._data) >= _HEAD.size:
            compressed, size = _HEAD.unpack_from(self._data)
            if size > self._most:
                raise _too_large(self._most)
            end = _HEAD.size + size
            if len(self._data) < end:
                if size > LARGE_BODY_BYTES:
                    self._long, self._compressed = LargeBodyBuffer(self._data[_HEAD.size :], size), bool(compressed)
                    self._lacking = end - len(self._data)
                    self._data.clear()
                break
            message = bytes(memoryview(self._data)[_HEAD.size : end])
            del self._data[:end]
            found.append(self._decompressed(message) if compressed else message)
        return found

    def _go_on(self, long: LargeBodyBuffer, data: bytes) -> tuple[list[Message], bytes]:
        """Add to a long message; returns it, if that was all, and what follows it."""
        here = data[: self._lacking]
        long.extend(here)
        self._lacking -= len(here)
        if self._lacking:
            return [], b""
        self._long = None
        return [self._decompressed(long.view()) if self._compressed else long.view()], data[len(here) :]

    def _decompressed(self, message: bytes | memoryview) -> Message:
        if self._coding not in _CODINGS:
            raise RequestError(415, f"grpc-encoding: expected one of {CODINGS.decode()}", FailureReason.INVALID)
        packed = Packed(message, _CODINGS[self._coding], self._most)
        found = None if len(message) > LARGE_BODY_BYTES else packed.short()
        return packed if found is None else found


class Packed:
    """A compressed message."""

    __slots__ = ("_data", "_most", "_window")

    def __init__(self, data: bytes | memoryview, window: int, most: int) -> None:
        """`window`: as zlib has it, of the coding; `most`: bytes after decompression."""
        self._data = memoryview(data)
        self._window = window
        self._most = most

    def __len__(self) -> int:
        return len(self._data)

    def short(self) -> bytes | None:
        """The message, if it is short."""
        inflater = zlib.decompressobj(self._window)
        found = _inflated(inflater, self._data, min(LARGE_BODY_BYTES, self._most + 1))
        if len(found) > self._most:
            raise _too_large(self._most)
        if inflater.eof:
            return found
        if not inflater.unconsumed_tail:
            raise _cut()
        return None

    def whole(self) -> memoryview:
        """The message. A few bytes may unpack to millions, and take a while: this is for a thread.

        Raises:
            RequestError: it is too large, or cannot be decompressed.
        """
        inflater, found = zlib.decompressobj(self._window), LargeBodyBuffer(b"", self._most)
        for at in range(0, len(self._data), _PIECE_BYTES):
            data: bytes | memoryview = self._data[at : at + _PIECE_BYTES]
            while data:
                piece = _inflated(inflater, data, _PIECE_BYTES)
                if len(found) + len(piece) > self._most:
                    raise _too_large(self._most)
                found.extend(piece)
                data = inflater.unconsumed_tail
        if not inflater.eof:
            raise _cut()
        return found.view()


Message: TypeAlias = bytes | memoryview | Packed
"""A long one is a view of its memory, or still compressed."""


def _inflated(inflater: Any, data: bytes | memoryview, most: int) -> bytes:
    try:
        found: bytes = inflater.decompress(data, most)
        return found
    except zlib.error as error:
        raise bad_request(f"a message cannot be decompressed: {error}") from None


def _cut() -> RequestError:
    return bad_request("a message cannot be decompressed: it ends too soon")


def _too_large(most: int) -> RequestError:
    return RequestError(413, f"a message is larger than {most} bytes", FailureReason.INVALID)
