"""Passes Python's audit events to the observers of `save`. A hook cannot be removed, so a process gets only one."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import FrameType
from typing import Any

from ensemblectl.saving.packing.user_code import is_user_source

# fmt: off
_HOUSEKEEPING_MODULES = (
    "concurrent.futures.process.", "cpuinfo.", "ctypes.util.", "filelock.", "huggingface_hub.file_download.",
    "huggingface_hub._snapshot_download.", "joblib._memmapping_reducer.", "joblib.backports.", "joblib.disk.",
    "joblib.externals.", "joblib.memory.", "matplotlib.font_manager.", "multiprocessing.", "numba.", "platform.",
    "tempfile.", "torch._dynamo.", "torch._inductor.", "torch.hub.", "torch.utils.cpp_extension.",
    "transformers.utils.hub.", "triton.",
)
"""These inspect the machine, compile, fill a cache of downloads, or manage a pool of processes."""
# fmt: on
_LOGGING_PACKAGES = frozenset(("logging", "loguru", "structlog"))
_INTROSPECTION_EVENTS = frozenset(("builtins.id", "object.__getattr__", "sys._getframe"))
"""The observers' own trace functions cause these in every call of the user's code, whenever they read `f_code`."""

AuditHandler = Callable[[str, tuple[Any, ...]], None]
"""Gets the name and the arguments of an event, in the thread that has caused it."""

_handlers: list[AuditHandler] = []
_thread = threading.local()


@contextmanager
def receive_audit_events(handler: AuditHandler) -> Iterator[None]:
    """Call a handler for the events of all threads within the block."""
    _add_hook()
    _handlers.append(handler)
    try:
        yield
    finally:
        _handlers.remove(handler)


@contextmanager
def hide_audit_events() -> Iterator[None]:
    """Keep the events of this thread from all handlers, while `save` itself uses a file."""
    was_hidden = getattr(_thread, "is_hidden", False)
    _thread.is_hidden = True
    try:
        yield
    finally:
        _thread.is_hidden = was_hidden


@cache
def _add_hook() -> None:
    # The hook outlives the variables of this module, which Python clears when it exits.
    sys.addaudithook(partial(_dispatch_event, _handlers, _INTROSPECTION_EVENTS))


def _dispatch_event(
    handlers: list[AuditHandler], ignored: frozenset[str], event: str, arguments: tuple[Any, ...]
) -> None:
    if event in ignored:
        return
    for handler in handlers.copy():
        if not getattr(_thread, "is_hidden", False):
            handler(event, arguments)


def list_calling_frames() -> Iterator[FrameType]:
    """Yield the frames that have led from `save` to the present event, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and _is_part_of_save(frame):
        frame = frame.f_back
    while frame is not None and not _is_part_of_save(frame):
        yield frame
        frame = frame.f_back


def _is_part_of_save(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("ensemblectl.saving.")


def is_import_frame(frame: FrameType) -> bool:
    """Return whether a frame is one of Python's import system."""
    return frame.f_code.co_filename.startswith("<frozen importlib")


def is_logging_call() -> bool:
    """Return whether the present event belongs to a logging library."""
    packages = (str(frame.f_globals.get("__name__")).partition(".")[0] for frame in list_calling_frames())
    return not _LOGGING_PACKAGES.isdisjoint(packages)


def is_library_housekeeping() -> bool:
    """Return whether the present event belongs to what a library does for its own sake, or to its import."""
    is_housekeeping = False
    is_in_subprocess = False  # the user's code is a wrapper of `Popen` there
    for frame in reversed(list(list_calling_frames())):
        module = f"{frame.f_globals.get('__name__')}."
        is_in_subprocess |= module == "subprocess."
        if module.startswith(_HOUSEKEEPING_MODULES) or is_import_frame(frame):
            is_housekeeping = True
        elif is_user_source(frame.f_code.co_filename) and not is_in_subprocess:
            is_housekeeping = False
    return is_housekeeping
