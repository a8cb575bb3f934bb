"""Gives the user's program the start and the end that it would have in an interpreter of its own.

A worker is a fork, and leaves through `os._exit`. It inherits the server's exit handlers and logging setup, which are
not the program's, and Python's own shutdown never runs in it. `Lifetime` separates the two, and repeats the steps of
that shutdown in their order: tasks, a web app's lifespan, threads, exit handlers, logs, finalizers, files.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import io
import logging
import os
import signal
import stat
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum, auto
from pathlib import Path
from typing import Any

from ensemble_runtime.programs.functions.process.event_loop import finish_tasks
from ensemble_runtime.programs.functions.project.entry import find_project_app
from ensemble_runtime.programs.functions.project.scratch import is_in_scratch

logger = logging.getLogger(__name__)


class _Layer(IntEnum):
    """The objects of an open file. Each writes into a later one, so they are flushed in this order."""

    TEXT = auto()
    COMPRESSION = auto()
    BUFFER = auto()
    DESCRIPTOR = auto()


class Lifetime:
    """Create it before the program is loaded. A fork of the loaded program may end it."""

    def __init__(self) -> None:
        _drop_inherited_exit_handlers()
        self._inherited = weakref.WeakSet(_list_written_files())
        self._files = weakref.WeakSet[Any]()
        """Those that the program holds open. They are remembered, because `gc.freeze` hides them from a search."""
        self._flushes = 0
        self._lock = threading.RLock()
        """The threads of a web app end their requests at the same time."""

    def find_files(self) -> None:
        """Remember the files that the program holds open, and flush them, so that no fork repeats their buffers."""
        files = [file for file in _list_written_files() if file not in self._inherited]
        with self._lock:
            self._files.update(files)
        self._call_on_files("flush")
        _flush_standard_streams()

    def flush_files(self) -> None:
        """Write the buffers after a record, so that the lines of two workers never mix, and a crash loses none."""
        self._flushes += 1
        is_power_of_two = self._flushes.bit_count() == 1  # a record may open a file, but a search is expensive
        if is_power_of_two:
            self.find_files()
        elif self._files:
            self._call_on_files("flush")

    def find_exclusive_file(self) -> str | None:
        """Return the name of an open file that a second process would corrupt, because it is not simply appended to."""
        self.find_files()
        for file in sorted(self._files, key=_find_layer):
            is_appended = fcntl.fcntl(file.fileno(), fcntl.F_GETFL) & os.O_APPEND
            has_name = isinstance(getattr(file, "name", None), str)  # unlike a temporary file
            if has_name and (not is_appended or _find_layer(file) is _Layer.COMPRESSION):
                return Path(file.name).name
        return None

    def end(self, seconds: float, deadline: float = 0.0) -> None:
        """End the program in the main thread. Its tasks, a lifespan and its threads each have `seconds` to finish.

        The last two may also take until a `deadline`, on the clock of `time.monotonic`.
        """
        cancelled = finish_tasks(seconds)
        if cancelled:
            logger.warning("cancelled %d async tasks that were still running %g s after the stop", cancelled, seconds)
        self.find_files()  # the next steps may hang
        app = find_project_app()
        if app is not None:
            app.stop(max(seconds, deadline - time.monotonic()))
        with _limit_wait(max(seconds, deadline - time.monotonic())):
            threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        logging.shutdown()
        _finalize_globals()
        self.close_files()

    def close_files(self) -> None:
        """Close the program's files. A compressed one is incomplete until then."""
        self.find_files()
        self._call_on_files("close")

    def _call_on_files(self, method: str) -> None:
        with self._lock:
            for file in sorted(self._files, key=_find_layer):
                try:
                    getattr(file, method)()
                except ValueError:  # the program has closed it
                    self._files.discard(file)
                except OSError as error:
                    logger.error("a file of the functions cannot be written: %s", error)


def _drop_inherited_exit_handlers() -> None:
    """They would delete what the parent still needs, such as its temporary folders."""
    atexit._clear()
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    finalize._registered_with_atexit = False


def _list_written_files() -> list[Any]:
    objects = gc.get_objects()
    # Types are tested with `type`, because `isinstance` runs the code of proxies.
    file_types = {kind for kind in set(map(type, objects)) if io.IOBase.__base__ in kind.__mro__}
    files = [each for each in objects if type(each) in file_types]
    return list(filter(_is_written_file, files))


def _is_written_file(file: Any) -> bool:
    try:
        descriptor = file.fileno()
        is_standard_stream = descriptor <= 2
        return bool(file.writable()) and not is_standard_stream and stat.S_ISREG(os.fstat(descriptor).st_mode)
    except Exception:  # it is closed or in memory, and a subclass may raise anything
        return False


def _find_layer(file: Any) -> _Layer:
    if isinstance(file, io.TextIOBase):
        return _Layer.TEXT
    if isinstance(file, io.BufferedWriter | io.BufferedRandom):
        return _Layer.BUFFER
    return _Layer.DESCRIPTOR if isinstance(file, io.RawIOBase) else _Layer.COMPRESSION


def _flush_standard_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # the program may have closed or replaced it
            stream.flush()
    ctypes.CDLL(None).fflush(None)  # those of compiled libraries


@contextmanager
def _limit_wait(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise TimeoutError

    earlier = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    except TimeoutError:
        logger.warning("a thread of the functions was still running %.0f s after the stop", seconds)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, earlier)


def _finalize_globals() -> None:
    """Release the variables of a project that write when they are deleted, such as a `ZipFile` or a `shelve`."""
    for module in list(sys.modules.values()):
        variables = vars(module) if type(module) is type(sys) else {}
        if not is_in_scratch(variables.get("__file__")):
            continue
        for name in reversed(list(variables)):
            if hasattr(type(variables.get(name)), "__del__"):
                variables[name] = None
