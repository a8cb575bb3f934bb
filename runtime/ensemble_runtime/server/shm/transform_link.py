"""Connects transform workers to their gateway, whichever of them starts or restarts first."""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass

DISCONNECTED_EXIT_CODE = 100
"""The exit code of a worker whose gateway has closed their connection. No `EnsembleError` has this code."""
PENDING_WORK_SECONDS = 4.0
"""At a regular stop, the async tasks of saved functions have this long to finish, and then so do their threads."""

_GREETING = struct.Struct("<II")
"""A worker's number and pid."""


@dataclass(frozen=True, slots=True)
class TransformLink:
    """A socket pair that outlives the processes. Over it, each new worker hands its gateway a connection."""

    gateway_end: socket.socket
    worker_end: socket.socket

    @staticmethod
    def create() -> TransformLink:
        """Create the link of one gateway."""
        link = TransformLink(*socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        link.gateway_end.setblocking(False)
        return link

    def connect(self, worker: int, pid: int) -> socket.socket:
        """Return a worker's end of a new connection."""
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self.worker_end, [_GREETING.pack(worker, pid)], [theirs.fileno()])
        return ours

    def accept(self) -> tuple[int, int, socket.socket]:
        """Return the number, the pid and the connection of a new worker.

        Raises:
            BlockingIOError: None is waiting.
        """
        greeting, descriptors, *_ = socket.recv_fds(self.gateway_end, _GREETING.size, 1)
        worker, pid = _GREETING.unpack(greeting)
        return worker, pid, socket.socket(fileno=descriptors[0])
