"""Responses of a tenant's pod are bounded, and are never followed elsewhere."""

import asyncio
import gzip
import re
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from ensemble_operator.controller import pod_http
from ensemble_operator.controller.pod_http import PodResponseError, create_pod_session, fetch_pod_json


def fetch(handler, max_bytes=200_000):
    """Return the result of a request to `handler`. The server has a second route, to which it can redirect."""

    async def elsewhere(_):
        return web.json_response("redirected")

    async def scenario():
        app = web.Application()
        app.add_routes([web.get("/stats", handler), web.get("/elsewhere", elsewhere)])
        async with TestServer(app) as server, create_pod_session() as session:
            return await fetch_pod_json(session, str(server.make_url("/stats")), max_bytes)

    return asyncio.run(scenario())


def respond(**fields):
    async def handler(_):
        return web.Response(**fields)

    return handler


def test_body_that_arrives_in_parts_is_read_whole():
    async def handler(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"[1,")
        await asyncio.sleep(0.01)
        await response.write(b"2]")
        return response

    assert fetch(handler, max_bytes=5) == [1, 2]
    with pytest.raises(PodResponseError, match="more than 4 bytes"):
        fetch(handler, max_bytes=4)


def test_endless_body_is_cut_off():
    async def handler(request):
        response = web.StreamResponse()
        await response.prepare(request)
        while True:
            await response.write(b" " * 65536)

    with pytest.raises(PodResponseError, match="more than"):
        fetch(handler)


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        pytest.param({"status": 307, "headers": {"Location": "/elsewhere"}}, "got 307", id="redirect"),
        pytest.param({"body": gzip.compress(b"[]"), "headers": {"Content-Encoding": "gzip"}}, "Decode", id="gzip"),
        pytest.param({"text": "[" * 150_000}, "RecursionError", id="deep nesting"),
        pytest.param({"text": "<html>"}, "JSONDecodeError", id="no JSON"),
    ],
)
def test_unacceptable_response_is_rejected(fields, cause):
    with pytest.raises(PodResponseError, match=cause):
        fetch(respond(**fields))


def test_no_other_module_of_the_controller_sends_requests_with_aiohttp():
    request = re.compile(r"ClientSession\(|session\.(get|post|request)\(")
    modules = Path(pod_http.__file__).parent.rglob("*.py")

    assert [module.name for module in modules if request.search(module.read_text())] == ["pod_http.py"]
