"""Two gateways on one port behave as one server, even when one of them dies."""

from __future__ import annotations

import http.client
import json
import os
import queue
import signal
import ssl
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
import tritonclient.utils.shared_memory as shared

from support.suspension import HOUR_MS, suspended
from support.testbed.certificates import certificate
from support.testbed.processes import free_ports

ROLES = "gateway", "gateway-2"
CONNECTIONS = 4
GRPC_CONNECTIONS = 30


@pytest.fixture
def server(serve: Callable[..., Any], quick_config: dict[str, Any]) -> Any:
    """A server with two gateways that also share the gRPC port."""
    (port,) = free_ports(1)
    serving = {"gateways": 2, "sharedMemory": True, "grpcPort": port, "memberTimeoutMs": HOUR_MS}
    return serve({**quick_config, "serving": serving})


@pytest.fixture
def connections(server: Any) -> Iterator[dict[str, list[http.client.HTTPConnection]]]:
    """Open connections by gateway role. Each set is opened while the other gateway is stopped."""
    host, port = server.address().split(":")
    with ExitStack() as stack:
        found = {}
        for role, other in zip(ROLES, reversed(ROLES), strict=True):
            opened = [http.client.HTTPConnection(host, int(port), timeout=30) for _ in range(CONNECTIONS)]
            with suspended(server.pid(other)), ThreadPoolExecutor(CONNECTIONS) as pool:
                [*pool.map(infer, opened)]
            for one in opened:
                stack.enter_context(closing(one))
            found[role] = opened
        yield found


def infer(connection: http.client.HTTPConnection, rows: int = 1) -> None:
    """Send one request and check its output."""
    values = np.random.default_rng().random((rows, 4), "f4")
    tensor = {"name": "x", "shape": [rows, 4], "datatype": "FP32", "data": values.tolist()}
    connection.request("POST", "/v2/models/ensemble/infer", json.dumps({"inputs": [tensor]}))
    answer = connection.getresponse()
    body = json.loads(answer.read())
    assert answer.status == 200, body
    expected = values.mean(axis=1, keepdims=True) + np.arange(3) / 3
    np.testing.assert_allclose(np.reshape(body["outputs"][0]["data"], (rows, 3)), expected, rtol=1e-5)


def test_gateway_crash_loses_no_request_of_the_other(server: Any, connections: dict[str, list[Any]]) -> None:
    before = count_successes(server)
    stop, counts = threading.Event(), dict.fromkeys(ROLES, 0)

    def send_until_stopped(role: str, connection: http.client.HTTPConnection) -> None:
        while not stop.is_set():
            try:
                infer(connection, rows=1 + counts[role] % 9)
            except (ConnectionError, http.client.HTTPException):
                assert role == ROLES[1], "this one's gateway lives"
                return
            counts[role] += 1

    with ThreadPoolExecutor(8) as pool:
        clients = [pool.submit(send_until_stopped, role, one) for role in ROLES for one in connections[role]]
        try:
            server.until(lambda: min(counts.values()) > 20)
            pid = server.pid(ROLES[1])
            os.kill(pid, signal.SIGKILL)
            server.until(lambda: server.pid(ROLES[1]) not in (None, pid))
            seen = counts[ROLES[0]]
            server.until(lambda: counts[ROLES[0]] > seen + 20)
        finally:
            stop.set()
        for client in clients:
            client.result(30)
    # The dead gateway's counts survive. It may have counted responses that it never sent.
    assert 0 <= count_successes(server) - before - sum(counts.values()) <= 4
    server.until(lambda: [*server.metric("ensemble_inference_pending_request_count").values()] == [0])


def count_successes(server: Any) -> float:
    (count,) = server.metric("ensemble_inference_request_success_total").values()
    return float(count)


