"""The extras without torch work with the lowest versions that can be installed together.

The commands run in that installation. The clients and the stores on loopback run in this process.
"""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import onnx
import pandas as pd
import pytest
import urllib3
import yaml
from onnx import TensorProto, helper

from support.installations import PYTHON_VERSIONS, Installation, install_project
from support.main_job import serve
from support.sources import sha256, write_classifier
from support.testbed.processes import free_ports
from support.testbed.store import KEY, SECRET, Store

pytestmark = [pytest.mark.hub, pytest.mark.timeout(900)]

EXTRAS = ("azure", "data", "gcs", "grpc", "hf", "openvino", "operator", "otel", "runtime", "s3", "tokenizers")
ROWS = np.random.default_rng(7).random((30, 4), np.float32)
CONTENT = b"model bytes " * 1000


@pytest.fixture(scope="module")
def installation(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    folder = tmp_path_factory.mktemp("installation")
    return install_project(folder, wheel, EXTRAS, python=PYTHON_VERSIONS[0], resolution="lowest-direct")


@pytest.fixture(scope="module")
def expected(installation: Installation) -> np.ndarray:
    """Write `ensemble.yaml` and `rows.parquet`, and return the mean of the members' probabilities."""
    import onnxruntime

    files = [write_classifier(installation.folder / f"fold{seed}.onnx", seed) for seed in range(2)]
    (installation.folder / "ensemble.yaml").write_text(
        installation.run("ensemblectl", "init", *files, "--name", "folds")
    )
    pd.DataFrame(ROWS, columns=list("abcd")).to_parquet(installation.folder / "rows.parquet")
    return np.mean([onnxruntime.InferenceSession(file).run(None, {"x": ROWS})[0] for file in files], axis=0)


def test_openvino_serves_over_grpc_with_traces(installation: Installation, expected: np.ndarray) -> None:
    import grpc
    import tritonclient.grpc as triton
    from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

    from support.collector import collecting

    ensemblectl = installation.programs / "ensemblectl"
    (port,) = free_ports(1)
    manifest = yaml.safe_load((installation.folder / "ensemble.yaml").read_text())
    manifest["spec"]["members"][0]["engines"] = {"pin": ["onnx.cpu.openvino"]}
    rows = triton.InferInput("x", ROWS.shape, "FP32").set_data_from_numpy(ROWS)

    with collecting() as collector:
        manifest["spec"]["serving"] = {"grpcPort": port, "tracing": {"endpoint": collector.url, "share": 1}}
        (installation.folder / "traced.yaml").write_text(yaml.safe_dump(manifest))
        with (
            serve(ensemblectl, "traced.yaml", "--wait-for-profiles", **installation.options) as url,
            triton.InferenceServerClient(f"127.0.0.1:{port}") as client,
            grpc.insecure_channel(f"127.0.0.1:{port}") as channel,
        ):
            np.testing.assert_allclose(client.infer("folds", [rows]).as_numpy("y"), expected, atol=1e-5)
            assert "inference.GRPCInferenceService" in ProtoReflectionDescriptorDatabase(channel).get_services()
            collector.until(lambda: any("fold0" in span.name for span in collector.all()))
            assert "onnx.cpu.openvino" in urllib3.request("GET", f"{url}/v2/models/folds/stats").data.decode()


def test_parquet_is_scored(installation: Installation, expected: np.ndarray) -> None:
    installation.run("ensemblectl", "score", "ensemble.yaml", "--data", "rows.parquet", "--out", "scores")

    scores = pd.read_parquet(installation.folder / "scores")
    np.testing.assert_allclose(np.stack(scores["y"]), expected, atol=1e-5)


def test_evaluation_has_charts(installation: Installation, expected: np.ndarray) -> None:
    np.save(installation.folder / "labels.npy", expected.argmax(axis=1))

    options = ["--data", "rows.parquet", "--labels", "labels.npy", "--html", "report.html"]
    installation.run("ensemblectl", "evaluate", "ensemble.yaml", *options)

    assert "<svg" in (installation.folder / "report.html").read_text()


def write_text_model(file: Path, nodes: list[onnx.NodeProto], text_input: onnx.ValueInfoProto) -> Path:
    """Write a graph that returns the sum of each row of `numbers`, which the nodes compute."""
    nodes.append(helper.make_node("Cast", ["numbers"], ["floats"], to=TensorProto.FLOAT))
    nodes.append(helper.make_node("ReduceSum", ["floats"], ["y"], axes=[1]))
    output = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 1])
    graph = helper.make_graph(nodes, "sum", [text_input], [output])
    opsets = [helper.make_opsetid("", 12), helper.make_opsetid("ai.onnx.contrib", 1)]
    file.parent.mkdir()
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=8), file)
    return file


