"""Runs a program on a pseudo-terminal, because the commands fit their tables and messages only to a terminal."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import termios
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

COLUMNS = 100
"""The width of the site's code blocks; see docs/site.css."""
TIMEOUT_SECONDS = 900.0
_CONTROL = re.compile(r"(\x1b\[[\d;?]*[A-Za-z]|\r*\n|\r)")
_CURSOR_UP = ("\x1b[A", "\x1b[1A")
_ERASE_LINE = "\x1b[2K"


class Screen:
    """A running program, and what it has printed to stdout and stderr."""

    def __init__(self, command: list[str], folder: Path, environment: Mapping[str, str]) -> None:
        reader, writer = os.openpty()
        termios.tcsetwinsize(writer, (50, COLUMNS))
        variables = {**environment, "COLUMNS": str(COLUMNS), "TERM": "xterm", "NO_COLOR": "1"}
        self.process = subprocess.Popen(
            command, cwd=folder, env=variables, stdin=subprocess.PIPE, stdout=writer, stderr=writer, process_group=0
        )
        os.close(writer)
        self._received = bytearray()
        self._reader = threading.Thread(target=self._read, args=(reader,), daemon=True)
        self._reader.start()

    def _read(self, descriptor: int) -> None:
        with suppress(OSError):  # Linux reports the end of a terminal as EIO
            while data := os.read(descriptor, 65536):
                self._received += data
        os.close(descriptor)

    @property
    def text(self) -> str:
        return render_text(self._received.decode(errors="replace"))

    def clear(self) -> None:
        self._received.clear()

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Poll a condition, and fail if the program ends first."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            assert self.process.poll() is None, f"{self.process.args} exited with {self.finish()}:\n{self.text}"
            assert time.monotonic() < deadline, f"{self.process.args} timed out:\n{self.text}"
            time.sleep(0.2)

    def wait_for(self, pattern: str) -> str:
        """Return the text once a regular expression occurs in it."""
        self.wait_until(lambda: re.search(pattern, self.text))
        return self.text

    def finish(self) -> int:
        """Wait for the program and the end of its output, and return its exit code."""
        self.process.stdin.close()
        try:
            self.process.wait(TIMEOUT_SECONDS)
        finally:
            with suppress(ProcessLookupError):  # a remaining child would keep the terminal open
                os.killpg(self.process.pid, signal.SIGKILL)
        self._reader.join(TIMEOUT_SECONDS)
        return self.process.returncode


def render_text(stream: str) -> str:
    """Return what remains on a terminal, without styles and without erased progress bars."""
    lines = [""]
    for token in _CONTROL.split(stream):
        if token.endswith("\n"):
            lines.append("")
        elif token in ("\r", _ERASE_LINE):
            lines[-1] = ""
        elif token in _CURSOR_UP and len(lines) > 1:
            lines.pop()
        elif not token.startswith("\x1b"):
            lines[-1] += token
    return "\n".join(lines)
