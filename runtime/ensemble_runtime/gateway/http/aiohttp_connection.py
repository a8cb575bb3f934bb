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
from ensemble_runtime.gateway.http.tcp import send_quick_ack
from ensemble_runtime.gateway.response import Response, error_response

_VERSION_ERRORS = ("Invalid HTTP version", "PRI/Upgrade")
"""What aiohttp's parser says of HTTP/1.2, of HTTP/3.0, and of the first bytes of HTTP/2."""

logger = logging.getLogger(__name__)


class AiohttpConnection(web.RequestHandler):
    """aiohttp's connection, with the fast lane's limits, and its own refusals (a malformed head, above all) in JSON."""

    __slots__ = ("_begun", "_ended", "_last_body", "_link", "_stalled", "_waited")

    _link: asyncio.Transport

    def __init__(self, manager: web.Server, *, loop: asyncio.AbstractEventLoop, **settings: Any) -> None:
        """See `web.RequestHandler`."""
        super().__init__(manager, loop=loop, **settings)
        self._begun = True
        """Whether the beginning of a head is there; it is what brings a connection into this lane."""
        self._ended = False
        """Whether the client sends no more."""
        self._last_body: StreamReader | None = None
        self._stalled = False
        self._waited = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A connection comes over from the fast lane."""
        self._link = cast(asyncio.Transport, transport)  # aiohttp forgets it when it closes, not when it is closed
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Bytes of a head, or of a body."""
        if data and self._waiter is not None and not self._begun:
            self._begun, self._waited = True, 0
        super().data_received(data)
        if self._messages:
            self._begun, self._last_body = False, self._messages[-1][1]
            if not self._stalled:
                self._waited = 0
        if self._begun or not (self._last_body is None or self._last_body.is_eof()):
            send_quick_ack(self._link)

    def eof_received(self) -> bool:  # type: ignore[override]
        """The client sends no more; whether it may wait for an answer. If not, the transport closes."""
        idle = self._waiter is not None and not self._messages
        whole = self._last_body is not None and self._last_body.is_eof()
        if idle or not whole or not tcp.supports_half_close(self._link):
            return False
        self._ended = True
        self._close_behind_last()
        tcp.watch_half_closed(self._link, self._asked_by_1_1)
        return True

    def _close_behind_last(self) -> None:
        if not self._messages:
            self.close()  # once the request that was taken from them is answered

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send an answer."""
        if self._ended:
            self._close_behind_last()
        return await super().finish_response(request, resp, start_time)

    def _asked_by_1_1(self) -> bool | None:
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
        if self._stalled or self._link.is_closing():
            if self._waited > WRITE_TIMEOUT_SECONDS:
                self._link.abort()
        elif self._waiter is None:
            self._waited = 0
        elif self._begun and self._waited > HEADER_TIMEOUT_SECONDS:
            self._link.write(error_response(request_timeout(HEADER_TIMEOUT_SECONDS)).response(keep_alive=False))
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


def to_aiohttp_response(answer: Response) -> web.Response:
    """An answer as aiohttp sends it."""
    body = answer.parts[0] if len(answer.parts) == 1 else answer.body
    return web.Response(body=body, status=answer.status, headers=answer.headers())
