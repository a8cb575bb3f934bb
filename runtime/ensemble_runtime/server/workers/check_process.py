"""Runs the stored check of saved functions in a child process, so that it leaves no state in a worker.

A worker whose program survives a fork forks the child once it has loaded. Any other worker forks it before it loads
anything, and the child then loads a program of its own.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

from ensemble_runtime.errors import StartupError
from ensemble_runtime.util.processes.child_process import ChildCrashError, ForkedChild


class CheckProcess:
    """The child that runs one check, which starts at once."""

    def __init__(self, check: Callable[[], bool]) -> None:
        def run_check(_: object) -> bool:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the user's code may terminate its own children
            return check()

        self._child = ForkedChild(run_check, has_own_session=True)

    def wait(self) -> bool:
        """Return the result of the check, once the child and all that it has started have ended.

        Raises:
            EnsembleError: The check has raised it, or the child has died.
        """
        with self._child:
            try:
                return bool(self._child.receive())
            except ChildCrashError as crash:
                raise StartupError(
                    f"the functions have crashed on the samples of `verification`: their process {crash}; see the log"
                ) from None
