"""The fork server: a process that has imported the model libraries once and forks prediction processes from itself.

They share its interpreter and libraries page by page, and start in milliseconds. Only for devices without CUDA, which
does not survive a fork; the fork server itself never runs a model.

One of its processes is a spare fork server, which takes its place when it dies: another one that imports the libraries
anew would share no page with the prediction processes that are there.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import socket
from collections.abc import Callable, Iterable
from functools import partial

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.members.loader import preload_modules
from ensemble_runtime.supervise.processes import run_child

READY = b"ready"
"""What the fork server sends once it can fork."""
SPARE = "spare"
"""Role of the process that waits to become the fork server."""


def list_preload_modules(config: RuntimeConfig, members: Iterable[str]) -> tuple[str, ...]:
    """The modules that these members' models need."""
    named = set(members)
    return preload_modules(member for member in config.members if member.name in named)


def run_fork_server(
    channel: socket.socket, modules: tuple[str, ...], parent: int, become: Callable[[int], None]
) -> int:
    """Import, then fork a prediction process for each number that comes down the channel.

    Args:
        channel: A connected SOCK_SEQPACKET socket. Process numbers come in as decimal text; "number pid" goes back.
        modules: What to import beforehand. What cannot be imported is left to the member that needs it, to report.
        parent: The supervisor's pid.
        become: Runs the prediction process of a number in the forked process; does not return.
    """
    for module in modules:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    gc.collect()
    gc.freeze()  # the collector would otherwise write into pages that all children share
    channel.send(READY)
    return _serve(channel, parent, become)


def _serve(channel: socket.socket, parent: int, become: Callable[[int], None]) -> int:
    """Fork what is asked for, until nobody can ask any more."""
    while True:
        message, descriptors, *_ = socket.recv_fds(channel, 64, 1)
        if descriptors:
            own = socket.socket(fileno=descriptors[0])
            _fork_twice(channel, SPARE, partial(run_child, parent, partial(_serve, own, parent, become)))
            own.close()
        elif message:
            _fork_twice(channel, message.decode(), partial(become, int(message)))
        else:
            return 0


def request_spare(channel: socket.socket) -> socket.socket:
    """Have a fork server make its successor; returns the channel to that one.

    Raises:
        OSError: the fork server has died.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        try:
            socket.send_fds(channel, [SPARE.encode()], [theirs.fileno()])
        except OSError:
            ours.close()
            raise
    return ours


def _fork_twice(channel: socket.socket, role: str, become: Callable[[], None]) -> None:
    """Fork so that the supervisor, which adopts orphans, becomes the parent of the new process."""
    between = os.fork()
    if between == 0:
        try:
            pid = os.fork()
            if pid == 0:
                channel.close()
                become()
            channel.send(f"{role} {pid}".encode())
        finally:
            os._exit(0)
    os.waitpid(between, 0)
