"""Messages of which all but the tensors is known: those of one client differ in nothing else, most of the time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, NamedTuple, cast

from ensemble_runtime.gateway.grpc.conversion import to_body, to_response
from ensemble_runtime.gateway.grpc.framing import framed
from ensemble_runtime.gateway.grpc.long_messages import parted
from ensemble_runtime.gateway.grpc.messages import message_class
from ensemble_runtime.gateway.protocol.parser import ParseCache
from ensemble_runtime.gateway.response import Response, join_buffers

_MOST = 1024
_HEAD_BYTES = 4096

_Request, _Response = message_class("inference.ModelInferRequest"), message_class("inference.ModelInferResponse")
_TENSOR = _Response(raw_output_contents=[b""]).SerializeToString()[:-1]
"""Tag of a raw tensor, which its length follows."""


class Body(NamedTuple):
    """A request as the gateway takes it; see `conversion.to_body`."""

    json: bytes
    tensors: Sequence[bytes | memoryview]
    id: str


class _Known(NamedTuple):
    """A request of some length, as clients write it: the tensors last, each behind its tag and its length."""

    front: bytes
    """All that is before the first tensor's bytes."""
    marks: Sequence[tuple[int, bytes]]
    """What has to stand where, before each of the others."""
    tensors: Sequence[slice]
    json: bytes


class KnownRequests:
    """Reads requests; one that differs from an earlier one in its tensors alone is not parsed."""

    def __init__(self, parse: Callable[[bytes | memoryview], Any]) -> None:
        """`parse`: a request that nobody has seen; refuses one for another model."""
        self._parse = parse
        self._known: dict[int, _Known] = {}
        """By length."""

    def read(self, raw: bytes | memoryview) -> Body:
        """The request in these bytes; raises what `parse` and `to_body` do."""
        if isinstance(raw, memoryview):
            return self._read_long(raw)
        known = self._known.get(len(raw))
        if known is not None and raw.startswith(known.front):
            marks, view = known.marks, memoryview(raw)
            if not marks or all(raw.startswith(mark, at) for at, mark in marks):
                return Body(known.json, [view[place] for place in known.tensors], "")
        request = self._parse(raw)
        json, tensors = to_body(request)
        if not request.id and len(request.raw_input_contents) == len(tensors):
            self._remember(raw, json, tensors)
        return Body(json, tensors, request.id)

    def _read_long(self, raw: memoryview) -> Body:
        rest, tensors = parted(raw)
        request = self._parse(rest)
        json, found = to_body(request, tensors)
        return Body(json, found, request.id)

    def _remember(self, raw: bytes, json: bytes, tensors: Sequence[bytes]) -> None:
        marks: list[tuple[int, bytes]] = []
        places: list[slice] = []
        at = len(raw)
        for tensor in reversed(tensors):
            mark = _mark(_Request(raw_input_contents=[tensor]), len(tensor))
            places.insert(0, slice(at - len(tensor), at))
            at -= len(tensor) + len(mark)
            marks.insert(0, (at, mark))
        if not 0 <= at <= _HEAD_BYTES or not all(raw.startswith(mark, place) for place, mark in marks):
            return  # it is written in another order
        if len(self._known) >= _MOST:
            self._known.clear()
        self._known[len(raw)] = _Known(raw[: places[0].start if places else at], marks[1:], places, json)


class KnownAnswers:
    """Writes answers with a prediction."""

    def __init__(self) -> None:
        self._memo = ParseCache[Sequence[bytes]](most=_MOST, entry_bytes=_HEAD_BYTES)
        """By their JSON, what stands before each tensor."""

    def write(self, answer: Response, request_id: str) -> bytes | memoryview:
        """A serialised `ModelInferResponse`, framed; a long one is for a thread to write."""
        parts = answer.parts
        json = cast(bytes, parts[0])
        fronts = None if request_id else self._memo.get(json)
        if fronts is None:
            fronts = _fronts(answer, request_id)
            if not fronts:
                return framed(to_response(answer, request_id).SerializeToString())
            if not request_id:
                self._memo.put(json, fronts)
        if len(fronts) == 1 and not answer.long:  # mostly
            return fronts[0] + parts[1]
        whole = list(chain.from_iterable(zip(fronts, parts[1:], strict=True)))
        return join_buffers(whole) if answer.long else b"".join(whole)


def _fronts(answer: Response, request_id: str) -> Sequence[bytes]:
    """What stands before each tensor, found without a copy of these; nothing where some are in shared memory."""
    json, *tensors = answer.parts
    response = to_response(Response(200, (json, *[b""] * len(tensors))), request_id)
    if not tensors or len(response.raw_output_contents) != len(tensors):
        return ()
    del response.raw_output_contents[:]
    first, *others = (_TENSOR + _number(len(tensor)) for tensor in tensors)
    head = response.SerializeToString() + first
    size = len(head) + sum(map(len, others)) + sum(map(len, tensors))
    return framed(b"", size) + head, *others


def _number(value: int) -> bytes:
    """As protobuf writes it."""
    found = bytearray()
    while value > 0x7F:
        found.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes((*found, value))


def _mark(with_tensor: Any, size: int) -> bytes:
    """Tag and length of a tensor, from a message that has nothing else."""
    raw: bytes = with_tensor.SerializeToString()
    return raw[: len(raw) - size]
