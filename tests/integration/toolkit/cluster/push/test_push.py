"""`ensemblectl push` against real stores. What it prints is downloaded as a pod would download it."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest
import yaml
from typer.testing import CliRunner, Result

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.model_volumes import list_sources
from ensemble_runtime.commands.handlers import fetch_members
from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import DigestMismatchError, EnsembleError, ModelUnavailableError
from ensemble_runtime.util.filesystems import StorageError
from ensemblectl.cli.main import app
from ensemblectl.cluster.push.destination import _open_store
from ensemblectl.cluster.push.files import Bundle, LocalFile
from ensemblectl.importing.describe.sources import resolve_source
from ensemblectl.running.local import models
from support import stores
from support.main_job import restore_sigint, run
from support.sources import docker_config, run_init, sha256, write_classifier
from support.stores import RunningStore
from support.testbed.processes import free_ports
from support.third_party import provide_gcs

pytestmark = pytest.mark.extended

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
BUCKETS = ["s3", pytest.param("azurite", marks=pytest.mark.slow)]
STORES = [*BUCKETS, "registry"]
HEADER = """
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: all, labels: {team: a}}
spec:
  inputs: [{name: x, datatype: FP32, shape: [4]}]
  outputs: [{name: y, datatype: FP32, shape: [3]}]
