"""grpc-go and @grpc/grpc-js stream requests, directly and through HAProxy. Their sources are in `clients/`."""

from __future__ import annotations

import io
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tritonclient.grpc import service_pb2

from support.testbed.processes import Program, free_ports
from support.third_party import provide_go_client, provide_node_client

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

COUNT, COLUMNS = 1000, 16_384
"""Each request and response has 64 KiB, which exceeds HTTP/2's default flow-control window."""
HAPROXY_SETTINGS = """
defaults
  mode http
  timeout connect 10s
  timeout client 60s
  timeout server 60s
listen grpc
  bind 127.0.0.1:{proxy} proto h2
  server gateway 127.0.0.1:{gateway} proto h2
"""
PROXIED_WINDOW_BYTES = 16 << 20
"""The receive window of clients behind HAProxy. Direct clients keep their defaults.

HAProxy 2.6 does not read WINDOW_UPDATE frames that are queued behind blocked DATA frames. With a small window, a stream
that saturates both directions deadlocks inside the proxy, even with a bare grpcio echo server.
"""


def find_program(name: str, package: str) -> str:
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None and os.environ.get("CI") != "true":
        pytest.skip(f"install {package}")
    assert program, f"{name} is not installed"
    return program


@pytest.fixture(scope="module", params=["go", "node"])
def client(request: pytest.FixtureRequest) -> list[str] | None:
    """The command of a client."""
    if request.param == "go":
        find_program("go", "Go")
        return provide_go_client()
    find_program("npm", "Node.js")
    return provide_node_client()


@pytest.fixture
def address(route: str, start: Callable[..., Any], tmp_path: Path, max_age_ms: int) -> Iterator[str]:
    """The address of a gateway, or of its proxy."""
    gateway, proxy = free_ports(2)
    tensors = [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}]
    served = start(tensors=tensors, serving={"grpcPort": gateway, "maxConnectionAgeMs": max_age_ms})
    assert served.get("/v2/health/live").status == 200  # gRPC starts before HTTP
    if route == "direct":
        yield f"127.0.0.1:{gateway}"
        return
    settings = tmp_path / "haproxy.cfg"
    settings.write_text(HAPROXY_SETTINGS.format(proxy=proxy, gateway=gateway))
    haproxy = Program("haproxy", [find_program("haproxy", "HAProxy"), "-db", "-f", settings], tmp_path / "log")

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", proxy)) == 0

    haproxy.start()
    try:
        haproxy.wait_until(is_listening, "listening")
        yield f"127.0.0.1:{proxy}"
    finally:
        haproxy.kill()


@pytest.mark.parametrize("route", ["direct", "haproxy"])
@pytest.mark.parametrize("max_age_ms", [0, 300], ids=["plain", "GOAWAY within the stream"])
def test_client_completes_a_stream_of_1000_requests(
    client: list[str], address: str, route: str, tmp_path: Path, max_age_ms: int
) -> None:
    window = PROXIED_WINDOW_BYTES if route == "haproxy" else 0
    keepalive_ms = -1 if max_age_ms else 200  # grpc-js drops its connection if a ping is due after GOAWAY
    row = np.arange(COLUMNS, dtype="<f4")
    request = service_pb2.ModelInferRequest(model_name="digits", raw_input_contents=[row.tobytes()])
    request.inputs.add(name="x", datatype="FP32", shape=[1, COLUMNS])
    (tmp_path / "request").write_bytes(request.SerializeToString())
    done = subprocess.run(
        [*client, address, tmp_path / "request", *map(str, (COUNT, window, keepalive_ms))],
        capture_output=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr.decode()
    output, ids = io.BytesIO(done.stdout), []
    while length := output.read(4):
        response = service_pb2.ModelStreamInferResponse.FromString(output.read(int.from_bytes(length, "big")))
        assert response.infer_response.raw_output_contents == [(row + 1).tobytes()], response.error_message
        ids.append(int(response.infer_response.id))
    assert ids == list(range(COUNT))
