"""A server with transforms, from its start through an in-place update to its shutdown."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
from tritonclient.utils import InferenceServerException

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version
from support.sample_transforms import Action, compute_expected, declare, make_item
from support.testbed.processes import free_ports

OFFSETS = {"equal": 0.5, "unequal": 0.75}
"""The weighted mean of the members' indices in each version."""


def configure(config: dict[str, Any], **fields: Any) -> dict[str, Any]:
    seconds = {member["name"]: {"1": 0.001} for member in config["members"]}
    return config | {
        "devices": [{"name": "cpu", "kind": "Simulated", "type": "sim", "memoryBytes": 1, "seconds": seconds}],
        "combination": {"rule": "WeightedMean", "predictions": "Values"},
        "transforms": [declare("Ramp")],
        **fields,
    }


def encode(item: np.ndarray, **parameters: Any) -> bytes:
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": item.tolist()}
    return json.dumps({"inputs": [tensor], "parameters": parameters}).encode()


def send(address: str, item: np.ndarray, **parameters: Any) -> tuple[int, dict[str, Any]]:
    body = encode(item, **parameters)
    try:
        with urllib.request.urlopen(f"http://{address}/v2/models/ensemble/infer", body, 60) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def check(address: str, item: np.ndarray) -> str:
    """Check a response against the version that it names, and return that version."""
    status, response = send(address, item)
    assert status == 200, response
    version: str = response.get("parameters", {}).get("revision", "equal")
    np.testing.assert_allclose(response["outputs"][0]["data"], compute_expected(item, OFFSETS[version]), rtol=1e-5)
    return version


def count_items(server: Any) -> float:
    return sum(server.metric("ensemble_transform_items_total").values())


def test_the_server_is_ready_only_with_its_transforms_and_drains_their_items(
    serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    gate.touch()
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    transforms = [declare("Ramp", parameters={"gate": str(gate)})]
    server = serve(configure(config, transforms=transforms, listen={"port": port}))
    server.until(lambda: "serving 'ensemble'" in server.log.read_text())
    server.until(lambda: "transform workers are starting" in send(address, make_item(1))[1]["error"])
    gate.unlink()
    server.address()

    status, response = send(address, make_item(1, action=Action.REJECT))
    assert status == 400
    assert "x: got a bad item" in response["error"]
    with ThreadPoolExecutor() as pool:
        in_flight = pool.submit(check, address, make_item(1, 50, seconds=0.5))
        server.until(lambda: count_items(server) == 2)
        os.killpg(server.process.pid, signal.SIGTERM)
        in_flight.result()
    assert server.process.wait(30) == 0
    assert "process ended" not in server.log.read_text()


def test_all_rows_of_an_item_use_one_version(serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path) -> None:
    config = configure(config)
    updates = tmp_path / "update.json"

    def write_update(name: str, weight: float) -> None:
        members = [config["members"][0], config["members"][1] | {"weight": weight}]
        version = Version.of(RuntimeConfig(**config | {"members": members}), name)
        updates.with_suffix(".new").write_text(Update(current=version).model_dump_json(by_alias=True))
        updates.with_suffix(".new").rename(updates)

    write_update("equal", 1)
    server = serve(config, "--updates", str(updates))
    address = server.address()
    with ThreadPoolExecutor() as pool:
        # The first item has rows before and after the switch. The second has none until long after it.
        items = [make_item(1, 400), make_item(1, 20, seconds=2.5)]
        in_flight = [pool.submit(check, address, item) for item in items]
        server.until(lambda: count_items(server) == 2)
        write_update("unequal", 3)
        server.until(lambda: check(address, make_item(2, 3)) == "unequal")
        assert [request.result() for request in in_flight] == ["equal", "equal"]
    assert "process ended" not in server.log.read_text()


def test_clients_reach_the_stage_and_can_abandon_their_items(serve: Callable[..., Any], config: dict[str, Any]) -> None:
    (port,) = free_ports(1)
    server = serve(configure(config, serving={"grpcPort": port, "timeoutMs": 600_000}))
    address = server.address()
    check(address, make_item(1))  # gRPC starts before HTTP
    endless = make_item(1, 10_000_000)

    def count_rows() -> float:
        return sum(server.metric("ensemble_transform_rows_total").values())

    def has_stopped() -> bool:
        rows = count_rows()
        time.sleep(0.2)
        return count_rows() == rows and not sum(server.metric("ensemble_inference_pending_requests").values())

    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{port}") as client:

        def infer(*items: np.ndarray, **options: Any) -> np.ndarray:
            tensor = tritonclient.grpc.InferInput("x", [len(items), 4], "FP32").set_data_from_numpy(np.stack(items))
            return client.infer("ensemble", [tensor], **options).as_numpy("y")

        items = [make_item(1, 40), make_item(2)]
        np.testing.assert_allclose(infer(*items), [compute_expected(item, 0.5) for item in items], rtol=1e-5)
        with pytest.raises(InferenceServerException, match=r"INVALID_ARGUMENT.*item 1: x: got a bad item"):
            infer(make_item(1), make_item(1, action=Action.REJECT))
        with pytest.raises(InferenceServerException, match="DEADLINE_EXCEEDED"):
            infer(endless, client_timeout=0.3)
        server.until(has_stopped)

    rows = count_rows()
    body = encode(endless)
    with socket.create_connection(("127.0.0.1", int(address.partition(":")[2]))) as connection:
        head = f"POST /v2/models/ensemble/infer HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
        connection.sendall(head.encode() + body)
        server.until(lambda: count_rows() > rows)
    server.until(has_stopped)

    status, response = send(address, endless, timeout=100_000)  # microseconds
    assert status == 504, response
    check(address, make_item(1, 3))
    assert "process ended" not in server.log.read_text()


def test_each_gateway_has_its_own_workers(serve: Callable[..., Any], config: dict[str, Any]) -> None:
    server = serve(configure(config, serving={"gateways": 2, "transformWorkers": 2}))
    address = server.address()

    def load_until_both_workers_have_served() -> None:
        before = server.metric("ensemble_transform_items_total")
        deadline = time.monotonic() + 60
        while any(items == before[x] for x, items in server.metric("ensemble_transform_items_total").items()):
            assert time.monotonic() < deadline
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda value: check(address, make_item(value, 20)), range(8)))

    load_until_both_workers_have_served()
    os.kill(server.pid("gateway-2"), signal.SIGKILL)
    server.until(lambda: "transform-2" in server.log.read_text())
    load_until_both_workers_have_served()
    assert list(server.metric("ensemble_transform_restarts_total").values()) == [0, 1]
