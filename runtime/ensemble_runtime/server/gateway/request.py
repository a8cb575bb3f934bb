"""The life of an inference request: receive its body into the arena, submit it, and deliver the response."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from secrets import token_hex
from time import perf_counter_ns
from typing import TYPE_CHECKING, cast

from ensemble_runtime.config.runtime_config import PRIVATE_VARIABLE
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Lease, OutcomeKind
from ensemble_runtime.server.gateway.auth import ApiClient
from ensemble_runtime.server.gateway.body import INLINE_BYTES, BodyBuffer, BodyReader
from ensemble_runtime.server.gateway.errors import (
    FailureReason,
    RequestError,
    bad_request,
    too_many_requests,
    unavailable,
)
from ensemble_runtime.server.gateway.protocol.files import NO_LABEL, FileLabel
from ensemble_runtime.server.gateway.protocol.layouts import INVOCATIONS_PATH, BodyFormat
from ensemble_runtime.server.gateway.protocol.parameters import MAX_LOGGED_ID_LENGTH, REQUEST_ID_HEADER
from ensemble_runtime.server.gateway.protocol.parser import InferRequest
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs
from ensemble_runtime.server.gateway.response import Response, ResponseTemplate, error_response
from ensemble_runtime.server.gateway.service import InferenceService

if TYPE_CHECKING:
    from ensemble_runtime.server.dispatch.transforms.leases import ItemLease

_REJECT_MARGIN_SECONDS = 0.1
"""A queued request is rejected this long before its timeout."""
_CLIENT_CLOSED_STATUS = 499
"""The status recorded for a request whose client has disconnected."""
_MIN_AGE_NS = 1_000_000
"""The resolution of the pipeline's deadlines. A shorter receive time is not deducted from them."""
_PATHS = {
    BodyFormat.V2: "/v2/models/{model}/infer",
    BodyFormat.V1: "/v1/models/{model}:predict",
    BodyFormat.EXPLAIN: "/v1/models/{model}:explain",
    BodyFormat.MLFLOW: INVOCATIONS_PATH,
    BodyFormat.CSV: INVOCATIONS_PATH,
}

logger = logging.getLogger(__name__)


class Phase(Enum):
    """The phases of a request, in order. A request skips those that it does not need.

    It starts in one of the first two, and only WAITING_FOR_MEMORY leads back to an earlier phase.
    """

    DETECTING_FORMAT = auto()
    """The first bytes will show whether the body needs a buffer."""
    READING_JSON = auto()
    """The small JSON header of a binary request is arriving."""
    BUFFERING = auto()
    """A body that is parsed as a whole is arriving."""
    WAITING_FOR_MEMORY = auto()
    """The budget for buffered bodies is exhausted. The transport stops reading."""
    PARSING = auto()
    """A thread parses the buffered body."""
    WAITING_FOR_ROWS = auto()
    """The request is parsed, but the arena is full. The transport stops reading."""
    READING_TENSORS = auto()
    """The request has a lease, into which its binary tensors arrive."""
    STAGING = auto()
    """A thread writes inputs into the lease, which must be kept until it finishes."""
    RUNNING = auto()
    """The pipeline has the request."""
    EXPLAINING = auto()
    """In place of RUNNING and ENCODING: the explainer has a copy of the records, and the request has no lease."""
    ENCODING = auto()
    """The outcome has arrived, and the response is being encoded from the lease, possibly in a thread."""
    FAILED = auto()
    """The request holds no resources. Its error is sent when the transport ends the body, which is discarded."""
    ENDED = auto()
    """The transport has the response, or has cancelled the request."""


# Every request passes these phases, and a global is read several times faster than an attribute of an enum.
_DETECTING_FORMAT = Phase.DETECTING_FORMAT
_READING_JSON = Phase.READING_JSON
_BUFFERING = Phase.BUFFERING
_READING_TENSORS = Phase.READING_TENSORS
_RUNNING = Phase.RUNNING
_ENCODING = Phase.ENCODING
_ENDED = Phase.ENDED
_WAITING_PHASES = (Phase.WAITING_FOR_MEMORY, Phase.WAITING_FOR_ROWS)


