"""Lets the running records of a scoring run end before a signal stops it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ensemblectl.running.local.serving import Terminated

_EXCEPTIONS: dict[int, type[BaseException]] = {signal.SIGINT: KeyboardInterrupt, signal.SIGTERM: Terminated}
_ECHO_SECONDS = 1.0
"""Programs such as `timeout` send each signal both to the process and to its group."""
_MESSAGE = b"stopping after the running rows; repeat the signal to stop at once\n"


@contextmanager
def defer_stop_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on SIGINT or SIGTERM, and raise the signal's exception after the block, or on a second signal."""
    received: list[tuple[int, float]] = []

    def handle(number: int, _: object) -> None:
        if not received:
            received.append((number, time.monotonic()))
            stop()
            os.write(2, _MESSAGE)  # a logger may hold its lock
        elif time.monotonic() - received[0][1] > _ECHO_SECONDS:
            raise _EXCEPTIONS[number]

    # A shell makes its background jobs ignore SIGINT.
    numbers = [number for number in _EXCEPTIONS if signal.getsignal(number) is not signal.SIG_IGN]
    handlers = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        raise _EXCEPTIONS[received[0][0]]
