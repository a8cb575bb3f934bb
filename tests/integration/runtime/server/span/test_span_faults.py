"""Requests when a shard is lost or starts late, and when a caller is not authenticated."""

from __future__ import annotations

import os
import re
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np
import pytest

from support.suspension import HOUR_MS, suspended

MEMBERS = ("m0", "m1", "m2", "m3")
ROWS = np.random.default_rng(3).normal(size=(2, 4)).astype("f4")


@contextmanager
def load(head: Any, connections: int = 4) -> Iterator[list[tuple[float, int, dict[str, Any]]]]:
    """Send requests continuously; yield a growing list of (time, status, document)."""
    answers: list[tuple[float, int, dict[str, Any]]] = []
    stop = threading.Event()

    def ask() -> None:
        while not stop.is_set():
            status, document, _ = head.infer(ROWS)
            answers.append((time.monotonic(), status, document))
            if status != 200:  # errors are fast, and would take the CPU from the process that is starting
                stop.wait(0.02)

    threads = [threading.Thread(target=ask) for _ in range(connections)]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def wait_for_more(head: Any, answers: list[Any], wanted: int = 20, status: int = 200) -> None:
    """Wait for a number of further responses with a status."""
    begin = len(answers)
    head.until(lambda: sum(code == status for _, code, _ in answers[begin:]) >= wanted)


def test_lost_shard_is_named_and_reconnected(start: Any, configs: Any) -> None:
    shard = start(configs.shard()).ready()
    head = start(configs.head(shard.port)).ready()
    with load(head) as answers:
        wait_for_more(head, answers)
        shard.kill()
        wait_for_more(head, answers, status=500)
        head.wait_until_unready("m2, m3", "shard 'far'")
        assert set(head.metric("ensemble_remote_up").values()) == {0.0}
        shard.start()
        wait_for_more(head, answers)
    head.ready()
    assert {status for _, status, _ in answers} == {200, 500}
    for _, status, document in answers:
        if status == 500:
            assert re.search(r"m[23]: is unreachable \(shard 'far' at http://", document["error"])
            assert "m0" not in document["error"]
    codes = [status for _, status, _ in answers]
    first, last = codes.index(500), len(codes) - 1 - codes[::-1].index(500)
    assert set(codes[:first]) == {200} and set(codes[last + 1 :]) == {200}


def test_quorum_responds_without_lost_shard(start: Any, configs: Any, models: Any) -> None:
    shard = start(configs.shard()).ready()
    quorum = {"minMembers": 2, "deadlineMs": 60_000}
    serving = {"quorum": quorum, "timeoutMs": 90_000, "hosting": "PerDevice"}
    head = start(configs.head(shard.port, serving=serving)).ready()
    with load(head) as answers:
        wait_for_more(head, answers)
        shard.kill()
        head.until(lambda: any("parameters" in document for _, _, document in answers))
        wait_for_more(head, answers)
    assert {status for _, status, _ in answers} == {200}
    _, document, tensors = head.infer(ROWS)
    assert document["parameters"]["members_used"] == "m0,m1"
    assert "m2: is unreachable" in document["parameters"]["members_missing"]
    expected = (models.outputs("m0", ROWS) + models.outputs("m1", ROWS)) / 2
    np.testing.assert_allclose(tensors["y"], expected, rtol=1e-5, atol=1e-6)
    assert head.get("/v2/health/ready")[0] == 200  # two members are enough


def test_cascade_quorum_responds_without_lost_shard(start: Any, configs: Any, models: Any) -> None:
    """Each stage has members in the lost shard."""
    shard = start(configs.shard()).ready()
    cascade = {"sameAnswer": "Always", "stages": [["m0", "m2"], ["m1"], ["m3"]]}
    serving = {"quorum": {"minMembers": 2, "deadlineMs": 60_000}, "timeoutMs": 90_000}
    head = start(
        configs.head(shard.port, serving=serving, combination={"rule": "HardVote", "cascade": cascade})
    ).ready()
    with load(head) as answers:
        wait_for_more(head, answers)
        shard.kill()
        head.until(lambda: any(document.get("parameters", {}).get("partial") for _, _, document in answers))
        wait_for_more(head, answers)
    assert {status for _, status, _ in answers} == {200}
    _, document, tensors = head.infer(ROWS)
    assert document["parameters"]["members_used"] == "m0,m1"
    votes = [np.eye(3)[models.outputs(name, ROWS).argmax(axis=-1)] for name in ("m0", "m1")]
    np.testing.assert_allclose(tensors["y"], np.mean(votes, axis=0), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "role",
    ["gateway", pytest.param("m2@cpu", marks=pytest.mark.slow), pytest.param("combiner", marks=pytest.mark.slow)],
)
def test_shard_process_death_fails_no_request(role: str, start: Any, configs: Any) -> None:
    shard = start(configs.shard()).ready()
    head = start(configs.head(shard.port)).ready()
    with load(head) as answers:
        wait_for_more(head, answers)
        os.kill(shard.pid(role), signal.SIGKILL)
        wait_for_more(head, answers, 40)
    assert {status for _, status, _ in answers} == {200}


