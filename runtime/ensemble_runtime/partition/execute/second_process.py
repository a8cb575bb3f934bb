"""The process of the second device: opens its sessions, and runs its part of each batch when the first run begins.

The processes tell each other by flags in shared memory that a tensor is ready, within a microsecond or two. This one
ends with the process that started it.
"""

from __future__ import annotations

import mmap
import os
import platform
import select
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle
from threading import Lock
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.devices.resources import release_memory_eagerly, retain_freed_memory
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError
from ensemble_runtime.partition.execute.sessions import descriptor_path, make_run_callable, open_session
from ensemble_runtime.util.process import die_with_pipe

CACHE_LINE = 64
"""Bytes of a flag: a cache line of its own, since one process writes what the other one watches."""
_SPINS = range(20_000)
"""At a word; one takes about 50 ns."""
_SEQUENCE_LIMIT = 2**32
_RECHECK_MS = 1
"""Milliseconds."""
_TOTAL_STORE_ORDER = platform.machine() in {"x86_64", "AMD64"}
"""Whether this processor shows what it writes, and reads what others write, in the program's order."""


def flag_view(shared: mmap.mmap, size: int) -> memoryview:
    """The flags at the beginning of shared memory: a word of each of its cache lines."""
    return memoryview(shared)[:size].cast("I")[:: CACHE_LINE // 4]


def next_sequence(turn: int) -> int:
    """The turn after a turn; never 0, which is what flags hold at first."""
    return turn % (_SEQUENCE_LIMIT - 1) + 1


class FlagChannel:
    """One process's end: it sets flags for the other one, and waits for those that the other one sets.

    A flag holds the number of the batch for which it was set, so it need not be reset.
    """

    def __init__(self, own: int, other: int, peer: int, asleep: tuple[memoryview, memoryview]) -> None:
        """An end.

        Args:
            own: An eventfd that the other process writes to.
            other: The one that it reads.
            peer: A socket that the other process holds the far end of; it is readable only if something was said, or
                if the process is gone.
            asleep: A word of shared memory in which this process says that it sleeps, and one for the other.
        """
        self._own, self._other, self._peer = own, other, peer
        self._asleep, self._other_asleep = asleep
        self._poll = select.poll()
        for descriptor in (own, peer):
            self._poll.register(descriptor, select.POLLIN)
        self._lock = Lock()
        self._lock.acquire()

    def open(self, flags: memoryview, flag: int, turn: int) -> None:
        """Set a flag, and wake the other process if it sleeps.

        Both devices wait for this between chunks: a process that goes to sleep checks twice, which saves a fence here.

        Args:
            flags: Of `flag_view`.
            flag: Which one.
            turn: For which turn.
        """
        if not _TOTAL_STORE_ORDER:
            self._fence()
        flags[flag] = turn
        if self._other_asleep[0]:
            os.eventfd_write(self._other, 1)

    def seen(self, flags: memoryview, flag: int, turn: int) -> bool:
        """Whether a flag is open."""
        if flags[flag] != turn:
            return False
        if not _TOTAL_STORE_ORDER:
            self._fence()
        return True

    def passed(self, flags: memoryview, flag: int, turn: int) -> bool:
        """Whether a flag is open, or becomes so within about 1 ms."""
        for _ in _SPINS:
            if flags[flag] == turn:
                if not _TOTAL_STORE_ORDER:
                    self._fence()
                return True
        return False

    def sleep(self, flags: memoryview, flag: int, turn: int) -> bool:
        """Sleep until a flag is set, or woken for another reason; returns whether there is a message."""
        self._asleep[0] = 1
        self._fence()
        ready: set[int] = set()
        try:
            # The process that sets the flag at this moment may not have seen yet that this one sleeps, nor this one
            # what was written to the flag; a millisecond later it has long arrived.
            for patience in (_RECHECK_MS, None):
                if flags[flag] == turn:
                    return False
                ready = {descriptor for descriptor, _ in self._poll.poll(patience)}
                if ready:
                    break
        finally:
            self._asleep[0] = 0
        if self._own in ready:
            os.eventfd_read(self._own)
        return self._peer in ready

    def wait(self, flags: memoryview, flag: int, turn: int) -> None:
        """Wait until a flag is set.

        Raises:
            SystemExit: The other process is gone; what it held is lost, and this one has to begin anew.
        """
        while not self.passed(flags, flag, turn):
            if self.sleep(flags, flag, turn) and flags[flag] != turn:
                raise SystemExit("the process of the other device is gone")

    def _fence(self) -> None:
        """A memory barrier between earlier and later writes."""
        self._lock.release()
        self._lock.acquire()


STARTED, PLAN, DONE, FAILED, *ASLEEP = range(6)
"""Lines of the memory that both processes always share: the turn that the first one has begun, the number of the plan
that it goes by, the turn that the second one is through, the turn in which something failed, and who sleeps."""
CONTROL_BYTES = 6 * CACHE_LINE


@dataclass(frozen=True)
class TensorLocation:
    """Where in shared memory a tensor is, and what a session calls it."""

    name: str
    datatype: str
    shape: tuple[int, ...]
    offset: int


@dataclass(frozen=True)
class RemoteRun:
    """A run of the second device."""

    wait: int | None
    """The flag to wait for."""
    session: int | None
    """None: nothing to compute."""
    inputs: tuple[TensorLocation, ...]
    outputs: tuple[TensorLocation, ...]
    tell: int | None
    """The flag to open."""


class Step(NamedTuple):
    """A bound run; a tuple, since it is unpacked between any two runs."""

    wait: int | None
    compute: Callable[[], None] | None
    tell: int | None


def run_steps(steps: Sequence[Step], channel: FlagChannel, flags: memoryview, turn: int) -> BaseException | None:
    """Compute one device's runs in order; after a failure only wait and tell, so that the other device gets through."""
    failure: BaseException | None = None
    for wait, compute, tell in steps:
        if wait is not None:
            channel.wait(flags, wait, turn)
        if failure is None and compute is not None:
            try:
                compute()
            except Exception as error:
                failure = error
        if tell is not None:
            channel.open(flags, tell, turn)
    return failure


def sleep_flags(control: memoryview, device: int) -> tuple[memoryview, memoryview]:
    """Where the process of a device says that it sleeps, and where the other one does."""
    here, there = (control[line:] for line in (ASLEEP[device], ASLEEP[1 - device]))
    return here, there


class _SecondProcess:
    """What the process holds."""

    def __init__(self, peer: Connection, channel: FlagChannel, control: memoryview) -> None:
        self._peer = peer
        self._channel = channel
        self._control = control
        self._sessions: dict[int, Any] = {}
        self._plans: dict[int, tuple[list[Step], memoryview]] = {}
        self._device: Device | None = None
        self._failure: Exception | None = None

    def live(self) -> None:
        """Serve batches and commands until the first process closes its socket."""
        turn = 1
        while True:
            if self._channel.passed(self._control, STARTED, turn):
                steps, flags = self._plans[self._control[PLAN]]
                failure = run_steps(steps, self._channel, flags, turn)
                if failure is not None:
                    self._failure = failure if isinstance(failure, Exception) else None
                    self._control[FAILED] = turn
                self._channel.open(self._control, DONE, turn)
                turn = next_sequence(turn)
            elif self._channel.sleep(self._control, STARTED, turn):
                try:
                    order, *arguments = self._peer.recv()
                except (EOFError, ConnectionError):
                    return
                self._peer.send(self._answered(order, arguments))

    def _answered(self, order: str, arguments: list[Any]) -> Exception | None:
        try:
            getattr(self, order)(*arguments)
        except EnsembleError as error:
            return error
        except Exception as error:  # whatever it is, the first process has to hear of it, and may not know its class
            return RuntimeError(str(error))
        return None

    def begin(self, device: Device) -> None:
        """Bind to a device."""
        self._device = device
        if device.kind is DeviceKind.CPU and device.cores:  # under a quota it has none of its own
            try:
                os.sched_setaffinity(0, device.cores)
            except OSError as error:
                raise DeviceUnavailableError(f"{device.name}: cannot pin to its cores: {error.strerror}") from error

    def open(self, number: int) -> None:
        """Open a session."""
        assert self._device is not None, "begun"
        descriptor = recv_handle(self._peer)
        try:
            self._sessions[number] = open_session(descriptor_path(descriptor), self._device)
        finally:
            os.close(descriptor)

    def bind(self, number: int, size: int, flags: int, parts: tuple[RemoteRun, ...]) -> None:
        """Bind runs to memory that is shared; by now all sessions are open."""
        retain_freed_memory()
        descriptor = recv_handle(self._peer)
        shared = mmap.mmap(descriptor, size)
        os.close(descriptor)
        base = np.frombuffer(shared, np.uint8).ctypes.data
        steps = []
        for part in parts:
            compute = None
            if part.session is not None:
                session = self._sessions[part.session]
                binding = session.io_binding()
                for at in part.inputs:
                    binding.bind_input(at.name, "cpu", 0, np.dtype(at.datatype), at.shape, base + at.offset)
                for at in part.outputs:
                    binding.bind_output(at.name, "cpu", 0, np.dtype(at.datatype), at.shape, base + at.offset)
                compute = make_run_callable(session, binding)
            steps.append(Step(part.wait, compute, part.tell))
        self._plans[number] = (steps, flag_view(shared, flags))

    def drop(self, number: int) -> None:
        """Forget a plan."""
        del self._plans[number]

    def why(self) -> None:
        """Raise what failed in the last turn."""
        assert self._failure is not None, "asked only after a failure"
        raise self._failure


def main(peer: int, own: int, other: int, shared: int, life: int) -> None:
    """Run the process of the second device over these descriptors."""
    for number in (signal.SIGINT, signal.SIGTERM):  # the first process decides when to end
        signal.signal(number, signal.SIG_IGN)
    die_with_pipe(life)
    release_memory_eagerly()
    control = flag_view(mmap.mmap(shared, CONTROL_BYTES), CONTROL_BYTES)
    _SecondProcess(Connection(peer), FlagChannel(own, other, peer, sleep_flags(control, 1)), control).live()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
