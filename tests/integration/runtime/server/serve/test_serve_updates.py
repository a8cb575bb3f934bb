"""In-place updates of a running server, under load. Every response must match the version that it names."""

from __future__ import annotations

import copy
import hashlib
import http.client
import json
import os
import pickle
import signal
import threading
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import psutil
import pytest
import tritonclient.grpc
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update, Version
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.server.supervise.supervisor import fetch_models
from support.gpu.real_provider import environment
from support.gpu.stub_libraries import UUID
from support.sample_transforms import declare
from support.suspension import HOUR_MS, suspended
from support.testbed.processes import free_ports

Document = dict[str, Any]
MATRICES = np.random.default_rng(0).normal(size=(5, 4, 3)).astype(np.float32)
CORE = min(os.sched_getaffinity(0))
CPU = {"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [CORE]}
GPU = {"name": "d", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**33, "uuid": UUID}
SIMULATED = {"name": "d", "kind": "Simulated", "type": "s", "memoryBytes": 1}

PYTHON_MODEL = """
import os, pathlib, time
import numpy as np

class Model:
    inputs = {{"x": ("FP32", [4])}}
    outputs = {{"y": ("FP32", [3])}}

    def load(self, context):
        gate = pathlib.Path({gate!r})
        while gate.exists():
            gate.with_suffix(".entered").touch()
            time.sleep(0.01)
        {on_load}

    def predict(self, inputs):
        return {{"y": inputs["x"] @ np.array({matrix}, "f4")}}

    def __del__(self):
        pathlib.Path({gate!r}).with_suffix(".unloaded").touch()
"""


def pin(path: Path, **fields: Any) -> Document:
    return {"uri": path.as_uri(), "sha256": hashlib.sha256(path.read_bytes()).hexdigest(), **fields}


class Ensemble:
    """A server of three linear members, its update file, and the reference of each version."""

    def __init__(self, folder: Path, serve: Callable[..., Any]) -> None:
        self.folder, self._serve, self.file = folder, serve, folder / "update.json"
        self.matrices: dict[str, np.ndarray] = {}
        self.versions: dict[str, Document] = {}
        self.seen: Counter[str] = Counter()
        self.errors: list[BaseException] = []

    def onnx(self, index: int) -> Document:
        x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", s]) for n, s in (("x", 4), ("y", 3)))
        weights = [numpy_helper.from_array(MATRICES[index], "w")]
        graph = helper.make_graph([helper.make_node("MatMul", ["x", "w"], ["y"])], "linear", [x], [y], weights)
        path = self.folder / f"{index}.onnx"
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
        return self.register(index, pin(path, format="ONNX"))

    def python(self, index: int, on_load: str = "pass") -> Document:
        """Return a model that stays in `load` while the file INDEX.gate exists."""
        path, gate = self.folder / f"{index}.py", str(self.folder / f"{index}.gate")
        path.write_text(PYTHON_MODEL.format(gate=gate, on_load=on_load, matrix=MATRICES[index].tolist()))
        return self.register(index, pin(path, format="Python", className="Model", allowCode=True))

    def register(self, index: int, source: Document) -> Document:
        self.matrices[source["sha256"]] = MATRICES[index]
        return source

    def configure(self, source: Callable[[int], Document] | None = None, **fields: Any) -> Document:
        self.versions["a"] = {
            "name": "ensemble",
            "members": [{"name": f"m{i}", "model": (source or self.onnx)(i)} for i in range(3)],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "WeightedMean", "predictions": "Values"},
            "devices": [CPU],
            "cells": [{"device": "d", "member": f"m{i}", "batchSize": 8} for i in range(3)],
            "serving": {},
            "listen": {"port": 0},
        } | fields
        self.write("a")
        return self.versions["a"]

    def start(self) -> Any:
        self.server = self._serve(self.versions["a"], "--updates", str(self.file))
        self.address = self.server.address()
        return self.server

    def define(self, name: str, serving: Document | None = None, **members: Document) -> Document:
        """Define a version by its differences from the first."""
        self.versions[name] = document = copy.deepcopy(self.versions["a"])
        document["serving"] |= serving or {}
        for member in document["members"]:
            member |= members.get(member["name"], {})
        return document

    def write(self, current: str, candidate: str | None = None) -> None:
        first, second = (x and Version.of(RuntimeConfig(**self.versions[x]), x) for x in (current, candidate))
        self.write_text(Update(current=first, candidate=second).model_dump_json(by_alias=True))

    def write_text(self, text: str) -> None:
        self.file.with_suffix(".new").write_text(text)
        self.file.with_suffix(".new").rename(self.file)

    def state(self) -> Document:
        with urllib.request.urlopen(f"http://{self.address}/v2/models/stats") as response:
            return json.load(response)["model_stats"][0]["update"]

    def wait_for(self, **fields: Any) -> Document:
        def read_matching_state() -> Document | None:
            state = self.state()
            return state if fields.items() <= state.items() else None

        return self.server.until(read_matching_state)

    def wait_for_responses(self, version: str) -> None:
        enough = self.seen[version] + 30
        self.server.until(lambda: self.seen[version] > enough or self.errors)
        assert not self.errors

    def switch(self, version: str) -> None:
        self.write(version)
        self.wait_for(current=version)
        assert self.request(self.connect(), 1) == version
        self.wait_for_responses(version)

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.address, timeout=30)

    def expected(self, version: str, x: np.ndarray) -> np.ndarray:
        members = [member for member in self.versions[version]["members"] if not member.get("shadow")]
        outputs = [x @ self.matrices[member["model"]["sha256"]] for member in members]
        return np.average(outputs, axis=0, weights=[member.get("weight", 1) for member in members])

    def request(self, connection: http.client.HTTPConnection, rows: int) -> str:
        """Send a binary request, check the response against the version that it names, and return that version."""
        x = np.random.default_rng().normal(size=(rows, 4)).astype(np.float32)
        tensor = {"name": "x", "datatype": "FP32", "shape": x.shape, "parameters": {"binary_data_size": x.nbytes}}
        header = json.dumps({"inputs": [tensor], "parameters": {"binary_data_output": True}}).encode()
        headers = {"Inference-Header-Content-Length": str(len(header))}
        connection.request("POST", "/v2/models/ensemble/infer", header + x.tobytes(), headers)
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        size = int(response.headers["Inference-Header-Content-Length"])
        version: str = json.loads(body[:size])["parameters"]["revision"]
        y = np.frombuffer(body[size:], np.float32).reshape(rows, 3)
        np.testing.assert_allclose(y, self.expected(version, x), atol=1e-4, err_msg=version)
        return version

    @contextmanager
    def load(self, tolerated: tuple[type[Exception], ...] = ()) -> Iterator[None]:
        """Send single rows, small requests and requests of several batches, until the block ends."""
        stop = threading.Event()

        def send(rows: int) -> None:
            connection = self.connect()
            while not stop.is_set():
                try:
                    self.seen[self.request(connection, rows)] += 1
                except tolerated:
                    connection.close()
                except BaseException as error:
                    self.errors.append(error)
                    break
            connection.close()

        threads = [threading.Thread(target=send, args=(rows,)) for rows in (1, 1, 1, 3, 40)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        assert not self.errors

    def assert_no_restart(self) -> None:
        assert "process ended" not in self.server.log.read_text()


@pytest.fixture
def ensemble(tmp_path: Path, serve: Callable[..., Any]) -> Ensemble:
    return Ensemble(tmp_path, serve)


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"serving": {"gateways": 2}}, id="two-gateways"),
        pytest.param({"folds": [["m0", "m1"]]}, id="fused-group"),
        pytest.param({"devices": [GPU]}, id="gpu", marks=pytest.mark.slow),
        pytest.param({"devices": [GPU], "folds": [["m0", "m1"]]}, id="gpu-fused-group", marks=pytest.mark.slow),
    ],
)
def test_settings_and_models_change_under_load(
    ensemble: Ensemble, fields: Document, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    for name, value in environment(tmp_path_factory.mktemp("stubs")).items() if "devices" in fields else ():
        monkeypatch.setenv(name, value)
    ensemble.configure(**fields)
    ensemble.define("weights", m0={"weight": 5}, m2={"weight": 0.5})
    ensemble.define("shadow", m1={"weight": 2}, m2={"shadow": True})
    ensemble.define("leader", m0={"shadow": True}, m1={"weight": 2})
    ensemble.define("group", m0={"shadow": True}, m1={"shadow": True})
    ensemble.define("model", m1={"model": ensemble.onnx(3), "weight": 3})
    ensemble.define("models", m0={"model": ensemble.onnx(4)}, m2={"model": ensemble.onnx(3)})
    ensemble.start()
    with ensemble.load():
        for version in ("weights", "shadow", "leader", "group", "model", "models", "a"):
            ensemble.switch(version)
    ensemble.assert_no_restart()


def test_weights_and_models_change_under_a_transform(ensemble: Ensemble) -> None:
    ensemble.configure(transforms=[declare("Repeat")])
    ensemble.define("weights", m0={"weight": 5}, m2={"weight": 0.5})
    ensemble.define("model", m1={"model": ensemble.onnx(3), "weight": 3})
    ensemble.define("models", m0={"model": ensemble.onnx(4)}, m2={"model": ensemble.onnx(3)})
    ensemble.start()
    with ensemble.load():
        for version in ("weights", "model", "models"):
            ensemble.switch(version)
    ensemble.assert_no_restart()


@pytest.mark.slow
def test_fused_group_of_all_members_changes_weights_and_shadows(ensemble: Ensemble) -> None:
    ensemble.configure(folds=[["m0", "m1", "m2"]])
    ensemble.define("restarted", m1={"shadow": True, "model": ensemble.onnx(3)})  # after two updates
    ensemble.define("b", m0={"weight": 7})
    ensemble.define("shadow", m0={"weight": 7}, m1={"shadow": True})
    ensemble.write("restarted")
    ensemble.start()
    with ensemble.load():
        ensemble.wait_for_responses("restarted")
        for version in ("b", "shadow", "a"):
            ensemble.switch(version)
    ensemble.assert_no_restart()


def test_shard_sums_with_the_weights_of_each_request(ensemble: Ensemble, serve: Callable[..., Any]) -> None:
    token, whole = ensemble.folder / "token", ensemble.configure()
    token.write_text("secret")
    part = {"members": whole["members"][1:], "cells": whole["cells"][1:], "shard": {"tokenFile": str(token)}}
    remote = {"name": "far", "url": f"http://{serve(whole | part).address()}", "tokenFile": str(token)}
    cells = [cell | {"device": device} for cell, device in zip(whole["cells"], ("d", "far", "far"), strict=True)]
    ensemble.configure(remotes=[remote], cells=cells)
    ensemble.define("b", m1={"weight": 4})
    ensemble.define("c", m0={"model": ensemble.onnx(3)}, m2={"weight": 9})
    ensemble.define("remote", m1={"model": ensemble.onnx(3)})
    ensemble.start()
    with ensemble.load():
        ensemble.switch("b")
        ensemble.switch("c")
        ensemble.write("remote")
        assert "shard" in ensemble.wait_for(current="c", phase="Failed", needsRestart=True)["reason"]


def test_cascade_thresholds_and_weights_change(ensemble: Ensemble) -> None:
    def expected(version: str, x: np.ndarray) -> np.ndarray:
        logits = np.exp(x @ MATRICES[:3])
        weights = {"a": (1, 0, 0), "b": (1, 9, 1)}[version]  # threshold 0 ends every row after the first stage
        return np.average(logits / logits.sum(-1, keepdims=True), axis=0, weights=weights)

    cascade = {"agreement": 0.9, "stages": [["m0"]], "thresholds": [0], "audit": 0}
    ensemble.configure(combination={"rule": "WeightedMean", "predictions": "Logits", "cascade": cascade})
    ensemble.define("b", m1={"weight": 9})["combination"]["cascade"]["thresholds"] = [2]
    ensemble.expected = expected
    ensemble.start()
    with ensemble.load():
        ensemble.switch("b")
        ensemble.switch("a")


def test_quorum_and_timeout_change(ensemble: Ensemble) -> None:
    def infer() -> tuple[int, Document]:
        connection, tensor = ensemble.connect(), {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [0] * 4}
        connection.request("POST", "/v2/models/ensemble/infer", json.dumps({"inputs": [tensor]}))
        response = connection.getresponse()
        return response.status, json.load(response)

    def infer_without_m2(version: str) -> tuple[int, Document]:
        ensemble.write(version)
        ensemble.wait_for(current=version)
        with suspended(ensemble.server.pid("m2@d2")):
            return infer()

    devices = [SIMULATED | {"name": f"d{i}", "seconds": {f"m{i}": {"1": 0.0}}} for i in range(3)]
    cells = [{"device": f"d{i}", "member": f"m{i}", "batchSize": 1} for i in range(3)]
    ensemble.configure(devices=devices, cells=cells, serving={"timeoutMs": HOUR_MS, "memberTimeoutMs": HOUR_MS})
    ensemble.define("timeout", {"timeoutMs": 1000})
    ensemble.define("quorum", {"quorum": {"minMembers": 2, "deadlineMs": 200}})
    ensemble.start()
    assert infer_without_m2("timeout")[0] == 504
    _, response = infer_without_m2("quorum")
    assert response["parameters"].items() >= {"revision": "quorum", "members_used": "m0,m1"}.items()


def test_request_gets_the_version_that_is_current_when_its_upload_ends(ensemble: Ensemble) -> None:
    ensemble.configure()
    ensemble.define("b", m2={"shadow": True})
    ensemble.start()
    x = np.ones((1, 4), np.float32)
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 4], "parameters": {"binary_data_size": x.nbytes}}
    header = json.dumps({"inputs": [tensor], "parameters": {"return_members": True}}).encode()

    def body() -> Iterator[bytes]:
        yield header
        ensemble.write("b")
        ensemble.wait_for(current="b")
        yield x.tobytes()

    sizes = {"Inference-Header-Content-Length": len(header), "Content-Length": len(header) + x.nbytes}
    (connection := ensemble.connect()).request("POST", "/v2/models/ensemble/infer", body(), sizes)
    response = json.load(connection.getresponse())
    assert response["parameters"]["revision"] == "b"
    assert [output["name"] for output in response["outputs"]] == ["y", "y@m0", "y@m1"]
    np.testing.assert_allclose(response["outputs"][0]["data"], ensemble.expected("b", x)[0], atol=1e-5)


