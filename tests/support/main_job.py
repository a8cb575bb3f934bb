"""Runs `ensemblectl` as a user does: as a program, with a server on a loopback port."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.testbed.processes import free_ports

START_SECONDS = 280


def run(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command that must succeed. `options` are those of `subprocess.run`, such as `cwd` and `env`."""
    finished = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished


def restore_sigint() -> None:
    """Let a child react to Ctrl-C as in a terminal; pass this as `preexec_fn`.

    A script's background jobs ignore SIGINT, and so does every process that they start.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)


@contextmanager
def serve(ensemblectl: Path, manifest: Path | str, *arguments: str, **options: Any) -> Iterator[str]:
    """Run `ensemblectl up`, and yield its URL once it is ready. `options` are those of `subprocess.Popen`."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen([ensemblectl, "up", manifest, "--port", str(port), *arguments], **options) as server:
        try:
            _wait_until_ready(url, server)
            yield url
        finally:
            server.terminate()
    assert server.returncode == 0, f"the server exited with code {server.returncode} after SIGTERM"


def _wait_until_ready(url: str, server: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while server.poll() is None and time.monotonic() < deadline:
        try:
            urllib.request.urlopen(f"{url}/v2/health/ready").close()
            return
        except OSError:
            time.sleep(0.1)
    raise AssertionError(f"the server did not become ready; its exit code is {server.poll()}")


def read_json(url: str, body: object = None) -> Any:
    """Return the JSON response to a GET, or to a POST of `body`."""
    content = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, content, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request) as response:
        return json.load(response)


def read_cells(url: str, name: str) -> list[dict[str, Any]]:
    """Return the statistics of each cell of a served ensemble, with the additional key `member`."""
    (statistics,) = read_json(f"{url}/v2/models/{name}/stats")["model_stats"]
    return [cell | {"member": cell["name"].partition("@")[0]} for cell in statistics["cells"]]


def assert_engine_serves(url: str, name: str, engine: str) -> None:
    """Check that no cell has fallen back to its reference model."""
    for cell in read_cells(url, name):
        assert engine in cell["engines"], cell


@dataclass(frozen=True)
class Workspace:
    """A user's folder, in which `ensemblectl` runs with a cache of its own."""

    ensemblectl: Path
    folder: Path

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run a command that must succeed."""
        return run(self.ensemblectl, *arguments, **self._options)

    def try_run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        command = [str(word) for word in (self.ensemblectl, *arguments)]
        return subprocess.run(command, capture_output=True, text=True, **self._options)

    def serve(self, manifest: str) -> AbstractContextManager[str]:
        """Run `ensemblectl up`, and yield its URL once it is ready."""
        return serve(self.ensemblectl, manifest, **self._options)

    @property
    def _options(self) -> dict[str, Any]:
        environment = os.environ | {"XDG_CACHE_HOME": str(self.folder / "cache")}
        environment.pop("PYTHONPATH", None)  # it could put the checkout in front of an installed wheel
        return {"cwd": self.folder, "env": environment}