class InferenceCall:
    """One inference request, from the first byte of its body to its response; see `Phase`.

    A transport passes the body to `feed`, or receives it into `get_buffer`, and then calls `end_body`. Invalid input
    never raises; it becomes an error response.

    Attributes:
        on_resume: Called when the request leaves a queue before the end of its body, whether admitted or rejected.
        request_id: The ID of a request that does not have it in its JSON.
        route: The name of the route for the recent errors, or the format of an HTTP body, which implies it.
    """

    __slots__ = (
        "__weakref__",
        "_buffer",
        "_client",
        "_done",
        "_encoder",
        "_error",
        "_explanation",
        "_headers",
        "_lease",
        "_phase",
        "_pipeline",
        "_reader",
        "_request",
        "_service",
        "_started",
        "_submitted",
        "_template",
        "_trace",
        "on_resume",
        "request_id",
        "route",
    )

    _lease: Lease
    """Held from READING_TENSORS to ENCODING."""
    _submitted: int
    """The time at which RUNNING began."""
    _explanation: asyncio.Task[Response]
    """Held in EXPLAINING."""

    def __init__(
        self,
        service: InferenceService,
        length: int | None,
        json_bytes: int | None,
        client: ApiClient | None = None,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, str] | None = None,
        body_format: BodyFormat = BodyFormat.V2,
        label: FileLabel = NO_LABEL,
    ) -> None:
        """Start a request.

        Args:
            service: State shared by all requests.
            length: The size of the body in bytes, if known in advance.
            json_bytes: Inference-Header-Content-Length: None if absent, and -1 if malformed.
            client: The authenticated client, if API keys are configured.
            headers: Those of `REQUEST_HEADERS` that the request has, if any.
            query: The URL's query parameters, which only apply to a body that is a file.
            body_format: How the body is read.
            label: The name and the media type of a body that is a file.
        """
        self._service = service
        # These two belong to one version, whereas the service may switch to another.
        self._pipeline = service.pipeline
        self._encoder = service.encoder
        self._reader = BodyReader(service, length, json_bytes or 0)
        if json_bytes is not None and 0 < json_bytes <= INLINE_BYTES:
            self._phase = _READING_JSON
            self._buffer = None
        else:
            self._phase = _DETECTING_FORMAT
            self._buffer = BodyBuffer(service, length, json_bytes, query, body_format, label)
        self._request: InferRequest | None = None
        self._template: ResponseTemplate | None = None
        self._error: RequestError | None = None
        self._done: Callable[[Response], None] | None = None
        self.on_resume: Callable[[], None] | None = None
        self.request_id: str | None = None
        self.route: str | BodyFormat = body_format
        self._started = perf_counter_ns()
        service.waiting.open.add(self)
        self._headers = headers
        self._trace = None if service.tracer is None else service.tracer.begin(headers)
        self._client = client
        if client is not None:
            client.begin()
            if client.is_over_limit:
                self._fail(too_many_requests(client.name, client.in_flight - 1))
        if json_bytes is not None and (json_bytes < 0 or (length is not None and json_bytes > length)):
            self._fail(
                bad_request("Inference-Header-Content-Length: expected the size of the JSON, at most Content-Length")
            )

    # Called by the transport.

    @property
    def is_waiting(self) -> bool:
        """Whether the request is queued for arena rows or buffer memory. The transport should stop reading."""
        return self._phase in _WAITING_PHASES

    @property
    def has_failed(self) -> bool:
        """Whether the request has failed, so that the rest of its body is ignored."""
        return self._error is not None

    @property
    def progress(self) -> float | None:
        """The finished fraction of the work of a request with transforms, or None unless it is running."""
        if self._phase is not _RUNNING:
            return None
        return float(cast("ItemLease", self._lease).progress)

    @property
    def waiting_since(self) -> int | None:
        """See `waiting.OpenRequest`."""
        has_whole_body = self._done is not None
        return self._started if has_whole_body or self.is_waiting else None

    def get_buffer(self) -> memoryview | None:
        """Return the buffer for the next tensor bytes, or None. Call `advance` after receiving into it."""
        return self._reader.get_buffer() if self._phase is _READING_TENSORS else None

    def advance(self, count: int) -> None:
        """Record that `count` bytes were received into the buffer from `get_buffer`."""
        self._reader.advance(count)

    def feed(self, data: memoryview | bytes) -> None:
        """Consume the next bytes of the body."""
        phase = self._phase
        try:
            if phase is _READING_JSON:
                parsed = self._reader.read_json(data)
                if parsed is not None:
                    request, self._template, tensors = parsed
                    self._request_lease(request, tensors)
            elif phase is _DETECTING_FORMAT and data:
                self._detect_format(data)
            elif phase is _READING_TENSORS:
                self._reader.feed_tensors(data)
            elif phase is _BUFFERING:
                assert self._buffer is not None
                if not self._buffer.try_append(self, data):
                    self._wait_for_memory(data)
            elif phase in _WAITING_PHASES:
                self._reader.hold(data)
        except Exception as error:
            self._fail(_to_request_error(error, "process a request body"))

    def end_body(self, done: Callable[[Response], None]) -> None:
        """Submit the request once its body is complete. `done` receives the response, possibly at once.

        A queued request continues from here when it is admitted.
        """
        self._done = done
        phase = self._phase
        try:
            if phase is _READING_TENSORS:
                self._finish_inputs()
            elif phase is _BUFFERING or phase is _DETECTING_FORMAT:
                self._parse_buffer()
            elif phase is _READING_JSON:
                raise bad_request("the body is shorter than Inference-Header-Content-Length")
        except Exception as error:
            self._fail(_to_request_error(error, "submit a request"))
            return
        if self._error is not None and phase is Phase.FAILED:
            self._respond_with_error(self._error)

    def cancel(self, reason: FailureReason = FailureReason.CANCELED) -> None:
        """Free the request's resources after a disconnect or timeout. Does nothing once it has a response."""
        phase = self._phase
        if phase is _ENDED:
            return
        self._end(_CLIENT_CLOSED_STATUS)
        self._release_body()
        if phase is _READING_TENSORS or phase is _RUNNING:  # in the other phases with a lease, a thread is using it
            self._cancel_lease()
        elif phase is Phase.EXPLAINING:
            self._explanation.cancel()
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

    # Called by the admission queues; see `admission.BufferedRequest`.

    @property
    def is_done(self) -> bool:
        """Whether the request has ended and needs no capacity."""
        return self._phase is _ENDED or self._error is not None

    @property
    def pending_bytes(self) -> int:
        """The number of body bytes held while the request is queued."""
        return len(self._reader.held)

    def admit(self, grant: Lease | int | RequestError) -> None:
        """Resume a queued request with a lease, with buffer memory for its pending bytes, or with an error."""
        held = self._reader.take_held()
        try:
            if isinstance(grant, RequestError):
                self._fail(grant)
            elif isinstance(grant, int):
                assert self._buffer is not None
                self._phase = _BUFFERING
                self._buffer.append_reserved(self, held)
            else:
                assert self._request is not None
                self._lease = grant
                self._phase = _READING_TENSORS
                self._reader.start_tensors(self._request, grant, held)
        except Exception as error:
            self._fail(_to_request_error(error, "process a request body"))
        self._resume()

    def reject(self) -> None:
        """Fail a queued request whose deadline has passed."""
        self._fail(self._service.overload_error())
        self._resume()

    # From the body to the lease.

    def _detect_format(self, data: memoryview | bytes) -> None:
        assert self._buffer is not None
        parsed = self._buffer.parse_start(data)
        if parsed is None:
            self._phase = _BUFFERING
            self.feed(data)
            return
        request, tensors = parsed
        self._buffer = None
        if request.hint is not None:
            self._service.log_hint(request)
        self._request_lease(request, tensors)

    def _wait_for_memory(self, data: memoryview | bytes) -> None:
        self._phase = Phase.WAITING_FOR_MEMORY
        self._reader.hold(data)
        self._service.body_budget.wait(self, self._get_deadline_ns(self._service.receive_seconds))

    def _parse_buffer(self) -> None:
        """Parse the complete buffered body, in a thread if that would block the event loop."""
        buffer = self._buffer
        assert buffer is not None
        has_image = buffer.has_image()
        if not has_image and not buffer.is_large():
            self._accept_parsed(*buffer.parse())
            return
        self._phase = Phase.PARSING
        executor = None
        if has_image:
            executor = self._service.file_executor
        elif buffer.has_bulk_json():
            executor = self._service.bulk_json_executor
        parsing = asyncio.get_running_loop().run_in_executor(executor, buffer.parse)
        parsing.add_done_callback(self._on_parsed)

    def _on_parsed(self, parsing: asyncio.Future[tuple[InferRequest, memoryview]]) -> None:
        try:
            request, tensors = parsing.result()
            if self._phase is not _ENDED:
                self._accept_parsed(request, tensors)
        except Exception as error:
            self._fail(_to_request_error(error, "decode a request body"))

    def _accept_parsed(self, request: InferRequest, tensors: memoryview) -> None:
        if request.image is None:
            self._service.log_hint(request)
        if not tensors:
            assert self._buffer is not None
            self._buffer.free()
        if self._request_lease(request, tensors):
            self._finish_inputs()

    def _request_lease(self, request: InferRequest, tensors: memoryview | bytes) -> bool:
        """Lease rows and write the first bytes of the tensors. Return False if the request was queued instead."""
        self._request = request
        service = self._service
        lease = None if service.queue.entries else service.try_lease(request)
        if lease is None:
            self._wait_for_rows(request, tensors)
            return False
        self._lease = lease
        self._phase = _READING_TENSORS
        self._reader.start_tensors(request, lease, tensors)
        return True

    def _wait_for_rows(self, request: InferRequest, tensors: memoryview | bytes) -> None:
        service = self._service
        self._phase = Phase.WAITING_FOR_ROWS
        if self._buffer is None:
            self._reader.hold(tensors)
        else:
            self._reader.held = tensors  # the buffer outlives the wait, so it needs no copy
        deadline_ns = self._get_deadline_ns(min(service.receive_seconds, request.options.timeout or math.inf))
        allocate = partial(self._try_lease_queued, request)
        harmless_rows = service.count_harmless_rows(request)
        service.queue.enqueue(self, request.options.priority, deadline_ns, allocate, request.rows, harmless_rows)
        service.queue.admit()

    def _try_lease_queued(self, request: InferRequest) -> Lease | RequestError | None:
        """Return an error as the grant, because the queue often runs on behalf of another request."""
        try:
            return self._service.try_lease(request)
        except RequestError as error:
            return error.detach()

    def _get_deadline_ns(self, seconds: float) -> int:
        """Return when to reject the queued request, given a timeout of `seconds` from its start."""
        return self._started + int((seconds - _REJECT_MARGIN_SECONDS) * 1e9)

    def _resume(self) -> None:
        """Continue after a wait: with the complete body, or else by letting the transport read the rest."""
        if self._done is not None:
            self.end_body(self._done)
        elif self.on_resume is not None:
            self.on_resume()

    # From the lease to the pipeline.

    def _finish_inputs(self) -> None:
        """Write and check the inputs of a complete body, and submit them."""
        reader = self._reader
        if not reader.is_complete:
            raise bad_request("the body has fewer bytes than the sum of its inputs' binary_data_size")
        request = self._request
        assert request is not None
        staged = reader.staged
        if staged is None:
            if not request.packed and request.shapes:
                self._service.value_check.check(request, self._lease)
        elif staged.is_large:
            self._stage_in_thread(request, staged)
            return
        else:
            staged.write()
            reader.staged = None
            request = staged.add_row_ids(request)
        self._submit(request)

    def _stage_in_thread(self, request: InferRequest, staged: StagedInputs) -> None:
        is_image = request.image is not None

        def write() -> None:
            # Images queue for few threads, so skip the work for requests that can no longer succeed.
            if is_image and perf_counter_ns() - self._started > self._service.receive_seconds * 1e9:
                raise unavailable("too many images are waiting to be decoded")
            if self._phase is not _ENDED:
                staged.write()

        self._phase = Phase.STAGING
        self._reader.staged = None
        executor = self._service.file_executor if is_image else None
        staging = asyncio.get_running_loop().run_in_executor(executor, write)
        staging.add_done_callback(partial(self._on_staged, request, staged))

    def _on_staged(self, request: InferRequest, staged: StagedInputs, staging: asyncio.Future[None]) -> None:
        if self._phase is _ENDED:
            staging.exception()  # asyncio logs an exception that nobody retrieves
            self._cancel_lease()
            return
        try:
            staging.result()
            self._submit(staged.add_row_ids(request))
        except Exception as error:
            self._fail(_to_request_error(error, "write a request's inputs"))

    def _submit(self, request: InferRequest) -> None:
        service = self._service
        if self._buffer is not None:
            request = self._request = _drop_values(request)
            self._buffer.release(self)
        if request.explained is not None:
            self._explain(request)
            return
        if service.refresh_version is not None:
            service.refresh_version()
            if self._pipeline is not service.pipeline:
                request = self._change_version(request)
            if service.sample_inputs is not None:
                service.sample_request(self._lease)
        self._submitted = perf_counter_ns()
        options = request.options
        age_ns = self._submitted - self._started
        if age_ns > _MIN_AGE_NS:
            options = replace(options, age=age_ns / 1e9)
        if self._trace is not None:
            options = replace(options, trace=self._trace)
        on_outcome: Callable[[InferenceOutcome], None] = self._on_outcome
        log = service.prediction_log
        if log is not None and log.should_sample():
            options, on_outcome = log.watch(self._ensure_id(request), request.row_ids, self._lease, options, on_outcome)
        if service.progress is not None:
            request_id = request.id or self.request_id or self._get_header_id()
            if request_id:
                service.progress.add(self._client, request_id, self)
                options = replace(options, request_id=request_id)
        self._phase = _RUNNING
        self._pipeline.submit(self._lease, options, on_outcome)

    def _change_version(self, request: InferRequest) -> InferRequest:
        """Move to a version that became current during the upload. Its shadows' outputs are left out."""
        service = self._service
        self._pipeline = service.pipeline
        self._encoder = service.encoder
        self._template = None
        shadows = {member.name for member in service.config.members if member.shadow}
        outputs = tuple(output for output in request.outputs if output.member not in shadows)
        self._request = replace(request, outputs=outputs)
        return self._request

    def _ensure_id(self, request: InferRequest) -> str:
        """Return the ID in the request's body, or else that of its header or a new one, which the response then holds.

        A proxy may have added the header, so the client need not know its value.
        """
        given = request.id or self.request_id
        if given:
            return given
        request_id = self._get_header_id() or token_hex(16)
        self._request = replace(request, id=request_id)
        self._template = self._template and self._encoder.template(self._request)
        return request_id

    def _get_header_id(self) -> str | None:
        return None if self._headers is None else self._headers.get(REQUEST_ID_HEADER)

    # Explanations.

    def _explain(self, request: InferRequest) -> None:
        service = self._service
        assert service.explainer is not None  # the parser has checked that
        if service.refresh_version is not None:
            service.refresh_version()
        age = (perf_counter_ns() - self._started) / 1e9
        seconds = (request.options.timeout or service.receive_seconds) - age
        self._explanation = service.explainer.start(request, self._lease, seconds)
        self._phase = Phase.EXPLAINING
        self._cancel_lease()
        self._explanation.add_done_callback(partial(self._on_explained, request))

    def _on_explained(self, request: InferRequest, explanation: asyncio.Task[Response]) -> None:
        del self._explanation
        if explanation.cancelled():
            return
        try:
            response = explanation.result()
        except Exception as error:
            self._fail(_to_request_error(error, "explain a record"))
            return
        if self._phase is not _ENDED:
            self._service.counters.record_explained(request.rows)
            self._end(response.status)
            assert self._done is not None
            self._done(response)

    # From the outcome to the response.

    def _on_outcome(self, outcome: InferenceOutcome) -> None:
        finished = perf_counter_ns()
        self._phase = _ENCODING
        service = self._service
        request = self._request
        assert request is not None
        if request.body is not None:
            _add_body_content(request, cast("ItemLease", self._lease))
        if self._trace is not None:
            self._trace.missing = outcome.missing
        if service.has_categories[0]:
            outcome = service.unknown_categories.annotate(outcome, self._lease)
            if outcome.unknown_categories:
                self._template = None  # the response's parameters differ from the cached ones
        template = self._template
        if template is not None and not template.is_large:
            response = template.fill(self._lease) if outcome is COMPLETE else None
            self._deliver(request, outcome, finished, response or self._encode(request, outcome))
        elif outcome is COMPLETE and (response := self._encoder.encode_plain(request, self._lease)):
            self._deliver(request, outcome, finished, response)
        elif outcome.answered and self._encoder.needs_thread(request, self._lease):
            encoding = asyncio.get_running_loop().run_in_executor(None, self._encode, request, outcome)
            encoding.add_done_callback(partial(self._on_encoded, request, outcome, finished))
        else:
            self._deliver(request, outcome, finished, self._encode(request, outcome))

    def _encode(self, request: InferRequest, outcome: InferenceOutcome) -> Response | RequestError:
        """Return the response or the error for an outcome. This may run in a thread."""
        try:
            response = None
            if outcome.used is not None and self._template is not None:
                response = self._encoder.get_cascade_template(self._template, request, outcome).fill(self._lease)
            return response or self._encoder.encode(request, outcome, self._lease)
        except Exception as error:
            return _to_request_error(error, "encode a response")

    def _on_encoded(
        self,
        request: InferRequest,
        outcome: InferenceOutcome,
        finished: int,
        encoding: asyncio.Future[Response | RequestError],
    ) -> None:
        self._deliver(request, outcome, finished, encoding.result())

    def _deliver(
        self, request: InferRequest, outcome: InferenceOutcome, finished: int, response: Response | RequestError
    ) -> None:
        """Release the lease, count the request, and respond. `finished` is the time of the outcome."""
        service = self._service
        self._pipeline.release(self._lease)
        del self._lease
        if service.queue.entries:
            service.queue.admit()
        if self._phase is _ENDED:  # the client disconnected while a thread encoded the response
            return
        if outcome.missing:
            service.counters.record_missing(outcome.missing)
        if not isinstance(response, Response):
            self._fail(response)
            return
        if outcome is not COMPLETE and outcome.verdict is OutcomeKind.PARTIAL:
            service.counters.record_partial()
        service.counters.record_success(request.rows, self._started, self._submitted, finished)
        self._end(response.status)
        assert self._done is not None
        self._done(response)

    # The end of a request.

    def _fail(self, error: RequestError) -> None:
        """Free the request's resources, and respond with the error once the body has ended."""
        phase = self._phase
        if phase is _ENDED:
            return
        self._phase = Phase.FAILED
        self._error = error
        self._release_body()
        if phase in (_READING_TENSORS, Phase.STAGING, _RUNNING):
            self._cancel_lease()
        if self._done is not None:
            self._respond_with_error(error)

    def _respond_with_error(self, error: RequestError) -> None:
        assert self._done is not None
        request_id = self._get_given_id()[:MAX_LOGGED_ID_LENGTH]
        if error.cause is not None and not request_id:
            request_id = token_hex(16)
        self._service.record_failure(error, self._started, self._name_route(), request_id)
        self._end(error.status)
        self._done(error_response(error if error.cause is None else _log_cause(error, request_id)))

    def _get_given_id(self) -> str:
        body_id = None if self._request is None else self._request.id
        return body_id or self.request_id or self._get_header_id() or ""

    def _name_route(self) -> str:
        if isinstance(self.route, str):
            return self.route
        return f"POST {_PATHS[self.route].format(model=self._service.config.model_name)}"

    def _release_body(self) -> None:
        self._reader.close()
        if self._buffer is None:
            return
        if self._request is not None:
            self._request = _drop_values(self._request)
        self._buffer.release(self)

    def _cancel_lease(self) -> None:
        self._pipeline.cancel(self._lease)
        del self._lease
        self._service.queue.admit()

    def _end(self, status: int) -> None:
        self._phase = _ENDED
        self._service.waiting.open.discard(self)
        if self._trace is not None:
            self._trace.end(status, 0 if self._request is None else self._request.rows, self._error)
        if self._client is not None:
            self._client.end()


