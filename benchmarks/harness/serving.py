"""Servers under test: the runtime, started as a cluster starts it, and a bare HTTP application."""

from __future__ import annotations

import contextlib
import http.client
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

import psutil

from benchmarks.harness.servers import free_port, without_thread_variables
from ensemble_runtime.config import Listen, RuntimeConfig

PATIENCE = 120.0
"""Seconds that a server may take to start or to stop."""


@contextlib.contextmanager
def runtime(
    config: RuntimeConfig, tree: Path | None = None, *, module: str = "ensemble_runtime"
) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Serve a configuration on a free port; yield the base URL and the parent process once it is ready.

    Args:
        config: The configuration to serve.
        tree: Another checkout whose runtime is used.
        module: The module that runs the runtime's command line.
    """
    config = config.model_copy(update={"listen": Listen(port=free_port())})
    with tempfile.TemporaryDirectory() as folder:
        document = Path(folder) / "config.json"
        # An older runtime rejects unknown fields.
        document.write_text(config.model_dump_json(by_alias=True, exclude_defaults=tree is not None))
        arguments = ["-m", module, "--log-level", "WARNING", "serve", str(document), "--cache", folder]
        path = {} if tree is None else {"PYTHONPATH": f"{tree}/runtime"}
        with _server(arguments, config.listen.port, "/v2/health/ready", path) as server:
            yield server


@contextlib.contextmanager
def bare_application() -> Iterator[str]:
    """Run aiohttp on uvloop, reading a body and returning ten floats; yield the base URL."""
    port = free_port()
    with _server([str(Path(__file__).parent / "bare_application.py"), str(port)], port, "/") as (base, _):
        yield base


def processor_seconds(server: int) -> float:
    """Return the CPU seconds of a server and its descendants so far."""
    spent, parent = 0.0, psutil.Process(server)
    for process in (parent, *parent.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):  # a short-lived startup helper
            spent += sum(process.cpu_times()[:2])
    return spent


@contextlib.contextmanager
def _server(
    arguments: list[str], port: int, ready: str, environment: Mapping[str, str] = MappingProxyType({})
) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    with tempfile.TemporaryFile() as log:
        variables = without_thread_variables({**os.environ, **environment})
        process = subprocess.Popen([sys.executable, *arguments], stdout=log, stderr=log, env=variables)
        try:
            _await_ready(process, port, ready)
            yield f"http://127.0.0.1:{port}", process
        except BaseException:
            log.seek(0)
            sys.stderr.write(log.read().decode(errors="replace")[-4000:])
            raise
        finally:
            process.terminate()
            try:
                process.wait(PATIENCE)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _await_ready(process: subprocess.Popen[bytes], port: int, path: str) -> None:
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        if process.poll() is not None:
            raise RuntimeError(f"the server ended with code {process.returncode} before it was ready")
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
        try:
            connection.request("GET", path)
            if connection.getresponse().status == 200:
                return
        except OSError:
            pass
        finally:
            connection.close()
        time.sleep(0.02)
    raise RuntimeError(f"the server was not ready within {PATIENCE:.0f} s")