@contextmanager
def proxy_with_faults(port: int, faults: list[str]) -> Iterator[int]:
    """Yield the port of a proxy to a shard. While there are faults, each request gets the next: "close" or "503"."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            fault = faults.pop(0) if faults else None
            if fault == "close":
                self.close_connection = True
            elif fault == "503":
                self.wfile.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\n{}")
            else:
                self.forward(body)

        def forward(self, body: bytes) -> None:
            with closing(HTTPConnection("127.0.0.1", port)) as connection:
                connection.request("POST", self.path, body, dict(self.headers))
                response = connection.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield proxy.server_port
        finally:
            proxy.shutdown()


def test_503_during_a_reconnection_is_retried_until_the_timeout(start: Any, configs: Any, shard: Any) -> None:
    faults: list[str] = []
    with proxy_with_faults(shard.port, faults) as port:
        head = start(configs.head(port, serving={"timeoutMs": 5000})).ready()
        assert head.infer(ROWS)[0] == 200  # all connections are open now

        faults += ["close", "503", "503", "503"]
        assert head.infer(ROWS)[0] == 200
        assert not faults

        faults += ["close", *["503"] * 10_000]
        assert head.infer(ROWS)[0] in (500, 504)
        head.until(lambda: "shard unreachable" in head.log)


def test_head_survives_death_of_remote_process(start: Any, configs: Any) -> None:
    shard = start(configs.shard()).ready()
    head = start(configs.head(shard.port)).ready()
    with load(head) as answers:
        wait_for_more(head, answers)
        os.kill(head.pid("m2@far"), signal.SIGKILL)
        wait_for_more(head, answers, 40)
    assert {status for _, status, _ in answers} == {200}
    assert max(head.metric("ensemble_cell_restarts_total").values()) == 1


def test_head_reports_waiting_for_shard(start: Any, configs: Any) -> None:
    config = configs.shard()
    head = start(configs.head(config["listen"]["port"]))
    head.wait_until_unready("shard 'far'", "Connection refused")
    assert head.get("/v2/health/live")[0] == 200
    assert head.infer(ROWS)[0] == 503
    start(config)
    head.ready()
    assert head.infer(ROWS)[0] == 200


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A port that refuses connections, and that no other test can take."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def test_head_exits_naming_shard_that_never_starts(start: Any, configs: Any, closed_port: int) -> None:
    """All members are remote, because a local one could miss the timeout first."""
    cells = [{"device": "far", "member": name, "batchSize": 8} for name in MEMBERS]
    head = start(configs.head(closed_port, cells=cells, serving={"startupTimeoutMs": 3000}))
    assert head.process.wait(60) == 73
    assert f"shard 'far' at http://127.0.0.1:{closed_port}: Connection refused" in head.log


def still_loading(start: Any, config: dict[str, Any]) -> Any:
    """A runtime whose m2 is ready, and whose m3 never ends its warm-up."""
    runtime = start(config)
    runtime.until(lambda: re.findall(r"m[23]|combination", runtime.get("/v2/health/ready")[1]) == ["m3"])
    return runtime


def test_quorum_is_not_ready_while_member_can_still_fail_startup(start: Any, configs: Any) -> None:
    """Otherwise the previous pods would be gone when the start fails."""
    serving = {"hosting": "PerCell", "quorum": {"minMembers": 1, "deadlineMs": 100}}
    runtime = still_loading(start, configs.shard({"m3": "endless"}, shard=None, serving=serving))
    runtime.wait_until_unready("still starting m3")
    assert runtime.infer(ROWS)[0] == 503
    os.kill(runtime.pid("m3@cpu"), signal.SIGKILL)
    assert runtime.process.wait(60) == 73


@pytest.mark.extended
def test_quorum_head_waits_for_starting_shard_but_not_absent_one(start: Any, configs: Any, closed_port: int) -> None:
    config = configs.shard({"m3": "endless"}, serving={"hosting": "PerCell", "memberTimeoutMs": HOUR_MS})
    shard = still_loading(start, config)
    os.kill(shard.pid("m3@cpu"), signal.SIGSTOP)  # spares a core
    serving = {"quorum": {"minMembers": 2, "deadlineMs": 60_000}, "timeoutMs": 90_000}
    head = start(configs.head(shard.port, serving=serving))
    head.wait_until_unready("still starting m2, m3 (shard 'far'")
    # This head starts later, so the first one's grace period has passed too when it is ready.
    start(configs.head(closed_port, serving=serving)).ready()
    assert head.get("/v2/health/ready")[0] == 503

    shard.kill()
    assert head.ready().infer(ROWS)[1]["parameters"]["members_used"] == "m0,m1"
    os.kill(head.pid("m0@cpu"), signal.SIGKILL)  # startup is over, so dead processes are restarted
    assert head.infer(ROWS)[0] == 200
    start(configs.shard(listen={"port": shard.port}))
    head.until(lambda: "parameters" not in head.infer(ROWS)[1])


def test_shard_rejects_unauthenticated_requests(shard: Any) -> None:
    target, outputs = "/v2/ensemble/shard/infer", [{"name": "y@m2", "parameters": {"binary_data": True}}]
    for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "correct-horse"}):
        status, body, _ = shard.post(target, ROWS, headers, outputs=outputs)
        assert status == 403 and b"token" in body
        assert b"correct-horse" not in body
    known = {"Authorization": "Bearer correct-horse"}
    assert shard.post(target, ROWS, known, outputs=outputs)[0] == 200
    # Also through aiohttp, which handles requests with an Expect header.
    assert shard.post(target, ROWS, known | {"Accept-Encoding": "gzip"}, outputs=outputs)[0] == 200
    # The public endpoint is closed, with or without the token.
    for headers in ({}, known):
        status, body, _ = shard.post("/v2/models/ensemble/infer", ROWS, headers)
        assert status == 403 and b"its head" in body
    assert "correct-horse" not in shard.log


def test_wrong_token_is_rejected_and_never_logged(start: Any, configs: Any, shard: Any, tmp_path: Any) -> None:
    other = tmp_path / "other"
    other.write_text("battery-staple")
    config = configs.head(shard.port)
    config["remotes"][0]["tokenFile"] = str(other)
    head = start(config)
    head.wait_until_unready("invalid token")
    assert "battery-staple" not in head.log


@pytest.mark.parametrize(("content", "complaint"), [(None, "cannot read"), ("", "no token"), ("two words", "no token")])
def test_startup_fails_without_token(
    content: str | None, complaint: str, start: Any, configs: Any, tmp_path: Any
) -> None:
    file = tmp_path / "token"
    if content is not None:
        file.write_text(content)
    shard = start(configs.shard(shard={"tokenFile": str(file)}))
    assert shard.process.wait(60) == 65
    assert complaint in shard.log


def test_hung_shard_fails_after_timeout(start: Any, configs: Any) -> None:
    shard = start(configs.shard()).ready()
    head = start(configs.head(shard.port, serving={"timeoutMs": 1500})).ready()
    with suspended(shard.pid("gateway")):
        status, document, _ = head.infer(ROWS)
    assert status in (500, 504) and "m2" in document["error"]
    head.until(lambda: head.infer(ROWS)[0] == 200)


def test_requests_beyond_shard_capacity_wait(start: Any, configs: Any) -> None:
    """The head has more connections than the shard has request slots."""
    shard = start(configs.shard(serving={"queueRequests": 1, "hosting": "PerDevice"})).ready()
    config = configs.head(shard.port)
    config["remotes"][0]["connections"] = 4
    config["cells"] = [cell | {"batchSize": 1} for cell in config["cells"]]
    head = start(config).ready()
    with load(head, connections=8) as answers:
        wait_for_more(head, answers, 60)
    assert {status for _, status, _ in answers} == {200}
    refused = shard.metric("ensemble_inference_request_failure_total")
    assert not any(refused.values())


def test_head_recovers_from_gateway_death(start: Any, configs: Any) -> None:
    shard = start(configs.shard()).ready()
    head = start(configs.head(shard.port)).ready()
    assert head.infer(ROWS)[0] == 200
    os.kill(head.pid("gateway"), signal.SIGKILL)
    head.until(lambda: head.get("/v2/health/ready")[0] == 200 and head.infer(ROWS)[0] == 200)
    head.until(lambda: len(head.processes()) == 7)  # supervisor, gateway, combiner, 2 fork servers, cells, remote
