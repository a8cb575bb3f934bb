"""The clients of a saved web app get what they got from its own server."""

from __future__ import annotations

import http.client
import json
import random
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlencode

import pytest
import requests
from urllib3 import encode_multipart_formdata

from support.browser import Browser, find_chromium
from support.saving import sum_metric
from support.seeds import read_seed
from support.web_apps import BODIES, serve_own_app, serve_saved_app

pytestmark = pytest.mark.timeout(900)

SERVER_HEADERS = {"date", "server", "connection", "transfer-encoding"}
"""They describe the server and the connection."""
FILE_HEADERS = {"etag"}
"""Flask derives it from the absolute path of a file."""
WORDS = ("a", "b c", "é", "中", "a/b", "%", "a+b", "&=", "<b>", "'\"", "..x", "")
FIXED_PATHS = (
    "/", "/login", "/error", "/health", "/invocations", "/openapi.json", "/metrics", "/v2/health/live", "/v2/models",
    "/v2/ensemble/load", "/static/css/site.css", "/static/missing.css", "/static/../service.py", "/page/", "/count",
)  # fmt: skip


@pytest.fixture(scope="module")
def servers(service):
    with serve_own_app(service.project, service.framework) as own, serve_saved_app(service.folder) as ours:
        yield own, ours


def draw_headers(rng):
    choices = [
        ("Cookie", "first=1; second=two"),
        ("X-Repeated", "one"),
        ("X-Repeated", "two"),
        ("X_Underscore", "spoofed"),
        ("Authorization", "Basic YTpi"),
        ("Origin", "https://elsewhere.example"),
        ("Accept-Encoding", "gzip"),
        ("X-Forwarded-Proto", "https"),
        ("X-Forwarded-For", "203.0.113.7"),
        ("X-Latin", "é"),
        ("X-Long", "x" * 4000),
        ("Range", "bytes=10-99"),
    ]
    return rng.sample(choices, rng.randrange(4))


def draw_fields(rng):
    return [(rng.choice(WORDS[:-1]), rng.choice(WORDS)) for _ in range(rng.randrange(4))]


def draw_echo(rng):
    target = f"/echo/x{quote(rng.choice(WORDS), safe='')}?{urlencode(draw_fields(rng))}"
    method = rng.choice(["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"])
    size = rng.choice([0, 1, 1000, 300_000, 3_000_000]) if method.startswith("P") else 0
    return method, target, rng.randbytes(size), rng.choice([[], [("Content-Encoding", "gzip")]])


def draw_form(rng):
    if rng.random() < 0.5:
        body = urlencode(draw_fields(rng)).encode()
        return "POST", "/form", body, [("Content-Type", "application/x-www-form-urlencoded")]
    upload = ("photo", (f"{rng.choice(WORDS[:4])}.jpg", rng.randbytes(rng.choice([0, 10, 2_000_000]))))
    body, content_type = encode_multipart_formdata([*draw_fields(rng), upload], boundary="fixed")
    return "POST", "/form", body, [("Content-Type", content_type)]


def draw_prediction(rng):
    record = {"a": rng.gauss(0, 1), "b": rng.randrange(-2, 3)}
    record = rng.choice([record, record, record, {"b": 1}, record | {"a": "many"}, record | {"a": 1e39}])
    body = rng.choice([json.dumps(record)] * 5 + ["{", "", "[]"])
    content_type = rng.choice(["application/json"] * 5 + ["text/plain"])
    return "POST", "/predict", body.encode(), [("Content-Type", content_type)]


def draw_download(rng):
    count, size = rng.choice([(0, 0), (1, 0), (50, 10), (3, 1_500_000)])
    status = rng.choice([200, 201, 204, 304, 404, 418, 429, 500, 503])
    page = f"/page?{urlencode({'name': rng.choice(WORDS)})}"
    target = rng.choice([f"/stream?count={count}&size={size}", f"/status/{status}", page, rng.choice(FIXED_PATHS)])
    return rng.choice(["GET", "GET", "GET", "HEAD", "POST"]), target, b"", []


def normalize(name, value):
    """The frameworks list a set of methods, whose order differs between any two processes."""
    return name, sorted(value.split(", ")) if name.lower() == "allow" else value


def exchange(connection, method, target, body, headers, is_chunked):
    """Return the status with its reason phrase, the app's headers with their case and order, and the body."""
    connection.putrequest(method, target, skip_host=True, skip_accept_encoding=True)
    framing = ("Transfer-Encoding", "chunked") if is_chunked else ("Content-Length", len(body))
    for header in [("Host", "service.example"), *headers, framing]:
        connection.putheader(*header)
    chunks = [body[start : start + 70_000] for start in range(0, len(body), 70_000)]
    connection.endheaders(iter(chunks), encode_chunked=is_chunked)
    response = connection.getresponse()
    content = response.read()
    ignored = SERVER_HEADERS | FILE_HEADERS
    kept = [normalize(name, value) for name, value in response.getheaders() if name.lower() not in ignored]
    return response.status, response.reason, kept, content


