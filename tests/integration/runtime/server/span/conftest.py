"""Fixtures for ensembles that span two local runtimes, a head and a shard, each started as in a cluster."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnx.parser
import psutil
import pytest
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper

PATIENCE = 120.0
COLUMNS, CLASSES = 4, 3
HEAD_MEMBERS, SHARD_MEMBERS = ("m0", "m1"), ("m2", "m3")
WEIGHTS = {"m0": 1.0, "m1": 2.0, "m2": 0.5, "m3": 0.0}


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@dataclass
class Runtime:
    """A runtime started from the command line; its process is the supervisor."""

    config: dict[str, Any]
    file: Path
    process: subprocess.Popen[bytes] = field(init=False)

    def __post_init__(self) -> None:
        self.start()

    @property
    def port(self) -> int:
        return int(self.config["listen"]["port"])

    @property
    def log(self) -> str:
        return self.file.with_suffix(".log").read_text()

    def start(self) -> None:
        """Start or restart the runtime on its port."""
        self.file.write_text(json.dumps(self.config))
        cache = self.file.parent / "cache"
        command = [sys.executable, "-m", "ensemble_runtime", "serve", str(self.file), "--cache", str(cache)]
        with self.file.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(command, stderr=log, start_new_session=True)

    def get(self, path: str) -> tuple[int, str]:
        """Return the status and body; status 0 if there is no response."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=PATIENCE) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def until(self, condition: Callable[[], Any]) -> Any:
        """Wait until a condition returns a true value, and return that value."""
        limit = time.monotonic() + PATIENCE
        while not (value := condition()):
            assert time.monotonic() < limit, f"not within {PATIENCE} s\n{self.log[-6000:]}"
            time.sleep(0.02)
        return value

    def wait_until_unready(self, *reasons: str) -> None:
        """Wait until one response of the readiness probe gives all these reasons."""

        def has_all_reasons() -> bool:
            status, body = self.get("/v2/health/ready")
            return status == 503 and all(reason in body for reason in reasons)

        self.until(has_all_reasons)

    def ready(self) -> Runtime:
        """Wait until the runtime is ready, and return it."""
        self.until(lambda: self.get("/v2/health/ready")[0] == 200 or self._dead())
        return self

    def _dead(self) -> bool:
        assert self.process.poll() is None, self.log[-6000:]
        return False

    def post(
        self, path: str, rows: NDArray[np.float32], headers: dict[str, str], **fields: Any
    ) -> tuple[int, bytes, int]:
        """Send input x in binary; return the status, the body and the length of its JSON part."""
        head = json.dumps(
            {
                "inputs": [
                    {
                        "name": "x",
                        "shape": list(rows.shape),
                        "datatype": "FP32",
                        "parameters": {"binary_data_size": rows.nbytes},
                    }
                ],
                **fields,
            }
        ).encode()
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}{path}",
            head + rows.tobytes(),
            {"Inference-Header-Content-Length": str(len(head)), **headers},
        )
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
                body = answer.read()
                return answer.status, body, int(answer.headers.get("Inference-Header-Content-Length", len(body)))
        except urllib.error.HTTPError as error:
            body = error.read()
            return error.code, body, len(body)

    def infer(self, rows: NDArray[np.float32], **fields: Any) -> tuple[int, dict[str, Any], dict[str, NDArray[Any]]]:
        """Send a request to the ensemble; return the status, the JSON and the output tensors by name."""
        fields.setdefault("parameters", {}).setdefault("binary_data_output", True)
        status, body, size = self.post("/v2/models/ensemble/infer", rows, {}, **fields)
        document, offset, tensors = json.loads(body[:size]), size, {}
        for output in document.get("outputs", []):
            end = offset + output["parameters"]["binary_data_size"]
            tensors[output["name"]] = np.frombuffer(body[offset:end], "<f4").reshape(output["shape"])
            offset = end
        return status, document, tensors

    def infer_json(self, rows: NDArray[np.float32]) -> NDArray[np.float32]:
        """Like the binary request, with JSON in both directions."""
        tensor = {"name": "x", "shape": list(rows.shape), "datatype": "FP32", "data": rows.ravel().tolist()}
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}/v2/models/ensemble/infer", json.dumps({"inputs": [tensor]}).encode()
        )
        with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
            output = json.loads(answer.read())["outputs"][0]
        return np.array(output["data"], "f4").reshape(output["shape"])

    def metric(self, name: str) -> dict[str, float]:
        """Samples of a metric by their labels."""
        found = re.findall(rf"^{name}({{.*?}})? (\S+)$", self.get("/metrics")[1], re.MULTILINE)
        return {labels: float(value) for labels, value in found}

    def pid(self, role: str) -> int:
        """Wait for the process of a role, e.g. gateway or member@device, and return its pid."""
        return self.until(lambda: self._find_pid(role))

    def _find_pid(self, role: str) -> int | None:
        for labels in self.metric("ensemble_process_resident_bytes"):
            if re.search(rf'role="[^"]*{re.escape(role)}', labels) and (pid := re.search(r'pid="(\d+)"', labels)):
                return int(pid[1])
        return None

    def kill(self) -> None:
        """Kill all its processes at once, as when a pod or node is lost."""
        if self.processes():
            with contextlib.suppress(ProcessLookupError):  # they may be exiting by themselves
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.until(lambda: not self.processes())

    def processes(self) -> list[psutil.Process]:
        """All its living processes: they share its session."""
        return [process for process in psutil.process_iter() if self._owns(process)]

    def _owns(self, process: psutil.Process) -> bool:
        try:
            return os.getsid(process.pid) == self.process.pid and process.status() != psutil.STATUS_ZOMBIE
        except (OSError, psutil.Error):
            return False


