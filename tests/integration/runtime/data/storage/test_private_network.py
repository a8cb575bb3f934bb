"""Every store's client works with the variables that pods get for a private certificate authority and a proxy."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemble_operator.manifests.settings import NetworkSettings
from support.file_server import serve_folder
from support.private_store import CONTENT, HOST, PASSWORD, PrivateStore, serve_private_store
from support.sources import basic, sha256
from support.testbed.processes import wait_for
from support.third_party import provide_gcsfs

URL = f"https://{HOST}"
URIS = {
    "https": f"{URL}/m.onnx",
    "oci": f"oci://{HOST}/models:1",
    "s3": "s3://models/m.onnx",
    "az": "az://models/m.onnx",
    "hf": "hf://team/models/m.onnx",
    "gs": "gs://models/m.onnx",
}
STORE_SETTINGS = {
    "AWS_ENDPOINT_URL": URL,
    "AWS_ACCESS_KEY_ID": "key",
    "AWS_SECRET_ACCESS_KEY": "secret",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_MAX_ATTEMPTS": "1",
    "AZURE_STORAGE_CONNECTION_STRING": f"AccountName=test;AccountKey=dGVzdA==;BlobEndpoint={URL}/test",
    "HF_ENDPOINT": URL,
    "STORAGE_EMULATOR_HOST": URL,
    # gcsfs would otherwise query the metadata server and a gRPC API.
    "FSSPEC_GS_TOKEN": "anon",
    "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",
}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrivateStore]:
    with serve_private_store(tmp_path_factory.mktemp("authority")) as running:
        yield running


def mark_slow(*schemes: str) -> list[object]:
    return [pytest.param(scheme, marks=[pytest.mark.slow, pytest.mark.timeout(600)]) for scheme in schemes]


def build_environment(network: NetworkSettings, home: Path) -> dict[str, str]:
    return STORE_SETTINGS | network.to_environment() | {"HOME": str(home)}


def fetch(uri: str, network: NetworkSettings, folder: Path) -> subprocess.CompletedProcess[str]:
    """Download as an init container does. It succeeds only if the file has the right digest."""
    model = {"uri": uri, "format": "TorchScript", "sha256": sha256(CONTENT)}
    request = folder / "fetch.json"
    request.write_text(json.dumps({"members": [{"name": "m", "model": model}]}))
    python = provide_gcsfs() if uri.startswith("gs:") else sys.executable
    command = [python, "-m", "ensemble_runtime", "--log-level", "DEBUG", "fetch", "--cache", folder / "cache", request]
    return subprocess.run(command, env=build_environment(network, folder), capture_output=True, text=True, check=False)


@pytest.mark.parametrize("scheme", ["oci", "s3", "az", "hf", *mark_slow("https", "gs")])
def test_client_uses_the_authority_and_the_proxy(store: PrivateStore, scheme: str, tmp_path: Path) -> None:
    result = fetch(URIS[scheme], NetworkSettings(store.authority, https_proxy=store.proxy_url), tmp_path)
    assert result.returncode == 0, result.stderr[-1000:]
    assert PASSWORD not in result.stderr


@pytest.mark.parametrize("scheme", ["s3", *mark_slow("https", "oci", "az", "hf", "gs")])
def test_rejected_password_is_not_logged(store: PrivateStore, scheme: str, tmp_path: Path) -> None:
    proxy = store.proxy_url.replace("user", "stranger")
    result = fetch(URIS[scheme], NetworkSettings(store.authority, https_proxy=proxy), tmp_path)
    assert result.returncode == 66, result.stderr[-1000:]
    header = basic(f"stranger:{PASSWORD}")
    assert not [line for line in result.stderr.splitlines() if PASSWORD in line or header in line]


def test_store_is_not_trusted_without_its_authority(store: PrivateStore, tmp_path: Path) -> None:
    result = fetch(URIS["https"], NetworkSettings(https_proxy=store.proxy_url), tmp_path)
    assert result.returncode == 66 and "CERTIFICATE_VERIFY_FAILED" in result.stderr


def test_local_address_bypasses_the_proxy(store: PrivateStore, tmp_path: Path) -> None:
    (tmp_path / "m.onnx").write_bytes(CONTENT)
    with serve_folder(tmp_path) as url:
        assert fetch(f"{url}m.onnx", NetworkSettings(http_proxy=store.proxy_url), tmp_path).returncode == 0


def test_child_process_trusts_the_public_and_the_private_authorities(store: PrivateStore) -> None:
    count = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    parent = (
        "import subprocess, sys; from ensemble_runtime.util.trust import trust_private_authorities; "
        f"trust_private_authorities(); subprocess.run([sys.executable, '-c', {count!r}])"
    )
    public = int(subprocess.check_output([sys.executable, "-c", count], env={}))
    environment = NetworkSettings(store.authority).to_environment()
    assert int(subprocess.check_output([sys.executable, "-c", parent], env=environment)) == public + 1 > 1


def test_prediction_log_is_uploaded(store: PrivateStore, tmp_path: Path) -> None:
    file = tmp_path / "1.parquet"
    file.write_bytes(b"predictions")
    environment = build_environment(NetworkSettings(store.authority, https_proxy=store.proxy_url), tmp_path)
    environment["AWS_REQUEST_CHECKSUM_CALCULATION"] = "when_required"  # the store reads no chunked body
    command = [sys.executable, "-m", "ensemble_runtime", "upload", tmp_path, "s3://models/log"]
    with subprocess.Popen(command, env=environment) as uploader:
        try:
            wait_for(lambda: not file.exists(), "the upload")
        finally:
            uploader.terminate()
    assert store.uploads == [b"predictions"]