def test_each_gateway_reports_total_counts(server: Any, connections: dict[str, list[Any]]) -> None:
    total = count_successes(server)
    for role in ROLES:
        infer(connections[role][0], rows=2)
    for role in ROLES:
        for path in ("/v2/models/ensemble/stats", "/v2/ensemble/status"):
            connections[role][0].request("GET", path)
            document = json.loads(connections[role][0].getresponse().read())
            if path.endswith("stats"):
                assert document["model_stats"][0]["execution_count"] == total + 2
            else:
                assert document["requests"] == total + 2


def test_region_works_on_every_gateway(server: Any, connections: dict[str, list[Any]]) -> None:
    key = f"/ensembles-gateways-{os.getpid()}"
    made = shared.create_shared_memory_region("ours", key, 64)
    try:
        shared.set_shared_memory_region(made, [np.ones((1, 4), "f4")])
        with tritonclient.http.InferenceServerClient(server.address()) as client:
            client.register_system_shared_memory("ours", key, 64)
        tensor = {"name": "x", "shape": [1, 4], "datatype": "FP32"}
        place = {"shared_memory_region": "ours", "shared_memory_byte_size": 16}
        body = json.dumps({"inputs": [tensor | {"parameters": place}]})
        for role in (*ROLES, *ROLES):
            connections[role][0].request("POST", "/v2/models/ensemble/infer", body)
            answer = connections[role][0].getresponse()
            assert answer.status == 200, answer.read()
            np.testing.assert_allclose(json.loads(answer.read())["outputs"][0]["data"], 1 + np.arange(3) / 3)
        connections[ROLES[1]][0].request("POST", "/v2/systemsharedmemory/unregister")
        assert connections[ROLES[1]][0].getresponse().read() == b""
        connections[ROLES[0]][0].request("POST", "/v2/models/ensemble/infer", body)
        assert b"no region 'ours' is registered" in connections[ROLES[0]][0].getresponse().read()
    finally:
        shared.destroy_shared_memory_region(made)


def test_each_gateway_serves_grpc_with_tls(
    serve: Callable[..., Any], quick_config: dict[str, Any], tmp_path: Path
) -> None:
    (port,), (made, key) = free_ports(1), certificate(tmp_path, "server", "IP:127.0.0.1")
    files = {"certificateFile": str(made), "keyFile": str(key)}
    serving = {"gateways": 2, "grpcPort": port, "tls": files, "memberTimeoutMs": HOUR_MS}
    server = serve(quick_config | {"serving": serving})
    host, own = server.address().split(":")
    ssl.get_server_certificate((host, int(own)))
    tensor = tritonclient.grpc.InferInput("x", [1, 4], "FP32")
    tensor.set_data_from_numpy(np.ones((1, 4), "f4"))

    def list_grpc_gateways() -> set[int]:
        *complete_lines, _ = server.log.read_text().split("\n")
        return {json.loads(line)["process"] for line in complete_lines if "over gRPC" in line}

    server.until(lambda: len(list_grpc_gateways()) == len(ROLES))
    options = [("grpc.use_local_subchannel_pool", 1)]
    for stopped in list_grpc_gateways():
        responses = queue.SimpleQueue[Any]()
        with ExitStack() as clients, suspended(stopped):
            # The kernel assigns each connection to either gateway, so some reach the one that runs.
            for _ in range(GRPC_CONNECTIONS):
                client = tritonclient.grpc.InferenceServerClient(
                    f"127.0.0.1:{port}", ssl=True, root_certificates=str(made), channel_args=options
                )
                clients.enter_context(client)
                client.async_infer("ensemble", [tensor], partial(put_response, responses))
            result, error = responses.get(timeout=120)
        assert error is None
        np.testing.assert_allclose(result.as_numpy("y"), [1 + np.arange(3) / 3], rtol=1e-6)


def put_response(responses: queue.SimpleQueue[Any], result: Any, error: Exception | None) -> None:
    responses.put((result, error))


def test_all_gateways_drain_on_sigterm(server: Any, connections: dict[str, list[Any]]) -> None:
    for role in ROLES:
        infer(connections[role][0])
    with urllib.request.urlopen(f"http://{server.address()}/v2/health/ready", timeout=30) as answer:
        assert answer.status == 200
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
    server.assert_gone()
