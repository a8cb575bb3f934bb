"""Doorbells, by which processes wake each other: semaphores, or eventfds for those that await other things as well."""

from __future__ import annotations

import ctypes
import math
import mmap
import os
import select
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

# Semaphores in memory that processes share. They take no descriptor, however many processes ring each other.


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


Doorbell = int | Semaphore
"""An eventfd's descriptor, or a semaphore. Each descriptor would have to be open in every process that rings it."""

_ONE = (1).to_bytes(8, sys.byteorder)
_SPIN_SECONDS = 0.0004


@dataclass(frozen=True, slots=True)
class Doorbells:
    """One doorbell for each process that sleeps; every process inherits all of them."""

    workers: tuple[Doorbell, ...]
    turns: tuple[Semaphore, ...]
    """Further ones on which prediction processes wait for their device, so that new requests do not wake them."""
    combiner: int
    gateways: tuple[int, ...]
    sequence: int
    """A memory barrier, on which no process sleeps: cells write to it between their report and their next read."""

    spins: bool
    """Whether processes look for work a little longer before they sleep (see `spin_wait`): where each may have a core."""

    @staticmethod
    def create(workers: int, gateways: int = 1, polling: Collection[int] = ()) -> Doorbells:
        """Make the doorbells; `polling`: the prediction processes that need a descriptor."""
        semaphores = Semaphore.some(2 * workers)
        return Doorbells(
            spins=len(os.sched_getaffinity(0)) >= workers + gateways + 1,  # and the combiner
            workers=tuple(os.eventfd(0, os.EFD_CLOEXEC) if p in polling else semaphores[p] for p in range(workers)),
            turns=semaphores[workers:],
            combiner=os.eventfd(0, os.EFD_CLOEXEC),
            gateways=tuple(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK) for _ in range(gateways)),
            sequence=os.eventfd(0, os.EFD_CLOEXEC),
        )

    def only(self, processes: Collection[int]) -> Doorbells:
        """Close the descriptors of all other prediction processes, which this process never rings."""
        workers = list(self.workers)
        for process, doorbell in enumerate(workers):
            if isinstance(doorbell, int) and process not in processes:
                os.close(doorbell)
                workers[process] = -1
        return replace(self, workers=tuple(workers))

    def descriptor(self, process: int) -> int:
        """The doorbell of a prediction process that polls."""
        doorbell = self.workers[process]
        assert isinstance(doorbell, int), f"process {process} polls nothing"
        return doorbell


def ring(doorbell: Doorbell) -> None:
    """Wake the process that sleeps on a doorbell; that is also a barrier, so earlier writes are seen."""
    if isinstance(doorbell, int):
        os.write(doorbell, _ONE)
    else:
        doorbell.ring()


def wait_for_ring(doorbell: Doorbell) -> None:
    """Sleep until the doorbell has been rung since the last call; it may end early."""
    if isinstance(doorbell, int):
        os.read(doorbell, 8)
    else:
        doorbell.sleep()


def wait_for_ring_timeout(seconds: float, doorbell: Doorbell) -> bool:
    """The same, but no longer than so many seconds, which may be infinite; returns whether it was rung."""
    if not isinstance(doorbell, int):
        return doorbell.sleep_or(seconds)
    waiting = select.poll()  # `select` knows only the first 1,024 descriptors
    waiting.register(doorbell, select.POLLIN)
    rung = bool(waiting.poll(None if seconds == math.inf else seconds * 1e3))
    if rung:
        os.read(doorbell, 8)
    return rung


def spin_wait(waiting: Callable[[], bool]) -> bool:
    """Poll for work a little longer before sleeping, and yield meanwhile; returns whether there is some.

    A core that falls asleep wakes up cold: the next small batch then takes twice as long. So a process whose work is
    short polls after it; one whose batches take milliseconds gains nothing, and an idle one sleeps. Processes that
    share cores are slowed down by it: the scheduler may run the polling one until its next tick.
    """
    until = time.perf_counter() + _SPIN_SECONDS
    while not (came := waiting()) and time.perf_counter() < until:
        os.sched_yield()
    return came
