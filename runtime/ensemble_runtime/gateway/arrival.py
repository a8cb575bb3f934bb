"""A request as it arrives: its body on the way into the arena, or waiting for room there."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from time import perf_counter_ns

from ensemble_runtime.dispatch.port import Lease
from ensemble_runtime.gateway.clients import ApiClient
from ensemble_runtime.gateway.encoder import ResponseTemplate
from ensemble_runtime.gateway.inference import InferenceService
from ensemble_runtime.gateway.long_body import LARGE_BODY_BYTES, LargeBodyBuffer, view_body
from ensemble_runtime.gateway.long_json import CHUNK_BYTES, count_commas
from ensemble_runtime.gateway.protocol import InferRequest
from ensemble_runtime.gateway.refusal import (
    RequestError,
    bad_request,
    internal_error,
    payload_too_large,
    too_many_requests,
)
from ensemble_runtime.gateway.request_json import is_gzip, undeclared_gzip
from ensemble_runtime.gateway.staged_inputs import StagedInputs

INLINE_BYTES = CHUNK_BYTES
"""JSON up to this size is decoded on the event loop, longer JSON in a thread."""

_REJECT_MARGIN_SECONDS = 0.1
"""A request that waits for room is refused so long before its timeout."""

logger = logging.getLogger(__name__)


class Arrival:
    """The part of an `Exchange` that takes the body.

    Tensors after a short JSON go straight into the arena; a body that is all JSON, or raw, is gathered first. Where
    there is no room for it, it `waits`, and `on_room` is called when it goes on.
    """

    __slots__ = (
        "_at",
        "_body",
        "_client",
        "_commas",
        "_inference",
        "_json_bytes",
        "_lease",
        "_length",
        "_over",
        "_pending",
        "_putting",
        "_refusal",
        "_request",
        "_staged",
        "_started",
        "_streams",
        "_template",
        "_trace",
        "_view",
        "_views",
        "on_room",
        "waits",
    )

    def __init__(
        self,
        inference: InferenceService,
        length: int | None,
        json_bytes: int | None,
        client: ApiClient | None = None,
        trace_headers: Mapping[str, str] | None = None,
    ) -> None:
        """Begin a request.

        Args:
            inference: What all requests share.
            length: The body's bytes, where they are known beforehand.
            json_bytes: The value of Inference-Header-Content-Length; None: absent, -1: not a number.
            client: Who asks, where clients have keys.
            trace_headers: Those of the request that `trace_context` reads, if it has any.
        """
        self._inference = inference
        self._length = length
        self._json_bytes = json_bytes
        self._streams = json_bytes is not None and 0 < json_bytes <= INLINE_BYTES
        self._body: bytearray | LargeBodyBuffer = bytearray()
        self._request: InferRequest | None = None
        self._template: ResponseTemplate | None = None
        self._lease: Lease | None = None
        self._staged: StagedInputs | None = None
        self._putting = False
        self._view: memoryview | None = None
        self._views: list[memoryview] = []
        self._at = 0
        self._commas = 0
        self._refusal: RequestError | None = None
        self._over = False
        self._pending: bytearray | None = None
        self.waits = False
        self.on_room: Callable[[], None] | None = None
        self._started = perf_counter_ns()
        self._trace = None if inference.tracer is None else inference.tracer.begin(trace_headers)
        self._client = client
        if client is not None:
            client.begin()
            if client.crowded:
                self._refuse(too_many_requests(client.name, client.in_flight - 1))
        if json_bytes is not None and (json_bytes < 0 or (length is not None and json_bytes > length)):
            self._refuse(
                bad_request("Inference-Header-Content-Length: expected the JSON's bytes, at most the body's length")
            )

    @property
    def refused(self) -> bool:
        """Whether the request has failed, so that the rest of the body is ignored."""
        return self._refusal is not None

    @property
    def over(self) -> bool:
        """Whether it has ended, and needs no room."""
        return self._over or self._refusal is not None

    def room(self) -> memoryview | None:
        """The buffer for the body's next bytes; `filled` is called with the number that was received into it."""
        view = self._view
        return view[self._at :] if view is not None and self._at < len(view) else None

    def filled(self, count: int) -> None:
        """So many bytes were received into `room`."""
        self._at += count
        if self._view is not None and self._at == len(self._view) and self._views:
            self._view, self._at = self._views.pop(0), 0

    def feed(self, data: memoryview | bytes) -> None:
        """Take the body's next bytes."""
        if self._refusal is not None:
            return
        try:
            if self._lease is not None:
                self._fill(data)
            elif self._pending is not None:
                self._pending += data
            elif self._streams:
                self._open(data)
            else:
                self._gather(data)
        except RequestError as error:
            self._refuse(error)
        except Exception:
            logger.exception("a request's body could not be taken")
            self._refuse(internal_error())

    @property
    def unkept(self) -> int:
        """How many bytes of the body wait with it."""
        return len(self._pending or b"")

    def admit(self, room: Lease | int) -> None:
        """A request that waited for room has got it: rows, or memory for what has come of its body."""
        self.waits = False
        pending, self._pending = self._pending, None
        assert pending is not None
        try:
            if isinstance(room, int):
                size = len(self._body) + len(pending)
                if size > self._inference.max_body:
                    self._inference.gathering.free(self, len(pending))
                    raise payload_too_large(self._inference.max_body)
                self._keep(pending, size)
            else:
                assert self._request is not None
                self._hold(self._request, room)
                self._fill(memoryview(pending))
        except RequestError as error:
            self._refuse(error)
        if self.on_room is not None:
            self.on_room()

    def turn_away(self) -> None:
        """There was no room in time."""
        self.waits, self._pending = False, None
        self._refuse(self._inference.overloaded())
        if self.on_room is not None:
            self.on_room()

    def _open(self, data: memoryview | bytes) -> None:
        """The JSON first; what follows it goes into the arena."""
        size = self._json_bytes or 0
        if not self._body and len(data) >= size:
            json, data = bytes(data[:size]), data[size:]
        else:
            lacking = size - len(self._body)
            self._body.extend(data[:lacking])
            if len(self._body) < size:
                return
            json, data = bytes(view_body(self._body)), data[lacking:]
        request, self._template = self._inference.request(json)
        if self._length is not None:
            request.check_size(self._length - size)
        elif size + request.binary_bytes > self._inference.max_body:
            raise payload_too_large(self._inference.max_body)
        self._begin(request)
        if data:
            if self._lease is not None:
                self._fill(data)
            else:
                self.feed(data)

    def _begin(self, request: InferRequest) -> None:
        self._request = request
        inference = self._inference
        lease = None if inference.queue.entries else inference.lease(request)
        if lease is not None:
            self._hold(request, lease)
            return
        self.waits, self._pending = True, bytearray()
        until = self._until(min(inference.receive_seconds, request.options.timeout or math.inf))
        inference.queue.enter(self, request.options.priority, until, lambda: inference.lease(request))
        inference.queue.admit()

    def _hold(self, request: InferRequest, lease: Lease) -> None:
        self._lease, room, inference = lease, lease.input, self._inference
        if StagedInputs.needed(request, inference.booleans):
            self._staged = StagedInputs(inference.config.inputs, request, lease, inference.regions)
            room = self._staged.room
        if len(request.binary) == 1:
            self._view = room(request.binary[0])
        elif request.binary:
            self._view, *self._views = map(room, request.binary)

    def _fill(self, data: memoryview | bytes) -> None:
        view = self._view
        if view is not None and not self._at and len(view) == len(data):  # mostly a tensor comes as a whole
            view[:] = data
            self.filled(len(data))
            return
        while data:
            room = self.room()
            if room is None:
                raise bad_request("the body has more bytes than its inputs' binary_data_size add up to")
            count = min(len(room), len(data))
            room[:count] = data[:count]
            data = data[count:]
            self.filled(count)

    def _gather(self, data: memoryview | bytes) -> None:
        size = len(self._body) + len(data)
        if size > self._inference.max_body:
            raise payload_too_large(self._inference.max_body)
        if size > INLINE_BYTES and self._json_bytes is None:
            self._commas += count_commas(data)
            self._inference.parser.check_commas(self._commas)
        if self._inference.gathering.take(self, len(data), small=size <= INLINE_BYTES):
            self._keep(data, size)
            return
        self.waits, self._pending = True, bytearray(data)
        self._inference.gathering.wait(self, self._until(self._inference.receive_seconds))

    def _keep(self, data: memoryview | bytes | bytearray, size: int) -> None:
        """Add to a body, which has so many bytes then."""
        if size > LARGE_BODY_BYTES and isinstance(self._body, bytearray):
            self._body = LargeBodyBuffer(self._body, self._length or self._inference.max_body)
        self._body.extend(data)

    def _until(self, seconds: float) -> int:
        """When a request that waits is refused, which has so many seconds from its start."""
        return self._started + int((seconds - _REJECT_MARGIN_SECONDS) * 1e9)

    def _complete(self) -> None:
        if self._lease is None and not self.waits:
            if self._streams:
                raise bad_request("the body ends before its JSON, by Inference-Header-Content-Length, does")
            if self._request is None:
                self._decode()
            if self._refusal is not None:
                return
            assert self._request is not None
            self._inference.hinted(self._request)
            rest = view_body(self._body)[self._json_end() :]
            self._request.check_size(len(rest))
            self._begin(self._request)
            self.feed(rest)
        if self.waits or self._refusal is not None:
            return
        if self.room() is not None:
            raise bad_request("the body has fewer bytes than its inputs' binary_data_size add up to")

    def _is_long(self) -> bool:
        """Whether it would hold up others to decode the body."""
        unread = self._request is None and self._refusal is None and not self.waits
        return unread and len(self._body) > INLINE_BYTES

    def _decode(self) -> None:
        """Parse a gathered body; touches nothing but this exchange, so that a thread may do it."""
        body, parser = view_body(self._body), self._inference.parser
        try:
            self._request = (
                parser.parse_raw(len(body)) if self._json_bytes == 0 else parser.parse(body[: self._json_end()])
            )
        except RequestError as error:
            unsaid = self._json_bytes == 0 and is_gzip(body)
            self._refusal = (undeclared_gzip() if unsaid else error).alone()
        except Exception:
            logger.exception("a request's body could not be decoded")
            self._refusal = internal_error()

    def _json_end(self) -> int:
        return len(self._body) if self._json_bytes is None else self._json_bytes

    def _refuse(self, error: RequestError) -> None:
        """Free the rows; the rest of the body is read and ignored."""
        self._refusal = error.alone()
        self._forget_body()
        self._give_up_lease()

    def _forget_body(self) -> None:
        held, self._body = [self._body], bytearray()
        if not self._streams and held[0]:
            self._inference.gathering.free(self, len(held[0]))
        if isinstance(held[0], LargeBodyBuffer):  # a thread drops the last reference: to unmap tens of MiB takes long
            asyncio.get_running_loop().run_in_executor(None, held.clear)
        self._view, self._views = None, []

    def _give_up_lease(self) -> None:
        if self._lease is not None and not self._putting:
            lease, self._lease = self._lease, None
            self._inference.pipeline.cancel(lease)
            self._inference.queue.admit()
