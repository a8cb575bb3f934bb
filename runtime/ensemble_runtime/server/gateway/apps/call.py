"""The life of a request to a saved web app: admit it, buffer its body, submit it, and pass its response on."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from secrets import token_hex
from time import perf_counter_ns
from typing import TYPE_CHECKING, Any, Protocol, cast

import numpy as np
import orjson

from ensemble_runtime.config.transforms.functions import LIST_KEY, FunctionsOptions
from ensemble_runtime.data.tables.sent_records import pack_record
from ensemble_runtime.programs.transforms.http_requests import Headers, HttpRequest
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.gateway.apps.access_log import report_request
from ensemble_runtime.server.gateway.auth import ApiClient
from ensemble_runtime.server.gateway.body import INLINE_BYTES
from ensemble_runtime.server.gateway.errors import (
    FailureReason,
    RequestError,
    payload_too_large,
    too_many_requests,
    unauthorized,
)
from ensemble_runtime.server.gateway.http.headers import merge_headers
from ensemble_runtime.server.gateway.protocol.encoder import outcome_error
from ensemble_runtime.server.gateway.protocol.metadata import describe_liveness, describe_readiness
from ensemble_runtime.server.gateway.protocol.parameters import MAX_LOGGED_ID_LENGTH, REQUEST_HEADERS, REQUEST_ID_HEADER
from ensemble_runtime.server.gateway.response import Response, error_response
from ensemble_runtime.server.shm.transform_channel import Responded

if TYPE_CHECKING:
    from ensemble_runtime.server.dispatch.transforms.pipeline import ItemPipeline
    from ensemble_runtime.server.gateway.items.service import ItemService

logger = logging.getLogger(__name__)

_HEALTH_PATHS = {b"/v2/health/live": describe_liveness, b"/v2/health/ready": describe_readiness}
"""The server responds to these if the app has no such route, or if it does not get the request."""
_IDENTIFYING_HEADERS = frozenset(name.encode() for name in REQUEST_HEADERS)
_OPTIONS = RequestOptions()
_MAX_KEPT_BYTES = 2**23
"""The gateway parses a request and a result that it keeps, which blocks its event loop."""
_MIN_AGE_NS = 1_000_000
_CLIENT_CLOSED_STATUS = 499


class Client(Protocol):
    """The methods of a connection that a call uses."""

    def write_piece(self, piece: Responded, resume: Callable[[], None]) -> None:
        """Send a piece of the app's response. Unless it is the last, call `resume` once the client can take more."""

    def write_response(self, response: Response) -> None:
        """Send a whole response of the server's own, or close the connection if that of the app has begun."""

    def finish_call(self) -> None:
        """Continue with the next request."""

    def update_reading(self) -> None:
        """Pause or resume reading, because `AppCall.pending_bytes` has changed."""


def find_header(headers: Headers, name: bytes) -> bytes | None:
    """Return the first value of a header."""
    return next((value for own, value in headers if own == name), None)