def test_random_requests_get_the_responses_of_the_apps_own_server(servers):
    rng = random.Random(read_seed() or 0)
    own, ours = servers
    kept_alive = http.client.HTTPConnection("127.0.0.1", ours.port, timeout=120)
    statuses = set()
    for _ in range(400):
        method, target, body, headers = rng.choice([draw_echo, draw_form, draw_prediction, draw_download])(rng)
        request = (method, target, body, headers + draw_headers(rng), bool(body) and rng.random() < 0.3)
        connection = http.client.HTTPConnection("127.0.0.1", own.port, timeout=120)
        expected = exchange(connection, *request)
        connection.close()
        assert exchange(kept_alive, *request) == expected, (method, target, request[3:])
        statuses.add(expected[0])
    kept_alive.close()
    assert statuses >= {200, 404, 405, 500}
    assert statuses & {400, 422}


def test_models_are_named_and_called_on_their_members(service, servers):
    own, ours = servers
    assert "forest" in service.report
    assert "the server matches plain Python on 16 records" in service.report
    expected = [own.post("/predict", json=body).json() for body in BODIES]
    before = sum_metric(ours.metrics_url, "ensemble_cell_rows_total")
    with ThreadPoolExecutor(16) as clients:
        served = list(clients.map(lambda body: ours.post("/predict", json=body).json(), BODIES * 10))
    assert served == expected * 10
    assert sum_metric(ours.metrics_url, "ensemble_cell_rows_total") > before


def read_until_closed(connection):
    return b"".join(iter(lambda: connection.recv(2**16), b""))


def test_pipelined_requests_are_answered_in_their_order(servers):
    with servers[1].connect() as connection:
        targets = [b"/sleep?seconds=0.2", b"/status/418", b"/health"]
        lines = [b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target for target in targets]
        connection.sendall(b"".join(lines) + b"GET /status/201 HTTP/1.0\r\n\r\n")
        text = read_until_closed(connection)
    positions = [text.index(part) for part in (b"slept", b"status 418", b"the app's /health", b"status 201")]
    assert positions == sorted(positions)


def test_client_that_expects_100_continue_gets_it(servers):
    with servers[1].connect() as connection:
        connection.sendall(b"PUT /echo/a HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n")
        assert connection.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"ok")
        assert connection.recv(100).startswith(b"HTTP/1.1 200 OK")


def test_stream_to_an_http_1_0_client_ends_with_its_connection(servers):
    with servers[1].connect() as connection:
        connection.sendall(b"GET /stream?count=3 HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert read_until_closed(connection).endswith(b"connection: close\r\n\r\n0\n1\n2\n")


def test_offer_of_http_2_is_ignored_and_a_websocket_is_rejected(servers):
    own, ours = servers
    upgrade = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
    assert ours.post("/predict", json=BODIES[0], headers=upgrade).json() == own.post("/predict", json=BODIES[0]).json()

    response = ours.get("/socket", headers={"Connection": "Upgrade", "Upgrade": "websocket"})
    assert response.status_code == 501
    assert "WebSockets" in response.json()["error"]


def test_own_routes_are_on_other_ports_and_take_no_records(servers):
    _, ours = servers
    assert ours.get("/v2/health/ready").json() == {"live": True, "ready": True}, "the app has no such route"
    assert requests.get(f"{ours.metrics_url}/v2/health/live", timeout=60).json() == {"live": True}
    assert requests.get(f"{ours.ui_url}/v2/ensemble/status", timeout=60).json()["is_app"]
    record = requests.post(f"{ours.ui_url}/v1/models/saved:predict", json={"instances": BODIES[:1]}, timeout=60)
    assert record.status_code == 403


@pytest.mark.browser
@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_web_ui_shows_errors_and_waiting_clients_but_no_form(servers, tmp_path):
    _, ours = servers
    assert ours.get("/status/500?token=private", headers={"X-Request-Id": "order-17"}).status_code == 500
    with Browser(find_chromium(), tmp_path) as browser:
        browser.open(f"{ours.ui_url}/")
        assert "private" not in browser.shows("Traffic", "500\tGET /status/<int:code>\torder-17")
        assert "order-17" in ours.log.read_text()
        assert not browser.run("document.getElementById('try').checkVisibility()")

        # The client of a stream is being served. The other one waits, whether or not it has a thread.
        with ours.get("/stream?count=100&size=1&pause=0.2", stream=True), ours.connect() as client:
            client.sendall(b"GET /sleep?seconds=5 HTTP/1.1\r\nHost: localhost\r\n\r\n")
            browser.shows("1 request waiting", where="#state")
