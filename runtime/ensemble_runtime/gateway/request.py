"""A request as it arrives: its body on the way into the arena, or waiting for room there."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from time import monotonic_ns, perf_counter_ns
from typing import Any

from ensemble_runtime.config import Datatype
from ensemble_runtime.dispatch.port import (
    COMPLETE,
    Lease,
    Outcome,
    OverloadedError,
    Pipeline,
    RequestTooLargeError,
    Verdict,
)
from ensemble_runtime.gateway.admission import (
    LARGE_BODY_BYTES,
    AdmissionQueue,
    BodyMemoryBudget,
    LargeBodyBuffer,
    view_body,
)
from ensemble_runtime.gateway.auth import ApiClient, ApiKeyStore
from ensemble_runtime.gateway.errors import (
    FailureReason,
    RequestError,
    bad_request,
    internal_error,
    not_found,
    payload_too_large,
    too_many_requests,
    unavailable,
)
from ensemble_runtime.gateway.protocol.encoder import ResponseEncoder, ResponseTemplate
from ensemble_runtime.gateway.protocol.json_tensors import CHUNK_BYTES, count_commas
from ensemble_runtime.gateway.protocol.parser import InferRequest, ParseCache, RequestParser
from ensemble_runtime.gateway.protocol.request_json import is_gzip, undeclared_gzip
from ensemble_runtime.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.gateway.protocol.staging import StagedInputs
from ensemble_runtime.gateway.response import Response, error_response
from ensemble_runtime.gateway.telemetry.counters import RequestCounters
from ensemble_runtime.gateway.telemetry.recent_errors import RecentError, RecentErrors
from ensemble_runtime.gateway.telemetry.tracing import Tracer
from ensemble_runtime.shm.gateway_tables import GatewayTables, SharedCounters

# What all requests share: the pipeline, the protocol of one ensemble, limits and counters.


BUDGET_BODIES = 4
"""JSON bodies wait outside the arena; together they may take this many times the largest body."""

_MAX_LOGGED_HINTS = 100
"""Different ones that are logged."""

logger = logging.getLogger(__name__)


class InferenceService:
    """What all requests share: the pipeline, the ensemble's protocol, limits and counters."""

    def __init__(self, pipeline: Pipeline[Any], tables: GatewayTables | None = None, gateway: int = 0) -> None:
        """`tables`: what this gateway knows together with others; None: there is but this one."""
        config = pipeline.config
        tables = tables or GatewayTables.alone(config)
        self._beat = tables.heartbeats[gateway]
        self.pipeline = pipeline
        self.config = config
        self.counters = RequestCounters(
            (member.name for member in config.members), SharedCounters(tables.requests, gateway)
        )
        self.regions = SharedMemoryRegistry(config.serving.shared_memory, tables.regions)
        self.encoder = ResponseEncoder(config, self.regions)
        self.max_body = config.serving.max_body_mib << 20
        self.receive_seconds = config.serving.timeout_ms / 1e3
        self.gathering = BodyMemoryBudget(self.max_body * BUDGET_BODIES)
        self.booleans = tuple(i for i, spec in enumerate(config.inputs) if spec.datatype is Datatype.BOOL)
        self.parser = RequestParser(config, pipeline.max_rows)
        self.authorization: bytes | None = None
        """The Authorization header that requests of a head need; None: this is no shard."""
        keys = config.serving.api_keys
        self.clients = ApiKeyStore(keys, tables.clients, gateway) if keys is not None else None
        self.tracer: Tracer | None = None
        """Set where requests may belong to a trace that somebody wants to hear of."""
        self._memo = ParseCache[tuple[InferRequest, ResponseTemplate | None]](most=1024, entry_bytes=4096)
        self._known = self._memo.get
        self.queue = AdmissionQueue()
        self._overload = OverloadedError("the queue is full", 1.0)
        self._was_ready = False
        self._hints: set[str] = set()
        self._troubles = RecentErrors(tables.troubles, gateway)

    def beat(self) -> None:
        """The event loop runs."""
        self._beat[0] = monotonic_ns()

    def check_model(self, name: str, version: str | None = None) -> None:
        """Refuse names and versions other than the ensemble's, with 404."""
        if name != self.config.name:
            raise not_found(f"unknown model '{name}'; this server serves '{self.config.name}'")
        if version is not None and version != self.config.version:
            raise not_found(f"unknown version '{version}' of model '{name}'; it has version '{self.config.version}'")

    def request(self, json: bytes) -> tuple[InferRequest, ResponseTemplate | None]:
        """Parse the JSON before binary tensors, or take it from the cache."""
        known = self._known(json)
        if known is None:
            request = self.parser.parse(json)
            known = request, self.encoder.template(request)
            self.hinted(request)
            # An identified request is not repeated.
            if request.id is None:
                self._memo.put(json, known)
        return known

    def failed(self, error: RequestError, started: int) -> None:
        """Count a request that ends now without a prediction."""
        self.counters.failure(error.reason, started)
        if error.reason is not FailureReason.INVALID:  # what is wrong with a request is its client's alone to know
            self._troubles.note(error.status, error.message)

    @property
    def troubles(self) -> list[RecentError]:
        """The latest, of all gateways."""
        return self._troubles.latest()

    def hinted(self, request: InferRequest) -> None:
        """Log each hint to a client once."""
        if request.hint is not None and request.hint not in self._hints and len(self._hints) < _MAX_LOGGED_HINTS:
            self._hints.add(request.hint)
            logger.warning("a client asks for something unknown: %s", request.hint)

    def lease(self, request: InferRequest) -> Lease | None:
        """Take rows for a request; None where there is no room now. Refused with 503 until members have been ready."""
        if not self._was_ready:
            self._check_ready()
        try:
            lease: Lease = self.pipeline.lease(request.rows, request.shapes)
            return lease
        except OverloadedError as error:
            self._overload = error
            return None
        except RequestTooLargeError as error:
            raise bad_request(str(error)) from None

    def answer(
        self, request: InferRequest, template: ResponseTemplate | None, outcome: Outcome, lease: Lease
    ) -> Response | RequestError:
        """What a request gets; changes nothing, so that a thread may write it."""
        try:
            answer = None
            if template is not None and outcome.used is not None:
                answer = self.encoder.of_cascade(template, request, outcome).fill(lease)
            return answer or self.encoder.encode(request, outcome, lease)
        except RequestError as error:
            return error
        except Exception:
            logger.exception("an answer could not be written")
            return internal_error()

    def overloaded(self) -> RequestError:
        """Explain why a request got no room in time."""
        return unavailable(str(self._overload), self._overload.retry_after)

    def _check_ready(self) -> None:
        health = self.pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self.config.name}' is not ready: {health.reason}")
        # Once ready, the pipeline decides: queued requests may survive the restart of a worker, or meet a quorum.
        self._was_ready = True


