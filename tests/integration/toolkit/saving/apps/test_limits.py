"""The server's API keys, limits and deadlines apply to a saved web app, and its faults stay with one request."""

from __future__ import annotations

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pyarrow.dataset
import pytest
import requests

from support.saving import sum_metric
from support.testbed.processes import wait_for
from support.web_apps import BODIES, copy_with_settings, serve_saved_app

pytestmark = pytest.mark.timeout(900)

KEY = {"Authorization": "Bearer 0123456789"}
TIMEOUT_SECONDS = 5


@pytest.fixture(scope="module")
def server(service, tmp_path_factory):
    root = tmp_path_factory.mktemp("limits")
    (root / "keys").write_text("ann=0123456789\n")
    serving = {"apiKeys": {"file": str(root / "keys")}, "maxBodyMib": 1, "timeoutMs": 1000 * TIMEOUT_SECONDS}
    with serve_saved_app(copy_with_settings(service.folder, root, serving=serving), "--verbose") as server:
        yield server


def wait_for_prediction(server):
    wait_for(lambda: server.post("/predict", json=BODIES[0], headers=KEY).ok, "a prediction")


def test_no_request_reaches_the_app_without_an_api_key(server):
    for path in ("/health", "/static/css/site.css", "/crash"):
        assert server.get(path).status_code == 401
    assert server.post("/predict", json=BODIES[0], headers={"Authorization": "Bearer wrong"}).status_code == 401
    assert server.get("/v2/health/live").json() == {"live": True}, "a probe has no key, and does not reach the app"
    assert server.get("/v2/health/live", headers=KEY).text == "the app's /v2/health/live"
    assert requests.get(f"{server.ui_url}/v2/ensemble/status", timeout=60).status_code == 401


def test_key_in_a_trailer_does_not_count(server):
    with server.connect() as connection:
        head = b"POST /echo/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
        connection.sendall(head + b"0\r\nAuthorization: Bearer 0123456789\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 401")


@pytest.mark.parametrize("is_chunked", [False, True])
def test_large_body_is_rejected(server, is_chunked):
    body = bytes(2**20 + 1)
    response = server.post("/echo/a", data=iter([body]) if is_chunked else body, headers=KEY)
    assert response.status_code == 413
    assert "serving.maxBodyMib" in response.json()["error"]


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /health HTTP/1.1\r\nX: " + b"x" * 2**20, b"431"),
        (b"no request\r\n\r\n", b"400"),
        (b"POST /echo/a HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", b"400"),
        (b"GET /health HTTP/1.1\r\nAuthorization: Bearer 0123456789\r\nHost: a\r\nHost: b\r\n\r\n", b"400"),
        (b"POST /echo/a HTTP/1.1\r\nAuthorization: Bearer 0123456789\r\nContent-Length: 9\r\n\r\nslow", b"408"),
    ],
    ids=["endless header", "no HTTP", "two lengths", "two hosts", "slow body"],
)
def test_malformed_request_gets_one_error(server, sent, status):
    with server.connect() as connection:
        connection.sendall(sent)
        assert connection.recv(12) == b"HTTP/1.1 " + status


def test_slow_response_times_out_but_a_stream_lasts_while_it_moves(server):
    with ThreadPoolExecutor(1) as client:
        stream = client.submit(server.get, f"/stream?count=14&pause={TIMEOUT_SECONDS / 10}", headers=KEY)
        assert stream.result().text.split() == list(map(str, range(14)))
    response = server.get("/sleep?seconds=3600", headers=KEY)
    assert (response.status_code, response.json()) == (504, {"error": "timed out; the app has not responded"})
    wait_for_prediction(server)


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_time_in_the_queue_does_not_count(server):
    with ThreadPoolExecutor(3) as clients:
        responses = clients.map(lambda _: server.get(f"/sleep?seconds={0.4 * TIMEOUT_SECONDS}", headers=KEY), range(3))
    assert [response.text for response in responses] == ["slept"] * 3


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_endless_stream_does_not_hold_the_only_worker(server):
    restarts = sum_metric(server.metrics_url, "ensemble_transform_restarts_total")
    endless = "/stream?count=1000000000&pause=0.1"
    assert requests.head(server.url + endless, headers=KEY, timeout=120).ok
    assert server.post("/predict", json=BODIES[0], headers=KEY).ok

    with server.get(endless, headers=KEY, stream=True) as stream:
        assert server.post("/predict", json=BODIES[0], headers=KEY).ok
        with pytest.raises((requests.exceptions.ChunkedEncodingError, requests.ConnectionError)):
            stream.content  # noqa: B018
    assert sum_metric(server.metrics_url, "ensemble_transform_restarts_total") == restarts


def test_worker_that_hangs_after_its_response_is_replaced(server, tmp_path):
    pid = server.get(f"/after?seconds=3600&blocks=true&mark={tmp_path}/mark", headers=KEY).json()
    assert server.post("/predict", json=BODIES[0], headers=KEY).ok
    assert not psutil.pid_exists(pid)


@pytest.mark.parametrize("service", ["fastapi"], indirect=True)
def test_quiet_stream_opens_and_a_body_beyond_its_length_is_an_error(server):
    with server.get("/quiet", headers=KEY, stream=True) as response:
        assert response.status_code == 200
    assert server.get("/too-long", headers=KEY).status_code == 500


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_probe_passes_although_the_app_rejects_its_host(server):
    headers = KEY | {"Host": "stranger"}
    assert server.get("/health", headers=headers).status_code == 400
    assert server.get("/v2/health/ready", headers=headers).json() == {"live": True, "ready": True}


