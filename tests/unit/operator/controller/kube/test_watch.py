"""Watches through the installed kopf, whose private `continuous_watch` the operator wraps."""

import asyncio
import json

import kopf
import pytest
from aiohttp import web
from kopf._cogs.clients import fetching, watching

from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.kube.watch import (
    build_registry,
    deliver_whole_lists,
    kopf_settings,
    login,
    restart_watches_on_error,
)


@pytest.mark.parametrize(
    ("host", "server"),
    [("10.96.0.1", "https://10.96.0.1:6443"), ("fd00::1", "https://[fd00::1]:6443"), ("", "https://by.name")],
)
def test_in_cluster_login_uses_the_ip_address(host, server, monkeypatch):
    mounted = kopf.ConnectionInfo(server="https://by.name", token="t")
    monkeypatch.setattr(kopf, "login_with_service_account", lambda **_: mounted)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", host)
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    found = login()
    assert (found.server, found.token) == (server, "t")


class FlakyApiServer:
    """Serves pods, and fails once: with an ERROR event in the first watch, or an expired page in the first list."""

    def __init__(self, failure):
        self.failure, self.lists = failure, 0

    async def handle(self, request):
        resources = [
            {
                "name": f"{kind.lower()}s",
                "singularName": "",
                "kind": kind,
                "namespaced": kind == "Pod",
                "verbs": ["list", "watch"],
            }
            for kind in ("Pod", "Namespace")
        ]
        discovery = {
            "/api": {"versions": ["v1"]},
            "/apis": {"groups": []},
            "/api/v1": {"resources": resources},
        }
        if request.path != PODS.path():
            return web.json_response(discovery.get(request.path, {}))
        if "continue" in request.query:
            return web.json_response({"kind": "Status", "code": 410, "message": "expired"}, status=410)
        if "watch" in request.query:
            if self.lists > 1:
                await asyncio.Event().wait()
            return web.Response(text=json.dumps({"type": "ERROR", "object": {"code": 500}}) + "\n")
        self.lists += 1
        pod = {"metadata": {"name": f"list-{self.lists}", "namespace": "n", "uid": str(self.lists)}}
        more = {"continue": "x"} if self.failure == "expired page" and self.lists == 1 else {}
        return web.json_response({"items": [pod], "metadata": {"resourceVersion": "1"} | more})


async def watch_until_relisted(server, monkeypatch, relisted):
    """Run kopf until it delivers the pod of a second list, or raises."""
    app = web.Application()
    app.router.add_get("/{path:.*}", server.handle)
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    connection = kopf.ConnectionInfo(server=f"http://127.0.0.1:{runner.addresses[0][1]}")
    monkeypatch.setattr(kopf, "login_with_service_account", lambda **_: connection)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    def on_event(resource, event):
        if event["object"]["metadata"]["name"] == "list-2":
            relisted.set()

    try:
        async with asyncio.timeout(30):
            await kopf.operator(
                registry=build_registry({PODS: ""}, on_event),
                settings=kopf_settings({}),
                standalone=True,
                clusterwide=True,
                stop_flag=relisted,
            )
    finally:
        await runner.cleanup()
    return relisted.is_set()


@pytest.mark.parametrize(("failure", "complete_lists"), [("error event", [1, 2]), ("expired page", [2])])
def test_aborted_watch_is_restarted_and_each_complete_list_is_reported(failure, complete_lists, monkeypatch):
    monkeypatch.setattr(watching, "continuous_watch", watching.continuous_watch)  # restores it after the test
    monkeypatch.setattr(fetching, "fetch_objs", fetching.fetch_objs)
    server = FlakyApiServer(failure)
    relisted = asyncio.Event()
    lists = []

    def on_list(resource, namespace, listing):
        lists.append((resource, namespace, [body["metadata"]["name"] for body in listing.items], listing.version))
        if server.lists == 2:
            relisted.set()

    deliver_whole_lists([PODS], on_list)
    restart_watches_on_error({PODS: ("",)})

    assert asyncio.run(watch_until_relisted(server, monkeypatch, relisted))
    # An incomplete list would count as the deletion of the other objects.
    assert lists == [(PODS, "", [f"list-{count}"], 1) for count in complete_lists]


def test_unpatched_kopf_stops_on_an_error_event(monkeypatch):
    """If this fails after an upgrade, check whether kopf still needs the wrapper."""
    with pytest.raises(watching.WatchingError):
        asyncio.run(watch_until_relisted(FlakyApiServer("error event"), monkeypatch, asyncio.Event()))
