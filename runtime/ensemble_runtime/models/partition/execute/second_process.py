"""The second device's process, and the shared-memory flags through which both processes synchronize.

The process opens its sessions and executes its runs of each batch. A flag signals within 1 to 2 us that a tensor is
ready. The process exits with its parent.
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
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError
from ensemble_runtime.models.devices.resources import core_quota, release_memory_eagerly, retain_freed_memory
from ensemble_runtime.models.partition.execute.sessions import descriptor_path, make_run_callable, open_session
from ensemble_runtime.util.processes.lifetime import die_with_pipe

CACHE_LINE = 64
"""Bytes per flag. Each has its own cache line to avoid false sharing."""
_SPINS = range(20_000)
"""Iterations of a busy wait, each about 50 ns."""
_SEQUENCE_LIMIT = 2**32
_TOTAL_STORE_ORDER = platform.machine() in {"x86_64", "AMD64"}
"""Whether the CPU keeps stores in order with stores, and loads with loads."""


def flag_view(shared: mmap.mmap, size: int) -> memoryview:
    """Return the flags at the start of shared memory: one word per cache line."""
    return memoryview(shared)[:size].cast("I")[:: CACHE_LINE // 4]


def next_sequence(sequence: int) -> int:
    """Return the next batch sequence number, skipping 0, which is the initial value of a flag."""
    return sequence % (_SEQUENCE_LIMIT - 1) + 1


class FlagChannel:
    """One end of the channel: sets flags for the other process, and waits for that process's flags.

    A flag holds the sequence number of the batch that it was set for, so it never needs a reset.
    """

    def __init__(self, own: int, other: int, peer: int, asleep: tuple[memoryview, memoryview]) -> None:
        """Create one end.

        Args:
            own: The eventfd that the other process writes to.
            other: The eventfd that the other process reads.
            peer: A socket to the other process, which becomes readable on a message or when that process exits.
            asleep: Shared words that mark this process and the other one as sleeping.
        """
        self._own, self._other, self._peer = own, other, peer
        self._asleep, self._other_asleep = asleep
        self._poll = select.poll()
        for descriptor in (own, peer):
            self._poll.register(descriptor, select.POLLIN)
        has_core_for_each_process = core_quota() >= 2
        self._spins = _SPINS if has_core_for_each_process else range(1)
        self._lock = Lock()
        self._lock.acquire()

    def set_flag(self, flags: memoryview, flag: int, sequence: int) -> None:
        """Set a flag, and wake the other process if it is sleeping.

        Args:
            flags: The result of `flag_view`.
            sequence: The batch's sequence number.
        """
        if not _TOTAL_STORE_ORDER:
            self._fence()
        flags[flag] = sequence
        # Pairs with the fence in `sleep`: either the sleeper sees the flag, or this process sees its marker.
        self._fence()
        if self._other_asleep[0]:
            os.eventfd_write(self._other, 1)

    def is_set(self, flags: memoryview, flag: int, sequence: int) -> bool:
        if flags[flag] != sequence:
            return False
        if not _TOTAL_STORE_ORDER:
            self._fence()
        return True

    def spin(self, flags: memoryview, flag: int, sequence: int) -> bool:
        """Busy-wait for a flag for about 1 ms if the CPU quota allows it, and return whether it is set."""
        for _ in self._spins:
            if flags[flag] == sequence:
                if not _TOTAL_STORE_ORDER:
                    self._fence()
                return True
        return False

    def sleep(self, flags: memoryview, flag: int, sequence: int) -> bool:
        """Sleep until the flag is set or another wake-up occurs. Return whether the peer socket is readable."""
        self._asleep[0] = 1
        self._fence()
        try:
            if self.is_set(flags, flag, sequence):
                return False
            ready = {descriptor for descriptor, _ in self._poll.poll()}
        finally:
            self._asleep[0] = 0
        if self._own in ready:
            os.eventfd_read(self._own)
        return self._peer in ready

    def wait(self, flags: memoryview, flag: int, sequence: int) -> None:
        """Wait until a flag is set.

        Raises:
            SystemExit: The other process has died. Its sessions are lost, so this process must restart.
        """
        while not self.spin(flags, flag, sequence):
            if self.sleep(flags, flag, sequence) and flags[flag] != sequence:
                raise SystemExit("the process of the second device has exited")

    def _fence(self) -> None:
        """Issue a full memory barrier, through the atomic operations of a lock."""
        self._lock.release()
        self._lock.acquire()


STARTED, PROGRAM, DONE, FAILED, *ASLEEP = range(6)
"""Indices of the control flags: the batch that the first process has started, its program's ID, the batch that the
second process has finished, the last batch that failed, and each process's sleep marker.
"""
CONTROL_BYTES = 6 * CACHE_LINE


@dataclass(frozen=True)
class TensorLocation:
    """A tensor's location in shared memory, and its name in the session."""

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
    """The session's ID, or None for a run that only synchronizes."""
    inputs: tuple[TensorLocation, ...]
    outputs: tuple[TensorLocation, ...]
    notify: int | None
    """The flag to set."""


