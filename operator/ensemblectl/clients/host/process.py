"""The client's handles of a host, and of the processes that it forks."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path

from ensemble_runtime.util.processes.lifetime import die_with_parent
from ensemblectl.clients.host.libraries import Libraries
from ensemblectl.clients.host.protocol import GROUP_SIGNALS, ForkRequest

_MAX_LOG_BYTES = 4096
_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Interpreter:
    """A Python executable, and the state that it starts with."""

    python: Path
    variables: Mapping[str, str]
    directory: Path

    @classmethod
    def from_process(cls, python: Path | None = None) -> Interpreter:
        """Return an executable, by default this one, with the present environment and working directory."""
        return cls(python or Path(sys.executable), dict(os.environ), Path.cwd())


class Host:
    """A running fork server.

    Attributes:
        libraries: What it has imported for all requests so far.
    """

    def __init__(self, interpreter: Interpreter, modules: Sequence[str] = ()) -> None:
        """Start a host, which imports the modules at once. They must not import a model library."""
        self.interpreter = interpreter
        self._modules = modules
        self.libraries = Libraries()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # The host dies with the thread that starts it, and the caller's thread may be short-lived.
        # A daemon thread also outlives the exit handlers, which may stop a server through the host.
        self._closed = threading.Event()
        started: Future[subprocess.Popen[bytes]] = Future()
        with theirs:
            threading.Thread(target=self._run_parent, args=(theirs, started), daemon=True).start()
            self._process = started.result()

    def _run_parent(self, control: socket.socket, started: Future[subprocess.Popen[bytes]]) -> None:
        try:
            started.set_result(self._spawn(control))
        except Exception as error:  # the caller's thread raises it
            started.set_exception(error)
        else:
            self._closed.wait()

    def _spawn(self, control: socket.socket) -> subprocess.Popen[bytes]:
        signal.pthread_sigmask(signal.SIG_BLOCK, GROUP_SIGNALS)  # the host inherits the mask of this thread
        return subprocess.Popen(
            [self.interpreter.python, "-P", "-m", "ensemblectl.clients.host.server", *self._modules],
            stdin=control.fileno(),
            stdout=self._log,
            stderr=self._log,
            env=self.interpreter.variables,
            preexec_fn=partial(die_with_parent, os.getpid()),
        )

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def fork(self, request: ForkRequest, streams: Sequence[int]) -> HostedProcess:
        """Start a process with these descriptors as its standard input, output and error."""
        channel, theirs = Pipe()
        with suppress(OSError):  # the host has exited, which `HostedProcess.wait` reports
            with theirs:
                socket.send_fds(self._control, [b"\0"], [theirs.fileno(), *streams])
            channel.send_bytes(json.dumps(asdict(request)).encode())
        handle = AdoptedProcess if request.ends_host else HostedProcess
        return handle(self, channel, log=streams[2])

    def report_exit(self, log: int) -> int:
        """Wait for a host that has failed, copy the end of its output to a descriptor, and return its exit code."""
        code = self._process.wait()
        with suppress(OSError, ValueError):  # either file may be closed
            size = os.fstat(self._log.fileno()).st_size
            os.write(log, os.pread(self._log.fileno(), _MAX_LOG_BYTES, max(0, size - _MAX_LOG_BYTES)))
        return code or 1  # a library may exit with 0 while it is imported

    def kill(self) -> None:
        """Kill the host, which has nothing to save, and wait for its exit."""
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        """Kill the host, and release its files and its thread."""
        self.kill()
        self._control.close()
        self._log.close()
        self._closed.set()


class HostedProcess:
    """A subcommand that a host runs."""

    def __init__(self, host: Host, channel: Connection, log: int) -> None:
        self._host = host
        self._channel = channel
        self._log = log
        self._exit_code: int | None = None
        self._client_pid = os.getpid()

    def wait(self, seconds: float | None = None) -> int | None:
        """Return the exit code, which is negative after a signal, or None if the process still runs after `seconds`."""
        if self._exit_code is None and self._channel.poll(seconds):
            try:
                self._exit_code = int(self._channel.recv_bytes())
            except (EOFError, OSError):
                self._exit_code = self._host.report_exit(self._log)
        return self._exit_code

    def stop(self, seconds: float) -> None:
        """Send SIGTERM unless the process has exited, and SIGKILL after `seconds` or on Ctrl-C."""
        if os.getpid() != self._client_pid:  # a fork of the user's program is exiting
            return
        with self._channel:
            for number in (signal.SIGTERM, signal.SIGKILL):
                self._send_signal(number)
                # The wait is bounded, because a host forwards no signal while it imports a library.
                with suppress(KeyboardInterrupt):
                    self.wait(seconds)

    def _send_signal(self, number: int) -> None:
        with suppress(OSError):  # it has exited
            self._channel.send_bytes(b"%d" % number)


class AdoptedProcess(HostedProcess):
    """The last subcommand of a host. The host exits after the fork, which makes the process a child of this one."""

    _pid: int | None = None

    def wait(self, seconds: float | None = None) -> int | None:
        """See `HostedProcess.wait`."""
        deadline = time.monotonic() + (seconds or 0)
        self._receive_pid(seconds)
        while self._pid is not None and self._exit_code is None:
            try:
                exited, status = os.waitpid(self._pid, 0 if seconds is None else os.WNOHANG)
            except ChildProcessError:  # this process ignores SIGCHLD, so the status is lost
                exited, status = self._pid, 0
            if exited:
                self._exit_code = os.waitstatus_to_exitcode(status)
            elif time.monotonic() >= deadline:
                break
            else:
                time.sleep(_POLL_SECONDS)
        return self._exit_code

    def _receive_pid(self, seconds: float | None) -> None:
        """Wait until the host has forked the process, or has failed."""
        is_pending = self._pid is None and self._exit_code is None
        if not is_pending or not self._channel.poll(seconds):
            return
        try:
            self._pid = int(self._channel.recv_bytes())
        except (EOFError, OSError):
            self._exit_code = self._host.report_exit(self._log)
        self._host.kill()

    def _send_signal(self, number: int) -> None:
        self._host.kill()  # it may still be importing
        self._receive_pid(None)
        if self._pid is not None and self.wait(0) is None:
            os.kill(self._pid, number)