def test_restart_returns_with_the_current_version_on_grpc_too(ensemble: Ensemble) -> None:
    (port,) = free_ports(1)
    ensemble.configure(serving={"grpcPort": port})
    ensemble.define("b", m0={"model": ensemble.onnx(3), "weight": 2})
    (ensemble.folder / "0.onnx").unlink()
    ensemble.write("b")
    ensemble.start()
    ensemble.wait_for(current="b")  # gRPC starts before HTTP
    tensor = tritonclient.grpc.InferInput("x", [1, 4], "FP32")
    tensor.set_data_from_numpy(x := np.ones((1, 4), np.float32))
    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{port}") as client:
        result = client.infer("ensemble", [tensor])
    assert result.get_response().parameters["revision"].string_param == "b"
    np.testing.assert_allclose(result.as_numpy("y"), ensemble.expected("b", x), atol=1e-5)


def test_downloads_are_verified_and_failed_updates_keep_the_current_version(ensemble: Ensemble) -> None:
    ensemble.configure()
    (garbage := ensemble.folder / "garbage.onnx").write_bytes(b"no model")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=ensemble.folder)) as files:
        threading.Thread(target=files.serve_forever, args=(0.01,), daemon=True).start()
        source = ensemble.onnx(3) | {"uri": f"http://127.0.0.1:{files.server_port}/3.onnx"}
        ensemble.define("digest", m0={"model": source | {"sha256": "0" * 64}})
        ensemble.define("garbage", m0={"model": pin(garbage, format="ONNX")})
        ensemble.define("good", m0={"model": source})
        ensemble.start()
        with ensemble.load():
            ensemble.wait_for_responses("a")
            for version, reason in (("digest", "sha256"), ("garbage", "member 'm0'")):
                ensemble.write(version)
                state = ensemble.wait_for(current="a", candidate=version, phase="Failed", needsRestart=False)
                assert reason in state["reason"]
            ensemble.write_text("{")
            assert "JSON" in ensemble.wait_for(current="a", candidate=None, phase="Failed")["reason"]
            ensemble.switch("good")
        files.shutdown()
    assert ensemble.seen.keys() == {"a", "good"}
    ensemble.assert_no_restart()


