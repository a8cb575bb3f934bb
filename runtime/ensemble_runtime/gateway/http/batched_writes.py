"""Writes the responses of many connections with one `io_submit` system call.

A batch completes the requests of many connections at once. Separate writes would each wake a client, and a client on
the same machine could preempt the gateway between them. On non-blocking sockets, Linux AIO completes before the call
returns.
"""

from __future__ import annotations

import ctypes
import platform
from asyncio import AbstractEventLoop, Transport

_MAX_BATCH = 64
"""Responses per system call."""
_SLOT_BYTES = 2_048
"""Larger responses are written individually."""

# Syscall numbers of io_setup, io_submit and io_getevents, on x86-64 and in the generic table.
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
"""64-bit words of the kernel's `struct io_event`: slot, request, result and secondary result."""


class BatchedWriter:
    """Collects at most one write per connection and submits them at the end of the event loop iteration."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._syscall = ctypes.PyDLL(None).syscall
        self._syscall.restype = ctypes.c_long
        self._context = ctypes.c_ulong(0)
        # io_setup fails if seccomp forbids it or the machine's AIO contexts are exhausted.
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
        # Strided views are several times faster than ctypes field access.
        self._fds = memoryview(requests).cast("I")[_Iocb.fd.offset // 4 :: _IOCB_BYTES // 4]
        self._lengths = memoryview(requests).cast("Q")[_Iocb.length.offset // 8 :: _IOCB_BYTES // 8]
        self._pending: dict[Transport, bytes] = {}

    def get_fd(self, transport: Transport) -> int | None:
        """Return the descriptor to pass to `write`, or None if writes must go through the transport."""
        if not self._is_available or transport.get_extra_info("sslcontext") is not None:
            return None
        connection = transport.get_extra_info("socket")
        return None if connection is None else int(connection.fileno())

    def write(self, transport: Transport, fd: int | None, data: bytes) -> None:
        """Write to a connection, at the latest before any connection is read again.

        Args:
            transport: The connection's transport.
            fd: The result of `get_fd`. None writes immediately.
            data: A complete response.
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
        """Submit the pending writes. Call this before closing a connection or passing it to aiohttp."""
        pending, self._pending = self._pending, {}
        # A write must not overtake buffered data, and a closed descriptor may have been reused.
        is_writable = [not (transport.is_closing() or transport.get_write_buffer_size()) for transport in pending]
        sent = self._submit(len(pending)) if all(is_writable) and len(pending) > 1 else {}
        for slot, (transport, data) in enumerate(pending.items()):
            if (count := sent.get(slot, 0)) < len(data) and not transport.is_closing():
                transport.write(data[max(count, 0) :])  # the transport also reports errors

    def _submit(self, count: int) -> dict[int, int]:
        """Submit the first `count` slots, and return the bytes written or a negative errno for each."""
        submitted = self._syscall(_SUBMIT, self._context, count, self._pointers)
        if submitted <= 0:
            return {}
        done = self._syscall(_EVENTS, self._context, submitted, submitted, self._results_at, None)
        results = self._results[: _EVENT_WORDS * done].tolist()
        return dict(zip(results[::_EVENT_WORDS], results[2::_EVENT_WORDS], strict=True))


def _address(buffer: bytearray) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))
