"""Fixtures: a manifest for simulated devices, and a fake inference server."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest

MANIFEST = """\
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {{name: pair}}
spec:
  members:
  - {{name: big, model: {{uri: "https://nowhere/big", format: ONNX, sha256: {a}}}}}
  - {{name: small, model: {{uri: "https://nowhere/small", format: ONNX, sha256: {b}}}}}
  inputs: [{{name: x, datatype: FP32, shape: [4]}}]
  outputs: [{{name: y, datatype: FP32, shape: [3]}}]
  devices: {{simulated: [{{type: A100, count: 4, memoryMib: 1000}}]}}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {{name: big}}
spec:
  model: {{sha256: {a}}}
  deviceType: A100
  points: [{{batchSize: 1, seconds: 0.01, memoryMib: 500}}, {{batchSize: 8, seconds: 0.04, memoryMib: 600}}]
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {{name: small}}
spec:
  model: {{sha256: {b}}}
  deviceType: A100
  points: [{{batchSize: 1, seconds: 0.004, memoryMib: 200}}, {{batchSize: 8, seconds: 0.01, memoryMib: 300}}]
""".format(a="a" * 64, b="b" * 64)


@pytest.fixture
def manifest(tmp_path: Path) -> Path:
    path = tmp_path / "pair.yaml"
    path.write_text(MANIFEST)
    return path


@pytest.fixture
def closed_url() -> Iterator[str]:
    """The URL of a port that is reserved for the test and rejects connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@dataclass
class FakeServer:
    """Serves the model 'sum', which returns the row sums of x (rows, 4). The first `rejections` requests get 503."""

    url: str = ""
    rejections: int = 0
    fail_with: tuple[int, bytes] | None = None
    rows_seen: list[int] = field(default_factory=list)
    """The row count of each request."""
    tensors_seen: set[bytes] = field(default_factory=set)
    parameters_seen: list[dict[str, Any]] = field(default_factory=list)
    json_responses: bool = False


@pytest.fixture
def fake() -> Iterator[FakeServer]:
    state = FakeServer()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            documents: dict[str, Any] = {
                "/v2/health/ready": {"ready": True},
                "/v2/models": {"models": ["sum"]},
                "/v2/models/sum": {
                    "name": "sum",
                    "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1, 4]}],
                    "outputs": [{"name": "y", "datatype": "FP32", "shape": [-1, 1]}],
                },
                "/v2/models/sum/config": {"max_batch_size": 64, "parameters": {}},
            }
            found = documents.get(self.path)
            self.respond(200 if found else 404, json.dumps(found or {"error": "no such model"}).encode())

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if state.rejections > 0:
                state.rejections -= 1
                self.respond(503, b'{"error": "full"}', {"Retry-After": "0.01"})
                return
            if state.fail_with is not None:
                self.respond(*state.fail_with)
                return
            at = int(self.headers["Inference-Header-Content-Length"])
            request = json.loads(body[:at])
            x = np.frombuffer(body[at:], "<f4").reshape(request["inputs"][0]["shape"])
            state.rows_seen.append(len(x))
            state.tensors_seen.add(body[at:])
            state.parameters_seen.append(request["parameters"])
            y = x.sum(axis=1, keepdims=True)
            described: dict[str, Any] = {"name": "y", "datatype": "FP32", "shape": list(y.shape)}
            if state.json_responses:
                self.respond(200, json.dumps({"outputs": [described | {"data": y.ravel().tolist()}]}).encode())
                return
            described["parameters"] = {"binary_data_size": y.nbytes}
            header = json.dumps({"outputs": [described]}).encode()
            self.respond(200, header + y.tobytes(), {"Inference-Header-Content-Length": str(len(header))})

        def respond(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        state.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield state
        server.shutdown()
        thread.join()
