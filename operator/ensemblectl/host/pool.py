"""The hosts of this process: which one runs a subcommand, and how long they live."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from ensemblectl.host.libraries import Libraries
from ensemblectl.host.process import Host, HostedProcess, Interpreter
from ensemblectl.host.protocol import ForkRequest


class HostPool:
    """Starts hosts on demand, and stops them when the last `keep_alive` block ends. It is thread-safe."""

    def __init__(self) -> None:
        self.forget_hosts()

    def forget_hosts(self) -> None:
        """Start over, as a forked process must: the hosts belong to its parent."""
        self._lock = threading.RLock()  # the garbage collector may close an ensemble while the lock is held
        self._hosts: list[Host] = []
        self._users: set[object] = set()
        self._needs_sklearn = False

    @contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Let all subcommands within the block share their imports."""
        user = object()
        with self._lock:
            self._users.add(user)
        try:
            yield
        finally:
            with self._lock:
                self._users.discard(user)
                if not self._users:
                    self._close_hosts()

    def expect_libraries(self, libraries: Libraries) -> None:
        """Announce the needs of a later subcommand, so that no earlier one makes the host unsuitable for it."""
        self._needs_sklearn |= libraries.needs_sklearn

    def fork(
        self, interpreter: Interpreter, needed: Libraries, request: ForkRequest, streams: Sequence[int]
    ) -> HostedProcess:
        """Start a process in a suitable host; see `Host.fork`. Call this within `keep_alive`."""
        with self._lock:
            host = self._find_host(interpreter, needed)
            if host is None:
                host = Host(interpreter)
                self._hosts.append(host)
            if self._needs_sklearn and not host.libraries.hidden:
                needed = replace(needed, needs_sklearn=True)
            host.libraries = host.libraries.merge(needed)
            return host.fork(replace(request, modules=needed.modules, hidden=host.libraries.hidden), streams)

    def _find_host(self, interpreter: Interpreter, needed: Libraries) -> Host | None:
        for host in self._hosts:
            if host.is_alive and host.interpreter == interpreter and needed.can_follow(host.libraries):
                return host
        return None

    def _close_hosts(self) -> None:
        self._needs_sklearn = False
        while self._hosts:
            self._hosts.pop().close()


HOSTS = HostPool()
os.register_at_fork(after_in_child=HOSTS.forget_hosts)
