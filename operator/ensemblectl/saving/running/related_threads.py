"""Decides which threads work for an observed call.

A training job has other threads, such as the heartbeat of an experiment tracker, and what they send is no side effect
of the call. A thread works for the call if the call has started it, or has put work into a queue or an event loop that
the thread serves. That covers the pools which a program creates before its first record.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any
from weakref import WeakSet

from ensemblectl.saving.packing.audit import list_calling_frames

_START_EVENTS = ("_thread.start_new_thread", "_thread.start_joinable_thread")
_SUBMITTING_CODE = frozenset((queue.Queue.put.__code__, asyncio.BaseEventLoop.call_soon_threadsafe.__code__))
SUBMITTING_MODULES = frozenset(("queue", "asyncio.base_events"))
"""`handle_call` needs only the calls of their functions."""
SUBMITTING_METHODS = frozenset(("put", "put_nowait"))
"""`handle_compiled_call` needs only these."""


class RelatedThreads:
    """The threads of some calls. It needs their audit events and their profile events."""

    def __init__(self) -> None:
        self._threads = WeakSet[threading.Thread]()
        self._channels: dict[int, object] = {}
        """By identity, the queues and the event loops that have got work during the present call."""

    def __reduce__(self) -> tuple[type[RelatedThreads], tuple[()]]:
        """Return an empty instance for a pickle, because another process has other threads."""
        return RelatedThreads, ()

    @contextmanager
    def cover_call(self) -> Iterator[None]:
        """Count the present thread as that of a call."""
        self._threads.add(threading.current_thread())
        try:
            yield
        finally:
            self._channels.clear()

    def is_related(self) -> bool:
        """Return whether the present thread works for the calls."""
        if threading.current_thread() in self._threads:
            return True
        return bool(self._channels) and any(map(self._serves_channel, list_calling_frames()))

    def handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Add a thread that a related one starts."""
        if event in _START_EVENTS and self.is_related():
            thread = getattr(arguments[0], "__self__", None)
            if isinstance(thread, threading.Thread):
                self._threads.add(thread)

    def handle_call(self, frame: FrameType) -> None:
        """Add a queue or an event loop to which a related thread submits work."""
        if frame.f_code in _SUBMITTING_CODE:
            self._add_channel(frame.f_locals["self"])

    def handle_compiled_call(self, function: Any) -> None:
        """Like `handle_call`, for the queue of a `ThreadPoolExecutor`."""
        if type(getattr(function, "__self__", None)) is queue.SimpleQueue:
            self._add_channel(function.__self__)

    def _add_channel(self, channel: object) -> None:
        if self.is_related():
            self._channels[id(channel)] = channel

    def _serves_channel(self, frame: FrameType) -> bool:
        """A consumer's loop holds its queue in a local variable, a global or an attribute of its own object."""
        values = list(frame.f_locals.values())
        values += (frame.f_globals.get(name) for name in frame.f_code.co_names)
        values += _list_attributes(frame.f_locals.get("self"))
        return any(id(value) in self._channels for value in values)


def _list_attributes(owner: object) -> list[object]:
    """Unlike `vars`, this runs no code of a proxy."""
    try:
        return list(object.__getattribute__(owner, "__dict__").values())
    except AttributeError:
        return []
