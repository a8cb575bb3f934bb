"""Passes the log of a runtime on to the user: its errors unchanged, and each of its warnings once."""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from ensemblectl.util.messages import logger

_REPORTED_ELSEWHERE = ("combination failed for a batch", "unknown categories")
"""The caller learns of these from the responses, with the rows that they concern."""
_MAX_WARNINGS = 1000
_DRAIN_SECONDS = 2.0

FilterLog = Callable[[Iterable[str]], Iterator[tuple[int, str]]]
"""Turns the lines of a log into messages with their levels."""


class LogForwarder:
    """A pipe for the runtime's standard error, and the thread that reads it.

    Attributes:
        descriptor: The end that the runtime writes to.
    """

    def __init__(self, select: FilterLog) -> None:
        reading, self.descriptor = os.pipe()
        self._thread = threading.Thread(
            target=_forward_pipe, args=(reading, select), name="ensemble-runtime-log", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Log what is left, once the runtime has exited."""
        os.close(self.descriptor)
        if threading.current_thread() is not self._thread:  # the garbage collector may call this in any thread
            self._thread.join(_DRAIN_SECONDS)


def _forward_pipe(descriptor: int, select: FilterLog) -> None:
    with os.fdopen(descriptor, errors="replace") as lines:
        for level, message in select(lines):
            with suppress(OSError, ValueError):  # the runtime would block if a closed stderr ended this thread
                logger.log(level, message)


def filter_log(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield each line with its level. Every cell of a member logs the same warnings, so repetitions are dropped."""
    seen: set[str] = set()
    for line in lines:
        warning = _parse_warning(line)
        if warning is None:
            yield logging.ERROR, line.rstrip("\n")
        elif warning not in seen and not warning.startswith(_REPORTED_ELSEWHERE) and len(seen) < _MAX_WARNINGS:
            seen.add(warning)
            yield logging.WARNING, warning


def filter_startup_log(lines: Iterable[str], is_ready: threading.Event) -> Iterator[tuple[int, str]]:
    """Yield the warnings of a server's start as messages, which can be grouped. All other lines stay unchanged."""
    for line in lines:
        warning = None if is_ready.is_set() else _parse_warning(line)
        yield (logging.ERROR, line.rstrip("\n")) if warning is None else (logging.WARNING, warning)


def _parse_warning(line: str) -> str | None:
    """Return the message of a log record of level WARNING, and None for any other line."""
    try:
        record = json.loads(line)
    except ValueError:
        return None
    if not isinstance(record, dict) or record.get("level") != "WARNING":
        return None
    message = str(record.get("message"))
    member = record.get("member")
    return f"member '{member}': {message}" if member and f"'{member}'" not in message else message
