"""Detects whether the user's code reads the clock.

A process cannot shift its own clock, and pandas and NumPy read it in C, where no hook sees it. So a profiler collects
the user's functions that run, and their bytecode shows the calls, also those on branches that the sample does not take.
A false alarm only turns a later mismatch of that step into a warning.
"""

from __future__ import annotations

import dis
import inspect
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from ensemble_runtime.util.installed_files import is_installed_file

_DATE_METHODS = frozenset({"now", "today", "utcnow"})
_DATE_WORDS = ("now", "today")
_DATE_PARSERS = frozenset({"Timestamp", "Period", "to_datetime", "datetime64", "date_range"})
_TIME_FUNCTIONS = frozenset({"time", "time_ns", "localtime", "gmtime", "strftime", "ctime"})
# fmt: off
_LIBRARIES = sys.stdlib_module_names | {
    "PIL", "autogluon", "catboost", "dateutil", "ensemble_runtime", "ensemblectl", "IPython", "ipykernel", "joblib",
    "jupyter_client", "keras", "lightgbm", "loguru", "numba", "numpy", "pandas", "polars", "rich", "scipy", "sklearn",
    "structlog", "tensorflow", "torch", "tornado", "tqdm", "transformers", "xgboost", "zmq",
    "anyio", "django", "fastapi", "flask", "starlette", "uvicorn", "werkzeug",
}
"""These read the clock for logs and timings, or on behalf of a caller whose own code shows it."""
# fmt: on


@contextmanager
def use_profile_function(function: Callable[[FrameType, str, Any], object]) -> Iterator[None]:
    """Replace the profile function of this thread, and of those that start within the block.

    The handlers of a web app run in such threads, and so may the models of any function.
    """
    is_active = True

    def profile_thread(frame: FrameType, event: str, argument: Any) -> None:
        if is_active:
            function(frame, event, argument)
        else:  # the thread has outlived the block, and a later one may observe it
            sys.setprofile(threading.getprofile())

    outer = sys.getprofile()
    outer_of_threads = threading.getprofile()
    threading.setprofile(profile_thread)
    sys.setprofile(function)
    try:
        yield
    finally:
        is_active = False
        threading.setprofile(outer_of_threads)
        if outer is not None and hasattr(outer, "enable"):  # cProfile's object is not callable
            outer.enable()
        else:
            sys.setprofile(outer)


class ClockWatch:
    """Observes the code that runs in this thread, and in those that it starts."""

    def __init__(self) -> None:
        self.has_read_clock = False
        self._seen: set[CodeType] = set()
        self._ignores_packages = False

    @contextmanager
    def observe(self, *, ignores_packages: bool = False) -> Iterator[None]:
        """Update `has_read_clock` within the block. Set `ignores_packages` if it imports installed packages."""
        self._ignores_packages = ignores_packages
        with use_profile_function(self._handle_event):
            yield

    def _handle_event(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and frame.f_code not in self._seen:
            self._seen.add(frame.f_code)
            if self._is_user_code(frame):
                self.has_read_clock |= _mentions_clock(frame.f_code, frame.f_globals)
        elif event == "c_call" and _is_clock_function(argument):  # under any alias
            self.has_read_clock |= self._is_user_code(frame)

    def _is_user_code(self, frame: FrameType) -> bool:
        if self._ignores_packages and is_installed_file(Path(frame.f_code.co_filename)):
            return False
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        return package not in _LIBRARIES


def _is_clock_function(function: object) -> bool:
    name = getattr(function, "__name__", "")
    if name in _TIME_FUNCTIONS:
        return function is getattr(time, name)
    return name in _DATE_METHODS


def _mentions_clock(code: CodeType, namespace: Mapping[str, object]) -> bool:
    has_date_word = any(word in code.co_consts for word in _DATE_WORDS)
    if has_date_word and not _DATE_PARSERS.isdisjoint(code.co_names):
        return True
    loaded_global = None
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            names = _TIME_FUNCTIONS if loaded_global is time else _DATE_METHODS
            if instruction.argval in names:
                return True
        loaded_global = namespace.get(instruction.argval) if instruction.opname == "LOAD_GLOBAL" else None
        if inspect.isroutine(loaded_global) and _is_clock_function(loaded_global):
            return True
    return False
