"""`verify --requests` sends nothing that may have side effects unasked, and finds every difference but rounding."""

from __future__ import annotations

import json
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from ensemble_runtime.config.transforms.functions import AppOptions, FunctionsOptions
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.replay import responses
from ensemblectl.checking.verify.replay.requests import check_side_effects, read_requests
from ensemblectl.checking.verify.replay.responses import Response, find_difference
from ensemblectl.checking.verify.replay.run import ReplayOptions, replay_requests
from ensemblectl.errors import ServerUnreachableError

PREDICT = {"path": "/predict", "json": {"a": 1}}


@pytest.fixture
def write(tmp_path):
    def write_requests(*lines):
        (tmp_path / "requests.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
        return tmp_path / "requests.jsonl"

    return write_requests


@pytest.fixture
def start():
    """Starts services that redirect to their own /done, and list their requests."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.server.requests.append((self.path, self.headers["X-Key"], body))
            self.send_response(303)
            self.send_header("Location", f"http://{self.headers['Host']}/done")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    def start_service():
        server = cleanup.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        server.requests = []
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        cleanup.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}", server.requests

    with ExitStack() as cleanup:
        yield start_service


def test_each_request_is_sent_once_and_none_before_all_are_allowed(write, start, monkeypatch):
    monkeypatch.setenv("SERVICE_KEY", "k1")
    file = write(PREDICT, {"path": "/feedback?note=a b", "body": "good", "headers": {"X-Key": "$SERVICE_KEY"}})
    (old_url, old), (new_url, new) = start(), start()
    with pytest.raises(DataError, match=r"POST /feedback \(line 2\).*--allow 'POST /feedback'"):
        replay_requests(new_url, ReplayOptions(file, old_url, ["post /predict"]))
    assert old == new == []

    report = replay_requests(new_url, ReplayOptions(file, old_url, ["POST /predict", "/feed*"]))
    assert (report.requests, report.successes, report.differences) == (2, 2, [])
    assert old == new == [("/predict", None, b'{"a": 1}'), ("/feedback?note=a%20b", "k1", b"good")]


def test_body_beyond_the_limit_ends_the_replay(write, start, monkeypatch):
    monkeypatch.setattr(responses, "_MAX_BODY_BYTES", 4)
    with pytest.raises(ServerUnreachableError, match="line 1: its body exceeds"):
        replay_requests(start()[0], ReplayOptions(write(PREDICT), start()[0], ["*"]))


@pytest.mark.parametrize(
    ("line", "has_side_effects", "message"),
    [
        (PREDICT, True, "POST /predict .* has side effects"),
        ({"path": "/retrain"}, False, "GET /retrain .* may have side effects"),
        (PREDICT | {"method": "DELETE"}, False, "DELETE /predict"),
        (PREDICT | {"path": "/predict?store=1"}, False, "POST /predict"),
    ],
)
def test_only_the_saved_route_without_side_effects_needs_no_permission(write, line, has_side_effects, message):
    functions = FunctionsOptions.model_construct(app=AppOptions(path="/predict"))
    check_side_effects(read_requests(write(PREDICT), functions), functions, [])
    functions = functions.model_copy(update={"side_effects": has_side_effects})
    with pytest.raises(DataError, match=message):
        check_side_effects(read_requests(write(line), functions), functions, [])


@pytest.mark.parametrize(
    "line",
    [{"a": 1}, [], {"path": "http://other/"}, PREDICT | {"body": "x"}, PREDICT | {"headers": {"X": "a\r\nY: b"}}],
)
def test_malformed_request_is_reported_with_its_line(write, line):
    with pytest.raises(DataError, match=r"requests\.jsonl, line 2: .*write each request as"):
        read_requests(write(PREDICT, line), None)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('{"y": 0.3000001, "n": 1}', '{"n":1,"y":0.3}', None),
        ('{"y": NaN, "meta": {"time": 1}}', '{"y": NaN, "meta": {"time": 2}}', None),
        ("<p>Risk: 0.3000001.</p>", "<p>Risk: 0.3.</p>", None),
        ('{"y": [0.3, 0.5]}', '{"y": [0.3, 0.51]}', "'y.1' was 0.5, and is 0.51"),
        ('{"id": 100000}', '{"id": 100001}', "'id' was 100000"),
        ('{"y": 1}', '{"y": true}', "and is true"),
        ('{"y": 1}', '{"y": 1, "z": null}', "'z' was missing"),
        ("<p>Risk: 0.3</p>", "<p>Risk: 0.4</p>", "was 0.3, and is 0.4"),
        ("version 10.10001.2", "version 10.10002.2", "the text"),
        ("ok", "ok\n\x1b[2J", r"ok\n"),
    ],
)
def test_bodies_may_differ_only_by_rounding_and_in_ignored_parts(old, new, cause):
    pair = [Response(200, "", body.encode()) for body in (old, new)]
    difference = find_difference(*pair, 1e-3, [("meta", "time")])
    assert difference is None if cause is None else cause in difference


def test_status_and_location_are_compared():
    assert "status was 303" in find_difference(Response(303, "/a", b""), Response(302, "/a", b""), 0, [])
    assert "Location" in find_difference(Response(303, "/a", b""), Response(303, "/b", b""), 0, [])