Start = Callable[[dict[str, Any]], Runtime]


def _starter(folder: Path) -> Iterator[Start]:
    started: list[Runtime] = []

    def start(config: dict[str, Any]) -> Runtime:
        started.append(Runtime(config, folder / f"{len(started)}.json"))
        return started[-1]

    yield start
    for runtime in started:
        runtime.kill()
    for runtime in started:  # each lost wake-up is logged as it is counted
        assert "process ended" in runtime.log or "lost wake-up" not in runtime.log, runtime.log[-6000:]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """start(config) starts a runtime without waiting for it, and kills it after the test."""
    yield from _starter(tmp_path)


@pytest.fixture(scope="session")
def start_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """Like `start`, for runtimes that are shared between tests."""
    yield from _starter(tmp_path_factory.mktemp("shared"))


@dataclass(frozen=True)
class Models:
    """ONNX files of four members, and what they compute."""

    folder: Path
    matrices: dict[str, NDArray[np.float32]]
    stacking: NDArray[np.float32]
    """The matrix of a stacking model that reads all four."""

    def uri(self, name: str) -> str:
        return (self.folder / f"{name}.onnx").as_uri()

    def outputs(self, name: str, rows: NDArray[np.float32]) -> NDArray[np.float64]:
        """Return the reference class probabilities."""
        logits = rows.astype("f8") @ self.matrices[name].astype("f8")
        powers = np.exp(logits - logits.max(axis=1, keepdims=True))
        return powers / powers.sum(axis=1, keepdims=True)


@pytest.fixture(scope="session")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    """Write m0 to m3, `rooted` (m3, but NaN if the first column is negative) and `endless` (never returns)."""
    folder, random = tmp_path_factory.mktemp("onnx"), np.random.default_rng(0)
    names = (*HEAD_MEMBERS, *SHARD_MEMBERS)
    matrices = {name: random.normal(size=(COLUMNS, CLASSES)).astype("f4") for name in names}
    for name, matrix in matrices.items():
        _save(folder / f"{name}.onnx", matrix, [("MatMul", ["x", "w"], "z"), ("Softmax", ["z"], "y")])
    rooted = [("MatMul", ["x", "w"], "z"), ("Softmax", ["z"], "p"), ("MatMul", ["x", "first"], "f"),
              ("Sqrt", ["f"], "s"), ("Sub", ["s", "s"], "zero"), ("Add", ["p", "zero"], "y")]  # fmt: skip
    _save(folder / "rooted.onnx", matrices["m3"], rooted)
    _save_endless(folder / "endless.onnx", folder / "m3.onnx")
    stacking = random.random((len(names) * CLASSES, CLASSES), "f4")
    _save(folder / "stacked.onnx", stacking, [("MatMul", ["x", "w"], "y")])
    return Models(folder, matrices, stacking)