def test_killing_processes_in_each_phase_ends_consistent(ensemble: Ensemble) -> None:
    def kill(role: str) -> None:
        ensemble.server.until(lambda: ensemble.server.pid(role))
        process = psutil.Process(ensemble.server.pid(role))
        process.send_signal(signal.SIGKILL)
        ensemble.server.until(lambda: not process.is_running())

    ensemble.configure(ensemble.python, serving={"hosting": "PerDevice"})
    ensemble.define("b", m0={"model": ensemble.python(3), "weight": 3})
    ensemble.define("c", m0={"model": ensemble.python(4)})
    (gate := ensemble.folder / "3.gate").touch()
    ensemble.start()
    with ensemble.load():
        ensemble.write("a", "b")
        ensemble.server.until(gate.with_suffix(".entered").exists)
        ensemble.wait_for_responses("a")  # the process serves while it loads
        kill("m0@d,m1@d,m2@d")
        ensemble.wait_for_responses("a")
        assert ensemble.state()["phase"] == "Loading"
        gate.unlink()
        ensemble.wait_for(candidate="b", phase="Ready")
        kill("combiner")
        ensemble.wait_for_responses("a")
        assert "b" not in ensemble.seen and not (ensemble.folder / "0.unloaded").exists()
        ensemble.switch("b")
        ensemble.server.until((ensemble.folder / "0.unloaded").exists)
        for role in ("m0@d,m1@d,m2@d", "combiner"):
            kill(role)
            ensemble.wait_for_responses("b")
    with ensemble.load(tolerated=(ConnectionError, http.client.HTTPException)):
        ensemble.write("c")
        kill("gateway")
        ensemble.wait_for_responses("c")
        ensemble.server.until((ensemble.folder / "3.unloaded").exists)


