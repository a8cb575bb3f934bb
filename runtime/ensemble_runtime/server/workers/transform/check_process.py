"""Runs the stored check of saved functions in a child process, so that it leaves no state in a worker.

A worker whose program survives a fork forks the child once it has loaded. Any other worker forks it before it loads
anything, and the child then loads a program of its own.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait

from ensemble_runtime.errors import EnsembleError, StartupError
from ensemble_runtime.util.process import die_with_parent

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5


class CheckProcess:
    """The child that runs one check, which starts at once."""

    def __init__(self, check: Callable[[], bool]) -> None:
        self._reader, writer = Pipe(duplex=False)
        parent = os.getpid()
        _flush_output()
        self._pid = os.fork()
        if self._pid == 0:
            _run_check(parent, check, writer)
        writer.close()

    def wait(self) -> bool:
        """Return the result of the check, once the child and all that it has started have ended.

        Raises:
            EnsembleError: The check has raised it, or the child has died.
        """
        with self._reader:
            outcome = self._receive()
        with suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)
        with suppress(ChildProcessError):  # the user's code may reap all children
            os.waitpid(self._pid, 0)
        if outcome is None:
            raise StartupError("the functions have crashed on the samples of `verification`; see the log")
        if isinstance(outcome, EnsembleError):
            raise outcome
        return outcome

    def _receive(self) -> bool | EnsembleError | None:
        """Return None if the child has died. A process that it has started may keep the pipe open."""
        outcome: bool | EnsembleError | None = None
        with suppress(EOFError, ChildProcessError):
            while not wait([self._reader], _POLL_SECONDS) and not self._has_exited():
                pass
            if self._reader.poll():
                outcome = self._reader.recv()
        return outcome

    def _has_exited(self) -> bool:
        return os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def _run_check(parent: int, check: Callable[[], bool], writer: Connection) -> None:
    """Send the outcome of the check, and exit."""
    try:
        die_with_parent(parent)
        os.setpgid(0, 0)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the user's code may terminate its own children
        outcome: bool | EnsembleError
        try:
            outcome = check()
        except EnsembleError as error:
            outcome = error
        _flush_output()
        writer.send(outcome)
    except BaseException:
        logger.exception("the stored check has failed")
    finally:
        os._exit(0)


def _flush_output() -> None:
    """Buffered text would be printed by both processes, or by neither."""
    with suppress(OSError, ValueError, AttributeError):  # the user's code may have closed or replaced the stream
        sys.stdout.flush()
