"""Runs the user's code on synthetic inputs, for which it was never written.

Such a call may raise, warn, print, send an alert or never return. None of that reaches the user, who did not pass that
input.
"""

from __future__ import annotations

import ctypes
import io
import logging
import signal
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, redirect_stderr, redirect_stdout
from typing import Any, ParamSpec, TypeVar

import numpy as np

from ensemblectl.saving.running.side_effects import PreventedEffect, prevent_sending

_P = ParamSpec("_P")
_T = TypeVar("_T")

_FIRST_LIMIT_SECONDS = 20.0
_LATER_LIMIT_SECONDS = 2.0
"""Code that has hung once will probably hang on similar inputs."""
_SLOWDOWN = 50
"""A longer input may take this multiple of the slowest call on `data`."""
_REPEAT_SECONDS = 0.1
"""The interrupt is repeated, because a bare `except` swallows it."""
_MAX_WAITING_FACTOR = 20
"""A call with a limit on its CPU time may only wait. It ends after this multiple of the limit on the wall clock."""


class _Timeout(BaseException):
    """Not an `Exception`, which the user's code may catch."""


class Prober:
    """Makes calls whose failure is not an error, each with a time limit."""

    def __init__(self) -> None:
        self.slowest_seconds = 0.0
        """The longest duration of the whole ensemble on records of `data`."""
        self.timeouts = 0
        """The number of calls that were interrupted."""
        self._prevented_effect: str | None = None

    def attempt(self, function: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T | None:
        """Return the result of a call, or None if it fails or exceeds the time limit."""
        least_seconds = _LATER_LIMIT_SECONDS if self.timeouts else _FIRST_LIMIT_SECONDS
        seconds = max(least_seconds, _SLOWDOWN * self.slowest_seconds)
        with silence_output():
            try:
                with prevent_sending(), _limit_time(seconds, lambda: True):
                    return function(*args, **kwargs)
            except _Timeout:
                self.timeouts += 1
            except PreventedEffect as effect:
                self._prevented_effect = str(effect)
            except (Exception, SystemExit):  # the user's code may raise anything
                return None
        return None

    def list_warnings(self) -> list[str]:
        """Report the checks that have not run."""
        messages = []
        if self.timeouts:
            messages.append(
                f"your code was too slow on {self.timeouts} synthetic inputs, such as long texts, so these are "
                "unchecked; add such records to `data` if clients will send them"
            )
        if self._prevented_effect is not None:
            messages.append(
                f"your code {self._prevented_effect} for a synthetic input, which was stopped before that; add such a "
                "record to `data`, so that the server knows about this side effect"
            )
        return messages


def call_with_limit(function: Callable[[], _T], cpu_seconds: float) -> _T:
    """Return the result of a call, or raise `TimeoutError` after so much CPU time, however busy the machine is.

    The call also gets that time on the wall clock, because the idle threads of a pool spin on all cores.
    """
    cpu_deadline = time.process_time() + cpu_seconds
    deadline = time.monotonic() + _MAX_WAITING_FACTOR * cpu_seconds

    def is_overdue() -> bool:
        return time.process_time() >= cpu_deadline or time.monotonic() >= deadline

    try:
        with _limit_time(cpu_seconds, is_overdue):
            return function()
    except _Timeout:
        if not is_overdue():  # it is the limit of an outer call
            raise
        raise TimeoutError from None


@contextmanager
def silence_output() -> Iterator[None]:
    """Hide warnings, log records and printed text."""
    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            np.errstate(all="ignore"),
            redirect_stdout(_make_sink()),
            redirect_stderr(_make_sink()),
        ):
            yield
    finally:
        logging.disable(disabled)


def _make_sink() -> io.TextIOWrapper:
    """Unlike a `StringIO`, it has the `buffer` and the `encoding` of a standard stream."""
    return io.TextIOWrapper(io.BytesIO(), "utf-8", errors="replace")


def _limit_time(seconds: float, is_overdue: Callable[[], bool]) -> AbstractContextManager[None]:
    """Raise `_Timeout` in the block once it is overdue, but not before so many seconds have passed.

    A call into a C library may have to return first.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    # Python cannot restore a handler that C code has installed.
    if is_main_thread and hasattr(signal, "SIGALRM") and signal.getsignal(signal.SIGALRM) is not None:
        return _interrupt_with_signal(seconds, is_overdue)
    return _interrupt_from_thread(seconds, is_overdue)


@contextmanager
def _interrupt_with_signal(seconds: float, is_overdue: Callable[[], bool]) -> Iterator[None]:
    """A signal also ends a sleep and a regular expression, but only the main thread receives it."""

    def interrupt(*arguments: object) -> None:
        elapsed = time.monotonic() - started
        if is_nested and elapsed >= outer_seconds:
            outer_handler(*arguments)
        if elapsed >= seconds and is_overdue():
            raise _Timeout

    started = time.monotonic()
    outer_seconds, outer_interval = signal.setitimer(signal.ITIMER_REAL, 0)
    outer_handler: Any = signal.getsignal(signal.SIGALRM)
    is_nested = outer_seconds > 0 and getattr(outer_handler, "__code__", None) is interrupt.__code__
    signal.signal(signal.SIGALRM, interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, min(seconds, outer_seconds) if is_nested else seconds, _REPEAT_SECONDS)
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)  # the interrupt may have preceded the inner call
        signal.signal(signal.SIGALRM, outer_handler)
        if outer_seconds:  # the caller's own alarm
            remaining = outer_seconds - (time.monotonic() - started)
            signal.setitimer(signal.ITIMER_REAL, max(remaining, _REPEAT_SECONDS), outer_interval)


@contextmanager
def _interrupt_from_thread(seconds: float, is_overdue: Callable[[], bool]) -> Iterator[None]:
    thread = ctypes.c_ulong(threading.get_ident())
    running = threading.Lock()

    def interrupt() -> None:
        delay = seconds
        while not running.acquire(timeout=delay):
            if is_overdue():
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(_Timeout))
            delay = _REPEAT_SECONDS

    watchdog = threading.Thread(target=interrupt, name="save-probe-timeout", daemon=True)
    try:
        with running:
            watchdog.start()
            yield
    finally:
        watchdog.join()  # no interrupt may arrive after the block
