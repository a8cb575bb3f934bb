"""The fork server: a process that imports the model libraries once and forks prediction processes from itself.

The children share its pages and start in milliseconds. It serves only devices without CUDA, which does not survive a
fork, and never runs a model itself.

It also forks a spare, which replaces it if it dies. A new fork server would import the libraries again, and its
children would share no pages with the earlier ones.

Unlike the toolkit's `clients.host`, it forks within one replica. Its children inherit the arena and the doorbells, and
become children of the supervisor, which restarts them. A host runs whole subcommands, in any interpreter, and shares
nothing with them but imports.
"""

from __future__ import annotations

import gc
import os
import socket
from array import array
from collections.abc import Callable
from functools import partial

from ensemble_runtime.server.supervise.processes import SPARE_FORK_SERVER, run_child
from ensemble_runtime.util.optional_dependencies import preload
from ensemble_runtime.util.processes.shared_imports import preload_libraries, reseed_libraries

READY = b"ready"
"""The message that the fork server sends once it can fork."""


def run_fork_server(
    channel: socket.socket,
    modules: tuple[str, ...],
    parent: int,
    run_role: Callable[[str], int],
    hidden: tuple[str, ...] = (),
    libraries: tuple[str, ...] = (),
) -> int:
    """Import the modules, then fork a process for each role received on the channel.

    Args:
        channel: A connected SOCK_SEQPACKET socket. Requests are roles; replies are "role pid". A request for the
            spare comes with the spare's channel.
        modules: Modules to preload. Import errors are left for the member that needs the module to report.
        parent: The supervisor's pid.
        run_worker: Runs the process of a role in the forked child, and returns its exit code.
        hidden: See `preload`.
        libraries: Further modules that the models' files name; see `preload_libraries`.
    """
    preload(modules, hidden)
    preload_libraries(libraries)
    gc.collect()
    gc.freeze()  # the collector would otherwise write into pages that all children share
    return serve_fork_requests(channel, parent, run_role)


def serve_fork_requests(channel: socket.socket, parent: int, run_role: Callable[[str], int]) -> int:
    """Report that this process is ready, and fork a child for each request; see `run_fork_server`."""
    channel.send(READY)
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, 64, 1)
        role = message.decode()
        if not role:
            return 0
        if role == SPARE_FORK_SERVER:
            with socket.socket(fileno=descriptors[0]) as spare_channel:
                _fork_twice(channel, role, parent, partial(serve_fork_requests, spare_channel, parent, run_role))
        else:
            _fork_twice(channel, role, parent, partial(run_role, role))


def _fork_twice(channel: socket.socket, role: str, parent: int, main: Callable[[], int]) -> None:
    """Fork so that the supervisor, which adopts orphans, becomes the parent of the new process."""
    between = os.fork()
    if between == 0:
        try:
            pid = os.fork()
            if pid == 0:
                channel.close()
                reseed_libraries()
                run_child(parent, main)
            channel.send(f"{role} {pid}".encode())
        finally:
            os._exit(0)
    os.waitpid(between, 0)


def request_spare(channel: socket.socket) -> socket.socket:
    """Ask a fork server to fork its spare, and return the channel to the spare.

    Raises:
        OSError: The fork server is dead, or its channel is full.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [theirs.fileno()]))
        try:
            channel.sendmsg([SPARE_FORK_SERVER.encode()], [rights], socket.MSG_DONTWAIT)  # `send_fds` drops the flag
        except OSError:
            ours.close()
            raise
    return ours
