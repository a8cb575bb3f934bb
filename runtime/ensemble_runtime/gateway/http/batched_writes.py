"""The answers to many clients in one system call.

Members answer the requests of many connections at once. Written one by one, each answer would wake its client, and one
on the same machine may take the core between any two of them.

This is Linux's native asynchronous I/O, `io_submit`; on sockets that do not block it is done when the call returns.
"""

from __future__ import annotations

import ctypes
import platform
from asyncio import AbstractEventLoop, Transport

_MAX_BATCH = 64
"""Answers in one call."""
_SLOT_BYTES = 2_048
"""Bytes of an answer; longer ones are written by themselves."""

# Numbers of io_setup, io_submit and io_getevents: those of x86-64, and those that newer architectures share.
_SETUP, _SUBMIT, _EVENTS = (206, 209, 208) if platform.machine() == "x86_64" else (0, 2, 4)
_WRITE = 1


class _Iocb(ctypes.Structure):
    """The kernel's `struct iocb`."""

    _fields_ = (
        ("slot", ctypes.c_uint64),
        ("key", ctypes.c_uint64),
        ("operation", ctypes.c_uint16),
        ("priority", ctypes.c_int16),
        ("fd", ctypes.c_uint32),
        ("data", ctypes.c_uint64),
        ("length", ctypes.c_uint64),
        ("reserved", ctypes.c_uint64 * 3),
    )


_IOCB_BYTES = ctypes.sizeof(_Iocb)
_EVENT_WORDS = 4
"""Words of the kernel's `struct io_event`: place, request, result and a second one."""


class BatchedWriter:
    """What is written in one turn of the event loop, each to a connection of its own, leaves at its end."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._syscall = ctypes.PyDLL(None).syscall
        self._syscall.restype = ctypes.c_long
        self._context = ctypes.c_ulong(0)
        # It may be forbidden, or other programs of this machine may have all that there is.
        self._is_available = self._syscall(_SETUP, _MAX_BATCH, ctypes.byref(self._context)) == 0
        buffer, requests, results = (
            bytearray(_MAX_BATCH * _SLOT_BYTES),
            bytearray(_MAX_BATCH * _IOCB_BYTES),
            bytearray(_MAX_BATCH * _EVENT_WORDS * 8),
        )
        self._requests = (_Iocb * _MAX_BATCH).from_buffer(requests)
        for slot, request in enumerate(self._requests):
            request.operation, request.slot, request.data = _WRITE, slot, _address(buffer) + slot * _SLOT_BYTES
        self._pointers = (ctypes.c_void_p * _MAX_BATCH)(
            *range(_address(requests), _address(requests) + len(requests), _IOCB_BYTES)
        )
        self._results_at = ctypes.c_void_p(_address(results))
        self._buffer, self._results = memoryview(buffer), memoryview(results).cast("q")
        # A word at a time: a field of a structure costs several times as much.
        self._fds = memoryview(requests).cast("I")[_Iocb.fd.offset // 4 :: _IOCB_BYTES // 4]
        self._lengths = memoryview(requests).cast("Q")[_Iocb.length.offset // 8 :: _IOCB_BYTES // 8]
        self._pending: dict[Transport, bytes] = {}

    def get_fd(self, transport: Transport) -> int | None:
        """What `write` needs to know of a connection; None if all has to go through its transport."""
        if not self._is_available or transport.get_extra_info("sslcontext") is not None:
            return None
        connection = transport.get_extra_info("socket")
        return None if connection is None else int(connection.fileno())

    def write(self, transport: Transport, fd: int | None, data: bytes) -> None:
        """Write to a connection: now, or before any connection is read from again.

        Args:
            transport: The connection's.
            fd: What `fd` has said of it; None: write now.
            data: An answer.
        """
        if transport in self._pending or len(self._pending) == _MAX_BATCH:
            self.flush()
        pending, size = self._pending, len(data)
        if fd is None or size > _SLOT_BYTES:
            transport.write(data)
            return
        slot = len(pending)
        if not slot:
            self._loop.call_soon(self.flush)
        start = slot * _SLOT_BYTES
        self._buffer[start : start + size] = data
        self._fds[slot], self._lengths[slot] = fd, size
        pending[transport] = data

    def flush(self) -> None:
        """Write what waits. To be called before a connection is closed, or passed on."""
        pending, self._pending = self._pending, {}
        # Behind what a transport holds back; and a closed connection's file may be another one by now.
        is_writable = [not (transport.is_closing() or transport.get_write_buffer_size()) for transport in pending]
        sent = self._submit(len(pending)) if all(is_writable) and len(pending) > 1 else {}
        for slot, (transport, data) in enumerate(pending.items()):
            if (count := sent.get(slot, 0)) < len(data) and not transport.is_closing():
                transport.write(data[max(count, 0) :])  # it tells of errors, too

    def _submit(self, count: int) -> dict[int, int]:
        """Write the first so many; returns for each how many bytes were taken, or a negative error."""
        submitted = self._syscall(_SUBMIT, self._context, count, self._pointers)
        if submitted <= 0:
            return {}
        done = self._syscall(_EVENTS, self._context, submitted, submitted, self._results_at, None)
        results = self._results[: _EVENT_WORDS * done].tolist()
        return dict(zip(results[::_EVENT_WORDS], results[2::_EVENT_WORDS], strict=True))


def _address(buffer: bytearray) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))
