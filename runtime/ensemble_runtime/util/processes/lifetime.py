"""Process lifetime helpers: terminate a process with its parent, and describe how a process exited.

Processes that are forked, or started from a lasting thread, use a parent-death signal. That signal fires when the
starting thread exits, so a process started from a thread pool watches a pipe that only its parent holds open.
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


def adopt_orphans() -> bool:
    """Become a child subreaper, and return whether orphaned descendants now become children of this process."""
    try:
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    except OSError:  # older releases of gVisor have no subreapers
        return os.getpid() == 1
    return True


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Request signal `number` on the parent's death. Return once `parent` is this process's parent."""
    while os.getppid() != parent:
        # After a double fork, reparenting takes microseconds. If `parent` is dead, another process adopts this one.
        if not _is_alive(parent):
            os._exit(1)
        os.sched_yield()
    # Any earlier, the signal would fire when the intermediate process of the double fork exits.
    _prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os._exit(1)


def die_with_pipe(descriptor: int) -> None:
    """Request SIGKILL when the other end of a pipe closes. It works even if this process is stopped or hung."""
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_ASYNC)
    closed = select.poll()
    closed.register(descriptor, 0)  # detects a hang-up that preceded the request
    if closed.poll(0):
        os._exit(1)


def die_with_spawner() -> None:
    """Request SIGKILL when the `multiprocessing` parent exits."""
    spawner = multiprocessing.parent_process()
    assert spawner is not None, "started by multiprocessing"
    die_with_pipe(spawner.sentinel)


def _prctl(option: int, value: int) -> None:
    if _LIBC.prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")


def _is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in ("Z", "X")


def describe_exit(code: int) -> str:
    """Describe an exit code, which is negative if a signal killed the process."""
    return f"was killed by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with code {code}"


def crash_hint(code: int) -> str:
    """Return a hint to append to `describe_exit` after a crash in native code, or "" otherwise."""
    if -code not in _CRASH_SIGNALS:
        return ""
    return (
        ": a library crashed in native code; export the model again in another precision or format, or install another "
        "version of that library"
    )


def read_run_delay() -> int:
    """Return the nanoseconds for which this thread has waited for a core, or 0 if the kernel does not count them."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1])
    except (OSError, IndexError):
        return 0