class Step(NamedTuple):
    """A bound run. It is a tuple because it is unpacked on the hot path."""

    wait: int | None
    compute: Callable[[], None] | None
    notify: int | None


def run_steps(steps: Sequence[Step], channel: FlagChannel, flags: memoryview, sequence: int) -> BaseException | None:
    """Execute one device's runs in order. After an error, only wait and set flags, so the other device finishes."""
    failure: BaseException | None = None
    for wait, compute, notify in steps:
        if wait is not None:
            channel.wait(flags, wait, sequence)
        if failure is None and compute is not None:
            try:
                compute()
            except Exception as error:
                failure = error
        if notify is not None:
            channel.set_flag(flags, notify, sequence)
    return failure


def sleep_flags(control: memoryview, device: int) -> tuple[memoryview, memoryview]:
    """Return the sleep markers of a device's process and of the other process."""
    here, there = (control[line:] for line in (ASLEEP[device], ASLEEP[1 - device]))
    return here, there


class _SecondProcess:
    """The second process's sessions, bound programs and command handlers."""

    def __init__(self, peer: Connection, channel: FlagChannel, control: memoryview) -> None:
        self._peer = peer
        self._channel = channel
        self._control = control
        self._sessions: dict[int, Any] = {}
        self._programs: dict[int, tuple[list[Step], memoryview]] = {}
        self._device: Device | None = None
        self._failure: Exception | None = None

    def serve(self) -> None:
        """Serve batches and commands until the first process closes its socket."""
        sequence = 1
        while True:
            if self._channel.spin(self._control, STARTED, sequence):
                steps, flags = self._programs[self._control[PROGRAM]]
                failure = run_steps(steps, self._channel, flags, sequence)
                if failure is not None:
                    self._failure = failure if isinstance(failure, Exception) else None
                    self._control[FAILED] = sequence
                self._channel.set_flag(self._control, DONE, sequence)
                sequence = next_sequence(sequence)
            elif self._channel.sleep(self._control, STARTED, sequence):
                try:
                    command, *arguments = self._peer.recv()
                except (EOFError, ConnectionError):
                    return
                self._peer.send(self._dispatch(command, arguments))

    def _dispatch(self, command: str, arguments: list[Any]) -> Exception | None:
        try:
            getattr(self, command)(*arguments)
        except EnsembleError as error:
            return error
        except Exception as error:  # the parent must get every error, but may be unable to unpickle its class
            return RuntimeError(str(error))
        return None

    def begin(self, device: Device) -> None:
        """Bind to a device."""
        self._device = device
        if device.kind is DeviceKind.CPU and device.cores:  # a device under a CPU quota has no cores
            try:
                os.sched_setaffinity(0, device.cores)
            except OSError as error:
                raise DeviceUnavailableError(f"{device.name}: cannot pin to its cores: {error.strerror}") from error

    def open(self, number: int) -> None:
        assert self._device is not None, "begun"
        descriptor = recv_handle(self._peer)
        try:
            self._sessions[number] = open_session(descriptor_path(descriptor), self._device)
        finally:
            os.close(descriptor)

    def bind(self, number: int, size: int, flags: int, remote_runs: tuple[RemoteRun, ...]) -> None:
        """Bind runs to shared memory. All sessions are open at this point."""
        retain_freed_memory()
        descriptor = recv_handle(self._peer)
        shared = mmap.mmap(descriptor, size)
        os.close(descriptor)
        base = np.frombuffer(shared, np.uint8).ctypes.data
        steps = []
        for part in remote_runs:
            compute = None
            if part.session is not None:
                session = self._sessions[part.session]
                binding = session.io_binding()
                for at in part.inputs:
                    binding.bind_input(at.name, "cpu", 0, np.dtype(at.datatype), at.shape, base + at.offset)
                for at in part.outputs:
                    binding.bind_output(at.name, "cpu", 0, np.dtype(at.datatype), at.shape, base + at.offset)
                compute = make_run_callable(session, binding)
            steps.append(Step(part.wait, compute, part.notify))
        self._programs[number] = (steps, flag_view(shared, flags))

    def drop(self, number: int) -> None:
        """Release a bound program."""
        del self._programs[number]

    def raise_failure(self) -> None:
        """Raise the error of the last failed batch."""
        assert self._failure is not None, "called only after a failure"
        raise self._failure


def main(peer: int, own: int, other: int, shared: int, lifeline: int) -> None:
    """Run the second device's process on the inherited file descriptors."""
    for number in (signal.SIGINT, signal.SIGTERM):  # the parent controls shutdown
        signal.signal(number, signal.SIG_IGN)
    die_with_pipe(lifeline)
    release_memory_eagerly()
    control = flag_view(mmap.mmap(shared, CONTROL_BYTES), CONTROL_BYTES)
    _SecondProcess(Connection(peer), FlagChannel(own, other, peer, sleep_flags(control, 1)), control).serve()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