class AppCall:
    """One request, from the end of its headers. It implements `admission.BufferedRequest`.

    Attributes:
        request: The request. It has no body until `end_body`.
        error: Why the server rejects it. The client learns that once the requests before it have their responses.
        pending_bytes: The received bytes that wait for memory.
        is_done: Whether it holds nothing any more.
    """

    def __init__(self, service: ItemService, connection: Client, request: HttpRequest, length: int) -> None:
        """`length` is that of the body, if it is known, and otherwise 0."""
        self.request = request
        self.error: RequestError | None = None
        self.pending_bytes = 0
        self.is_done = False
        self.has_body = False
        """Whether the whole body has arrived."""
        self._service = service
        self._connection = connection
        self._started = perf_counter_ns()
        self._submitted = 0
        self._status = 0
        """That of the app's response, once it has begun."""
        self._route = ""
        self._has_response = False
        self._result = b""
        """The body of that response, if the prediction log or an analysis wants it."""
        self._parts: list[bytes] = []
        self._size = 0
        self._reserved = 0
        self._has_turn = False
        self._lease: ItemLease | None = None
        self._api_client: ApiClient | None = None
        self._trace = None if service.tracer is None else service.tracer.begin(self._read_identifiers())
        service.waiting.open.add(self)
        if service.clients is not None:
            self._authenticate()
        if length > service.max_body:
            self.fail(payload_too_large(service.max_body))

    @property
    def waiting_since(self) -> int | None:
        """See `waiting.OpenRequest`. A stream may last for hours, and its client is served meanwhile."""
        is_uploading = not self.has_body and not self.pending_bytes
        return None if is_uploading or self._status else self._started

    def _read_identifiers(self) -> dict[str, str]:
        return dict(merge_headers(header for header in self.request.headers if header[0] in _IDENTIFYING_HEADERS))

    def _authenticate(self) -> None:
        assert self._service.clients is not None
        authorization = find_header(self.request.headers, b"authorization")
        self._api_client = client = self._service.clients.find(authorization)
        if client is None:
            self.fail(unauthorized(has_key=authorization is not None))
            return
        client.begin()
        if client.is_over_limit:
            self.fail(too_many_requests(client.name, client.in_flight - 1))

    # The body.

    def feed(self, data: bytes) -> None:
        """Consume the next bytes of the body."""
        if self.is_done:
            return
        service = self._service
        self._size += len(data)
        if self._size > service.max_body:
            self.fail(payload_too_large(service.max_body))
            return
        self._parts.append(data)
        if self.pending_bytes:
            self.pending_bytes += len(data)
        elif service.body_budget.try_reserve(self, len(data), is_small=self._size <= INLINE_BYTES):
            self._reserved += len(data)
        else:
            self.pending_bytes = len(data)
            service.body_budget.wait(self, self._get_deadline_ns())

    def end_body(self) -> None:
        """Note that the body is complete."""
        self.has_body = True
        if self._parts:
            self.request = HttpRequest(*self.request[:5], b"".join(self._parts), *self.request[6:])
            self._parts.clear()

    def _get_deadline_ns(self) -> int:
        return self._started + int(self._service.receive_seconds * 1e9)

    # The pipeline.

    def take_turn(self) -> None:
        """Submit the request if it is complete, or reject it. The earlier ones of its connection have ended."""
        if self.error is not None:
            self._send_error(self.error)
        elif self.has_body and not self.pending_bytes and not self._has_turn:
            self._has_turn = True
            self._request_lease()

    def _request_lease(self) -> None:
        queue = self._service.queue
        grant = None if queue.entries else self._try_lease()
        if grant is None:
            queue.enqueue(self, 0, self._get_deadline_ns(), self._try_lease)
            queue.admit()
        else:
            self.admit(grant)

    def _try_lease(self) -> ItemLease | RequestError | None:
        try:
            return self._service.try_lease_request(self.request)
        except RequestError as error:
            return error.detach()

    def admit(self, grant: ItemLease | int | RequestError) -> None:
        """Continue with a lease, with memory for the pending bytes, or with an error."""
        if isinstance(grant, int):
            self._reserved += grant
            self.pending_bytes = 0
            self._connection.update_reading()
        elif isinstance(grant, RequestError):
            self._reject(grant)
        else:
            self._submit(grant)

    def reject(self) -> None:
        """Fail a queued request whose deadline has passed."""
        self._reject(self._service.overload_error())

    def _reject(self, error: RequestError) -> None:
        self.fail(error)
        self._connection.update_reading()

    def _submit(self, lease: ItemLease) -> None:
        service = self._service
        self._lease = lease
        lease.on_piece = self._handle_piece
        self._release_body()
        if service.refresh_version is not None:
            service.refresh_version()
        self._submitted = perf_counter_ns()
        options = _OPTIONS
        age_ns = self._submitted - self._started
        if age_ns > _MIN_AGE_NS:
            options = replace(options, age=age_ns / 1e9)
        if self._trace is not None:
            options = replace(options, trace=self._trace)
        on_outcome: Callable[[InferenceOutcome], None] = self._handle_outcome
        log = service.prediction_log
        if log is not None and self._is_prediction() and log.should_sample():
            options, on_outcome = log.watch(self._choose_id(), (), cast(Lease, lease), options, on_outcome)
        cast("ItemPipeline", service.pipeline).submit(lease, options, on_outcome)

    def _is_prediction(self) -> bool:
        """Return whether the request is one of those that `save` has posted."""
        functions = self._service.functions
        assert functions is not None and functions.app is not None
        is_json_post = functions.app.posts_json and self.request.method == "POST"
        return is_json_post and functions.app.split_target() == (self.request.path, self.request.query)

    # The response.

    def _handle_piece(self, piece: Responded, resume: Callable[[], None]) -> None:
        assert self._lease is not None
        if self._is_health_check() and _lacks_route(piece):
            self._cancel_lease()
            self._reject(RequestError(404, "the app has no such route"))
            return
        self._status = piece.status
        self._route = self._route or piece.route
        self._has_response = piece.is_last
        if self._lease.keeps_records and piece.status < 300 and self._is_prediction():
            self._keep_result(self._lease, piece)
        self._connection.write_piece(piece, resume)

    def _keep_result(self, lease: ItemLease, piece: Responded) -> None:
        self._result += piece.data
        lease.keeps_records = len(self._result) + len(self.request.body) <= _MAX_KEPT_BYTES
        if piece.is_last and lease.keeps_records:
            assert self._service.functions is not None
            _keep_record(lease, self._service.functions, self.request.body, self._result)

    def _handle_outcome(self, outcome: InferenceOutcome) -> None:
        finished = perf_counter_ns()
        self._cancel_lease()
        if not self._has_response:
            self._reject(outcome_error(outcome))
            return
        error = None
        if self._status < 400:
            self._service.counters.record_success(1, self._started, self._submitted, finished)
        else:
            reason = FailureReason.INVALID if self._status < 500 else FailureReason.INTERNAL
            error = RequestError(self._status, f"the app has responded with {self._status}", reason)
        self._end(self._status)
        self._report(self._status, error)
        self._connection.finish_call()

    def _is_health_check(self) -> bool:
        return self.request.path in _HEALTH_PATHS and self.request.method in ("GET", "HEAD")

    def _send_error(self, error: RequestError) -> None:
        if self._is_health_check():
            status, document = _HEALTH_PATHS[self.request.path](self._service.pipeline.health())
            self._connection.write_response(Response(status, (orjson.dumps(document),)))
            return
        if error.cause is not None:
            logger.error("a request has failed: %s", error.cause)
        self._connection.write_response(error_response(error))

    # The end of a request.

    def fail(self, error: RequestError) -> None:
        """Free the request's resources. Its client gets the error in its turn."""
        if self.is_done:
            return
        self.error = error
        self._end(error.status)
        if self._is_health_check():
            return
        if self._has_turn:
            self._report(error.status, error)
        else:
            self._report(error.status)
            self._service.counters.record_rejection("http", error, is_inference=True)

    def cancel(self) -> None:
        """Free the request's resources after a disconnect."""
        if not self.is_done:
            self._service.counters.record_failure(FailureReason.CANCELED, self._started)
            self._end(_CLIENT_CLOSED_STATUS)
            self._report(self._status or _CLIENT_CLOSED_STATUS)

    def _report(self, status: int, error: RequestError | None = None) -> None:
        """Log the request, and count its `error`. A server error has the same ID in the log and in the web UI."""
        service = self._service
        assert service.routes is not None
        request_id = ""
        if status >= 500:
            request_id = self._choose_id()[:MAX_LOGGED_ID_LENGTH]
        nanoseconds = perf_counter_ns() - self._started
        logs_all = service.config.serving.access_log is not False
        route = report_request(
            service.routes, self.request, self._route, status, nanoseconds, logs_all=logs_all, request_id=request_id
        )
        if error is not None:
            service.record_failure(error, self._started, f"{self.request.method} {route}", request_id)

    def _choose_id(self) -> str:
        return self._read_identifiers().get(REQUEST_ID_HEADER) or token_hex(16)

    def _end(self, status: int) -> None:
        self.is_done = True
        self._service.waiting.open.discard(self)
        self.pending_bytes = 0
        self._parts.clear()
        self._release_body()
        self._cancel_lease()
        if self._trace is not None:
            self._trace.end(status, 1, self.error)
        if self._api_client is not None:
            self._api_client.end()

    def _release_body(self) -> None:
        reserved, self._reserved = self._reserved, 0
        self._service.body_budget.release(self, reserved)

    def _cancel_lease(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            lease.on_piece = _ignore_piece  # a cycle would keep the body until the next garbage collection
            self._service.pipeline.release(cast(Lease, lease))


def _lacks_route(piece: Responded) -> bool:
    """A check of the host, a login or a redirect to HTTPS may reject a request before the app looks for its route."""
    return piece.status == 404 or (300 <= piece.status < 500 and not piece.route)


def _ignore_piece(piece: Responded, resume: Callable[[], None]) -> None:
    """Stand in for a call that has ended."""


def _keep_record(lease: ItemLease, functions: FunctionsOptions, body: bytes, result: bytes) -> None:
    """Give the prediction log and the analysis a request as a record, if it and its response are JSON."""
    with suppress(orjson.JSONDecodeError):
        orjson.loads(result)
        record: Any = orjson.loads(body)
        if functions.list_records and isinstance(record, list):
            record = {LIST_KEY: record}
        if isinstance(record, dict):
            lease.records = [pack_record(record)]
            lease.results[0] = TaskResult({WHOLE_RESULT: np.array(result, object)})
