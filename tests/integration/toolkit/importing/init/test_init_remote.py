"""`ensemblectl init` reads the same metadata from every source, or reports that it could not."""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from ensemble_runtime.data.storage import download
from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.describe.sibling_files import SiblingFiles, list_sibling_uris
from ensemblectl.importing.describe.sources import resolve_source
from support.language_models import write_repository
from support.sources import oci_manifest, run_init, scripted_server, sha256, write_classifier
from support.testbed.store import KEY, SECRET, Store

COMMIT = "c0ffee" * 6 + "c0de"
MODELS = ("a/onnx/model.onnx", "b/onnx/model.onnx")


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_CACHE_HOME", "DOCKER_CONFIG", "HF_HOME"):
        monkeypatch.setenv(name, str(tmp_path / ".home"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def files(tmp_path: Path) -> dict[str, bytes]:
    """Two repositories with opposite class orders, whose metadata is one folder above the model."""
    for name, classes in (("a", ["no", "yes"]), ("b", ["yes", "no"])):
        folder = write_repository(tmp_path / name, {"good": (0, 4), "bad": (4, 0)}, classes)
        (folder / "tokenizer_config.json").write_text('{"model_max_length": 8, "truncation_side": "left"}')
        (folder / "onnx").mkdir()
        (folder / "model.onnx").rename(folder / "onnx/model.onnx")
    return {str(path.relative_to(tmp_path)): path.read_bytes() for path in sorted(tmp_path.rglob("*.*"))}


def assert_metadata_was_read(*arguments: str) -> list[dict]:
    spec, stderr = run_init(*arguments, text=True)
    assert spec["outputs"][0]["classes"] == ["no", "yes"]
    assert spec["members"][1]["classes"] == ["yes", "no"]
    assert all(x["prepare"]["truncation"] == {"maxLength": 8, "side": "Left"} for x in spec["members"])
    assert "cannot read" not in stderr
    assert "skipped" not in stderr
    return spec["members"]


def test_web_server_with_a_token_in_the_query(files: dict[str, bytes]) -> None:
    def respond(path: str, _: str | None):
        name, _, query = path[1:].partition("?")
        if query != "token=a/b":
            return 403, {}, b""
        return (200, {}, files[name]) if name in files else (404, {}, b"")

    with scripted_server(respond) as server:
        assert_metadata_was_read(*(f"http://{server.host}/{name}?token=a/b" for name in MODELS))


def test_oci_artifact(files: dict[str, bytes]) -> None:
    blobs = {f"sha256:{sha256(content)}": content for content in files.values()}
    with scripted_server(lambda path, _: (200, {}, blobs.get(path.split("/")[-1], oci_manifest(files)))) as server:
        assert_metadata_was_read(f"oci://{server.host}/team/models:v1")


@pytest.mark.slow
def test_object_store(files: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    with Store(files) as store:
        settings = {"ENDPOINT_URL": store.url, "ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET}
        for name, value in (settings | {"EC2_METADATA_DISABLED": "true"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        assert_metadata_was_read(*(f"s3://models/{name}" for name in MODELS))


@contextlib.contextmanager
def serve_hub(files: dict[str, bytes], downloads: list[str]) -> Iterator[str]:
    """Serve the top folders as repositories of the owner `team`, and yield the endpoint."""

    def respond(path: str) -> object:
        download = re.fullmatch(r"/team/(\w+)/resolve/(\w+)/(.+)", path)
        if download:
            downloads.append(path)
            return files.get(f"{download[1]}/{download[3]}")
        tree = re.fullmatch(r"/api/models/team/(\w+)/tree/\w+(.*)", path)
        if tree is None:
            return {"id": "team/a", "sha": COMMIT}
        entries = [
            {"type": "file", "path": name.partition("/")[2], "size": len(content), "oid": COMMIT}
            for name, content in files.items()
            if name.rpartition("/")[0] == tree[1] + tree[2]
        ]
        return entries if tree[2] else [*entries, {"type": "directory", "path": "onnx", "oid": COMMIT}]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            reply = respond(unquote(urlsplit(self.path).path))
            body = reply if isinstance(reply, bytes) else json.dumps(reply).encode()
            self.send_response(404 if reply is None else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_hub_files_are_pinned_and_downloaded_once(files: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    files["a/tokenizer.json"] += b" " * 12 * 2**20  # more than two blocks of the Hub's file system
    downloads: list[str] = []
    with serve_hub(files, downloads) as endpoint:
        monkeypatch.setenv("HF_ENDPOINT", endpoint)
        members = assert_metadata_was_read("hf://team/a/onnx/model.onnx", "hf://team/b@main/onnx/model.onnx")
    assert members[0]["name"] == "a"
    assert [x["model"]["uri"] for x in members] == [f"hf://team/{x}@{COMMIT}/onnx/model.onnx" for x in "ab"]
    assert members[0]["prepare"]["uri"] == f"hf://team/a@{COMMIT}/tokenizer.json"
    assert downloads.count(f"/team/a/resolve/{COMMIT}/tokenizer.json") == 1


def test_forbidden_metadata_is_a_guess_until_the_task_is_given(tmp_path: Path) -> None:
    """A presigned URL is valid for one file only."""
    model = write_classifier(tmp_path / "model.onnx").read_bytes()
    with scripted_server(lambda path, _: (200, {}, model) if ".onnx" in path else (403, {}, b"")) as server:
        uri = f"http://{server.host}/model.onnx?signature=hidden"
        with pytest.raises(EnsembleError, match=r"cannot read config\.json.*403"):
            run_init(uri, strict=True)
        _, stderr = run_init(uri, strict=True, tasks={"": "multiclass"})
    assert "cannot read config.json" in stderr
    assert "hidden" not in stderr


def test_failing_server_is_tried_for_one_file_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "BACKOFF_SECONDS", ())
    with scripted_server(lambda *_: (500, {}, b"")) as server:
        siblings = SiblingFiles(f"http://{server.host}/a/b/model.onnx", tmp_path)
        assert siblings.read_json("config.json") == siblings.read_json("other.json") == {}
    assert list(siblings.unread) == ["config.json", "other.json"]
    assert len(server.authorizations) == 1


@pytest.mark.parametrize(
    ("model", "folders"),
    [
        ("https://host/model.onnx", ["https://host"]),
        ("s3://bucket/a/model.onnx", ["s3://bucket/a", "s3://bucket"]),
        ("hf://owner/name/model.onnx", ["hf://owner/name"]),
        ("hf://datasets/owner/name@1/model.onnx", ["hf://datasets/owner/name@1"]),
        ("oci://host:5000/team/kit:v1/a/model.onnx", ["oci://host:5000/team/kit:v1/a", "oci://host:5000/team/kit:v1"]),
        ("oci://host/team/kit@sha256:00", []),
    ],
)
def test_search_stays_within_bucket_or_repository(model: str, folders: list[str]) -> None:
    assert list_sibling_uris(model, "config.json") == [f"{folder}/config.json" for folder in folders]


def test_mlflow_uris_of_every_form(monkeypatch: pytest.MonkeyPatch) -> None:
    """`test_real_servers.py` checks these responses against MLflow."""

    def describe(model_id: str, name: str, created: int) -> dict:
        location = f"mlflow-artifacts:/{model_id}"
        info = {"model_id": model_id, "name": name, "artifact_uri": location, "creation_timestamp_ms": created}
        return {"model": {"info": info}}

    outputs = {"model_outputs": [{"model_id": f"m-{index}"} for index in (1, 2, 3)]}
    replies = {
        "logged-models/m-1": describe("m-1", "net", 1),
        "logged-models/m-2": describe("m-2", "net", 2),
        "logged-models/m-3": describe("m-3", "other", 3),
        "runs/get": {"run": {"info": {"artifact_uri": "mlflow-artifacts:/run"}, "outputs": outputs}},
        "registered-models/get-latest-versions": {"model_versions": [{"version": "9"}, {"version": "10"}]},
        "model-versions/get-download-uri": {"artifact_uri": "mlflow-artifacts:/version"},
    }

    def respond(path: str, _: str | None):
        if path.endswith("/MLmodel"):
            return 200, {}, b"flavors: {onnx: {data: model.onnx}}"
        return 200, {}, json.dumps(replies[urlsplit(path).path.removeprefix("/api/2.0/mlflow/")]).encode()

    expected = {
        "models:/m-1": ("net", "m-1"),
        "runs:/abc/net": ("net", "m-2"),
        "runs:/abc/old/model": ("old-model", "run/old/model"),
        "models:/main.fraud model/latest": ("main-fraud model-v10", "version"),
    }
    with scripted_server(respond) as server:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://{server.host}")
        for uri, (name, folder) in expected.items():
            (model,) = resolve_source(uri)
            assert model.name == name
            assert model.file.endswith(f"/artifacts/{folder}/model.onnx")
