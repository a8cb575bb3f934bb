"""The poller of in-place updates, against an HTTP server."""

import asyncio
from dataclasses import replace

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from ensemble_operator.controller.kube.records import ManagedPod
from ensemble_operator.controller.status.observer import UpdateObserver
from ensemble_operator.manifests import labels

POD = ManagedPod("u", "", "e", {labels.ENSEMBLE: "digits"}, {}, "n", "127.0.0.1", "Running", True, False, None, None)
LOADING = {"update": {"current": "a", "candidate": "b", "phase": "Loading", "addedLater": 1}}


def poll(*moments):
    """Return the pod's report after each poll, given as its time and the pod's statistics. The deadline is 100 s."""
    published, now = [], {}

    async def stats(_):
        return web.json_response({"model_stats": [now["stats"]]})

    async def run():
        app = web.Application()
        app.router.add_get("/v2/models/digits/stats", stats)
        async with TestServer(app, host="127.0.0.1") as server, aiohttp.ClientSession() as session:
            observer = UpdateObserver(lambda: [(POD, 100)], published.append, server.port, lambda: now["time"])
            for now["time"], now["stats"] in moments:
                await observer.poll_all(session)

    asyncio.run(run())
    return [reports.get("u") for reports in published]


def test_runtime_without_updates_is_silent_after_30_seconds():
    early, late = poll((0, {}), (31, {}))
    assert early is None and late.is_silent


def test_brief_failure_keeps_the_last_state():
    first, second = poll((0, LOADING), (10, {"update": "nonsense"}))
    assert first == second and first.state.candidate == "b" and not first.is_silent


def test_deadline_restarts_with_each_phase():
    ready = {"update": LOADING["update"] | {"phase": "Ready"}}
    reports = poll((0, LOADING), (101, LOADING), (102, ready))
    assert [report.is_late(POD) for report in reports] == [False, True, False]
    assert not reports[1].is_late(replace(POD, annotations={labels.VERSION: "b"})), "a new update has a new deadline"
