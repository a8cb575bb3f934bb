"""The `serve` command from start to shutdown, tested with the Triton client."""

from __future__ import annotations

import http.client
import json
import os
import resource
import signal
import socket
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from numpy.typing import NDArray
from tritonclient.utils import InferenceServerException

from support.suspension import HOUR_MS, suspended
from support.testbed.processes import free_ports

Serve = Callable[..., Any]


def test_open_file_limit_is_raised(serve: Serve, quick_config: dict[str, Any]) -> None:
    """Containers start with a limit of 1,024, which clients and members quickly exceed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard // 2, hard))
    try:
        server = serve(quick_config)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    server.address()
    assert resource.prlimit(server.pid("gateway"), resource.RLIMIT_NOFILE) == (hard, hard)


def test_outputs_match_models_while_processes_die(
    serve: Serve, config: dict[str, Any], weights: dict[Path, NDArray[np.float32]]
) -> None:
    server = serve(config)
    mean = np.mean(list(weights.values()), axis=0)
    stop = False
    answers = [0] * 4

    def ask(seed: int) -> None:
        random = np.random.default_rng(seed)
        while not stop:
            rows = random.random((int(random.integers(1, 20)), 4), "f4")
            try:
                found = server.infer(rows)
            except InferenceServerException as error:
                # In-flight requests succeed; new ones are rejected while a member has no worker.
                assert error.status() == "503", error
                assert "is not ready" in error.message()
                continue
            np.testing.assert_allclose(found, rows @ mean, rtol=1e-5)
            answers[seed] += 1

    def wait_for_every_client() -> None:
        before = np.array(answers)
        server.until(lambda: all(answers > before) or any(client.done() for client in clients))

    server.address()
    with ThreadPoolExecutor(4) as pool:
        clients = [pool.submit(ask, seed) for seed in range(4)]
        try:
            for role in ("m0@cpu", "combiner", "forge", "m1@cpu"):
                wait_for_every_client()
                pid = server.pid(role)
                assert pid
                _kill(pid)
                server.until(lambda role=role, pid=pid: server.pid(role) not in (None, pid))
                server.until(lambda: server.ready()[0])
            wait_for_every_client()
        finally:
            stop = True
        for client in clients:
            client.result()
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
    server.assert_gone()


def test_not_ready_while_member_has_no_worker(serve: Serve, config: dict[str, Any]) -> None:
    server = serve(config | {"serving": {"memberTimeoutMs": HOUR_MS}})
    assert server.ready()[0]
    with suspended(server.pid("forge")):  # which would fork the replacement
        _kill(server.pid("m0@cpu"))
        server.wait_until_unready("no cell is ready for m0")
    server.until(lambda: server.ready()[0])
    assert server.infer(np.ones((1, 4), "f4")).shape == (1, 3)


def test_killed_gateway_restarts_on_same_ports(serve: Serve, config: dict[str, Any]) -> None:
    ports = dict(zip(("grpcPort", "pagePort"), free_ports(2), strict=True))
    server = serve({**config, "serving": {**config.get("serving", {}), **ports}})
    host, port = server.address().split(":")
    for _ in range(2):
        pid = server.pid("gateway")
        with suspended(server.process.pid):  # so that the supervisor does not restart it yet
            _kill(pid)
            server.until(lambda pid=pid: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
            for each in (int(port), ports["pagePort"]):  # grpcio cannot inherit the supervisor's socket
                assert not _refused(host, each)
        server.until(lambda pid=pid: _answers(server) and server.pid("gateway") not in (None, pid))
        server.until(lambda: server.ready()[0])
        assert server.infer(np.ones((9, 4), "f4")).shape == (9, 3)
        server.until(lambda: not _refused(host, ports["grpcPort"]))


def test_killed_fork_server_is_replaced_and_forks_workers(serve: Serve, config: dict[str, Any]) -> None:
    server = serve(config)
    for _ in range(2):
        forge = server.pid("forge")
        _kill(forge)
        server.until(lambda forge=forge: server.pid("forge") not in (None, forge))
        assert server.infer(np.ones((1, 4), "f4")).shape == (1, 3)
    cell = server.pid("m0@cpu")
    _kill(cell)
    server.until(lambda: server.pid("m0@cpu") not in (None, cell) and server.ready()[0])
    assert server.infer(np.ones((1, 4), "f4")).shape == (1, 3)


def test_spare_replaces_the_fork_server_so_that_old_and_new_cells_share_its_libraries(
    serve: Serve, config: dict[str, Any]
) -> None:
    server = serve(config)
    server.address()

    def find_spare() -> int | None:
        known = {server.pid(role) for role in ("supervisor", "gateway", "combiner", "forge", "m0@cpu", "m1@cpu")}
        others = [process for process in server.processes() if process.pid not in known]
        # Between two forks, there is one more process.
        is_settled = len(others) == 1 and others[0].ppid() == server.process.pid
        return others[0].pid if is_settled else None

    for _ in range(2):
        spare = server.until(find_spare)
        server.infer(np.ones((1, 4), "f4"))
        _kill(server.pid("forge"))
        server.until(lambda spare=spare: server.pid("forge") == spare)

    spare, forge, cell = server.until(find_spare), server.pid("forge"), server.pid("m0@cpu")
    with suspended(server.process.pid):
        for pid in (forge, spare, cell):
            _kill(pid)
    server.until(lambda: server.pid("m0@cpu") not in (None, cell) and server.ready()[0])
    assert server.infer(np.ones((1, 4), "f4")).shape == (1, 3)


def test_sigkill_of_supervisor_leaves_no_process(serve: Serve, config: dict[str, Any]) -> None:
    server = serve(config)
    host, port = server.address().split(":")
    server.until(lambda: len(server.processes()) == 7)  # supervisor, gateway, combiner, two fork servers, two cells
    server.process.send_signal(signal.SIGKILL)
    server.assert_gone()
    # A process is a zombie already when its last threads still hold its sockets.
    server.until(lambda: _refused(host, int(port)))


def test_sigterm_drains_in_flight_request(serve: Serve, quick_config: dict[str, Any]) -> None:
    server = serve(quick_config | {"serving": {"drainMs": HOUR_MS, "memberTimeoutMs": HOUR_MS}})
    host, port = server.address().split(":")
    rows = np.arange(8, dtype="f4").reshape(2, 4)
    with ThreadPoolExecutor(1) as pool:
        with suspended(server.pid("m0@sim")):
            answer = pool.submit(server.infer, rows)
            server.until(lambda: sum(server.metric("ensemble_inference_pending_request_count").values()) == 1)
            server.process.send_signal(signal.SIGTERM)
            server.until(lambda: _refused(host, int(port)))
        expected = rows.mean(axis=1, keepdims=True) + np.arange(3) / 3
        np.testing.assert_allclose(answer.result(30), expected, rtol=1e-6)
    assert server.process.wait(30) == 0
    server.assert_gone()


def test_slots_are_resolved_to_cores_at_startup(serve: Serve, config: dict[str, Any]) -> None:
    slots = [{**device, "cores": [], "type": "cpu-1"} for device in config["devices"]]
    address = serve({**config, "devices": slots}).address()
    with urllib.request.urlopen(f"http://{address}/v2/ensemble/devices", timeout=60) as answer:
        found = json.load(answer)
    assert [device["name"] for device in found] == [device["name"] for device in slots]
    for device in found:  # no pinning where the cores may be shared
        assert len(device["cores"]) in (0, 1)


def test_too_many_cores_gives_one_line_error(serve: Serve, config: dict[str, Any]) -> None:
    slots = [{**device, "cores": [], "type": "cpu-4096"} for device in config["devices"]]
    server = serve({**config, "devices": slots})
    assert server.process.wait(30) == 69
    assert "planned" in server.log.read_text().splitlines()[-1]


def test_taken_port_and_missing_model_have_distinct_exit_codes(serve: Serve, config: dict[str, Any]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        taken = serve({**config, "listen": {"port": port}})
        assert taken.process.wait(30) == 72
    missing = serve({**config, "members": [config["members"][0], _elsewhere(config["members"][1])]})
    assert missing.process.wait(30) == 66
    unknown = serve({**config, "membres": []})
    assert unknown.process.wait(30) == 65
    lines = [server.log.read_text().splitlines()[-1] for server in (taken, missing, unknown)]
    assert lines[0] == f"ensemble-runtime: cannot listen on 127.0.0.1:{port}: Address already in use"
    assert lines[1].startswith("ensemble-runtime: ") and "/nowhere.onnx" in lines[1]
    assert lines[2].strip().startswith("membres: ")
    for server in (taken, missing, unknown):
        assert "Traceback" not in server.log.read_text()
        server.assert_gone()


def test_model_evicted_after_fetch_has_own_exit_code(serve: Serve, config: dict[str, Any]) -> None:
    remote = {"uri": "http://127.0.0.1:9/gone.onnx", "format": "ONNX", "sha256": "0" * 64}
    gone = {**config, "members": [config["members"][0], config["members"][1] | {"model": remote}]}
    servers = [serve(gone), serve(gone, "--fetched")]
    assert [server.process.wait(30) for server in servers] == [66, 75]
    assert "evicted from the cache after it was fetched" in servers[1].log.read_text().splitlines()[-1]
    local = serve({**config, "members": [config["members"][0], _elsewhere(config["members"][1])]}, "--fetched")
    assert local.process.wait(30) == 66, "a model on a volume is not fetched"


def test_restarted_worker_reuses_autotuning_result(serve: Serve, config: dict[str, Any], tmp_path: Path) -> None:
    net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 3)).eval()
    torch.jit.trace(net, torch.rand(2, 4)).save(str(tmp_path / "net.pt"))
    member = {"name": "net", "model": {"uri": (tmp_path / "net.pt").as_uri(), "format": "TorchScript"}}
    device = config["devices"][0]["name"]
    server = serve({**config, "members": [member], "cells": [{"device": device, "member": "net", "batchSize": 8}]})
    rows = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32)
    before, pid = server.infer(rows), server.pid(f"net@{device}")
    assert "ms with 'torch.cpu.onnxruntime'" in (tried := server.log.read_text())
    assert pid is not None
    _kill(pid)
    server.until(lambda: server.pid(f"net@{device}") not in (None, pid))
    server.until(lambda: server.ready()[0])
    np.testing.assert_array_equal(server.infer(rows), before)
    assert server.log.read_text().count("ms with 'torch.cpu.onnxruntime'") == tried.count(
        "ms with 'torch.cpu.onnxruntime'"
    )


def _kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


def _refused(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=10).close()
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:  # the listener was closed during the handshake
        return False
    return False


def _answers(server: Any) -> bool:
    try:
        server.ready()
    except OSError:
        return False
    return True


def _elsewhere(member: dict[str, Any]) -> dict[str, Any]:
    return {**member, "model": {"uri": "file:///nowhere.onnx", "format": "ONNX"}}


def test_draining_server_responds_and_closes_connections(serve: Serve, config: dict[str, Any]) -> None:
    server = serve(config)
    connection = http.client.HTTPConnection(server.address(), timeout=30)
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1.0, 1.0, 1.0, 1.0]}

    def closes(method: str, path: str, body: str | None = None) -> bool:
        connection.request(method, path, body)
        answer = connection.getresponse()
        assert answer.status == 200 and answer.read()
        return answer.getheader("Connection", "").lower() == "close"

    def both() -> set[bool]:
        infer = closes("POST", "/v2/models/ensemble/infer", json.dumps({"inputs": [tensor]}))
        return {infer, closes("GET", "/v2")}

    assert both() == {False}
    server.process.send_signal(signal.SIGUSR1)
    server.until(lambda: both() == {True})
    assert both() == {True}, "new connections are answered too"
    server.process.send_signal(signal.SIGTERM)
    assert server.process.wait(30) == 0
