"""The prediction log with transforms and with stack levels, from a running server to `ensemblectl evaluate`."""

from __future__ import annotations

import json
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Mapping
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pyarrow.parquet as pq
import pytest
import requests
import tritonclient.grpc
import yaml
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from PIL import Image

from ensemble_runtime.server.dispatch.overtaking import LARGE_REQUEST_ROWS
from support.sample_transforms import declare
from support.suspension import HOUR_MS, suspended
from support.testbed.processes import free_ports

Row = dict[str, Any]
RANDOM = np.random.default_rng(0)
SCORES = {"name": "y", "datatype": "FP32", "shape": [3], "kind": "MultiClass"}
WRITTEN = "ensemble_inference_logged_requests_total"
DROPPED = "ensemble_inference_log_dropped_requests_total"
TRANSFORMS = '''
import numpy as np
from ensemble_runtime.plugins import BatchTransform, Split, Transform

class Features(BatchTransform):
    def preprocess(self, inputs):
        ages = inputs["numbers"][:, 0]
        return {"x": np.stack([ages / 50, inputs["texts"][:, 0] == b"Oslo"], axis=1)}

class Echo(Transform):
    """Needs no rows."""

    def split(self, item, wanted):
        return EchoSplit(item["data"])

class EchoSplit(Split):
    def __init__(self, data):
        self.data = data

    def parts(self):
        return iter(())

    def add(self, index, outputs):
        pass

    def finish(self):
        return {"reversed": self.data[::-1].tobytes(), "zeros": np.flatnonzero(self.data == 0)}
'''
TABLE_PLUGIN = """
from ensemble_runtime.plugins import BatchTransform, TransformOptions

class HalveOptions(TransformOptions):
    type_name = "Halve"
    implementation = "halve:Halve"

    @property
    def is_batched(self):
        return True

    def keeps_outputs(self, parts):
        return True

class Halve(BatchTransform):
    def preprocess(self, inputs):
        return {"x": inputs["x"] / 2}
"""
"""Like AutoGluon's transform, it is batched and keeps the outputs, which no class of the type Python does."""


def write_classifier(path: Path, shapes: Mapping[str, list[int]]) -> tuple[Row, Callable[..., NDArray[Any]]]:
    """Return a member, and a function that computes its probabilities from its inputs."""
    matrix = RANDOM.normal(size=(sum(np.prod(shape) for shape in shapes.values()), 3)).astype(np.float32)
    nodes = [helper.make_node("Flatten", [name], [f"flat_{name}"]) for name in shapes]
    nodes += [
        helper.make_node("Concat", [f"flat_{name}" for name in shapes], ["all"], axis=1),
        helper.make_node("MatMul", ["all", "w"], ["logits"]),
        helper.make_node("Softmax", ["logits"], ["y"]),
    ]
    inputs = [helper.make_tensor_value_info(x, TensorProto.FLOAT, ["rows", *shape]) for x, shape in shapes.items()]
    output = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 3])
    graph = helper.make_graph(nodes, path.stem, inputs, [output], [numpy_helper.from_array(matrix, "w")])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)

    def predict(*tensors: NDArray[Any]) -> NDArray[Any]:
        odds = np.exp(np.hstack([tensor.reshape(len(tensor), -1) for tensor in tensors]) @ matrix)
        return odds / odds.sum(axis=1, keepdims=True)

    model = {"uri": path.as_uri(), "format": "ONNX", "sha256": sha256(path.read_bytes()).hexdigest()}
    return {"name": path.stem, "model": model}, predict


def declare_own(folder: Path, class_name: str, **options: Any) -> Row:
    (folder / "transforms.py").write_text(TRANSFORMS)
    return declare(class_name, **options) | {"files": {"code": {"uri": (folder / "transforms.py").as_uri()}}}


def install_table_plugin(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Row:
    metadata = folder / "site" / "halve-0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: halve\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[ensembles.transforms]\nHalve = halve:HalveOptions\n")
    (metadata.parent / "halve.py").write_text(TABLE_PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(metadata.parent), prepend=":")
    return {"type": "Halve"}


def configure(config: Row, spec: Row, folder: Path, serving: Row | None = None, **settings: Any) -> Row:
    log = {"uri": (folder / "log").as_uri(), "sampleRatio": 1, "flushSeconds": 3600, "includeInputs": True} | settings
    cells = [{"device": "cpu", "member": member["name"], "batchSize": 8} for member in spec["members"]]
    return config | spec | {"cells": cells, "serving": {"predictionLog": log, **(serving or {})}}


