"""Real stores for `ensemblectl push`: MinIO, Debian's docker-registry, and the emulators of Azure and Google.

Each has an explicit endpoint and explicit credentials, so that no client searches for others.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import urllib3

from support.sources import docker_config
from support.testbed import binaries
from support.testbed.processes import Program, free_ports
from support.third_party import provide_azurite, provide_gcs

USER, PASSWORD = "reader", "hidden-value"
HTPASSWD = "reader:$2b$04$BSkkMx5/SxrggL827Bti2evm4LcXBvZcvdK.B84chv.zB7DTdaKKu"
"""The bcrypt hash of `PASSWORD`."""
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class RunningStore:
    """A server that accepts pushes."""

    uri: str
    """The bucket or the repository `models`. Append a folder to get a destination."""
    host: str
    """With its port."""
    environment: dict[str, str]
    """The variables for `ensemblectl`, which are also the keys of the pods' Secret."""


def find_program(name: str) -> str:
    program = shutil.which(name)
    if program is None and os.environ.get("CI") != "true":
        import pytest  # the environment of `make cluster-demo` does not have it

        pytest.skip(f"install the Debian package {name}")
    assert program, f"{name} is not installed"
    return program


@contextmanager
def _run_server(command: Sequence[object], folder: Path, host: str, **environment: str) -> Iterator[Program]:
    address, port = host.split(":")

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((address, int(port))) == 0

    name = Path(str(command[0])).name
    # The registry would read Podman's REGISTRY_AUTH_FILE as one of its own settings.
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("REGISTRY_")}
    program = Program(name, list(map(str, command)), folder / f"{name}.log", inherited | environment)
    program.start()
    try:
        program.wait_until(is_listening, "listening")
        yield program
    finally:
        program.kill()


def _choose_host(address: str) -> str:
    return f"{address}:{free_ports(1, address)[0]}"


@contextmanager
def run_s3(folder: Path, address: str = LOOPBACK) -> Iterator[RunningStore]:
    """Run MinIO with a private bucket."""
    minio = binaries.provide(["minio"], print)["minio"]
    host = _choose_host(address)
    command = [minio, "server", "--quiet", "--address", host, "--certs-dir", folder / "certs", folder / "minio"]
    settings = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    environment = {
        "AWS_ENDPOINT_URL": f"http://{host}",
        "AWS_ACCESS_KEY_ID": USER,
        "AWS_SECRET_ACCESS_KEY": PASSWORD,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with _run_server(command, folder, host, **settings) as server:
        server.wait_until(lambda: urllib3.request("GET", f"http://{host}/minio/health/cluster").status == 200, "ready")
        store = RunningStore("s3://models", host, environment)
        connect_s3(store).mkdir("models")
        yield store


def connect_s3(store: RunningStore) -> Any:
    """Return an fsspec file system for MinIO that caches nothing."""
    import s3fs

    return s3fs.S3FileSystem(key=USER, secret=PASSWORD, endpoint_url=f"http://{store.host}", use_listings_cache=False)


@contextmanager
def run_registry(
    folder: Path, address: str = LOOPBACK, auth: Mapping[str, object] | None = None, **http: object
) -> Iterator[RunningStore]:
    """Run a registry that keeps its blobs in `folder`/registry.

    Args:
        auth: That section of its configuration. By default it requires `USER`, and with `{}` nothing.
        http: Further settings of that section, such as `tls`.
    """
    host = _choose_host(address)
    if auth is None:
        (folder / "htpasswd").write_text(HTPASSWD)
        auth = {"htpasswd": {"realm": "test", "path": str(folder / "htpasswd")}}
    storage = {"filesystem": {"rootdirectory": str(folder / "registry")}}
    config = {"version": "0.1", "storage": storage, "auth": auth or None, "http": {"addr": host, **http}}
    (folder / "registry.yaml").write_text(json.dumps(config))
    environment = {"DOCKER_AUTH_CONFIG": docker_config({host: f"{USER}:{PASSWORD}"})}
    if "tls" not in http:
        environment["OCI_INSECURE_REGISTRIES"] = host
    with _run_server([find_program("docker-registry"), "serve", folder / "registry.yaml"], folder, host):
        yield RunningStore(f"oci://{host}/models", host, environment)


@contextmanager
def run_azurite(folder: Path) -> Iterator[RunningStore]:
    """Run Azurite with a private container."""
    from azure.storage.blob import BlobServiceClient

    find_program("npm")
    host = _choose_host(LOOPBACK)
    key = base64.b64encode(PASSWORD.encode()).decode()
    settings = f"AccountName=test;AccountKey={key};BlobEndpoint=http://{host}/test"
    command = [provide_azurite(), "--blobHost", LOOPBACK, "--blobPort", host.split(":")[1]]
    command += ["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]
    with _run_server(command, folder, host, AZURITE_ACCOUNTS=f"test:{key}"):
        with BlobServiceClient.from_connection_string(settings) as client:
            client.create_container("models")
        yield RunningStore("az://models", host, {"AZURE_STORAGE_CONNECTION_STRING": settings})


@contextmanager
def run_gcs(folder: Path) -> Iterator[RunningStore]:
    """Run an emulator of Google Cloud Storage, which checks no credentials."""
    host = _choose_host(LOOPBACK)
    command = [provide_gcs() / "gcp-storage-emulator", "start", "--host", LOOPBACK, "--port", host.split(":")[1]]
    environment = {
        "STORAGE_EMULATOR_HOST": f"http://{host}",
        "FSSPEC_GS_TOKEN": "anon",  # gcsfs would otherwise request credentials from the metadata server
        "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",  # and the bucket's type from Google's gRPC API
    }
    with _run_server([*command, "--in-memory", "--default-bucket", "models"], folder, host):
        yield RunningStore("gs://models", host, environment)
