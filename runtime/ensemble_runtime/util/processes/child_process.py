"""Runs a function in a child process, and returns its result, its error, or a description of its crash.

Libraries crash in native code, and a user's program may exit, hang or leave threads behind. No `except` clause survives
that, so such work runs in a child. A `ForkedChild` starts at once, with everything that its parent has loaded. A
`SpawnedChild` is a new interpreter, for work that must inherit nothing, or that needs CUDA.

The function gets one end of a pipe, over which both sides may exchange messages. Its result or its `EnsembleError` is
the last message. Messages are pickles, so the child can run code in a parent that calls `receive`. If the child handles
something that the user has not allowed to run code, the parent must read only its exit code; see `crash_isolation`.

On Linux, a child ends with the thread that started it. `multiprocessing.Process` does not fit: it waits for the
function's threads, imports the user's script again in a new interpreter, and changes how libraries start their pools.
"""

from __future__ import annotations

import faulthandler
import inspect
import logging
import os
import pickle
import signal
import subprocess
import sys
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import IO, Any, NoReturn, Self

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.optional_dependencies import reduce_garbage_collection
from ensemble_runtime.util.processes.lifetime import describe_exit, die_with_parent

logger = logging.getLogger(__name__)

Work = Callable[[Connection], object]

_POLL_SECONDS = 0.1
_INTERRUPT_SECONDS = 10.0
_OWN_PACKAGES = ("ensemble_runtime.", "ensemblectl.")


class ChildCrashError(Exception):
    """A child has ended without a result. The message completes a sentence that begins with "the process"."""

    def __init__(self, code: int) -> None:
        super().__init__("exceeded its time limit" if code == -signal.SIGALRM else describe_exit(code))
        self.code = code
        """The exit code, which is negative if a signal killed the child."""


def limit_time(seconds: float) -> None:
    """End the calling child after some seconds. The signal's default action also ends code that hangs in a library."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, seconds)


class ChildProcess(ABC):
    """The parent's side of a child. As a context manager, it ends the child."""

    def __init__(self, pid: int, pipe: Connection, *, has_own_session: bool) -> None:
        self.pid = pid
        self.pipe = pipe
        self._has_own_session = has_own_session

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @abstractmethod
    def has_exited(self) -> bool:
        """Return whether the child has exited."""

    @abstractmethod
    def wait_for_exit(self) -> int:
        """Return the exit code: 0 if the function has returned, and negative if a signal killed the child."""

    def send(self, message: object) -> None:
        """Send a message. If the child has exited, the next `receive` reports that."""
        with suppress(OSError):
            self.pipe.send_bytes(pickle.dumps(message))

    def receive(self) -> Any:
        """Wait for the next message, or else the function's result.

        Raises:
            EnsembleError: The function has raised it.
            ChildCrashError: The child has ended in any other way.
        """
        wait_for_children([self])
        if not self.pipe.poll():
            raise ChildCrashError(self.wait_for_exit())
        try:
            message = self.pipe.recv()
        except (EOFError, OSError):
            raise ChildCrashError(self.wait_for_exit()) from None
        if isinstance(message, EnsembleError):
            raise message
        return message

    def kill(self) -> None:
        """Kill the child without waiting for it. If it has its own session, also kill what it has started."""
        if not self.has_exited():
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        if self._has_own_session:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        self.pipe.close()

    def end(self) -> None:
        """Kill the child, and wait until it has released its memory, its files and their locks."""
        self.kill()
        self.wait_for_exit()


def wait_for_children(children: Collection[ChildProcess], seconds: float | None = None) -> list[ChildProcess]:
    """Wait until some children have sent a message or exited, and return them. Return none after `seconds`."""
    deadline = time.monotonic() + (float("inf") if seconds is None else seconds)
    while True:
        remaining = max(0.0, deadline - time.monotonic())
        readable = wait([child.pipe for child in children], min(remaining, _POLL_SECONDS))
        # A process that the function has started may keep the pipe open after the child's exit.
        ready = []
        for child in children:
            if child.pipe in readable or child.has_exited():
                ready.append(child)
        if ready or remaining <= _POLL_SECONDS:
            return ready


