"""The program server: a process that loads a version's record functions once, and forks their workers from itself.

The workers share its pages, and one that ends is replaced in milliseconds. It never runs a record. If the program
would not survive a fork, it exits, and each worker then loads the program itself. Each set of workers has one.

That of a web app outlives its workers in either case, so that the files which they have written do too.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.programs.functions.project.scratch import hold_folders
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.supervise.fork_server import READY, serve_fork_requests

_DECLINED = b"declined"


def format_program_role(worker_set: int) -> str:
    """Return the name of a set's program server in logs."""
    return f"program-server-{worker_set + 1}"


class ProgramServer:
    """The supervisor's side of one set's program server. Its channel outlives the processes."""

    def __init__(self, worker_set: int) -> None:
        self.worker_set = worker_set
        self.role = format_program_role(worker_set)
        self.channel, self._server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.is_ready = False
        self.has_declined = False
        """Whether the workers of the set's present version load the program themselves."""

    def request_fork(self, role: str) -> bool:
        """Ask for a worker, and return whether the request was sent."""
        if not self.is_ready:
            return False
        with suppress(BlockingIOError):
            self.channel.send(role.encode(), socket.MSG_DONTWAIT)
            return True
        return False

    def read_forks(self) -> Iterator[tuple[str, int]]:
        """Yield the role and the pid of each worker that has been forked since the last call."""
        for message in _drain(self.channel):
            if message == READY:
                self.is_ready = True
            elif message == _DECLINED:
                self.has_declined = True
            else:
                role, pid = message.decode().split()
                yield role, int(pid)

    def record_exit(self) -> None:
        """Forget the requests that the process has not read."""
        self.is_ready = False
        for _ in _drain(self._server_end):
            pass

    def run(self, arena: Arena, doorbells: Doorbells, supervisor: int, register: Callable[[str], int]) -> int:
        """Run the program server in this process. `register` returns a role's worker once the supervisor knows it."""
        from ensemble_runtime.server.workers.process import load_shared_program  # imported on demand

        run_worker = load_shared_program(arena, doorbells, self.worker_set)
        if run_worker is None:
            self._server_end.send(_DECLINED)
            if find_app_options(arena.config) is not None:
                hold_folders()
            return 0
        return serve_fork_requests(self._server_end, supervisor, partial(_run_worker, run_worker, register))


def _run_worker(run_worker: Callable[[int], int], register: Callable[[str], int], role: str) -> int:
    return run_worker(register(role))


def _drain(channel: socket.socket) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield channel.recv(64, socket.MSG_DONTWAIT)
