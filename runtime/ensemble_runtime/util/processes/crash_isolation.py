"""Runs a function in a forked child, to learn whether it crashes without risking this process.

A child has only the thread that forked. It deadlocks if it needs a lock that another thread held at that moment, as the
thread pool of CatBoost does shortly after a prediction. That says nothing about the function, so the trial is repeated.

The function may parse a file that the user has not allowed to run code. So only the child's exit code is read, and
never one of its messages, which are pickles.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import resource
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from ensemble_runtime.util.processes.child_process import ForkedChild, limit_time, wait_for_children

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
    for restarts in range(_MAX_RESTARTS + 1):
        with ForkedChild(partial(_run_quietly, attempt)) as child:
            has_stalled = restarts < _MAX_RESTARTS and _detect_stall(child)
            if has_stalled:
                child.kill()
            else:
                wait_for_children([child])
                child.pipe.close()  # a long error message would otherwise block the child
            code = child.wait_for_exit()
        if not has_stalled or code != -signal.SIGKILL:  # it may have exited just before the kill
            break
        logger.debug("restarting a trial whose child process has stalled")
    return code


def _run_quietly(attempt: Callable[[], object], _: object) -> None:
    faulthandler.disable()  # a crash is an expected result
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    limit_time(_TIMEOUT_SECONDS)
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    os.dup2(devnull, 2)
    logging.disable()  # a handler may write to another file
    attempt()


def _detect_stall(child: ForkedChild) -> bool:
    """Wait until a child ends or stalls. Return True if all of its threads have waited for locks between two polls."""
    previous: list[bytes] = []
    while not wait_for_children([child], _POLL_SECONDS):
        current = _sample_blocked_threads(child.pid)
        if current and current == previous:
            return True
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
