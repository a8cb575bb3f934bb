"""Semaphores in memory that processes share. They take no descriptor, however many processes ring each other."""

from __future__ import annotations

import ctypes
import mmap
import time

_SEMAPHORE_BYTES = 64
"""Bytes for each: a cache line."""

_MAX_WAIT_SECONDS = 1e6
"""Seconds of a sleep."""

_LIBC = ctypes.CDLL(None)
_LIBC_WITH_GIL = ctypes.PyDLL(None)
"""The same library, for calls that never block: threads that wait for Python are not let in before them."""
for _call in (_LIBC.sem_init, _LIBC.sem_wait, _LIBC.sem_timedwait, _LIBC_WITH_GIL.sem_trywait, _LIBC_WITH_GIL.sem_post):
    _call.argtypes = [ctypes.c_void_p]
_HAS_CLOCKWAIT = hasattr(_LIBC, "sem_clockwait")
"""Whether a sleep ends in time though somebody sets the clock: from glibc 2.30 on."""
if _HAS_CLOCKWAIT:
    _LIBC.sem_clockwait.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p]


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class Semaphore:
    """Wakes one process, as an eventfd does; processes that are forked later share it."""

    __slots__ = ("_memory", "_place")

    def __init__(self, memory: mmap.mmap, place: int) -> None:
        self._memory = memory  # it is there for as long as this is
        self._place = ctypes.addressof(ctypes.c_char.from_buffer(memory, place))
        _LIBC.sem_init(self._place, 1, 0)

    @staticmethod
    def some(count: int) -> tuple[Semaphore, ...]:
        """So many, in one piece of memory."""
        memory = mmap.mmap(-1, max(1, count) * _SEMAPHORE_BYTES)
        return tuple(Semaphore(memory, i * _SEMAPHORE_BYTES) for i in range(count))

    def ring(self) -> None:
        """Wake the process that sleeps here, or else keep it from sleeping the next time."""
        _LIBC_WITH_GIL.sem_trywait(
            self._place
        )  # one that is busy for long is rung often, and would wake as often for nothing
        _LIBC_WITH_GIL.sem_post(self._place)

    def sleep(self) -> None:
        """Sleep until it was rung; a signal may end it early."""
        _LIBC.sem_wait(self._place)

    def sleep_or(self, seconds: float) -> bool:
        """The same, but no longer than so many seconds; returns whether it was rung."""
        until = (time.monotonic_ns() if _HAS_CLOCKWAIT else time.time_ns()) + int(min(seconds, _MAX_WAIT_SECONDS) * 1e9)
        end = ctypes.byref(_Timespec(until // 10**9, until % 10**9))
        if _HAS_CLOCKWAIT:
            return bool(_LIBC.sem_clockwait(self._place, time.CLOCK_MONOTONIC, end) == 0)
        return bool(_LIBC.sem_timedwait(self._place, end) == 0)
