"""Model sources against real servers on loopback: an OCI registry, an MLflow tracking server and Azurite.

The registry is Debian's `docker-registry`. MLflow and Azurite are installed once into the cache, with pip and npm.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import shutil
import socket
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
import psutil
import pytest
import urllib3

from ensemble_runtime.config import Member, ModelSource, TensorSpec
from ensemble_runtime.data.storage.cache import fetch, fetch_member
from ensemble_runtime.errors import DigestMismatchError, EnsembleError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.cluster.push.destination import upload_bundles
from ensemblectl.cluster.push.files import Bundle, LocalFile
from support.sources import (
    MANIFEST_TYPE,
    basic,
    docker_config,
    oci_manifest,
    run_init,
    scripted_server,
    sha256,
    write_classifier,
)
from support.stores import PASSWORD, RunningStore, run_azurite, run_registry
from support.testbed.certificates import certificate
from support.testbed.processes import Program, free_ports
from support.third_party import provide_mlflow

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PAIR = "reader:hidden-value"
ROWS = np.random.default_rng(0).random((20, 4), "f4")


@pytest.fixture(autouse=True)
def isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the user's caches and credentials out of the test."""
    for name in [name for name in os.environ if name.startswith(("AZURE_", "MLFLOW_", "DOCKER_", "OCI_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def running(command: Sequence[object], host: str, port: int, **environment: str) -> Iterator[None]:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    program = Program(str(command[0]), list(map(str, command)), Path("server.log"), os.environ | environment)
    program.start()
    try:
        deadline = time.monotonic() + 300
        while not is_listening():
            assert program.running() and time.monotonic() < deadline, program.tail()
            time.sleep(0.1)
        yield
    finally:
        children = psutil.Process(program.pid).children(recursive=True) if program.running() else []
        program.kill()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()


def predict(spec: Mapping, index: int = 0) -> np.ndarray:
    """Download a member of a generated manifest into an empty cache, and run it."""
    member = Member.model_validate({k: v for k, v in spec["members"][index].items() if k != "deviceKinds"})
    inputs, outputs = (tuple(map(TensorSpec.model_validate, spec[field])) for field in ("inputs", "outputs"))
    shutil.rmtree("serving-cache", ignore_errors=True)
    (fetched := fetch_member(member, Path("serving-cache").absolute())).release()
    return load_member(member, fetched.path, inputs, outputs, default_cpu_device()).predict([ROWS])[0]


def classify(seed: int) -> np.ndarray:
    scores = np.exp(ROWS @ np.random.default_rng(seed).random((4, 3), "f4"))
    return scores / scores.sum(axis=1, keepdims=True)


def push(url: str, files: Mapping[str, bytes], http: urllib3.PoolManager) -> str:
    """Push an artifact as `team/models:v1`, and return its digest."""
    for content in (b"{}", *files.values()):
        started = http.request("POST", f"{url}/v2/team/models/blobs/uploads/")
        assert started.status == 202, started.data
        target = f"{started.headers['Location']}&digest=sha256:{sha256(content)}"
        assert http.request("PUT", target, body=content).status == 201
    headers = {**http.headers, "Content-Type": MANIFEST_TYPE}
    stored = http.request("PUT", f"{url}/v2/team/models/manifests/v1", body=oci_manifest(files), headers=headers)
    assert stored.status == 201, stored.data
    return stored.headers["Docker-Content-Digest"]


def assert_push_round_trips(store: RunningStore) -> None:
    content = write_classifier(Path("pushed.onnx"), 7).read_bytes()
    bundle = Bundle(sha256(content), (LocalFile(Path("pushed.onnx"), "pushed.onnx", len(content), sha256(content)),))
    uri = upload_bundles([bundle], store.uri)[bundle]
    fetch(ModelSource(uri=uri, format="ONNX", sha256=bundle.sha256), Path("pod")).release()


def test_registry_with_tls_and_basic_authentication(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_classifier(Path("files/small.onnx"), 1)
    write_classifier(
        Path("files/large.onnx"), 2, save_as_external_data=True, location="large.onnx.data", size_threshold=0
    )
    files = {path.name: path.read_bytes() for path in sorted(Path("files").iterdir())} | {"README.md": b"text"}
    cert, key = map(str, certificate(tmp_path / "tls", "registry", "IP:127.0.0.2"))
    with run_registry(tmp_path, "127.0.0.2", tls={"certificate": cert, "key": key}) as store:
        host = store.host
        http = urllib3.PoolManager(headers={"Authorization": basic(PAIR)}, ca_certs=cert)
        digest, uri = push(f"https://{host}", files, http), f"oci://{host}/team/models:v1"
        with pytest.raises(EnsembleError, match="certificate"):
            run_init(uri)
        with pytest.raises(EnsembleError, match="SSL_CERT_FILE"):
            assert_push_round_trips(store)
        monkeypatch.setenv("SSL_CERT_FILE", cert)
        monkeypatch.setenv("DOCKER_AUTH_CONFIG", docker_config({host: "reader:hidden-but-wrong"}))
        with pytest.raises(EnsembleError, match="401") as raised:
            run_init(uri)
        monkeypatch.setenv("DOCKER_AUTH_CONFIG", docker_config({host: PAIR}))
        assert_push_round_trips(store)
        spec, stderr = run_init(uri)
        assert "hidden" not in f"{raised.value}{stderr}{spec}" and "README.md" in stderr
        assert [(member["name"], member["model"]["uri"]) for member in spec["members"]] == [
            (name, f"oci://{host}/team/models@{digest}/{name}.onnx") for name in ("large", "small")
        ]

        push(f"https://{host}", {"other.onnx": b"the tag has moved"}, http)
        for index, seed in enumerate((2, 1)):
            np.testing.assert_allclose(predict(spec, index), classify(seed), rtol=1e-5)

        (blob,) = Path("registry").glob(f"**/{sha256(files['small.onnx'])}/data")
        blob.write_bytes(files["small.onnx"][::-1])
        with pytest.raises(DigestMismatchError, match="layer"):
            predict(spec, 1)


def test_registry_with_token_authentication(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import jwt

    cert, key = certificate(tmp_path / "signing", "tokens")
    chain = [base64.b64encode(ssl.PEM_cert_to_DER_cert(cert.read_text())).decode()]

    def sign(service: str, scope: str) -> str:
        kind, name, actions = scope.split(":")
        access = [{"type": kind, "name": name, "actions": actions.split(",")}]
        claims = {"iss": "tokens", "aud": service, "exp": int(time.time()) + 600, "access": access}
        return jwt.encode(claims, key.read_text(), "ES256", headers={"x5c": chain})

    def issue(path: str, given: str | None):
        query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(path).query))
        return (200, {}, json.dumps({"token": sign(**query)}).encode()) if given == basic(PAIR) else (401, {}, b"")

    with scripted_server(issue) as tokens:
        settings = {"realm": f"http://{tokens.host}/token", "service": "models", "issuer": "tokens"}
        with run_registry(tmp_path, auth={"token": settings | {"rootcertbundle": str(cert)}}) as store:
            host = store.host
            writer = {"Authorization": f"Bearer {sign('models', 'repository:team/models:pull,push')}"}
            files = {"model.onnx": write_classifier(Path("model.onnx")).read_bytes()}
            push(f"http://{host}", files, urllib3.PoolManager(headers=writer))
            with pytest.raises(EnsembleError, match="docker login"):
                assert_push_round_trips(store)
            Path("config.json").write_text(docker_config({host: PAIR, tokens.host: PAIR}))
            assert_push_round_trips(store)
            spec, _ = run_init(f"oci://{host}/team/models:v1")
            np.testing.assert_allclose(predict(spec), classify(0), rtol=1e-5)


REGISTER = """
import mlflow, onnx
for version in (1, 2):
    with mlflow.start_run() as run:
        model = onnx.load(f"{version}.onnx")
        logged = mlflow.onnx.log_model(model, name="net", registered_model_name="fraud net", pip_requirements=[])
mlflow.MlflowClient().set_registered_model_alias("fraud net", "champion", 1)
open("uris.txt", "w").write(f"{logged.model_uri} runs:/{run.info.run_id}/net")
"""


def test_mlflow_alias_is_pinned_to_its_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = provide_mlflow()
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    offline = {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_MODEL_CATALOG_URI": "", "ORT_DISABLE_TELEMETRY": "1"}
    for name, value in (offline | {"MLFLOW_TRACKING_URI": url}).items():
        monkeypatch.setenv(name, value)
    options = ["--port", port, "--workers", 1, "--backend-store-uri", f"sqlite:///{tmp_path}/mlflow.db"]
    command = [python, "-m", "mlflow", "server", "--host", "127.0.0.1", *options]
    with running(command, "127.0.0.1", port, MLFLOW_SERVER_ENABLE_JOB_EXECUTION="false"):
        for version in (1, 2):
            write_classifier(Path(f"{version}.onnx"), version)
        subprocess.run([python, "-c", REGISTER], check=True)
        spec, stderr = run_init("models:/fraud net@champion", "models:/fraud net/2")
        assert [member["name"] for member in spec["members"]] == ["fraud-net-v1", "fraud-net-v2"]
        assert "champion is version 1" in stderr

        for uri in ("models:/fraud net/latest", *Path("uris.txt").read_text().split()):
            other, stderr = run_init(uri)
            assert other["members"][0]["model"] == spec["members"][1]["model"]
            assert "cannot read" not in stderr

        alias = {"name": "fraud net", "alias": "champion", "version": "2"}
        assert urllib3.request("POST", f"{url}/api/2.0/mlflow/registered-models/alias", json=alias).status == 200
        for index in (0, 1):
            np.testing.assert_allclose(predict(spec, index), classify(index + 1), rtol=1e-5)
        assert run_init("models:/fraud net@champion")[0]["members"] == spec["members"][1:]
        with pytest.raises(EnsembleError, match="alias or version"):
            run_init("models:/fraud net@absent")


def test_azure_blob_storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from azure.storage.blob import BlobServiceClient

    key, wrong = (base64.b64encode(text.encode()).decode() for text in (PASSWORD, "the wrong key"))
    with run_azurite(tmp_path) as store:
        # With a connection string, adlfs contacts only its endpoint and searches for no other credentials.
        settings = store.environment["AZURE_STORAGE_CONNECTION_STRING"]
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", settings)
        with BlobServiceClient.from_connection_string(settings) as client:
            client.get_container_client("models").upload_blob(
                "nets/a.onnx", write_classifier(Path("a.onnx")).read_bytes()
            )
        spec, _ = run_init("az://models/nets/a.onnx")
        np.testing.assert_allclose(predict(spec), classify(0), rtol=1e-5)
        assert run_init("az://models/nets")[0] == spec
        for uri, connection, message in (
            ("az://models/nets/absent.onnx", settings, "No such file"),
            ("az://models/nets/a.onnx", settings.replace(key, wrong), "check the credentials"),
            ("az://models/nets/a.onnx", wrong, "AZURE_STORAGE_CONNECTION_STRING"),
        ):
            monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection)
            with pytest.raises(EnsembleError, match=message) as raised:
                run_init(uri)
            assert wrong not in str(raised.value) and "\n" not in str(raised.value)
