"""`ensemblectl init` on Triton model repositories, MLflow folders and MLflow's registry."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import yaml

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemblectl.importing.describe.sources import resolve_source
from support.sources import basic, run_init, scripted_server, sha256, write_classifier

CONFIG = """
# A comment with a { brace.
name: "wide"  platform: 'onnxruntime_onnx'
max_batch_size: 8
input [ { name: "x", data_type: TYPE_FP32, format: FORMAT_NONE, dims: [ 4 ] } ]
output { name: "y" data_type: TYPE_FP32 dims: 3 label_filename: "labels.txt" }
instance_group [ { count: 2 kind: KIND_GPU gpus: [ 0, 1 ] }, { kind: KIND_CPU } ]
dynamic_batching { preferred_batch_size: [ 4, 8 ] max_queue_delay_microseconds: 100 }
optimization { execution_accelerators { gpu_execution_accelerator : [ {
  name : "tensorrt" parameters { key: "precision_mode" value: "FP16" } } ] } }
model_warmup []
parameters: { key: "intra_op_thread_count" value: { string_value: "1" } }
version_policy: { latest: { num_versions: 2 } }
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in ("URI", "TOKEN", "USERNAME", "PASSWORD"):
        monkeypatch.delenv(f"MLFLOW_TRACKING_{name}", raising=False)


def write(name: str, text: str = "") -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def mlmodel(flavor: str = "onnx", **entry: str) -> str:
    columns = json.dumps([{"type": "float", "name": name} for name in "abcd"])
    flavors = {"python_function": {}, flavor: entry or {"data": "model.onnx"}}
    return yaml.safe_dump({"flavors": flavors, "signature": {"inputs": columns}})


def test_triton_repository_gives_one_member_per_model() -> None:
    for name in ("wide/2/model.onnx", "wide/10/model.onnx", "wide/011/model.onnx", "bare/1/model.onnx/model.onnx"):
        write_classifier(Path("repo", name))
    write("repo/wide/config.pbtxt", CONFIG)
    write("repo/wide/labels.txt", "cat\ndog\nfox\n")
    for version in (1, 2):
        write_classifier(Path(f"repo/pinned/{version}/own.bin"))
    write("repo/pinned/config.pbtxt", 'default_model_filename: "own.bin" version_policy { specific { versions: 1 } }')
    spec, stderr = run_init("repo")
    assert {member["name"]: member["model"]["uri"] for member in spec["members"]} == {
        "bare": "file://./repo/bare/1/model.onnx/model.onnx",
        "pinned": "file://./repo/pinned/1/own.bin",
        "wide": "file://./repo/wide/10/model.onnx",
    }
    assert spec["outputs"][0]["classes"] == ["cat", "dog", "fox"]
    assert "repo/wide/2" in stderr and "intra_op_thread_count" in stderr


@pytest.mark.extended
def test_triton_configuration_gives_shapes_of_scripted_model() -> None:
    write("net/config.pbtxt", 'input { name: "INPUT__0" data_type: TYPE_FP32 dims: [ -1, 5 ] }')
    Path("net/1").mkdir()
    with suppress_warnings():
        torch.jit.script(torch.nn.Linear(5, 1)).save("net/1/model.pt")
    spec, _ = run_init("net/config.pbtxt")
    assert spec["inputs"][0]["shape"] == [5] and spec["members"][0]["name"] == "net"


def test_triton_inputs_are_ordered_by_index_and_reshaped() -> None:
    write("net/1/model.pt")
    write(
        "net/config.pbtxt",
        'max_batch_size: 4 input [{name: "b__1" data_type: TYPE_STRING dims: 1 reshape {shape: []}}, '
        '{name: "a__0" data_type: TYPE_INT64 dims: [-1]}]',
    )
    (model,) = resolve_source("net")
    assert [(x.name, x.datatype, x.shape) for x in model.inputs] == [
        ("a__0", "INT64", (-1, -1)),
        ("b__1", "BYTES", (-1,)),
    ]


