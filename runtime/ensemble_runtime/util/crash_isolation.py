"""Runs a function in a forked child, to learn whether it crashes without risking this process.

A child has only the thread that forked. It deadlocks if it needs a lock that another thread held at that moment, as the
thread pool of CatBoost does shortly after a prediction. That says nothing about the function, so the trial is repeated.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import resource
import select
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ensemble_runtime.util.process import die_with_parent

logger = logging.getLogger(__name__)

_TIMEOUT_SECONDS = 300
_POLL_SECONDS = 0.5
_UNKNOWN_FUNCTION = b"0"
_MAX_RESTARTS = 3
"""A child that waits for a lock with a timeout looks deadlocked too, so the last one runs until the timeout."""


def run_in_child(attempt: Callable[[], object]) -> int:
    """Run a function in a forked child and return its exit code: 0 on success, negative if killed by a signal.

    The function may be started several times, each time in a new child.
    """
    for _ in range(_MAX_RESTARTS):
        code = _run_unless_stalled(attempt)
        if code is not None:
            return code
        logger.debug("restarting a trial whose child process has stalled")
    return _wait_for_exit(_fork_child(attempt))


def _run_unless_stalled(attempt: Callable[[], object]) -> int | None:
    """Return the exit code of a child, or None if it was killed because it had stalled."""
    exit_pipe, child_end = os.pipe()  # the pipe hangs up when the child exits
    try:
        try:
            pid = _fork_child(attempt)
        finally:
            os.close(child_end)
        if not _detect_stall(pid, exit_pipe):
            return _wait_for_exit(pid)
    finally:
        os.close(exit_pipe)
    os.kill(pid, signal.SIGKILL)
    code = _wait_for_exit(pid)
    return None if code == -signal.SIGKILL else code  # it may have exited just before


def _detect_stall(pid: int, exit_pipe: int) -> bool:
    """Wait until a child exits or stalls. Return True if all of its threads have waited for locks between two polls."""
    hang_up = select.poll()
    hang_up.register(exit_pipe, 0)
    previous: list[bytes] = []
    while not hang_up.poll(_POLL_SECONDS * 1000):
        current = _sample_blocked_threads(pid)
        if current and current == previous:
            return True
        # Another process may have inherited the pipe, which then stays open after the child's exit.
        if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None:
            break
        previous = current
    return False


def _sample_blocked_threads(pid: int) -> list[bytes]:
    """Return the statistics of each thread, such as its CPU time, if all threads of a process wait for locks."""
    with suppress(OSError):  # a thread has just ended
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        if all(map(_is_waiting_for_lock, threads)):
            return [(thread / "stat").read_bytes() for thread in threads]
    return []


def _is_waiting_for_lock(thread: Path) -> bool:
    """Return whether a thread sleeps on a futex. Where the kernel hides the cause, as gVisor does, any sleep counts."""
    state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
    if state != b"S":
        return False
    channel = thread / "wchan"
    function = channel.read_bytes() if channel.exists() else _UNKNOWN_FUNCTION
    return b"futex" in function or function == _UNKNOWN_FUNCTION


def _fork_child(attempt: Callable[[], object]) -> int:
    parent = os.getpid()
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            die_with_parent(parent)
            faulthandler.disable()  # a crash is an expected result
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.alarm(_TIMEOUT_SECONDS)
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, 1)
            os.dup2(devnull, 2)
            attempt()
            code = 0
        finally:
            os._exit(code)
    return pid


def _wait_for_exit(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