def _save(path: Path, matrix: NDArray[np.float32], nodes: list[tuple[str, list[str], str]]) -> None:
    ends = [
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", size])
        for name, size in zip("xy", matrix.shape, strict=True)
    ]
    first = np.eye(matrix.shape[0], 1, dtype="f4")
    graph = helper.make_graph(
        [helper.make_node(kind, inputs, [output]) for kind, inputs, output in nodes], "member", ends[:1], ends[1:],
        [numpy_helper.from_array(matrix, "w"), numpy_helper.from_array(first, "first")],
    )  # fmt: skip
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), str(path))


def _save_endless(path: Path, like: Path) -> None:
    text = """
        endless (float[rows, 4] x) => (float[rows, 3] y) {
            times = Constant<value = int64 {4000000000000000000}>()
            on = Constant<value = bool {1}>()
            z = MatMul(x, w)
            y = Loop(times, on, z) <body = again (int64 i, bool go, float[rows, 3] a) => (bool g, float[rows, 3] b) {
                g = Identity(go)
                b = Softmax(a)
            }>
        }"""
    model, graph = onnx.load(like), onnx.parser.parse_graph(text)
    model.graph.ClearField("node")
    model.graph.node.extend(graph.node)
    onnx.save(model, str(path))


@pytest.fixture(scope="session")
def token_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("token") / "token"
    file.write_text("correct-horse\n")
    return file


@dataclass(frozen=True)
class Configs:
    """The configurations of an ensemble in two parts."""

    models: Models
    token_file: Path

    def shard(self, files: dict[str, str] | None = None, **changes: Any) -> dict[str, Any]:
        """Return the shard's configuration, with m2 and m3."""
        return self._runtime(SHARD_MEMBERS, SHARD_MEMBERS, files or {}) | {
            "shard": {"tokenFile": str(self.token_file)},
            **changes,
        }

    def head(self, shard_port: int, **changes: Any) -> dict[str, Any]:
        """Return the head's configuration, with m0, m1 and a shard on a local port."""
        config = self._runtime((*HEAD_MEMBERS, *SHARD_MEMBERS), HEAD_MEMBERS, {})
        remote = {"name": "far", "url": f"http://127.0.0.1:{shard_port}", "tokenFile": str(self.token_file)}
        cells = [{"device": "far", "member": name, "batchSize": 8} for name in SHARD_MEMBERS]
        return config | {"remotes": [remote], "cells": config["cells"] + cells, **changes}

    def _runtime(self, members: tuple[str, ...], local: tuple[str, ...], files: dict[str, str]) -> dict[str, Any]:
        core = min(os.sched_getaffinity(0))
        device = {"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}
        return {
            "name": "ensemble",
            "members": [
                {
                    "name": name,
                    "weight": WEIGHTS[name],
                    "model": {"uri": self.models.uri(files.get(name, name)), "format": "ONNX"},
                }
                for name in members
            ],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
            "combination": {"rule": "Mean"},
            "devices": [device],
            "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in local],
            "serving": {"hosting": "PerDevice"},
            "listen": {"port": free_port()},
        }


@pytest.fixture(scope="session")
def configs(models: Models, token_file: Path) -> Configs:
    return Configs(models, token_file)


@pytest.fixture(scope="session")
def shard(start_once: Start, configs: Configs) -> Runtime:
    """A shared shard for tests that inject no faults into it."""
    return start_once(configs.shard()).ready()
