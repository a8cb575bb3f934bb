"""Runs the `docker run` command of docs/lifecycle/serve/containers.md, translated for Buildah."""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
from tritonclient import http as triton

from support.doc_examples import ROOT, typed
from support.testbed import images

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
PAGE = "docs/lifecycle/serve/containers.md"
USER = 1234
"""Stands for the reader, whom the image's /etc/passwd does not list."""


def parse_documented_command() -> argparse.Namespace:
    """Parse the command. An option that this test does not translate is an error."""
    (command,) = (command for command in typed() if command.page == PAGE and command.words[1] == "run")
    parser = argparse.ArgumentParser()
    parser.add_argument("--rm", action="store_true")
    for name in ("shm-size", "publish", "volume", "workdir", "user", "env", "entrypoint"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("image")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args(command.words[2:])


@contextmanager
def create_container(docker: argparse.Namespace, folder: Path) -> Iterator[list[str]]:
    """Yield the command that runs the entry point in a new container."""
    create = ["buildah", "from", "--pull-never", images.RUNTIME]
    container = subprocess.check_output(create, text=True).strip()
    options = ["--volume", docker.volume.replace("$PWD", str(folder)), "--workingdir", docker.workdir]
    options += ["--user", docker.user.replace("$(id -u)", str(USER)), "--env", docker.env]
    # With chroot isolation, Buildah ignores --shm-size and passes on the /dev/shm of its own mount namespace.
    mount = f'mount -t tmpfs -o size={docker.shm_size} tmpfs /dev/shm && exec "$@"'
    run = ["unshare", "--mount", "sh", "-c", mount, "sh", "buildah", "run", "--isolation", "chroot"]
    try:
        yield [*run, *options, container, "--", docker.entrypoint]
    finally:
        subprocess.run(["buildah", "rm", container], check=True, capture_output=True)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The reader's folder of models."""
    if os.geteuid() != 0 or shutil.which("buildah") is None:
        if os.environ.get("CI"):
            pytest.fail("needs root and Buildah")
        pytest.skip("needs root and Buildah")
    images.build(next(image for image in images.PROJECT if image.name == images.RUNTIME), print)
    subprocess.run([sys.executable, ROOT / "examples" / "digits" / "train.py", "--out", tmp_path], check=True)
    os.chown(tmp_path, USER, USER)
    return tmp_path


def wait_until_ready(client: triton.InferenceServerClient, server: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + 300
    while server.poll() is None and time.monotonic() < deadline:
        try:
            if client.is_server_ready():
                return
        except OSError:
            pass
        time.sleep(0.5)
    pytest.fail("the server did not become ready")


def test_documented_command_serves_a_local_folder(folder: Path) -> None:
    docker = parse_documented_command()
    assert docker.publish == "127.0.0.1:8000:8000"
    assert docker.arguments[-2:] == ["--host", "0.0.0.0"]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    pixels = np.load(folder / "held-out.npz")["image"][:20]

    with create_container(docker, folder) as entry_point:
        with (folder / "ensemble.yaml").open("w") as manifest:
            subprocess.run([*entry_point, "init", ".", "--name", "digits"], stdout=manifest, check=True)
        shared_memory = subprocess.check_output([*entry_point[:-1], "df", "-h", "--output=size", "/dev/shm"], text=True)
        assert shared_memory.split()[-1] == "1.0G"

        # The container shares this machine's network, so a loopback port takes the place of --publish.
        with subprocess.Popen([*entry_point, *docker.arguments[:-2], "--port", str(port)]) as server:
            try:
                client = triton.InferenceServerClient(f"127.0.0.1:{port}")
                wait_until_ready(client, server)
                tensor = triton.InferInput("image", pixels.shape, "FP32")
                tensor.set_data_from_numpy(pixels)
                served = client.infer("digits", [tensor]).as_numpy("probabilities")
            finally:
                server.terminate()

    members = [onnxruntime.InferenceSession(file).run(None, {"image": pixels})[0] for file in folder.glob("*.onnx")]
    np.testing.assert_allclose(served, np.mean(members, axis=0), atol=1e-5)
