"""Long requests: their tensors stay where they are, for to parse and copy them would hold up everybody else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from ensemble_runtime.gateway.errors import bad_request
from ensemble_runtime.gateway.request import InferenceCall
from ensemble_runtime.gateway.response import Response

_TENSOR = 7 << 3 | 2
"""Tag of `ModelInferRequest.raw_input_contents`."""
_MOST_FIELDS = 2_000
"""So many are looked at in some 10 ms."""
_TURN_BYTES = 1 << 19
"""Of tensors that go into the arena in one turn of the event loop."""


def parted(raw: memoryview) -> tuple[bytes, list[memoryview]]:
    """A serialised `ModelInferRequest` without its raw tensors, and these.

    Raises:
        RefusedError: it is none.
    """
    at = 0
    others: list[memoryview] = []
    tensors: list[memoryview] = []
    while at < len(raw):
        begin = at
        tag, at = _number(raw, at)
        kind = tag & 7
        size, at = _number(raw, at) if kind in (0, 2) else ({1: 8, 5: 4}.get(kind, len(raw)), at)
        end = at + size if kind else at
        if not tag >> 3 or end > len(raw) or len(others) + len(tensors) >= _MOST_FIELDS:
            raise bad_request("the request is no inference.ModelInferRequest")
        if tag == _TENSOR:
            tensors.append(raw[at:end])
        else:
            others.append(raw[begin:end])
        at = end
    return b"".join(others), tensors


def _number(raw: memoryview, at: int) -> tuple[int, int]:
    """A number as protobuf writes it, and where it ends."""
    value = 0
    for place, byte in enumerate(raw[at : at + 10]):
        value |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return value, at + place + 1
    raise bad_request("the request is no inference.ModelInferRequest")


class Feeding:
    """Gives an exchange a long body in pieces, each in a turn of its own, once there is room for it."""

    def __init__(
        self, exchange: InferenceCall, parts: Sequence[bytes | memoryview], done: Callable[[Response], None]
    ) -> None:
        """`done` gets the answer."""
        self._exchange = exchange
        views = [memoryview(part) for part in parts]
        self._pieces = iter([v[at : at + _TURN_BYTES] for v in views for at in range(0, len(v), _TURN_BYTES)])
        self._done = done
        self._loop = asyncio.get_running_loop()
        self._canceled = False
        self._go_on()

    def cancel(self) -> None:
        """The client does not wait for an answer any more, or has it."""
        self._canceled = True
        self._exchange.cancel()

    def _go_on(self) -> None:
        exchange = self._exchange
        exchange.on_room = None
        if self._canceled:
            return
        piece = None if exchange.refused else next(self._pieces, None)
        if piece is None:
            exchange.conclude(self._done)
            return
        exchange.feed(piece)
        if exchange.waits:
            exchange.on_room = self._go_on
        else:
            self._loop.call_soon(self._go_on)
