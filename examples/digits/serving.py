"""Starts `ensemblectl up`, stops it, and checks that it leaks no resources."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from leftovers import belongings

HOST = "127.0.0.1"
STOP_SECONDS = 60

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")


@dataclass(frozen=True)
class Served:
    """An ensemble that is being served."""

    address: tuple[str, int]
    plan: dict[str, Any]
    """In the format of `ensemblectl plan -o json`."""

    @property
    def url(self) -> str:
        return f"http://{self.address[0]}:{self.address[1]}"


@contextmanager
def serving(manifest: Path) -> Iterator[Served]:
    """Serve a manifest for the duration of the context.

    Raises:
        CalledProcessError: The server exited before it was ready; its error is on stderr.
        RuntimeError: A process, socket or shared-memory file outlived the context.
    """
    address = (HOST, _free_port())
    command = [str(ENSEMBLECTL), "up", str(manifest), "--port", str(address[1]), "-o", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield Served(address, _plan(server))
        finally:
            held = belongings(server.pid, address)
            _stop(server)
    if left := held.left():
        raise RuntimeError(f"left behind after the stop: {', '.join(left)}")


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def _plan(server: subprocess.Popen[str]) -> dict[str, Any]:
    """Read the plan that `ensemblectl up` prints once it is ready."""
    assert server.stdout is not None
    lines: list[str] = []
    while not lines or lines[-1].rstrip() != "}":
        line = server.stdout.readline()
        if not line:
            raise subprocess.CalledProcessError(server.wait(STOP_SECONDS), server.args)
        lines.append(line)
    plan: dict[str, Any] = json.loads("".join(lines))["plan"]
    return plan


def _stop(server: subprocess.Popen[str]) -> None:
    """Send SIGTERM, because a background process may ignore SIGINT; kill the server after a timeout."""
    server.terminate()
    try:
        server.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        server.kill()
