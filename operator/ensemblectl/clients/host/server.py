"""The host's process. Its arguments are modules to import, and its standard input is the client's socket.

It imports the modules before it reads the first request.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from typing import NoReturn

from ensemble_runtime.util.optional_dependencies import preload, reduce_garbage_collection
from ensemble_runtime.util.processes.lifetime import die_with_parent
from ensemble_runtime.util.processes.shared_imports import preload_libraries, reseed_libraries
from ensemble_runtime.util.processes.thread_defaults import set_thread_defaults
from ensemble_runtime.util.trust import trust_private_authorities
from ensemblectl.clients.host.protocol import DESCRIPTOR_COUNT, GROUP_SIGNALS, ForkRequest


class ForkServer:
    """Forks a process for each request, forwards signals to it, and returns its exit code."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._pid = os.getpid()
        self._client_pid = os.getppid()
        self._channels: dict[int, Connection] = {}
        """By pid. An entry goes when its process is reaped, so no signal can reach a reused pid."""
        self._wakeups, self._wakeup_writer = socket.socketpair()

    def run(self) -> None:
        """Serve until the client closes its socket."""
        self._wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        while True:
            open_channels = [channel for channel in self._channels.values() if not channel.closed]
            readable = wait([self._control, self._wakeups, *open_channels])
            for pid, channel in self._channels.items():
                if channel in readable:
                    _forward_signal(channel, pid)
            if self._wakeups in readable:
                self._wakeups.recv(4096)
                self._reap_processes()
            if self._control in readable:
                _, descriptors, _, _ = socket.recv_fds(self._control, 1, DESCRIPTOR_COUNT)
                if not descriptors:
                    return
                self._start_process(Connection(descriptors[0]), descriptors[1:])

    def _start_process(self, channel: Connection, streams: Sequence[int]) -> None:
        request = None
        with suppress(EOFError):  # the client was interrupted
            request = ForkRequest(**json.loads(channel.recv_bytes()))
            if not request.forks_first:
                _import_modules(request.modules, request.hidden, request.named)
            pid = os.fork()
            self._channels[pid] = channel
            if pid == 0:
                self._run_child(request, channel, streams)
            if request.ends_host:
                os._exit(0)
        for stream in streams:
            os.close(stream)
        if request is not None and request.forks_first:
            _import_modules(request.modules, request.hidden, request.named)

    def _reap_processes(self) -> None:
        for pid in list(self._channels):
            exited, status = os.waitpid(pid, os.WNOHANG)
            if not exited:
                continue
            with self._channels.pop(pid) as channel, suppress(OSError):  # the client may have closed it
                channel.send_bytes(b"%d" % os.waitstatus_to_exitcode(status))

    def _run_child(self, request: ForkRequest, channel: Connection, streams: Sequence[int]) -> NoReturn:
        """Run the subcommand, and exit without finalizing the interpreter, which takes long with large libraries."""
        code = 1
        try:
            self._bind_to_parent(request, channel)
            self._detach_child(request, streams)
            code = _run_subcommand(request.arguments)
        except BaseException:
            traceback.print_exc()
        finally:
            try:
                atexit._run_exitfuncs()
                _flush_streams()
            finally:
                os._exit(code)

    def _bind_to_parent(self, request: ForkRequest, channel: Connection) -> None:
        """Make a forked process end with the host, or with the client if the host exits."""
        parent = self._client_pid if request.ends_host else self._pid
        die_with_parent(parent, signal.SIGTERM if request.is_server else signal.SIGKILL)
        if request.ends_host:
            channel.send_bytes(b"%d" % os.getpid())

    def _detach_child(self, request: ForkRequest, streams: Sequence[int]) -> None:
        """Give a forked process the state that a new interpreter would have."""
        atexit._clear()  # the host's libraries still need what these functions would delete
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for inherited in (self._control, self._wakeups, self._wakeup_writer):
            inherited.close()
        for channel in self._channels.values():
            channel.close()
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        os.environ.update(request.variables)
        reseed_libraries()
        if request.is_server:
            os.setpgid(0, 0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, GROUP_SIGNALS)


def _forward_signal(channel: Connection, pid: int) -> None:
    try:
        number = int(channel.recv_bytes())
    except (EOFError, OSError):
        channel.close()
        number = signal.SIGKILL
    os.kill(pid, number)


def _import_modules(modules: Sequence[str], hidden: Sequence[str] = (), named: Sequence[str] = ()) -> None:
    for module in modules:
        with suppress(Exception):  # the subcommand repeats the import if it needs the module, and reports the error
            preload([module], hidden)
    preload_libraries(named)
    _flush_streams()  # a child would write the buffered text among its results
    gc.freeze()  # the collector would otherwise write into pages that all children share


def _run_subcommand(arguments: Sequence[str]) -> int:
    from ensemble_runtime.__main__ import main as run_runtime

    try:
        return run_runtime(arguments)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, int | None):
            return exit_request.code or 0
        raise


def _flush_streams() -> None:
    sys.stdout.flush()
    sys.stderr.flush()


def main() -> None:
    """Run a host."""
    set_thread_defaults()
    trust_private_authorities()
    reduce_garbage_collection()
    server = ForkServer(socket.socket(fileno=os.dup(0)))
    _import_modules(["ensemble_runtime.__main__", *sys.argv[1:]])
    server.run()


if __name__ == "__main__":
    main()
