"""A web app sees what its proxy has reported, and each request counts for one of a bounded number of routes."""

from __future__ import annotations

import json

import pytest
from fastapi import APIRouter, FastAPI, Request

from ensemble_runtime.programs.functions.apps.interfaces import AsgiApp, WsgiApp
from ensemble_runtime.programs.functions.apps.routes import find_asgi_route, guess_route
from ensemble_runtime.programs.transforms.http_requests import HttpRequest
from ensemble_runtime.server.gateway.apps.access_log import report_request
from ensemble_runtime.server.shm.route_table import MAX_ROUTES, MAX_SERIES, OTHER, RouteCounters, RouteTable


def make_request(path=b"/", headers=(), method="GET"):
    return HttpRequest(method, path, b"", "1.1", list(headers), b"", ("10.1.2.3", 1), ("10.0.0.1", 80), "http")


@pytest.mark.parametrize(
    ("proxies", "is_trusted"),
    [("10.1.2.3", True), ("unix, 10.0.0.0/8", True), ("*", True), ("10.2.0.0/16,::1", False), ("", False)],
)
def test_wsgi_app_believes_only_its_proxies(monkeypatch, proxies, is_trusted):
    monkeypatch.setenv("FORWARDED_ALLOW_IPS", proxies)
    headers = [(b"x-forwarded-proto", b"https"), (b"script_name", b"/api")]
    environ = WsgiApp(None).build_environ(make_request(b"/api/predict", headers))
    seen = environ["wsgi.url_scheme"], environ["SCRIPT_NAME"], environ["PATH_INFO"]
    assert seen == (("https", "/api", "/predict") if is_trusted else ("http", "", "/api/predict"))


@pytest.mark.lengthy
def test_asgi_app_gets_its_root_path_and_names_the_route_with_its_prefix(monkeypatch):
    monkeypatch.setenv("UVICORN_ROOT_PATH", "/api")
    router = APIRouter()

    def show(name, request):
        return [request.url_for("show", name=name).path, find_asgi_route(request.scope, b"/v1/users/ann")]

    show.__annotations__ = {"name": str, "request": Request}
    router.get("/users/{name}")(show)
    api = FastAPI()
    api.include_router(router, prefix="/v1")
    app = AsgiApp(api)
    try:
        response = app.fetch(make_request(b"/v1/users/ann"))
    finally:
        app.stop(10)
    assert json.loads(response.body) == ["/api/v1/users/ann", "/v1/users/{name}"]


def test_guessed_route_has_no_ids():
    assert guess_route(b"/v2/jobs/17/4f9a1c2e-77aa/ann%40example.org/result") == "/v2/jobs/{id}/{id}/{id}/result"


def test_counts_of_all_gateways_add_up_and_outlast_a_process():
    table = RouteTable(2)
    for gateway in (0, 1, 0):
        report_request(RouteCounters(table, gateway), make_request(b"/jobs/7"), "", 503, 10**9)
    requests, seconds = RouteCounters(table, 1).read_totals()
    assert requests == {("/jobs/{id}", "GET", "503"): 3}
    assert seconds == {("/jobs/{id}", "GET", "503"): 3.0}


def test_only_failures_are_logged_without_the_access_log(caplog):
    caplog.set_level("INFO")
    for status in (200, 404, 503):
        report_request(RouteCounters(RouteTable(1), 0), make_request(b"/jobs/7"), "", status, 1, logs_all=False)
    assert caplog.messages == ["GET /jobs/7 503"]


def test_series_are_bounded_and_lose_no_request():
    routes = RouteCounters(RouteTable(1), 0)
    report_request(routes, make_request(b"/wp-admin", method="PROPFIND"), "", 404, 1)
    assert routes.read_totals()[0] == {(OTHER, OTHER, "404"): 1}

    for number in range(2 * MAX_ROUTES):
        for status in range(200, 220):
            report_request(routes, make_request(), f"/route-{number}", status, 1)
    requests, _ = routes.read_totals()
    assert len(requests) == MAX_SERIES
    assert sum(requests.values()) == 1 + 2 * MAX_ROUTES * 20
    assert routes.admit_route("/further", is_real=True) == OTHER
