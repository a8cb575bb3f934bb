"""Starts servers under test, waits until they respond, and stops them with all their children."""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from benchmarks.harness.load import Target

_ROOT = Path(__file__).parents[2]
STOPPING = 10.0
"""Seconds that a server gets for a graceful shutdown."""
_THREAD_PREFIXES = ("OMP_", "GOMP_", "KMP_", "OPENBLAS_", "MKL_", "BLIS_", "LOKY_")
_THREAD_SUFFIXES = ("_THREADS", "_THREADS_NUM", "_PARALLELISM")
_TUNING_POLL_SECONDS = 0.5


def is_thread_variable(name: str) -> bool:
    """Return whether an environment variable configures a library's thread pool."""
    return name.startswith(_THREAD_PREFIXES) or name.endswith(_THREAD_SUFFIXES)


def without_thread_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment as users have it, in which our servers must size their thread pools themselves."""
    return {name: value for name, value in environment.items() if not is_thread_variable(name)}


@contextlib.contextmanager
def hide_thread_variables() -> Iterator[None]:
    """Remove this process's thread variables for a while, around code that starts our processes by itself."""
    hidden = {name: value for name, value in os.environ.items() if is_thread_variable(name)}
    for name in hidden:
        del os.environ[name]
    try:
        yield
    finally:
        os.environ.update(hidden)


class Server:
    """A Python server in its own session."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], *, is_ours: bool = False) -> None:
        """Start the server; the given environment extends this process's. Our servers get no thread variables."""
        variables = {**os.environ, **environment}
        if is_ours:
            variables = without_thread_variables(variables)
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  (`close` closes it)
        self._process = subprocess.Popen(
            [sys.executable, *arguments], stdout=self._log, stderr=self._log, stdin=subprocess.DEVNULL,
            env=variables, start_new_session=True,
        )  # fmt: skip
        self._ends_by = math.inf

    @property
    def pid(self) -> int:
        """The pid of its main process."""
        return self._process.pid

    def first_answer(self, target: Target, patience: float) -> bytes:
        """Poll until the server responds.

        Raises:
            RuntimeError: It exited or did not respond in time; the message has its last line of output.
        """
        end, last = time.monotonic() + patience, "no answer"
        while (left := end - time.monotonic()) > 0 and self._process.poll() is None:
            try:
                return ask(target, left)
            except urllib.error.HTTPError as error:  # not ready
                last = f"{error.code}: {error.read(300).decode(errors='replace')}"
            except OSError as error:  # not listening yet
                last = str(error)
            time.sleep(0.05)
        code = self._process.poll()
        what = f"not ready within {patience:.0f} s ({last})" if code is None else f"ended with code {code}"
        raise RuntimeError(f"{what}: {last_line(self._log)}")

    def tail(self) -> str:
        """Return the end of its output."""
        self._log.seek(0)
        return self._log.read().decode(errors="replace")[-3000:]

    def said(self, part: str) -> list[str]:
        """Return the output lines so far that contain a substring."""
        written = os.pread(self._log.fileno(), 2**20, 0)  # keeps the server's write position
        return [line.strip() for line in written.decode(errors="replace").splitlines() if part in line]

    def terminate(self, patience: float = STOPPING) -> None:
        """Request a shutdown within the given seconds, without waiting."""
        self._process.terminate()
        self._ends_by = min(self._ends_by, time.monotonic() + patience)

    def close(self, patience: float = STOPPING) -> None:
        """Stop the server and its children, by force after the given seconds. This is idempotent."""
        if self._log.closed:
            return
        self.terminate(patience)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(max(0.0, self._ends_by - time.monotonic()))
        with contextlib.suppress(ProcessLookupError):  # remaining children share its session
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._log.close()


def start_up(manifest: Path, port: int, *options: str, environment: Mapping[str, str] | None = None) -> Server:
    """Run `ensemblectl up` as a user does."""
    arguments = ["-m", "ensemblectl", "up", str(manifest), "--port", str(port), *options]
    return Server(arguments, environment or {}, is_ours=True)


def is_tuning(base: str) -> bool:
    """Return whether the statistics of one of our servers list members that it has yet to tune."""
    statistics = json.loads(ask(Target(f"{base}/v2/models/stats", {}, b""), 60))
    update = statistics["model_stats"][0].get("update") or {}
    return bool(update.get("tuning"))


def wait_until_tuned(base: str, patience: float = 1800) -> None:
    """Wait until one of our servers, which is ready, has finished its background tuning.

    Raises:
        RuntimeError: It has not finished within the given seconds.
    """
    deadline = time.monotonic() + patience
    while is_tuning(base):
        if time.monotonic() > deadline:
            raise RuntimeError(f"{base}: still tuning after {patience:.0f} s")
        time.sleep(_TUNING_POLL_SECONDS)


def ask(target: Target, timeout: float) -> bytes:
    """Send a request and return the response body.

    Raises:
        OSError: There is no response, or it is an error.
    """
    request = urllib.request.Request(target.url, target.body or None, target.headers)
    try:
        with urllib.request.urlopen(request, timeout=timeout) as response:
            body: bytes = response.read()
            return body
    except TimeoutError as error:
        raise OSError(f"no answer within {timeout:.0f} s") from error
    except http.client.HTTPException as error:
        raise OSError(f"no whole answer: {error!r}") from error


def last_line(log: IO[bytes]) -> str:
    """Return the end of a program's output, which usually explains a failure."""
    log.seek(0)
    lines = [line.strip() for line in log.read().decode(errors="replace").splitlines()]
    return next((_message(line)[:300] for line in reversed(lines) if line), "it wrote nothing")


def _message(line: str) -> str:
    """Extract the human-readable part of a structured log."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return str(json.loads(line)["message"])
    return line


def export_commit(commit: str, folder: Path) -> Path:
    """Export the source of another commit, with the metadata that holds its entry points."""
    command = ["git", "-C", str(_ROOT), "archive", commit, "runtime", "operator", "pyproject.toml"]
    done = subprocess.run(command, capture_output=True)
    if done.returncode:
        raise RuntimeError(done.stderr.decode().strip())
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=done.stdout, check=True)
    groups = tomllib.loads((folder / "pyproject.toml").read_text())["project"].get("entry-points", {})
    metadata = folder / "runtime" / "ensemblectl-0.dist-info"  # first on the path, so it hides the installed one
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: ensemblectl\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(
        "".join(f"[{group}]\n" + "".join(f"{k} = {v}\n" for k, v in names.items()) for group, names in groups.items())
    )
    return folder


def free_port() -> int:
    """A TCP port that is free at this moment."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
