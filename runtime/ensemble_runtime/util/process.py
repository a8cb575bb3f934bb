"""Ties a process to its parent: the kernel ends it when the parent is gone, however that ended.

Forked processes, and those that a program starts from its main thread, ask for a parent-death signal. That signal comes
when the thread ends that started the process: where this may be one of a pool, a pipe tells instead, whose other end
only the parent holds.
"""

from __future__ import annotations

import ctypes
import fcntl
import multiprocessing
import os
import select
import signal
from pathlib import Path

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_LIBC = ctypes.CDLL(None, use_errno=True)
_CRASH_SIGNALS = {
    signal.SIGSEGV,
    signal.SIGBUS,
    signal.SIGILL,
    signal.SIGFPE,
    signal.SIGABRT,
    signal.SIGTRAP,
    signal.SIGSYS,
}


def adopt_orphans() -> None:
    """Become the parent of descendants whose parent ends: prediction processes are children of the supervisor."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Get a signal as soon as the parent ends; returns once `parent` is indeed the parent."""
    while os.getppid() != parent:
        # After a double fork it is adopted within microseconds; if the parent is gone, by another process.
        if not _is_alive(parent):
            os._exit(1)
        os.sched_yield()
    # Not before: the signal would come when the process between the two forks ends.
    _prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os._exit(1)


def die_with_pipe(descriptor: int) -> None:
    """Be killed when the other end of a pipe closes, even while stopped, or within a call that hangs."""
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_ASYNC)
    closed = select.poll()
    closed.register(descriptor, 0)  # for a hang-up that came before this one was asked for
    if closed.poll(0):
        os._exit(1)


def die_with_spawner() -> None:
    """Be killed when the process ends that started this one by `multiprocessing`, which keeps such a pipe."""
    starter = multiprocessing.parent_process()
    assert starter is not None, "started by multiprocessing"
    die_with_pipe(starter.sentinel)


def _prctl(option: int, value: int) -> None:
    if _LIBC.prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")


def _is_alive(pid: int) -> bool:
    """Whether a process runs; one that has ended is still there until its own parent has heard of it."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in ("Z", "X")


def describe_exit(code: int) -> str:
    """What an exit code says, which is negative where a signal ended the process."""
    return f"was killed by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with code {code}"


def crash_hint(code: int) -> str:
    """What to do about it, to be appended; empty where a process ended otherwise than by a crash."""
    if -code not in _CRASH_SIGNALS:
        return ""
    return (
        ": a library crashed in native code; export the model anew, in another precision or format, or install another "
        "version of that library"
    )