INLINE_BYTES = CHUNK_BYTES
"""JSON up to this size is decoded on the event loop, longer JSON in a thread."""

_REJECT_MARGIN_SECONDS = 0.1
"""A request that waits for room is refused so long before its timeout."""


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


# One inference request: a body on its way into the arena, through the pipeline, and out as an answer.


_CLIENT_CLOSED_STATUS = 499
"""Status of a request whose client does not wait for an answer."""

_MIN_AGE_NS = 1_000_000
"""The pipeline checks deadlines no more often: the time of a faster body is not counted."""


class InferenceCall(Arrival):
    """One inference request, from the first byte of its body to its answer.

    Where the arena has no room for it, it `waits`: the lane stops reading until `on_room` is called.

    A lane feeds it the body and concludes it; nothing that the client sends raises here: what is wrong comes out of
    `conclude` as the answer.
    """

    __slots__ = ("_done", "_submitted")

    _done: Callable[[Response], None]
    _submitted: int

    def conclude(self, done: Callable[[Response], None]) -> None:
        """The body is complete: send it on, once a thread has decoded what would hold up the event loop."""
        if self._request is not None or not self._is_long():
            self._submit(done)
            return
        decoding = asyncio.get_running_loop().run_in_executor(None, self._decode)
        decoding.add_done_callback(lambda _: None if self._over else self._submit(done))

    def _submit(self, done: Callable[[Response], None]) -> None:
        """The body is complete: send the request to the members. `done` gets the answer, possibly at once."""
        try:
            if self._refusal is None:
                self._complete()
            if self.waits:
                # Not before: a request that finds room in `_complete` goes on here, and must not be sent twice.
                self.on_room = partial(self.conclude, done)
                return
            if self._staged is not None and self._refusal is None:
                if self._staged.long:
                    self._put(self._staged, done)
                    return
                self._staged.put()
                self._staged = None
            self._done = done
            if self._refusal is None and self._lease is not None and self._request is not None:
                if self._body:
                    self._forget_body()
                self._submitted = perf_counter_ns()
                options, age = self._request.options, self._submitted - self._started
                if age > _MIN_AGE_NS:
                    options = replace(options, age=age / 1e9)
                if self._trace is not None:
                    options = replace(options, trace=self._trace)
                self._inference.pipeline.submit(self._lease, options, self._finish)
                return
        except RequestError as error:
            self._refuse(error)
        except Exception:
            logger.exception("a request could not be submitted")
            self._refuse(internal_error())
        self._done = done
        self._settle_refusal()

    def _put(self, staged: StagedInputs, done: Callable[[Response], None]) -> None:
        """A thread writes into the rows, which stay this request's until that is over."""

        def go_on(putting: asyncio.Future[None]) -> None:
            error = putting.exception()  # asked for in any case: asyncio logs one that nobody has seen
            self._staged, self._putting = None, False
            if self._over:
                self._give_up_lease()
                return
            if error is not None:
                if not isinstance(error, RequestError):
                    logger.error("a request's inputs could not be written", exc_info=error)
                    error = internal_error()
                self._refuse(error)
            self._submit(done)

        self._putting = True
        asyncio.get_running_loop().run_in_executor(None, staged.put).add_done_callback(go_on)

    def cancel(self, reason: FailureReason = FailureReason.CANCELED) -> None:
        """The client has disconnected or was too slow: free its rows. Does nothing once the answer is sent."""
        if not self._over:
            self._end(_CLIENT_CLOSED_STATUS)
            self._forget_body()
            self._give_up_lease()
            self._inference.counters.failure(reason, self._started)

    def _finish(self, outcome: Outcome) -> None:
        finished = perf_counter_ns()
        request, lease = self._request, self._lease
        assert request is not None and lease is not None
        if self._trace is not None:
            self._trace.missing = outcome.missing
        self._lease = None  # released below, also when the client leaves meanwhile
        inference, template = self._inference, self._template
        brief = template is not None and not template.long
        if brief and template is not None and outcome is COMPLETE and (answer := template.fill(lease)) is not None:
            inference.pipeline.release(lease)
            if inference.queue.entries:
                inference.queue.admit()
            inference.counters.success(request.rows, self._started, self._submitted, finished)
            self._settle(answer)
        elif not brief and outcome.answered and inference.encoder.takes_long(request, lease):
            writing = asyncio.get_running_loop().run_in_executor(
                None, inference.answer, request, template, outcome, lease
            )
            writing.add_done_callback(lambda done: self._deliver(done.result(), outcome, lease, finished))
        else:
            self._deliver(inference.answer(request, template, outcome, lease), outcome, lease, finished)

    def _deliver(self, answer: Response | RequestError, outcome: Outcome, lease: Lease, finished: int) -> None:
        inference, counters, request = self._inference, self._inference.counters, self._request
        inference.pipeline.release(lease)
        if inference.queue.entries:
            inference.queue.admit()
        if self._over:  # the client has left while a thread wrote its answer
            return
        if outcome.missing:
            counters.lacked(outcome.missing)
        if isinstance(answer, RequestError):
            self._refusal = answer.alone()
            self._settle_refusal()
            return
        if outcome.verdict is Verdict.PARTIAL:
            counters.partially()
        assert request is not None
        counters.success(request.rows, self._started, self._submitted, finished)
        self._settle(answer)

    def _settle_refusal(self) -> None:
        self._forget_body()
        error = self._refusal or internal_error()
        self._inference.failed(error, self._started)
        self._settle(error_response(error))

    def _end(self, status: int) -> None:
        self._over = True
        if self._trace is not None:
            self._trace.end(status, self._request, self._refusal)
        if self._client is not None:
            self._client.end()
            self._client = None

    def _settle(self, answer: Response) -> None:
        self._end(answer.status)
        self._done(answer)
