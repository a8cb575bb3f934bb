"""Connects transform workers to the process of a GPU's modules, whichever of them starts or restarts first."""

from __future__ import annotations

import mmap
import socket


class ModuleLink:
    """A socket pair that outlives the processes. Over it, a worker hands the GPU's process each new connection."""

    def __init__(self) -> None:
        self.listener, self._worker_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.backlog = memoryview(mmap.mmap(-1, 8)).cast("Q")
        """The results that the process owes. A member with cells on several GPUs is called on the least busy one."""

    def connect(self) -> socket.socket:
        """Return a worker's end of a new connection. It can be used at once, and waits for the process."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(self._worker_end, [b"\0"], [theirs.fileno()])
        return ours

    def accept(self) -> socket.socket:
        """Return the other end of a new connection."""
        _, descriptors, *_ = socket.recv_fds(self.listener, 1, 1)
        return socket.socket(fileno=descriptors[0])
