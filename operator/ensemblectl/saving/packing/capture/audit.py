"""Passes Python's audit events to the observers of `save`. A hook cannot be removed, so a process gets only one."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FrameType
from typing import Any

AuditHandler = Callable[[str, tuple[Any, ...]], None]
"""Gets the name and the arguments of an event, in the thread that has caused it."""

_handlers: list[AuditHandler] = []


@contextmanager
def receive_audit_events(handler: AuditHandler) -> Iterator[None]:
    """Call a handler for the events of all threads within the block."""
    _add_hook()
    _handlers.append(handler)
    try:
        yield
    finally:
        _handlers.remove(handler)


@cache
def _add_hook() -> None:
    sys.addaudithook(_dispatch_event)


def _dispatch_event(event: str, arguments: tuple[Any, ...]) -> None:
    for handler in tuple(_handlers):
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
