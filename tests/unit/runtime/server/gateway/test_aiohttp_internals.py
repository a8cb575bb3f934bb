"""The private aiohttp attributes that the gateway relies on. Run these before raising the upper version bound."""

from __future__ import annotations

import asyncio

from aiohttp import HttpVersion10, HttpVersion11, StreamReader, web
from aiohttp.test_utils import RawTestServer, make_mocked_request

from ensemble_runtime.server.gateway.http.headers import force_http_1_1
from support.testbed.processes import wait_for


def test_request_version_can_be_overridden_through_its_cache() -> None:
    request = make_mocked_request("GET", "/", version=HttpVersion10)
    assert request.version == HttpVersion10
    force_http_1_1(request)
    assert request.version == HttpVersion11


def test_request_handler_exposes_its_connection_state() -> None:
    async def main() -> None:
        entered, release = asyncio.Event(), asyncio.Event()

        async def handle(_: web.BaseRequest) -> web.Response:
            entered.set()
            await release.wait()
            return web.Response()

        async with RawTestServer(handle) as server, asyncio.timeout(60):
            reader, writer = await asyncio.open_connection(server.host, server.port)
            writer.write(b"GET /first HTTP/1.1\r\nHost: here\r\n\r\nGET /second HTTP/1.1\r\nHost: here\r\n\r\n")
            await entered.wait()
            (connection,) = server.runner.server.connections
            assert connection._waiter is None, "no waiter while a request is being handled"
            assert connection._current_request.path == "/first"
            ((message, body),) = connection._messages
            assert message.path == "/second" and isinstance(body, StreamReader) and body.is_eof()
            release.set()
            for _ in range(2):
                await reader.readuntil(b"\r\n\r\n")
            await asyncio.to_thread(
                wait_for, lambda: connection._waiter is not None, "the idle connection's waiter", 20
            )
            assert connection._current_request is None and not connection._messages
            writer.close()
            await writer.wait_closed()

    asyncio.run(main())