class ForkedChild(ChildProcess):
    """A copy of this process that runs `work(pipe)`. It has only the thread that forked."""

    def __init__(self, work: Work, *, has_own_session: bool = False) -> None:
        """With its own session, the child gets no signal from the terminal, and its descendants end with it."""
        pipe, child_pipe = Pipe()
        parent = os.getpid()
        _flush_output()
        pid = os.fork()
        if pid == 0:
            start = partial(_start_forked, work, parent, pipe, has_own_session)
            _run_and_exit(start, child_pipe, partial(logger.exception, "process failed"))
        child_pipe.close()
        super().__init__(pid, pipe, has_own_session=has_own_session)
        self._code: int | None = None

    def has_exited(self) -> bool:
        self._reap(os.WNOHANG)
        return self._code is not None

    def wait_for_exit(self) -> int:
        self._reap(0)
        assert self._code is not None
        return self._code

    def _reap(self, options: int) -> None:
        if self._code is not None:
            return
        try:
            pid, status = os.waitpid(self.pid, options)
        except ChildProcessError:  # the supervisor reaps all children, and so may a user's code
            self._code = 1  # the real code is lost, and must not count as a success
            return
        if pid != 0:
            self._code = os.waitstatus_to_exitcode(status)


class SpawnedChild(ChildProcess):
    """A new interpreter that runs `work(pipe)`, which must be picklable. The working directory is not importable."""

    def __init__(
        self,
        work: Work,
        *,
        output: IO[bytes] | None = None,
        descriptors: Sequence[int] = (),
        has_own_session: bool = False,
        needs_cleanup: bool = False,
        launcher: Sequence[str] = (),
    ) -> None:
        """Start the interpreter.

        Args:
            output: The file for its standard output and error. By default, it shares those of this process.
            descriptors: Open files that it inherits.
            has_own_session: See `ForkedChild`.
            needs_cleanup: Whether to end it with a `KeyboardInterrupt`, so that its `finally` clauses run.
            launcher: A command that prepares the process, and then executes its further arguments.
        """
        self._needs_cleanup = needs_cleanup
        death_signal = signal.SIGINT if needs_cleanup else signal.SIGKILL
        pipe, child_pipe = Pipe()
        with child_pipe:
            arguments = child_pipe.fileno(), os.getpid(), death_signal.value
            self._process = subprocess.Popen(
                [*launcher, sys.executable, "-P", "-m", __name__, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[child_pipe.fileno(), *descriptors],
                start_new_session=has_own_session,
            )
        super().__init__(self._process.pid, pipe, has_own_session=has_own_session)
        self.send(work)

    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def wait_for_exit(self) -> int:
        return self._process.wait()

    def end(self) -> None:
        if self.pipe.closed and self._process.returncode is not None:  # it has ended, and its pid may be another's
            return
        if self._needs_cleanup:
            self._process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_INTERRUPT_SECONDS)
        super().end()


# -- the child's side -------------------------------------------------------------------------------------------------


def _start_forked(work: Work, parent: int, parent_pipe: Connection, has_own_session: bool, pipe: Connection) -> object:
    parent_pipe.close()
    # The parent's handlers would report this process's signals to the parent.
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    die_with_parent(parent)
    if has_own_session:
        os.setsid()
    return work(pipe)


def _start_spawned(parent: int, death_signal: int, pipe: Connection) -> object:
    if sys.platform == "linux":  # `save` also runs on macOS
        die_with_parent(parent, death_signal)
    os.set_inheritable(pipe.fileno(), False)
    faulthandler.enable(all_threads=False)
    reduce_garbage_collection()
    work = pipe.recv()
    return work(pipe)


def _run_and_exit(work: Work, pipe: Connection, log_exception: Callable[[], None]) -> NoReturn:
    """Send the result or the error. Exit at once, because the function may have left threads running."""
    code = 1
    try:
        try:
            result = work(pipe)
        except EnsembleError as error:
            result = _simplify_error(error)
        _flush_output()
        pipe.send_bytes(pickle.dumps(result))  # `send` would pass a tensor as a handle that ends with this process
        code = result.exit_code if isinstance(result, EnsembleError) else 0
    except BaseException:
        log_exception()
    finally:
        os._exit(code)


def _simplify_error(error: EnsembleError) -> EnsembleError:
    """Return the message in the nearest class that needs nothing else, and that the parent can import."""
    for kind in type(error).__mro__:
        if not issubclass(kind, EnsembleError) or not kind.__module__.startswith(_OWN_PACKAGES):
            continue
        if kind.__module__ == EnsembleError.__module__ or not inspect.isfunction(kind.__init__):
            return kind(str(error))
    raise AssertionError("EnsembleError itself qualifies")


def _flush_output() -> None:
    """Buffered text would be printed by both processes, or by neither."""
    with suppress(OSError, ValueError, AttributeError):  # the user's code may have closed or replaced the stream
        sys.stdout.flush()


def _main() -> NoReturn:
    descriptor, parent, death_signal = map(int, sys.argv[1:])
    # The user's code may replace the standard streams, and reconfigure logging.
    with os.fdopen(os.dup(2), "w", buffering=1, errors="replace") as stderr:
        start = partial(_start_spawned, parent, death_signal)
        _run_and_exit(start, Connection(descriptor), partial(traceback.print_exc, file=stderr))


if __name__ == "__main__":
    _main()