"""
ONE_FILE = HEADER + "  members: [{name: a, model: {uri: file://./a.onnx, format: ONNX}}]"
EVERY_KIND = f"""{HEADER}
  members:
    - {{name: a, model: &shared {{uri: file://./a.onnx, format: ONNX}}}}
    - {{name: alias, model: {{<<: *shared}}, prepare: null}}
    - name: text
      model: {{uri: file://./text.onnx, format: ONNX, sha256: {sha256(b"text.onnx")}}}
      prepare: {{uri: file://./tokenizer.json, format: Tokenizer, sha256: {sha256(b"tokenizer.json")}}}
    - {{name: large, model: {{uri: file://./nets/large%20%5B1%5D.onnx, format: ONNX}}}}
    - name: pickle
      model: {{uri: file://./p.pkl, format: SKLearn, allowPickle: true, modules: [lib/__init__.py, lib/steps.py]}}
    - {{name: code, model: {{uri: file://./code.zip, format: Python, allowCode: true, className: Model}}}}
  combination: {{rule: Stacking, model: {{uri: file://./stacker.onnx, format: ONNX}}}}
  transforms:
    - {{type: Python, allowCode: true, options: {{className: Split}}, files: {{code: {{uri: file://./split.py}}}}}}
  verification: {{uri: file://./samples.npz, sha256: {sha256(b"samples.npz")}}}
  serving: {{tls: null, predictionLog: null, apiKeys: {{file: keys.txt, secretName: keys}}}}
"""
PLAIN_FILES = (
    "a.onnx",
    "text.onnx",
    "tokenizer.json",
    "p.pkl",
    "lib/steps.py",
    "code.zip",
    "stacker.onnx",
    "split.py",
    "samples.npz",
)


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningStore]:
    with stores.run_s3(tmp_path_factory.mktemp("s3")) as store:
        yield store


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningStore]:
    with stores.run_registry(tmp_path_factory.mktemp("registry")) as store:
        yield store


@pytest.fixture(scope="module")
def azurite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningStore]:
    with stores.run_azurite(tmp_path_factory.mktemp("azurite")) as store:
        yield store


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a manifest with every kind of file, and keep the user's caches and credentials out of the test."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "DOCKER_", "OCI_"))]:
        monkeypatch.delenv(name)
    for name in ("DOCKER_CONFIG", "REGISTRY_AUTH_FILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.chdir(tmp_path)
    Path("lib").mkdir()
    Path("lib/__init__.py").touch()
    for name in PLAIN_FILES:
        Path(name).write_text(name)
    write_classifier(Path("nets/large [1].onnx"), save_as_external_data=True, location="./w 1.bin", size_threshold=0)
    Path("ensemble.yaml").write_text(EVERY_KIND)


@pytest.fixture
def destination(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """An empty folder of a store, with its credentials in the environment."""
    store: RunningStore = request.getfixturevalue(getattr(request, "param", "s3"))
    for name, value in (store.environment | {"XDG_CACHE_HOME": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)
    forget_clients()
    yield f"{store.uri}/{sha256(request.node.name.encode())[:8]}"
    forget_clients()


def forget_clients() -> None:
    """fsspec reuses a client, with the endpoint and the credentials of the environment at its creation."""
    for scheme in ("s3", "az"):
        fsspec.get_filesystem_class(scheme).clear_instance_cache()


def push(destination: str, *options: str) -> Result:
    """Run the command in this process, with the runtime's hashing too."""

    def fetch_here(_command: object, request: object) -> object:
        return fetch_members(request, Path("unused"), None, False, None, lambda _: None)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(models, "run_runtime_command", fetch_here)
        return CliRunner().invoke(app, ["push", "ensemble.yaml", destination, *options])


def download_all(printed: str) -> list[ModelSource]:
    """Download the files of a manifest, bypassing the cache, and compare their digests."""
    sources = list_sources(load_manifest(printed, folder="/absent").ensemble.spec)
    for source in sources:
        fetched = fetch(source.model_copy(update={"sha256": None}), Path("pod"))
        fetched.release()
        assert fetched.sha256 == source.sha256
    return sources


def assert_fails(result: Result, kind: type[EnsembleError], text: str) -> None:
    assert isinstance(result.exception, kind), result.exception
    message = str(result.exception)
    assert text in message and "\n" not in message and "hidden" not in message
    assert result.stdout == ""


@pytest.mark.parametrize("destination", STORES, indirect=True)
def test_every_kind_of_file_is_stored_once_and_never_overwritten(destination: str) -> None:
    first = push(destination, "--secret", "reader")
    assert first.exit_code == 0, first.exception
    assert "uploaded 12 of 12 files" in first.stderr and "your data" in first.stderr
    assert "file://" not in first.stdout and "keys.txt" not in first.stdout
    assert yaml.safe_load(first.stdout)["metadata"] == {"name": "all", "labels": {"team": "a"}}
    assert Path("ensemble.yaml").read_text() == EVERY_KIND

    again = push(f"{destination}/", "--secret", "reader")
    assert again.stdout == first.stdout and "uploaded 0 of 12 files" in again.stderr

    Path("stacker.onnx").write_text("retrained")
    Path("samples.npz").write_text("rewritten")
    Path("ensemble.yaml").write_text(EVERY_KIND.replace(sha256(b"samples.npz"), sha256(b"rewritten")))
    retrained = push(destination, "--secret", "reader")
    assert "uploaded 2 of 12 files" in retrained.stderr

    old, new = download_all(first.stdout), download_all(retrained.stdout)
    assert {source.secret_name for source in (*old, *new)} == {"reader"}
    assert {Path(source.uri).name for source in new if source not in old} == {"stacker.onnx", "samples.npz"}


def test_dry_run_and_bad_files_upload_nothing(destination: str, s3: RunningStore) -> None:
    lines = push(destination, "--dry-run").stdout.splitlines()
    assert all(any(name in line for line in lines) for name in (*PLAIN_FILES, "w 1.bin", "lib/__init__.py"))
    (marked,) = (line for line in lines if "your data" in line)
    assert "samples.npz" in marked

    assert push(destination, "--secret", "Not A Name").exit_code == 2
    Path("samples.npz").write_text("changed")
    assert_fails(push(destination), DigestMismatchError, "spec.verification.sha256")
    Path("nets/w 1.bin").unlink()
    assert_fails(push(destination), ModelUnavailableError, "w 1.bin")
    assert stores.connect_s3(s3).find(destination) == []


def test_damaged_object_is_reported_and_kept(destination: str, s3: RunningStore) -> None:
    uri = f"{destination}/{sha256(b'split.py')}/split.py"
    stores.connect_s3(s3).pipe_file(uri, b"spl")
    assert_fails(push(destination), DigestMismatchError, uri)
    assert stores.connect_s3(s3).cat_file(uri) == b"spl"


@pytest.mark.parametrize("destination", STORES, indirect=True)
def test_failed_upload_leaves_no_file_and_can_be_repeated(destination: str) -> None:
    content = bytes(35 * 2**20)  # more than one part
    file = LocalFile(Path("a.onnx"), "a.onnx", len(content), sha256(content))
    bundle = Bundle(file.sha256, (file,))
    store = _open_store(destination)

    def interrupt(_: LocalFile, sent: int) -> None:
        if sent > 33 * 2**20:
            raise KeyboardInterrupt

    file.path.write_bytes(content[:-1] + b"x")
    with pytest.raises(DigestMismatchError, match="changed during"):
        store.store(bundle, lambda *_: None)
    file.path.write_bytes(content)
    with pytest.raises(KeyboardInterrupt):
        store.store(bundle, interrupt)
    gc.collect()

    progress: list[int] = []
    uri = store.store(bundle, lambda _, sent: progress.append(sent))
    assert progress, "the file was missing, so it was uploaded"
    fetch(ModelSource(uri=uri, format="ONNX", sha256=file.sha256), Path("pod")).release()


def test_wrong_bucket_or_key_is_one_line(destination: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_fails(push("s3://absent/x"), StorageError, "s3://absent/x")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hidden-but-wrong")
    forget_clients()
    assert_fails(push(destination), StorageError, "permissions to list")


def test_logins_of_docker_and_podman_are_used(registry: RunningStore, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("ensemble.yaml").write_text(ONE_FILE)
    destination = f"{registry.uri}/logins"
    assert_fails(push(destination), StorageError, f"docker login {registry.host}")
    assert_fails(push(f"oci://127.0.0.1:{free_ports(1)[0]}/a"), StorageError, "refused")

    podman = Path(os.environ["REGISTRY_AUTH_FILE"])
    podman.write_text(docker_config({registry.host: "reader:hidden-but-wrong"}))
    assert_fails(push(destination), StorageError, "401")
    podman.write_text(registry.environment["DOCKER_AUTH_CONFIG"])
    assert push(destination).exit_code == 0
    podman.unlink()

    docker = Path(os.environ["DOCKER_CONFIG"])
    docker.mkdir()
    (docker / "config.json").write_text('{"credsStore": "test"}')
    helper = docker / "docker-credential-test"
    helper.write_text(f"""#!/bin/sh\necho '{{"Username": "{stores.USER}", "Secret": "{stores.PASSWORD}"}}'""")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(docker), prepend=os.pathsep)
    assert push(destination).exit_code == 0


PEAK_MEMORY = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024)
"""


@pytest.mark.slow
@pytest.mark.parametrize("destination", ["s3", "registry"], indirect=True)
def test_large_file_survives_signals_and_needs_no_more_memory(destination: str) -> None:
    Path("ensemble.yaml").write_text(ONE_FILE)
    command = [ENSEMBLECTL, "push", "ensemble.yaml", destination]
    os.truncate("a.onnx", 2**28)
    small_mib = int(run(sys.executable, "-c", PEAK_MEMORY, *command).stdout)

    os.truncate("a.onnx", 2**30)
    for number, code in ((signal.SIGINT, 130), (signal.SIGKILL, -signal.SIGKILL)):
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, preexec_fn=restore_sigint
        ) as process:
            assert any(line.startswith("uploading") for line in process.stderr)
            process.send_signal(number)
            stdout, stderr = process.communicate()
        assert (process.returncode, stdout, stderr.strip()) == (code, "", "")

    large = run(sys.executable, "-c", PEAK_MEMORY, *command)
    print(f"peak memory: {small_mib} MiB for 256 MiB, and {int(large.stdout)} MiB for 1 GiB")
    assert "uploaded 1 of 1" in large.stderr and int(large.stdout) < small_mib + 128


@pytest.mark.parametrize("destination", BUCKETS, indirect=True)
def test_models_of_a_folder_or_glob_are_found(destination: str) -> None:
    folds = ["fold2.txt", "fold10.txt"]
    files = dict.fromkeys([*folds, ".old/fold2.txt"], b"tree\nversion=v4\n")
    files |= dict.fromkeys(["notes.txt", "net/a.onnx", "net/a.onnx.data", "net/config.json", "docs/b[1].md"], b"x")
    files |= {"_SUCCESS": b"", "run/MLmodel": b"flavors: {onnx: {data: m.onnx}}", "run/m.onnx": b"x", "run/x.pkl": b"x"}
    filesystem, _ = fsspec.url_to_fs(destination)
    for name, content in files.items():
        filesystem.pipe_file(f"{destination}/{name}", content)
    filesystem.pipe_file(f"{destination}-other/c.onnx", b"x")

    def find(suffix: str) -> list[str]:
        uris = [model.file for model in resolve_source(destination + suffix) if model.file]
        return [uri.removeprefix(f"{destination}/") for uri in uris]

    assert find("") == find("/") == [*folds, "net/a.onnx", "run/m.onnx"]
    assert find("/fold*") == find("/fold[12]*.txt") == folds
    assert find("/fold?.txt") == ["fold2.txt"]
    assert find("/**/a.onnx") == find("/ne*") == find("/n*/") == find("/net/a.onnx") == ["net/a.onnx"]
    assert find("/docs/b[1].md") == ["docs/b[1].md"]
    notes = str([model.notes for model in resolve_source(destination)])
    assert all(name in notes for name in ("notes.txt", "_SUCCESS", ".old"))
    for suffix, message in (("/docs", "no model found"), ("/absent/", "got 0 files"), ("/*.cbm", "got 0 files")):
        with pytest.raises(ModelUnavailableError, match=message):
            find(suffix)


@pytest.mark.slow
def test_init_reads_a_folder_but_not_the_parts_of_a_predictor(destination: str, s3: RunningStore) -> None:
    Path("ensemble.yaml").write_text(ONE_FILE)
    for seed in (0, 1):
        write_classifier(Path("a.onnx"), seed)
        assert push(destination).exit_code == 0
    spec, stderr = run_init(destination, f"{destination}/*/a.onnx")
    assert len(spec["members"]) == 2 and "listed twice" in stderr
    assert "if they are versions of one model" in stderr

    for name in ("predictor.pkl", "learner.pkl", "models/XGBoost/model.pkl"):
        stores.connect_s3(s3).pipe_file(f"{destination}/churn/{name}", b"x")
    with pytest.raises(EnsembleError, match=r"AutoGluon.*download it"):
        run_init(destination)


@pytest.mark.slow
def test_google_cloud_storage(tmp_path: Path) -> None:
    """gcsfs has an environment of its own, so this test runs programs."""
    ensemblectl = provide_gcs() / "ensemblectl"
    model = write_classifier(Path("a.onnx"), save_as_external_data=True, location="a.onnx.data", size_threshold=0)
    os.truncate("a.onnx.data", 35 * 2**20)
    with stores.run_gcs(tmp_path) as store:
        environment = os.environ | store.environment | {"XDG_CACHE_HOME": str(tmp_path)}
        command = [ensemblectl, "push", "ensemble.yaml", store.uri, "--image", "registry.example.com/runtime:gcs"]
        first, again = (run(*command, env=environment) for _ in range(2))
        assert first.stdout == again.stdout and "uploaded 0 of 13" in again.stderr

        digest = sha256(model.read_bytes() + Path("a.onnx.data").read_bytes())
        for uri in (f"{store.uri}/{digest}", f"{store.uri}/*/a.onnx"):
            (member,) = yaml.safe_load(run(ensemblectl, "init", uri, env=environment).stdout)["spec"]["members"]
            assert member["model"]["sha256"] == digest and member["model"]["uri"] in first.stdout
