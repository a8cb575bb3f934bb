"""The aiohttp lane's connections: the fast lane's limits, and refusals of aiohttp's own in JSON."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, cast

from aiohttp import HttpVersion11, StreamReader, web

from ensemble_runtime.gateway.errors import FailureReason, RequestError, internal_error, request_timeout
from ensemble_runtime.gateway.http import tcp
from ensemble_runtime.gateway.http.fastlane import HEADER_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS
from ensemble_runtime.gateway.http.headers import force_http_1_1, unsupported_version
from ensemble_runtime.gateway.response import Response, error_response

_VERSION_ERRORS = ("Invalid HTTP version", "PRI/Upgrade")
"""What aiohttp's parser says of HTTP/1.2, of HTTP/3.0, and of the first bytes of HTTP/2."""

logger = logging.getLogger(__name__)


class AiohttpConnection(web.RequestHandler):
    """aiohttp's connection, with the fast lane's limits, and its own refusals (a malformed head, above all) in JSON."""

    __slots__ = ("_eof", "_in_headers", "_last_body", "_raw_transport", "_stalled", "_waited")

    _raw_transport: asyncio.Transport

    def __init__(self, manager: web.Server, *, loop: asyncio.AbstractEventLoop, **settings: Any) -> None:
        """See `web.RequestHandler`."""
        super().__init__(manager, loop=loop, **settings)
        self._in_headers = True
        """Whether the beginning of a head is there; it is what brings a connection into this lane."""
        self._eof = False
        """Whether the client sends no more."""
        self._last_body: StreamReader | None = None
        self._stalled = False
        self._waited = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A connection comes over from the fast lane."""
        self._raw_transport = cast(
            asyncio.Transport, transport
        )  # aiohttp forgets it when it closes, not when it is closed
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Bytes of a head, or of a body."""
        if data and self._waiter is not None and not self._in_headers:
            self._in_headers, self._waited = True, 0
        super().data_received(data)
        if self._messages:
            self._in_headers, self._last_body = False, self._messages[-1][1]
            if not self._stalled:
                self._waited = 0
        if self._in_headers or not (self._last_body is None or self._last_body.is_eof()):
            tcp.send_quick_ack(self._raw_transport)

    def eof_received(self) -> bool:  # type: ignore[override]
        """The client sends no more; whether it may wait for an answer. If not, the transport closes."""
        idle = self._waiter is not None and not self._messages
        is_complete = self._last_body is not None and self._last_body.is_eof()
        if idle or not is_complete or not tcp.supports_half_close(self._raw_transport):
            return False
        self._eof = True
        self._close_after_last_request()
        tcp.watch_half_closed(self._raw_transport, self._is_http_1_1)
        return True

    def _close_after_last_request(self) -> None:
        if not self._messages:
            self.close()  # once the request that was taken from them is answered

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send an answer."""
        if self._eof:
            self._close_after_last_request()
        return await super().finish_response(request, resp, start_time)

    def _is_http_1_1(self) -> bool | None:
        """Whether the request that is being answered came by HTTP/1.1; None: of its answer something is written."""
        return None if self._current_request is None else self._current_request.version >= HttpVersion11

    def pause_writing(self) -> None:
        """The send buffer is full: the client does not read."""
        self._stalled, self._waited = True, 0
        super().pause_writing()

    def resume_writing(self) -> None:
        """The send buffer has drained."""
        self._stalled, self._waited = False, 0
        super().resume_writing()

    def sweep(self, idle_seconds: float) -> None:
        """Call once a second: ends what has taken too long, but for the body, whose reader looks at the clock."""
        self._waited += 1
        if self._stalled or self._raw_transport.is_closing():
            if self._waited > WRITE_TIMEOUT_SECONDS:
                self._raw_transport.abort()
        elif self._waiter is None:
            self._waited = 0
        elif self._in_headers and self._waited > HEADER_TIMEOUT_SECONDS:
            self._raw_transport.write(
                error_response(request_timeout(HEADER_TIMEOUT_SECONDS)).serialize(keep_alive=False)
            )
            self.force_close()
        elif self._waited > idle_seconds:
            self.force_close()

    def log_exception(self, *args: Any, **details: Any) -> None:
        """What is wrong with a body is its client's to know: it has been told, and could fill the log."""
        if not isinstance(details.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **details)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed head, or to an internal error, and close the connection."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has begun; it cannot be replaced by an error")
        force_http_1_1(request)
        reason = " ".join((message or "bad request").split("\n\n")[0].split()).rstrip(":")  # what follows is the head
        if status >= 500:
            logger.error("a request failed", exc_info=exc)
            error = internal_error()
        elif any(text in reason for text in _VERSION_ERRORS):
            error = unsupported_version()
        else:
            error = RequestError(status, f"malformed HTTP: {reason}", FailureReason.INVALID)
        response = to_aiohttp_response(error_response(error))
        response.force_close()
        return response


def to_aiohttp_response(response: Response) -> web.Response:
    """An answer as aiohttp sends it."""
    body = response.parts[0] if len(response.parts) == 1 else response.body
    return web.Response(body=body, status=response.status, headers=response.headers())