def test_models_that_are_left_out_are_guesses() -> None:
    write_classifier(Path("repo/net/1/model.onnx"))
    write("repo/fast/1/model.plan")
    write("repo/clean/1/model.py")
    write("repo/all/config.pbtxt", 'platform: "ensemble" ensemble_scheduling { step [ { model_name: "clean" } ] }')
    write("repo/wrapped/MLmodel", "flavors: {python_function: {}}")
    with pytest.raises(EnsembleError) as raised:
        run_init("repo", strict=True)
    for expected in ("model.plan", "format: Python", "pipeline (clean)", "flavors are python_function"):
        assert expected in str(raised.value)
    with pytest.raises(EnsembleError, match=r"model\.plan"):
        write("repo/fast/config.pbtxt")
        run_init("repo/net", "repo/fast")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("config.pbtxt", CONFIG[:150], r"config\.pbtxt: invalid Triton"),
        ("config.pbtxt", "max_batch_size: many", r"config\.pbtxt: invalid Triton.*1:17"),
        ("config.pbtxt", CONFIG, r"labels\.txt: No such file"),
        ("MLmodel", "flavors: [", "not a valid MLmodel"),
        ("MLmodel", "flavors: {onnx: {}}", "not a valid MLmodel"),
        ("MLmodel", mlmodel(data="../other.onnx"), "outside its folder"),
    ],
    ids=["truncated", "type", "labels", "yaml", "entry", "outside"],
)
def test_invalid_description_fails_with_one_line(name: str, text: str, message: str) -> None:
    write("model/1/model.onnx")
    write(f"model/{name}", text)
    with pytest.raises(EnsembleError, match=message) as raised:
        resolve_source("model")
    assert "\n" not in str(raised.value)


def test_remote_model_with_external_weights_is_inspected() -> None:
    write_classifier(Path("net.onnx"), save_as_external_data=True, location="net.onnx.data", size_threshold=0)

    def respond(path: str, _authorization: str | None):
        file = Path(path[1:])
        if not file.is_file():
            return 404, {}, b""
        return 200, {}, file.read_bytes()

    with scripted_server(respond) as server:
        spec, _ = run_init(f"http://{server.host}/net.onnx")
    assert spec["members"][0]["model"]["sha256"] == sha256(
        Path("net.onnx").read_bytes() + Path("net.onnx.data").read_bytes()
    )


def test_mlflow_folders_give_members_with_named_columns() -> None:
    for name in ("first", "second"):
        write_classifier(Path(f"runs/{name}/model.onnx"))
        write(f"runs/{name}/MLmodel", mlmodel())
        write(f"runs/{name}/requirements.txt")
    spec, stderr = run_init("runs", strict=True)
    assert [member["name"] for member in spec["members"]] == ["first", "second"]
    assert spec["inputs"][0]["columns"] == list("abcd") and "skipped" not in stderr


@pytest.mark.parametrize(
    ("variables", "header"),
    [({"TOKEN": "hidden"}, "Bearer hidden"), ({"USERNAME": "u", "PASSWORD": "hidden"}, basic("u:hidden"))],
)
def test_mlflow_credentials_go_only_to_tracking_server(variables, header, monkeypatch, tmp_path) -> None:
    content = write_classifier(tmp_path / "model.onnx").read_bytes()
    replies = {
        "/mlflow/registered-models/alias?name=fraud&alias=champion": b'{"model_version": {"version": "3"}}',
        "/mlflow/model-versions/get-download-uri?name=fraud&version=3": b'{"artifact_uri": "mlflow-artifacts:/1/m"}',
        "/mlflow-artifacts/artifacts/1/m/MLmodel": mlmodel().encode(),
        "/mlflow-artifacts/artifacts/1/m/model.onnx": content,
    }

    def respond(path: str, given: str | None):
        body = replies.get(path.removeprefix("/api/2.0"))
        return (401, {}, b"") if given != header else (404, {}, b"") if body is None else (200, {}, body)

    with scripted_server(respond) as server, scripted_server(lambda *_: (200, {}, content)) as other:
        with pytest.raises(EnsembleError, match="set MLFLOW_TRACKING_URI"):
            resolve_source("models:/fraud@champion")
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://{server.host}/")
        with pytest.raises(EnsembleError, match=r"401.*set MLFLOW_TRACKING_TOKEN"):
            resolve_source("models:/fraud@champion")
        for name, value in variables.items():
            monkeypatch.setenv(f"MLFLOW_TRACKING_{name}", value)
        with pytest.raises(EnsembleError, match=r"404.*alias or version"):
            resolve_source("models:/fraud@challenger")
        (model,) = resolve_source("models:/fraud@champion")
        assert "hidden" not in model.model_dump_json() and model.name == "fraud-v3"
        for uri in (model.file, model.file.replace(server.host, other.host)):
            (fetched := fetch(ModelSource(uri=uri, format="ONNX"), tmp_path / "cache")).release()
            assert fetched.sha256 == sha256(content)
        assert other.authorizations == [None]
