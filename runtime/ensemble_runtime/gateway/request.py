"""The life of an inference request: receive its body into the arena, submit it, and deliver the response."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from secrets import token_hex
from time import monotonic_ns, perf_counter_ns
from typing import TYPE_CHECKING, Any

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.updates import UpdateState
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
from ensemble_runtime.gateway.protocol.encoder import ResponseEncoder
from ensemble_runtime.gateway.protocol.images import is_image
from ensemble_runtime.gateway.protocol.json_tensors import CHUNK_BYTES, count_commas
from ensemble_runtime.gateway.protocol.parser import InferRequest, ParseCache, RequestParser, is_gzip, undeclared_gzip
from ensemble_runtime.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.gateway.protocol.staging import StagedInputs, ValueCheck
from ensemble_runtime.gateway.response import Response, ResponseTemplate, error_response
from ensemble_runtime.gateway.telemetry.counters import RequestCounters, RequestHistory
from ensemble_runtime.gateway.telemetry.tracing import Tracer
from ensemble_runtime.gateway.telemetry.unknown_categories import UnknownCategoryReporter
from ensemble_runtime.shm.gateway_tables import GatewayTables, RecentErrors, SharedCounters

if TYPE_CHECKING:
    from ensemble_runtime.gateway.telemetry.prediction_log import PredictionLogger

INLINE_BYTES = CHUNK_BYTES
"""JSON up to this size is decoded on the event loop, and larger JSON in a thread."""
_REJECT_MARGIN_SECONDS = 0.1
"""A queued request is rejected this long before its timeout."""
_CLIENT_CLOSED_STATUS = 499
"""The status recorded for a request whose client has disconnected."""
_MIN_AGE_NS = 1_000_000
"""The resolution of the pipeline's deadlines. A shorter receive time is not deducted from them."""
BUDGET_BODIES = 4
"""The memory budget for buffered bodies, as a multiple of the largest body."""

_MAX_LOGGED_HINTS = 100
"""The number of distinct client hints to log."""
_FILE_THREADS = 2
"""The number of images and tables that a gateway decodes at a time, which bounds the memory of decoding."""

logger = logging.getLogger(__name__)


