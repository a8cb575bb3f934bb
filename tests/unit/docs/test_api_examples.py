"""The API reference shows a request and its captured response for each route that the server has."""

from __future__ import annotations

import asyncio
import re
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from ensemble_runtime.config import Serving
from ensemble_runtime.server.gateway.http.app import build_app
from support.manual.pages import Page, Step

REFERENCE = Page("docs/reference/inference-api.md")


async def find_routes_without_example(steps: list[Step]) -> set[str]:
    # A shard has every route.
    config = SimpleNamespace(shard=object(), transforms=None, serving=Serving())
    service: Any = SimpleNamespace(config=config, pipeline=None, clients=None)
    router = build_app(service).router

    served = set()
    for route in router.routes():
        if route.method != "HEAD":
            served.add(name_route(route))

    shown = set()
    for step in steps:
        if step.output is None or not step.output.text.strip():
            continue
        method = "POST" if re.search(r" (-X POST|-d|--data-binary) ", step.text) else "GET"
        for path in re.findall(r"http://127\.0\.0\.1:8000(\S+)", step.text):
            match = await router.resolve(make_mocked_request(method, path))
            assert match.http_exception is None, f"the server has no route {method} {path}"
            shown.add(name_route(match.route))
    return served - shown


def name_route(route: Any) -> str:
    """Return the method and the path. A version or a trailing slash only spells the same route differently."""
    path = route.resource.canonical.replace("/versions/{version}", "")
    return f"{route.method} /{path.strip('/')}"


def test_every_route_has_an_example() -> None:
    assert not asyncio.run(find_routes_without_example(REFERENCE.read_steps()))


@pytest.mark.parametrize("route", ["POST /invocations", "GET /v2/models/stats"])
def test_missing_example_is_reported(route: str) -> None:
    _, path = route.split()
    steps = [step for step in REFERENCE.read_steps() if path not in step.text]

    assert asyncio.run(find_routes_without_example(steps)) == {route}