def post(server: Any, path: str, **arguments: Any) -> requests.Response:
    response = requests.post(f"http://{server.address()}{path}", timeout=60, **arguments)
    assert response.status_code == 200, response.text
    return response


def predict_v1(server: Any, instances: list[Any]) -> Row:
    return post(server, "/v1/models/ensemble:predict", json={"instances": instances}).json()


def infer_file(server: Any, file: bytes, **query: str) -> requests.Response:
    return post(server, "/v2/models/ensemble/infer", data=file, params=query)


def count_dropped(server: Any) -> float:
    return sum(server.metric(DROPPED).values())


def stop_and_read(server: Any, folder: Path) -> dict[tuple[str, int], Row]:
    server.process.terminate()
    assert server.process.wait(30) == 0
    rows = pq.read_table(folder / "log").to_pylist()
    by_key = {(row["id"], row["row"]): row for row in rows}
    assert len(by_key) == len(rows)
    return by_key


def evaluate(folder: Path, spec: Row, labels: Mapping[tuple[str, int], int], *options: str | Path) -> Row:
    manifest = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "ensemble"}}
    (folder / "ensemble.yaml").write_text(yaml.safe_dump(json.loads(json.dumps(manifest | {"spec": spec}))))
    lines = [f"{request},{row},{label}" for (request, row), label in labels.items()]
    (folder / "labels.csv").write_text("\n".join(["id,row,label", *reversed(lines)]))
    command = [sys.executable, "-m", "ensemblectl", "evaluate", "ensemble.yaml", "-o", "json"]
    command += ["--log", "log", "--labels", "labels.csv", *map(str, options)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def compute_log_loss(probabilities: NDArray[Any], labels: NDArray[Any]) -> Any:
    return pytest.approx(-np.log(probabilities[np.arange(len(labels)), labels]).mean(), rel=1e-4)


def encode_png(pixels: NDArray[np.uint8]) -> bytes:
    file = BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


def test_photos_are_logged_with_members_and_shadows(serve: Callable[..., Any], config: Row, tmp_path: Path) -> None:
    models = {name: write_classifier(tmp_path / f"{name}.onnx", {"x": [3, 4, 4]}) for name in ("a", "b", "new")}
    spec = {
        "members": [member | {"shadow": name == "new"} for name, (member, _) in models.items()],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [3, 4, 4]}],
        "outputs": [SCORES],
        "combination": {"rule": "Mean"},
        "transforms": [{"type": "Photo", "options": {"pixels": "0-1"}}],
    }
    (grpc_port,) = free_ports(1)
    config = configure(config, spec, tmp_path, {"grpcPort": grpc_port, "maxBodyMib": 1, "memberTimeoutMs": HOUR_MS})
    config["devices"].append(config["devices"][0] | {"name": "other"})
    config["cells"][2]["device"] = "other"
    server = serve(config)
    pixels = RANDOM.integers(0, 256, (3, 4, 4, 3), np.uint8)
    files = [encode_png(photo) for photo in pixels[:2]]
    large = encode_png(RANDOM.integers(0, 256, (450, 450, 3), np.uint8))
    server.until(lambda: server.ready()[0])
    server.until(lambda: server.pid("new@other"))

    with suspended(server.pid("new@other")):  # the first request waits for its shadow, and fills the backlog
        response = infer_file(server, large, id="large").json()
        infer_file(server, large, id="dropped")
        assert count_dropped(server) == 1
    v1 = predict_v1(server, [{"b64": b64encode(file).decode()} for file in files])
    tensor = tritonclient.grpc.InferInput("x", [1, 4, 4, 3], "UINT8").set_data_from_numpy(pixels[2:])
    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{grpc_port}") as client:
        grpc = client.infer("ensemble", [tensor])
    log = stop_and_read(server, tmp_path)

    keys = [(v1["id"], 0), (v1["id"], 1), (grpc.get_response().id, 0)]
    assert log.keys() == {("large", 0), *keys}
    assert [log[key]["file_input_x"] for key in keys] == [*files, None]
    assert [log[key]["input_x"] for key in keys] == [None, None, pixels[2].tolist()]
    received = np.float32([*v1["predictions"], *grpc.as_numpy("y")])
    np.testing.assert_array_equal([log[key]["output_y"] for key in keys], received)
    expected = {name: predict(pixels.transpose(0, 3, 1, 2) / 255) for name, (_, predict) in models.items()}
    for name, probabilities in expected.items():
        np.testing.assert_allclose([log[key][f"output_y@{name}"] for key in keys], probabilities, atol=1e-5)
    logged = log["large", 0]
    assert (logged["file_input_x"], logged["sha256_input_x"]) == (None, sha256(large).hexdigest())
    np.testing.assert_array_equal(logged["output_y"], np.float32(response["outputs"][0]["data"]))
    assert logged["output_y@new"] is not None

    labels = np.arange(3)
    report = evaluate(tmp_path, spec, dict(zip(keys, labels, strict=True)))
    assert report["ensemble"]["metrics"]["logLoss"] == compute_log_loss(received, labels)
    scores = {member["name"]: member["metrics"]["logLoss"] for member in report["members"]}
    assert scores == {name: compute_log_loss(expected[name], labels) for name in "ab"}


