"""Holds a process at a known point, so that a test need not be faster than it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

HOUR_MS = 3_600_000
"""A `memberTimeoutMs` with which the supervisor leaves a suspended or blocked process alone."""
_PATIENCE = 60.0


def wait_until_asleep(pid: int) -> None:
    """Wait until a process has done the work for which it was woken."""
    _wait_for_status(psutil.Process(pid), psutil.STATUS_SLEEPING)


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    """Stop a process until the block ends. It is stopped while it sleeps, because it might otherwise hold a lock."""
    process = psutil.Process(pid)
    wait_until_asleep(pid)
    process.suspend()
    try:
        _wait_for_status(process, psutil.STATUS_STOPPED)
        yield
    finally:
        with suppress(psutil.NoSuchProcess):
            process.resume()


def _wait_for_status(process: psutil.Process, status: str) -> None:
    deadline = time.monotonic() + _PATIENCE
    while process.status() != status:
        assert time.monotonic() < deadline, f"{process} is not {status}"
        time.sleep(0.002)
