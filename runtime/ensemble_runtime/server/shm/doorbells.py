"""Doorbells with which processes wake each other: semaphores, or eventfds for processes that also poll other things."""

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

from ensemble_runtime.models.devices import resources
from ensemble_runtime.server.shm.transform_link import TransformLink

_SEMAPHORE_BYTES = 64
"""One cache line per semaphore."""

_MAX_WAIT_SECONDS = 1e6
"""Upper limit of a timed wait."""

_LIBC = ctypes.CDLL(None)
_LIBC_WITH_GIL = ctypes.PyDLL(None)
"""libc without releasing the GIL, for calls that never block: other threads cannot delay them."""
for _call in (_LIBC.sem_init, _LIBC.sem_wait, _LIBC.sem_timedwait, _LIBC_WITH_GIL.sem_trywait, _LIBC_WITH_GIL.sem_post):
    _call.argtypes = [ctypes.c_void_p]
_HAS_CLOCKWAIT = hasattr(_LIBC, "sem_clockwait")
"""Whether timed waits can use the monotonic clock (glibc 2.30 and later)."""
if _HAS_CLOCKWAIT:
    _LIBC.sem_clockwait.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p]

_ONE = (1).to_bytes(8, sys.byteorder)
_SPIN_SECONDS = 0.0004


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class Semaphore:
    """A POSIX semaphore in memory shared with forked processes. It works like an eventfd but needs no descriptor."""

    __slots__ = ("_address", "_memory")

    def __init__(self, memory: mmap.mmap, place: int) -> None:
        self._memory = memory  # keeps the mapping alive
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(memory, place))
        _LIBC.sem_init(self._address, 1, 0)

    @staticmethod
    def create_many(count: int) -> tuple[Semaphore, ...]:
        """Create `count` semaphores in one mapping."""
        memory = mmap.mmap(-1, max(1, count) * _SEMAPHORE_BYTES)
        return tuple(Semaphore(memory, i * _SEMAPHORE_BYTES) for i in range(count))

    def ring(self) -> None:
        """Wake the process that sleeps here, or make its next wait return at once."""
        _LIBC_WITH_GIL.sem_trywait(self._address)  # coalesce rings, or a busy process would wake once for each
        _LIBC_WITH_GIL.sem_post(self._address)

    def clear(self) -> None:
        """Discard a pending ring."""
        _LIBC_WITH_GIL.sem_trywait(self._address)

    def wait(self) -> None:
        """Sleep until rung; a signal may end the wait early."""
        _LIBC.sem_wait(self._address)

    def wait_timeout(self, seconds: float) -> bool:
        """Like `wait`, with a timeout; return whether the semaphore was rung."""
        until = (time.monotonic_ns() if _HAS_CLOCKWAIT else time.time_ns()) + int(min(seconds, _MAX_WAIT_SECONDS) * 1e9)
        end = ctypes.byref(_Timespec(until // 10**9, until % 10**9))
        if _HAS_CLOCKWAIT:
            return bool(_LIBC.sem_clockwait(self._address, time.CLOCK_MONOTONIC, end) == 0)
        return bool(_LIBC.sem_timedwait(self._address, end) == 0)


Doorbell = int | Semaphore
"""An eventfd or a semaphore. An eventfd must be open in every process that rings it, so semaphores are the default."""


@dataclass(frozen=True, slots=True)
class Doorbells:
    """One doorbell for each process that sleeps; every process inherits all of them."""

    processes: tuple[Doorbell, ...]
    turns: tuple[Semaphore, ...]
    """A second doorbell per prediction process, used to wait for a shared device; new requests do not ring it."""
    combiner: int
    gateways: tuple[int, ...]
    spins: bool
    """Whether processes spin briefly before they sleep (see `spin_wait`); true if each can have its own core."""
    transforms: tuple[TransformLink, ...] = ()
    """For each gateway, the link to its transform workers; none without transforms."""

    @staticmethod
    def create(
        processes: int, gateways: int = 1, polling: Collection[int] = (), transform_workers: int = 0
    ) -> Doorbells:
        """Create the doorbells; the prediction processes in `polling` get an eventfd."""
        semaphores = Semaphore.create_many(2 * processes)
        process_count = processes + gateways + transform_workers + 1  # and the combiner
        # A small pod sees all cores of its node, but spinning on them would use up its quota.
        cores = min(len(os.sched_getaffinity(0)), resources.core_quota())
        return Doorbells(
            spins=cores >= process_count,
            processes=tuple(os.eventfd(0, os.EFD_CLOEXEC) if p in polling else semaphores[p] for p in range(processes)),
            turns=semaphores[processes:],
            combiner=os.eventfd(0, os.EFD_CLOEXEC),
            gateways=tuple(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK) for _ in range(gateways)),
            transforms=tuple(TransformLink.create() for _ in range(gateways if transform_workers else 0)),
        )

    def only(self, kept: Collection[int]) -> Doorbells:
        """Close the eventfds of all prediction processes except these, and return the remaining doorbells."""
        processes = list(self.processes)
        for process, doorbell in enumerate(processes):
            if isinstance(doorbell, int) and process not in kept:
                os.close(doorbell)
                processes[process] = -1
        return replace(self, processes=tuple(processes))

    def descriptor(self, process: int) -> int:
        """Return the eventfd of a prediction process that polls."""
        doorbell = self.processes[process]
        assert isinstance(doorbell, int), f"process {process} polls nothing"
        return doorbell


def ring(doorbell: Doorbell) -> None:
    """Wake the process that sleeps on a doorbell. This is also a memory barrier for earlier writes."""
    if isinstance(doorbell, int):
        os.write(doorbell, _ONE)
    else:
        doorbell.ring()


def wait_for_ring(doorbell: Doorbell) -> None:
    """Sleep until the doorbell has been rung since the last call; spurious wake-ups are possible."""
    if isinstance(doorbell, int):
        os.read(doorbell, 8)
    else:
        doorbell.wait()


def wait_for_ring_timeout(seconds: float, doorbell: Doorbell) -> bool:
    """Like `wait_for_ring`, with a timeout that may be infinite; return whether the doorbell was rung."""
    if not isinstance(doorbell, int):
        return doorbell.wait_timeout(seconds)
    waiting = select.poll()  # `select` supports only the first 1,024 descriptors
    waiting.register(doorbell, select.POLLIN)
    rung = bool(waiting.poll(None if seconds == math.inf else seconds * 1e3))
    if rung:
        os.read(doorbell, 8)
    return rung


def spin_wait(waiting: Callable[[], bool]) -> bool:
    """Poll briefly for work, yielding the CPU in between; return whether there is work.

    A core that has slept has cold caches, which doubles the time of the next small batch. So a process spins after
    short batches only. Spinning slows down processes that share the core, because the scheduler may run the spinning
    one until its next tick.
    """
    until = time.perf_counter() + _SPIN_SECONDS
    while not (has_work := waiting()) and time.perf_counter() < until:
        os.sched_yield()
    return has_work