@pytest.mark.parametrize(
    ("on_load", "serving", "reason"),
    [
        pytest.param("os.kill(os.getpid(), 9)", {}, "again", marks=pytest.mark.slow),
        pytest.param("time.sleep(600)", {"startupTimeoutMs": 6000}, "startupTimeoutMs", marks=pytest.mark.slow),
    ],
)
def test_model_that_crashes_or_hangs_in_loading_fails_its_version(
    ensemble: Ensemble, on_load: str, serving: Document, reason: str
) -> None:
    ensemble.configure(ensemble.python, serving=serving)
    ensemble.define("b", m0={"model": ensemble.python(3, on_load)})
    ensemble.start()
    with ensemble.load():
        ensemble.write("b")
        assert reason in ensemble.wait_for(current="a", candidate="b", phase="Failed")["reason"]
        ensemble.wait_for_responses("a")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["TorchScript", "TorchExport"])
def test_torch_member_serves_while_another_is_exported_in_its_process(ensemble: Ensemble, kind: str) -> None:
    import torch

    def save(index: int) -> Document:
        net, path = torch.nn.Sequential(torch.nn.Linear(4, 3, bias=False)).eval(), ensemble.folder / f"{index}.pt2"
        net[0].weight.data = torch.from_numpy(MATRICES[index].T.copy())
        if kind == "TorchScript":
            torch.jit.trace(net, torch.zeros(2, 4)).save(str(path))
        else:
            shapes = ({0: torch.export.Dim.AUTO},)
            torch.export.save(torch.export.export(net, (torch.zeros(2, 4),), dynamic_shapes=shapes), path)
        return ensemble.register(index, pin(path, format=kind))

    members = ensemble.configure(save, serving={"hosting": "PerDevice"})["members"]
    for member, engines in zip(members, ({"pin": ["torch.cpu.onnxruntime"]}, {"disable": ["*"]}), strict=False):
        member["engines"] = engines
    ensemble.define("b", m0={"model": save(3)})
    ensemble.start()
    with ensemble.load():
        ensemble.switch("b")
    ensemble.assert_no_restart()
    assert "failed" not in ensemble.server.log.read_text()
    assert any(
        '"m0"' in labels and "onnxruntime" in labels for labels in ensemble.server.metric("ensemble_cell_engine")
    )


def test_other_library_versions_are_reported_or_rejected(ensemble: Ensemble) -> None:
    old = ensemble.onnx(0) | {"trainedWith": ["scikit-learn==1.0.2"]}
    ensemble.configure(lambda index: ensemble.onnx(index) | {"requireVersions": True} if index else old)
    ensemble.start()
    with urllib.request.urlopen(f"http://{ensemble.address}/v2/models/stats") as response:
        (mismatch,) = json.load(response)["model_stats"][0]["version_mismatches"]
    assert mismatch.startswith("m0: ") and "1.0.2" in mismatch and metadata.version("scikit-learn") in mismatch

    retrained = ensemble.folder / "retrained"  # it is rejected before it is loaded
    retrained.write_bytes(pickle.dumps({"_sklearn_version": "1.1.3"}))
    strict = ensemble.define("b", m1={"model": pin(retrained, format="ONNX", requireVersions=True)})
    ensemble.write("b")
    rejection = "m1: trained with scikit-learn 1.1.3"
    assert rejection in ensemble.wait_for(current="a", phase="Failed")["reason"]
    with pytest.raises(ModelInvalidError, match=rejection):
        fetch_models(RuntimeConfig(**strict), ensemble.folder / "cache")
