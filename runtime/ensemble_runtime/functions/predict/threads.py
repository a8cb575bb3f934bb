"""Turns a function that waits for members into a generator, by running it in a thread.

The caller and the thread alternate, and never run together. Unlike a greenlet, a thread has its own `torch.no_grad`.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from ensemble_runtime.transforms.base import Tensors
from ensemble_runtime.transforms.records import MemberCall, RunAborted

_POLL_SECONDS = 0.05

Request = Callable[[MemberCall], Tensors]


class _End(NamedTuple):
    result: Any = None
    error: BaseException | None = None


class _RecordThread:
    """Runs one function after the other, until it is aborted."""

    def __init__(self) -> None:
        self._inbox: SimpleQueue[Any] = SimpleQueue()
        self._outbox: SimpleQueue[MemberCall | _End] = SimpleQueue()
        self._is_aborted = False
        self._thread = threading.Thread(target=self._serve, name="predict", daemon=True)
        self._thread.start()

    def resume(self, message: object, should_abort: Callable[[float], bool]) -> MemberCall | _End:
        """Pass a function or the outputs of its call to the thread, and wait for its next call or its end."""
        started = time.monotonic()
        self._inbox.put(message)
        while True:
            try:
                return self._outbox.get(timeout=_POLL_SECONDS)
            except Empty:
                if should_abort(time.monotonic() - started):
                    raise RunAborted from None

    def abort(self) -> None:
        """End the thread. If it is stuck in a C library, this waits until the supervisor kills the worker."""
        self._is_aborted = True
        self._inbox.put(None)
        self._thread.join(_POLL_SECONDS)
        while self._thread.is_alive():  # a bare `except` swallows one interrupt
            identifier = ctypes.c_ulong(self._thread.ident or 0)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(identifier, ctypes.py_object(RunAborted))
            self._thread.join(_POLL_SECONDS)

    def _serve(self) -> None:
        with suppress(RunAborted):
            while True:
                self._outbox.put(self._call(self._receive()))

    def _call(self, function: Callable[[Request], Any]) -> _End:
        try:
            return _End(function(self._request))
        except BaseException as error:  # the caller raises it
            return _End(error=error)

    def _request(self, call: MemberCall) -> Tensors:
        if not self._is_aborted:
            self._outbox.put(call)
        outputs: Tensors = self._receive()
        return outputs

    def _receive(self) -> Any:
        message = None if self._is_aborted else self._inbox.get()
        if self._is_aborted:
            raise RunAborted
        return message


class RecordThreads:
    """Reuses threads, because starting one costs as much as a small record."""

    def __init__(self) -> None:
        self._idle: deque[_RecordThread] = deque()

    def run(
        self, function: Callable[[Request], Any], should_abort: Callable[[float], bool]
    ) -> Generator[MemberCall, Tensors, Any]:
        """Yield each call that a function passes to its argument, and return its result.

        Raises:
            RunAborted: `should_abort` has returned True. The function has ended by then.
        """
        thread = self._idle.pop() if self._idle else _RecordThread()
        try:
            step = thread.resume(function, should_abort)
            while isinstance(step, MemberCall):
                step = thread.resume((yield step), should_abort)
        except BaseException:  # also when the generator is closed
            thread.abort()
            raise
        self._idle.append(thread)
        if step.error is not None:
            raise step.error
        return step.result
