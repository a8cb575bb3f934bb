"""The answers to many clients in one system call.

Members answer the requests of many connections at once. Written one by one, each answer would wake its client, and one
on the same machine may take the core between any two of them.

This is Linux's native asynchronous I/O, `io_submit`; on sockets that do not block it is done when the call returns.
"""

from __future__ import annotations

import ctypes
import platform
from asyncio import AbstractEventLoop, Transport

_MOST = 64
"""Answers in one call."""
_ROOM = 2_048
"""Bytes of an answer; longer ones are written by themselves."""

# Numbers of io_setup, io_submit and io_getevents: those of x86-64, and those that newer architectures share.
_SETUP, _SUBMIT, _EVENTS = (206, 209, 208) if platform.machine() == "x86_64" else (0, 2, 4)
_WRITE = 1


class _Request(ctypes.Structure):
    """The kernel's `struct iocb`."""

    _fields_ = (
        ("place", ctypes.c_uint64),
        ("key", ctypes.c_uint64),
        ("operation", ctypes.c_uint16),
        ("priority", ctypes.c_int16),
        ("file", ctypes.c_uint32),
        ("data", ctypes.c_uint64),
        ("length", ctypes.c_uint64),
        ("others", ctypes.c_uint64 * 3),
    )


_SIZE = ctypes.sizeof(_Request)
_RESULT = 4
"""Words of the kernel's `struct io_event`: place, request, result and a second one."""


class JointWrites:
    """What is written in one turn of the event loop, each to a connection of its own, leaves at its end."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._call = ctypes.PyDLL(None).syscall
        self._call.restype = ctypes.c_long
        self._context = ctypes.c_ulong(0)
        # It may be forbidden, or other programs of this machine may have all that there is.
        self._able = self._call(_SETUP, _MOST, ctypes.byref(self._context)) == 0
        room, requests, results = bytearray(_MOST * _ROOM), bytearray(_MOST * _SIZE), bytearray(_MOST * _RESULT * 8)
        self._requests = (_Request * _MOST).from_buffer(requests)
        for place, request in enumerate(self._requests):
            request.operation, request.place, request.data = _WRITE, place, _address(room) + place * _ROOM
        self._places = (ctypes.c_void_p * _MOST)(*range(_address(requests), _address(requests) + len(requests), _SIZE))
        self._results_at = ctypes.c_void_p(_address(results))
        self._room, self._results = memoryview(room), memoryview(results).cast("q")
        # A word at a time: a field of a structure costs several times as much.
        self._files = memoryview(requests).cast("I")[_Request.file.offset // 4 :: _SIZE // 4]
        self._lengths = memoryview(requests).cast("Q")[_Request.length.offset // 8 :: _SIZE // 8]
        self._waiting: dict[Transport, bytes] = {}

    def file(self, transport: Transport) -> int | None:
        """What `write` needs to know of a connection; None if all has to go through its transport."""
        if not self._able or transport.get_extra_info("sslcontext") is not None:
            return None
        connection = transport.get_extra_info("socket")
        return None if connection is None else int(connection.fileno())

    def write(self, transport: Transport, file: int | None, data: bytes) -> None:
        """Write to a connection: now, or before any connection is read from again.

        Args:
            transport: The connection's.
            file: What `file` has said of it; None: write now.
            data: An answer.
        """
        if transport in self._waiting or len(self._waiting) == _MOST:
            self.flush()
        waiting, size = self._waiting, len(data)
        if file is None or size > _ROOM:
            transport.write(data)
            return
        place = len(waiting)
        if not place:
            self._loop.call_soon(self.flush)
        start = place * _ROOM
        self._room[start : start + size] = data
        self._files[place], self._lengths[place] = file, size
        waiting[transport] = data

    def flush(self) -> None:
        """Write what waits. To be called before a connection is closed, or passed on."""
        waiting, self._waiting = self._waiting, {}
        # Behind what a transport holds back; and a closed connection's file may be another one by now.
        free = [not (transport.is_closing() or transport.get_write_buffer_size()) for transport in waiting]
        sent = self._submit(len(waiting)) if all(free) and len(waiting) > 1 else {}
        for place, (transport, data) in enumerate(waiting.items()):
            if (count := sent.get(place, 0)) < len(data) and not transport.is_closing():
                transport.write(data[max(count, 0) :])  # it tells of errors, too

    def _submit(self, count: int) -> dict[int, int]:
        """Write the first so many; returns for each how many bytes were taken, or a negative error."""
        submitted = self._call(_SUBMIT, self._context, count, self._places)
        if submitted <= 0:
            return {}
        done = self._call(_EVENTS, self._context, submitted, submitted, self._results_at, None)
        results = self._results[: _RESULT * done].tolist()
        return dict(zip(results[::_RESULT], results[2::_RESULT], strict=True))


def _address(buffer: bytearray) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))
