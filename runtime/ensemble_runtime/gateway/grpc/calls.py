"""Calls over the fast lane, as their handlers see them."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import Any, NoReturn, TypeAlias
from urllib.parse import quote

from ensemble_runtime.gateway.grpc.framing import Message, Messages, Packed
from ensemble_runtime.gateway.grpc.long_messages import Feeding
from ensemble_runtime.gateway.grpc.nghttp2 import Head
from ensemble_runtime.gateway.grpc.room import Room
from ensemble_runtime.gateway.request import InferenceCall

Headers: TypeAlias = Sequence[tuple[bytes, bytes]]


class AbortedError(Exception):
    """A handler has ended its call with this status."""

    def __init__(self, code: Any, details: str, metadata: Sequence[tuple[str, str]]) -> None:
        self.trailers = trailers(code, details, metadata)


class Call:
    """One call; to its handler, what `grpc.aio.ServicerContext` is."""

    __slots__ = ("begun", "head", "messages", "method", "requests", "rooms", "withheld", "work")

    def __init__(self, method: Any, head: Head) -> None:
        self.method = method
        """None: `ModelInfer`."""
        self.head = head
        self.messages: Messages | None = None
        """Needed once one does not come as a whole."""
        self.begun = False
        self.work: asyncio.Task[None] | InferenceCall | Feeding | None = None
        """Of an inference, it has no task."""
        self.requests: Requests | None = None
        """Of a stream."""
        self.rooms: tuple[Room, ...] = ()
        self.withheld = 0
        """Bytes that have come while there was no memory for the others."""

    def cancel(self) -> None:
        """The client does not wait for an answer any more, or has it."""
        if self.work is not None:
            self.work.cancel()
        self.forget()

    def forget(self) -> None:
        """Nothing of the request is needed any more."""
        rooms, self.rooms = self.rooms, ()
        for room in rooms:
            room.free()

    def invocation_metadata(self) -> list[tuple[str, str | bytes]]:
        """What the client has sent along."""
        return [(name.decode(), _value(name, value)) for name, value in self.head.items() if name[:1] != b":"]

    async def abort(self, code: Any, details: str = "", trailing_metadata: Sequence[tuple[str, str]] = ()) -> NoReturn:
        """End the call."""
        raise AbortedError(code, details, trailing_metadata)


class Requests:
    """Those of a stream that its handler has not taken yet."""

    def __init__(self, taken: Callable[[], None]) -> None:
        """`taken` is called whenever there is room for more."""
        self._waiting: deque[Message | None] = deque()
        self._arrived = asyncio.Event()
        self._taken = taken
        self.held = 0
        """Their bytes."""

    def put(self, messages: Sequence[Message], *, ended: bool) -> None:
        """These came, and perhaps the end."""
        self._waiting += messages
        self.held += sum(map(len, messages))
        if ended:
            self._waiting.append(None)
        self._arrived.set()

    def drop(self) -> None:
        """Nobody takes any more."""
        self.held = 0
        self._taken()

    async def each(self, parse: Callable[[bytes | memoryview], Any]) -> AsyncIterator[Any]:
        """The requests as they come."""
        while True:
            while not self._waiting:
                self._arrived.clear()
                await self._arrived.wait()
            if (message := self._waiting.popleft()) is None:
                return
            self.held -= len(message)
            self._taken()
            yield parse(await asyncio.to_thread(message.whole) if isinstance(message, Packed) else message)


def trailers(code: Any, details: str, metadata: Sequence[tuple[str, str]]) -> Headers:
    """How a call ends that has failed."""
    return (
        (b"grpc-status", str(code.value[0]).encode()),
        (b"grpc-message", quote(details, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}").encode()),
        *((name.encode(), value.encode()) for name, value in metadata),
    )


def _value(name: bytes, value: bytes) -> str | bytes:
    if name.endswith(b"-bin"):
        with suppress(ValueError):
            return b64decode(value + b"=" * (-len(value) % 4))
    return value.decode("latin-1")