class InferenceService:
    """State shared by all requests of one gateway: the pipeline, parser, encoder, limits and counters."""

    def __init__(self, pipeline: Pipeline[Any], tables: GatewayTables | None = None, gateway: int = 0) -> None:
        """`tables` holds the state shared between gateways. None creates private tables."""
        config = pipeline.config
        tables = tables or GatewayTables.alone(config)
        self._heartbeat = tables.heartbeats[gateway]
        self.counters = RequestCounters(
            (member.name for member in config.members), SharedCounters(tables.requests, gateway)
        )
        self.history = RequestHistory(self.counters)
        self.regions = SharedMemoryRegistry(config.serving.shared_memory, tables.regions)
        self.use_pipeline(pipeline)
        self.refresh_version: Callable[[], None] | None = None
        """Switches to the current version; set if the runtime watches an update file."""
        self.read_update_state: Callable[[], UpdateState | None] = lambda: None
        self.sample_inputs: Callable[[Any], None] | None = None
        """Receives the lease of each request before it is submitted, while an analysis needs rows."""
        self.max_body = config.serving.max_body_mib << 20
        self.body_budget = BodyMemoryBudget(self.max_body * BUDGET_BODIES)
        self.bool_inputs = tuple(i for i, spec in enumerate(config.inputs) if spec.datatype is Datatype.BOOL)
        self.value_check = ValueCheck(config.inputs if config.shard is None else ())  # a shard's head has checked
        self.file_executor = ThreadPoolExecutor(_FILE_THREADS, "decode")
        self.authorization: bytes | None = None
        """On a shard, the Authorization value that its head must send. Otherwise None."""
        keys = config.serving.api_keys
        self.clients = ApiKeyStore(keys, tables.clients, gateway) if keys is not None else None
        self.tracer: Tracer | None = None
        """Set if traces are exported or propagated to shards."""
        self.prediction_log: PredictionLogger | None = None
        self.queue = AdmissionQueue()
        self._overload = OverloadedError("the queue is full", 1.0)
        self._was_ready = False
        self._hints: set[str] = set()
        self.recent_errors = RecentErrors(tables, gateway)
        self.has_categories = tables.unknown_categories.is_used
        """One shared word: whether any member has categories."""
        self.unknown_categories = UnknownCategoryReporter(is_shard=config.shard is not None)

    def use_pipeline(self, pipeline: Pipeline[Any], revision: str | None = None) -> None:
        """Send new requests to the pipeline of a version, whose responses name `revision`."""
        self.pipeline = pipeline
        self.config = config = pipeline.config
        self.receive_seconds = config.serving.timeout_ms / 1e3
        self.parser = RequestParser(config, pipeline.max_rows)
        self.encoder = ResponseEncoder(config, self.regions, revision)
        self._cache = ParseCache[tuple[InferRequest, ResponseTemplate | None]](max_entries=1024, max_key_bytes=4096)
        self._get_cached = self._cache.get

    def record_heartbeat(self) -> None:
        """Record for the supervisor that the event loop is running, and sample the counters. Call once a second."""
        self._heartbeat[0] = now = monotonic_ns()
        self.history.sample(now / 1e9)

    def check_model(self, name: str, version: str | None = None) -> None:
        """Raise a 404 error unless the name and version are the ensemble's."""
        if name != self.config.name:
            raise not_found(f"unknown model '{name[:80]}'; this server serves '{self.config.name}'")
        if version is not None and version != self.config.version:
            raise not_found(f"unknown version '{version[:80]}' of model '{name}'; expected '{self.config.version}'")

    def parse_request(self, json: bytes) -> tuple[InferRequest, ResponseTemplate | None]:
        """Parse the JSON header of a binary request, using the cache."""
        cached = self._get_cached(json)
        if cached is None:
            request = self.parser.parse(json)
            cached = request, self.encoder.template(request)
            self.log_hint(request)
            # A request with an ID is never repeated.
            if request.id is None:
                self._cache.put(json, cached)
        return cached

    def record_failure(self, error: RequestError, started: int) -> None:
        """Count a failed request, and record it for the web UI unless the client caused it."""
        self.counters.record_failure(error.reason, started)
        if error.reason is not FailureReason.INVALID:  # errors in a request are private to its client
            self.recent_errors.record(error.status, error.message)

    def log_hint(self, request: InferRequest) -> None:
        """Log each distinct client hint once."""
        if request.hint is not None and request.hint not in self._hints and len(self._hints) < _MAX_LOGGED_HINTS:
            self._hints.add(request.hint)
            logger.warning("hint returned to a client: %r", request.hint)

    def try_lease(self, request: InferRequest) -> Lease | None:
        """Lease arena rows for a request, or return None if the arena is full.

        Raises:
            RequestError: 503 until the ensemble has been ready once, and 400 if the request can never fit.
        """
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

    def overload_error(self) -> RequestError:
        """Return the 503 error for a request that was not admitted in time."""
        return unavailable(str(self._overload), self._overload.retry_after)

    def _check_ready(self) -> None:
        health = self.pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self.config.name}' is not ready: {health.reason}")
        # From here on the pipeline decides: a queued request may outlast a worker restart or meet a quorum.
        self._was_ready = True


