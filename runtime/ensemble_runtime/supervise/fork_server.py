"""The fork server: a process that imports the model libraries once and forks prediction processes from itself.

The children share its pages and start in milliseconds. It serves only devices without CUDA, which does not survive a
fork, and never runs a model itself.

If it dies, the supervisor starts another, whose children share no library pages with the earlier ones.
"""

from __future__ import annotations

import gc
import os
import socket
from collections.abc import Callable
from functools import partial

from ensemble_runtime.supervise.processes import run_child
from ensemble_runtime.util.optional_dependencies import preload

READY = b"ready"
"""The message that the fork server sends once it can fork."""


def run_fork_server(
    channel: socket.socket,
    modules: tuple[str, ...],
    parent: int,
    run_worker: Callable[[str], int],
    hidden: tuple[str, ...] = (),
) -> int:
    """Import the modules, then fork a worker for each role received on the channel.

    Args:
        channel: A connected SOCK_SEQPACKET socket. Requests are roles; replies are "role pid".
        modules: Modules to preload. Import errors are left for the member that needs the module to report.
        parent: The supervisor's pid.
        run_worker: Runs the worker of a role in the forked child, and returns its exit code.
        hidden: See `preload`.
    """
    preload(modules, hidden)
    gc.collect()
    gc.freeze()  # the collector would otherwise write into pages that all children share
    channel.send(READY)
    while role := channel.recv(64).decode():
        _fork_twice(channel, role, parent, partial(run_worker, role))
    return 0


def _fork_twice(channel: socket.socket, role: str, parent: int, main: Callable[[], int]) -> None:
    """Fork so that the supervisor, which adopts orphans, becomes the parent of the new process."""
    between = os.fork()
    if between == 0:
        try:
            pid = os.fork()
            if pid == 0:
                channel.close()
                run_child(parent, main)
            channel.send(f"{role} {pid}".encode())
        finally:
            os._exit(0)
    os.waitpid(between, 0)
