"""Runs `ensemblectl` in nnU-Net's environment, and sends scans as `curl` does."""

from __future__ import annotations

import os
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.nnunet.folders import ONE_THREAD, provide_nnunet

NAME = "balls"
_START_SECONDS = 400


def run_ensemblectl(*arguments: object, cwd: Path | None = None, code: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a command, and require this exit code."""
    command = [provide_nnunet() / "ensemblectl", *map(str, arguments)]
    done = subprocess.run(command, cwd=cwd, env=os.environ | ONE_THREAD, capture_output=True, text=True)
    assert done.returncode == code, f"exit code {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done


def import_folder(result: Path, destination: Path) -> Path:
    """Run `init` in a folder, and return the manifest that it has generated."""
    done = run_ensemblectl("init", result, "--allow-pickle", "--strict", "--name", NAME, cwd=destination)
    manifest = destination / "ensemble.yaml"
    manifest.write_text(done.stdout)
    return manifest


@dataclass(frozen=True)
class Server:
    url: str
    pid: int


@contextmanager
def serve(manifest: Path, *options: str) -> Iterator[Server]:
    """Run `ensemblectl up` on a free loopback port, and wait until it is ready."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    log = manifest.with_suffix(".log")
    command = [provide_nnunet() / "ensemblectl", "up", manifest, "--port", str(port), *options]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            deadline = time.monotonic() + _START_SECONDS
            while not _is_ready(url):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.2)
            yield Server(url, process.pid)
        finally:
            process.terminate()


def _is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/v2/health/ready", timeout=5):
            return True
    except OSError:
        return False


def post_scan(url: str, content: bytes, query: str = "") -> tuple[int, bytes]:
    """Send a file as the body of a request, and return the status and the body of the response."""
    try:
        with urllib.request.urlopen(f"{url}/v2/models/{NAME}/infer?{query}", content) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def run_checks(file: Path) -> None:
    """Run the functions `check_*` of a file that imports nnU-Net as tests, and require that they pass."""
    command = [provide_nnunet() / "python", "-m", "pytest", "--quiet", "--noconftest", "-p", "no:cacheprovider", file]
    command += ["--override-ini", "python_functions=check_*"]
    done = subprocess.run(command, env=os.environ | ONE_THREAD, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