class InferenceCall:
    """One inference request, from the first byte of its body to its response.

    A transport passes the body to `feed`, or receives it into `get_buffer`, and then calls `end_body`. Binary tensors
    after a small JSON header stream straight into the arena, while JSON and raw bodies are buffered first. Invalid
    input never raises; it becomes an error response.

    Attributes:
        is_waiting: Whether the request is queued for arena rows or buffer memory. The transport should stop reading.
        on_resume: Called when the request leaves the queue, whether admitted or rejected.
        request_id: The ID of a request that does not have it in its JSON.
    """

    __slots__ = (
        "_body",
        "_client",
        "_commas",
        "_done",
        "_encoder",
        "_ended",
        "_error",
        "_is_staging",
        "_is_streamed",
        "_is_v1",
        "_json_bytes",
        "_lease",
        "_length",
        "_offset",
        "_pending",
        "_pipeline",
        "_query",
        "_request",
        "_service",
        "_staged",
        "_started",
        "_submitted",
        "_template",
        "_trace",
        "_view",
        "_views",
        "is_waiting",
        "on_resume",
        "request_id",
    )

    _done: Callable[[Response], None]
    _submitted: int

    def __init__(
        self,
        service: InferenceService,
        length: int | None,
        json_bytes: int | None,
        client: ApiClient | None = None,
        trace_headers: Mapping[str, str] | None = None,
        query: Mapping[str, str] | None = None,
        is_v1: bool = False,
    ) -> None:
        """Start a request.

        Args:
            service: State shared by all requests.
            length: The size of the body in bytes, if known in advance.
            json_bytes: Inference-Header-Content-Length: None if absent, and -1 if malformed.
            client: The authenticated client, if API keys are configured.
            trace_headers: The request's trace headers, if it has any.
            query: The URL's query parameters, which only apply to an image.
            is_v1: Whether the request uses the V1 protocol.
        """
        self._query = query
        self._is_v1 = is_v1
        self._service = service
        self._pipeline, self._encoder = service.pipeline, service.encoder  # those of one version
        self._length = length
        self._json_bytes = json_bytes
        self._is_streamed = json_bytes is not None and 0 < json_bytes <= INLINE_BYTES
        self._body: bytearray | LargeBodyBuffer = bytearray()
        self._request: InferRequest | None = None
        self._template: ResponseTemplate | None = None
        self._lease: Lease | None = None
        self._staged: StagedInputs | None = None
        self._is_staging = False
        self._view: memoryview | None = None
        self._views: list[memoryview] = []
        self._offset = 0
        self._commas = 0
        self._error: RequestError | None = None
        self._ended = False
        self._pending: bytearray | None = None
        self.is_waiting = False
        self.on_resume: Callable[[], None] | None = None
        self.request_id: str | None = None
        self._started = perf_counter_ns()
        self._trace = None if service.tracer is None else service.tracer.begin(trace_headers)
        self._client = client
        if client is not None:
            client.begin()
            if client.is_over_limit:
                self._fail(too_many_requests(client.name, client.in_flight - 1))
        if json_bytes is not None and (json_bytes < 0 or (length is not None and json_bytes > length)):
            self._fail(
                bad_request("Inference-Header-Content-Length: expected the size of the JSON, at most Content-Length")
            )

    @property
    def has_failed(self) -> bool:
        """Whether the request has failed, so that the rest of its body is ignored."""
        return self._error is not None

    @property
    def is_done(self) -> bool:
        """Whether the request has ended and needs no capacity."""
        return self._ended or self._error is not None

    def get_buffer(self) -> memoryview | None:
        """Return the buffer for the next tensor bytes, or None. Call `advance` after receiving into it."""
        view = self._view
        return view[self._offset :] if view is not None and self._offset < len(view) else None

    def advance(self, count: int) -> None:
        """Record that `count` bytes were received into the buffer from `get_buffer`."""
        self._offset += count
        if self._view is not None and self._offset == len(self._view) and self._views:
            self._view, self._offset = self._views.pop(0), 0

    def feed(self, data: memoryview | bytes) -> None:
        """Consume the next bytes of the body."""
        if self._error is not None:
            return
        try:
            if self._lease is not None:
                self._feed_tensors(data)
            elif self._pending is not None:
                self._pending += data
            elif self._is_streamed:
                self._feed_header(data)
            else:
                self._feed_buffered(data)
        except RequestError as error:
            self._fail(error)
        except Exception:
            logger.exception("cannot process a request body")
            self._fail(internal_error())

    @property
    def pending_bytes(self) -> int:
        """The number of body bytes held while the request is queued."""
        return len(self._pending or b"")

    def admit(self, grant: Lease | int) -> None:
        """Resume a queued request with a lease of arena rows, or with buffer memory for its pending bytes."""
        self.is_waiting = False
        pending, self._pending = self._pending, None
        assert pending is not None
        try:
            if isinstance(grant, int):
                size = len(self._body) + len(pending)
                if size > self._service.max_body:
                    self._service.body_budget.release(self, len(pending))
                    raise payload_too_large(self._service.max_body)
                self._append_body(pending, size)
            else:
                assert self._request is not None
                self._accept_lease(self._request, grant)
                self._feed_tensors(memoryview(pending))
        except RequestError as error:
            self._fail(error)
        if self.on_resume is not None:
            self.on_resume()

    def reject(self) -> None:
        """Fail a queued request whose deadline has passed."""
        self.is_waiting, self._pending = False, None
        self._fail(self._service.overload_error())
        if self.on_resume is not None:
            self.on_resume()

    def end_body(self, done: Callable[[Response], None]) -> None:
        """Submit the complete request, decoding a large body in a thread first. `done` receives the response."""
        if self._request is not None or not self._needs_decode_thread():
            self._submit(done)
            return
        executor = self._service.file_executor if self._has_image() else None
        decoding = asyncio.get_running_loop().run_in_executor(executor, self._decode)
        decoding.add_done_callback(lambda _: None if self._ended else self._submit(done))

    def cancel(self, reason: FailureReason = FailureReason.CANCELED) -> None:
        """Free the request's resources after a disconnect or timeout. Does nothing once it has a response."""
        if not self._ended:
            self._end(_CLIENT_CLOSED_STATUS)
            self._release_body()
            self._cancel_lease()
            self._service.counters.record_failure(reason, self._started)

    async def wait_for_admission(self) -> bool:
        """Wait while the request is queued. Return False if it has failed and needs no more of its body."""
        while self.is_waiting:
            resumed = asyncio.Event()
            self.on_resume = resumed.set
            await resumed.wait()
        return self._error is None

    async def get_response(self) -> Response:
        """End the body and await the response."""
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.end_body(lambda response: None if future.done() else future.set_result(response))
        return await future

    def _feed_header(self, data: memoryview | bytes) -> None:
        """Collect the JSON header, then lease rows and pass the remaining bytes to the arena."""
        size = self._json_bytes or 0
        if not self._body and len(data) >= size:
            json, data = bytes(data[:size]), data[size:]
        else:
            remaining = size - len(self._body)
            self._body.extend(data[:remaining])
            if len(self._body) < size:
                return
            json, data = bytes(view_body(self._body)), data[remaining:]
        request, self._template = self._service.parse_request(json)
        if self._length is None:
            if size + request.binary_bytes > self._service.max_body:
                raise payload_too_large(self._service.max_body)
        elif self._length - size != request.binary_bytes:
            raise _size_mismatch(request, self._length - size)
        self._request_lease(request)
        if data:
            if self._lease is not None:
                self._feed_tensors(data)
            else:
                self.feed(data)

    def _request_lease(self, request: InferRequest) -> None:
        self._request = request
        service = self._service
        lease = None if service.queue.entries else service.try_lease(request)
        if lease is not None:
            self._accept_lease(request, lease)
            return
        self.is_waiting, self._pending = True, bytearray()
        deadline_ns = self._deadline_ns(min(service.receive_seconds, request.options.timeout or math.inf))
        service.queue.enqueue(self, request.options.priority, deadline_ns, lambda: service.try_lease(request))
        service.queue.admit()

    def _accept_lease(self, request: InferRequest, lease: Lease) -> None:
        self._lease, get_buffer, service = lease, lease.input, self._service
        if (
            not 0 < request.binary_bytes <= LARGE_BODY_BYTES  # staging can check a large input in a thread
            or request.arrays
            or request.encoded_sizes
            or request.shared_inputs
            or service.bool_inputs
        ):
            self._staged = StagedInputs(service.config.inputs, request, lease, service.regions, service.value_check)
            get_buffer = self._staged.get_buffer
        if len(request.binary) == 1:
            self._view = get_buffer(request.binary[0])
        elif request.binary:
            self._view, *self._views = map(get_buffer, request.binary)

    def _feed_tensors(self, data: memoryview | bytes) -> None:
        view = self._view
        if view is not None and not self._offset and not self._views and len(view) == len(data):
            view[:], self._view = data, None  # common case: the whole last tensor at once
            return
        while data:
            buffer = self.get_buffer()
            if buffer is None:
                raise bad_request("the body has more bytes than the sum of its inputs' binary_data_size")
            count = min(len(buffer), len(data))
            buffer[:count] = data[:count]
            data = data[count:]
            self.advance(count)

    def _feed_buffered(self, data: memoryview | bytes) -> None:
        size = len(self._body) + len(data)
        if size > self._service.max_body:
            raise payload_too_large(self._service.max_body)
        if size > INLINE_BYTES and self._json_bytes is None and not is_image(view_body(self._body) or data):
            self._commas += count_commas(data)
            self._service.parser.check_commas(self._commas)
        if self._service.body_budget.try_reserve(self, len(data), is_small=size <= INLINE_BYTES):
            self._append_body(data, size)
            return
        self.is_waiting, self._pending = True, bytearray(data)
        self._service.body_budget.wait(self, self._deadline_ns(self._service.receive_seconds))

    def _append_body(self, data: memoryview | bytes | bytearray, size: int) -> None:
        """Append to the buffered body, whose size then is `size`."""
        if size > LARGE_BODY_BYTES and isinstance(self._body, bytearray):
            self._body = LargeBodyBuffer(self._body, self._length or self._service.max_body)
        self._body.extend(data)

    def _deadline_ns(self, seconds: float) -> int:
        """Return when to reject the queued request, given a timeout of `seconds` from its start."""
        return self._started + int((seconds - _REJECT_MARGIN_SECONDS) * 1e9)

    def _validate_body(self) -> None:
        if self._lease is None and not self.is_waiting:
            if self._is_streamed:
                raise bad_request("the body is shorter than Inference-Header-Content-Length")
            if self._request is None:
                self._decode()
            if self._error is not None:
                return
            assert self._request is not None
            if self._request.image is None:
                self._service.log_hint(self._request)
            rest = view_body(self._body)[self._json_end() :]
            if len(rest) != self._request.binary_bytes:
                raise _size_mismatch(self._request, len(rest))
            self._request_lease(self._request)
            self.feed(rest)
        if self.is_waiting or self._error is not None:
            return
        if self._view is not None and self.get_buffer() is not None:
            raise bad_request("the body has fewer bytes than the sum of its inputs' binary_data_size")

    def _needs_decode_thread(self) -> bool:
        """Return whether decoding the body would block the event loop."""
        is_unparsed = self._request is None and self._error is None and not self.is_waiting
        return is_unparsed and (len(self._body) > INLINE_BYTES or self._has_image())

    def _has_image(self) -> bool:
        return self._json_bytes is None and is_image(view_body(self._body))

    def _decode(self) -> None:
        """Parse a buffered body. This only modifies the call itself, so it may run in a thread."""
        body, parser = view_body(self._body), self._service.parser
        try:
            if self._json_bytes == 0:
                self._request = parser.parse_raw(len(body))
            elif self._json_bytes is None and is_image(body):
                self._request = parser.parse_image(body, self._query or {}, is_v1=self._is_v1)
            else:
                self._request = parser.parse_v1(body) if self._is_v1 else parser.parse(body[: self._json_end()])
        except RequestError as error:
            is_undeclared = self._json_bytes == 0 and is_gzip(body)
            self._error = (undeclared_gzip() if is_undeclared else error).detach()
        except Exception:
            logger.exception("cannot decode a request body")
            self._error = internal_error()

    def _json_end(self) -> int:
        return len(self._body) if self._json_bytes is None else self._json_bytes

    def _fail(self, error: RequestError) -> None:
        """Record an error and free the rows. The rest of the body is read and discarded."""
        self._error = error.detach()
        self._release_body()
        self._cancel_lease()

    def _release_body(self) -> None:
        held, self._body = [self._body], bytearray()
        if not self._is_streamed and held[0]:
            self._service.body_budget.release(self, len(held[0]))
        if isinstance(held[0], LargeBodyBuffer):  # unmapping tens of MiB is slow, so do it in a thread
            asyncio.get_running_loop().run_in_executor(None, held.clear)
        self._view, self._views = None, []

    def _cancel_lease(self) -> None:
        if self._lease is not None and not self._is_staging:
            lease, self._lease = self._lease, None
            self._pipeline.cancel(lease)
            self._service.queue.admit()

    def _submit(self, done: Callable[[Response], None], is_checked: bool = False) -> None:
        """Send the complete request to the pipeline. `done` receives the response, possibly at once."""
        try:
            if self._error is None:
                self._validate_body()
            if self.is_waiting:
                # Set only here: a request admitted within `_validate_body` must not be submitted twice.
                self.on_resume = partial(self.end_body, done)
                return
            if self._staged is not None and self._error is None:
                if self._staged.is_large:
                    self._stage_in_thread(self._staged, done)
                    return
                self._staged.write()
                self._staged = None
            elif not is_checked and self._lease is not None and self._request is not None:
                self._service.value_check.check(self._request, self._lease)
            self._done = done
            if self._error is None and self._lease is not None and self._request is not None:
                if self._body:
                    self._release_body()
                if (refresh_version := self._service.refresh_version) is not None:
                    refresh_version()
                    if self._pipeline is not self._service.pipeline:
                        self._request = self._change_version(self._request)
                    if self._service.sample_inputs is not None:
                        self._service.sample_inputs(self._lease)
                self._submitted = perf_counter_ns()
                options, age = self._request.options, self._submitted - self._started
                if age > _MIN_AGE_NS:
                    options = replace(options, age=age / 1e9)
                if self._trace is not None:
                    options = replace(options, trace=self._trace)
                on_outcome: Callable[[Outcome], None] = self._on_outcome
                if (log := self._service.prediction_log) is not None and log.should_sample():
                    options, on_outcome = log.watch(self._ensure_id(self._request), self._lease, options, on_outcome)
                self._pipeline.submit(self._lease, options, on_outcome)
                return
        except RequestError as error:
            self._fail(error)
        except Exception:
            logger.exception("cannot submit a request")
            self._fail(internal_error())
        self._done = done
        self._respond_with_error()

    def _ensure_id(self, request: InferRequest) -> str:
        """Return the client's request ID, or else generate one, which the response then holds."""
        if given := request.id or self.request_id:
            return given
        generated = token_hex(16)
        self._request = replace(request, id=generated)
        self._template = self._template and self._encoder.template(self._request)
        return generated

    def _change_version(self, request: InferRequest) -> InferRequest:
        """Move to a version that became current during the upload. Its shadows' outputs are left out."""
        service = self._service
        self._pipeline, self._encoder, self._template = service.pipeline, service.encoder, None
        shadows = {member.name for member in service.config.members if member.shadow}
        return replace(request, outputs=tuple(output for output in request.outputs if output.member not in shadows))

    def _stage_in_thread(self, staged: StagedInputs, done: Callable[[Response], None]) -> None:
        """Write the staged inputs in a thread. The lease is kept until it finishes, even after a cancel."""

        def resume(staging: asyncio.Future[None]) -> None:
            error = staging.exception()  # always retrieve it, or asyncio logs it
            self._staged, self._is_staging = None, False
            if self._ended:
                self._cancel_lease()
                return
            if error is not None:
                if not isinstance(error, RequestError):
                    logger.error("cannot write a request's inputs", exc_info=error)
                    error = internal_error()
                self._fail(error)
            self._submit(done, is_checked=True)

        def write() -> None:
            # Images queue for few threads, so skip the work for requests that can no longer succeed.
            if is_queued and perf_counter_ns() - self._started > self._service.receive_seconds * 1e9:
                raise unavailable("too many images are waiting to be decoded")
            if not self._ended:
                staged.write()

        self._is_staging = True
        is_queued = self._request is not None and self._request.image is not None
        executor = self._service.file_executor if is_queued else None
        asyncio.get_running_loop().run_in_executor(executor, write).add_done_callback(resume)

    def _on_outcome(self, outcome: Outcome) -> None:
        finished = perf_counter_ns()
        request, lease = self._request, self._lease
        assert request is not None and lease is not None
        if self._trace is not None:
            self._trace.missing = outcome.missing
        self._lease = None  # released below, even if the client disconnects meanwhile
        service = self._service
        if service.has_categories[0]:
            outcome = service.unknown_categories.annotate(outcome, lease)
            if outcome.unknown_categories:
                self._template = None  # the response's parameters differ from the cached ones
        template = self._template
        is_small = template is not None and not template.is_large
        if is_small and template is not None and outcome is COMPLETE and (response := template.fill(lease)) is not None:
            self._pipeline.release(lease)
            if service.queue.entries:
                service.queue.admit()
            service.counters.record_success(request.rows, self._started, self._submitted, finished)
            self._respond(response)
        elif not is_small and outcome.answered and self._encoder.needs_thread(request, lease):
            writing = asyncio.get_running_loop().run_in_executor(None, self._encode, request, outcome, lease)
            writing.add_done_callback(lambda done: self._deliver(done.result(), outcome, lease, finished))
        else:
            self._deliver(self._encode(request, outcome, lease), outcome, lease, finished)

    def _encode(self, request: InferRequest, outcome: Outcome, lease: Lease) -> Response | RequestError:
        """Return the response or the error for an outcome. This may run in a thread."""
        try:
            response = None
            if outcome.used is not None and self._template is not None:
                response = self._encoder.get_cascade_template(self._template, request, outcome).fill(lease)
            return response or self._encoder.encode(request, outcome, lease)
        except RequestError as error:
            return error
        except Exception:
            logger.exception("cannot encode a response")
            return internal_error()

    def _deliver(self, response: Response | RequestError, outcome: Outcome, lease: Lease, finished: int) -> None:
        service, counters, request = self._service, self._service.counters, self._request
        self._pipeline.release(lease)
        if service.queue.entries:
            service.queue.admit()
        if self._ended:  # the client disconnected while a thread encoded the response
            return
        if outcome.missing:
            counters.record_missing(outcome.missing)
        if isinstance(response, RequestError):
            self._error = response.detach()
            self._respond_with_error()
            return
        if outcome.verdict is Verdict.PARTIAL:
            counters.record_partial()
        assert request is not None
        counters.record_success(request.rows, self._started, self._submitted, finished)
        self._respond(response)

    def _respond_with_error(self) -> None:
        self._release_body()
        error = self._error or internal_error()
        self._service.record_failure(error, self._started)
        self._respond(error_response(error))

    def _end(self, status: int) -> None:
        self._ended = True
        if self._trace is not None:
            self._trace.end(status, 0 if self._request is None else self._request.rows, self._error)
        if self._client is not None:
            self._client.end()
            self._client = None

    def _respond(self, response: Response) -> None:
        self._end(response.status)
        self._done(response)


def _size_mismatch(request: InferRequest, rest: int) -> RequestError:
    return bad_request(
        f"the inputs' binary_data_size add up to {request.binary_bytes} bytes, but {rest} follow the JSON; "
        "check Inference-Header-Content-Length and Content-Length"
    )