@pytest.mark.parametrize("has_transform", [False, True])
def test_records_of_a_stack_are_logged_and_evaluated(
    serve: Callable[..., Any], config: Row, tmp_path: Path, has_transform: bool
) -> None:
    low, predict_low = write_classifier(tmp_path / "low.onnx", {"x": [2]})
    top, predict_top = write_classifier(tmp_path / "top.onnx", {"x": [2], "level1": [3]})
    spec: Row = {
        "members": [low, top | {"level": 2}],
        "inputs": [
            {"name": "x", "datatype": "FP32", "shape": [2]},
            {"name": "level1", "datatype": "FP32", "shape": [3], "stack": {"groups": [["low"]]}},
        ],
        "outputs": [SCORES | {"temperature": 2}],
        "combination": {"rule": "WeightedMean"},
    }
    records = [{"city": ("Oslo", "Łódź")[i % 2], "age": 20 + i % 60} for i in range(LARGE_REQUEST_ROWS + 12)]
    features = np.array([[record["age"] / 50, record["city"] == "Oslo"] for record in records], np.float32)
    if has_transform:
        inputs = [
            {"name": "numbers", "datatype": "FP64", "shape": [1], "columns": ["age"], "columnTypes": ["Float"]},
            {"name": "texts", "datatype": "BYTES", "shape": [1], "columns": ["city"], "columnTypes": ["String"]},
        ]
        spec["transforms"] = [declare_own(tmp_path, "Features", batched=True, inputs=inputs)]
        sent = {"input_numbers": [[x["age"]] for x in records], "input_texts": [[x["city"]] for x in records]}
    else:
        sent = {"input_x": features.tolist()}
    server = serve(configure(config, spec, tmp_path))
    instances = records if has_transform else features.tolist()

    responses = [predict_v1(server, instances[:1]), predict_v1(server, instances[1:])]
    log = stop_and_read(server, tmp_path)

    keys = [(response["id"], row) for response in responses for row in range(len(response["predictions"]))]
    assert log.keys() == set(keys)
    columns = [name for name in log[keys[0]] if "input" in name]
    assert {name: [log[key][name] for key in keys] for name in columns} == sent
    received = np.float32(responses[0]["predictions"] + responses[1]["predictions"])
    np.testing.assert_array_equal([log[key]["output_y"] for key in keys], received)

    labels = np.arange(len(keys)) % 3
    report = evaluate(tmp_path, spec, dict(zip(keys, labels, strict=True)), "--html", "report.html")
    assert report["rows"] == report["log"]["loggedRows"] == len(records)
    assert report["ensemble"]["metrics"]["logLoss"] == compute_log_loss(received, labels)
    members = [predict_low(features), predict_top(features, predict_low(features))]
    expected = [] if has_transform else [compute_log_loss(member, labels) for member in members]
    assert [member["metrics"]["logLoss"] for member in report["members"]] == expected


