"""The hosts of this process: which one runs a subcommand, and how long they live."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from ensemble_runtime.util.processes.lifetime import adopt_orphans
from ensemblectl.clients.host.libraries import Libraries
from ensemblectl.clients.host.process import Host, HostedProcess, Interpreter
from ensemblectl.clients.host.protocol import ForkRequest


class HostPool:
    """Starts hosts on demand, and stops the idle ones unless a `keep_alive` block is open. It is thread-safe."""

    def __init__(self) -> None:
        self.forget_hosts()

    def forget_hosts(self) -> None:
        """Start over, as a forked process must: the hosts belong to its parent."""
        self._lock = threading.RLock()  # the garbage collector may close an ensemble while the lock is held
        self._hosts: list[Host] = []
        self._blocks: set[object] = set()
        self._running: dict[HostedProcess, Host] = {}
        self._needs_sklearn = False
        self._upcoming: Libraries | None = None

    @contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Let all subcommands within the block share their imports."""
        block = object()
        with self._lock:
            self._blocks.add(block)
        try:
            yield
        finally:
            with self._lock:
                self._blocks.discard(block)
                self._clean_up()

    def start_host(self, modules: Sequence[str]) -> None:
        """Start a host ahead of its first subcommand, so that its imports overlap with those of this process."""
        with self._lock:
            self._hosts.append(Host(Interpreter.from_process(), modules))

    def expect_libraries(self, libraries: Libraries) -> None:
        """Announce the needs of a later subcommand, so that no earlier one makes the host unsuitable for it."""
        self._needs_sklearn |= libraries.needs_sklearn

    @contextmanager
    def import_meanwhile(self, libraries: Libraries) -> Iterator[None]:
        """Let the host of a subcommand without libraries in this block import those of later ones while it runs."""
        with self._lock:
            is_useful = bool(self._blocks) and not any(host.libraries.modules for host in self._hosts)
            self._upcoming = libraries if is_useful else None
        try:
            yield
        finally:
            self._upcoming = None

    def fork(
        self, interpreter: Interpreter, needed: Libraries, request: ForkRequest, streams: Sequence[int]
    ) -> HostedProcess:
        """Start a process in a suitable host, which lives at least until `release`; see `Host.fork`."""
        with self._lock, self.keep_alive():
            host = self._find_host(interpreter, needed)
            if host is None:
                host = Host(interpreter)
                self._hosts.append(host)
            if not needed.modules and self._upcoming is not None:
                needed = self._upcoming
                request = replace(request, forks_first=True)
            if self._needs_sklearn and not host.libraries.hidden:
                needed = replace(needed, needs_sklearn=True)
            host.libraries = host.libraries.merge(needed)
            request = replace(request, modules=needed.modules, hidden=host.libraries.hidden, named=needed.named)
            if request.ends_host:
                is_shared = host in self._running.values()
                request = replace(request, ends_host=not is_shared and adopt_orphans())
            process = host.fork(request, streams)
            self._running[process] = host
            if request.ends_host:
                self._close_idle_hosts()
            return process

    def release(self, process: HostedProcess) -> None:
        """Record that a process no longer needs its host."""
        with self._lock:
            self._running.pop(process, None)
            self._clean_up()

    def _find_host(self, interpreter: Interpreter, needed: Libraries) -> Host | None:
        for host in self._hosts:
            if host.is_alive and host.interpreter == interpreter and needed.can_follow(host.libraries):
                return host
        return None

    def _clean_up(self) -> None:
        if not self._blocks:
            self._needs_sklearn = False
            self._close_idle_hosts()

    def _close_idle_hosts(self) -> None:
        idle = set(self._hosts) - set(self._running.values())
        self._hosts = [host for host in self._hosts if host not in idle]
        for host in idle:
            host.close()


HOSTS = HostPool()
os.register_at_fork(after_in_child=HOSTS.forget_hosts)
