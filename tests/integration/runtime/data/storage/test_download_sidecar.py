"""The download sidecar as a process with the keys of a private bucket, and a server's side that has none."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from ensemble_runtime.config import ModelSource, RuntimeConfig
from ensemble_runtime.config.rollouts.updates import SIDECARS_VARIABLE, RestartRequiredError, Update, Version
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import is_available_locally, trim_cache
from ensemble_runtime.errors import DigestMismatchError
from ensemble_runtime.server.supervise.download_sidecar import prefetch
from support.stepped_pipeline import make_config
from support.testbed.processes import wait_for
from support.testbed.store import KEY, SECRET, Store

ADDRESS = f"test-sidecar-{uuid.uuid4()}"
FILES = {name: name.encode() for name in ("new", "samples", "unlisted")} | {"damaged": b"other content"}


def locate(file: str) -> dict[str, str]:
    return {"uri": f"s3://models/{file}", "sha256": hashlib.sha256(file.encode()).hexdigest()}


def configure(file: str) -> RuntimeConfig:
    members = [{"name": name, "model": locate(file) | {"format": "ONNX"}} for name in "ab"]
    device = {"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}
    cells = [("d", name, 1) for name in "ab"]
    return make_config(members=members, devices=[device], cells=cells, verification=locate("samples"))


@dataclass
class Pod:
    store: Store
    cache: Path
    updates: Path
    sidecar: subprocess.Popen[str]

    def offer(self, file: str) -> None:
        update = Update(current=Version.of(configure("old"), "1"), candidate=Version.of(configure(file), "2"))
        self.updates.write_text(update.model_dump_json())


@contextmanager
def start_pod(folder: Path, address: str) -> Iterator[Pod]:
    """Start a sidecar for the member a and the samples, without waiting until it listens."""
    (folder / "config.json").write_text(configure("old").model_dump_json())
    options = ["--cache=cache", "--updates=update.json", f"--address={address}", "--file=a", f"--file={SAMPLES_KEY}"]
    command = [sys.executable, "-m", "ensemble_runtime", "fetch-updates", *options, "config.json"]
    with Store(FILES) as store:
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_ENDPOINT_URL": store.url}
        environment = os.environ | keys | {"AWS_EC2_METADATA_DISABLED": "true"}
        with subprocess.Popen(command, cwd=folder, env=environment, stderr=subprocess.PIPE, text=True) as process:
            try:
                yield Pod(store, folder / "cache", folder / "update.json", process)
            finally:
                process.terminate()
        assert process.returncode == 0


@pytest.fixture(scope="module")
def pod(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pod]:
    with start_pod(tmp_path_factory.mktemp("pod"), ADDRESS) as started:
        assert any("waiting for updates" in line for line in started.sidecar.stderr)
        yield started


@pytest.fixture(autouse=True)
def addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SIDECARS_VARIABLE, json.dumps(dict.fromkeys(("a", "b", SAMPLES_KEY), ADDRESS)))


@pytest.mark.parametrize(("name", "file"), [("a", "new"), (SAMPLES_KEY, "samples")])
def test_file_is_leased_until_the_server_disconnects(pod: Pod, name: str, file: str) -> None:
    pod.offer("new")
    source = ModelSource(**locate(file), format="ONNX")
    with prefetch(name, source, pod.cache):
        trim_cache(pod.cache, 0)
        assert is_available_locally(source, pod.cache)
    wait_for(lambda: trim_cache(pod.cache, 0) == 0, "the end of the lease")


@pytest.mark.parametrize(("name", "offered"), [("a", "new"), ("b", "unlisted")], ids=["other-file", "other-member"])
def test_sidecar_downloads_only_its_own_files_of_the_update(pod: Pod, name: str, offered: str) -> None:
    pod.offer(offered)
    source = ModelSource(**locate("unlisted"), format="ONNX")
    with pytest.raises(RestartRequiredError, match="has no file"), prefetch(name, source, pod.cache):
        pass
    assert not pod.store.asked["unlisted"]


@pytest.mark.parametrize(("file", "error"), [("damaged", DigestMismatchError), ("absent", RestartRequiredError)])
def test_failure_reaches_the_server(pod: Pod, file: str, error: type[Exception]) -> None:
    pod.offer(file)
    source = ModelSource(**locate(file), format="ONNX")
    with pytest.raises(error, match=f"s3://models/{file}"), prefetch("a", source, pod.cache):
        pass


def test_update_waits_for_a_sidecar_that_is_still_starting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"{ADDRESS}-late"
    monkeypatch.setenv(SIDECARS_VARIABLE, json.dumps({"a": address}))
    source = ModelSource(**locate("new"), format="ONNX")

    with start_pod(tmp_path, address) as pod:
        pod.offer("new")
        with prefetch("a", source, pod.cache):
            assert is_available_locally(source, pod.cache)