def test_sliced_table_is_logged_with_a_stack_a_shadow_and_labels(
    serve: Callable[..., Any], config: Row, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    low, predict_low = write_classifier(tmp_path / "low.onnx", {"x": [2]})
    top, predict_top = write_classifier(tmp_path / "top.onnx", {"x": [2], "level1": [3]})
    new, predict_new = write_classifier(tmp_path / "new.onnx", {"x": [2], "level1": [3]})
    classes = np.array(["stay", "pause", "churn"])
    spec = {
        "members": [low | {"weight": 0}, top | {"level": 2}, new | {"level": 2, "shadow": True}],
        "inputs": [
            {"name": "x", "datatype": "FP32", "shape": [2], "columns": ["age", "debt"]},
            {"name": "level1", "datatype": "FP32", "shape": [3], "stack": {"groups": [["low"]]}},
        ],
        "outputs": [SCORES | {"classes": classes.tolist()}],
        "combination": {"rule": "WeightedMean"},
        "transforms": [install_table_plugin(tmp_path, monkeypatch)],
    }
    server = serve(configure(config, spec, tmp_path))
    rows = RANDOM.normal(0, 4, (2 * LARGE_REQUEST_ROWS + 5, 2)).astype(np.float32)
    records = [{"age": age, "debt": debt} for age, debt in rows.tolist()]

    body = {"instances": records, "parameters": {"return_label": True}}
    response = post(server, "/v1/models/ensemble:predict", json=body).json()
    log = stop_and_read(server, tmp_path)

    features = rows / 2
    expected = {"low": predict_low(features)}
    expected["top"] = predict_top(features, expected["low"])
    expected["new"] = predict_new(features, expected["low"])
    received = np.float32([prediction["y"] for prediction in response["predictions"]])
    np.testing.assert_allclose(received, expected["top"], atol=1e-5)
    labels = [prediction["label"] for prediction in response["predictions"]]
    assert labels == classes[received.argmax(axis=1)].tolist()

    assert log.keys() == {(response["id"], row) for row in range(len(rows))}
    logged = [log[key] for key in sorted(log)]
    np.testing.assert_array_equal([row["input_x"] for row in logged], rows)
    np.testing.assert_array_equal([row["output_y"] for row in logged], received)
    for name, probabilities in expected.items():
        np.testing.assert_allclose([row[f"output_y@{name}"] for row in logged], probabilities, atol=1e-5)


@pytest.mark.parametrize("include_inputs", [True, False])
def test_files_larger_than_the_buffer_are_logged_by_digest(
    serve: Callable[..., Any], quick_config: Row, tmp_path: Path, include_inputs: bool
) -> None:
    file = {"datatype": "BYTES", "shape": [], "mediaTypes": ["application/octet-stream"]}
    zeros = {"name": "zeros", "datatype": "INT64", "shape": [-1], "maxLength": 2**24, "onRequest": True}
    echo = declare_own(tmp_path, "Echo", inputs=[file | {"name": "data"}], outputs=[file | {"name": "reversed"}, zeros])
    spec = {"members": quick_config["members"], "transforms": [echo]}
    config = configure(quick_config, spec, tmp_path, bufferMib=1, flushSeconds=0.1, includeInputs=include_inputs)
    server = serve(config | {"cells": quick_config["cells"]})
    large = b"\xff" + bytes(3 << 20)
    small = [b"\xff\0a\0", b"\xffb"]

    def infer_files(request_id: str, files: list[bytes]) -> None:
        data = [b64encode(file).decode() for file in files]
        tensor = {"name": "data", "datatype": "BYTES", "shape": [len(files)], "data": data}
        body = {"id": request_id, "inputs": [tensor], "outputs": [{"name": "reversed"}, {"name": "zeros"}]}
        post(server, "/v2/models/ensemble/infer", json=body)

    response = infer_file(server, large)
    infer_files("small", small)
    infer_files("sparse", [bytes(40_000)])
    infer_files("many", [bytes(30_000)] * 6)  # each result is small enough to be kept, but not all of them
    server.until(lambda: (sum(server.metric(WRITTEN).values()), count_dropped(server)) == (3, 1))
    log = stop_and_read(server, tmp_path)

    generated = json.loads(response.headers["Inference-Response-Parameters"])["id"]
    keys = [(generated, 0), ("small", 0), ("small", 1)]
    assert log.keys() == {*keys, ("sparse", 0)}
    assert log[generated, 0]["sha256_output_reversed"] == sha256(response.content).hexdigest()
    assert [log[key]["file_output_reversed"] for key in keys] == [None, b"\0a\0\xff", b"b\xff"]
    assert [log[key]["output_zeros"] for key in keys] == [None, [1, 3], []]
    assert log["sparse", 0]["output_zeros"] is None
    assert log["sparse", 0]["sha256_output_zeros"] == sha256(np.arange(40_000, dtype="<i8").tobytes()).hexdigest()
    if include_inputs:
        assert [log[key]["file_input_data"] for key in keys] == [None, *small]
        assert [log[key]["sha256_input_data"] for key in keys] == [sha256(x).hexdigest() for x in (large, *small)]
    else:
        assert not [name for name in log[generated, 0] if "input" in name]