def score_texts(installation: Installation, model: Path, texts: list[str], *options: str) -> list[float]:
    manifest = installation.folder / f"{model.parent.name}.yaml"
    manifest.write_text(installation.run("ensemblectl", "init", model, *options))
    (text_input,) = yaml.safe_load(manifest.read_text())["spec"]["inputs"]
    pd.DataFrame({text_input["name"]: texts}).to_csv(model.with_name("texts.csv"), index=False)

    files = ["--data", model.with_name("texts.csv"), "--out", model.with_name("scores")]
    installation.run("ensemblectl", "score", manifest, *files)
    return np.hstack(pd.read_parquet(model.with_name("scores"))["y"]).tolist()


def test_tokenizer_feeds_a_model(installation: Installation) -> None:
    from support.language_models import write_tokenizer

    tokens = helper.make_tensor_value_info("input_ids", TensorProto.INT64, ["rows", "length"])
    nodes = [helper.make_node("Identity", ["input_ids"], ["numbers"])]
    model = write_text_model(installation.folder / "tokenized" / "model.onnx", nodes, tokens)
    tokenizer = write_tokenizer(model.with_name("tokenizer.json"), ["a", "great", "film"])
    tokenizer.no_truncation()
    tokenizer.save(str(model.with_name("tokenizer.json")))
    texts = ["a great film", "film"]

    assert score_texts(installation, model, texts, "--text") == [sum(tokenizer.encode(text).ids) for text in texts]


def test_graph_with_a_custom_operator_runs(installation: Installation) -> None:
    texts = helper.make_tensor_value_info("text", TensorProto.STRING, ["rows", 1])
    nodes = [helper.make_node("StringLength", ["text"], ["numbers"], domain="ai.onnx.contrib")]
    model = write_text_model(installation.folder / "custom" / "model.onnx", nodes, texts)

    assert score_texts(installation, model, ["a great film", "film"]) == [12, 4]


def test_operator_loads(installation: Installation) -> None:
    installation.run("python", "-c", "import ensemble_operator.controller.main")


def fetch_model(installation: Installation, uri: str) -> bytes:
    """Run the command of a pod's init container, and return the file that it has downloaded."""
    model = {"uri": uri, "format": "ONNX", "sha256": sha256(CONTENT)}
    (installation.folder / "fetch.json").write_text(json.dumps({"members": [{"name": "m", "model": model}]}))
    cache = installation.folder / f"models-{uri.partition(':')[0]}"
    installation.run("ensemble-runtime", "fetch", "--cache", cache, "fetch.json")
    return max((file.read_bytes() for file in cache.rglob("*") if file.is_file()), key=len)


class BlobHandler(BaseHTTPRequestHandler):
    """Serves `CONTENT` under every name, as Azure Blob Storage and Google Cloud Storage do."""

    def do_HEAD(self) -> None:
        self._send_headers(200, len(CONTENT), {})

    def do_GET(self) -> None:
        is_gcs_metadata = self.path.startswith("/storage/") and "alt=media" not in self.path
        if is_gcs_metadata:
            body = json.dumps({"kind": "storage#object", "name": "m.onnx", "size": str(len(CONTENT))}).encode()
            self._send_headers(200, len(body), {"Content-Type": "application/json"})
        else:
            requested = self.headers["x-ms-range"] or self.headers["Range"] or f"bytes=0-{len(CONTENT)}"
            first, last = map(int, re.findall(r"\d+", requested))
            body = CONTENT[first : last + 1]
            self._send_headers(
                206, len(body), {"Content-Range": f"bytes {first}-{first + len(body) - 1}/{len(CONTENT)}"}
            )
        self.wfile.write(body)

    def _send_headers(self, status: int, length: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(length), "x-ms-blob-type": "BlockBlob", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def blob_store() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), BlobHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_model_is_fetched_from_s3(installation: Installation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with Store({"m.onnx": CONTENT}) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.url)
        assert fetch_model(installation, "s3://models/m.onnx") == CONTENT


def test_model_is_fetched_from_gcs(
    installation: Installation, blob_store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", blob_store)
    monkeypatch.setenv("FSSPEC_GS_TOKEN", "anon")  # gcsfs would otherwise request credentials from the metadata server
    assert fetch_model(installation, "gs://models/m.onnx") == CONTENT


def test_model_is_fetched_from_azure(
    installation: Installation, blob_store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = f"AccountName=test;AccountKey=dGVzdA==;BlobEndpoint={blob_store}/test"
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", settings)
    assert fetch_model(installation, "az://models/m.onnx") == CONTENT


def test_model_on_the_hub_is_pinned(installation: Installation) -> None:
    from huggingface_hub import model_info

    repository, file = "Xenova/all-MiniLM-L6-v2", "onnx/model_quantized.onnx"
    manifest = yaml.safe_load(installation.run("ensemblectl", "init", f"hf://{repository}/{file}"))

    (member,) = manifest["spec"]["members"]
    assert member["model"]["uri"] == f"hf://{repository}@{model_info(repository).sha}/{file}"