def test_log_and_metrics_name_the_route_that_fails(service, server):
    route = {"flask": "/status/<int:code>", "fastapi": "/status/{code}"}[service.framework]
    for path in ("/status/503?token=private", "/status/503", "/status/201", "/invented"):
        server.get(path, headers=KEY)

    def count(**labels):
        return sum_metric(server.metrics_url, "ensemble_app_requests_total", method="GET", **labels)

    wait_for(lambda: "GET /invented 404" in server.log.read_text(), "the last line of the access log")
    assert (count(route=route, status="503"), count(route=route, status="201")) == (2, 1)
    assert (count(route="(other)", status="404"), count(route="/invented")) == (1, 0)
    lines = [json.loads(line) for line in server.log.read_text().splitlines() if "GET /status/" in line]
    assert [(line["level"], line["route"]) for line in lines] == [("WARNING", route)] * 2 + [("INFO", route)]
    assert "token=private" not in server.log.read_text()


def test_app_stops_streaming_for_a_client_that_has_gone(server, tmp_path):
    """The client reads nothing, so an app that ignored that would have sent 100 GB."""
    mark = tmp_path / "mark"
    with server.connect() as connection:
        target = f"/stream?count=1000000&size=100000&mark={mark}"
        connection.sendall(f"GET {target} HTTP/1.1\r\nAuthorization: Bearer 0123456789\r\n\r\n".encode())
        assert connection.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 200"
        time.sleep(1)  # without backpressure, the app would pass 1,000 pieces meanwhile
    wait_for(lambda: mark.exists() and mark.read_text(), "the end of the generator")
    assert int(mark.read_text()) < 1000


def test_error_and_crash_fail_only_their_request(server):
    failed = sum_metric(server.metrics_url, "ensemble_inference_request_failure_total", reason="internal")
    error = server.get("/error", headers=KEY)
    assert error.status_code == 500
    assert "a private detail" not in error.text
    assert server.get("/crash", headers=KEY).status_code == 500
    wait_for_prediction(server)
    assert "a private detail" in server.log.read_text()
    assert sum_metric(server.metrics_url, "ensemble_inference_request_failure_total", reason="internal") == failed + 2


def test_predictions_are_logged_and_other_requests_are_not(service, tmp_path):
    log = {"uri": f"file://{tmp_path}/log", "sampleRatio": 1, "includeInputs": True}
    with serve_saved_app(copy_with_settings(service.folder, tmp_path, serving={"predictionLog": log})) as server:
        results = [server.post("/predict", json=body).json() for body in BODIES[:3]]
        assert not server.post("/predict", json={}).ok
        assert server.post("/echo/a", json=BODIES[0]).ok
    rows = pyarrow.dataset.dataset(tmp_path / "log").to_table().to_pylist()
    assert [json.loads(row["json_record"]) for row in rows] == BODIES[:3]
    assert [json.loads(row["json_result"]) for row in rows] == results


def test_cells_serve_the_calls_of_concurrent_requests(service, tmp_path):
    folder = copy_with_settings(service.folder, tmp_path, devices={"cpuCoresPerDevice": 2})
    paths = ["/predict", "/predict-in-loop"] if service.framework == "fastapi" else ["/predict"]
    expected = service.project.evaluate(
        f"""
        import json, joblib
        forest, linear = joblib.load("models.joblib")
        rows = [list(body.values()) for body in {BODIES}]
        print(json.dumps([{{"risk": round(risk, 4)}} for risk in forest.predict(rows) + linear.predict(rows)]))
        """
    )
    with serve_saved_app(folder) as server, ThreadPoolExecutor(16) as clients:
        for path in paths:
            served = clients.map(lambda body, path=path: server.post(path, json=body).json(), BODIES * 5)
            assert list(served) == expected * 5
        assert sum_metric(server.metrics_url, "ensemble_model_calls_total", path="cell") > 100


@pytest.mark.parametrize("service", ["fastapi"], indirect=True)
def test_asgi_worker_has_a_lifespan_and_many_requests_and_is_replaced_if_its_loop_hangs(service, tmp_path):
    events = tmp_path / "events"
    serving = {"transformWorkers": 1, "timeoutMs": 1000 * TIMEOUT_SECONDS}
    folder = copy_with_settings(service.folder, tmp_path, serving=serving)

    def list_pids(event):
        return [int(line.split()[1]) for line in events.read_text().splitlines() if line.startswith(event)]

    with serve_saved_app(folder, variables={"EVENTS": str(events)}) as server:
        with ThreadPoolExecutor(50) as clients:
            assert all(clients.map(lambda _: server.get("/meet?count=50").ok, range(50)))
        assert server.get("/later").ok
        wait_for(lambda: list_pids("background"), "the background task")
        (first,) = list_pids("background")

        assert server.get("/sleep?seconds=3600").status_code == 504
        assert server.post("/predict", json=BODIES[0]).ok
        assert psutil.pid_exists(first), "a handler that only waits leaves its worker usable"
        assert server.get("/block").status_code == 504
        wait_for(lambda: not psutil.pid_exists(first), "the end of the worker")
        wait_for(lambda: server.post("/predict", json=BODIES[0]).ok, "a prediction")
    assert first in list_pids("startup")
    assert list_pids("shutdown") == list_pids("startup")[-1:]
