"""A runtime as a child process of the command line."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self

from ensemble_operator.cli.command_errors import RuntimeEndedError, ServerRefusedError, ServerUnreachableError
from ensemble_operator.cli.output import progress
from ensemble_operator.cli.served_ensemble import get_json, is_ready
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.errors import PortTakenError
from ensemble_runtime.util.process import die_with_parent

_POLL_SECONDS = 0.05
_GRACE_SECONDS = 10.0


class RuntimeProcess:
    """`python -m ensemble_runtime serve`, as long as the context lasts.

    It is asked to stop when this process dies, however it dies. It has a process group of its own, so that Ctrl-C in
    the terminal reaches the command line alone, which then stops it in order.
    """

    def __init__(self, config: RuntimeConfig, *, log_level: str = "WARNING") -> None:
        """Start serving a configuration, whose port must not be 0; it is not ready yet."""
        self._config = config
        host = config.listen.host
        scheme = "http" if config.serving.tls is None else "https"
        self.url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{config.listen.port}"
        command = [sys.executable, "-P", "-m", "ensemble_runtime", "--log-level", log_level, "serve", "/dev/stdin"]
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=sys.stderr,
            process_group=0,
            preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),
        )
        assert self._process.stdin is not None
        with suppress(BrokenPipeError), self._process.stdin:  # it ended without reading; its exit code tells why
            self._process.stdin.write(config.model_dump_json(by_alias=True).encode())

    def __enter__(self) -> Self:
        """Keep it running."""
        return self

    def __exit__(self, *_: object) -> None:
        """Stop it in order, or by force when the drain takes too long."""
        self.stop()

    def wait_until_ready(self, *, quiet: bool = False) -> None:
        """Wait until every member has a worker, showing how many cells are up unless quiet.

        Raises:
            RuntimeEndedError: It ended instead.
        """
        total = len(self._config.cells)
        with progress(quiet=quiet) as bar:
            task = bar.add_task("loading", total=total, detail=f"0 of {total} cells")
            while not is_ready(self.url, own=True):
                self._check_alive()
                ready = _count_ready_cells(self.url)
                bar.update(task, completed=ready, detail=f"{ready} of {total} cells")
                time.sleep(_POLL_SECONDS)

    def wait(self) -> None:
        """Wait until it ends by itself.

        Raises:
            RuntimeEndedError: It failed.
        """
        if code := self._process.wait():
            raise RuntimeEndedError(code)

    def stop(self) -> None:
        """Ask it to stop, and wait for it; after the drain time and some grace, or on Ctrl-C, it is killed."""
        if self._process.poll() is None:
            self._process.terminate()
            try:
                self._process.wait(self._config.serving.drain_ms / 1000 + _GRACE_SECONDS)
            except (subprocess.TimeoutExpired, KeyboardInterrupt):
                self._process.kill()
                self._process.wait()

    def _check_alive(self) -> None:
        if (code := self._process.poll()) is not None:
            raise RuntimeEndedError(code)


def require_free_port(host: str, port: int) -> None:
    """Refuse a port on which another server answers: it could be taken for ours.

    Raises:
        PortTakenError: The address is in use, or is not one of this machine's.
    """
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        raise PortTakenError(f"cannot listen on {host}:{port}: {error.strerror}; choose another --port") from error


@contextmanager
def raise_on_sigterm() -> Iterator[None]:
    """Within the context SIGTERM ends the main thread's work as an exception does, so that it tidies up."""
    before = signal.signal(signal.SIGTERM, _raise_terminated)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


class Terminated(BaseException):
    """SIGTERM came."""


def _raise_terminated(*_: Any) -> None:
    raise Terminated


def _count_ready_cells(url: str) -> int:
    try:
        model = get_json(url, "/v2/models/stats")["model_stats"][0]
        return sum(cell["state"] == "Ready" for cell in model["cells"])
    except (ServerUnreachableError, ServerRefusedError, LookupError, TypeError):  # it may ask for a key
        return 0