def _log_cause(error: RequestError, request_id: str) -> RequestError:
    """Return the error for the client, who gets only an ID. An exception may quote a key, or another's data."""
    assert error.cause is not None
    if PRIVATE_VARIABLE in os.environ:
        return RequestError(error.status, error.cause, error.reason)
    logger.error("request %r has failed: %s", request_id, error.cause)
    return RequestError(error.status, f"{error.message}; the server log has request ID {request_id}", error.reason)


def _add_body_content(request: InferRequest, lease: ItemLease) -> None:
    """Complete a request with what a worker has found in its body. No cache shares such a request."""
    request.body = None
    request.rows = lease.rows
    request.id = lease.body_id or request.id
    if lease.is_columnar and request.has_columnar_format:
        request.v1_key = "outputs"


def _drop_values(request: InferRequest) -> InferRequest:
    """Return a request without its parsed inputs, which would outlive their share of the memory budget."""
    return replace(request, arrays=(), parts=(), image=None, packed=())


def _to_request_error(error: Exception, action: str) -> RequestError:
    """Return the error for the client. Any exception other than a `RequestError` is a bug, and is logged."""
    if isinstance(error, RequestError):
        return error.detach()
    logger.error("cannot %s", action, exc_info=error)
    return RequestError(500, "internal error", FailureReason.INTERNAL, cause=f"cannot {action}")
